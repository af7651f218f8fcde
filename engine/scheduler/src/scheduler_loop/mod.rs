//! The loop around the scheduler: takes requests, has the scheduler decide, and carries out its
//! effects. It holds the state of every operation, and waits for nothing but the next request.

mod failures;
pub(crate) mod forward;
mod sessions;
pub(crate) mod size_saver;
#[cfg(test)]
pub(crate) mod tests;

use crate::{
    attempt::{Attempt, AttemptId, AttemptProgress, WorkerJob},
    dispatcher::{jobs::ActionKey, remote_workers::RETURN_TIME_MAX},
    forwarded_action::Cancellation,
    history::{ActionHistory, ActiveAction, Activity, LISTED_ACTIONS_MAX, RefusedAction},
    job_queue::JobSender,
    live_output::{LiveOutput, OperationOutput, OutputFollowers, OutputRange},
    node_scheduler::{
        Scheduler, SchedulerConfig, SchedulerCounts,
        event::{Effect, Event, ExecutionStage, FailReason, OperationId, RefuseReason, RunRequest},
        retry::Failure,
    },
    operation::{OperationName, OperationStage, OperationState, OperationWatch},
    peer::PeerId,
    remote_workers::{SILENCE_MAX, WorkerTable, file::WorkerFile},
    request::{ExecuteCall, ExecutionCounts, SchedulerRequest},
    scheduler_loop::{
        forward::{Destination, PeerDispatch},
        sessions::Sessions,
        size_saver::SizeSaver,
    },
    sizes::file::SizeFile,
    used_disks::UsedDisks,
};
use action::{ExecError, ExecuteOutcome, PreparedAction, prepare::parse_digest};
use base::{
    clock::Clock,
    reapi::{output_stream::OutputStream, stages::Timestamps},
};
use proto::{
    node::{TicketRefusal, ticket_refusal::Reason},
    reapi::Platform,
};
use rustix::{event::EventfdFlags, fd::OwnedFd};
use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::{oneshot, watch};

/// An action that has waited this long is looked up in the action cache again before it runs.
const RECHECK_CACHE_AFTER: Duration = Duration::from_secs(10);

/// An operation that is live, or remembered after its end.
struct OperationEntry {
    state: watch::Sender<OperationState>,
    /// `None` once the operation has ended, since a command may be large.
    action: Option<Arc<PreparedAction>>,
    priority: i32,
    /// When the client called.
    queued: SystemTime,
    is_from_peer: bool,
    /// Where and why its last attempt failed.
    last_failure: Option<Arc<str>>,
    /// Why the last node that tried could not get its image.
    unfit_error: Option<ExecError>,
    /// How often its action was killed for lack of memory, and ran again.
    memory_retries: u32,
    /// The Execute call, until it is answered.
    reply: Option<(oneshot::Sender<Result<OperationWatch, ExecError>>, OperationWatch)>,
}

/// An attempt that a worker or a peer makes. Operations that join it later get its progress too.
struct RunningAttempt {
    attempt: Arc<Attempt>,
    cancel: AttemptCancel,
    /// Empty until the command runs.
    times: Timestamps,
    live_output: LiveOutput,
}

/// How an attempt is cancelled.
enum AttemptCancel {
    /// By writing to this eventfd.
    Worker(Arc<OwnedFd>, UsedDisks),
    /// By dropping the sender, or sending another reason. `peer` is `None` for a remote worker.
    Peer { peer: Option<PeerId>, sender: oneshot::Sender<Cancellation> },
}

impl RunningAttempt {
    fn new(attempt: Arc<Attempt>, cancel: AttemptCancel) -> Self {
        let times = Timestamps::default();
        Self { attempt, cancel, times, live_output: LiveOutput::Unavailable }
    }

    /// The operation that has the live output, for the operation `own` of this node.
    fn output_operation(&self, own: &OperationName) -> Option<OperationName> {
        match &self.live_output {
            LiveOutput::Local(_) => Some(own.clone()),
            LiveOutput::Peer(operation) => Some(operation.clone()),
            LiveOutput::Unavailable => None,
        }
    }
}

/// Where the loop sends what has to be done.
pub(crate) struct SchedulerChannels {
    pub(crate) jobs: JobSender<WorkerJob>,
    pub(crate) peers: PeerDispatch,
    pub(crate) followers: OutputFollowers,
    /// Gets the cluster's recent images, once. `None` on a node that runs no actions.
    pub(crate) pull_images: Option<PullImages>,
}

pub(crate) type PullImages = Box<dyn FnOnce(&[Platform]) + Send>;

/// The state behind [`Executions`](crate::handle::Executions).
pub(crate) struct SchedulerLoop {
    node_id: Arc<str>,
    pub(crate) scheduler: Scheduler,
    clock: Clock,
    channels: SchedulerChannels,
    sessions: Sessions,
    remote_workers: WorkerTable,
    worker_file: Option<WorkerFile>,
    size_saver: Option<SizeSaver>,
    operations: BTreeMap<OperationId, OperationEntry>,
    names: HashMap<OperationName, OperationId>,
    attempts: BTreeMap<AttemptId, RunningAttempt>,
    history: ActionHistory,
    is_stalled: bool,
    /// Events that follow from effects. A start that fails frees its slot for the next action; with
    /// a nested call for each, the stack would grow with the queue. Empty between requests; never
    /// longer than there are slots.
    pending_events: VecDeque<(Event, Option<Arc<ExecuteOutcome>>)>,
    last_operation: u64,
    idle_waiters: Vec<oneshot::Sender<()>>,
}

impl Drop for SchedulerLoop {
    fn drop(&mut self) {
        if let Some(file) = self.worker_file.as_mut().filter(|_| !self.is_stalled) {
            file.finish(self.scheduler.dispatcher.worker_offers());
        }
        if let Some(saver) = self.size_saver.as_mut().filter(|_| !self.is_stalled) {
            saver.finish(&self.scheduler.dispatcher.sizes);
        }
    }
}

impl SchedulerLoop {
    pub(crate) fn new(config: SchedulerConfig, channels: SchedulerChannels, clock: Clock) -> Self {
        Self {
            node_id: config.node_id.clone(),
            remote_workers: WorkerTable::new(config.queue.scaled(SILENCE_MAX)),
            scheduler: Scheduler::new(config),
            clock,
            channels,
            sessions: Sessions::default(),
            worker_file: None,
            size_saver: None,
            operations: BTreeMap::new(),
            names: HashMap::new(),
            attempts: BTreeMap::new(),
            history: ActionHistory::new(),
            is_stalled: false,
            pending_events: VecDeque::new(),
            last_operation: 0,
            idle_waiters: Vec::new(),
        }
    }

    /// Awaits the remote workers that the node had before its restart, and keeps their list.
    pub(crate) fn keep_workers_on(&mut self, disk: cache::StateDisk) {
        let offers = self.worker_file.insert(WorkerFile::open(disk)).offers.clone();
        if !offers.is_empty() {
            let now = self.clock.now();
            self.remote_workers.awaited_until = now + RETURN_TIME_MAX;
            self.scheduler.dispatcher.advance(now);
            self.scheduler.dispatcher.inherit(offers, &[]);
        }
    }

    /// Reads the learned sizes from a file, and keeps them there.
    pub(crate) fn keep_sizes_in(&mut self, file: SizeFile) {
        let (saver, sizes) = SizeSaver::open(file);
        (self.size_saver, self.scheduler.dispatcher.sizes) = (Some(saver), sizes);
    }

    /// Handles requests until the inbox is closed.
    pub(crate) async fn run(mut self, inbox: async_channel::Receiver<SchedulerRequest>) {
        while let Ok(request) = inbox.recv().await {
            request(&mut self);
            self.send_messages();
            self.publish_load();
            if self.scheduler.is_idle() {
                for waiter in self.idle_waiters.drain(..) {
                    // The caller may have gone.
                    let _ = waiter.send(());
                }
            }
        }
    }

    /// An operator drains or resumes the node.
    pub(crate) fn set_paused(&mut self, is_paused: bool) -> SchedulerCounts {
        if self.scheduler.counts().paused != is_paused {
            tracing::info!(drained = is_paused, "an operator has drained or resumed this node");
            self.apply_event(Event::Pause { is_paused }, None);
        }
        self.scheduler.counts()
    }

    pub(crate) fn set_pools(&mut self, pools: Vec<String>) {
        self.apply_event(Event::Pools(pools), None);
    }

    /// Shuts down, and signals `idle` once no action runs.
    pub(crate) fn drain(&mut self, idle: oneshot::Sender<()>) {
        let SchedulerCounts { executing, queued, .. } = self.scheduler.counts();
        tracing::info!(executing, queued, "draining executions");
        self.apply_event(Event::Drain, None);
        self.idle_waiters.push(idle);
    }

    pub(crate) fn counts(&self) -> ExecutionCounts {
        ExecutionCounts { schedule: self.scheduler.counts(), ended: self.history.counts() }
    }

    pub(crate) fn list_operations(&self) -> Vec<OperationState> {
        self.operations.values().map(|entry| entry.state.borrow().clone()).collect()
    }

    pub(crate) fn note_listener_left(&mut self, name: &str, has_cancelled: bool) {
        if let Some(&operation) = self.names.get(name) {
            if has_cancelled {
                self.apply_event(Event::CallCancelled { operation }, None);
            }
            self.count_listeners(operation);
        }
    }

    pub(crate) fn cancel_operation(&mut self, name: String) -> Result<(), ExecError> {
        let operation = *self.names.get(&*name).ok_or(ExecError::UnknownOperation(name))?;
        self.apply_event(Event::Cancel { operation }, None);
        Ok(())
    }

    pub(crate) fn watch_operation(&mut self, name: &str) -> Option<OperationWatch> {
        let operation = *self.names.get(name)?;
        // Some clients ask from time to time, instead of following the operation.
        self.apply_event(Event::Polled { operation }, None);
        Some(self.operations.get(&operation)?.state.subscribe())
    }

    pub(crate) fn record_refusal(&mut self, refused: RefusedAction) {
        let (at, now) = (self.clock.wall_time(), self.clock.now());
        self.history.record_refusal(refused, at, now);
    }

    pub(crate) fn submit(
        &mut self,
        name: OperationName,
        action: Arc<PreparedAction>,
        call: ExecuteCall,
        reply: oneshot::Sender<Result<OperationWatch, ExecError>>,
    ) {
        let ExecuteCall { priority, forwarded, waited, retries_for } = call;
        self.last_operation += 1;
        let operation = OperationId(self.last_operation);
        let request = RunRequest {
            action: ActionKey(action.run_key()),
            instance: action.instance.clone(),
            hash_prefix: action.digest.hash_prefix(),
            priority: priority.saturating_sub(action.is_test_report().into()),
            caller: action.caller_hash,
            build: action.requester.fair_share_key(),
            joinable: action.cacheable,
            is_from_peer: forwarded,
            retries_for: retries_for.map(|time| time.saturating_sub(waited)),
            platform: action.platform.clone(),
            size_keys: action.size_keys(),
            declared: action.runs_here.then_some(action.reservation),
        };
        let now = self.clock.wall_time();
        let queued = now.checked_sub(waited).unwrap_or(now);
        let state = OperationState::new_queued(name.clone(), &action, queued);
        let (state, operation_watch) = watch::channel(state);
        let immediate_updates = action.immediate_updates;
        let reply = Some((reply, operation_watch));
        let entry = OperationEntry {
            state,
            unfit_error: action.image_error.clone().map(ExecError::ImageUnavailable),
            action: Some(action),
            priority,
            queued,
            is_from_peer: forwarded,
            last_failure: None,
            memory_retries: 0,
            reply,
        };
        self.names.insert(name, operation);
        self.operations.insert(operation, entry);
        self.apply_event(Event::Submit { operation, request }, None);
        // An action that starts at once on this node may end soon: one answer then says it all.
        let starts_here =
            self.current_attempt(operation).is_some_and(|running| running.attempt.peer.is_none());
        if immediate_updates || !starts_here {
            self.accept_operation(operation);
        }
    }

    /// The attempt that an operation waits for.
    fn current_attempt(&self, operation: OperationId) -> Option<&RunningAttempt> {
        self.attempts.get(&self.scheduler.current_attempt(operation)?)
    }

    fn count_listeners(&mut self, operation: OperationId) {
        let Some(entry) = self.operations.get(&operation) else { return };
        let count = entry.state.receiver_count();
        self.apply_event(Event::Listeners { operation, count }, None);
    }

    pub(crate) fn tick(&mut self) {
        let is_live =
            |entry: &OperationEntry| entry.state.borrow().stage != OperationStage::Completed;
        let live = self.operations.iter().filter(|(_, entry)| is_live(entry));
        for operation in live.map(|(operation, _)| *operation).collect::<Vec<_>>() {
            // Its inputs take long: the client gets its first answer now.
            self.accept_operation(operation);
            self.count_listeners(operation);
        }
        self.history.tick(self.clock.now());
        self.change_workers(WorkerTable::tick);
        self.apply_event(Event::Tick, None);
        self.end_silent_sessions();
        self.warn_of_missing_members();
        if let Some(file) = &mut self.worker_file {
            file.update(self.scheduler.dispatcher.worker_offers());
        }
        if let Some(saver) = &mut self.size_saver {
            saver.tick(&self.scheduler.dispatcher.sizes, self.clock.now());
        }
    }

    pub(crate) fn update_attempt(&mut self, attempt: AttemptId, progress: AttemptProgress) {
        let stage = match progress {
            AttemptProgress::Accepted => ExecutionStage::Queued,
            AttemptProgress::Executing(times, live_output) => {
                if let Some(running) = self.attempts.get_mut(&attempt) {
                    (running.times, running.live_output) = (times, live_output);
                }
                ExecutionStage::Executing
            }
        };
        self.apply_event(Event::Stage { attempt, stage }, None);
    }

    /// Answers the clients first, then records the attempt.
    pub(crate) fn end_attempt(&mut self, attempt: AttemptId, outcome: ExecuteOutcome) {
        self.channels.followers.wake();
        let failure = self.failure_of(attempt, &outcome);
        match (failure, &outcome.error) {
            (Some(Failure::Worker), Some(error)) => self.note_failure(attempt, &error.to_string()),
            (Some(Failure::Unfit), Some(error)) => self.note_unfit(attempt, error),
            _ => {}
        }
        let running = self.attempts.remove(&attempt);
        let outcome = Arc::new(outcome);
        let event = match failure {
            Some(failure) => Event::Failed { attempt, failure },
            None => Event::Finished { attempt, measured: outcome.measured },
        };
        self.apply_event(event, Some(outcome.clone()));
        if let Some(RunningAttempt { attempt, .. }) = running {
            let (ended, now) = (self.clock.wall_time(), self.clock.now());
            self.history.record_attempt(&attempt, &outcome, ended, now);
        }
    }

    fn apply_event(&mut self, event: Event, outcome: Option<Arc<ExecuteOutcome>>) {
        self.pending_events.push_back((event, outcome));
        while let Some((event, outcome)) = self.pending_events.pop_front() {
            let effects = self.scheduler.handle(event, self.clock.now());
            self.perform_effects(effects, outcome.as_ref());
        }
    }

    fn perform_effects(&mut self, effects: Vec<Effect>, outcome: Option<&Arc<ExecuteOutcome>>) {
        for effect in effects {
            match effect {
                Effect::Refuse { operation, reason } => self.refuse_operation(operation, reason),
                Effect::Publish { operation, stage } => self.publish_stage(operation, stage),
                Effect::Start { attempt, operation, .. } => self.start_attempt(attempt, operation),
                Effect::Forward { attempt, operation, peer, joins, .. } => {
                    self.forward_attempt(attempt, operation, Destination::Node(peer), joins);
                }
                Effect::Assign { attempt, operation, worker: id, name, profile, joins } => {
                    let worker = Destination::Worker { id, name, profile };
                    self.forward_attempt(attempt, operation, worker, joins);
                }
                Effect::Kill { attempt } => self.kill_attempt(attempt),
                Effect::Complete { operation } => {
                    self.complete_operation(operation, outcome.cloned().unwrap_or_default());
                }
                Effect::Fail { operation, reason } => self.fail_operation(operation, reason),
                Effect::Reject { operation, refusal } => self.reject_operation(operation, refusal),
                Effect::RetryWithMoreMemory { operation } => {
                    self.operations.entry(operation).and_modify(|entry| entry.memory_retries += 1);
                }
                Effect::Forget { operation } => self.forget_operation(operation),
            }
        }
    }

    /// Answers the Execute call, if it was not answered before.
    fn accept_operation(&mut self, operation: OperationId) {
        let reply = self.operations.get_mut(&operation).and_then(|entry| entry.reply.take());
        if let Some((reply, operation_watch)) = reply {
            drop(reply.send(Ok(operation_watch)));
        }
    }

    fn refuse_operation(&mut self, operation: OperationId, reason: RefuseReason) {
        let error = match reason {
            RefuseReason::Overloaded => ExecError::Overloaded,
            RefuseReason::Draining => ExecError::Draining,
        };
        let reply = self.operations.get_mut(&operation).and_then(|entry| entry.reply.take());
        if let Some((reply, _)) = reply {
            drop(reply.send(Err(error)));
        }
        self.forget_operation(operation);
    }

    fn publish_stage(&mut self, operation: OperationId, stage: ExecutionStage) {
        let attempt = self.scheduler.current_attempt(operation);
        let running = attempt.and_then(|attempt| self.attempts.get(&attempt));
        let Some(entry) = self.operations.get_mut(&operation) else { return };
        entry.state.send_modify(|state| match (stage, running) {
            (ExecutionStage::Executing, Some(running)) => {
                state.stage = OperationStage::Executing;
                state.times = running.times;
                state.peer = running.attempt.peer.clone();
                state.output_operation = running.output_operation(&state.name);
            }
            _ => {
                state.stage = OperationStage::Queued;
                state.times = Timestamps::queued_at(entry.queued);
                (state.peer, state.output_operation) = (None, None);
            }
        });
        if stage == ExecutionStage::Executing {
            self.accept_operation(operation);
        }
    }

    fn complete_operation(&mut self, operation: OperationId, mut outcome: Arc<ExecuteOutcome>) {
        let Some(entry) = self.operations.get_mut(&operation) else { return };
        if entry.memory_retries > 0 {
            let note = &mut Arc::make_mut(&mut outcome).note;
            let (count, separator) =
                (entry.memory_retries, if note.is_empty() { "" } else { "; " });
            *note = format!(
                "{note}{separator}the machine ran out of memory in {count} earlier attempt(s), so \
                 the action ran again with a larger reservation"
            );
        }
        entry.action = None;
        entry.state.send_modify(|state| {
            state.stage = OperationStage::Completed;
            state.outcome = Some(outcome);
        });
        self.accept_operation(operation);
    }

    fn fail_operation(&mut self, operation: OperationId, reason: FailReason) {
        let error = Some(match reason {
            FailReason::Cancelled => ExecError::Cancelled,
            FailReason::Abandoned => ExecError::Abandoned,
            FailReason::Draining => ExecError::Draining,
            FailReason::WorkerFailed => self.too_many_failures(operation),
        });
        let outcome = ExecuteOutcome { error, ..ExecuteOutcome::default() };
        let entry = self.operations.get(&operation);
        if entry.is_some_and(|entry| entry.state.borrow().stage == OperationStage::Queued) {
            self.log_unstarted(operation, &outcome);
        }
        self.complete_operation(operation, Arc::new(outcome));
    }

    /// Ends an operation for which the queue has no node.
    fn reject_operation(&mut self, operation: OperationId, refusal: TicketRefusal) {
        let error = match refusal.reason() {
            Reason::NoExecutor => ExecError::NoWorker(refusal.message),
            Reason::Invalid => ExecError::Invalid(refusal.message),
            Reason::Unsettled => ExecError::Unsettled(refusal.message),
            Reason::Busy | Reason::Overloaded => ExecError::Overloaded,
            Reason::Unfit => {
                let known = self.operations.get(&operation).and_then(|one| one.unfit_error.clone());
                known.unwrap_or(ExecError::ImageUnavailable(refusal.message))
            }
        };
        if let Some(action) = self.operations.get(&operation).and_then(|one| one.action.as_ref()) {
            self.record_refusal(RefusedAction {
                action: action.digest,
                instance: action.instance.clone(),
                requester: action.requester.clone(),
                why: error.to_string(),
            });
        }
        let outcome = ExecuteOutcome { error: Some(error), ..ExecuteOutcome::default() };
        self.complete_operation(operation, Arc::new(outcome));
    }

    /// Logs an operation that ended without a worker.
    fn log_unstarted(&mut self, operation: OperationId, outcome: &ExecuteOutcome) {
        let Some(entry) = self.operations.get(&operation) else { return };
        let Some(action) = &entry.action else { return };
        let times = (entry.queued, self.clock.wall_time());
        self.history.log_unstarted(action, outcome, times, self.clock.now());
    }

    fn forget_operation(&mut self, operation: OperationId) {
        if let Some(entry) = self.operations.remove(&operation) {
            self.names.remove(&entry.state.borrow().name);
        }
    }

    /// Gives an attempt to a worker of this node.
    fn start_attempt(&mut self, id: AttemptId, operation: OperationId) {
        let Some(attempt) = self.new_attempt(id, operation, false).map(Arc::new) else { return };
        let cancel = match rustix::event::eventfd(0, EventfdFlags::CLOEXEC) {
            Ok(cancel) => Arc::new(cancel),
            Err(error) => return self.fail_start(id, operation, &error.to_string()),
        };
        let disks = UsedDisks::default();
        let running = RunningAttempt::new(
            attempt.clone(),
            AttemptCancel::Worker(cancel.clone(), disks.clone()),
        );
        self.attempts.insert(id, running);
        if self.channels.jobs.try_send(WorkerJob { attempt, cancel, disks }).is_err() {
            self.attempts.remove(&id);
            self.fail_start(id, operation, "no worker accepted it");
        }
    }

    /// An attempt on this node. If it `joins` a run, that may have ended already.
    fn new_attempt(&self, id: AttemptId, operation: OperationId, joins: bool) -> Option<Attempt> {
        let entry = self.operations.get(&operation)?;
        let action = entry.action.clone()?;
        let started = self.clock.wall_time();
        let waited = started.duration_since(entry.queued).unwrap_or_default();
        // A peer asks for the lookup only after such a wait. The run that it hoped to join may have
        // ended since that lookup.
        let may_be_cached = entry.is_from_peer
            || joins
            || entry.last_failure.is_some()
            || waited >= RECHECK_CACHE_AFTER;
        let mut checks_cache = may_be_cached;
        let mut accepts_reuse = !action.is_forced && action.cacheable;
        for operation in self.scheduler.operations_of(id) {
            let action = self.operations.get(&operation).and_then(|entry| entry.action.as_ref());
            checks_cache &= action.is_some_and(|action| action.cacheable && !action.skips_cache);
            accepts_reuse &= action.is_some_and(|action| !action.is_forced);
        }
        Some(Attempt {
            id,
            trace: Attempt::start_span(&action),
            action,
            priority: entry.priority,
            queued: entry.queued,
            started,
            peer: None,
            checks_cache,
            accepts_reuse,
        })
    }

    /// An attempt that no worker got ends like one that failed there.
    fn fail_start(&mut self, attempt: AttemptId, operation: OperationId, why: &str) {
        let error = Some(ExecError::WorkerFailed(why.to_owned()));
        let outcome = ExecuteOutcome { error, ..ExecuteOutcome::default() };
        self.log_unstarted(operation, &outcome);
        let finished = Event::Finished { attempt, measured: None };
        self.pending_events.push_back((finished, Some(Arc::new(outcome))));
    }

    fn kill_attempt(&mut self, attempt: AttemptId) {
        match self.attempts.get(&attempt).map(|running| &running.cancel) {
            Some(AttemptCancel::Worker(cancel, _)) => {
                // Can't fail: the counter of the eventfd is written once.
                let _ = rustix::io::write(cancel, &1_u64.to_ne_bytes());
            }
            Some(AttemptCancel::Peer { .. }) => drop(self.attempts.remove(&attempt)),
            None => {}
        }
    }

    /// The output of an operation's action. Operations of other instances are unknown here.
    pub(crate) fn read_output(
        &self,
        name: &str,
        instance: &str,
        stream: OutputStream,
        range: OutputRange,
    ) -> Result<OperationOutput, ExecError> {
        let unknown = || ExecError::UnknownOperation(name.to_owned());
        let operation = *self.names.get(name).ok_or_else(unknown)?;
        let entry = self.operations.get(&operation).ok_or_else(unknown)?;
        let state = entry.state.borrow();
        if *state.instance != *instance {
            return Err(unknown());
        }
        if let Some(outcome) = &state.outcome {
            let digest = outcome.result.as_ref().and_then(|result| match stream {
                OutputStream::Stdout => result.stdout_digest.as_ref(),
                OutputStream::Stderr => result.stderr_digest.as_ref(),
            });
            let function = state.action.function();
            let digest = digest.map(|digest| parse_digest(function, Some(digest), "the output"));
            return Ok(OperationOutput::Stored(digest.transpose()?));
        }
        match self.current_attempt(operation).map(|running| &running.live_output) {
            Some(LiveOutput::Local(files)) => {
                let followers = &self.channels.followers;
                let reader = followers.follow(files.clone(), stream, range)?;
                Ok(OperationOutput::Live(reader))
            }
            _ => Err(unknown()),
        }
    }

    /// The first actions that wait and run, and the last that ended.
    pub(crate) fn activity(&self) -> Activity {
        let operations = self.scheduler.waiting_operations().take(LISTED_ACTIONS_MAX);
        let entries = operations.filter_map(|operation| self.operations.get(&operation));
        let waiting = entries.filter_map(|entry| {
            let action = entry.action.as_ref()?;
            Some(ActiveAction {
                priority: entry.priority,
                since: entry.queued,
                ..ActiveAction::new(action)
            })
        });
        let running = self.attempts.values().take(LISTED_ACTIONS_MAX).map(|running| {
            let Attempt { action, priority, started, peer, .. } = &*running.attempt;
            ActiveAction {
                priority: *priority,
                since: *started,
                times: running.times,
                peer: peer.clone(),
                ..ActiveAction::new(action)
            }
        });
        let [recent, failed, refused] = self.history.last_actions();
        Activity { waiting: waiting.collect(), running: running.collect(), recent, failed, refused }
    }
}
