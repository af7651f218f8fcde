//! What one action used, which limit it hit, and how its result reports that (ActionUsage).

use crate::{inputs::counts::ActionInputCounts, run::disk_watch::DiskExcess};
use action::{
    ExecError, container_images::LocalImage, resource_limits::format_bytes, size::ActionSize,
};
use base::settings::platform_names::{MEMORY_PROPERTY, PROCESSES_PROPERTY};
use proto::{
    any,
    node::{ActionBounds, ActionInputs, ActionUsage, ActionWorker, DiscardedRun, WarmStart},
    reapi::ExecutedActionMetadata,
};
use sandbox::{CgroupLimits, CgroupUsage, ExitReport, KILLED_EXIT_CODE, SandboxStep, WaitOutcome};
use std::time::Duration;

/// The same for SIGTERM.
pub(crate) const TERMINATED_EXIT_CODE: i32 = 143;

/// What is known of one action's resource use so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct MeasuredUsage {
    pub(crate) inputs: ActionInputCounts,
    /// `None` where no process ran, or its usage could not be read.
    pub(crate) processes: Option<sandbox::ResourceUsage>,
    /// The limits that were enforced; unlimited without a cgroup.
    pub(crate) resource_limits: CgroupLimits,
    /// As its cgroup counted.
    pub(crate) cgroup: CgroupUsage,
    /// Peak memory, without the page cache.
    pub(crate) peak_bytes: u64,
    /// Whether it seems to have lost a process for lack of memory, where no cgroup counts that.
    pub(crate) seems_oom_killed: bool,
    /// Set where the action was killed because it used too much disk.
    pub(crate) disk_excess: Option<DiskExcess>,
    /// Set where a persistent worker ran the action.
    pub(crate) persistent_worker: Option<ActionWorker>,
    /// Set if the command ran twice.
    pub(crate) discarded_run: Option<DiscardedRun>,
    pub(crate) may_be_reused: bool,
    /// Set if the action has asked for warm state.
    pub(crate) warm_start: Option<WarmStart>,
}

/// What the limits mean for an action's result.
#[derive(Debug, Default)]
pub(crate) struct LimitVerdict {
    /// For people: which limit the action hit; empty for none.
    pub(crate) note: String,
    /// Replaces the exit code of the command.
    pub(crate) exit_code: Option<i32>,
}

impl MeasuredUsage {
    /// Finds out whether the action hit a limit. Running out of its own memory limit is a failure
    /// of the action, whatever its remaining processes report. Running out of the machine's memory
    /// is not.
    ///
    /// # Errors
    /// `OutOfMemory` where the machine ran out of memory.
    pub(crate) fn check_limits(&self, ended: &WaitOutcome) -> Result<LimitVerdict, ExecError> {
        let Self { resource_limits: limits, cgroup, .. } = self;
        let is_machine_kill =
            !cgroup.out_of_memory && (cgroup.oom_kills > 0 || self.seems_oom_killed);
        let exit_code = match ended {
            WaitOutcome::Exited(ExitReport { exit_code, .. }) => Some(*exit_code),
            // The sandbox's init process was killed with the action.
            WaitOutcome::Failed(failure) if failure.step == SandboxStep::Vanished => None,
            // dockerd shares the action's limits.
            WaitOutcome::Failed(failure) if failure.step == SandboxStep::StartEngine => None,
            // It may have waited for the process that it lost.
            WaitOutcome::TimedOut if is_machine_kill => return Err(self.out_of_memory_error()),
            // The action was cancelled, timed out, or never started.
            _ => return Ok(LimitVerdict::default()),
        };
        if let (Some(excess), None) = (&self.disk_excess, exit_code) {
            let note = format!("out of disk: the action was killed for using {excess}");
            return Ok(LimitVerdict { note, exit_code: Some(KILLED_EXIT_CODE) });
        }
        if cgroup.out_of_memory {
            let limit = format_bytes(limits.memory_bytes);
            let note = format!(
                "out of memory: the action was killed at its limit of {limit} (platform property \
                 {MEMORY_PROPERTY:?})"
            );
            return Ok(LimitVerdict { note, exit_code: Some(KILLED_EXIT_CODE) });
        }
        if is_machine_kill {
            return Err(self.out_of_memory_error());
        }
        let note = match cgroup.forks_refused {
            0 => String::new(),
            count => format!(
                "{count} forks were refused: the action is limited to {} processes (platform \
                 property {PROCESSES_PROPERTY:?})",
                limits.processes
            ),
        };
        Ok(LimitVerdict { note, exit_code: None })
    }

    fn out_of_memory_error(&self) -> ExecError {
        let message = format!(
            "out of memory: a process of the action was killed because the machine ran out of \
             memory, when the action used at least {}MiB",
            self.peak_bytes >> 20
        );
        ExecError::OutOfMemory { peak_bytes: self.peak_bytes, message }
    }

    /// The size of an action whose command ran for `duration`, including a discarded run.
    pub(crate) fn size(&self, duration: Duration) -> ActionSize {
        let lost = self.discarded_run.as_ref().map_or(0, |run| run.lost_microseconds);
        let duration = duration.saturating_sub(Duration::from_micros(lost));
        let processes = self.processes.unwrap_or_default();
        let cpu_microseconds =
            u128::from(processes.user_microseconds) + u128::from(processes.system_microseconds);
        let cpu_millis = cpu_microseconds * 1000 / duration.as_micros().max(1);
        ActionSize {
            memory_bytes: self.peak_bytes,
            cpu_millis: cpu_millis.try_into().unwrap_or(u64::MAX),
            duration,
        }
    }

    /// Adds the usage to the metadata of a result, with the image in which the action ran.
    pub(crate) fn add_to_metadata(
        &self,
        image: Option<&LocalImage>,
        metadata: &mut ExecutedActionMetadata,
    ) {
        let image_digest = image.map(|image| image.digest.clone()).unwrap_or_default();
        let usage = ActionUsage { image_digest, ..self.usage_message() };
        metadata.auxiliary_metadata.push(any::any(&usage));
    }

    fn usage_message(&self) -> ActionUsage {
        let processes = self.processes.unwrap_or_default();
        let ActionInputCounts { linked, copied, .. } = self.inputs;
        ActionUsage {
            user_microseconds: processes.user_microseconds,
            system_microseconds: processes.system_microseconds,
            memory_bytes_max: processes.memory_bytes_max.max(self.cgroup.memory_bytes_max),
            read_bytes: processes.read_bytes,
            written_bytes: processes.written_bytes,
            minor_faults: processes.minor_faults,
            major_faults: processes.major_faults,
            voluntary_switches: processes.voluntary_switches,
            involuntary_switches: processes.involuntary_switches,
            inputs: Some(ActionInputs {
                linked_files: linked.count,
                linked_bytes: linked.bytes,
                copied_files: copied.count,
                copied_bytes: copied.bytes,
                trees_bound: self.inputs.mounted_directories,
                trees_reused: self.inputs.reused_directories,
                trees_laid_out: self.inputs.created_directories,
            }),
            bounds: (!self.resource_limits.is_unlimited()).then(|| self.limits_message()),
            worker: self.persistent_worker.clone(),
            image_digest: String::new(),
            discarded_run: self.discarded_run.clone(),
            may_be_reused: self.may_be_reused,
            warm_start: self.warm_start.clone(),
            reused: None,
        }
    }

    fn limits_message(&self) -> ActionBounds {
        let CgroupLimits { memory_bytes, processes, cpu_millis } = self.resource_limits;
        ActionBounds {
            memory_bytes,
            processes,
            cpu_millis,
            out_of_memory: self.cgroup.out_of_memory,
            oom_kills: self.cgroup.oom_kills,
            forks_refused: self.cgroup.forks_refused,
            throttled_microseconds: self.cgroup.throttled_microseconds,
        }
    }
}

/// The error of an action that did not end by itself.
pub(crate) fn end_to_result(ended: WaitOutcome) -> Result<(), ExecError> {
    match ended {
        WaitOutcome::Exited(_) => Ok(()),
        WaitOutcome::TimedOut => Err(ExecError::TimedOut),
        WaitOutcome::Cancelled => Err(ExecError::Cancelled),
        // The working directory is a file, or the command line is too long: another worker would
        // fail as well.
        WaitOutcome::Failed(failure)
            if matches!(failure.step, SandboxStep::WorkingDirectory | SandboxStep::Exec) =>
        {
            Err(ExecError::Invalid(format!("the command can't be started: {failure}")))
        }
        WaitOutcome::Failed(failure) => Err(ExecError::Sandbox(failure)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::disk_watch::DiskUse;
    use base::reapi::stages::usage_from_metadata;
    use prost_types::Any;
    use sandbox::StepFailure;

    #[test]
    fn usage_is_found_among_the_metadata_of_others() {
        let other = Any { type_url: "type.googleapis.com/x.Y".to_owned(), value: vec![1] };
        let mut metadata = ExecutedActionMetadata {
            auxiliary_metadata: vec![other],
            ..ExecutedActionMetadata::default()
        };
        assert_eq!(usage_from_metadata(&metadata), None);
        let mut used = MeasuredUsage::default();
        used.inputs.linked.add_file(7);
        used.processes = Some(sandbox::ResourceUsage {
            user_microseconds: 3,
            ..sandbox::ResourceUsage::default()
        });
        let process = action::container_images::ImageProcess::default();
        let image = LocalImage {
            root: "/x".into(),
            digest: "sha256:ab".to_owned(),
            process,
            ..LocalImage::default()
        };
        used.add_to_metadata(Some(&image), &mut metadata);
        let found = usage_from_metadata(&metadata).unwrap();
        assert_eq!((found.user_microseconds, found.inputs.unwrap().linked_bytes), (3, 7));
        assert_eq!(found.image_digest, "sha256:ab");
    }

    fn exited(exit_code: i32) -> WaitOutcome {
        WaitOutcome::Exited(ExitReport {
            exit_code,
            usage: sandbox::ResourceUsage::default(),
            started_unix_nanoseconds: 0,
            ended_unix_nanoseconds: 0,
            space: Default::default(),
            times: Default::default(),
        })
    }

    #[test]
    fn running_out_of_its_own_memory_fails_the_action_and_out_of_the_machines_does_not() {
        let bounds = CgroupLimits { memory_bytes: 64 << 20, processes: 10, cpu_millis: 0 };
        let by = |counted, seems_oom_killed| MeasuredUsage {
            resource_limits: bounds,
            cgroup: counted,
            peak_bytes: 7 << 20,
            seems_oom_killed,
            ..MeasuredUsage::default()
        };
        let vanished = WaitOutcome::Failed(StepFailure {
            step: SandboxStep::Vanished,
            errno: 0,
            subject: String::new(),
        });
        let own = CgroupUsage { oom_kills: 1, out_of_memory: true, ..CgroupUsage::default() };
        for ended in [exited(0), exited(1), exited(137), vanished.clone()] {
            let judged = by(own, true).check_limits(&ended).unwrap();
            assert_eq!(judged.exit_code, Some(137));
            assert!(judged.note.contains("64MiB"), "{}", judged.note);
        }
        let other = CgroupUsage { oom_kills: 1, ..CgroupUsage::default() };
        let none = CgroupUsage::default();
        for ended in [exited(0), exited(1), exited(137), vanished.clone(), WaitOutcome::TimedOut] {
            for usage in [by(other, false), by(none, true)] {
                let Err(ExecError::OutOfMemory { peak_bytes, message }) =
                    usage.check_limits(&ended)
                else {
                    panic!("{ended:?} {usage:?}")
                };
                assert!(peak_bytes == 7 << 20 && message.contains("7MiB"), "{message}");
            }
            let judged = by(none, false).check_limits(&ended).unwrap();
            assert_eq!((judged.note.as_str(), judged.exit_code), ("", None));
        }
        assert!(by(other, false).check_limits(&WaitOutcome::Cancelled).is_ok());
        let refused = CgroupUsage { forks_refused: 3, ..CgroupUsage::default() };
        let judged = by(refused, false).check_limits(&exited(0)).unwrap();
        assert!(judged.note.contains("3 forks") && judged.exit_code.is_none(), "{}", judged.note);
        let excess = DiskExcess {
            used: DiskUse { bytes: 3 << 20, files: 1 },
            max: DiskUse { bytes: 2 << 20, files: 9 },
        };
        let full = MeasuredUsage { disk_excess: Some(excess), ..MeasuredUsage::default() };
        let judged = full.check_limits(&vanished).unwrap();
        assert_eq!(judged.exit_code, Some(137));
        assert!(judged.note.contains("3MiB") && judged.note.contains("2MiB"), "{}", judged.note);
        // It had ended before it was killed.
        assert_eq!(full.check_limits(&exited(0)).unwrap().exit_code, None);
    }
}
