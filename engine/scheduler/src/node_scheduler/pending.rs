//! Pending attempts: those that a peer has been sent, and has not accepted in time. Usually the
//! peer is fetching the action's image, which may take minutes or never end.
//!
//! 1. The attempt gives up its slot, so that other actions can use it. The call stays open.
//! 2. The run asks for a slot again, of any other node. Meanwhile the peer gets no further actions
//!    of that platform.
//! 3. If the peer accepts first, the tickets are withdrawn. If another node is granted first, the
//!    call is cancelled. Each such move doubles the time that the run gives the next peer.

use crate::{
    node_scheduler::{Scheduler, event::AttemptId, run::RunId},
    peer::PeerId,
};
use proto::node::{Grant, ticket_withdrawn::Reason};
use std::time::Duration;

/// How long a peer's slot is held for an action that it has not accepted.
pub(crate) const ACCEPT_TIME: Duration = Duration::from_secs(1);

impl Scheduler {
    /// Frees the slots of the attempts that their peers have not accepted in time.
    pub(super) fn release_unaccepted(&mut self) {
        let limit = self.config.queue.scaled(ACCEPT_TIME);
        let mut late = Vec::new();
        for forwarded in self.forwarded.runs.values_mut() {
            if forwarded.sent.take_if(|sent| self.now.saturating_sub(*sent) >= limit).is_some() {
                late.extend(forwarded.run.map(|run| (run, forwarded.peer, forwarded.ticket)));
            }
        }
        for (run_id, peer, ticket) in late {
            self.link.withdraw(ticket, Reason::Unused);
            self.runs.entry(run_id).and_modify(|run| run.pending_at = Some(peer));
            self.submit_tickets(run_id);
        }
    }

    pub(super) fn note_accepted(&mut self, attempt: AttemptId) {
        let Some(forwarded) = self.forwarded.runs.get_mut(&attempt) else { return };
        forwarded.sent = None;
        if let Some(run_id) = forwarded.run {
            self.end_pending(run_id, Reason::Unused);
        }
    }

    /// Withdraws the tickets of a run, if it is pending.
    pub(super) fn end_pending(&mut self, run_id: RunId, reason: Reason) {
        if self.runs.get_mut(&run_id).and_then(|run| run.pending_at.take()).is_some() {
            self.withdraw_tickets(run_id, reason);
        }
    }

    /// Acts on a grant for a run that is pending as `attempt`.
    pub(super) fn resolve_pending(&mut self, run_id: RunId, attempt: AttemptId, grant: &Grant) {
        let executor = PeerId(grant.executor);
        if executor != self.own {
            self.take_ticket(grant.ticket);
        }
        self.end_pending(run_id, Reason::Unused);
        if let Some(same) = self.forwarded.runs.get_mut(&attempt).filter(|one| one.peer == executor)
        {
            // The peer has started the action, or the owner's version knows no pending attempts.
            same.ticket = grant.ticket;
            return;
        }
        self.kill_attempt(attempt);
        self.runs.entry(run_id).and_modify(|run| run.retries.note_move());
        match executor == self.own {
            true => self.requeue_run(run_id),
            false => self.forward(run_id, grant),
        }
    }
}
