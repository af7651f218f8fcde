//! This node's side of the queue: it submits tickets, reports its slots, and acts on grants.

use crate::{
    node_scheduler::{
        Scheduler,
        event::{Effect, FailReason, OperationId},
        run::RunId,
    },
    peer::PeerId,
};
use base::clock::millis;
use proto::node::{
    ExecutorStatus, Grant, QueueEvent, QueueSummary, QueueUpdate, Ticket, TicketWithdrawn,
    queue_event::Kind, ticket_refusal, ticket_withdrawn::Reason,
};
use std::collections::BTreeMap;

/// The session to the owner of the queue.
#[derive(Default)]
pub(super) struct QueueLink {
    /// Whether the owner is a peer.
    is_remote: bool,
    /// Not yet sent. `Some` without events is a heartbeat.
    outbox: Option<Vec<QueueEvent>>,
    /// The waiting tickets.
    tickets: BTreeMap<u64, OperationId>,
    last_ticket: u64,
    /// The last one that was reported.
    status: Option<ExecutorStatus>,
    /// The last one from a peer; until the first, the pools that this node knew as the owner.
    summary: Option<QueueSummary>,
}

impl QueueLink {
    pub(super) fn report(&mut self, kind: Kind) {
        self.outbox.get_or_insert_default().push(QueueEvent { kind: Some(kind) });
    }

    pub(super) fn withdraw(&mut self, ticket: u64, reason: Reason) {
        self.report(Kind::Withdrawn(TicketWithdrawn { ticket, reason: reason.into() }));
    }

    pub(super) fn has_events(&self) -> bool {
        self.outbox.as_ref().is_some_and(|events| !events.is_empty())
    }

    pub(super) fn request_heartbeat(&mut self) {
        self.outbox.get_or_insert_default();
    }
}

impl Scheduler {
    /// Takes what has to be sent to the peer that owns the queue.
    pub(crate) const fn take_report(&mut self) -> Option<Vec<QueueEvent>> {
        self.link.outbox.take()
    }

    /// Tells the owner of the queue about the executors that report to this node instead.
    pub(super) fn report_strays(&mut self) {
        if self.link.is_remote {
            let offers = self.dispatcher.stray_offers();
            offers.into_iter().for_each(|offer| self.link.report(Kind::Strays(offer)));
        }
    }

    /// Demand and capacity of the cluster. A peer's summary is up to a second old.
    pub(crate) fn summary(&mut self) -> QueueSummary {
        let summary = match self.link.is_remote {
            true => self.link.summary.clone().unwrap_or_default(),
            false => self.dispatcher.summary(),
        };
        QueueSummary { executors: self.dispatcher.executor_pools(), ..summary }
    }

    /// Whether neither this node nor any other can run the actions of its clients. `None` while a
    /// node that has not reported yet may be the only executor.
    pub(crate) fn is_cache_only(&self) -> Option<bool> {
        if self.config.offer.is_some() || !self.config.forwards {
            return Some(self.config.offer.is_none());
        }
        let (has_pools, is_settled) = match &self.link.summary {
            Some(summary) if self.link.is_remote => (!summary.pools.is_empty(), summary.settled),
            _ => (self.dispatcher.has_pools(), self.dispatcher.is_settled()),
        };
        if has_pools || self.has_executing_peers {
            return Some(false);
        }
        is_settled.then_some(true)
    }

    /// Whether an executor of the cluster has persistent workers.
    pub(crate) fn has_persistent_workers(&self) -> bool {
        self.config.offer.iter().any(|offer| offer.persistent_workers)
            || self.link.summary.iter().any(|summary| summary.persistent_workers)
            || self.dispatcher.has_persistent_workers()
    }

    /// Whether the runs of its clients may go to other executors. A standalone node has those once
    /// a remote worker has called.
    pub(crate) fn forwards(&self) -> bool {
        self.config.forwards
            || (!self.config.queue.is_clustered && self.dispatcher.knows_remote_workers())
    }

    /// Starts a session by reporting the whole state of this node.
    pub(super) fn change_owner(&mut self, is_remote: bool) {
        if is_remote && !self.link.is_remote {
            // The peer's first summary takes up to a second, and autoscalers need the pools.
            let pools = self.dispatcher.summary().pools;
            self.link.summary = Some(QueueSummary { pools, ..QueueSummary::default() });
        }
        match is_remote {
            true => self.dispatcher.detach(self.own),
            false => self.dispatcher.attach(self.own),
        }
        (self.link.is_remote, self.link.status) = (is_remote, None);
        for operation in std::mem::take(&mut self.link.tickets).into_values() {
            self.operations.entry(operation).and_modify(|operation| operation.ticket = None);
        }
        self.link.outbox = Some(Vec::new());
        let offer = self.config.offer.clone().map(Kind::Offer);
        offer
            .into_iter()
            .chain(self.slots.events(self.now))
            .for_each(|kind| self.link.report(kind));
        self.report_status();
        for run_id in self.waiting_runs() {
            self.submit_tickets(run_id);
        }
    }

    /// Reports the slots of this node, if they have changed.
    pub(super) fn report_status(&mut self) {
        let slots = u32::try_from(self.open_slots()).unwrap_or(u32::MAX);
        let store_full = self.is_store_full() && self.has_executing_peers;
        let status = ExecutorStatus { slots, store_full };
        if self.link.status.replace(status) != Some(status) {
            self.link.report(Kind::Status(status));
        }
    }

    /// Runs this node's dispatcher. If that owns the queue, its grants take effect right away.
    pub(super) fn exchange_with_dispatcher(&mut self) {
        self.report_status();
        // Each round but the last starts, forwards, refuses or pauses something.
        loop {
            if self.is_draining() {
                self.drain_queue();
            }
            if !self.link.is_remote
                && let Some(events) = self.link.outbox.take()
            {
                self.dispatcher.report(self.own, events);
            }
            self.dispatcher.dispatch();
            let Some(update) = self.dispatcher.take_update(self.own) else { return };
            self.apply_update(update);
        }
    }

    pub(super) fn apply_update(&mut self, update: QueueUpdate) {
        let QueueUpdate { grants, refusals, summary, offers, sizes, recent_images: _ } = update;
        self.dispatcher.inherit(offers, &sizes);
        self.link.summary = summary.or(self.link.summary.take());
        grants.iter().for_each(|grant| self.apply_grant(grant));
        for refusal in refusals {
            let Some(operation) = self.take_ticket(refusal.ticket) else { continue };
            let effect = match refusal.reason() {
                ticket_refusal::Reason::Busy => {
                    Effect::Fail { operation, reason: FailReason::Draining }
                }
                _ => Effect::Reject { operation, refusal },
            };
            self.leave_run(operation, effect);
        }
    }

    /// A grant for a withdrawn ticket has no effect: the withdrawal frees its slot.
    fn apply_grant(&mut self, grant: &Grant) {
        let Some(operation) = self.link.tickets.get(&grant.ticket).copied() else { return };
        let run_id = self.operations[&operation].run;
        let run = self.runs.get_mut(&run_id).expect("a live operation has a run");
        run.retries.note_grant(grant);
        let declared = run.declared;
        if let Some(attempt) = run.location.attempt() {
            self.resolve_pending(run_id, attempt, grant);
        } else if PeerId(grant.executor) != self.own {
            self.take_ticket(grant.ticket);
            self.forward(run_id, grant);
        } else if declared.is_some_and(|declared| self.has_room(declared)) {
            self.start_here(run_id);
        } else {
            self.take_ticket(grant.ticket);
            self.link.withdraw(grant.ticket, Reason::Declined);
            self.submit_ticket(operation);
        }
    }

    /// Separates a waiting ticket from its operation.
    pub(super) fn take_ticket(&mut self, ticket: u64) -> Option<OperationId> {
        let operation = self.link.tickets.remove(&ticket)?;
        self.operations.get_mut(&operation)?.ticket = None;
        Some(operation)
    }

    /// Asks for a slot for an operation, unless it has done so or its client has gone.
    pub(super) fn submit_ticket(&mut self, id: OperationId) {
        let operation = &self.operations[&id];
        if operation.ticket.is_some() || !operation.has_client(self.now) {
            return;
        }
        let immediate = self.is_draining() && !self.outlasts_drain(operation);
        let is_local = !self.forwards();
        self.link.last_ticket += 1;
        let ticket = self.link.last_ticket;
        self.link.tickets.insert(ticket, id);
        let operation = self.operations.get_mut(&id).expect("a ticket is for a live operation");
        operation.ticket = Some(ticket);
        let run = &self.runs[&operation.run];
        let waited = self.now.as_micros().saturating_sub(operation.arrived.as_micros());
        // Its offer may admit an action for which this node could not get the image.
        let own = (run.declared.is_none() && self.config.offer.is_some()).then_some(&self.own);
        let unfit_at = run.retries.unfit_at.iter().chain(own);
        let patience = match run.pending_at {
            Some(_) => run.retries.patience(),
            None => run.retries.awaits_worker_until.saturating_sub(self.now),
        };
        self.link.report(Kind::Submitted(Ticket {
            id: ticket,
            action: Some(run.profile(operation)),
            priority: operation.priority,
            waited_micros: u64::try_from(waited).unwrap_or(u64::MAX),
            sequence: id.0,
            memory_bytes_min: run.retries.memory_bytes_min,
            failed_at: run.retries.failed_at.iter().map(|node| node.0).collect(),
            local: is_local,
            last_attempt: run.retries.is_last_attempt(),
            immediate,
            unfit_at: unfit_at.map(|node| node.0).collect(),
            pending_at: run.pending_at.map(|node| node.0),
            patience_millis: millis(patience),
        }));
    }

    pub(super) fn submit_tickets(&mut self, run_id: RunId) {
        self.runs[&run_id].operation_ids().into_iter().for_each(|id| self.submit_ticket(id));
    }

    pub(super) fn withdraw_ticket(&mut self, operation: OperationId, reason: Reason) {
        if let Some(ticket) = self.operations.get(&operation).and_then(|one| one.ticket) {
            self.take_ticket(ticket);
            self.link.withdraw(ticket, reason);
        }
    }

    pub(super) fn withdraw_tickets(&mut self, run_id: RunId, reason: Reason) {
        self.runs[&run_id]
            .operation_ids()
            .into_iter()
            .for_each(|id| self.withdraw_ticket(id, reason));
    }
}
