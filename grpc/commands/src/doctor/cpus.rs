//! Checks the CPUs: which this process may use, their placement, their quota and steal time.

use base::digest;
use client::doctor::findings::Findings;
use config::NodeSettings;
use std::fs;

/// Steal time from which on there is a warning, in percent since the machine started.
const STEAL_PERCENT_MAX: u64 = 5;

pub(crate) fn check(findings: &mut Findings, settings: &NodeSettings) {
    let remedy = "use auto, or list only CPUs that taskset, the container's cpuset and the \
        service's CPUAffinity allow";
    match node::plan_placement(settings) {
        Ok(placement) => {
            let allowed = placement.topology.0.len();
            let summary = node::check::machine::placement_summary(&placement);
            findings.ok("cpus", format!("{allowed} available; {summary}"));
            if let Some(quota) = placement.quota {
                let text = format!("{allowed} CPUs, but a quota of {quota}, which slots follow");
                let remedy = "for low latency, pin the container to its CPUs (a static CPU policy)";
                findings.warning("quota", text, remedy);
            }
        }
        Err(error) => findings.error("cpus", error.to_string(), remedy),
    }
    check_steal(findings);
    check_sha256(findings);
}

/// Every uploaded byte is hashed.
fn check_sha256(findings: &mut Findings) {
    if digest::has_instructions() {
        findings.ok("hashing", "the CPU has SHA-256 instructions");
    } else {
        let remedy = "expect at most 250 MB/s per upload instead of over 1,000; Intel servers have \
            these instructions since Ice Lake, AMD since Zen";
        findings.warning("hashing", "the CPU has no SHA-256 instructions", remedy);
    }
}

/// Steal time: CPU time that the hypervisor gave to other machines.
fn check_steal(findings: &mut Findings) {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let Some(percent) = steal_percent(&stat) else { return };
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let is_virtual = info.lines().any(|line| {
        line.starts_with("flags") && line.split_whitespace().any(|flag| flag == "hypervisor")
    });
    let kind = if is_virtual { "virtual machine" } else { "probably not a virtual machine" };
    let text = format!("{kind}; {percent} % steal time");
    if percent >= STEAL_PERCENT_MAX {
        let remedy = "expect occasional latency spikes; dedicated CPUs avoid them";
        findings.warning("steal", text, remedy);
    } else {
        findings.ok("steal", text);
    }
}

/// The eighth number of the first line of `/proc/stat`, in percent of all times there.
fn steal_percent(stat: &str) -> Option<u64> {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let times: Vec<u64> = line.split_whitespace().map_while(|time| time.parse().ok()).collect();
    let total: u64 = times.iter().take(8).sum();
    times.get(7)?.saturating_mul(100).checked_div(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_kernel_says_of_time_is_read() {
        for (stat, expect) in [
            ("cpu  50 0 20 20 0 0 0 10 0 0\ncpu0 1 1 1 1 1 1 1 1", Some(10)),
            ("cpu  0 0 0 0 0 0 0 0 0 0", None),
            ("cpu  1 1", None),
            ("", None),
        ] {
            assert_eq!(steal_percent(stat), expect, "{stat}");
        }
    }
}
