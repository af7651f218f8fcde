//! The queued runs of a node that shuts down.
//!
//! Each asks for a slot of a peer once more, and fails if none is free; its client calls again.
//! Some clients do not, so their runs stay queued, and may use this node's slots while it drains.

use crate::node_scheduler::{
    Scheduler,
    event::{FailReason, OperationId},
    run::Operation,
};
use proto::node::ticket_withdrawn::Reason;

impl Scheduler {
    pub(super) fn drain(&mut self) {
        self.draining_since.get_or_insert(self.now);
        self.report_status();
        for run_id in self.waiting_runs() {
            self.withdraw_tickets(run_id, Reason::Unused);
            self.submit_tickets(run_id);
        }
    }

    pub(super) const fn is_draining(&self) -> bool {
        self.draining_since.is_some()
    }

    /// Whether the shutdown would end an operation with an error that its client does not retry.
    pub(super) fn outlasts_drain(&self, operation: &Operation) -> bool {
        self.draining_since
            .zip(operation.retries_until)
            .is_some_and(|(since, until)| since >= until)
    }

    /// Ends the queued operations without a client, and starts those that outlast the drain.
    pub(super) fn drain_queue(&mut self) {
        let queued = self.queued.iter().flat_map(|run| &self.runs[run].operations);
        let mut queued: Vec<(i32, OperationId)> = queued.copied().collect();
        queued.sort_unstable();
        for (_, id) in queued {
            let Some(operation) = self.operations.get(&id) else { continue };
            let run_id = operation.run;
            let is_usable = !self.slots.is_paused && !self.slots.is_stalled;
            let fits = |declared| is_usable && self.fits(declared, self.config.slots);
            if !self.queued.contains(&run_id) {
                continue;
            }
            if !operation.has_client(self.now) {
                self.cancel_operation(id, FailReason::Draining);
            } else if self.outlasts_drain(operation)
                && self.runs[&run_id].declared.is_some_and(fits)
            {
                self.start_here(run_id);
            }
        }
    }
}
