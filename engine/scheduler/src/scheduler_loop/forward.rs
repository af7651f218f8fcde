//! Forwards actions to the peers that the scheduler has chosen, and reports this node's load.

use crate::{
    attempt::{Attempt, AttemptId},
    forwarded_action::{Cancellation, ForwardedAction, ForwardedActionEnd, NodeLoad},
    node_scheduler::{
        event::{Event, OperationId},
        retry::Failure,
    },
    peer::{PeerId, PeerInfo},
    remote_workers::{Time, WorkerTable},
    request::SchedulerRequest,
    scheduler_loop::{AttemptCancel, RunningAttempt, SchedulerLoop},
};
use base::log_limiter::LogLimiters;
use proto::node::ActionProfile;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::{oneshot, watch};

/// Peers about which the log warns within one interval.
const WARNED_PEERS_MAX: usize = 1024;

/// Where a forwarded action runs.
pub(super) enum Destination {
    Node(PeerId),
    Worker { id: PeerId, name: Arc<str>, profile: Box<ActionProfile> },
}

/// The known peers, and the channel to the task that calls them.
pub(crate) struct PeerDispatch {
    forwarded_actions: async_channel::Sender<ForwardedAction>,
    /// The loop's own inbox, for the reports of forwarded actions.
    requests: async_channel::Sender<SchedulerRequest>,
    load: watch::Sender<NodeLoad>,
    names: BTreeMap<PeerId, Arc<str>>,
    warnings: LogLimiters<PeerId>,
}

impl PeerDispatch {
    pub(crate) fn new(
        forwarded_actions: async_channel::Sender<ForwardedAction>,
        requests: async_channel::Sender<SchedulerRequest>,
        load: watch::Sender<NodeLoad>,
    ) -> Self {
        let warnings = LogLimiters::new(WARNED_PEERS_MAX);
        Self { forwarded_actions, requests, load, names: BTreeMap::new(), warnings }
    }

    pub(crate) fn name(&self, peer: PeerId) -> Option<&str> {
        self.names.get(&peer).map(|name| &**name)
    }

    /// Whether to log that a peer accepts no actions: once per peer and interval.
    pub(crate) fn should_warn(&mut self, peer: &str, now: Duration) -> bool {
        self.warnings.admit(&PeerId::of(peer), now)
    }
}

impl SchedulerLoop {
    /// Replaces the list of peers, and ends the calls to those whose runs are taken back.
    pub(crate) fn update_peers(&mut self, peers: Vec<PeerInfo>) {
        let names: BTreeMap<PeerId, Arc<str>> =
            peers.iter().map(|peer| (peer.id, peer.node_id.clone())).collect();
        let missing = self.attempts.iter().filter_map(|(attempt, running)| match running.cancel {
            AttemptCancel::Peer { peer: Some(peer), .. } if !names.contains_key(&peer) => {
                Some(*attempt)
            }
            _ => None,
        });
        let missing: Vec<AttemptId> = missing.collect();
        self.channels.peers.names = names;
        for &attempt in &missing {
            self.note_failure(attempt, "the node has left the cluster or stopped responding");
        }
        self.apply_event(Event::Peers { peers }, None);
        for attempt in missing.into_iter().filter(|one| !self.scheduler.is_forwarded(*one)) {
            let cancel = self.attempts.remove(&attempt).map(|running| running.cancel);
            if let Some(AttemptCancel::Peer { sender, .. }) = cancel {
                // The call may have ended already.
                let _ = sender.send(Cancellation::PeerLost);
            }
        }
    }

    pub(crate) fn publish_load(&self) {
        let counts = self.scheduler.counts();
        let is_closed = counts.paused || self.scheduler.is_store_full();
        let load = NodeLoad {
            slots: if is_closed { 0 } else { counts.slots },
            running: counts.executing,
            queued: counts.queued,
            forwarded: counts.forwarded,
            draining: counts.draining,
            paused: counts.paused,
            is_cache_only: self.scheduler.is_cache_only(),
            forwards: self.scheduler.forwards(),
            has_executing_peers: self.scheduler.has_executing_peers(),
            has_persistent_workers: self.scheduler.has_persistent_workers(),
        };
        self.channels.peers.load.send_if_modified(|last| std::mem::replace(last, load) != load);
    }

    pub(super) fn forward_attempt(
        &mut self,
        attempt: AttemptId,
        operation: OperationId,
        executor: Destination,
        joins: bool,
    ) {
        if self.try_forward(attempt, operation, executor, joins).is_none() {
            let failure = Failure::Declined;
            self.pending_events.push_back((Event::Failed { attempt, failure }, None));
        }
    }

    /// `None` where the operation or the peer is gone, or too many actions wait to be sent.
    fn try_forward(
        &mut self,
        id: AttemptId,
        operation: OperationId,
        executor: Destination,
        joins: bool,
    ) -> Option<()> {
        let (peer, node, worker) = match executor {
            Destination::Node(id) => (self.channels.peers.names.get(&id)?.clone(), Some(id), None),
            Destination::Worker { id, name, profile } => (name, None, Some((id.0, profile))),
        };
        let attempt = self.new_attempt(id, operation, joins)?;
        let attempt = Arc::new(Attempt { peer: Some(peer.clone()), ..attempt });
        let (sender, cancelled) = oneshot::channel();
        let requests = self.channels.peers.requests.clone();
        let forwarded =
            ForwardedAction { peer, worker, attempt: attempt.clone(), requests, cancelled };
        self.channels.peers.forwarded_actions.try_send(forwarded).ok()?;
        let cancel = AttemptCancel::Peer { peer: node, sender };
        self.attempts.insert(id, RunningAttempt::new(attempt, cancel));
        Some(())
    }

    pub(crate) fn end_forwarded(
        &mut self,
        attempt: AttemptId,
        peer: &str,
        end: ForwardedActionEnd,
    ) {
        let failure = match end {
            ForwardedActionEnd::Finished(outcome) => return self.end_attempt(attempt, *outcome),
            ForwardedActionEnd::Unfit(error) => return self.end_unfit_attempt(attempt, error),
            ForwardedActionEnd::Failed(why) => {
                self.note_failure(attempt, &why);
                tracing::info!(why, %peer, "an attempt at a peer has failed");
                Failure::Worker
            }
            ForwardedActionEnd::Declined => Failure::Declined,
            ForwardedActionEnd::Orphaned => {
                self.note_failure(attempt, "the queue's owner has changed or can't be reached");
                Failure::Orphaned
            }
            ForwardedActionEnd::Unreachable(why) => {
                if self.channels.peers.should_warn(peer, self.clock.now()) {
                    tracing::warn!(why, %peer, "avoiding a peer that does not accept actions");
                }
                Failure::Unreachable
            }
        };
        self.attempts.remove(&attempt);
        self.apply_event(Event::Failed { attempt, failure }, None);
    }

    /// Changes the table of remote workers, and tells the dispatcher.
    pub(crate) fn change_workers<T>(
        &mut self,
        change: impl FnOnce(&mut WorkerTable, Time) -> T,
    ) -> T {
        let time = Time { now: self.clock.now(), wall: self.clock.wall_time() };
        let changed = change(&mut self.remote_workers, time);
        let events = self.remote_workers.take_events();
        if !events.is_empty() {
            self.apply_event(Event::Workers(events), None);
        }
        changed
    }
}
