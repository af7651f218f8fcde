//! Attempts: runs in the slots of this node and at peers, from their start to their end.

use crate::{
    node_scheduler::{
        Scheduler,
        event::{AttemptId, ComputeResources, Effect},
        retry::Failure,
        run::{RunId, RunLocation},
    },
    peer::{PeerId, PeerInfo},
};
use action::size::ActionSize;
use base::clock::millis;
use proto::node::{
    Grant, RunEnded, RunStarted, RunUsage, queue_event::Kind, ticket_withdrawn::Reason,
};
use std::{collections::BTreeMap, time::Duration};

/// How long a node whose store was full leaves runs to its peers, and takes none from them.
pub(crate) const STORE_FULL_PAUSE: Duration = Duration::from_secs(10);

/// An attempt of a worker.
struct Slot {
    /// `None` where the run is being killed.
    run: Option<RunId>,
    reserved: ComputeResources,
    /// For a new owner of the queue.
    started: RunStarted,
    since: Duration,
}

/// The slots of this node.
#[derive(Default)]
pub(crate) struct Slots {
    taken: BTreeMap<AttemptId, Slot>,
    /// What the attempts declare.
    pub(crate) reserved: ComputeResources,
    pub(crate) is_paused: bool,
    pub(crate) is_stalled: bool,
    store_full_until: Duration,
}

impl Slots {
    pub(crate) fn len(&self) -> usize {
        self.taken.len()
    }

    /// The attempts that are not being killed.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (AttemptId, RunId)> {
        self.taken.iter().filter_map(|(attempt, slot)| Some((*attempt, slot.run?)))
    }

    /// The events that tell a new owner of the queue which slots are taken.
    pub(crate) fn events(&self, now: Duration) -> impl Iterator<Item = Kind> {
        self.taken.iter().flat_map(move |(attempt, slot)| {
            let elapsed_millis = millis(now.saturating_sub(slot.since));
            let started = RunStarted { elapsed_millis, ..slot.started.clone() };
            let closed = slot.run.is_none().then_some(Kind::Closed(attempt.0));
            [Kind::Started(started)].into_iter().chain(closed)
        })
    }
}

/// An attempt of a peer.
pub(super) struct ForwardedRun {
    pub(super) peer: PeerId,
    /// `None` where the run is being killed.
    pub(super) run: Option<RunId>,
    /// It holds the peer's slot until the peer reports the start.
    pub(super) ticket: u64,
    /// When it was sent; `None` once it is accepted or pending.
    pub(super) sent: Option<Duration>,
    /// Since when gossip does not know the peer.
    missing_since: Option<Duration>,
    is_peer_stopping: bool,
    /// Gossip does not know remote workers.
    is_remote_worker: bool,
}

/// Runs at peers.
#[derive(Default)]
pub(crate) struct ForwardedRuns {
    pub(super) runs: BTreeMap<AttemptId, ForwardedRun>,
    cancelled: usize,
}

impl ForwardedRuns {
    pub(crate) fn len(&self) -> usize {
        self.runs.len()
    }

    /// The number of runs that may come back into the queue.
    pub(crate) fn may_return(&self) -> usize {
        self.runs.len() - self.cancelled
    }
}

impl Scheduler {
    /// The slots that the node offers now.
    pub(crate) const fn open_slots(&self) -> usize {
        let is_closed = self.is_draining() || self.slots.is_paused || self.slots.is_stalled;
        if is_closed { 0 } else { self.config.slots }
    }

    /// Whether the store was full for an action a moment ago.
    pub(crate) fn is_store_full(&self) -> bool {
        self.now < self.slots.store_full_until
    }

    /// Whether a run can start now. One that needs more than the node has runs alone.
    pub(crate) fn has_room(&self, declared: ComputeResources) -> bool {
        self.fits(declared, self.open_slots())
    }

    pub(super) fn fits(&self, declared: ComputeResources, slots: usize) -> bool {
        let capacity = self.config.capacity;
        self.slots.len() < slots && declared.at_most(capacity).fits(self.slots.reserved, capacity)
    }

    pub(crate) fn run_of(&self, attempt: AttemptId) -> Option<RunId> {
        match self.forwarded.runs.get(&attempt) {
            Some(forwarded) => forwarded.run,
            None => self.slots.taken.get(&attempt)?.run,
        }
    }

    /// Whether the end of an attempt at a peer is still awaited.
    pub(crate) fn is_forwarded(&self, attempt: AttemptId) -> bool {
        self.forwarded.runs.contains_key(&attempt)
    }

    const fn new_attempt(&mut self) -> AttemptId {
        self.last_attempt += 1;
        AttemptId(self.last_attempt)
    }

    /// Gives a queued run to a worker.
    pub(crate) fn start_here(&mut self, run_id: RunId) {
        let attempt = self.new_attempt();
        self.move_run(run_id, RunLocation::Local(attempt));
        let run = &self.runs[&run_id];
        let (operation, action) = (run.most_urgent(), run.action);
        let reserved = run.declared.unwrap_or_default().at_most(self.config.capacity);
        let started = RunStarted {
            run: attempt.0,
            action: Some(run.profile(&self.operations[&operation])),
            declared: Some(reserved.into()),
            elapsed_millis: 0,
        };
        // Before the withdrawal, which would free the slot.
        self.link.report(Kind::Started(started.clone()));
        self.withdraw_tickets(run_id, Reason::Unused);
        self.slots.reserved = self.slots.reserved.plus(reserved);
        self.slots
            .taken
            .insert(attempt, Slot { run: Some(run_id), reserved, started, since: self.now });
        self.effects.push(Effect::Start { attempt, operation, action });
    }

    /// Gives a queued run to the peer of a grant.
    pub(crate) fn forward(&mut self, run_id: RunId, grant: &Grant) {
        let (attempt, peer) = (self.new_attempt(), PeerId(grant.executor));
        self.move_run(run_id, RunLocation::Forwarded(attempt));
        self.withdraw_tickets(run_id, Reason::Unused);
        let forwarded = ForwardedRun {
            peer,
            run: Some(run_id),
            ticket: grant.ticket,
            sent: Some(self.now),
            missing_since: None,
            is_peer_stopping: false,
            is_remote_worker: !grant.worker.is_empty(),
        };
        self.forwarded.runs.insert(attempt, forwarded);
        self.counters.sent += 1;
        let run = &self.runs[&run_id];
        let (operation, action, joins) = (run.most_urgent(), run.action, grant.joins);
        self.effects.push(if grant.worker.is_empty() {
            Effect::Forward { attempt, operation, action, peer, joins }
        } else {
            let profile = Box::new(run.profile(&self.operations[&operation]));
            let name = grant.worker.as_str().into();
            Effect::Assign { attempt, operation, worker: peer, name, profile, joins }
        });
    }

    /// Separates an attempt from its run. It keeps its slot until it has ended.
    pub(crate) fn kill_attempt(&mut self, attempt: AttemptId) {
        if let Some(slot) = self.slots.taken.get_mut(&attempt) {
            slot.run = None;
            self.link.report(Kind::Closed(attempt.0));
        } else if let Some(forwarded) = self.forwarded.runs.get_mut(&attempt) {
            self.forwarded.cancelled += usize::from(forwarded.run.take().is_some());
        }
        self.effects.push(Effect::Kill { attempt });
    }

    /// Frees the slot of an attempt. Returns its run, unless that was killed, and where it ran.
    fn release(&mut self, ended: RunEnded, reason: Reason) -> Option<(RunId, PeerId)> {
        let attempt = AttemptId(ended.run);
        if let Some(ForwardedRun { peer, run, ticket, .. }) = self.forwarded.runs.remove(&attempt) {
            self.forwarded.cancelled -= usize::from(run.is_none());
            self.link.withdraw(ticket, if run.is_some() { reason } else { Reason::Unused });
            self.end_pending(run?, reason);
            return Some((run?, peer));
        }
        let slot = self.slots.taken.remove(&attempt)?;
        self.slots.reserved = self.slots.reserved.minus(slot.reserved);
        self.link.report(Kind::Ended(ended));
        Some((slot.run?, self.own))
    }

    pub(crate) fn finish_attempt(&mut self, attempt: AttemptId, measured: Option<ActionSize>) {
        let usage = measured.map(|size| RunUsage {
            memory_bytes: size.memory_bytes,
            cpu_millis: size.cpu_millis,
            duration_micros: u64::try_from(size.duration.as_micros()).unwrap_or(u64::MAX),
        });
        let ended = RunEnded { run: attempt.0, usage, ..RunEnded::default() };
        if let Some((run_id, _)) = self.release(ended, Reason::Done) {
            self.end_run(run_id, |operation| Effect::Complete { operation });
        }
    }

    pub(crate) fn fail_attempt(&mut self, attempt: AttemptId, failure: Failure) {
        let forwarded = self.forwarded.runs.get(&attempt);
        let is_forwarded = forwarded.is_some();
        let failure = match failure {
            Failure::Worker if forwarded.is_some_and(|one| one.is_peer_stopping) => {
                Failure::Stopped
            }
            other => other,
        };
        let (reason, out_of_memory_bytes) = match failure {
            Failure::Declined | Failure::Unreachable if !is_forwarded => return,
            Failure::Declined => {
                self.counters.declined += 1;
                (Reason::Declined, None)
            }
            Failure::Unreachable => {
                self.counters.unreachable += 1;
                (Reason::Failed, None)
            }
            Failure::Unfit => (Reason::Unfit, None),
            Failure::Orphaned => (Reason::Unused, None),
            Failure::OutOfMemory { peak_bytes } => (Reason::Done, Some(peak_bytes)),
            Failure::StoreFull { .. } if self.slots.taken.contains_key(&attempt) => {
                self.slots.store_full_until = self.now.saturating_add(STORE_FULL_PAUSE);
                self.report_status();
                (Reason::Failed, None)
            }
            Failure::StoreFull { .. } | Failure::Worker | Failure::Stalled | Failure::Stopped => {
                self.counters.taken_back +=
                    u64::from(is_forwarded && self.run_of(attempt).is_some());
                (Reason::Failed, None)
            }
        };
        let node_failed = matches!(failure, Failure::Worker | Failure::Unfit);
        let ended = RunEnded { run: attempt.0, usage: None, out_of_memory_bytes, node_failed };
        if let Some((run_id, node)) = self.release(ended, reason) {
            self.retry(run_id, node, failure);
        }
    }

    /// Takes back the runs of peers that have been gone for some time. Gossip also drops a peer
    /// that has only stalled for a few seconds.
    pub(crate) fn update_peers(&mut self, peers: &[PeerInfo]) {
        self.dispatcher.update_peers(peers);
        self.has_executing_peers = peers.iter().any(|peer| peer.slots > 0);
        let alive: BTreeMap<PeerId, &PeerInfo> = peers.iter().map(|peer| (peer.id, peer)).collect();
        let mut lost = Vec::new();
        for (attempt, forwarded) in &mut self.forwarded.runs {
            if forwarded.is_remote_worker {
                continue;
            }
            if let Some(peer) = alive.get(&forwarded.peer) {
                forwarded.missing_since = None;
                forwarded.is_peer_stopping |= peer.is_stopping;
                continue;
            }
            let since = *forwarded.missing_since.get_or_insert(self.now);
            let is_lost = self.now.saturating_sub(since) >= self.config.lost_after;
            lost.extend(is_lost.then_some(*attempt));
        }
        lost.into_iter().for_each(|attempt| self.fail_attempt(attempt, Failure::Worker));
    }
}
