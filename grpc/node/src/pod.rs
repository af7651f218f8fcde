//! Finds out what the pod of the Helm chart has got from Kubernetes, for `ringforge doctor`.

use crate::execution::Execution;
use executor::InputSharing;
use proto::node::PodFacts;
use runtime::{cpu_placement::CpuPlacement, executor::IoBackend};
use std::fs;

/// The chart sets it to the number of CPUs of a Guaranteed pod, and to 0 for any other.
const CPUS_VARIABLE: &str = "POD_GUARANTEED_CPUS";

/// `None` outside of the chart.
pub(crate) fn pod_facts(
    io_backend: IoBackend,
    execution: &Execution,
    placement: &CpuPlacement,
) -> Option<PodFacts> {
    let (_, guaranteed) = config::environment().find(|(name, _)| name == CPUS_VARIABLE)?;
    let guaranteed: usize = guaranteed.parse().unwrap_or(0);
    let allowed = placement.topology.0.len();
    let staging = match execution {
        Execution::Unavailable(_) => "",
        Execution::Available(parts) => match parts.0.input_sharing {
            InputSharing::Overlays(_) => "overlay",
            InputSharing::Pool { .. } => "pooled copies",
            InputSharing::Off => "new copies",
        },
    };
    Some(PodFacts {
        has_io_uring: io_backend != IoBackend::Epoll,
        staging: staging.to_owned(),
        cpus: u32::try_from(allowed).unwrap_or(u32::MAX),
        // The static policy always keeps a CPU for other pods. Without it, a pod may use all.
        has_exclusive_cpus: allowed == guaranteed && allowed < machine_cpus(),
        is_guaranteed: guaranteed > 0,
    })
}

fn machine_cpus() -> usize {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count()
}
