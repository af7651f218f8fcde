//! Assigns the CPUs that this process may use. What the settings leave open is chosen as follows:
//!
//! 1. Data cores get whole physical cores, spread over all NUMA nodes. Their number depends on
//!    whether the node executes actions.
//! 2. The control core gets the next physical core.
//! 3. Actions get the remaining ones.
//! 4. The helper threads of the data cores, which write files and transfer blobs to other nodes,
//!    get the data cores' sibling threads and all CPUs that are left. If those are too few, they
//!    share the CPUs of actions, then those of the control core, and then those of the data cores.
//! 5. If the settings list no CPUs, actions also use all other CPUs, at a lower priority.
//!
//! Under a CPU quota, the quota decides the number of data cores, and no thread is pinned: all such
//! containers of a machine would choose the same CPUs.

#[cfg(test)]
mod tests;
mod topology;

pub use topology::{Cpu, Topology};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::path::Path;

/// The largest number of shards.
pub const SHARDS_MAX: usize = 64;
/// With fewer CPUs, sibling threads are assigned separately, and actions also use the control
/// core's CPU, which mostly sleeps.
const SEPARATE_CPUS_MIN: usize = 8;
/// With fewer CPUs, the control core gets only one thread of its physical core.
const WHOLE_CONTROL_CORE_CPUS_MIN: usize = 32;
/// Data cores that one helper CPU can serve.
const DATA_CORES_PER_HELPER_MAX: usize = 2;
/// Gives a data core nine times the weight of an action on its CPU.
const DATA_CORE_NICENESS: i32 = -10;

/// CPUs by their number in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuPlacement {
    /// One data core each. If there are more shards than CPUs, they share them.
    pub data: Vec<usize>,
    /// For the blocking and transfer threads of the data cores.
    pub helpers: Vec<usize>,
    /// For gossip, scheduling and other work off the path of requests.
    pub control: Vec<usize>,
    /// For actions. A node that executes none has them for its checks.
    pub actions: Vec<usize>,
    /// The number of shards and data cores.
    pub shards: u16,
    /// How the data cores use their CPUs.
    pub pinning: Pinning,
    /// See [`CpuPlacementRequest::quota`].
    pub quota: Option<usize>,
    /// All CPUs that the process may use.
    pub topology: Topology,
}

/// How a data core uses its CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pinning {
    /// It is pinned.
    #[default]
    Pinned,
    /// It is pinned, and actions get the time that it leaves.
    BeforeActions,
    /// It runs on any CPU of its helpers.
    Unpinned,
}

/// The CPUs of one data core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreCpus {
    /// For its executor.
    pub own: usize,
    /// For its helper threads; in the same NUMA node if possible.
    pub helpers: Vec<usize>,
    /// How it uses `own`.
    pub pinning: Pinning,
}

/// What a node mostly does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeWork {
    /// It executes no actions.
    Cache,
    /// It serves clients and executes actions.
    #[default]
    Both,
    /// Its store only holds the inputs and outputs of its actions.
    Actions,
}

/// The CPUs from the settings. For an empty list they are chosen.
#[derive(Clone, Debug, Default)]
pub struct CpuPlacementRequest {
    /// CPUs for data cores.
    pub data: Vec<usize>,
    /// CPUs for the control core.
    pub control: Vec<usize>,
    /// CPUs for actions.
    pub actions: Vec<usize>,
    /// The number of shards; 0 for one on each data CPU.
    pub shards: usize,
    /// Decides how many CPUs become data cores.
    pub work: NodeWork,
    /// Whether data cores poll instead of sleeping, and so leave no time for actions.
    pub busy_polls: bool,
    /// The CPUs whose time the process may use, if it sees more.
    pub quota: Option<usize>,
}

/// The settings name a CPU that this process may not use.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("cpus.{role} names CPU {cpu}, but this process may only use {allowed:?}")]
pub struct CpuNotAllowed {
    role: &'static str,
    cpu: usize,
    allowed: Vec<usize>,
}

impl CoreCpus {
    /// Makes the calling thread this data core.
    pub(crate) fn enter(&self) -> std::io::Result<()> {
        if self.pinning == Pinning::BeforeActions {
            // Without the privilege, the core relies on its short time slices.
            let _ = rustix::process::nice(DATA_CORE_NICENESS);
        }
        if self.pinning == Pinning::Unpinned { Ok(()) } else { bind_thread(&[self.own]) }
    }
}

impl CpuPlacement {
    /// The number of CPUs that actions can keep busy.
    #[must_use]
    pub fn action_cpu_count(&self) -> usize {
        self.actions.len().min(self.quota.unwrap_or(usize::MAX))
    }

    /// The CPUs of each data core, in the order of the shards.
    #[must_use]
    pub fn cores(&self) -> Vec<CoreCpus> {
        let cpus = self.data.iter().cycle().take(self.shards.into());
        let helpers = |own: usize| match self.pinning {
            Pinning::Unpinned => self.helpers.clone(),
            _ => self.topology.nearest(&self.helpers, own),
        };
        cpus.map(|&own| CoreCpus { own, helpers: helpers(own), pinning: self.pinning }).collect()
    }
}

/// The CPUs that this process may use, as limited by `taskset` or a container's cpuset.
///
/// # Errors
/// As sched_getaffinity(2).
pub fn allowed_cpus() -> std::io::Result<Topology> {
    let set = sched_getaffinity(None)?;
    let numbers: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|&cpu| set.is_set(cpu)).collect();
    Ok(Topology::read(Path::new("/sys/devices/system/cpu"), &numbers))
}

/// Binds the calling thread to these CPUs.
///
/// # Errors
/// As sched_setaffinity(2).
pub fn bind_thread(cpus: &[usize]) -> std::io::Result<()> {
    let mut set = CpuSet::new();
    for &cpu in cpus {
        if cpu >= CpuSet::MAX_CPU {
            return Err(std::io::ErrorKind::InvalidInput.into());
        }
        set.set(cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Chooses the CPUs that the settings leave open.
///
/// # Errors
/// [`CpuNotAllowed`] if the settings name a CPU that this process may not use.
pub fn plan_cpu_placement(
    request: &CpuPlacementRequest,
    topology: &Topology,
) -> Result<CpuPlacement, CpuNotAllowed> {
    let allowed = topology.numbers();
    for (role, cpus) in
        [("data", &request.data), ("control", &request.control), ("actions", &request.actions)]
    {
        if let Some(&cpu) = cpus.iter().find(|cpu| !allowed.contains(cpu)) {
            return Err(CpuNotAllowed { role, cpu, allowed });
        }
    }
    let is_small = allowed.len() < SEPARATE_CPUS_MIN;
    let cores: Vec<Vec<usize>> = match is_small {
        true => allowed.iter().map(|cpu| vec![*cpu]).collect(),
        false => topology.interleaved_cores(),
    };
    let (data, data_and_siblings) = match request.data.as_slice() {
        [] => choose_data_cores(request, &cores),
        requested => (requested.to_vec(), requested.to_vec()),
    };
    let other_cores = cores_without(&cores, &data_and_siblings);
    let other_cores = if other_cores.is_empty() { cores } else { other_cores };
    let control = match request.control.as_slice() {
        [] if allowed.len() >= WHOLE_CONTROL_CORE_CPUS_MIN => other_cores[0].clone(),
        [] => other_cores[0][..1].to_vec(),
        requested => requested.to_vec(),
    };
    let rest = cores_without(&other_cores, &control).concat();
    let actions = match request.actions.as_slice() {
        [] if is_small || rest.is_empty() => sorted(other_cores.concat()),
        [] => sorted(rest),
        requested => requested.to_vec(),
    };
    let shards = if request.shards == 0 { data.len() } else { request.shards };
    let mut placement = CpuPlacement {
        data,
        helpers: Vec::new(),
        control,
        actions,
        shards: shards.min(SHARDS_MAX) as u16,
        pinning: Pinning::Pinned,
        quota: request.quota,
        topology: topology.clone(),
    };
    placement.helpers = choose_helpers(request, &placement);
    share_unlisted_cpus(request, &mut placement);
    Ok(placement)
}

/// Step 5, and the rule for a quota.
fn share_unlisted_cpus(request: &CpuPlacementRequest, placement: &mut CpuPlacement) {
    if [&request.data, &request.control, &request.actions].iter().any(|cpus| !cpus.is_empty()) {
        return;
    }
    let all = placement.topology.numbers();
    if request.quota.is_some() {
        placement.pinning = Pinning::Unpinned;
        let CpuPlacement { data, helpers, control, actions, .. } = placement;
        [data, helpers, control, actions].into_iter().for_each(|cpus| cpus.clone_from(&all));
    } else if request.work != NodeWork::Cache && !request.busy_polls {
        placement.pinning = Pinning::BeforeActions;
        placement.actions = all;
    }
}

/// Returns the CPUs of the data cores, and all CPUs of their physical cores.
fn choose_data_cores(
    request: &CpuPlacementRequest,
    cores: &[Vec<usize>],
) -> (Vec<usize>, Vec<usize>) {
    let cpus: usize = cores.iter().map(Vec::len).sum();
    let wanted = match request.work {
        // The helpers need about as much CPU time for large blobs. One core stays for control.
        NodeWork::Cache => (cpus / 2).min(cores.len().saturating_sub(1)),
        NodeWork::Both => cores.len() / 4,
        NodeWork::Actions => cores.len() / 8,
    };
    let wanted = wanted * request.quota.unwrap_or(cpus) / cpus;
    let limit = if request.shards == 0 { SHARDS_MAX } else { request.shards };
    let free = cores_without(cores, &[&request.control[..], &request.actions].concat());
    let candidates = if free.is_empty() { cores } else { &free };
    let chosen = &candidates[..wanted.min(limit).clamp(1, candidates.len())];
    (chosen.iter().map(|core| core[0]).collect(), chosen.concat())
}

/// If the settings list the data CPUs, those that no setting lists may belong to other programs.
fn choose_helpers(request: &CpuPlacementRequest, placement: &CpuPlacement) -> Vec<usize> {
    let CpuPlacement { data, control, .. } = placement;
    let actions: &[usize] = if request.work == NodeWork::Cache { &[] } else { &placement.actions };
    let is_spare = |cpu: &usize| {
        request.data.is_empty()
            && ![&data[..], control, actions].iter().any(|cpus| cpus.contains(cpu))
    };
    let mut helpers: Vec<usize> = placement.topology.numbers();
    helpers.retain(is_spare);
    // One CPU is enough for the control core itself.
    helpers.extend(request.control.iter().skip(1));
    for shared in [actions, control, data] {
        if helpers.len() * DATA_CORES_PER_HELPER_MAX < placement.shards.into() {
            helpers = sorted([&helpers[..], shared].concat());
        }
    }
    sorted(helpers)
}

/// The cores with their other CPUs, as far as they have any.
fn cores_without(cores: &[Vec<usize>], taken: &[usize]) -> Vec<Vec<usize>> {
    let free = |core: &Vec<usize>| -> Vec<usize> {
        core.iter().copied().filter(|cpu| !taken.contains(cpu)).collect()
    };
    cores.iter().map(free).filter(|core| !core.is_empty()).collect()
}

fn sorted(mut cpus: Vec<usize>) -> Vec<usize> {
    cpus.sort_unstable();
    cpus.dedup();
    cpus
}
