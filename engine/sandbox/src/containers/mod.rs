//! Lets an action run a container engine ([`SandboxMode::containers`](crate::SandboxMode)).
//!
//! 1. The spawner maps a range of further IDs into the sandbox's user namespace ([`id_map`]).
//! 2. The init mounts directories of the disk where the engine keeps its files, and creates a user
//!    namespace with the action's user as root, followed by the range ([`Containers::prepare`]).
//! 3. The action's process enters that namespace, and creates a network, mounts and a view of its
//!    cgroup that root may configure ([`Containers::enter`]).
//! 4. It starts the engine, and then executes the action's program ([`start_engine`]).
//!
//! All containers are in the sandbox's pid namespace and cgroup, so they end with it.

use std::{
    fs::{self, File},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::{PermissionsExt, chown},
    },
    path::Path,
};

use nix::{
    libc,
    sched::{CloneFlags, setns, unshare},
    sys::wait::{WaitStatus, waitpid},
    unistd::Pid,
};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    mount::{MountAttrFlags, MountFlags},
    process::{DumpableBehavior, Signal, dumpable_behavior, set_dumpable_behavior},
};

use crate::{
    EXEC_ROOT,
    action::exec::{ExecArguments, exec_first_candidate},
    init::{mount_point::create_mount_point, mounts, network, proc},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::InsideIds,
    sys::{self, CloneSide},
};

/// The directory beside the exec root that holds the engine's files. It must belong to the
/// action's user.
pub const CONTAINER_SCRATCH: &str = "scratch";

/// The IDs of one sandbox, including root, for which the action's own user stands.
const RANGE_IDS: u32 = 1 << 16;
/// Neither useradd nor systemd assigns the IDs from here up to 2^31.
const HOST_IDS_FIRST: u32 = 0x7000_0000;
/// Ranges on the host. The users of a node's slots are consecutive, and fewer.
const RANGES: u32 = 4096;
/// Where the range begins in the sandbox's user namespace: above all [`InsideIds`].
const SANDBOX_IDS_FIRST: u32 = 1 << 31;

/// Where Docker writes, and the name of each in [`CONTAINER_SCRATCH`].
const ENGINE_DIRECTORIES: [(&str, &str); 4] =
    [("/run", "run"), ("/var/run", "run"), ("/var/lib/docker", "data"), ("/etc/docker", "etc")];

const START_ENGINE: &str = include_str!("start_engine.sh");

/// The line of an ID map that gives a sandbox the range of its host user.
pub(crate) fn id_map(host_uid: u32) -> String {
    let first = HOST_IDS_FIRST + host_uid % RANGES * RANGE_IDS + 1;
    format!("{SANDBOX_IDS_FIRST} {first} {}", RANGE_IDS - 1)
}

/// A detached /sys of the sandbox's network. The kernel allows it only while a complete one is
/// visible, and the same holds for those of the containers. Its files belong to the host's root.
pub(crate) fn create_detached_sys() -> Result<OwnedFd, StepFailure> {
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    // It must be read-only if the node's own is.
    mounts::create_filesystem("sysfs", &[], attributes)
        .or_else(|_| {
            mounts::create_filesystem("sysfs", &[], attributes | MountAttrFlags::MOUNT_ATTR_RDONLY)
        })
        .at_path(SandboxStep::PlaceMounts, "/sys".as_ref())
}

/// What the action's process needs to become root of its containers.
pub(crate) struct Containers {
    user_namespace: File,
}

impl Containers {
    /// Call it while the init has all its capabilities, and sees the parent of its exec root.
    pub(crate) fn prepare(proc: &OwnedFd, ids: InsideIds) -> Result<Self, StepFailure> {
        for (target, name) in ENGINE_DIRECTORIES {
            let (source, target) =
                (Path::new(EXEC_ROOT).join(CONTAINER_SCRATCH).join(name), Path::new(target));
            let bind = || {
                match rustix::fs::mkdir(&source, Mode::from_raw_mode(0o755)) {
                    Ok(()) | Err(Errno::EXIST) => create_mount_point(target)?,
                    Err(error) => return Err(error.into()),
                }
                std::io::Result::Ok(rustix::mount::mount_bind(&source, target)?)
            };
            bind().at_path(SandboxStep::PlaceMounts, target)?;
        }
        const STEP: SandboxStep = SandboxStep::MapUser;
        // Only a dumpable process owns its files in /proc. No program runs in the sandbox yet.
        let previous = dumpable_behavior().at(STEP)?;
        set_dumpable_behavior(DumpableBehavior::Dumpable).at(STEP)?;
        let cloned = sys::clone_process(libc::CLONE_NEWUSER as u64, None);
        let CloneSide::Parent { pid, pidfd } = cloned.at(STEP)? else {
            loop {
                std::thread::park();
            }
        };
        set_dumpable_behavior(previous).at(STEP)?;
        let user_namespace = map_range(proc, pid, ids).at(STEP);
        // The namespace lives on with its file.
        rustix::process::pidfd_send_signal(&pidfd, Signal::KILL).at(STEP)?;
        waitpid(pid, None).at(STEP)?;
        Ok(Self { user_namespace: user_namespace? })
    }

    /// Makes this process root of the range of IDs, in namespaces that root owns. The mounts of the
    /// sandbox are locked in them.
    pub(crate) fn enter(&self) -> Result<(), StepFailure> {
        setns(&self.user_namespace, CloneFlags::CLONE_NEWUSER).at(SandboxStep::BecomeUser)?;
        let owned = CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWCGROUP;
        unshare(owned).at(SandboxStep::CloneNamespaces)?;
        network::set_up_network(false)?;
        // On a host with version 1 this cgroup has no controllers, and root may not change it.
        for (kind, path) in [("sysfs", "/sys"), ("cgroup2", mounts::CGROUP)] {
            let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
            mounts::mount_filesystem(kind, path, flags, "")
                .or_else(|_| mounts::mount_filesystem(kind, path, flags | MountFlags::RDONLY, ""))
                .at_path(SandboxStep::PlaceMounts, path.as_ref())?;
        }
        Ok(())
    }
}

/// Maps root and the range into the user namespace of a process, and opens that.
fn map_range(proc: &OwnedFd, pid: Pid, ids: InsideIds) -> rustix::io::Result<File> {
    for (file, root) in [("uid_map", ids.uid), ("gid_map", ids.gid)] {
        let map = format!("0 {root} 1\n1 {SANDBOX_IDS_FIRST} {}", RANGE_IDS - 1);
        proc::write_file(proc.as_fd(), format!("{pid}/{file}").as_ref(), &map)?;
    }
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    rustix::fs::openat(proc, format!("{pid}/ns/user"), flags, Mode::empty()).map(File::from)
}

/// Starts the engine, and waits until it serves. If it does not, standard error has the cause.
pub(crate) fn start_engine(environment: &[(String, String)]) -> Result<(), StepFailure> {
    const STEP: SandboxStep = SandboxStep::Fork;
    let path = environment.iter().filter(|(name, _)| name == "PATH").cloned().collect::<Vec<_>>();
    let command = ExecArguments::new(&["/bin/sh", "-c", START_ENGINE].map(str::to_owned), &path)?;
    let Some(script) = sys::fork().at(STEP)? else {
        drop(exec_first_candidate(&command));
        sys::exit_now(1)
    };
    match waitpid(script, None).at(STEP)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        _ => Err(StepFailure::invalid(SandboxStep::StartEngine, "")),
    }
}

/// Creates a cgroup of version 2 that the group `gid` may manage, apart from its limits. Root stays
/// the owner, because the spawner has no capability to write to the files of another user.
pub(crate) fn delegate_cgroup(directory: &Path, gid: u32) -> std::io::Result<()> {
    fs::create_dir(directory)?;
    let files = ["cgroup.procs", "cgroup.threads", "cgroup.subtree_control"];
    for (name, mode) in files.map(|name| (name, 0o664)).into_iter().chain([(".", 0o775)]) {
        chown(directory.join(name), None, Some(gid))?;
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}
