//! Lets an action run a container engine ([`SandboxMode::containers`](crate::SandboxMode)).
//!
//! 1. The spawner maps a range of further IDs into the sandbox's user namespace ([`id_map`]).
//! 2. The init mounts directories of the disk where the engine keeps its files, and creates a user
//!    namespace with the action's user as root, followed by the range ([`Containers::prepare`]).
//! 3. The action's process enters that namespace, and creates mounts and a view of its cgroup that
//!    root may configure ([`Containers::enter`]).
//! 4. Once all its restrictions apply, it enters a private network (`network.rs`) and starts the
//!    engine ([`start_engine`]). Then it executes the action's program.
//!
//! All containers are in the sandbox's pid namespace and cgroup, so they end with it.

pub(crate) mod network;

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
    init::{mount_point::create_mount_point, mounts, proc},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::{InsideIds, SandboxSpec},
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

const HELPER_STACK_BYTES: usize = 256 << 10;

const START_ENGINE: &str = include_str!("start_engine.sh");
const RUNC_WRAPPER: &str = include_str!("runc.sh");

/// The line of an ID map that gives a sandbox the range of its host user.
pub(crate) fn id_map(host_uid: u32) -> String {
    let first = HOST_IDS_FIRST + host_uid % RANGES * RANGE_IDS + 1;
    format!("{SANDBOX_IDS_FIRST} {first} {}", RANGE_IDS - 1)
}

/// A detached /sys. The kernel allows it only while a complete one is visible, and the same holds
/// for those of the containers. Its files belong to the host's root.
pub(crate) fn create_detached_sys(host_network: bool) -> Result<OwnedFd, StepFailure> {
    const STEP: SandboxStep = SandboxStep::PlaceMounts;
    if !host_network {
        return create_sys_of_network();
    }
    // Only the owner of a network may mount its /sys, so a helper does it in an empty one.
    let mut mount = Err(StepFailure::invalid(STEP, "/sys"));
    let helper = sys::vfork_sharing_descriptors(&mut vec![0; HELPER_STACK_BYTES], || {
        mount = unshare(CloneFlags::CLONE_NEWNET).at(STEP).and_then(|()| create_sys_of_network());
    });
    waitpid(helper.at(STEP)?, None).at(STEP)?;
    mount
}

fn create_sys_of_network() -> Result<OwnedFd, StepFailure> {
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
            // Older versions of BuildKit fail where nosuid and nodev are locked. Neither protects
            // anything here: the action can't create devices, and has no_new_privs. This fails if
            // the host's mount has these flags.
            let _ = rustix::mount::mount_remount(target, MountFlags::BIND, "");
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
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWCGROUP;
        unshare(owned).at(SandboxStep::CloneNamespaces)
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
pub(crate) fn start_engine(spec: &SandboxSpec) -> Result<(), StepFailure> {
    fs::create_dir("/run/engine").at(SandboxStep::PlaceMounts)?;
    network::enter(spec)?;
    // On a host with version 1 this cgroup has no controllers, and root may not change it.
    for (kind, path) in [("sysfs", "/sys"), ("cgroup2", mounts::CGROUP)] {
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mounts::mount_filesystem(kind, path, flags, "")
            .or_else(|_| mounts::mount_filesystem(kind, path, flags | MountFlags::RDONLY, ""))
            .at_path(SandboxStep::PlaceMounts, path.as_ref())?;
    }
    run_script(START_ENGINE, &[RUNC_WRAPPER], spec)
}

/// Of the action's variables, the script gets only `PATH` and the proxies, for pulls.
fn run_script(script: &str, arguments: &[&str], spec: &SandboxSpec) -> Result<(), StepFailure> {
    let mut environment = spec.environment.clone();
    environment.retain(|(name, _)| name == "PATH" || name.to_uppercase().ends_with("_PROXY"));
    let words = ["/bin/sh", "-c", script, "sh"].into_iter().chain(arguments.iter().copied());
    let words: Vec<_> = words.map(str::to_owned).collect();
    let command = ExecArguments::new(&words, &environment, spec.default_home())?;
    run_in_child(SandboxStep::StartEngine, || exec_first_candidate(&command).map(drop))
}

/// Fails at `step` unless the child succeeds.
fn run_in_child(
    step: SandboxStep,
    work: impl FnOnce() -> Result<(), StepFailure>,
) -> Result<(), StepFailure> {
    let Some(child) = sys::fork().at(SandboxStep::Fork)? else {
        sys::exit_now(work().is_err().into())
    };
    match waitpid(child, None).at(SandboxStep::Fork)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        _ => Err(StepFailure::invalid(step, "")),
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
