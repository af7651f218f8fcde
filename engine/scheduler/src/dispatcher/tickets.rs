//! Tickets: how they enter the queue, and how they leave it by a grant, a refusal or a withdrawal.

use crate::{
    dispatcher::{
        Dispatcher,
        backlog::SizeRank,
        classes::ClassId,
        jobs::{ActionKey, JobId, Profile},
        reservations::Reserved,
        shares::ShareChange,
    },
    peer::PeerId,
};
use action::size::ActionSize;
use proto::{
    node as wire,
    node::{ticket_refusal::Reason, ticket_withdrawn::Reason as Withdrawal},
};
use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

/// Tickets of all members, about 400 bytes each.
const TICKETS_MAX: usize = 1_000_000;
/// How long an executor gets no actions of a member after it had no slot for one.
pub(crate) const DECLINE_PAUSE: Duration = Duration::from_millis(50);
/// Failed calls to an executor after which an action that still runs there is started elsewhere.
const REJOINS_MAX: u32 = 2;
/// Tickets that are reviewed in one tick.
const REVIEWS_MAX: usize = 8192;
/// An action counts as having arrived earlier by this multiple of its expected duration. Long
/// actions thus start first, and short ones do not starve.
const HEAD_START_FACTOR: u32 = 10;
/// Actions that are expected to be shorter keep their order of arrival.
const HEAD_START_MIN: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TicketKey {
    pub(super) origin: PeerId,
    id: u64,
}

impl TicketKey {
    pub(super) const MIN: Self = Self { origin: PeerId(0), id: 0 };

    pub(super) const fn all_of(origin: PeerId) -> RangeInclusive<Self> {
        Self { origin, id: 0 }..=Self { origin, id: u64::MAX }
    }
}

/// A ticket's place within its build. The order of the fields is the order of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) priority: i32,
    /// The arrival minus the head start.
    due_micros: i128,
    sequence: u64,
    pub(super) ticket: TicketKey,
}

impl Place {
    pub(super) const MIN: Self =
        Self { priority: i32::MIN, due_micros: i128::MIN, sequence: 0, ticket: TicketKey::MIN };
}

pub(super) type TicketsByAction = BTreeSet<(ActionKey, TicketKey)>;

pub(super) struct Ticket {
    pub(super) action: Profile,
    pub(super) class: ClassId,
    pub(super) place: Place,
    /// Its position in its backlog, by the size that was last expected.
    size: SizeRank,
    /// When it was submitted, and how long its operation had waited by then.
    pub(super) submitted: Duration,
    pub(super) waited_before: Duration,
    pub(super) memory_bytes_min: u64,
    pub(super) failed_at: BTreeSet<PeerId>,
    /// Nodes that could not get its image.
    pub(super) unfit_at: BTreeSet<PeerId>,
    pub(super) is_last_attempt: bool,
    /// The node that has been sent its action, and has not accepted it yet.
    pub(super) pending_at: Option<PeerId>,
    /// How long it waits for that node, or for its orphan, before it may go to another.
    pub(super) patience: Duration,
    pub(super) reserved: Option<Reserved>,
    /// `None` while it waits.
    pub(super) granted: Option<(PeerId, JobId)>,
}

impl Ticket {
    /// Whether earlier attempts rule out nodes that other tickets may use.
    pub(super) fn avoids_nodes(&self) -> bool {
        self.is_last_attempt
            || self.pending_at.is_some()
            || !(self.failed_at.is_empty() && self.unfit_at.is_empty())
    }
}

impl Dispatcher {
    pub(super) fn submit(&mut self, origin: PeerId, submitted: wire::Ticket) {
        let key = TicketKey { origin, id: submitted.id };
        if self.tickets.contains_key(&key) {
            return;
        }
        if self.tickets.len() >= TICKETS_MAX {
            return self.refuse(key, Reason::Overloaded, String::new());
        }
        let is_immediate = submitted.immediate;
        let ticket = self.read_ticket(key, submitted);
        let class = self.classes.refreshed(ticket.class, &self.executors, &self.config);
        let is_impossible = class.refusal.is_some();
        if class.waiting.is_empty() {
            class.unserved_since = None;
        }
        class.waiting.entry(ticket.action.share).or_default().insert(ticket.place, ticket.size);
        self.shares.add(ticket.action.share, ShareChange::Queued, self.now);
        if let Some(node) = ticket.pending_at {
            self.setbacks.add_pending(ticket.action.platform_hash, node);
        }
        self.joinable.extend(ticket.action.is_joinable.then_some((ticket.action.key, key)));
        self.immediate.extend(is_immediate.then_some(key));
        self.tickets.insert(key, ticket);
        if is_impossible && self.is_settled() {
            return self.refuse_as_unserved(key);
        }
        self.join_any(key);
        self.adopt_orphan(key);
        self.refuse_if_unfit(key);
    }

    fn read_ticket(&mut self, key: TicketKey, submitted: wire::Ticket) -> Ticket {
        let only = submitted.local.then_some(key.origin);
        let (action, class) = self.read_profile(submitted.action.unwrap_or_default(), only);
        let learned = self.sizes.estimate(action.size_keys);
        let expected = Some(learned.duration).filter(|one| *one >= HEAD_START_MIN);
        let head_start = expected.unwrap_or_default().saturating_mul(HEAD_START_FACTOR);
        let waited_before = Duration::from_micros(submitted.waited_micros);
        let ahead = head_start.saturating_add(waited_before);
        let due_micros = self.now.as_micros().cast_signed() - ahead.as_micros().cast_signed();
        let wire::Ticket { priority, sequence, memory_bytes_min, .. } = submitted;
        let memory_bytes = learned.memory_bytes.max(memory_bytes_min);
        Ticket {
            class,
            place: Place { priority, due_micros, sequence, ticket: key },
            size: SizeRank::of(ActionSize { memory_bytes, ..learned }),
            submitted: self.now,
            waited_before,
            memory_bytes_min,
            failed_at: submitted.failed_at.into_iter().map(PeerId).collect(),
            unfit_at: submitted.unfit_at.into_iter().map(PeerId).collect(),
            is_last_attempt: submitted.last_attempt,
            pending_at: submitted.pending_at.map(PeerId),
            patience: Duration::from_millis(submitted.patience_millis),
            reserved: None,
            granted: None,
            action,
        }
    }

    pub(super) fn withdraw(&mut self, origin: PeerId, withdrawn: wire::TicketWithdrawn) {
        let Some(ticket) = self.remove_ticket(TicketKey { origin, id: withdrawn.ticket }) else {
            return;
        };
        let Some(executor) = ticket.pending_at.or(ticket.granted.map(|(node, _)| node)) else {
            return;
        };
        let Some(member) = self.members.get_mut(&origin) else { return };
        match withdrawn.reason() {
            Withdrawal::Unused => {}
            Withdrawal::Done => _ = member.pauses.remove(&executor),
            Withdrawal::Declined => {
                let pause = member.pauses.entry(executor).or_default();
                pause.until = pause.until.max(self.now + DECLINE_PAUSE);
            }
            Withdrawal::Failed => member.pauses.entry(executor).or_default().add_failure(self.now),
            Withdrawal::Unfit => {
                self.setbacks.add_failure(ticket.action.platform_hash, executor, self.now);
            }
        }
    }

    /// Forgets a ticket.
    pub(super) fn remove_ticket(&mut self, key: TicketKey) -> Option<Ticket> {
        self.dequeue(key);
        let ticket = self.tickets.remove(&key)?;
        if let Some((_, job)) = ticket.granted {
            self.leave_job(job);
        }
        Some(ticket)
    }

    /// Takes a ticket out of the queue, if it waits.
    fn dequeue(&mut self, key: TicketKey) {
        let Some(ticket) = self.tickets.get(&key).filter(|one| one.granted.is_none()) else {
            return;
        };
        let share = ticket.action.share;
        if let Some(class) = self.classes.all.get_mut(&ticket.class)
            && let Some(backlog) = class.waiting.get_mut(&share)
        {
            backlog.remove(ticket.place, ticket.size);
            if backlog.first().is_none() {
                class.waiting.remove(&share);
            }
        }
        self.shares.add(share, ShareChange::Dequeued, self.now);
        if let Some(node) = ticket.pending_at {
            self.setbacks.remove_pending(ticket.action.platform_hash, node);
        }
        self.joinable.remove(&(ticket.action.key, key));
        self.delayed_joins.remove(&key);
        self.release_reservation(key);
    }

    /// Goes through some waiting tickets: updates their sizes, and refuses those without hope.
    pub(super) fn review_tickets(&mut self) {
        let next = self.tickets.range(self.review_from..).map(|(key, _)| *key);
        let mut keys: Vec<_> = next.take(REVIEWS_MAX + 1).collect();
        let rest = keys.split_off(keys.len().min(REVIEWS_MAX));
        self.review_from = rest.first().copied().unwrap_or(TicketKey::MIN);
        for key in keys {
            self.adopt_orphan(key);
            self.update_size(key);
            self.refuse_if_unfit(key);
            self.refuse_if_unreachable(key);
        }
    }

    /// The ticket, if it waits.
    pub(super) fn waiting(&self, key: TicketKey) -> Option<&Ticket> {
        self.tickets.get(&key).filter(|ticket| ticket.granted.is_none())
    }

    fn update_size(&mut self, key: TicketKey) {
        let Some(size) = self.waiting(key).map(|one| SizeRank::of(self.size_of(one))) else {
            return;
        };
        if let Some(ticket) = self.tickets.get_mut(&key).filter(|ticket| ticket.size != size)
            && let Some(class) = self.classes.all.get_mut(&ticket.class)
            && let Some(backlog) = class.waiting.get_mut(&ticket.action.share)
        {
            backlog.remove(ticket.place, std::mem::replace(&mut ticket.size, size));
            backlog.insert(ticket.place, size);
        }
    }

    /// Gives a waiting ticket the slot of a job.
    pub(super) fn grant(&mut self, key: TicketKey, id: JobId, joins: bool) {
        let all_memory = self.all_memory(&self.classes.all[&self.tickets[&key].class]);
        self.dequeue(key);
        let job = self.jobs.get_mut(id).expect("a job is granted while it exists");
        job.tickets += 1;
        let (executor, memory_bytes) = (job.executor, job.reserved.memory_bytes);
        if let Some(ticket) = self.tickets.get_mut(&key) {
            ticket.granted = Some((executor, id));
            // The action leaves the node that has not accepted it, and others must not follow it.
            if let Some(left) = ticket.pending_at.take().filter(|node| *node != executor) {
                self.setbacks.add_failure(ticket.action.platform_hash, left, self.now);
            }
        }
        self.updates.entry(key.origin).or_default().grants.push(wire::Grant {
            ticket: key.id,
            executor: executor.0,
            joins,
            memory_bytes,
            is_all_memory: memory_bytes >= all_memory,
            worker: self
                .workers
                .names
                .get(&executor)
                .map(|name| (**name).into())
                .unwrap_or_default(),
        });
    }

    /// Grants a job's slot to all waiting tickets of the same action.
    pub(super) fn join_waiting(&mut self, action: ActionKey, job: JobId) {
        let first = TicketKey::MIN;
        let same = self.joinable.range((action, first)..).take_while(|(key, _)| *key == action);
        for key in same.map(|(_, key)| *key).collect::<Vec<_>>() {
            self.join_if_allowed(key, job);
        }
    }

    /// Grants a waiting ticket the slot of any job of the same action.
    fn join_any(&mut self, key: TicketKey) {
        let action = self.waiting(key).map(|ticket| &ticket.action);
        let joinable = action.filter(|action| action.is_joinable).map(|action| action.key);
        let jobs = joinable.into_iter().flat_map(|action| self.jobs.joinable(action));
        for job in jobs.collect::<Vec<_>>() {
            self.join_if_allowed(key, job);
        }
    }

    /// Earlier failures at the job's node do not count: the run may have survived them.
    fn join_if_allowed(&mut self, key: TicketKey, job: JobId) {
        let executor = self.jobs.get(job).map(|job| job.executor);
        let Some((ticket, executor)) = self.waiting(key).zip(executor) else { return };
        let class = ticket.class;
        let class = self.classes.refreshed(class, &self.executors, &self.config);
        if class.only.is_some_and(|only| only != executor) {
            return;
        }
        match self.can_call(key, executor) {
            true => self.grant(key, job, true),
            false => _ = self.delayed_joins.insert(key),
        }
    }

    /// Whether a ticket is about to join a run again, after its call has failed once or twice.
    pub(super) fn awaits_join(&self, key: TicketKey) -> bool {
        let is_brief = |job| {
            let pauses = &self.members[&key.origin].pauses;
            let pause = self.jobs.get(job).and_then(|job| pauses.get(&job.executor));
            pause.is_some_and(|pause| (1..=REJOINS_MAX).contains(&pause.failures))
        };
        self.delayed_joins.contains(&key)
            && self.jobs.joinable(self.tickets[&key].action.key).any(is_brief)
    }

    /// Repeats the joins that a pause has prevented.
    pub(super) fn retry_joins(&mut self) {
        std::mem::take(&mut self.delayed_joins).into_iter().for_each(|key| self.join_any(key));
    }

    pub(super) fn refuse(&mut self, key: TicketKey, reason: Reason, message: String) {
        self.remove_ticket(key);
        let refusal = wire::TicketRefusal { ticket: key.id, reason: reason.into(), message };
        self.updates.entry(key.origin).or_default().refusals.push(refusal);
    }
}
