//! Tickets: how they enter the queue, and how they leave it by a grant, a refusal or a withdrawal.

use crate::{
    ExecError,
    queue::{
        dispatcher::{
            Dispatcher,
            classes::ClassId,
            jobs::{JobId, Profile},
            shares::ShareChange,
        },
        peer::PeerId,
        scheduler::event::ActionKey,
    },
};
use base::backoff::Backoff;
use proto::node::{self as wire, ticket_refusal::Reason, ticket_withdrawn::Reason as Withdrawal};
use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

/// Tickets of all members, about 400 bytes each.
const TICKETS_MAX: usize = 1_000_000;
/// How long an executor gets no actions of a member after it had no slot for one.
pub(crate) const DECLINE_PAUSE: Duration = Duration::from_millis(50);
/// The same after it was unreachable or failed. The time doubles until an action succeeds.
pub(crate) const FAILURE_PAUSE: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
/// How long a refusal waits for the reports of all nodes.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(10);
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
    pub(super) const fn all_of(origin: PeerId) -> RangeInclusive<Self> {
        Self { origin, id: 0 }..=Self { origin, id: u64::MAX }
    }
}

/// A ticket's place within its build. The order of the fields is the order of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// The arrival minus the head start.
    due_micros: i128,
    sequence: u64,
    pub(super) ticket: TicketKey,
}

pub(super) type TicketsByAction = BTreeSet<(ActionKey, TicketKey)>;

pub(super) struct Ticket {
    pub(super) action: Profile,
    pub(super) class: ClassId,
    pub(super) priority: i32,
    place: Place,
    /// When it was submitted, and how long its operation had waited by then.
    pub(super) submitted: Duration,
    pub(super) waited_before: Duration,
    pub(super) memory_bytes_min: u64,
    pub(super) failed_at: Vec<PeerId>,
    pub(super) is_last_attempt: bool,
    /// How often later tickets took resources that it needs.
    pub(super) overtaken: u32,
    /// The executor that keeps resources free for it.
    pub(super) claim: Option<PeerId>,
    /// `None` while it waits.
    pub(super) granted: Option<(PeerId, JobId)>,
}

/// An executor gets no actions of a member for some time.
#[derive(Default)]
pub(super) struct Pause {
    pub(super) until: Duration,
    failures: u32,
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
        let only = submitted.local.then_some(origin);
        let (action, class) = self.read_profile(submitted.action.unwrap_or_default(), only);
        let expected = self.sizes.estimate(action.size_keys).duration;
        let expected = if expected < HEAD_START_MIN { Duration::ZERO } else { expected };
        let waited_before = Duration::from_micros(submitted.waited_micros);
        let ahead = expected.saturating_mul(HEAD_START_FACTOR).saturating_add(waited_before);
        let due_micros = self.now.as_micros().cast_signed() - ahead.as_micros().cast_signed();
        let place = Place { due_micros, sequence: submitted.sequence, ticket: key };
        let ticket = Ticket {
            class,
            priority: submitted.priority,
            place,
            submitted: self.now,
            waited_before,
            memory_bytes_min: submitted.memory_bytes_min,
            failed_at: submitted.failed_at.into_iter().map(PeerId).collect(),
            is_last_attempt: submitted.last_attempt,
            overtaken: 0,
            claim: None,
            granted: None,
            action,
        };
        let class = self.classes.refreshed(class, &self.executors, &self.config);
        let is_impossible = class.refusal.is_some();
        if class.waiting.is_empty() {
            class.unserved_since = None;
        }
        class.waiting.entry((ticket.priority, ticket.action.share)).or_default().insert(place);
        self.shares.add(ticket.action.share, ShareChange::Queued, self.now);
        let joinable = ticket.action.is_joinable.then_some(ticket.action.key);
        self.joinable.extend(joinable.map(|action| (action, key)));
        self.immediate.extend(submitted.immediate.then_some(key));
        self.tickets.insert(key, ticket);
        if is_impossible && self.is_settled() {
            return self.refuse_as_unserved(key);
        }
        let jobs = joinable.into_iter().flat_map(|action| self.jobs.joinable(action));
        for job in jobs.collect::<Vec<_>>() {
            self.join_if_allowed(key, job);
        }
    }

    pub(super) fn withdraw(&mut self, origin: PeerId, withdrawn: wire::TicketWithdrawn) {
        let Some((executor, _)) = self.remove_ticket(TicketKey { origin, id: withdrawn.ticket })
        else {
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
            Withdrawal::Failed => {
                let pause = member.pauses.entry(executor).or_default();
                // Attempts that were sent together and fail together count once.
                if pause.until <= self.now {
                    pause.failures = pause.failures.saturating_add(1);
                    pause.until = self.now + FAILURE_PAUSE.pause(pause.failures);
                }
            }
        }
    }

    /// Forgets a ticket. Returns its grant.
    pub(super) fn remove_ticket(&mut self, key: TicketKey) -> Option<(PeerId, JobId)> {
        self.dequeue(key);
        let granted = self.tickets.remove(&key)?.granted?;
        self.leave_job(granted.1);
        Some(granted)
    }

    /// Takes a ticket out of the queue, if it waits.
    fn dequeue(&mut self, key: TicketKey) {
        let Some(ticket) = self.tickets.get_mut(&key).filter(|one| one.granted.is_none()) else {
            return;
        };
        let group = (ticket.priority, ticket.action.share);
        if let Some(class) = self.classes.all.get_mut(&ticket.class)
            && let Some(places) = class.waiting.get_mut(&group)
        {
            places.remove(&ticket.place);
            if places.is_empty() {
                class.waiting.remove(&group);
            }
        }
        self.shares.add(ticket.action.share, ShareChange::Dequeued, self.now);
        self.joinable.remove(&(ticket.action.key, key));
        if let Some(node) = ticket.claim.take() {
            self.executors.change(node, |one| one.claims.retain(|claim| claim.ticket != key));
        }
    }

    /// Gives a waiting ticket the slot of a job.
    pub(super) fn grant(&mut self, key: TicketKey, id: JobId, joins: bool) {
        let all_memory = self.all_memory(&self.classes.all[&self.tickets[&key].class]);
        self.dequeue(key);
        let job = self.jobs.get_mut(id).expect("a job is granted while it exists");
        job.tickets += 1;
        let (executor, memory_bytes) = (job.executor, job.reserved.memory_bytes);
        self.tickets.entry(key).and_modify(|ticket| ticket.granted = Some((executor, id)));
        self.updates.entry(key.origin).or_default().grants.push(wire::Grant {
            ticket: key.id,
            executor: executor.0,
            joins,
            memory_bytes,
            is_all_memory: memory_bytes >= all_memory,
        });
    }

    /// Grants a job's slot to all waiting tickets of the same action.
    pub(super) fn join_waiting(&mut self, action: ActionKey, job: JobId) {
        let first = TicketKey { origin: PeerId(0), id: 0 };
        let same = self.joinable.range((action, first)..).take_while(|(key, _)| *key == action);
        for key in same.map(|(_, key)| *key).collect::<Vec<_>>() {
            self.join_if_allowed(key, job);
        }
    }

    fn join_if_allowed(&mut self, key: TicketKey, job: JobId) {
        let ticket = &self.tickets[&key];
        let executor = self.jobs.get(job).map(|job| job.executor);
        let Some(executor) = executor.filter(|_| ticket.granted.is_none()) else { return };
        self.classes.refreshed(ticket.class, &self.executors, &self.config);
        if self.allows(key, executor) {
            self.grant(key, job, true);
        }
    }

    fn refuse(&mut self, key: TicketKey, reason: Reason, message: String) {
        self.remove_ticket(key);
        let refusal = wire::TicketRefusal { ticket: key.id, reason: reason.into(), message };
        self.updates.entry(key.origin).or_default().refusals.push(refusal);
    }

    pub(super) fn refuse_immediate(&mut self) {
        for key in std::mem::take(&mut self.immediate) {
            if self.tickets.get(&key).is_some_and(|ticket| ticket.granted.is_none()) {
                self.refuse(key, Reason::Busy, String::new());
            }
        }
    }

    /// Refuses the tickets that have waited too long for a node that takes them.
    pub(super) fn refuse_unserved(&mut self) {
        self.classes.refresh(&self.executors, &self.config);
        let (now, is_settled) = (self.now, self.is_settled());
        let mut expired = Vec::new();
        for class in self.classes.all.values_mut() {
            if class.active_nodes(&self.executors) > 0 {
                class.unserved_since = None;
                continue;
            }
            let since = *class.unserved_since.get_or_insert(now);
            let limit = match (&class.refusal, is_settled) {
                (None, _) => self.config.pool_wait,
                (Some(_), false) => SETTLING_TIME_MAX,
                (Some(_), true) => Duration::ZERO,
            };
            if now - since >= limit {
                let keys = class.waiting.values().flatten().map(|place| place.ticket);
                expired.extend(keys.filter(|key| now - self.tickets[key].submitted >= limit));
            }
        }
        for key in expired {
            self.refuse_as_unserved(key);
        }
    }

    fn refuse_as_unserved(&mut self, key: TicketKey) {
        let class = &self.classes.all[&self.tickets[&key].class];
        let (reason, message) = match &class.refusal {
            Some(ExecError::Invalid(message)) => (Reason::Invalid, message.clone()),
            Some(error) if self.is_settled() => (Reason::NoExecutor, error.to_string()),
            Some(error) => (Reason::Unsettled, format!("not all nodes are reachable; {error}")),
            None => {
                let (pool, platform) = (&class.pool, class.platform_text());
                let limit = self.config.pool_wait;
                let message = format!(
                    "no node of pool {pool:?} with the platform properties [{platform}] was \
                     available for {limit:?} (cluster.pool_wait)"
                );
                (Reason::NoExecutor, message)
            }
        };
        self.refuse(key, reason, message);
    }
}
