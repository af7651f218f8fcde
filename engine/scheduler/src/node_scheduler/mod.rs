//! The scheduler of one node: holds its operations, runs actions in its slots, and decides how
//! every Execute call ends. It is a pure state machine that takes an [`Event`] and returns
//! [`Effect`]s. It reads no clock and no random numbers, so the same events at the same times give
//! the same effects.
//!
//! An Execute call is an operation. Operations for the same action share a run. Each time a run is
//! given to a worker or a peer is an attempt.
//!
//! 1. `Submit`: the operation joins a run of its action, or opens one. While the run is queued,
//!    each operation whose client is present has a ticket at the dispatcher of the queue's owner
//!    (`tickets.rs`).
//! 2. A grant names a node. The run starts here (`Start`), or is sent there (`Forward`).
//! 3. `Finished`: all operations of the run get the result (`Complete`). After a failure the run
//!    is queued again (`retry.rs`), and after too many its operations `Fail`.
//! 4. An ended operation is remembered for a time, then forgotten (`Forget`).
//!
//! Invariants:
//! * An accepted operation ends exactly once, and is forgotten exactly once.
//! * Queued runs, and runs at peers that may come back, are at most `queue_max`.
//! * An operation of a peer starts or joins a run in a slot of this node, or is refused. It never
//!   waits, so no two nodes wait for each other.
//! * A run without operations is not in `runs`. It keeps its slot, or its place at a peer, until
//!   that attempt has ended.

pub(crate) mod attempts;
pub(crate) mod counts;
pub(crate) mod event;
pub(crate) mod pending;
pub(crate) mod retry;
pub(crate) mod run;
mod shutdown;
mod tickets;

pub use crate::node_scheduler::counts::{ForwardingCounts, SchedulerCounts};
use crate::{
    dispatcher::{Dispatcher, QueueConfig, jobs::ActionKey},
    node_scheduler::{
        attempts::{ForwardedRuns, Slots},
        event::{
            AttemptId, ComputeResources, Effect, Event, ExecutionStage, FailReason, OperationId,
            RefuseReason, RunRequest,
        },
        retry::Failure,
        run::{Operation, Run, RunId, RunLocation},
        tickets::QueueLink,
    },
    peer::PeerId,
};
use proto::node::{ExecutorOffer, ticket_withdrawn::Reason};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

/// How long a client counts as present after it has requested the state of its operation.
pub(crate) const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// How long a run whose call was cancelled keeps a slot that others need. A client whose deadline
/// has passed cancels its call too, and then calls WaitExecution.
const GIVEN_UP_GRACE: Duration = Duration::from_millis(500);

/// Limits of the scheduler.
#[derive(Clone, Debug)]
pub struct SchedulerConfig {
    /// The first part of operation names.
    pub node_id: Arc<str>,
    /// What this node can run; `None` if it executes no actions.
    pub offer: Option<ExecutorOffer>,
    /// Runs that workers may have at the same time.
    pub slots: usize,
    /// Memory, CPUs and devices that those may reserve together.
    pub capacity: ComputeResources,
    /// Whether the runs of its clients may go to peers.
    pub forwards: bool,
    /// The settings of the cluster's queue.
    pub queue: QueueConfig,
    /// How long gossip may not know a peer before its runs are taken back.
    pub lost_after: Duration,
    /// Runs that may wait for a slot or be at peers. Further ones are refused.
    pub queue_max: usize,
    /// Live operations, and runs at peers. Further operations are refused.
    pub operations_max: usize,
    /// How long an operation may be without listeners before it is cancelled.
    pub abandon_after: Duration,
    /// Whether a running action goes on without listeners, if its result can be cached.
    pub finish_abandoned: bool,
    /// How long an ended operation is remembered.
    pub remember_ended: Duration,
    /// Ended operations that are remembered.
    pub ended_max: usize,
}

/// The state machine.
pub(crate) struct Scheduler {
    config: SchedulerConfig,
    own: PeerId,
    now: Duration,
    /// Set while the node shuts down.
    draining_since: Option<Duration>,
    last_run: u64,
    last_attempt: u64,
    operations: BTreeMap<OperationId, Operation>,
    runs: BTreeMap<RunId, Run>,
    /// Runs on this node that operations of the same action join.
    joinable: BTreeMap<ActionKey, RunId>,
    /// Runs at peers that operations of the same action join, if they are from clients of this
    /// node.
    joinable_forwarded: BTreeMap<ActionKey, RunId>,
    queued: BTreeSet<RunId>,
    slots: Slots,
    forwarded: ForwardedRuns,
    /// Whether any peer takes actions.
    has_executing_peers: bool,
    link: QueueLink,
    /// Serves the nodes that take this one for the owner of the queue, this one included.
    pub(crate) dispatcher: Dispatcher,
    joined: u64,
    counters: ForwardingCounts,
    /// When the remembered operations ended, oldest first.
    ended: VecDeque<(Duration, OperationId)>,
    /// Collected while an event is handled.
    effects: Vec<Effect>,
}

impl Scheduler {
    /// A scheduler that owns its queue.
    pub(crate) fn new(config: SchedulerConfig) -> Self {
        let mut scheduler = Self {
            own: PeerId::of(&config.node_id),
            dispatcher: Dispatcher::new(config.queue.clone(), config.node_id.clone()),
            config,
            now: Duration::ZERO,
            draining_since: None,
            last_run: 0,
            last_attempt: 0,
            operations: BTreeMap::new(),
            runs: BTreeMap::new(),
            joinable: BTreeMap::new(),
            joinable_forwarded: BTreeMap::new(),
            queued: BTreeSet::new(),
            slots: Slots::default(),
            forwarded: ForwardedRuns::default(),
            has_executing_peers: false,
            link: QueueLink::default(),
            joined: 0,
            counters: ForwardingCounts::default(),
            ended: VecDeque::new(),
            effects: Vec::new(),
        };
        scheduler.change_owner(false);
        scheduler.exchange_with_dispatcher();
        scheduler
    }

    /// Handles an event. `now` is monotonic.
    pub(crate) fn handle(&mut self, event: Event, now: Duration) -> Vec<Effect> {
        self.now = now;
        self.dispatcher.advance(now);
        let concerns_queue = !matches!(event, Event::Stage { .. } | Event::Listeners { .. });
        match event {
            Event::Submit { operation, request } => self.submit(operation, request),
            Event::Stage { attempt, stage } => self.update_stage(attempt, stage),
            Event::Finished { attempt, measured } => self.finish_attempt(attempt, measured),
            Event::Failed { attempt, failure } => self.fail_attempt(attempt, failure),
            Event::Peers { peers } => self.update_peers(&peers),
            Event::Cancel { operation } => self.cancel_operation(operation, FailReason::Cancelled),
            Event::Listeners { operation, count } => self.set_listeners(operation, count),
            Event::CallCancelled { operation } => {
                self.operations.entry(operation).and_modify(|it| it.is_given_up = true);
            }
            Event::Polled { operation } => self.note_poll(operation),
            Event::Tick => self.tick(),
            Event::Drain => self.drain(),
            Event::Pause { is_paused } => self.slots.is_paused = is_paused,
            Event::Pools(pools) => self.dispatcher.set_pools(pools),
            Event::Stall { is_stalled } => self.set_stalled(is_stalled),
            Event::DiskLost { attempt } => self.restart_attempts(|other| other == attempt),
            Event::OwnerChanged { is_remote } => self.change_owner(is_remote),
            Event::Update(update) => self.apply_update(update),
            Event::MemberAttached { node } => self.dispatcher.attach(node),
            Event::MemberReport { node, events } => self.dispatcher.report(node, events),
            Event::MemberDetached { node } => self.dispatcher.detach(node),
            Event::Workers(events) => {
                events.into_iter().for_each(|(id, event)| self.dispatcher.report_worker(id, event));
            }
        }
        if concerns_queue || self.link.has_events() {
            self.exchange_with_dispatcher();
        }
        std::mem::take(&mut self.effects)
    }

    fn submit(&mut self, id: OperationId, request: RunRequest) {
        if self.operations.contains_key(&id) {
            return;
        }
        let joined = self.find_joinable(&request);
        if let Some(reason) = self.refusal_reason(joined, &request) {
            self.effects.push(Effect::Refuse { operation: id, reason });
            return;
        }
        self.counters.received += u64::from(request.is_from_peer);
        self.joined += u64::from(joined.is_some());
        let run_id = joined.unwrap_or_else(|| self.open_run(&request));
        self.operations.insert(id, Operation::new(run_id, &request, self.now));
        let run = self.runs.get_mut(&run_id).expect("the run was just found or opened");
        run.operations.insert((request.priority, id));
        self.effects.push(Effect::Publish { operation: id, stage: run.stage });
        match (run.location, request.is_from_peer) {
            (RunLocation::Queued, true) => self.start_here(run_id),
            (_, false) if run.needs_slot() => self.submit_ticket(id),
            _ => {}
        }
    }

    /// The run that a new operation joins. An operation from a peer never waits for another peer,
    /// which may be waiting for this node.
    fn find_joinable(&self, request: &RunRequest) -> Option<RunId> {
        let local = self.joinable.get(&request.action).filter(|_| request.joinable);
        let forwarded = self.joinable_forwarded.get(&request.action);
        local.or(forwarded.filter(|_| request.joinable && !request.is_from_peer)).copied()
    }

    /// Why a new operation is refused; `None` where it is accepted.
    fn refusal_reason(&self, joined: Option<RunId>, request: &RunRequest) -> Option<RefuseReason> {
        if self.is_draining() {
            return Some(RefuseReason::Draining);
        }
        let can_start = request.declared.is_some_and(|declared| self.has_room(declared));
        let is_full = if request.is_from_peer {
            let has_slot = joined.is_some_and(|run| !self.queued.contains(&run));
            !has_slot && (!can_start || self.is_store_full())
        } else {
            let waits = joined.is_none() && !(can_start && self.queued.is_empty());
            waits && self.queued.len() + self.forwarded.may_return() >= self.config.queue_max
        };
        let is_full = is_full || self.operations.len() >= self.config.operations_max;
        is_full.then_some(RefuseReason::Overloaded)
    }

    fn update_stage(&mut self, attempt: AttemptId, stage: ExecutionStage) {
        self.note_accepted(attempt);
        if let Some(run_id) = self.run_of(attempt) {
            self.publish_stage(run_id, stage);
        }
    }

    /// Publishes the stage of a run, if it has changed.
    fn publish_stage(&mut self, run_id: RunId, stage: ExecutionStage) {
        let run = self.runs.get_mut(&run_id).expect("a run with operations is in `runs`");
        if run.stage == stage {
            return;
        }
        run.stage = stage;
        let operations = run.operations.iter();
        self.effects.extend(operations.map(|&(_, operation)| Effect::Publish { operation, stage }));
    }

    /// Ends all operations of a run.
    fn end_run(&mut self, run_id: RunId, effect: impl Fn(OperationId) -> Effect) {
        for (_, operation) in self.close_run(run_id).operations {
            self.end_operation(operation, effect(operation));
        }
    }

    fn cancel_operation(&mut self, operation: OperationId, reason: FailReason) {
        self.leave_run(operation, Effect::Fail { operation, reason });
    }

    /// Ends one operation, and its run if it was the last.
    fn leave_run(&mut self, operation: OperationId, effect: Effect) {
        let Some(&Operation { run: run_id, priority, .. }) = self.operations.get(&operation) else {
            return;
        };
        let run = self.runs.get_mut(&run_id).expect("a live operation has a run");
        run.operations.remove(&(priority, operation));
        if run.operations.is_empty()
            && let Some(attempt) = self.close_run(run_id).location.attempt()
        {
            self.kill_attempt(attempt);
        }
        self.end_operation(operation, effect);
    }

    /// The only place where an operation ends.
    fn end_operation(&mut self, operation: OperationId, effect: Effect) {
        self.withdraw_ticket(operation, Reason::Unused);
        self.operations.remove(&operation).expect("an operation ends once");
        self.effects.push(effect);
        self.ended.push_back((self.now, operation));
        if self.ended.len() > self.config.ended_max {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((_, operation)) = self.ended.pop_front() {
            self.effects.push(Effect::Forget { operation });
        }
    }

    /// An operation without a client keeps its place in the queue, but asks for no slot.
    fn set_listeners(&mut self, id: OperationId, count: usize) {
        let Some(operation) = self.operations.get_mut(&id) else { return };
        let since = operation.unwatched_since.unwrap_or(self.now);
        operation.unwatched_since = (count == 0).then_some(since);
        operation.is_given_up &= count == 0;
        if !operation.has_client(self.now) {
            self.withdraw_ticket(id, Reason::Unused);
        } else if self.runs[&operation.run].needs_slot() {
            self.submit_ticket(id);
        }
    }

    fn note_poll(&mut self, id: OperationId) {
        let until = self.now + POLL_INTERVAL_MAX;
        self.operations.entry(id).and_modify(|operation| operation.polled_until = until);
        self.set_listeners(id, 1);
    }

    fn tick(&mut self) {
        let now = self.now;
        self.dispatcher.tick();
        self.link.request_heartbeat();
        self.report_strays();
        self.release_unaccepted();
        let are_slots_needed = self.operations.values().any(|operation| operation.is_given_up)
            && self.summary().pools.iter().any(|pool| pool.queued > 0);
        let live = self.operations.iter();
        let abandoned: Vec<_> = live
            .filter(|(_, operation)| self.is_abandoned(operation, are_slots_needed))
            .map(|(&id, _)| id)
            .collect();
        for operation in abandoned {
            self.cancel_operation(operation, FailReason::Abandoned);
        }
        while let Some(&(at, _)) = self.ended.front()
            && now.saturating_sub(at) >= self.config.remember_ended
        {
            self.forget_oldest();
        }
    }

    /// Whether the operation was without listeners for too long. With `finish_abandoned`, an action
    /// that runs goes on if its result can be cached: the next build may want it.
    fn is_abandoned(&self, operation: &Operation, are_slots_needed: bool) -> bool {
        let Some(since) = operation.unwatched_since else { return false };
        let running = self.runs.get(&operation.run).filter(|run| run.location.attempt().is_some());
        let goes_on = self.config.finish_abandoned && running.is_some_and(|run| run.joinable);
        let mut patience = self.config.abandon_after;
        if operation.is_given_up && running.is_some() && are_slots_needed {
            patience = patience.min(GIVEN_UP_GRACE);
        }
        !goes_on && self.now.saturating_sub(since) >= patience
    }

    /// While the disk hangs, the runs in the slots can't end. They go to other nodes.
    fn set_stalled(&mut self, is_stalled: bool) {
        self.slots.is_stalled = is_stalled;
        self.report_status();
        self.restart_attempts(|_| is_stalled);
    }

    fn restart_attempts(&mut self, is_affected: impl Fn(AttemptId) -> bool) {
        let affected = self.slots.runs().filter(|(attempt, _)| is_affected(*attempt));
        for (attempt, run_id) in affected.collect::<Vec<_>>() {
            self.kill_attempt(attempt);
            self.retry(run_id, self.own, Failure::Stalled);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
