//! Checks what sandboxes need: cgroups, Landlock, user namespaces. Then it runs a program in a
//! complete sandbox.

use crate::doctor::{cgroups, containers, disk::StoreDisk};
use client::doctor::findings::Findings;
use config::{ExecutionMode, NodeSettings};
use node::{
    check::{
        machine::{self, MachineProblem},
        sandbox::{LANDLOCK_FIX, check_action_users, explain_spawner_error},
    },
    startup_report::StartupReport,
};
use sandbox::{SpawnError, Spawner};
use std::{fs, path::Path};

/// Kernel settings that forbid user namespaces: file, forbidding value, and the remedy.
static NAMESPACE_SYSCTLS: [(&str, &str, &str); 3] = [
    ("/proc/sys/user/max_user_namespaces", "0", "user.max_user_namespaces = 65536"),
    ("/proc/sys/kernel/unprivileged_userns_clone", "0", "kernel.unprivileged_userns_clone = 1"),
    (
        "/proc/sys/kernel/apparmor_restrict_unprivileged_userns",
        "1",
        "kernel.apparmor_restrict_unprivileged_userns = 0",
    ),
];
const SHARING_FIX: &str = "keep the node's data on ext4, XFS or btrfs";
const OVERLAY_FIX: &str = "give the node CAP_SYS_ADMIN, and load the kernel module overlay";

/// Runs all checks; the complete sandbox needs a spawner and a directory.
pub(crate) fn check(
    findings: &mut Findings,
    settings: &NodeSettings,
    spawner: Option<Result<Spawner, SpawnError>>,
    disk: &StoreDisk,
) {
    if let Some(reason) = settings.execution_off_reason() {
        findings.ok("sandbox", format!("not needed: {reason}"));
        return;
    }
    cgroups::check(findings, &settings.sandbox, disk.running_node());
    if let Err(MachineProblem { what, remedy }) = check_action_users(&settings.sandbox) {
        findings.error("users", what, &remedy);
    }
    match machine::landlock_status() {
        Some(text) => findings.ok("landlock", text),
        None => {
            let what = "the kernel has no Landlock, or it is disabled";
            add_obstacle(findings, settings, "landlock", MachineProblem::new(what, LANDLOCK_FIX));
        }
    }
    match check_namespaces() {
        Ok(text) => findings.ok("namespaces", text),
        Err(problem) => add_obstacle(findings, settings, "namespaces", problem),
    }
    match (spawner, disk.sandbox_scratch()) {
        (Some(Ok(spawner)), Some(scratch)) => run_in_sandbox(findings, settings, &spawner, scratch),
        (Some(Err(error)), _) => {
            add_obstacle(findings, settings, "sandbox", explain_spawner_error(error));
        }
        // The reason is already reported, with the CPUs or the directory.
        (None, _) | (_, None) => {}
    }
}

/// Adds a problem that prevents execution. It is an error only if it also prevents the start.
fn add_obstacle(
    findings: &mut Findings,
    settings: &NodeSettings,
    topic: &'static str,
    MachineProblem { what, remedy }: MachineProblem,
) {
    let remedy = format!("{remedy}; or set execution.enabled: false");
    match settings.execution.enabled {
        ExecutionMode::Required => findings.error(topic, what, &remedy),
        _ => findings.warning(topic, format!("{what}, so the node is only a cache"), &remedy),
    }
}

fn check_namespaces() -> Result<String, MachineProblem> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let value_of = |path: &str| fs::read_to_string(path).ok();
    match (forbidding_sysctl(may_administer(&status), value_of), sandbox::user_namespaces_max()) {
        (Some((path, ..)), _) if !Path::new("/proc/self/ns/user").exists() => {
            let what = format!("the kernel has no user namespaces ({path})");
            Err(MachineProblem::new(what, "run a kernel with CONFIG_USER_NS"))
        }
        (Some((_, off, on)), _) => {
            let name = on.split(' ').next().unwrap_or_default();
            let what = format!("user namespaces are forbidden ({name} = {off})");
            let remedy = match rustix::process::geteuid().is_root() && *off == "1" {
                true => format!("give the node CAP_SYS_ADMIN, or set {on} (sysctl)"),
                false => format!("set {on} (sysctl)"),
            };
            Err(MachineProblem::new(what, remedy))
        }
        (None, Some(limit)) => Ok(format!("up to {limit} user namespaces")),
        (None, None) => Ok("no limit is known".to_owned()),
    }
}

/// The kernel setting that forbids user namespaces to a process. Only the first one applies to a
/// process with CAP_SYS_ADMIN, which root in a service or a container may lack.
fn forbidding_sysctl(
    has_sys_admin: bool,
    value_of: impl Fn(&str) -> Option<String>,
) -> Option<&'static (&'static str, &'static str, &'static str)> {
    let mut settings = NAMESPACE_SYSCTLS.iter().take(if has_sys_admin { 1 } else { usize::MAX });
    settings.find(|(path, off, _)| value_of(path).is_some_and(|text| text.trim() == *off))
}

/// Whether a process has CAP_SYS_ADMIN, by its /proc/PID/status.
fn may_administer(status: &str) -> bool {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    effective.is_some_and(|bits| bits & CAP_SYS_ADMIN != 0)
}

/// Runs a program as an action would run.
fn run_in_sandbox(
    findings: &mut Findings,
    settings: &NodeSettings,
    spawner: &Spawner,
    scratch: &Path,
) {
    let mut report = StartupReport::default();
    match node::probe_sandbox(&mut report, settings, spawner, scratch) {
        Ok(sharing) => {
            findings.ok("sandbox", report.value_of("sandbox"));
            match report.value_of("toolchain") {
                "" => {}
                text => findings.ok("toolchain", text),
            }
            if settings.sandbox.containers_on_request
                && check_action_users(&settings.sandbox).is_ok()
            {
                containers::check(findings, &settings.sandbox, spawner, scratch);
            }
            let text = report.value_of("inputs");
            match sharing {
                executor::InputSharing::Off if settings.execution.input_overlay => {
                    findings.warning("inputs", text, SHARING_FIX);
                }
                executor::InputSharing::Pool { .. } if rustix::process::geteuid().is_root() => {
                    findings.warning("inputs", text, OVERLAY_FIX);
                }
                _ => findings.ok("inputs", text),
            }
            if settings.execution.reuse_results {
                check_reuse(findings, settings, sharing, report.value_of("reuse"));
            }
        }
        Err(problem) => add_obstacle(findings, settings, "sandbox", problem),
    }
}

fn check_reuse(
    findings: &mut Findings,
    settings: &NodeSettings,
    sharing: executor::InputSharing,
    text: &str,
) {
    if !sharing.can_observe() {
        let fix = "run the node as root with execution.input_overlay and a store on ext4, XFS or \
            btrfs, or unset execution.reuse_results";
        return findings.warning("reuse", text, fix);
    }
    match executor::ToolchainScan::new(settings.sandbox.toolchain.clone()) {
        Ok(_) => findings.ok("reuse", text),
        Err(error) => findings.warning(
            "reuse",
            format!("only in images from registries: can't watch {error}"),
            "keep sandbox.toolchain on a local disk, and raise fs.inotify.max_user_watches",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ubuntu_forbids_namespaces_to_root_without_cap_sys_admin() {
        let ubuntu = |path: &str| match path {
            "/proc/sys/user/max_user_namespaces" => Some("31000\n".to_owned()),
            "/proc/sys/kernel/apparmor_restrict_unprivileged_userns" => Some("1\n".to_owned()),
            _ => None,
        };
        for (capabilities, forbidding) in [
            ("Name:\tringforge\nCapEff:\t000001ffffffffff\n", None),
            ("CapEff:\t00000000002000eb\n", None),
            (
                "CapEff:\t00000000000000eb\n",
                Some("kernel.apparmor_restrict_unprivileged_userns = 0"),
            ),
            ("", Some("kernel.apparmor_restrict_unprivileged_userns = 0")),
        ] {
            let found = forbidding_sysctl(may_administer(capabilities), ubuntu);
            assert_eq!(found.map(|(.., on)| *on), forbidding, "{capabilities}");
        }
        let none = |path: &str| path.ends_with("max_user_namespaces").then(|| "0".to_owned());
        assert!(forbidding_sysctl(true, none).is_some());
    }
}
