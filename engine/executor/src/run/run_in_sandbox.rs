//! Runs one action in its own sandbox.
//!
//! 1. Stage the inputs ([`InputStager`]).
//! 2. Start the command, in the reserved sandbox where it fits.
//! 3. Wait for its end, a cancellation, or too much disk use, and sample its memory meanwhile.
//!    At its timeout ask it to end, and kill it after a grace period.
//! 4. If the command has changed an input in place on an overlay, discard its run, and start it
//!    again in a plain directory. If it has failed with warm state, start it again without.
//! 5. Store stdout, stderr and the declared outputs, also after a timeout: people look there for
//!    the reason.
//!
//! Outputs are read only after every process of the action is dead, so that they can't change.

use crate::{
    inputs::{
        counts::ActionInputCounts,
        directories::create_output_directories,
        exec_root::{ExecRoot, InputOverlay},
        input_changes::RerunCause,
        staging_choice::Staging,
        used_inputs::UsedInputs,
    },
    reuse::Candidate,
    run::{
        context::WorkerContext,
        refusals::{CommandEnd, note_hidden_shortage, note_refusal},
        slot::WorkerSlot,
        stage_inputs::InputStager,
        usage::{MeasuredUsage, end_to_result},
        warm_state::{CollectedState, WarmRun},
    },
};
use action::{ExecError, secrets::SecretValues};
use base::reapi::stages::{INPUTS_STAGE, Timestamps};
use proto::{node::DiscardedRun, reapi::ActionResult};
use sandbox::{KILLED_EXIT_CODE, SandboxStep, SpaceReport, TimeReport, WaitOutcome};
use scheduler::{Attempt, AttemptProgress, OutputFiles, RERUN_CAUSES, WorkerJob};
use std::{
    os::unix::fs::FileExt,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

/// Enough for the lines that the engine's start script prints.
const ENGINE_LOG_BYTES_MAX: usize = 16 << 10;

/// How one run of a command has ended.
pub(super) struct RunEnd {
    pub(super) outcome: Result<WaitOutcome, ExecError>,
    /// If set, the outcome is void.
    pub(super) rerun_cause: Option<RerunCause>,
}

impl RunEnd {
    const fn exit_code(&self) -> Option<i32> {
        match &self.outcome {
            Ok(WaitOutcome::Exited(report)) => Some(report.exit_code),
            _ => None,
        }
    }

    /// Whether a signal has interrupted the init's check of a call, in a run that had enough space.
    const fn was_call_interrupted(&self) -> bool {
        matches!(&self.outcome, Ok(WaitOutcome::Exited(report))
            if report.space.was_call_interrupted && report.space.lacked_disk_bytes == 0)
    }
}

/// An action that a worker runs, and what is known of it so far.
pub(crate) struct ActionRun<'a> {
    pub(crate) context: &'a WorkerContext,
    pub(crate) job: &'a WorkerJob,
    /// Tells the queue how far the action is.
    pub(crate) report: &'a dyn Fn(AttemptProgress),
    /// Tells the persistent workers how much memory the action needs.
    pub(crate) report_memory: &'a dyn Fn(u64),
    pub(crate) times: Timestamps,
    pub(crate) usage: MeasuredUsage,
    pub(crate) result: ActionResult,
    /// For people: which limit the action hit.
    pub(crate) note: String,
    pub(crate) space: SpaceReport,
    /// Set for the run after one in which the check of fallocate(2) was interrupted.
    pub(crate) unchecked_allocation_bytes: Option<u64>,
    /// See [`ExecuteOutcome::is_doubtful`](action::ExecuteOutcome::is_doubtful).
    pub(crate) is_doubtful: bool,
    /// `None` if the action has none.
    pub(crate) secrets: Option<Arc<SecretValues>>,
    /// `None` if the action takes no part in reuse.
    pub(crate) reuse: Option<&'a Candidate<'a>>,
    /// Set after a run that was observed completely.
    pub(crate) used_inputs: Option<UsedInputs>,
    /// `None` if the action has ordinary scratch directories.
    pub(crate) warm: Option<WarmRun>,
    /// To be saved if the result turns out to be valid.
    pub(crate) new_state: Option<CollectedState>,
}

impl ActionRun<'_> {
    pub(crate) fn attempt(&self) -> &Attempt {
        &self.job.attempt
    }

    pub(crate) fn now(&self) -> Option<SystemTime> {
        Some(self.context.clock.wall_time())
    }

    pub(crate) fn read_secrets(&mut self) -> Result<(), ExecError> {
        let names = &self.job.attempt.action.secrets;
        // An action with secrets is admitted only where the directory is set.
        if let Some(directory) = &self.context.limits.secrets_directory
            && !names.is_empty()
        {
            self.secrets =
                Some(SecretValues::read(directory, names, &self.context.node_id)?.into());
        }
        Ok(())
    }

    /// Masks secrets in the note and the error, which may quote names that the action has chosen.
    pub(crate) fn mask_messages(
        &mut self,
        mut ended: Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        let Some(secrets) = &self.secrets else { return ended };
        secrets.mask_text(&mut self.note);
        if let Err(
            ExecError::InvalidOutput(text)
            | ExecError::NoWorker(text)
            | ExecError::TooLarge(text)
            | ExecError::WorkerFailed(text),
        ) = &mut ended
        {
            secrets.mask_text(text);
        }
        ended
    }

    /// Runs the action from its inputs to its stored outputs. If it runs again, `output` is
    /// replaced.
    pub(crate) fn run_in_sandbox(
        &mut self,
        slot: &mut WorkerSlot,
        output: &mut Arc<OutputFiles>,
    ) -> Result<(), ExecError> {
        let action = &*self.job.attempt.action;
        (self.report_memory)(0);
        self.warm = WarmRun::look_up(self.context, action);
        self.usage.warm_start = action.recycles_runner.then(Default::default);
        let (mut root, ended) = self.run_faithfully(slot, output)?;
        let are_processes_dead = ended.is_ok();
        let mut times = TimeReport::default();
        if let Ok(WaitOutcome::Exited(report)) = &ended {
            self.space = report.space;
            times = report.times;
            // Scripts may hide write errors, so a success is not believed if /tmp was full.
            let was_full = report.exit_code == 0 && report.space.scratch_limit.is_some();
            self.result.exit_code = if was_full { 1 } else { report.exit_code };
        }
        let ended = ended.and_then(|ended| match self.check_limits(ended) {
            Err(ExecError::Sandbox(failure)) if failure.step == SandboxStep::StartEngine => {
                Err(self.engine_error(output))
            }
            checked => checked,
        });
        if let Some(DiscardedRun { reason, .. }) = &self.usage.discarded_run {
            self.add_note(&format!(
                "the action ran again with copied inputs, because {reason}; the platform \
                 property writable-inputs=true saves the first run"
            ));
        }
        if self.unchecked_allocation_bytes.is_some() {
            self.add_note(
                "the action ran again, because a signal interrupted the check of fallocate",
            );
        }
        // After a failure of the node the action may run again elsewhere: its output is not whole.
        let is_whole = !matches!(
            ended,
            Err(ExecError::WorkerFailed(_) | ExecError::Sandbox(_) | ExecError::OutOfMemory { .. })
        );
        if is_whole {
            // Without the note the result is as good.
            let (exit_code, has_network) = (self.result.exit_code, action.network);
            let end = CommandEnd {
                exit_code,
                has_network,
                scratch_limit: self.space.scratch_limit,
                mode: action.sandbox.mode,
            };
            let _ = note_refusal(&output.stdout, &output.stderr, end);
            self.is_doubtful =
                exit_code == 0 && note_hidden_shortage(output, self.space).unwrap_or(true);
        }
        output.end(is_whole);
        let is_alone = ended.is_ok() && !action.network && !action.sandbox.mode.containers;
        let stored = self.store_outputs(&root, output, ended);
        self.record_used_inputs(&mut root, stored.is_ok());
        self.end_warm_run(slot, &root, &times, stored.is_ok());
        root.release_layers();
        if are_processes_dead {
            self.context.release_to_pool(slot, &mut root);
        }
        slot.engine_cgroup = None;
        (slot.previous_action.root, slot.previous_action.is_alone) = (Some(root), is_alone);
        stored
    }

    /// The command has not started, and another machine may have a working engine.
    fn engine_error(&mut self, output: &OutputFiles) -> ExecError {
        self.times.execution_start = None;
        self.times.execution_completed = None;
        let mut log = [0; ENGINE_LOG_BYTES_MAX];
        let length = output.stderr.read_at(&mut log, 0).unwrap_or(0);
        let log = String::from_utf8_lossy(&log[..length]);
        let cause = log.lines().last().unwrap_or_default();
        ExecError::NoWorker(format!("{} can't start dockerd: {cause}", self.context.node_id))
    }

    /// Runs the command, and again if the sandbox may have changed what it did. Each of the
    /// causes occurs at most once. The execution stage covers all runs.
    fn run_faithfully(
        &mut self,
        slot: &mut WorkerSlot,
        output: &mut Arc<OutputFiles>,
    ) -> Result<(ExecRoot, Result<WaitOutcome, ExecError>), ExecError> {
        let (context, action) = (self.context, &*self.job.attempt.action);
        let mut staging = context.learned_staging.choose(action, context.clock.now());
        let (mut root, mut end) = self.stage_and_run(slot, staging, output)?;
        if let Some(cause) = end.rerun_cause.take() {
            let name = RERUN_CAUSES[cause.index()];
            tracing::info!(action = %action.digest, cause = name, "running an action again");
            context.input_counters.repeated_runs[cause.index()].fetch_add(1, Ordering::Relaxed);
            context.learned_staging.remember(action, context.clock.now());
            staging = Staging::PooledCopies;
            let lost;
            (root, end, lost) = self.run_again(slot, root, staging, output)?;
            self.usage.discarded_run = Some(DiscardedRun {
                cause: name.to_owned(),
                reason: cause.to_string(),
                lost_microseconds: lost.as_micros() as u64,
            });
        }
        if self.warm.is_some() {
            staging = staging.without_overlay();
            (root, end) = self.repeat_warm_run(slot, (root, end), staging, output)?;
        }
        if end.was_call_interrupted() {
            tracing::info!(action = %action.digest, cause = "fallocate", "running an action again");
            // A shorter call fails only within the margin, which the measurements notice.
            self.unchecked_allocation_bytes = Some(context.disk().margin_bytes());
            staging = staging.without_overlay();
            (root, end, _) = self.run_again(slot, root, staging, output)?;
            if end.was_call_interrupted() {
                let why = "signals keep interrupting the check of a fallocate that is longer than \
                           half of store.free_bytes_min";
                end.outcome = Err(ExecError::WorkerFailed(why.to_owned()));
            }
        }
        Ok((root, end.outcome))
    }

    /// Runs the command again if its warm state, or the checks for that, may have changed its end.
    fn repeat_warm_run(
        &mut self,
        slot: &mut WorkerSlot,
        (mut root, mut end): (ExecRoot, RunEnd),
        staging: Staging,
        output: &mut Arc<OutputFiles>,
    ) -> Result<(ExecRoot, RunEnd), ExecError> {
        let (context, action) = (self.context, &*self.job.attempt.action);
        if let Ok(WaitOutcome::Exited(report)) = &end.outcome
            && end.was_call_interrupted()
            && self.warm.as_ref().is_some_and(|warm| warm.may_save)
        {
            // The program may have hidden an EINTR. What it has cached makes the next run short.
            tracing::info!(action = %action.digest, cause = "signal", "running an action again");
            if report.exit_code == 0 {
                self.collect_state(slot, &root, &report.times);
            }
            let left = self.new_state.as_ref();
            self.warm = self.warm.take().map(|warm| warm.again(context, action, left));
            context.release_to_pool(slot, &mut root);
            (root, end, _) = self.run_again(slot, root, staging, output)?;
        }
        let has_failed = end.exit_code().is_some_and(|code| code != 0);
        let is_void = has_failed
            || end.exit_code().is_some()
                && root.python_sources.has_compiled_one_changed(&root.directory);
        if let Some(warm) = self.warm.take_if(|warm| warm.state().is_some() && is_void) {
            tracing::info!(action = %action.digest, cause = "warm", "running an action again");
            self.warm = warm.cold();
            self.usage.warm_start.get_or_insert_default().has_failed_warm = true;
            context.release_to_pool(slot, &mut root);
            (root, end, _) = self.run_again(slot, root, staging, output)?;
            if has_failed && end.exit_code() == Some(0) {
                tracing::info!(action = %action.digest, "dropping a warm state that failed a run");
                warm.drop_state(action);
            }
            if self.warm.is_some() {
                // A signal may have interrupted that run too.
                return self.repeat_warm_run(slot, (root, end), staging, output);
            }
        } else if let (Some(warm), Ok(WaitOutcome::TimedOut)) = (&self.warm, &end.outcome) {
            // It may have waited for a stale lock, but a second run would take too long.
            warm.drop_after_timeout(action);
        }
        Ok((root, end))
    }

    /// Discards a run and its `root`, and starts another. Also returns the time that was lost.
    fn run_again(
        &mut self,
        slot: &mut WorkerSlot,
        root: ExecRoot,
        staging: Staging,
        output: &mut Arc<OutputFiles>,
    ) -> Result<(ExecRoot, RunEnd, Duration), ExecError> {
        let context = self.context;
        // Its sandbox may have been killed just after the command exited.
        slot.previous_action.child = None;
        drop(root);
        context.remove_root(slot);
        output.end(false);
        *output = context.next_output(slot)?;
        self.job.disks.add(&context.disks.disks);
        let first = self.times;
        self.times.execution_completed = None;
        let (root, end) = self.stage_and_run(slot, staging, output)?;
        let starts = first.execution_start.zip(self.times.execution_start);
        let lost = starts.and_then(|(first, second)| second.duration_since(first).ok());
        self.times.input_fetch_completed = first.input_fetch_completed;
        self.times.execution_start = first.execution_start;
        Ok((root, end, lost.unwrap_or_default()))
    }

    fn end_warm_run(
        &mut self,
        slot: &mut WorkerSlot,
        root: &ExecRoot,
        times: &TimeReport,
        has_result: bool,
    ) {
        let Some(warm) = &self.warm else { return };
        self.usage.warm_start.get_or_insert_default().saves = warm.saves();
        match has_result && self.result.exit_code == 0 && !self.is_doubtful {
            true => self.collect_state(slot, root, times),
            false => self.new_state = None,
        }
    }

    /// After a run that has succeeded.
    fn collect_state(&mut self, slot: &mut WorkerSlot, root: &ExecRoot, times: &TimeReport) {
        let Some(warm) = self.warm.as_ref().filter(|warm| warm.may_save) else { return };
        let run_time = self.run_time().unwrap_or_default();
        let report = self.usage.warm_start.get_or_insert_default();
        match warm.collect(self.context, self.job, slot, root, (times, run_time), report) {
            Ok(state) => self.new_state = state,
            Err(why) => report.not_saved = why.to_string(),
        }
    }

    /// Call it only when nothing can discard the result any more.
    pub(crate) fn save_warm_state(&self) {
        if let Some((warm, state)) = self.warm.as_ref().zip(self.new_state.as_ref()) {
            warm.save(&self.job.attempt.action, state);
        }
    }

    /// Fails if the inputs may have changed since the store had this damage generation.
    pub(crate) fn check_damage(&self, generation: u64) -> Result<(), ExecError> {
        if self.usage.inputs.are_verified || self.context.damage_generation() == generation {
            return Ok(());
        }
        Err(ExecError::WorkerFailed("the store detected corruption while the action ran".into()))
    }

    fn run_time(&self) -> Option<Duration> {
        let times = self.times.execution_start.zip(self.times.execution_completed);
        times.map(|(start, end)| end.duration_since(start).unwrap_or_default())
    }

    /// Records which inputs the run has used. That includes those that became outputs.
    fn record_used_inputs(&mut self, root: &mut ExecRoot, has_result: bool) {
        let run_time = self.run_time().filter(|_| has_result && self.result.exit_code == 0);
        let action = &self.job.attempt.action;
        let sampler = self.context.input_sampler.as_ref();
        if let Some((tree, used)) = root.end_observation() {
            sampler.inspect(|sampler| sampler.add_observed(action, &tree, &used, run_time));
            let is_doubtful = |it: &InputOverlay| it.has_missed_in_upper.load(Ordering::Relaxed);
            self.used_inputs = (!root.overlay.iter().any(is_doubtful)).then_some(used);
        } else if let Some((sampler, sample)) = sampler.zip(root.sample.take()) {
            sampler.finish(action, sample, run_time);
        }
    }

    /// Fails if the inputs can't be staged. Otherwise returns them, and how the command ended.
    fn stage_and_run(
        &mut self,
        slot: &mut WorkerSlot,
        staging: Staging,
        output: &Arc<OutputFiles>,
    ) -> Result<(ExecRoot, RunEnd), ExecError> {
        let (attempt, context) = (&self.job.attempt, self.context);
        let span = attempt.enter_stage_span(INPUTS_STAGE);
        self.usage.inputs = ActionInputCounts::default();
        let (action, counts) = (&*attempt.action, &mut self.usage.inputs);
        let (reuse, warm) = (self.reuse, self.warm.as_ref());
        let mut root = InputStager { context, slot, action, counts, reuse, warm }.stage(staging)?;
        create_output_directories(&root.directory, action, context.slot_owner(slot.number))?;
        if let Some(warm) = warm
            && (warm.may_save || !root.python_sources.compiled.is_empty())
        {
            root.python_sources.record(&root.directory, &warm.inputs);
        }
        if !root.reads_store_files() {
            self.job.disks.retain(|disk| context.depends_on(disk, action));
        }
        drop(span);
        self.times.input_fetch_completed = self.now();
        self.times.execution_start = self.now();
        let end = self.run_command(slot, &root, output);
        let end = end.unwrap_or_else(|error| RunEnd { outcome: Err(error), rerun_cause: None });
        self.times.execution_completed = self.now();
        if let Ok(WaitOutcome::Exited(report)) = &end.outcome {
            let time = |nanoseconds| SystemTime::UNIX_EPOCH + Duration::from_nanos(nanoseconds);
            self.times.execution_start = Some(time(report.started_unix_nanoseconds));
            self.times.execution_completed = Some(time(report.ended_unix_nanoseconds));
        }
        Ok((root, end))
    }

    /// Turns the end of the command into a result, or an error, by the limits that it hit.
    fn check_limits(&mut self, ended: WaitOutcome) -> Result<(), ExecError> {
        let verdict = self.usage.check_limits(&ended);
        let verdict = verdict.inspect_err(|_| self.result.exit_code = KILLED_EXIT_CODE)?;
        self.note = verdict.note;
        if ended == WaitOutcome::TimedOut {
            self.note_timeout();
        }
        match verdict.exit_code {
            Some(exit_code) => {
                self.result.exit_code = exit_code;
                Ok(())
            }
            None => end_to_result(ended),
        }
    }

    pub(crate) fn note_timeout(&mut self) {
        let timeout = self.attempt().action.timeout;
        self.add_note(&format!(
            "the action timed out after {timeout:?}; its partial outputs are kept"
        ));
    }

    /// Adds a sentence for people.
    pub(super) fn add_note(&mut self, note: &str) {
        add_sentence(&mut self.note, note);
    }
}

pub(super) fn add_sentence(text: &mut String, sentence: &str) {
    if !text.is_empty() && !sentence.is_empty() {
        text.push_str("; ");
    }
    text.push_str(sentence);
}
