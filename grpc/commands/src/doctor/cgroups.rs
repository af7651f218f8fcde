//! Checks whether cgroups limit actions. In version 2 that depends on how a node is started, so the
//! cgroup of this command says nothing about a service.

use client::doctor::findings::Findings;
use config::{CgroupMode, SandboxSettings};
use sandbox::EnforcedLimits;

const REMEDY: &str =
    "start the node from a systemd unit with Delegate=yes, or as root with writable cgroups";
const SERVICE_REMEDY: &str = "start the node from a systemd unit with Delegate=yes, such as the \
    packaged one, and repeat this check as root while it runs";

/// `running_node` is the pid of the node that uses the store.
pub(crate) fn check(
    findings: &mut Findings,
    settings: &SandboxSettings,
    running_node: Option<u32>,
) {
    if settings.cgroups == CgroupMode::Off {
        return check_by_opening(findings, settings);
    }
    if let Some(pid) = running_node
        && let Some(enforced) = sandbox::limits_of_running_node(pid)
    {
        let subject = format!("the running node, process {pid}");
        if enforced == EnforcedLimits::default() {
            let text = format!("{subject}, has no cgroups; its startup line `cgroups` says why");
            return findings.warning("cgroups", text, REMEDY);
        }
        return report_limits(findings, settings, enforced, &subject);
    }
    match sandbox::limits_of_new_node() {
        Some(Ok(enforced)) => report_limits(findings, settings, enforced, "a node started here"),
        Some(Err(error)) => {
            let text = format!(
                "unknown for a service; a node started from this shell would have none ({error})"
            );
            findings.warning("cgroups", text, SERVICE_REMEDY);
        }
        None => check_by_opening(findings, settings),
    }
}

fn report_limits(
    findings: &mut Findings,
    settings: &SandboxSettings,
    enforced: EnforcedLimits,
    subject: &str,
) {
    let text = format!("{} ({subject})", node::cgroups_summary(settings, enforced, ""));
    match enforced.by_name().iter().all(|(_, is_enforced)| *is_enforced) {
        true => findings.ok("cgroups", text),
        false => findings.warning("cgroups", text, REMEDY),
    }
}

/// Opens the cgroups as a node does.
fn check_by_opening(findings: &mut Findings, settings: &SandboxSettings) {
    match node::open_cgroups(settings) {
        Ok((None, text)) if settings.cgroups != CgroupMode::Off => {
            findings.warning("cgroups", text, REMEDY);
        }
        Ok((_, text)) => findings.ok("cgroups", text),
        Err(error) => findings.error("cgroups", format!("{error:#}"), REMEDY),
    }
}
