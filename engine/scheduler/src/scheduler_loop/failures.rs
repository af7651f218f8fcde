//! Failed attempts: what they mean to the scheduler, and what the client is told of them.

use crate::{
    attempt::AttemptId,
    node_scheduler::{
        event::{Event, OperationId},
        retry::Failure,
    },
    scheduler_loop::{AttemptCancel, SchedulerLoop},
};
use action::{ExecError, ExecuteOutcome};
use base::blob_error::BlobError;
use std::sync::Arc;

impl SchedulerLoop {
    /// The failure for which another attempt may succeed; `None` if the outcome is final.
    pub(super) fn failure_of(
        &self,
        attempt: AttemptId,
        outcome: &ExecuteOutcome,
    ) -> Option<Failure> {
        match outcome.error.as_ref()? {
            ExecError::WorkerFailed(_) | ExecError::Sandbox(_) => Some(Failure::Worker),
            ExecError::Disk(_) | ExecError::Store(BlobError::Disk(_) | BlobError::Upstream(_)) => {
                self.scheduler.has_executing_peers().then_some(Failure::Worker)
            }
            ExecError::Store(BlobError::Full) => {
                let blobs = self.attempts.get(&attempt).map(|one| one.attempt.action.blobs());
                let shares_cache = blobs.is_some_and(|blobs| blobs.other_nodes().is_some());
                Some(Failure::StoreFull { shares_cache })
            }
            ExecError::NoWorker(_) => {
                self.scheduler.has_executing_peers().then_some(Failure::Unfit)
            }
            &ExecError::OutOfMemory { peak_bytes, .. } => Some(Failure::OutOfMemory { peak_bytes }),
            _ => None,
        }
    }

    /// Notes in the operations of an attempt where and why it has failed.
    pub(super) fn note_failure(&mut self, attempt: AttemptId, why: &str) {
        let Some(running) = self.attempts.get(&attempt) else { return };
        let node = running.attempt.peer.as_deref().unwrap_or(&self.node_id);
        let failure: Arc<str> = format!("on {node}: {why}").into();
        for operation in self.scheduler.operations_of(attempt) {
            self.operations
                .entry(operation)
                .and_modify(|one| one.last_failure = Some(failure.clone()));
        }
    }

    /// Records whether this node's disk hangs.
    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        if std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled {
            self.note_local_failures("the disk is stalled (server.stall_timeout)");
            self.apply_event(Event::Stall { is_stalled }, None);
        }
    }

    pub(crate) fn restart_after_lost_disk(&mut self) {
        let affected = self.attempts.iter().filter(|(_, one)| {
            matches!(&one.cancel, AttemptCancel::Worker(_, disks) if disks.has_retired())
        });
        for attempt in affected.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            self.note_failure(attempt, "a disk has failed");
            self.apply_event(Event::DiskLost { attempt }, None);
        }
    }

    /// Notes a failure for all attempts of this node's workers.
    fn note_local_failures(&mut self, why: &str) {
        let local = self.attempts.iter().filter(|(_, one)| one.attempt.peer.is_none());
        for attempt in local.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            self.note_failure(attempt, why);
        }
    }

    /// The error of an operation that gets no further attempt.
    pub(super) fn too_many_failures(&self, operation: OperationId) -> ExecError {
        let last = self.operations.get(&operation).and_then(|one| one.last_failure.as_deref());
        let last = last.map(|failure| format!("; the last attempt failed {failure}"));
        let last = last.unwrap_or_default();
        ExecError::WorkerFailed(format!("the action was requeued too many times{last}"))
    }

    /// Handles a peer or a remote worker that could not start an action.
    pub(super) fn end_unfit_attempt(&mut self, attempt: AttemptId, mut error: ExecError) {
        let peer = self.attempts.remove(&attempt).and_then(|running| running.attempt.peer.clone());
        if let (ExecError::NoWorker(why) | ExecError::ImageUnavailable(why), Some(peer)) =
            (&mut error, peer)
        {
            if self.channels.peers.should_warn(&peer, self.clock.now()) {
                tracing::warn!(why, %peer, "a peer can't prepare an action; trying other nodes");
            }
            *why = format!("{peer}: {why}");
        }
        self.note_unfit(attempt, &error);
        let outcome = Arc::new(ExecuteOutcome { error: Some(error), ..ExecuteOutcome::default() });
        self.apply_event(Event::Failed { attempt, failure: Failure::Unfit }, Some(outcome));
    }

    /// Adds a machine's reason to the error that the client gets if no machine can run its action.
    pub(super) fn note_unfit(&mut self, attempt: AttemptId, error: &ExecError) {
        for operation in self.scheduler.operations_of(attempt) {
            let Some(operation) = self.operations.get_mut(&operation) else { continue };
            let mut error = error.clone();
            if let ExecError::NoWorker(why) | ExecError::ImageUnavailable(why) = &mut error
                && let Some(earlier) = &operation.unfit_error
            {
                *why = format!("{why}; {earlier}");
            }
            operation.unfit_error = Some(error);
        }
    }
}
