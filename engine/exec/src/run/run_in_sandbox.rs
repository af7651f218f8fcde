//! Runs one action in its own sandbox.
//!
//! 1. Stage the inputs ([`InputStager`]).
//! 2. Start the command, in the reserved sandbox where it fits.
//! 3. Wait for its end, a cancellation, or too much disk use, and sample its memory meanwhile.
//!    At its timeout ask it to end, and kill it after a grace period.
//! 4. If the command has changed an input in place on an overlay, discard its run, and start it
//!    again in a plain directory.
//! 5. Store stdout, stderr and the declared outputs, also after a timeout: people look there for
//!    the reason.
//!
//! Outputs are read only after every process of the action is dead, so that they can't change.

use crate::{
    ExecError,
    inputs::{
        counts::{ActionInputCounts, FileTotals},
        directories::create_output_directories,
        exec_root::{ExecRoot, InputOverlay},
        input_changes::{RERUN_CAUSES, RerunCause},
        stage::InputStager,
        staging_choice::Staging,
    },
    outputs::{collector::OutputCollector, secret_guard::SecretGuard},
    reuse::{Candidate, key::UsedInputs},
    run::{
        attempt::{Attempt, AttemptProgress, WorkerJob},
        context::{WorkerContext, WorkerSlot},
        live_output::{LiveOutput, OUTPUT_POLL_INTERVAL, OutputFiles, OutputStream, node_line},
        memory_watch::{MemorySample, MemoryWatch},
        refusals::{CommandEnd, note_hidden_shortage, note_refusal},
        secrets::SecretValues,
        usage::{MeasuredUsage, TERMINATED_EXIT_CODE, end_to_result},
    },
    stages::{INPUTS_STAGE, OUTPUTS_STAGE, Timestamps},
};
use base::digest::digest_message;
use bytes::Bytes;
use proto::{node::DiscardedRun, reapi::ActionResult};
use sandbox::{
    KILLED_EXIT_CODE, LaunchOptions, SandboxSpec, SandboxStep, SandboxedProcess, SlotCgroup,
    SpaceReport, SpawnError, Spawner, WaitOutcome,
};
use std::{
    os::{fd::AsFd, unix::fs::FileExt},
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

/// An action that ends sooner is reported once, with its result. A client that reads its output
/// would not have seen any of it sooner.
const SHORT_RUN_MAX: Duration = OUTPUT_POLL_INTERVAL;
/// Enough for the lines that the engine's start script prints.
const ENGINE_LOG_BYTES_MAX: usize = 16 << 10;

/// How one run of a command has ended.
struct RunEnd {
    outcome: Result<WaitOutcome, ExecError>,
    /// If set, the outcome is void.
    rerun_cause: Option<RerunCause>,
}

/// Why the worker ends a running command.
enum Interruption {
    Timeout,
    Rerun(RerunCause),
}

/// An action that a worker runs, and what is known of it so far.
pub(crate) struct ActionRun<'a> {
    pub(crate) context: &'a WorkerContext,
    pub(crate) job: &'a WorkerJob,
    /// Tells the queue how far the action is.
    pub(crate) report: &'a dyn Fn(AttemptProgress),
    pub(crate) times: Timestamps,
    pub(crate) usage: MeasuredUsage,
    pub(crate) result: ActionResult,
    /// For people: which limit the action hit.
    pub(crate) note: String,
    pub(crate) space: SpaceReport,
    /// See [`ExecuteOutcome::is_doubtful`](crate::ExecuteOutcome::is_doubtful).
    pub(crate) is_doubtful: bool,
    /// `None` if the action has none.
    pub(crate) secrets: Option<Arc<SecretValues>>,
    /// `None` if the action takes no part in reuse.
    pub(crate) reuse: Option<&'a Candidate<'a>>,
    /// Set after a run that was observed completely.
    pub(crate) used_inputs: Option<UsedInputs>,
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

    fn pass_secrets(&self, spec: &mut SandboxSpec, output: &OutputFiles) {
        if let Some(secrets) = &self.secrets {
            secrets.add_to(&mut spec.environment);
            output.mask(secrets.clone());
        }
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
        let (mut root, ended) = self.run_faithfully(slot, output)?;
        let are_processes_dead = ended.is_ok();
        if let Ok(WaitOutcome::Exited(report)) = &ended {
            self.space = report.space;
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
        root.release_layers();
        let pooled =
            self.context.input_pool().zip(root.pooled.take()).filter(|_| are_processes_dead);
        slot.released_parts = pooled.map(|(pool, root)| pool.release(root));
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

    /// Runs the command once, or twice if its run on an overlay is void. The execution stage then
    /// covers both runs.
    fn run_faithfully(
        &mut self,
        slot: &mut WorkerSlot,
        output: &mut Arc<OutputFiles>,
    ) -> Result<(ExecRoot, Result<WaitOutcome, ExecError>), ExecError> {
        let (context, action) = (self.context, &*self.job.attempt.action);
        let staging = context.learned_staging.choose(action, context.clock.now());
        let (root, end) = self.stage_and_run(slot, staging, output)?;
        let Some(cause) = end.rerun_cause else { return Ok((root, end.outcome)) };
        let name = RERUN_CAUSES[cause.index()];
        tracing::info!(action = %action.digest, cause = name, "running an action again");
        context.input_counters.repeated_runs[cause.index()].fetch_add(1, Ordering::Relaxed);
        context.learned_staging.remember(action, context.clock.now());
        // Its sandbox may have been killed just after the command exited.
        slot.previous_action.child = None;
        drop(root);
        context.remove_root(slot);
        output.end(false);
        *output = context.next_output(slot)?;
        self.job.disks.add(&context.disks.disks);
        let first = self.times;
        self.times.execution_completed = None;
        let (root, end) = self.stage_and_run(slot, Staging::PooledCopies, output)?;
        let starts = first.execution_start.zip(self.times.execution_start);
        let lost = starts.and_then(|(first, second)| second.duration_since(first).ok());
        self.times.input_fetch_completed = first.input_fetch_completed;
        self.times.execution_start = first.execution_start;
        self.usage.discarded_run = Some(DiscardedRun {
            cause: name.to_owned(),
            reason: cause.to_string(),
            lost_microseconds: lost.unwrap_or_default().as_micros() as u64,
        });
        Ok((root, end.outcome))
    }

    /// Records which inputs the run has used. That includes those that became outputs.
    fn record_used_inputs(&mut self, root: &mut ExecRoot, has_result: bool) {
        let times = self.times.execution_start.zip(self.times.execution_completed);
        let run_time = times.map(|(start, end)| end.duration_since(start).unwrap_or_default());
        let has_succeeded = has_result && self.result.exit_code == 0;
        let run_time = run_time.filter(|_| has_succeeded);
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
        let root =
            InputStager { context, slot, action, counts, reuse: self.reuse }.stage(staging)?;
        create_output_directories(&root.directory, action, context.slot_owner(slot.number))?;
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

    /// Stores what a command that has `ended` so has left. Returns the first error, with that one.
    fn store_outputs(
        &mut self,
        root: &ExecRoot,
        output: &OutputFiles,
        ended: Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        let (job, context) = (self.job, self.context);
        let action = &*job.attempt.action;
        self.times.output_upload_start = self.now();
        let _span = job.attempt.enter_stage_span(OUTPUTS_STAGE);
        let (store, directories) = (&action.blobs.local(), (&root.directory, &*context.roots_dir));
        let mut collector = OutputCollector::new(store, &context.limits, directories, &job.cancel);
        (collector.function, collector.overlay) = (action.digest.function(), root.overlay.as_ref());
        // Over the host's network the action could pass a file to another one. Only root can take
        // that file away from their user.
        collector.may_adopt = !action.network || context.slot_owner(0).is_other_user();
        collector.secrets = self.secrets.clone().map(|it| SecretGuard::new(context, job, it));
        let collected = match &ended {
            Ok(()) | Err(ExecError::TimedOut) => collector.collect(action, &mut self.result),
            Err(_) => Ok(()),
        };
        let mut left_out = collector.left_out.to_string();
        if let Some((guard, secrets)) = collector.secrets.as_ref().zip(self.secrets.as_ref()) {
            add_sentence(&mut left_out, &guard.to_string());
            secrets.mask_text(&mut left_out);
            if guard.fails_action && self.result.exit_code == 0 {
                self.result.exit_code = 1;
            }
        }
        let streams = self.store_output_streams(&mut collector, output, &left_out);
        self.add_note(&left_out);
        let collected = collected.or_else(|error| self.check_output_error(error));
        let flushed = collector.flush();
        self.times.output_upload_completed = self.now();
        ended.and(streams).and(collected).and(flushed)
    }

    /// Starts the command and waits until every process of its sandbox has ended.
    fn run_command(
        &mut self,
        slot: &mut WorkerSlot,
        root: &ExecRoot,
        output: &Arc<OutputFiles>,
    ) -> Result<RunEnd, ExecError> {
        let (job, context) = (self.job, self.context);
        let action = &*job.attempt.action;
        // It has its devices until this returns: then none of its processes is alive.
        let (mut spec, _devices) = context.sandbox_with_devices(slot, action)?;
        let cpus = context.take_cpus(action);
        spec.cpus.clone_from(&cpus.numbers);
        let owner = context.slot_owner(slot.number);
        let mut previous = std::mem::take(&mut slot.previous_action);
        let reserved =
            slot.reserved_sandbox.take().or_else(|| previous.child.take()?.into_reserved());
        let reserved = reserved.filter(|_| self.secrets.is_none());
        self.pass_secrets(&mut spec, output);
        let mut cgroup = slot.prepare_cgroup(&context.sandboxes, action, owner)?;
        let kills_before = context.oom_kills.last_count();
        let spawner = &context.sandboxes.spawner;
        let streams = output.open_for_action()?;
        let overlay = root.overlay.as_ref().map(|overlay| overlay.mount.as_fd());
        let options = LaunchOptions { reserved, overlay, ..LaunchOptions::default() };
        let mut child = spawn(spawner, &spec, &streams, options, &mut cgroup)?;
        let counts_kills = cgroup.as_ref().is_some_and(|cgroup| cgroup.counts_oom_kills());
        let mut memory = MemoryWatch::new((!counts_kills).then_some(kills_before));
        drop(previous); // the worker had no idle time to do it in
        let (started, cancel) = (context.clock.now(), Some(job.cancel.as_fd()));
        let short_run = match action.immediate_updates {
            true => Duration::ZERO,
            false => SHORT_RUN_MAX.min(action.timeout),
        };
        let (mut watch, mut interruption) = (None, None);
        let ended = child.is_running_after(short_run, cancel).and_then(|is_running| {
            if is_running {
                let copied = FileTotals { count: root.copied.entries, bytes: root.copied.bytes };
                let watched = context.disk_watch.watch(&root.own_files, (owner, copied), &child);
                watch = Some(watched.map_err(SpawnError::Socket)?);
                spawner.build_ahead(&child);
                let live_output = LiveOutput::Local(output.clone());
                (self.report)(AttemptProgress::Executing(self.times, live_output));
                let (cgroup, overlay) = (cgroup.as_deref(), root.overlay.as_ref());
                interruption = self.supervise(&mut child, cgroup, overlay, started, &mut memory)?;
            }
            let is_late = matches!(interruption, Some(Interruption::Timeout));
            if is_late {
                child.terminate();
            }
            child.wait_for_action(is_late.then_some(context.limits.timeout_grace), cancel)
        });
        let (ended, rerun_cause) = self.judge_end(ended, interruption, root);
        self.usage.disk_excess = watch.and_then(|watch| watch.release());
        self.usage.processes = child.usage();
        self.record_memory(cgroup, memory, ended.as_ref().ok());
        slot.previous_action.child =
            keep_or_end(child, ended.is_ok()).filter(|_| self.secrets.is_none());
        let outcome = ended.map_err(|error| ExecError::WorkerFailed(error.to_string()));
        Ok(RunEnd { outcome, rerun_cause })
    }

    /// How a command has ended, and why its run is void, if it is.
    fn judge_end(
        &mut self,
        ended: Result<WaitOutcome, SpawnError>,
        interruption: Option<Interruption>,
        root: &ExecRoot,
    ) -> (Result<WaitOutcome, SpawnError>, Option<RerunCause>) {
        let cause = match (&ended, interruption, &root.overlay) {
            (_, Some(Interruption::Timeout), _) => {
                return (ended.map(|ended| self.end_late(ended)), None);
            }
            (Err(_) | Ok(WaitOutcome::Cancelled), ..) => None,
            (_, Some(Interruption::Rerun(cause)), _) => Some(cause),
            (Ok(WaitOutcome::Exited(_)), None, Some(overlay)) => overlay.rerun_cause(false),
            _ => None,
        };
        (ended, cause)
    }

    /// Samples the action's memory and its changes of inputs until it ends, is cancelled, or has
    /// to be interrupted.
    fn supervise(
        &self,
        child: &mut SandboxedProcess,
        cgroup: Option<&SlotCgroup>,
        overlay: Option<&InputOverlay>,
        started: Duration,
        memory: &mut MemoryWatch,
    ) -> Result<Option<Interruption>, SpawnError> {
        let (timeout, context) = (self.attempt().action.timeout, self.context);
        let run_time = || context.clock.now().saturating_sub(started);
        let mut sample_time = Duration::ZERO;
        loop {
            let pause = MemoryWatch::pause(run_time(), sample_time);
            let pause = pause.min(timeout.saturating_sub(run_time()));
            if !child.is_running_after(pause, Some(self.job.cancel.as_fd()))? {
                return Ok(None);
            }
            let sample_start = run_time();
            if sample_start >= timeout {
                return Ok(Some(Interruption::Timeout));
            }
            memory
                .add(|| MemorySample::take(child.as_fd(), cgroup), || context.oom_kills.refresh());
            if let Some(cause) = overlay.and_then(|overlay| overlay.rerun_cause(true)) {
                child.kill();
                return Ok(Some(Interruption::Rerun(cause)));
            }
            sample_time = run_time().saturating_sub(sample_start);
            // Cgroup v1 kills only one process. The result is void, so the others need not go on.
            let without_limit = cgroup.filter(|cgroup| cgroup.limits().memory_bytes == 0);
            if without_limit.and_then(SlotCgroup::oom_kills) > Some(0) {
                child.kill();
            }
        }
    }

    /// Records the limits of an ended action, its peak memory, and whether it ran out of memory.
    fn record_memory(
        &mut self,
        cgroup: Option<&mut SlotCgroup>,
        memory: MemoryWatch,
        ended: Option<&WaitOutcome>,
    ) {
        let (usage, context) = (&mut self.usage, self.context);
        (usage.resource_limits, usage.cgroup) =
            cgroup.map(|cgroup| (cgroup.limits(), cgroup.usage())).unwrap_or_default();
        usage.peak_bytes = memory.peak_bytes(usage.processes.unwrap_or_default());
        let exit_code = match ended {
            Some(WaitOutcome::Exited(report)) => Some(report.exit_code),
            _ => None,
        };
        usage.seems_oom_killed =
            memory.was_killed(exit_code, usage.peak_bytes, || context.oom_kills.refresh());
    }

    /// The end of an action that ran longer than its timeout, however it took the signal.
    fn end_late(&mut self, ended: WaitOutcome) -> WaitOutcome {
        self.result.exit_code = match &ended {
            WaitOutcome::Exited(report) if report.exit_code != 0 => report.exit_code,
            WaitOutcome::Exited(_) => TERMINATED_EXIT_CODE,
            WaitOutcome::TimedOut => KILLED_EXIT_CODE,
            WaitOutcome::Cancelled | WaitOutcome::Failed(_) => return ended,
        };
        WaitOutcome::TimedOut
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
    fn add_note(&mut self, note: &str) {
        add_sentence(&mut self.note, note);
    }

    /// The outputs of an action that has failed are only for people, who first need to know why it
    /// failed.
    fn check_output_error(&mut self, error: ExecError) -> Result<(), ExecError> {
        match error {
            ExecError::InvalidOutput(why) | ExecError::TooLarge(why)
                if self.result.exit_code != 0 =>
            {
                self.add_note(&why);
                Ok(())
            }
            other => Err(other),
        }
    }

    /// Stores stdout and stderr. `left_out` is added to stderr: clients show it, but not the
    /// message of an action that succeeded.
    fn store_output_streams(
        &mut self,
        collector: &mut OutputCollector<'_>,
        output: &OutputFiles,
        left_out: &str,
    ) -> Result<(), ExecError> {
        self.result.stdout_digest =
            store_output_stream(collector, output, OutputStream::Stdout, "")?;
        self.result.stderr_digest =
            store_output_stream(collector, output, OutputStream::Stderr, left_out)?;
        Ok(())
    }
}

fn add_sentence(text: &mut String, sentence: &str) {
    if !text.is_empty() && !sentence.is_empty() {
        text.push_str("; ");
    }
    text.push_str(sentence);
}

/// Starts the command in `cgroup`. If the kernel refuses that and the action has no limits, starts
/// it outside and sets `cgroup` to `None`.
fn spawn(
    spawner: &Spawner,
    spec: &SandboxSpec,
    streams: &[impl AsFd; 2],
    options: LaunchOptions<'_>,
    cgroup: &mut Option<&mut SlotCgroup>,
) -> Result<SandboxedProcess, ExecError> {
    let (streams, overlay) = (streams.each_ref().map(AsFd::as_fd), options.overlay);
    let mut child =
        spawner.spawn(spec, streams, LaunchOptions { cgroup: cgroup.as_deref(), ..options });
    if matches!(child, Err(SpawnError::Refused(_)))
        && cgroup.take_if(|cgroup| cgroup.limits().is_unlimited()).is_some()
    {
        child = spawner.spawn(spec, streams, LaunchOptions { overlay, ..LaunchOptions::default() });
    }
    child.map_err(|error| ExecError::WorkerFailed(error.to_string()))
}

/// The sandbox of an action, for the next one. If the action is not known to have ended, this kills
/// it and waits for its end: others get its devices afterwards.
fn keep_or_end(mut child: SandboxedProcess, has_ended: bool) -> Option<SandboxedProcess> {
    if !has_ended {
        child.kill();
        // An error means that nobody can wait for it.
        let _ = child.wait_for_sandbox(None, None);
    }
    has_ended.then_some(child)
}

/// Stores a stream up to its limit, with a line of the node's own at the end. `None` where both are
/// empty.
fn store_output_stream(
    collector: &mut OutputCollector<'_>,
    output: &OutputFiles,
    stream: OutputStream,
    added: &str,
) -> Result<Option<proto::reapi::Digest>, ExecError> {
    let mut bytes = output.read_whole(stream)?;
    if bytes.is_empty() && added.is_empty() {
        return Ok(None);
    }
    if !added.is_empty() {
        let line = node_line(&bytes, added);
        bytes.extend_from_slice(line.as_bytes());
    }
    Ok(Some(digest_message(&collector.store_bytes(Bytes::from(bytes))?)))
}
