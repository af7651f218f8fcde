//! Decides whether a run is queued again after a failed attempt, and with what changes.
//!
//! Only the node of the client retries. The operations of peers get the failure, and their nodes
//! decide.

use crate::{
    dispatcher::jobs::MEMORY_GROWTH,
    node_scheduler::{
        Scheduler,
        event::{Effect, ExecutionStage, FailReason, OperationId},
        run::{RunId, RunLocation},
    },
    peer::PeerId,
    remote_workers::SILENCE_MAX,
};
use base::backoff::Backoff;
use proto::node::Grant;
use std::time::Duration;

/// Attempts that may fail before a run fails. An action that crashes its workers must not be tried
/// for ever.
pub(crate) const FAILED_ATTEMPTS_MAX: u32 = 3;
/// Retries after such kills.
pub(crate) const MEMORY_RETRIES_MAX: u32 = 8;
/// Attempts that may end because their peers shut down.
pub(crate) const STOPS_MAX: u32 = 32;
/// Machines that may be unfit for a run.
const UNFIT_NODES_MAX: usize = 16;
/// How long a pending run waits for its peer, by the number of peers that it has left before.
const PATIENCE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

/// Why an attempt has ended without a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The worker or the peer failed, not the action. This counts against the run and the node.
    Worker,
    /// The disk of this node hangs. This counts against the run.
    Stalled,
    /// The peer has shut down before the action ended. This does not count against the run.
    Stopped,
    /// The queue has moved, or its owner can't be reached. The remote worker probably still runs
    /// the action. This does not count against the run.
    Orphaned,
    /// The machine lacks an image, a secret or a tool. The run does not go there again.
    Unfit,
    /// The store of this node was full. A peer can help if the outputs need not come back here.
    StoreFull { shares_cache: bool },
    /// The machine ran out of memory when the action had this much.
    OutOfMemory { peak_bytes: u64 },
    /// The peer had no free slot. This counts against nobody.
    Declined,
    /// The peer could not be called, or accepts nothing from this node. This counts against the
    /// peer only.
    Unreachable,
}

/// What earlier attempts of a run mean for the next.
#[derive(Default)]
pub(crate) struct Retries {
    failures: u32,
    /// At most one node for each failure.
    pub(crate) failed_at: Vec<PeerId>,
    pub(crate) unfit_at: Vec<PeerId>,
    stops: u32,
    /// Until then it takes no other slot than that of its orphan.
    pub(crate) awaits_worker_until: Duration,
    /// How often it has left a peer at which it was pending.
    moves: u32,
    had_full_store: bool,
    memory_kills: u32,
    pub(crate) memory_bytes_min: u64,
    /// The memory of the last grant, and whether no node has more.
    granted_memory: (u64, bool),
}

impl Retries {
    pub(crate) const fn note_grant(&mut self, grant: &Grant) {
        self.granted_memory = (grant.memory_bytes, grant.is_all_memory);
    }

    pub(crate) const fn note_move(&mut self) {
        self.moves = self.moves.saturating_add(1);
    }

    /// How long the run waits for a peer at which it is pending before it may go to another.
    pub(crate) const fn patience(&self) -> Duration {
        if self.moves == 0 { Duration::ZERO } else { PATIENCE.pause(self.moves) }
    }

    /// The last attempt is made on the client's node, so that peers alone never fail an action.
    pub(crate) const fn is_last_attempt(&self) -> bool {
        self.failures >= FAILED_ATTEMPTS_MAX
    }

    /// Records a failure, and returns whether another attempt follows.
    fn record(&mut self, node: PeerId, failure: Failure, has_peers: bool) -> bool {
        match failure {
            Failure::Declined | Failure::Unreachable => true,
            Failure::Stopped | Failure::Orphaned => {
                self.stops += 1;
                self.stops <= STOPS_MAX
            }
            Failure::Unfit => {
                self.unfit_at.push(node);
                self.unfit_at.len() < UNFIT_NODES_MAX
            }
            Failure::Worker | Failure::Stalled => {
                self.failures += 1;
                self.failed_at.retain(|earlier| *earlier != node);
                self.failed_at.push(node);
                self.failures <= FAILED_ATTEMPTS_MAX
            }
            Failure::StoreFull { shares_cache } => {
                !std::mem::replace(&mut self.had_full_store, true) && shares_cache && has_peers
            }
            Failure::OutOfMemory { peak_bytes } => {
                let (granted, is_all) = self.granted_memory;
                let had = peak_bytes.max(granted).max(self.memory_bytes_min);
                self.memory_bytes_min = had.saturating_mul(MEMORY_GROWTH);
                self.memory_kills += 1;
                !is_all && self.memory_kills <= MEMORY_RETRIES_MAX
            }
        }
    }
}

impl Scheduler {
    /// Queues or ends a run whose attempt at `node` has failed.
    pub(crate) fn retry(&mut self, run_id: RunId, node: PeerId, failure: Failure) {
        let has_peers = self.has_executing_peers && self.config.forwards;
        let run = self.runs.get_mut(&run_id).expect("a run with operations is in `runs`");
        let is_retried = run.retries.record(node, failure, has_peers);
        if failure == Failure::Orphaned {
            run.retries.awaits_worker_until = self.now + self.config.queue.scaled(SILENCE_MAX);
        }
        let of_peer = |operation: &OperationId| self.operations[operation].is_from_peer;
        let (of_peers, own): (Vec<_>, Vec<_>) = run.operation_ids().into_iter().partition(of_peer);
        run.operations.retain(|(_, operation)| !of_peer(operation));
        for operation in of_peers {
            let effect = match failure {
                Failure::Stalled => Effect::Fail { operation, reason: FailReason::Draining },
                _ => Effect::Complete { operation },
            };
            self.end_operation(operation, effect);
        }
        if own.is_empty() || !is_retried {
            return self.end_run(run_id, |operation| match failure {
                Failure::StoreFull { .. } | Failure::OutOfMemory { .. } | Failure::Unfit => {
                    Effect::Complete { operation }
                }
                _ => Effect::Fail { operation, reason: FailReason::WorkerFailed },
            });
        }
        if matches!(failure, Failure::OutOfMemory { .. }) {
            let notes = own.into_iter().map(|operation| Effect::RetryWithMoreMemory { operation });
            self.effects.extend(notes);
        }
        self.requeue_run(run_id);
    }

    /// Queues a run again; its operations keep their places. If a peer has started the same action
    /// here meanwhile, they join that run.
    ///
    /// The queue stays within its limit: a run on this node has freed a slot, and a run at a peer
    /// has kept its place in the queue.
    pub(super) fn requeue_run(&mut self, run_id: RunId) {
        let run = &self.runs[&run_id];
        let other =
            self.joinable.get(&run.action).filter(|other| run.joinable && **other != run_id);
        if let Some(&other) = other {
            return self.merge_runs(run_id, other);
        }
        self.move_run(run_id, RunLocation::Queued);
        self.publish_stage(run_id, ExecutionStage::Queued);
        self.submit_tickets(run_id);
    }

    /// Moves the operations of one run to another.
    fn merge_runs(&mut self, source: RunId, target: RunId) {
        let source = self.close_run(source);
        let run = self.runs.get_mut(&target).expect("a joinable run is in `runs`");
        run.retries.failures = run.retries.failures.max(source.retries.failures);
        run.operations.extend(&source.operations);
        let (stage, is_queued) = (run.stage, run.location == RunLocation::Queued);
        for operation in source.operation_ids() {
            self.operations.entry(operation).and_modify(|entry| entry.run = target);
            if stage != source.stage {
                self.effects.push(Effect::Publish { operation, stage });
            }
            if is_queued {
                self.submit_ticket(operation);
            }
        }
    }
}
