//! Matches waiting tickets with free slots.
//!
//! 1. Take the classes for which some node has a free slot.
//! 2. Go through their tickets by priority, then fair share, then place within the build.
//! 3. Grant the first ticket that fits a node. Prefer the node that ran its predecessor, then the
//!    node that holds its operation, then the node with the most free memory.
//! 4. Before that, the tickets that it would overtake reserve nodes (`reservations.rs`).
//!
//! Of each build, the search tries the first tickets, and the smallest ones (`backlog.rs`).

use crate::{
    dispatcher::{
        Dispatcher,
        classes::{Class, ClassId},
        executors::Executor,
        shares::ShareRank,
        tickets::{Place, Ticket, TicketKey},
    },
    peer::PeerId,
};
use action::{resource_limits::ComputeResources, size::ActionSize};
use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

/// How long a retry waits for another node than those at which it failed.
pub(crate) const AVOID_TIME: Duration = Duration::from_secs(2);
/// Tickets of a build that are tried in their order. Once a search has passed over this many, it
/// tries only the first and the smallest tickets of further builds.
pub(crate) const LOOKAHEAD_MAX: usize = 64;

/// A ticket to try. The order of the fields is the order of the queue.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    priority: i32,
    share: [ShareRank; 2],
    place: Place,
    /// Whether it is the first of its backlog.
    is_first: bool,
}

/// A ticket, the node that it fits, and what it reserves there.
struct Match {
    ticket: TicketKey,
    executor: PeerId,
    needs: ComputeResources,
}

/// A ticket that fits no node. Neither does a later one of its class and node that is no smaller.
struct Misfit {
    class: ClassId,
    origin: PeerId,
    size: ActionSize,
}

impl Misfit {
    fn rules_out(&self, other: &Self) -> bool {
        let duration = |size: ActionSize| match size.duration {
            Duration::ZERO => Duration::MAX,
            known => known,
        };
        (self.class, self.origin) == (other.class, other.origin)
            && self.size.memory_bytes <= other.size.memory_bytes
            && self.size.cpu_millis <= other.size.cpu_millis
            && duration(self.size) <= duration(other.size)
    }
}

impl Dispatcher {
    /// Grants tickets until none fits a free slot.
    pub(crate) fn dispatch(&mut self) {
        self.retry_joins();
        let has_free_slot = self.executors.groups.values().any(|group| !group.free.is_empty());
        if has_free_slot && !self.is_taking_over() {
            self.refresh_classes();
            // Each round grants a ticket, or gives a more urgent one a reservation.
            while let Some((found, passed_over)) = self.next_match() {
                if !self.reserve_for(&passed_over, found.executor) {
                    self.grant_match(&found);
                }
            }
        }
        self.refuse_immediate();
    }

    fn grant_match(&mut self, &Match { ticket, executor, needs }: &Match) {
        let node = self.executors.get(executor);
        let passages = node.into_iter().flat_map(|node| self.passages(ticket, node, needs));
        let passages = passages.collect();
        let action = self.tickets[&ticket].action.clone();
        let joinable = action.is_joinable.then_some(action.key);
        let job = self.open_job(action, executor, needs);
        self.grant(ticket, job, false);
        self.record_passages(executor, job, passages);
        joinable.into_iter().for_each(|action| self.join_waiting(action, job));
    }

    /// The most urgent ticket that fits, and the tickets that it passes over.
    fn next_match(&self) -> Option<(Match, Vec<TicketKey>)> {
        let mut candidates = self.first_candidates();
        let mut misfits = Vec::new();
        let mut passed_over = Vec::new();
        while let Some(Reverse(Candidate { share, place, is_first, .. })) = candidates.pop() {
            if let Some(found) = self.try_ticket(place.ticket, &mut misfits) {
                return Some((found, passed_over));
            }
            passed_over.push(place.ticket);
            if is_first {
                let ticket = &self.tickets[&place.ticket];
                let backlog = &self.classes.all[&ticket.class].waiting[&ticket.action.share];
                let lookahead = if passed_over.len() < LOOKAHEAD_MAX { LOOKAHEAD_MAX } else { 0 };
                let further = backlog.iter().take(lookahead).chain(backlog.smallest());
                candidates.extend(further.filter(|other| *other != place).map(|place| {
                    Reverse(Candidate { priority: place.priority, share, place, is_first: false })
                }));
            }
        }
        None
    }

    /// The first ticket of each build in the classes that have a free slot, and the tickets with
    /// reservations, wherever they are in their backlogs.
    fn first_candidates(&self) -> BinaryHeap<Reverse<Candidate>> {
        let has_free_slot = |class: &Class| {
            class.offers.keys().any(|offer| !self.executors.groups[offer].free.is_empty())
        };
        let classes = self.classes.with_waiting().filter(|(_, class)| has_free_slot(class));
        let backlogs = classes.flat_map(|(_, class)| &class.waiting);
        let firsts = backlogs.filter_map(|(share, backlog)| Some((*share, backlog.first()?, true)));
        let reserved = self.reserved_tickets.iter().map(|key| &self.tickets[key]);
        let reserved = reserved.filter(|ticket| has_free_slot(&self.classes.all[&ticket.class]));
        let reserved = reserved.map(|ticket| (ticket.action.share, ticket.place, false));
        let candidate = |(share, place, is_first): (_, Place, _)| {
            let share = self.shares.rank(share, self.now);
            Reverse(Candidate { priority: place.priority, share, place, is_first })
        };
        firsts.chain(reserved).map(candidate).collect()
    }

    /// Searches a node for a ticket, unless a smaller ticket has found none.
    fn try_ticket(&self, key: TicketKey, misfits: &mut Vec<Misfit>) -> Option<Match> {
        let ticket = &self.tickets[&key];
        if self.awaits_join(key) {
            return None;
        }
        let misfit = Misfit { class: ticket.class, origin: key.origin, size: self.size_of(ticket) };
        if ticket.reserved.is_none() && misfits.iter().any(|other| other.rules_out(&misfit)) {
            return None;
        }
        let found = self.find_executor(key);
        if found.is_none() && !ticket.avoids_nodes() && misfits.len() < LOOKAHEAD_MAX {
            misfits.push(misfit);
        }
        found
    }

    fn find_executor(&self, key: TicketKey) -> Option<Match> {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let fitting = |node: PeerId| {
            let executor = self.executors.get(node).filter(|one| one.free_slots() > 0)?;
            let needs = self.needs(key, executor)?;
            let fits = needs.fits(executor.reserved, executor.capacity)
                && self.passages(key, executor, needs).all(|(_, passage)| passage.is_some())
                && self.allows(key, node);
            fits.then_some(Match { ticket: key, executor: node, needs })
        };
        let preferred = [self.affinity.get(ticket.action.size_keys), Some(key.origin)];
        if let Some(found) = preferred.into_iter().flatten().find_map(fitting) {
            return Some(found);
        }
        let has_memory = |(free_memory, _, node): &&(u64, u32, PeerId)| {
            let needs = self.executors.get(*node).and_then(|executor| self.needs(key, executor));
            needs.is_some_and(|needs| needs.memory_bytes <= *free_memory)
        };
        let best = class.offers.keys().filter(|_| class.only.is_none()).filter_map(|offer| {
            let free = self.executors.groups[offer].free.iter().rev();
            free.take_while(has_memory).find(|(_, _, node)| fitting(*node).is_some())
        });
        best.max().and_then(|(_, _, node)| fitting(*node))
    }

    /// The learned size of a ticket's action, with the memory that it needs after a kill.
    pub(super) fn size_of(&self, ticket: &Ticket) -> ActionSize {
        let learned = self.sizes.estimate(ticket.action.size_keys);
        ActionSize { memory_bytes: learned.memory_bytes.max(ticket.memory_bytes_min), ..learned }
    }

    /// What a ticket reserves on an executor; `None` if its offer does not admit the action. An
    /// action that needs more than any node has gets all of the largest.
    pub(super) fn needs(&self, key: TicketKey, executor: &Executor) -> Option<ComputeResources> {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let declared = class.offers.get(&executor.offer)?;
        let capacity = executor.capacity;
        let learned = self.sizes.estimate(ticket.action.size_keys);
        let wanted = declared.or_learned(learned, executor.slot_cpu_millis());
        let memory_bytes = wanted.memory_bytes.max(ticket.memory_bytes_min);
        let memory_bytes = memory_bytes.min(self.all_memory(class).max(capacity.memory_bytes));
        Some(ComputeResources { memory_bytes, ..wanted.at_most(capacity) })
    }

    /// The memory of the largest node that takes the actions of a class.
    pub(super) fn all_memory(&self, class: &Class) -> u64 {
        let only = class.only.and_then(|node| self.executors.get(node)).map(|only| only.offer);
        let offers = class.offers.keys().filter(|id| only.is_none_or(|only| only == **id));
        let groups = offers.filter_map(|id| self.executors.groups.get(id));
        let active = groups.filter(|group| group.active > 0);
        active.map(|group| group.offer.capacity().memory_bytes).max().unwrap_or(0)
    }

    /// Whether a ticket's node has no reason to avoid calls to an executor.
    pub(super) fn can_call(&self, key: TicketKey, node: PeerId) -> bool {
        self.members[&key.origin].pauses.get(&node).is_none_or(|pause| self.now >= pause.until)
    }

    /// Whether a ticket may get a slot of a node, apart from that node's load.
    pub(super) fn allows(&self, key: TicketKey, node: PeerId) -> bool {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let waited = self.now - ticket.submitted;
        if !self.can_call(key, node) || ticket.unfit_at.contains(&node) || waited < ticket.patience
        {
            return false;
        }
        let takes = |node: &PeerId| class.is_taken_by(*node, &self.executors);
        let has_failed = |node| ticket.failed_at.contains(node) || ticket.unfit_at.contains(node);
        let is_for_origin =
            ticket.is_last_attempt && takes(&key.origin) && !has_failed(&key.origin);
        if class.only.is_some() || is_for_origin {
            return node == key.origin;
        }
        if self.executors.get(node).is_some_and(|executor| executor.is_store_full) {
            // Its error is better than a wait for nodes that do not exist.
            return node == key.origin && class.active_nodes(&self.executors) == 0;
        }
        if self.setbacks.is_pending(class, node) || self.setbacks.is_paused(class, node, self.now) {
            return false;
        }
        // The last attempt waits for as long as it takes, so that one broken node fails no action.
        let is_avoided = ticket.failed_at.contains(&node)
            && (ticket.is_last_attempt || waited < AVOID_TIME)
            && ticket.failed_at.union(&ticket.unfit_at).filter(|node| takes(node)).count()
                < class.active_nodes(&self.executors) as usize;
        !is_avoided
    }
}
