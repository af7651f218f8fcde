//! Runs a program in a sandbox at start, and explains a failure by the step that failed.

use crate::{
    check::{io_backend::has_seccomp_filter, machine::MachineProblem},
    startup_report::StartupReport,
};
use config::{ActionUserMode, ImageRoot, NodeSettings, SandboxSettings};
use executor::InputSharing;
use rustix::io::Errno;
use sandbox::{HostMount, HostUser, ProbeError, SandboxStep, SpawnError, Spawner, StepFailure};
use std::{os::unix::fs::MetadataExt, path::Path};

pub const LANDLOCK_FIX: &str = "run Linux 6.1 or later with landlock in the boot option \
    lsm=, and allow the landlock_* system calls in a container's seccomp profile";
const NAMESPACES_FIX: &str = "allow user namespaces (sysctl user.max_user_namespaces, \
    kernel.apparmor_restrict_unprivileged_userns = 0; with CAP_SYS_ADMIN the second is not needed)";
const CONTAINER_FIX: &str = "this process has a seccomp filter: allow namespaces and mounts in the \
    container's seccomp and AppArmor profiles (the chart's access: userns, or --privileged)";

/// Refuses `sandbox.users: required` without root, whatever `execution.enabled` is.
pub fn check_action_users(settings: &SandboxSettings) -> Result<(), MachineProblem> {
    if settings.containers_on_request && !is_root_of_the_machine() {
        return Err(MachineProblem::new(
            "containers in actions need a range of user IDs, which only the machine's root can map",
            "run the node as root outside of a user namespace, or unset \
             sandbox.containers_on_request",
        ));
    }
    if rustix::process::geteuid().is_root() || settings.users == ActionUserMode::Auto {
        return Ok(());
    }
    Err(MachineProblem::new(
        "each action needs a separate user, which requires root",
        "run the node as root, or set sandbox.users: auto to run actions as the node's user",
    ))
}

fn is_root_of_the_machine() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    rustix::process::geteuid().is_root() && map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Runs `true` in a full sandbox, as an action would run. Returns how actions can share
/// their inputs.
///
/// # Errors
/// No action can run on this machine.
pub fn probe_sandbox(
    report: &mut StartupReport,
    node: &NodeSettings,
    spawner: &Spawner,
    scratch: &Path,
) -> Result<InputSharing, MachineProblem> {
    let settings = &node.sandbox;
    let mounts = settings.toolchain.iter().cloned().map(HostMount::of_toolchain).collect();
    let user = rustix::process::geteuid();
    let (uid, gid, summary) = match user.is_root() {
        true => (
            settings.uid_first,
            settings.uid_first,
            "all isolation layers are active; actions run as another user",
        ),
        false => {
            let group = rustix::process::getegid().as_raw();
            (user.as_raw(), group, "weaker than as root: actions run as the node's own user")
        }
    };
    match sandbox::probe_sandbox(spawner, scratch, uid, gid, mounts) {
        Ok(()) => {}
        // The lookup of the program is the last step, so the sandbox is complete.
        Err(ProbeError::NotFound) if offers_images(settings) => report.add(
            "toolchain",
            "has no programs: actions need the platform property container-image",
        ),
        Err(error) => return Err(explain(error, settings, scratch)),
    }
    report.add("sandbox", summary);
    let (sharing, text) = choose_input_sharing(node, spawner, scratch, HostUser { uid, gid });
    report.add("inputs", text);
    if node.execution.reuse_results {
        let text = match sharing {
            _ if sharing.can_observe() => "results are reused if only unread inputs have changed",
            InputSharing::Overlays(_) => "off: this kernel does not reveal lookups on an overlay",
            _ => "off: runs can be observed only on an overlay",
        };
        report.add("reuse", text);
    }
    Ok(sharing)
}

/// The best that the machine and the configuration allow, and its description.
fn choose_input_sharing(
    node: &NodeSettings,
    spawner: &Spawner,
    scratch: &Path,
    user: HostUser,
) -> (InputSharing, String) {
    let off = |why: &str| {
        (InputSharing::Off, format!("inputs are copied for each action: no overlay ({why})"))
    };
    if !node.execution.input_overlay {
        return off("execution.input_overlay is false");
    }
    match sandbox::probe_overlay(spawner, scratch, user) {
        Ok(support) => {
            let text = "inputs are shared; an overlay captures changes";
            (InputSharing::Overlays(support), text.to_owned())
        }
        Err(error) if executor::can_pool_inputs(scratch) => {
            let has_one_user = node.sandbox.users == ActionUserMode::Auto;
            let users = if has_one_user { ", and all actions have one user" } else { "" };
            let text = format!("inputs are pooled copies{users}: no overlay ({error})");
            (InputSharing::Pool { has_one_user }, text)
        }
        Err(error) => off(&error.to_string()),
    }
}

/// Whether actions can get their programs from elsewhere than the toolchain.
fn offers_images(settings: &SandboxSettings) -> bool {
    let mut roots = settings.images.iter().map(|(_, root)| root);
    !settings.image_registries.is_empty() || roots.any(|root| *root != ImageRoot::Toolchain)
}

/// Explains why the spawner of sandboxes did not start.
pub fn explain_spawner_error(error: SpawnError) -> MachineProblem {
    let fix = "let the node start another process (TasksMax=, ulimit -u), and give a root node \
        CAP_SETUID, CAP_SETGID and additional user IDs, or run it as an ordinary user";
    cannot_sandbox(error, fix)
}

fn cannot_sandbox(cause: impl Into<anyhow::Error>, fix: impl Into<String>) -> MachineProblem {
    MachineProblem::new(format!("actions can't be sandboxed here ({:#})", cause.into()), fix)
}

fn explain(error: ProbeError, settings: &SandboxSettings, scratch: &Path) -> MachineProblem {
    match error {
        ProbeError::NotFound => MachineProblem::new(
            "actions find no programs (`true` was not found in sandbox.toolchain)",
            "list the directories of programs and libraries in sandbox.toolchain, such as /usr, \
             /bin, /lib and /lib64, or container images in sandbox.images or \
             sandbox.image_registries",
        ),
        ProbeError::Step(failure) | ProbeError::Spawn(SpawnError::Refused(failure)) => {
            explain_step(failure, settings, scratch)
        }
        ProbeError::Spawn(error) => explain_spawner_error(error),
        ProbeError::Scratch(error) => {
            let fix = match Errno::from_io_error(&error) {
                Some(Errno::INVAL | Errno::PERM) => action_user_fix(settings),
                _ => format!("make {} writable, on a disk with free space", scratch.display()),
            };
            cannot_sandbox(ProbeError::Scratch(error), fix)
        }
        ProbeError::Program(_) => {
            cannot_sandbox(error, "check that `true` from sandbox.toolchain runs on this machine")
        }
    }
}

fn explain_step(
    failure: StepFailure,
    settings: &SandboxSettings,
    scratch: &Path,
) -> MachineProblem {
    let errno = Errno::from_raw_os_error(failure.errno);
    if let (SandboxStep::OpenSources, Errno::ACCESS, Some(closed)) =
        (failure.step, errno, closed_ancestor(scratch))
    {
        let directory = closed.display();
        return MachineProblem::new(
            format!(
                "actions can't reach the data directory, because only its owner may enter \
                 {directory} ({failure})"
            ),
            format!(
                "let other users enter it (chmod o+x {directory}), or use another data directory \
                 (store.directory, --data)"
            ),
        );
    }
    let is_root = rustix::process::geteuid().is_root();
    let fix = match (failure.step, errno) {
        (SandboxStep::Landlock, _) => LANDLOCK_FIX.to_owned(),
        (SandboxStep::Seccomp, _) => {
            "run a kernel with CONFIG_SECCOMP_FILTER, and allow the seccomp system call".to_owned()
        }
        (SandboxStep::Proc, Errno::PERM | Errno::ACCESS) => {
            "unmask /proc for the node (Docker's --security-opt systempaths=unconfined, the \
             chart's access: userns, no ProtectProc= or ProtectKernel…= in a systemd unit)"
                .to_owned()
        }
        (SandboxStep::MapUser, Errno::PERM | Errno::INVAL) if is_root => action_user_fix(settings),
        (_, Errno::AGAIN | Errno::NOMEM) => {
            "raise the node's limits on processes and memory (TasksMax=, ulimit -u)".to_owned()
        }
        (_, Errno::PERM | Errno::ACCESS | Errno::NOSYS) if has_seccomp_filter() => {
            format!("{CONTAINER_FIX}, and {NAMESPACES_FIX}")
        }
        // Ubuntu allows a user namespace, and then refuses each privileged step in it.
        (SandboxStep::CloneNamespaces, _) | (_, Errno::PERM | Errno::ACCESS) => {
            NAMESPACES_FIX.to_owned()
        }
        _ => "run Linux 6.1 or later, and check the machine with `ringforge doctor`".to_owned(),
    };
    cannot_sandbox(failure, fix)
}

/// For a root that may not act for the users of actions, as in a rootless container.
fn action_user_fix(settings: &SandboxSettings) -> String {
    format!(
        "set sandbox.uid_first, now {}, to a user id in /proc/self/uid_map, and give the node \
         CAP_CHOWN, CAP_SETUID and CAP_SETGID",
        settings.uid_first
    )
}

/// The first directory above this one that only its owner may pass, unless that is root. In a
/// sandbox not even root may pass a directory of another user.
fn closed_ancestor(directory: &Path) -> Option<&Path> {
    const OTHERS_PASS: u32 = 0o001;
    let own = rustix::process::geteuid().as_raw();
    let is_closed = |ancestor: &&Path| {
        let metadata = ancestor.metadata();
        metadata.is_ok_and(|metadata| metadata.uid() != own && metadata.mode() & OTHERS_PASS == 0)
    };
    directory.ancestors().find(is_closed)
}
