//! Limits of the actions on this machine: memory, CPUs and processes, and the cgroups that enforce
//! them.

use crate::memory_budget::machine_memory;
use action::resource_limits::{ComputeResources, ResourceLimitSettings};
use anyhow::{Context, bail};
use config::{CgroupMode, ExecutionSettings, NodeSettings, SandboxSettings};
use runtime::cpu_placement::{CpuPlacement, Pinning};
use sandbox::{CgroupLimits, EnforcedLimits, NodeCgroups};
use std::collections::BTreeSet;

/// The node and the system keep one part in this many of the machine's memory.
const SYSTEM_MEMORY_DIVISOR: u64 = 10;

/// The cgroups of actions, and a line that describes them.
type CgroupsAndSummary = (Option<NodeCgroups>, String);

/// The limits of an action that asks for none.
const fn default_action_limits(settings: &SandboxSettings) -> CgroupLimits {
    CgroupLimits {
        memory_bytes: settings.memory_bytes_default,
        processes: settings.processes_default,
        cpu_millis: settings.cpus_default * 1000,
    }
}

/// Opens the cgroups of actions and describes them. Call it before the node starts another process.
///
/// # Errors
/// The settings require cgroups and there are none.
pub fn open_cgroups(settings: &SandboxSettings) -> anyhow::Result<CgroupsAndSummary> {
    const REMEDY: &str = "give the node a cgroup of its own (Delegate=yes in its unit), or set \
                          sandbox.cgroups: auto";
    let (cgroups, reason) = match settings.cgroups {
        CgroupMode::Off => (None, "sandbox.cgroups is off".to_owned()),
        CgroupMode::Auto => match NodeCgroups::open() {
            Ok(cgroups) => (Some(cgroups), String::new()),
            Err(error) => (None, error.to_string()),
        },
        CgroupMode::Required => {
            let opened = NodeCgroups::open();
            let opened = opened.with_context(|| format!("actions have no cgroups; {REMEDY}"))?;
            (Some(opened), String::new())
        }
    };
    let enforced = cgroups.as_ref().map(NodeCgroups::enforced).unwrap_or_default();
    let missing: Vec<_> = enforced
        .by_name()
        .into_iter()
        .filter(|(_, is_enforced)| !is_enforced)
        .map(|(name, _)| name)
        .collect();
    if settings.cgroups == CgroupMode::Required && !missing.is_empty() {
        bail!("cgroups can't limit {} here; {REMEDY}", missing.join(", "));
    }
    Ok((cgroups, cgroups_summary(settings, enforced, &reason)))
}

/// As [`open_cgroups`], and the description also names default limits that exceed this machine.
///
/// # Errors
/// As [`open_cgroups`].
pub(crate) fn open_node_cgroups(
    settings: &NodeSettings,
    placement: &CpuPlacement,
) -> anyhow::Result<CgroupsAndSummary> {
    let (cgroups, mut summary) = open_cgroups(&settings.sandbox)?;
    if let Some(cgroups) = &cgroups {
        let cpus: BTreeSet<_> = placement.data.iter().chain(&placement.control).collect();
        cgroups.set_node_cpu_weight(cpus.len(), placement.pinning == Pinning::BeforeActions);
    }
    let defaults = default_action_limits(&settings.sandbox);
    let exceeding =
        settings_over_capacity(&defaults, action_capacity(&settings.execution, placement));
    if !exceeding.is_empty() {
        summary.push_str("; ONE ACTION AT A TIME: the default limits exceed this machine, see ");
        summary.push_str(&exceeding.join(" and "));
    }
    Ok((cgroups, summary))
}

/// The settings that give an action more than this node has.
fn settings_over_capacity(defaults: &CgroupLimits, has: ComputeResources) -> Vec<&'static str> {
    let memory = defaults.memory_bytes > has.memory_bytes;
    let cpus = defaults.cpu_millis > has.cpu_millis;
    let settings =
        [(memory, "sandbox.memory_bytes_default"), (cpus, "sandbox.cpus_default")].into_iter();
    settings.filter_map(|(is_beyond, setting)| is_beyond.then_some(setting)).collect()
}

/// Describes the enforced limits. `reason` says why there are none, or is empty.
pub fn cgroups_summary(
    settings: &SandboxSettings,
    enforced: EnforcedLimits,
    reason: &str,
) -> String {
    let mut summary = enforced.to_string();
    if !reason.is_empty() {
        summary = format!("{summary}: memory and CPUs of actions are not limited ({reason})");
    }
    if enforced.lacks_any(&default_action_limits(settings)) {
        summary.push_str("; NOT ENFORCED: a configured default limit");
    }
    summary
}

/// The memory and CPUs that all actions share.
pub(crate) fn action_capacity(
    execution: &ExecutionSettings,
    placement: &CpuPlacement,
) -> ComputeResources {
    let cpus = if execution.cpus_max == 0 {
        placement.action_cpu_count() as u64
    } else {
        execution.cpus_max
    };
    let memory_bytes = match execution.memory_bytes_max {
        0 => machine_memory().map_or(u64::MAX, |bytes| bytes - bytes / SYSTEM_MEMORY_DIVISOR),
        bytes => bytes,
    };
    let cpu_millis = cpus.saturating_mul(1000);
    ComputeResources { memory_bytes, cpu_millis, ..ComputeResources::default() }
}

/// The limits of one action.
pub(crate) fn action_limits(
    settings: &SandboxSettings,
    capacity: ComputeResources,
) -> ResourceLimitSettings {
    let ComputeResources { memory_bytes, cpu_millis, .. } = capacity;
    let most = CgroupLimits { memory_bytes, processes: settings.processes_max, cpu_millis };
    ResourceLimitSettings { default: default_action_limits(settings), max: most }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_that_is_more_than_the_node_has_is_named() {
        let default = ComputeResources::default();
        let has = ComputeResources { memory_bytes: 1 << 30, cpu_millis: 1000, ..default };
        let of = |memory_bytes, cpu_millis| {
            settings_over_capacity(&CgroupLimits { memory_bytes, cpu_millis, processes: 0 }, has)
        };
        assert!(of(0, 0).is_empty() && of(1 << 30, 1000).is_empty());
        assert_eq!(of(1 << 31, 0), ["sandbox.memory_bytes_default"]);
        assert_eq!(of(0, 8000), ["sandbox.cpus_default"]);
    }
}
