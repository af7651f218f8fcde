//! One thread of a remote worker: its waiting call, and its action.
//!
//! The response to a completed action is never the next action. So if a response is lost and the
//! thread repeats its report, that cannot be taken for the end of a second run of the same action.

use crate::remote_workers::{SyncReply, Time};
use action::ExecError;
use base::reapi::stages::Timestamps;
use proto::{
    node::{
        ActionProfile, RunEnded, RunStarted, RunUsage, WorkerProgress, queue_event::Kind,
        worker_progress::End,
    },
    reapi::{Digest, ExecuteResponse},
    remote_worker::{
        CurrentState, DesiredState, SynchronizeResponse,
        current_state::{self, executing::ExecutionState},
        desired_state::{Executing, WorkerState},
    },
};
use std::time::Duration;
use tokio::sync::watch;

/// How often a busy thread calls. It learns of a cancellation only then.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// How long the call of an idle thread waits; less than the idle timeout of any load balancer.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// How long an idle thread remains a slot between two calls.
const GAP_MAX: Duration = Duration::from_secs(2);

/// What the threads of one worker share during a change.
pub(super) struct Context<'a> {
    pub(super) time: Time,
    pub(super) silence_max: Duration,
    pub(super) caller: &'a str,
    /// For the dispatcher.
    pub(super) reports: Vec<Kind>,
}

/// An attempt of some node that waits for a run.
pub(super) struct Listener {
    pub(super) id: u64,
    pub(super) progress: watch::Sender<WorkerProgress>,
}

enum Phase {
    /// The thread gets this with its next call.
    Unsent(Box<Executing>),
    Sent {
        is_running: bool,
    },
    /// An orphan has ended so.
    Completed(Box<ExecuteResponse>),
    /// The thread is told to stop until it reports that it has.
    Cancelled,
}

/// A run as the dispatcher knows it.
struct Claim {
    id: u64,
    /// The key of the action, if identical ones may join.
    joinable: Option<Vec<u8>>,
    listeners: Vec<Listener>,
}

struct Run {
    digest: Digest,
    phase: Phase,
    /// `None` for an orphan, and once it is cancelled.
    claim: Option<Claim>,
    orphaned: Duration,
}

#[derive(Default)]
pub(super) struct Thread {
    heard: Duration,
    /// The call that has no response yet.
    call: Option<SyncReply>,
    /// Until then it is expected to ask for an action.
    expected_until: Duration,
    run: Option<Run>,
    /// The action whose end it may report again.
    completed: Option<Digest>,
    /// The state that it reported last while it was busy.
    state: Option<std::mem::Discriminant<ExecutionState>>,
}

impl Thread {
    /// `is_open`: whether its worker gets new actions.
    pub(super) fn is_slot(&self, is_open: bool, now: Duration) -> bool {
        self.run.as_ref().map_or_else(|| is_open && self.is_asking(now), |run| run.claim.is_some())
    }

    /// The action that it has, even if that is cancelled.
    pub(super) fn action(&self) -> Option<&Digest> {
        self.run.as_ref().map(|run| &run.digest)
    }

    fn is_asking(&self, now: Duration) -> bool {
        self.call.as_ref().map_or(now < self.expected_until, |call| !call.is_closed())
    }

    /// The hash prefix of its action, if a ticket may adopt that.
    pub(super) fn orphan(&self) -> Option<u64> {
        let run = self.run.as_ref().filter(|run| run.is_orphan())?;
        let function = base::digest::DigestFunction::default();
        let digest = base::digest::Digest::parse(function, &run.digest.hash, 1);
        digest.ok().map(|digest| digest.hash_prefix())
    }

    /// How well it suits an action, lowest first; `None` if it can't take it.
    pub(super) fn rank_for(
        &self,
        profile: &ActionProfile,
        digest: Option<&Digest>,
        now: Duration,
    ) -> Option<u8> {
        match &self.run {
            Some(Run { claim: Some(claim), .. }) => {
                (profile.joinable && claim.joinable.as_ref() == Some(&profile.key)).then_some(0)
            }
            Some(run) => (run.is_orphan() && Some(&run.digest) == digest).then_some(1),
            None => self.is_asking(now).then_some(if self.call.is_some() { 2 } else { 3 }),
        }
    }

    /// Takes an action for which it has a rank.
    pub(super) fn assign(
        &mut self,
        id: u64,
        profile: ActionProfile,
        work: Executing,
        listener: Listener,
        context: &mut Context<'_>,
    ) {
        let run = self.run.get_or_insert_with(|| {
            let digest = work.action_digest.clone().unwrap_or_default();
            Run::new(digest, Phase::Unsent(Box::new(work)), context.time.now)
        });
        let claim = run.claim.get_or_insert_with(|| {
            let joinable = profile.joinable.then(|| profile.key.clone());
            let started = RunStarted { run: id, action: Some(profile), ..RunStarted::default() };
            context.reports.push(Kind::Started(started));
            Claim { id, joinable, listeners: Vec::new() }
        });
        claim.listeners.push(listener);
        run.publish_progress();
        if let Phase::Completed(response) = &mut run.phase {
            let response = std::mem::take(&mut **response);
            self.end_run(End::Response(response), context);
        }
        self.send_work(context);
    }

    pub(super) fn cancel(&mut self, listener: u64, context: &mut Context<'_>) {
        let Some(claim) = self.run.as_mut().and_then(|run| run.claim.as_mut()) else { return };
        claim.listeners.retain(|one| one.id != listener);
        if claim.listeners.is_empty() {
            self.release_run(context);
            self.run.iter_mut().for_each(|run| run.phase = Phase::Cancelled);
        }
    }

    pub(super) fn synchronize(
        &mut self,
        state: CurrentState,
        prefers_idle: bool,
        reply: SyncReply,
        context: &mut Context<'_>,
    ) {
        if let Some(earlier) = self.call.replace(reply) {
            let why = "another worker calls with the same workerId; give each its own";
            drop(earlier.send(Err(ExecError::Invalid(why.to_owned()))));
        }
        let pause = context.time.now - std::mem::replace(&mut self.heard, context.time.now);
        self.expected_until = Duration::ZERO;
        self.drop_departed_listeners(context);
        let Some(current_state::WorkerState::Executing(executing)) = state.worker_state else {
            return self.report_idle(prefers_idle, context);
        };
        let digest = executing.action_digest.unwrap_or_default();
        let state = executing.execution_state.unwrap_or(ExecutionState::Started(()));
        let kind = Some(std::mem::discriminant(&state));
        let is_repeated = std::mem::replace(&mut self.state, kind) == kind;
        if let ExecutionState::Completed(response) = state {
            self.report_end(digest, response, context);
            return self.respond_idle(!prefers_idle, context);
        }
        let run = self.run_with(digest, context);
        let Phase::Sent { is_running } = &mut run.phase else {
            return self.respond_idle(false, context);
        };
        *is_running |=
            matches!(state, ExecutionState::Running(()) | ExecutionState::UploadingOutputs(()));
        run.publish_progress();
        // A worker whose clock is ahead would call without a pause. The next tick responds to it.
        if !is_repeated || pause >= BUSY_INTERVAL / 2 {
            self.respond(None, context);
        }
    }

    fn report_idle(&mut self, prefers_idle: bool, context: &mut Context<'_>) {
        (self.state, self.completed) = (None, None);
        match self.run.as_ref().map(|run| &run.phase) {
            Some(Phase::Sent { .. } | Phase::Cancelled) => self.lose_run(context),
            Some(Phase::Unsent(_)) if prefers_idle => self.lose_run(context),
            _ => {}
        }
        match prefers_idle {
            true => self.respond_idle(false, context),
            false => self.send_work(context),
        }
    }

    fn report_end(&mut self, digest: Digest, response: ExecuteResponse, context: &mut Context<'_>) {
        if self.completed.replace(digest.clone()).as_ref() == Some(&digest) {
            return;
        }
        let run = self.run_with(digest, context);
        match run.is_orphan() {
            true => run.phase = Phase::Completed(Box::new(response)),
            false => self.end_run(End::Response(response), context),
        }
    }

    /// The run that the thread reports. If it was not given that action, it is an orphan.
    fn run_with(&mut self, digest: Digest, context: &mut Context<'_>) -> &mut Run {
        let is_other = |run: &Run| run.digest != digest || matches!(run.phase, Phase::Unsent(_));
        if self.run.as_ref().is_some_and(is_other) {
            self.lose_run(context);
        }
        let phase = Phase::Sent { is_running: false };
        self.run.get_or_insert_with(|| Run::new(digest, phase, context.time.now))
    }

    /// Checks time limits. Returns whether the thread is still there.
    pub(super) fn tick(&mut self, context: &mut Context<'_>) -> bool {
        let now = context.time.now;
        self.drop_departed_listeners(context);
        if let Some(run) = &mut self.run
            && run.is_orphan()
            && now - run.orphaned >= context.silence_max
        {
            match run.phase {
                Phase::Completed(_) => self.run = None,
                _ => run.phase = Phase::Cancelled,
            }
        }
        self.call.take_if(|call| call.is_closed());
        if self.state.is_some() {
            self.respond(None, context);
        } else if self.call.is_some() && now - self.heard >= WAIT_MAX {
            self.respond_idle(true, context);
        }
        let is_unsent = |run: &Run| matches!(run.phase, Phase::Unsent(_));
        if self.run.as_ref().is_some_and(is_unsent) && !self.is_asking(now) {
            self.lose_run(context);
        }
        let is_silent = now - self.heard >= context.silence_max && self.call.is_none();
        if is_silent {
            let silence = context.silence_max;
            let why =
                format!("it has not called for {silence:?}; it is down, or its clock is slow");
            self.end_run(End::Failure(why), context);
        }
        !is_silent
    }

    /// Makes the run an orphan if all its listeners have gone without cancelling it.
    fn drop_departed_listeners(&mut self, context: &mut Context<'_>) {
        let Some(claim) = self.run.as_mut().and_then(|run| run.claim.as_mut()) else { return };
        claim.listeners.retain(|listener| !listener.progress.is_closed());
        if claim.listeners.is_empty() {
            self.release_run(context);
        }
    }

    /// Takes the run away from the dispatcher, and forgets it if the thread does not have it yet.
    fn release_run(&mut self, context: &mut Context<'_>) {
        let Some(run) = &mut self.run else { return };
        run.orphaned = context.time.now;
        let ended = run.claim.take().map(|claim| RunEnded { run: claim.id, ..RunEnded::default() });
        context.reports.extend(ended.map(Kind::Ended));
        self.run.take_if(|run| matches!(run.phase, Phase::Unsent(_)));
    }

    /// Ends a run that the thread does not have.
    fn lose_run(&mut self, context: &mut Context<'_>) {
        let end = match self.run.as_ref().map(|run| &run.phase) {
            Some(Phase::Unsent(_)) => End::Declined(()),
            _ => End::Failure(
                "it has dropped the action; it may have restarted, or share its workerId"
                    .to_owned(),
            ),
        };
        self.end_run(end, context);
    }

    fn end_run(&mut self, end: End, context: &mut Context<'_>) {
        let Some(claim) = self.run.take().and_then(|run| run.claim) else { return };
        let usage = match &end {
            End::Response(response) => usage_of(response),
            _ => None,
        };
        let node_failed = matches!(end, End::Failure(_));
        let ended = RunEnded { run: claim.id, usage, node_failed, ..RunEnded::default() };
        context.reports.push(Kind::Ended(ended));
        for (at, listener) in claim.listeners.iter().enumerate() {
            listener.progress.send_modify(|progress| {
                progress.end = Some(end.clone());
                progress.caller = context.caller.to_owned();
                progress.records_run = at == 0;
            });
        }
    }

    /// Sends the assigned action, if there is one and a call waits for it.
    fn send_work(&mut self, context: &Context<'_>) {
        let Some(run) = self.run.as_mut().filter(|_| self.call.is_some()) else { return };
        let Phase::Unsent(work) = &mut run.phase else { return };
        let work = std::mem::take(&mut **work);
        run.phase = Phase::Sent { is_running: false };
        self.heard = context.time.now;
        self.respond(Some(WorkerState::Executing(work)), context);
    }

    /// `is_expected`: whether the thread will ask for an action next.
    fn respond_idle(&mut self, is_expected: bool, context: &Context<'_>) {
        if is_expected {
            self.expected_until = context.time.now + GAP_MAX;
        }
        self.respond(Some(WorkerState::Idle(())), context);
    }

    fn respond(&mut self, desired: Option<WorkerState>, context: &Context<'_>) {
        let Some(call) = self.call.take() else { return };
        let response = SynchronizeResponse {
            next_synchronization_at: Some((context.time.wall + BUSY_INTERVAL).into()),
            desired_state: desired.map(|state| DesiredState { worker_state: Some(state) }),
        };
        // If the call has ended, the thread's next call or its silence shows what it has missed.
        drop(call.send(Ok(response)));
    }
}

impl Run {
    const fn new(digest: Digest, phase: Phase, now: Duration) -> Self {
        Self { digest, phase, claim: None, orphaned: now }
    }

    const fn is_orphan(&self) -> bool {
        self.claim.is_none() && !matches!(self.phase, Phase::Cancelled)
    }

    fn publish_progress(&self) {
        let is_running = matches!(self.phase, Phase::Sent { is_running: true });
        for Listener { progress, .. } in self.claim.iter().flat_map(|claim| &claim.listeners) {
            progress.send_if_modified(|sent| {
                std::mem::replace(&mut sent.is_running, is_running) != is_running
            });
        }
    }
}

/// The duration of the command, by which the queue starts long actions first.
fn usage_of(response: &ExecuteResponse) -> Option<RunUsage> {
    let times = Timestamps::from_metadata(response.result.as_ref()?.execution_metadata.as_ref()?);
    let duration = times.execution_completed?.duration_since(times.execution_start?).ok()?;
    Some(RunUsage { duration_micros: duration.as_micros().try_into().ok()?, ..RunUsage::default() })
}
