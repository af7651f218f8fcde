//! Clones the init of a sandbox into its namespaces and maps its user.
//!
//! Every init gets a new pid, mount and IPC namespace. The spawner keeps the namespaces that an
//! action cannot change for the next action of the same user: the user namespace and the UTS
//! namespace, in which an action has no rights, and the network namespace, if no socket is left in
//! it ([`crate::init::network::SocketCounts`]). The kept mount namespace is a template: each action
//! gets a copy of it from the kernel and adds its own mounts to the copy.

use std::{
    fs::File,
    io::Write,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::PathBuf,
    time::{Duration, Instant},
};

use nix::{
    libc,
    sched::{CloneFlags, setns},
    unistd::Pid,
};
use rustix::{
    fs::{Mode, OFlags},
    io::{DupFlags, Errno, dup3},
    process::{PidfdFlags, Signal},
};

use crate::{
    containers,
    init::{self, InitContext, RootSource, STACK_BYTES, network},
    messages::{self, InitCommand, SandboxKey},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    seccomp::SeccompFilters,
    security_layer::SecurityLayer,
    spec::InsideIds,
    sys::{self, CloneSide},
};

/// Out of 1000. The kernel adds this share of all memory to the memory of an action when it chooses
/// what to kill.
const OOM_SCORE: &str = "900";

/// Maximum age of a shared root when a new sandbox is built with it. That sandbox may then wait for
/// an action until its host mounts are too old.
const SHARED_ROOT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long the process of [`map_root_to`] lives if the spawner dies before it kills it.
const MAP_ROOT_TIME_MAX: Duration = Duration::from_secs(10);

/// What the spawner needs to clone a process that shares its memory and its descriptors.
pub(crate) struct CloneResources {
    stack: Vec<u8>,
    dev_null: OwnedFd,
    /// The descriptors that a new init inherits are placed here. Their numbers are low, so that the
    /// kernel copies a small table: the spawner holds many descriptors for each running action.
    command_socket: OwnedFd,
    cgroup: OwnedFd,
}

/// An init that was cloned.
pub(crate) struct InitProcess {
    pub(crate) pid: Pid,
    pub(crate) pidfd: OwnedFd,
    pub(crate) command_socket: OwnedFd,
    /// Keeps the mounts of the init alive after its end. None if the init left these mounts to
    /// others.
    pub(crate) mounts: Option<File>,
    /// The namespaces that the next action can use. None for a single-use sandbox, and without
    /// root, which alone may enter them again.
    pub(crate) kept: Option<KeptNamespaces>,
}

/// Namespaces that the spawner keeps from one action to the next. No process is in them.
pub(crate) struct KeptNamespaces {
    user: File,
    uts: File,
    /// None if the action uses the host's network.
    network: Option<File>,
    gid: u32,
    inside: InsideIds,
    shared_root: Option<SharedRoot>,
}

/// Mounts that no action can change. They are complete once the init that built them has exited
/// with 0, and nobody uses them before.
struct SharedRoot {
    mounts: File,
    template: Vec<u8>,
    built_at: Instant,
    /// When it is too old for a new sandbox.
    expires_at: Instant,
}

/// What is needed to clone an init.
pub(crate) struct InitBuilder<'a> {
    pub(crate) key: &'a SandboxKey,
    pub(crate) filter: &'a SeccompFilters,
    pub(crate) spawner_pidfd: BorrowedFd<'a>,
    pub(crate) space_claims: BorrowedFd<'a>,
    /// Until when an action may use the init's mounts of the host.
    pub(crate) good_until: Instant,
    /// The cgroup (version 2) into which the init is cloned.
    pub(crate) cgroup: Option<BorrowedFd<'a>>,
    pub(crate) is_awaited: bool,
}

impl CloneResources {
    /// Call it before the first action: the descriptors must have low numbers.
    pub(crate) fn new() -> std::io::Result<CloneResources> {
        let open_null =
            || rustix::fs::open("/dev/null", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let (command_socket, cgroup, dev_null) = (open_null()?, open_null()?, open_null()?);
        Ok(CloneResources { stack: vec![0; STACK_BYTES], dev_null, command_socket, cgroup })
    }

    fn place_descriptors(
        &mut self,
        command_socket: BorrowedFd<'_>,
        cgroup: Option<BorrowedFd<'_>>,
    ) -> rustix::io::Result<()> {
        dup3(command_socket, &mut self.command_socket, DupFlags::CLOEXEC)?;
        cgroup.map_or(Ok(()), |cgroup| dup3(cgroup, &mut self.cgroup, DupFlags::CLOEXEC))
    }

    /// Otherwise the init's socket would stay open after the init's end.
    fn clear_descriptors(&mut self) -> rustix::io::Result<()> {
        dup3(&self.dev_null, &mut self.command_socket, DupFlags::CLOEXEC)?;
        dup3(&self.dev_null, &mut self.cgroup, DupFlags::CLOEXEC)
    }
}

impl KeptNamespaces {
    /// Opens the namespaces of an init that was just cloned.
    fn open(pid: Pid, key: &SandboxKey) -> Result<KeptNamespaces, StepFailure> {
        let open =
            |kind: &str| File::open(process_file(pid, kind)).at(SandboxStep::CloneNamespaces);
        let network =
            if network::uses_host_network(key.network) { None } else { Some(open("ns/net")?) };
        let (user, uts) = (open("ns/user")?, open("ns/uts")?);
        Ok(KeptNamespaces {
            user,
            uts,
            network,
            gid: key.gid,
            inside: key.inside,
            shared_root: Some(SharedRoot::open(pid, key)?),
        })
    }

    /// Whether another action of the same user can use these namespaces.
    pub(crate) fn matches(&self, key: &SandboxKey) -> bool {
        self.gid == key.gid
            && self.inside == key.inside
            && self.network.is_none() == network::uses_host_network(key.network)
    }

    /// Removes the shared root if it is too old.
    pub(crate) fn take_expired_root(&mut self, now: Instant) -> Option<File> {
        self.shared_root.take_if(|root| root.expires_at <= now).map(|root| root.mounts)
    }

    /// Removes the shared root if it was built from another template.
    pub(crate) fn take_mismatched_root(&mut self, key: &SandboxKey) -> Option<File> {
        self.shared_root.take_if(|root| root.template != key.template).map(|root| root.mounts)
    }

    /// When the shared root was built.
    pub(crate) fn root_built_at(&self) -> Option<Instant> {
        self.shared_root.as_ref().map(|root| root.built_at)
    }

    /// When the shared root is too old for a new sandbox.
    pub(crate) fn root_expires_at(&self) -> Option<Instant> {
        self.shared_root.as_ref().map(|root| root.expires_at)
    }

    /// Moves this process into the namespaces.
    fn enter(&self) -> nix::Result<()> {
        // First: it gives the rights that the next calls need.
        setns(&self.user, CloneFlags::CLONE_NEWUSER)?;
        setns(&self.uts, CloneFlags::CLONE_NEWUTS)?;
        if let Some(network) = &self.network {
            setns(network, CloneFlags::CLONE_NEWNET)?;
        }
        let root = self.shared_root.as_ref();
        root.map_or(Ok(()), |root| setns(&root.mounts, CloneFlags::CLONE_NEWNS))
    }
}

impl SharedRoot {
    /// Opens the mount namespace of an init that was just cloned and will build its root there.
    fn open(pid: Pid, key: &SandboxKey) -> Result<SharedRoot, StepFailure> {
        let built_at = Instant::now();
        Ok(SharedRoot {
            mounts: open_mount_namespace(pid)?,
            template: key.template.clone(),
            built_at,
            expires_at: built_at + key.limit(SHARED_ROOT_TIME_MAX),
        })
    }
}

impl InitBuilder<'_> {
    /// Clones an init. It waits for [`InitCommand::UserMapped`] before it does anything.
    pub(crate) fn clone_init(
        &self,
        kept: Option<KeptNamespaces>,
        resources: &mut CloneResources,
    ) -> Result<InitProcess, StepFailure> {
        let (own_end, init_end) = messages::socket_pair().at(SandboxStep::CloneNamespaces)?;
        let Some(mut kept) = kept else {
            let is_shared = rustix::process::geteuid().is_root() && !self.key.is_single_use;
            let root = if is_shared { RootSource::BuildShared } else { RootSource::BuildPrivate };
            let (pid, pidfd, command_socket) =
                self.clone_with_new_namespaces(own_end, init_end, root)?;
            // If this fails, the socket closes, and the init ends.
            map_user(pid, self.key)?;
            let (kept, mounts) = match root {
                RootSource::BuildShared => (Some(KeptNamespaces::open(pid, self.key)?), None),
                _ => (None, Some(open_mount_namespace(pid)?)),
            };
            return Ok(InitProcess { pid, pidfd, command_socket, mounts, kept });
        };
        let (pid, pidfd, command_socket) =
            self.clone_into_kept_namespaces(&kept, resources, (own_end, init_end))?;
        let mounts = match &kept.shared_root {
            Some(_) => Some(open_mount_namespace(pid)?),
            None => {
                kept.shared_root = Some(SharedRoot::open(pid, self.key)?);
                None
            }
        };
        Ok(InitProcess { pid, pidfd, command_socket, mounts, kept: Some(kept) })
    }

    fn clone_with_new_namespaces(
        &self,
        own_end: OwnedFd,
        init_end: OwnedFd,
        root: RootSource,
    ) -> Result<ClonedInit, StepFailure> {
        let network =
            if network::uses_host_network(self.key.network) { 0 } else { libc::CLONE_NEWNET };
        let reusable = libc::CLONE_NEWUSER | libc::CLONE_NEWUTS | network;
        match sys::clone_process(private_namespaces() | reusable as u64, self.cgroup)
            .at(SandboxStep::CloneNamespaces)?
        {
            CloneSide::Parent { pid, pidfd } => Ok((pid, pidfd, own_end)),
            CloneSide::Child => {
                // Otherwise the socket would stay open after the spawner's end.
                drop(own_end);
                self.run_init(init_end.as_fd(), root)
            }
        }
    }

    /// Clones an init inside kept namespaces. New namespaces belong to the user namespace of the
    /// process that makes them, and a process cannot return from a user namespace. So a short-lived
    /// process enters the namespaces, clones the init as a child of the spawner, and ends.
    fn clone_into_kept_namespaces(
        &self,
        namespaces: &KeptNamespaces,
        resources: &mut CloneResources,
        (own_end, init_end): (OwnedFd, OwnedFd),
    ) -> Result<ClonedInit, StepFailure> {
        let root = if namespaces.shared_root.is_some() {
            RootSource::UseShared
        } else {
            RootSource::BuildShared
        };
        resources
            .place_descriptors(init_end.as_fd(), self.cgroup)
            .at(SandboxStep::CloneNamespaces)?;
        drop(init_end);
        let CloneResources { stack, command_socket, cgroup, .. } = resources;
        let (command_socket, cgroup) =
            (command_socket.as_fd(), self.cgroup.map(|_| cgroup.as_fd()));
        // The result if that process is killed before it clones the init.
        let mut cloned = Err(Errno::CHILD.into());
        let vforked = sys::vfork_sharing_descriptors(stack, || {
            let needed = [command_socket, self.spawner_pidfd, self.space_claims];
            let needed: Vec<_> = needed.into_iter().chain(cgroup).collect();
            let entered = namespaces.enter().map_err(std::io::Error::from);
            let unshared = entered.and_then(|()| init::unshare_descriptors_except(&needed));
            cloned = unshared.and_then(|()| sys::clone_sibling(private_namespaces(), cgroup));
            // From here on the init has its own memory and descriptors.
            if matches!(cloned, Ok(None)) {
                self.run_init(command_socket, root)
            }
        });
        resources.clear_descriptors().at(SandboxStep::CloneNamespaces)?;
        vforked.at(SandboxStep::CloneNamespaces)?;
        let pid = cloned.at(SandboxStep::CloneNamespaces)?;
        let pid = pid.ok_or(Errno::CHILD).at(SandboxStep::CloneNamespaces)?;
        let init_pid = rustix::process::Pid::from_raw(pid.as_raw()).ok_or(Errno::SRCH);
        // The spawner has not reaped the init yet, so the pid cannot belong to another process.
        let pidfd = rustix::process::pidfd_open(
            init_pid.at(SandboxStep::CloneNamespaces)?,
            PidfdFlags::empty(),
        );
        let pidfd = pidfd.at(SandboxStep::CloneNamespaces)?;
        write_process_file(pid, "oom_score_adj", OOM_SCORE)?;
        Ok((pid, pidfd, own_end))
    }

    fn run_init(&self, command_socket: BorrowedFd<'_>, root: RootSource) -> ! {
        init::run(&InitContext {
            command_socket,
            spawner_pidfd: self.spawner_pidfd,
            space_claims: init::space_claims::SpaceClaims(self.space_claims),
            filter: self.filter,
            template: &self.key.template,
            good_until: self.good_until,
            is_awaited: self.is_awaited,
            cgroup: self.key.cgroup,
            root,
        })
    }
}

impl InitProcess {
    /// Lets the init build its sandbox.
    pub(crate) fn allow_build(&self) -> Result<(), StepFailure> {
        messages::send(self.command_socket.as_fd(), &InitCommand::UserMapped, &[])
            .at(SandboxStep::CloneNamespaces)
    }
}

fn open_mount_namespace(pid: Pid) -> Result<File, StepFailure> {
    File::open(process_file(pid, "ns/mnt")).at(SandboxStep::CloneNamespaces)
}

/// The init's pid and pidfd, and the spawner's end of its command socket.
type ClonedInit = (Pid, OwnedFd, OwnedFd);

/// Namespaces that every action gets new.
fn private_namespaces() -> u64 {
    let ipc = if SecurityLayer::Ipc.holds() { libc::CLONE_NEWIPC } else { 0 };
    (libc::CLONE_NEWNS | libc::CLONE_NEWPID | ipc) as u64
}

/// Maps one user and one group, and for containers a range of further ones.
/// The owner of the store does not exist in the sandbox.
fn map_user(pid: Pid, key: &SandboxKey) -> Result<(), StepFailure> {
    if key.has_containers {
        // Containers set their groups. The spawner has none that they could drop.
        let (inside, range) = (key.inside, containers::id_map(key.uid));
        write_process_file(pid, "uid_map", &format!("{} {} 1\n{range}", inside.uid, key.uid))?;
        write_process_file(pid, "gid_map", &format!("{} {} 1\n{range}", inside.gid, key.gid))?;
    } else {
        write_id_maps(pid, key.inside, (key.uid, key.gid))?;
    }
    // When memory runs out, the kernel kills actions first, whatever score the node has.
    write_process_file(pid, "oom_score_adj", OOM_SCORE)
}

/// Gives a user namespace in which root is the host's user `uid`. A mount with it shows root's
/// files as those of that user.
pub(crate) fn map_root_to(uid: u32) -> Result<File, StepFailure> {
    const STEP: SandboxStep = SandboxStep::CloneNamespaces;
    match sys::clone_process(libc::CLONE_NEWUSER as u64, None).at(STEP)? {
        CloneSide::Parent { pid, pidfd } => {
            let namespace = write_id_maps(pid, InsideIds { uid: 0, gid: 0 }, (uid, uid))
                .and_then(|()| File::open(process_file(pid, "ns/user")).at(STEP));
            // The namespace lives on with its file. The spawner reaps the process like any other.
            rustix::process::pidfd_send_signal(&pidfd, Signal::KILL).at(STEP)?;
            namespace
        }
        CloneSide::Child => {
            std::thread::sleep(MAP_ROOT_TIME_MAX);
            sys::exit_now(1)
        }
    }
}

/// Maps the user and the group `inside` of a process's user namespace to a user and a group of the
/// host.
fn write_id_maps(pid: Pid, inside: InsideIds, (uid, gid): (u32, u32)) -> Result<(), StepFailure> {
    // An unprivileged node may write gid_map only after this. It also keeps the action from
    // dropping a group that a file's mode shuts out.
    write_process_file(pid, "setgroups", "deny")?;
    write_process_file(pid, "uid_map", &format!("{} {uid} 1", inside.uid))?;
    write_process_file(pid, "gid_map", &format!("{} {gid} 1", inside.gid))
}

fn write_process_file(pid: Pid, file: &str, text: &str) -> Result<(), StepFailure> {
    let path = process_file(pid, file);
    let written =
        File::options().write(true).open(&path).and_then(|mut f| f.write_all(text.as_bytes()));
    written.at_path(SandboxStep::MapUser, &path)
}

fn process_file(pid: Pid, file: &str) -> PathBuf {
    format!("/proc/{pid}/{file}").into()
}
