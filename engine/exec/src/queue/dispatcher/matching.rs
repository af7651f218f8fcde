//! Matches waiting tickets with free slots.
//!
//! 1. Take the classes for which some node has a free slot.
//! 2. Go through their tickets by priority, then fair share, then place within the build.
//! 3. Grant the first ticket that fits a node. Prefer the node that ran its predecessor, then the
//!    node that holds its operation, then the node with the most free memory.
//! 4. If a ticket is passed over too often, the node keeps its resources free for it (a claim).

use crate::{
    action::resource_limits::ComputeResources,
    queue::{
        dispatcher::{
            Dispatcher,
            classes::{Class, ClassId},
            executors::{Claim, Executor},
            shares::ShareRank,
            tickets::{Place, TicketKey},
        },
        peer::PeerId,
    },
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, btree_set},
    time::Duration,
};

/// How often smaller actions may take resources that a more urgent one waits for.
pub(crate) const OVERTAKEN_MAX: u32 = 32;
/// How long a retry waits for another node than those at which it failed.
pub(crate) const AVOID_TIME: Duration = Duration::from_secs(2);
/// Tickets of one class that are tried for a slot.
const LOOKAHEAD_MAX: usize = 64;
/// Claims on one executor.
const CLAIMS_MAX: usize = 4;

/// The next ticket of a build. The order of the fields is the order of the queue.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    priority: i32,
    share: [ShareRank; 2],
    place: Place,
    class: ClassId,
    /// The index of the build's further tickets.
    rest: usize,
}

/// A ticket, the node that it fits, and what it reserves there.
struct Match {
    ticket: TicketKey,
    executor: PeerId,
    needs: ComputeResources,
}

/// Why a ticket fits no node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blocked {
    /// No node has what its class declares.
    Class,
    Ticket,
}

impl Dispatcher {
    /// Grants tickets until none fits a free slot.
    pub(crate) fn dispatch(&mut self) {
        let has_free_slot = self.executors.groups.values().any(|group| !group.free.is_empty());
        if has_free_slot && !self.is_taking_over() {
            self.classes.refresh(&self.executors, &self.config);
            while let Some((found, passed_over)) = self.next_match() {
                self.count_overtaking(&found, &passed_over);
                let action = self.tickets[&found.ticket].action.clone();
                let joinable = action.is_joinable.then_some(action.key);
                let job = self.open_job(action, found.executor, found.needs);
                self.grant(found.ticket, job, false);
                joinable.into_iter().for_each(|action| self.join_waiting(action, job));
            }
        }
        self.refuse_immediate();
    }

    /// The most urgent ticket that fits, and the first ticket of each class that it passes over.
    fn next_match(&self) -> Option<(Match, Vec<TicketKey>)> {
        let (mut candidates, mut rests) = self.first_candidates();
        let mut tries = BTreeMap::<ClassId, usize>::new();
        let mut passed_over = Vec::new();
        while let Some(Reverse(candidate)) = candidates.pop() {
            let tried = tries.entry(candidate.class).or_default();
            if *tried >= LOOKAHEAD_MAX {
                continue;
            }
            let blocked = match self.find_executor(candidate.place.ticket) {
                Ok(found) => return Some((found, passed_over)),
                Err(blocked) => blocked,
            };
            passed_over.extend((*tried == 0).then_some(candidate.place.ticket));
            *tried = if blocked == Blocked::Class { LOOKAHEAD_MAX } else { *tried + 1 };
            if let Some(&place) = rests[candidate.rest].next() {
                candidates.push(Reverse(Candidate { place, ..candidate }));
            }
        }
        None
    }

    /// The first ticket of each build, and the others, in the classes that have a free slot.
    fn first_candidates(
        &self,
    ) -> (BinaryHeap<Reverse<Candidate>>, Vec<btree_set::Iter<'_, Place>>) {
        let (mut candidates, mut rests) = (Vec::new(), Vec::new());
        for (id, class) in self.classes.with_waiting() {
            if class.offers.keys().all(|offer| self.executors.groups[offer].free.is_empty()) {
                continue;
            }
            let mut last_priority = i32::MIN;
            for (count, (&(priority, share), places)) in class.waiting.iter().enumerate() {
                // Some clients give each action its own priority.
                if count >= LOOKAHEAD_MAX && priority > last_priority {
                    break;
                }
                last_priority = priority;
                let (mut places, rest) = (places.iter(), rests.len());
                let Some(&place) = places.next() else { continue };
                let share = self.shares.rank(share, self.now);
                candidates.push(Reverse(Candidate { priority, share, place, class: id, rest }));
                rests.push(places);
            }
        }
        (candidates.into(), rests)
    }

    fn find_executor(&self, key: TicketKey) -> Result<Match, Blocked> {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let fitting = |node: PeerId| {
            let executor = self.executors.get(node).filter(|one| one.free_slots() > 0)?;
            let needs = self.needs(key, executor)?;
            let fits = self.has_room(key, executor, needs) && self.allows(key, node);
            fits.then_some(Match { ticket: key, executor: node, needs })
        };
        let preferred = [self.affinity.get(ticket.action.size_keys), Some(key.origin)];
        if let Some(found) = preferred.into_iter().flatten().find_map(fitting) {
            return Ok(found);
        }
        let (mut best, mut blocked) = (None, Blocked::Class);
        for (offer, declared) in class.offers.iter().filter(|_| class.only.is_none()) {
            let group = &self.executors.groups[offer];
            let capacity = group.offer.capacity();
            for &entry in group.free.iter().rev() {
                let (free_memory, _, node) = entry;
                let Some(executor) = self.executors.get(node) else { continue };
                if declared.at_most(capacity).fits(executor.reserved, capacity) {
                    blocked = Blocked::Ticket;
                }
                if self.needs(key, executor).is_none_or(|one| one.memory_bytes > free_memory) {
                    // The other nodes have less free memory, but may have free CPUs or devices.
                    if declared.memory_bytes <= free_memory {
                        blocked = Blocked::Ticket;
                    }
                    break;
                }
                if fitting(node).is_some() {
                    best = best.max(Some(entry));
                    break;
                }
            }
        }
        let blocked = if class.only.is_some() { Blocked::Ticket } else { blocked };
        best.and_then(|(_, _, node)| fitting(node)).ok_or(blocked)
    }

    /// What a ticket reserves on an executor; `None` if its offer does not admit the action. An
    /// action that needs more than any node has gets all of the largest.
    pub(super) fn needs(&self, key: TicketKey, executor: &Executor) -> Option<ComputeResources> {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let declared = class.offers.get(&executor.offer)?;
        let capacity = self.executors.groups[&executor.offer].offer.capacity();
        let learned = self.sizes.estimate(ticket.action.size_keys);
        let wanted = declared.or_learned(learned, executor.slot_cpu_millis(capacity));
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

    /// Whether the needs fit beside the jobs, and beside older claims that are at least as urgent.
    pub(super) fn has_room(
        &self,
        key: TicketKey,
        executor: &Executor,
        needs: ComputeResources,
    ) -> bool {
        let older = executor.claims.iter().take_while(|claim| claim.ticket != key);
        let binding = older.filter(|claim| claim.priority <= self.tickets[&key].priority);
        let taken = binding.fold(executor.reserved, |taken, claim| taken.plus(claim.needs));
        needs.fits(taken, self.executors.groups[&executor.offer].offer.capacity())
    }

    /// Whether a ticket may go to a node, apart from that node's load.
    pub(super) fn allows(&self, key: TicketKey, node: PeerId) -> bool {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let takes = |node| {
            let executor = self.executors.get(node);
            executor.is_some_and(|one| one.is_active() && class.offers.contains_key(&one.offer))
        };
        let pauses = &self.members[&key.origin].pauses;
        if pauses.get(&node).is_some_and(|pause| self.now < pause.until) {
            return false;
        }
        if class.only.is_some() || (ticket.is_last_attempt && takes(key.origin)) {
            return node == key.origin;
        }
        if self.executors.get(node).is_some_and(|executor| executor.is_store_full) {
            // Its error is better than a wait for nodes that do not exist.
            return node == key.origin && class.active_nodes(&self.executors) == 0;
        }
        let is_avoided = ticket.failed_at.contains(&node)
            && self.now - ticket.submitted < AVOID_TIME
            && ticket.failed_at.iter().filter(|failed| takes(**failed)).count()
                < class.active_nodes(&self.executors) as usize;
        !is_avoided
    }

    /// Counts a match against the most urgent ticket that waits for the same node's resources.
    fn count_overtaking(&mut self, found: &Match, passed_over: &[TicketKey]) {
        let Some(executor) = self.executors.get(found.executor) else { return };
        let capacity = self.executors.groups[&executor.offer].offer.capacity();
        let overtaken = passed_over.iter().find_map(|&key| {
            let needs = self.needs(key, executor)?;
            let may_claim = self.tickets[&key].claim.is_none()
                && needs.fits(ComputeResources::default(), capacity)
                && self.allows(key, found.executor);
            may_claim.then_some((key, needs))
        });
        let has_room_for_claim = executor.claims.len() < CLAIMS_MAX;
        let Some((key, needs)) = overtaken else { return };
        let Some(ticket) = self.tickets.get_mut(&key) else { return };
        ticket.overtaken += 1;
        if ticket.overtaken >= OVERTAKEN_MAX && has_room_for_claim {
            ticket.claim = Some(found.executor);
            let claim = Claim { ticket: key, priority: ticket.priority, needs };
            self.executors.change(found.executor, |executor| executor.claims.push(claim));
        }
    }

    /// Drops the claims on nodes without jobs: their tickets wait for something else.
    pub(super) fn release_stale_claims(&mut self) {
        let stale =
            self.executors.iter().filter(|(_, one)| one.jobs == 0 && !one.claims.is_empty());
        for node in stale.map(|(node, _)| node).collect::<Vec<_>>() {
            self.executors.change(node, |executor| {
                for claim in executor.claims.drain(..) {
                    if let Some(ticket) = self.tickets.get_mut(&claim.ticket) {
                        (ticket.claim, ticket.overtaken) = (None, 0);
                    }
                }
            });
        }
    }
}
