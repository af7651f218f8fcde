//! The additional steps of a sandbox that is not in the default [`SandboxMode`], or has its exec
//! root at another path. They cannot be undone, so such a sandbox has its own namespaces and runs
//! one action.
//!
//! 1. While it has all its capabilities, the init configures the kernel for the sandbox's
//!    namespaces ([`SingleUseSandbox::prepare`]).
//! 2. When the action arrives, the init mounts its exec root as usual, and then unmounts what the
//!    exec root covers: the exec roots of other actions, and the top of the overlay
//!    ([`SingleUseSandbox::isolate_exec_root`]). If the exec root becomes `/`, the init unmounts
//!    the whole previous root.
//! 3. Only then does the init install the sandbox's seccomp filter.
//!
//! The action never has a capability in the sandbox's user namespace, which owns all these mounts.
//! In a mount namespace that the action creates, the kernel locks them: they can be neither
//! unmounted nor made writable (mount_namespaces(7)).

use std::{
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Mode, OFlags},
    mount::{MoveMountFlags, UnmountFlags},
};

use crate::{
    EXEC_ROOT, ROOT_MOUNT_POINTS,
    action::root_user::RootUser,
    containers::Containers,
    init::{mount_point::create_mount_point, mounts, network, proc},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::{SandboxMode, SandboxTemplate},
};

/// Namespaces of each kind that one action may have. They also count toward the limits of the
/// node's user, which all sandboxes share.
const NAMESPACES_MAX: u32 = 256;

/// The kinds of namespaces as /proc/sys/user names them.
const NAMESPACE_KINDS: [&str; 8] = ["cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts"];

/// What the init keeps for the only action of its sandbox.
pub(crate) struct SingleUseSandbox {
    pub(crate) mode: SandboxMode,
    /// Where the exec root is mounted, unless it becomes `/`.
    exec_root: PathBuf,
    /// None unless the action runs as root without containers.
    pub(crate) root_user: Option<RootUser>,
    pub(crate) containers: Option<Containers>,
}

impl SingleUseSandbox {
    /// None for the default mode. A complete /proc must be visible.
    pub(crate) fn prepare(template: &SandboxTemplate) -> Result<Option<Self>, StepFailure> {
        let mode = template.mode;
        if !mode.is_single_use() && template.exec_root_path.is_none() {
            return Ok(None);
        }
        let exec_root = template.exec_root_path.clone().unwrap_or_else(|| EXEC_ROOT.into());
        create_mount_point(&exec_root).at_path(SandboxStep::PlaceMounts, &exec_root)?;
        let proc = proc::create_detached_proc()?;
        let set = |name: &str, value: u32| {
            let path = Path::new("sys").join(name);
            proc::write_file(proc.as_fd(), &path, &value.to_string())
                .at_path(SandboxStep::Limits, &path)
        };
        for kind in NAMESPACE_KINDS.into_iter().filter(|_| mode.namespaces) {
            // With a cgroup namespace an action can mount its cgroup, and as the cgroup's owner it
            // could lift its limits. The init needs one such namespace itself.
            let limit = if kind == "cgroup" && template.is_node_user { 1 } else { NAMESPACES_MAX };
            set(&format!("user/max_{kind}_namespaces"), limit)?;
        }
        if mode.root_user && !network::uses_host_network(template.host_network) {
            // Programs expect root to bind any port, but it has no capability in this network.
            set("net/ipv4/ip_unprivileged_port_start", 0)?;
        }
        let ids = template.user.ids;
        let containers = mode.containers.then(|| Containers::prepare(&proc, ids)).transpose()?;
        let root_user = (mode.root_user && !mode.containers).then(|| RootUser::new(proc, ids));
        Ok(Some(Self { mode, exec_root, root_user, containers }))
    }

    /// Leaves the action's exec root, which is mounted, as the only mount of the store's disk.
    pub(crate) fn isolate_exec_root(&self, has_overlay: bool) -> Result<(), StepFailure> {
        const STEP: SandboxStep = SandboxStep::MountExecRoot;
        let exec_root = mounts::clone_directory_mount(EXEC_ROOT.as_ref(), 0)?;
        if self.mode.exec_root_is_root {
            return switch_to_exec_root(&exec_root);
        }
        // The exec root, the overlay, and the directory of all exec roots.
        for _ in 0..2 + usize::from(has_overlay) {
            rustix::mount::unmount(EXEC_ROOT, UnmountFlags::DETACH).at(STEP)?;
        }
        mounts::attach_mount(exec_root.as_fd(), &self.exec_root).at(STEP)
    }
}

/// Makes the exec root `/`, and moves [`ROOT_MOUNT_POINTS`] into it. Nothing is created there, so
/// outputs contain nothing of the sandbox.
fn switch_to_exec_root(exec_root: &OwnedFd) -> Result<(), StepFailure> {
    const STEP: SandboxStep = SandboxStep::MountExecRoot;
    let mut moved = Vec::new();
    for name in ROOT_MOUNT_POINTS {
        let path = Path::new("/").join(name);
        moved.push((mounts::clone_mount(&path).at_path(STEP, &path)?, path));
    }
    mounts::switch_root(exec_root)?;
    for (mount, path) in moved {
        // The client chooses what is at this path, so a symlink must not be followed.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mount_point = rustix::fs::open(&path, flags, Mode::empty()).at_path(STEP, &path)?;
        let flags =
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        rustix::mount::move_mount(&mount, "", &mount_point, "", flags).at_path(STEP, &path)?;
    }
    Ok(())
}
