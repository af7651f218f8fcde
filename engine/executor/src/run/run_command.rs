//! Starts the command of an action, and supervises it until it has ended.

use crate::{
    inputs::{
        counts::FileTotals,
        exec_root::{ExecRoot, InputOverlay},
        input_changes::RerunCause,
    },
    run::{
        memory_watch::{MemorySample, MemoryWatch},
        run_in_sandbox::{ActionRun, RunEnd},
        slot::WorkerSlot,
        usage::TERMINATED_EXIT_CODE,
    },
};
use action::ExecError;
use sandbox::{
    KILLED_EXIT_CODE, LaunchOptions, SandboxSpec, SandboxedProcess, SlotCgroup, SpawnError,
    Spawner, WaitOutcome,
};
use scheduler::{AttemptProgress, LiveOutput, OUTPUT_POLL_INTERVAL, OutputFiles};
use std::{os::fd::AsFd, sync::Arc, time::Duration};

/// An action that ends sooner is reported once, with its result. A client that reads its output
/// would not have seen any of it sooner.
const SHORT_RUN_MAX: Duration = OUTPUT_POLL_INTERVAL;

impl ActionRun<'_> {
    fn pass_secrets(&self, spec: &mut SandboxSpec, output: &OutputFiles) {
        if let Some(secrets) = &self.secrets {
            secrets.add_to(&mut spec.environment);
            output.mask(secrets.clone());
        }
    }

    /// Starts the command and waits until every process of its sandbox has ended.
    pub(super) fn run_command(
        &mut self,
        slot: &mut WorkerSlot,
        root: &ExecRoot,
        output: &Arc<OutputFiles>,
    ) -> Result<RunEnd, ExecError> {
        let (job, context) = (self.job, self.context);
        let action = &*job.attempt.action;
        // It has its devices until this returns: then none of its processes is alive.
        let (mut spec, _devices) =
            context.sandbox_with_devices(slot, action, self.warm.is_some())?;
        spec.mode.watches_times = self.warm.as_ref().is_some_and(|warm| warm.may_save);
        spec.mode.unchecked_allocation_bytes = self.unchecked_allocation_bytes;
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
                if !spec.mode.keeps_scratch {
                    spawner.build_ahead(&child);
                }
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
            let take_sample = || {
                let sample = MemorySample::take(child.as_fd(), cgroup);
                (self.report_memory)(sample.bytes());
                sample
            };
            memory.add(take_sample, || context.oom_kills.refresh());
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
}

/// Why the worker ends a running command.
enum Interruption {
    Timeout,
    Rerun(RerunCause),
}

/// Starts the command in `cgroup`. If the kernel refuses that and the action has no limits, starts
/// it outside and sets `cgroup` to `None`.
pub(super) fn spawn(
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
pub(super) fn keep_or_end(
    mut child: SandboxedProcess,
    has_ended: bool,
) -> Option<SandboxedProcess> {
    if !has_ended {
        child.kill();
        // An error means that nobody can wait for it.
        let _ = child.wait_for_sandbox(None, None);
    }
    has_ended.then_some(child)
}
