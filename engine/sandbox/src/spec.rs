//! The description of an action ([`SandboxSpec`]) and the report of its exit ([`ExitReport`]). Each
//! step validates the paths that it uses.

use std::path::{Path, PathBuf};

use nix::libc;
use serde::{Deserialize, Serialize};

use crate::{DEFAULT_HOME, EXEC_ROOT, INSIDE_ID, identity::USER_NAME};

/// getrusage(2) and stat(2) count in blocks of this many bytes on every disk.
pub(crate) const BLOCK_BYTES: u64 = 512;

/// Everything about one action. Nothing else decides what it sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// The exec root on the host, absolute. The action sees it at `exec_root_path` and may
    /// write to it. The action's user must have access to the directory that contains it, but not
    /// to that directory's parents. An action with an overlay sees that instead.
    pub exec_root: PathBuf,
    /// Absolute, with only normal segments, and not in /dev, /proc, /sys or [`EXEC_ROOT`]. Such a
    /// sandbox runs one action. `None`: [`EXEC_ROOT`], or `/` if the mode says so.
    pub exec_root_path: Option<PathBuf>,
    /// Relative to the exec root and already validated. Empty means the exec root itself.
    pub working_directory: String,
    /// The first one is the program. It is looked up as a shell does, relative to the working
    /// directory.
    pub arguments: Vec<String>,
    /// All variables of the action. PATH and HOME are added if they are missing.
    pub environment: Vec<(String, String)>,
    /// The action's user on the host. It must own nothing that outlives the action.
    pub uid: u32,
    /// The action's group on the host.
    pub gid: u32,
    /// A directory on the host whose entries become the action's root, read-only, except for
    /// entries that the sandbox has itself. The action gets a writable copy of its /run. None: the
    /// root contains only `mounts`.
    #[serde(skip)] // the init has it in its template
    pub image: Option<PathBuf>,
    /// The user as the action sees it.
    #[serde(skip)] // as `image`
    pub user: InsideUser,
    /// Toolchains, read-only, mounted in this order: a later one may lie inside an earlier one.
    #[serde(skip)] // as `image`
    pub mounts: Vec<HostMount>,
    /// Devices of the host that the action may use, absolute paths below /dev. It sees them at the
    /// same paths, beside the few that every action has.
    #[serde(skip)] // as `image`
    pub devices: Vec<PathBuf>,
    /// Whether the action uses the host's network.
    pub host_network: bool,
    /// How an action with containers reaches the host's network.
    pub relay: RelaySpec,
    /// What the action may use at most.
    pub limits: SandboxLimits,
    /// Free space of the exec root's disk that fallocate(2) must leave to other actions.
    pub disk_margin_bytes: u64,
    /// The CPUs on which the action starts. Empty: those of the spawner.
    pub cpus: Vec<usize>,
    /// How the sandbox differs from the default one.
    pub mode: SandboxMode,
    /// The only directories of the exec root in which the action may write, relative to it. None:
    /// it may write everywhere. Landlock enforces this, so [`SandboxMode::namespaces`] lifts it.
    pub writable_directories: Option<Vec<String>>,
}

/// The relay between the private network of an action with containers and the host's network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelaySpec {
    /// Whether the action runs without a network if the relay does not start.
    pub is_optional: bool,
    /// TCP ports of the action's loopback that lead to those of the host's.
    pub loopback_ports: Vec<u16>,
}

/// How a sandbox differs from the default one. Any combination is valid, except as stated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxMode {
    /// The exec root is `/`, and must have the directories [`crate::ROOT_MOUNT_POINTS`]. The action
    /// sees no toolchain, no image and no generated files.
    pub exec_root_is_root: bool,
    /// The action is user 0, with capabilities over its own files and processes.
    pub root_user: bool,
    /// The action may create namespaces, and mount file systems in them. It then has a complete,
    /// writable /proc and no Landlock rules for files: the kernel allows nested sandboxes only so.
    pub namespaces: bool,
    /// Root has 65,535 further IDs and its own network, and a container engine is started before
    /// the program. It needs `root_user`, `namespaces`, a node that is root, and
    /// [`crate::CONTAINER_SCRATCH`]. It excludes `exec_root_is_root` and an overlay.
    pub containers: bool,
    /// The action's [`crate::KEPT_DIRECTORIES`] are those in [`crate::KEPT_SCRATCH`], beside its
    /// exec root. It excludes `exec_root_is_root`, `namespaces` and an overlay.
    pub keeps_scratch: bool,
    /// The run gets a [`TimeReport`]. It needs `keeps_scratch`.
    pub watches_times: bool,
    /// If set, only calls of fallocate(2) above this length wait for a check of the free space.
    pub unchecked_allocation_bytes: Option<u64>,
}

impl SandboxMode {
    /// Whether the sandbox runs only one action, and shares no namespace with others.
    #[must_use]
    pub const fn is_single_use(self) -> bool {
        self.exec_root_is_root || self.root_user || self.namespaces || self.keeps_scratch
    }
}

/// The part of a spec that decides how the sandbox is built. Sandboxes with equal templates are
/// equal, so they can be built before their action is known.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SandboxTemplate {
    pub(crate) image: Option<PathBuf>,
    pub(crate) user: InsideUser,
    pub(crate) mounts: Vec<HostMount>,
    pub(crate) devices: Vec<PathBuf>,
    pub(crate) host_network: bool,
    pub(crate) tmp_bytes_max: u64,
    pub(crate) tmp_inodes_max: u64,
    /// The directory that contains the exec roots.
    pub(crate) exec_roots: PathBuf,
    pub(crate) mode: SandboxMode,
    pub(crate) exec_root_path: Option<PathBuf>,
    /// Whether the action runs as the node's own user.
    pub(crate) is_node_user: bool,
}

impl SandboxSpec {
    /// An action without a program, which sees nothing of the host. `user` and `group` are the
    /// host's.
    pub fn new(exec_root: PathBuf, user: u32, group: u32, limits: SandboxLimits) -> SandboxSpec {
        SandboxSpec {
            exec_root,
            exec_root_path: None,
            working_directory: String::new(),
            arguments: Vec::new(),
            environment: Vec::new(),
            uid: user,
            gid: group,
            image: None,
            user: InsideUser::default(),
            mounts: Vec::new(),
            devices: Vec::new(),
            host_network: false,
            relay: RelaySpec::default(),
            limits,
            disk_margin_bytes: 0,
            cpus: Vec::new(),
            mode: SandboxMode::default(),
            writable_directories: None,
        }
    }

    /// Where the action sees its exec root.
    #[must_use]
    pub fn visible_exec_root(&self) -> &Path {
        match self.mode.exec_root_is_root {
            true => Path::new("/"),
            false => self.exec_root_path.as_deref().unwrap_or(EXEC_ROOT.as_ref()),
        }
    }

    /// HOME if the command sets none. An exec root that is `/` lacks the usual directory.
    pub(crate) const fn default_home(&self) -> &'static str {
        if self.mode.exec_root_is_root { "/tmp" } else { DEFAULT_HOME }
    }

    /// None if the exec root has no absolute parent.
    pub(crate) fn template(&self) -> Option<SandboxTemplate> {
        let has_toolchain = !self.mode.exec_root_is_root;
        Some(SandboxTemplate {
            image: self.image.clone().filter(|_| has_toolchain),
            user: self.user.clone(),
            mounts: if has_toolchain { self.mounts.clone() } else { Vec::new() },
            devices: self.devices.clone(),
            host_network: self.host_network,
            tmp_bytes_max: self.limits.tmp_bytes_max,
            tmp_inodes_max: self.limits.tmp_inodes_max,
            exec_roots: self.exec_root.parent().filter(|parent| parent.is_absolute())?.to_owned(),
            mode: self.mode,
            exec_root_path: self.exec_root_path.clone(),
            is_node_user: self.uid == rustix::process::geteuid().as_raw(),
        })
    }
}

/// The user of an action inside its user namespace. It has no effect on what the action may do on
/// the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsideUser {
    /// Its name in /etc/passwd.
    pub name: String,
    /// Its user and group ID.
    pub ids: InsideIds,
    /// A directory of the image of which the action gets a writable copy. None: its home directory
    /// is [`DEFAULT_HOME`].
    pub home: Option<PathBuf>,
}

impl Default for InsideUser {
    fn default() -> InsideUser {
        InsideUser { name: USER_NAME.to_owned(), ids: InsideIds::default(), home: None }
    }
}

/// The only user and group that exist in a sandbox. The user is never root, which exists only in a
/// nested user namespace ([`SandboxMode::root_user`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsideIds {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl InsideIds {
    /// None for root, and for IDs that programs would read as negative numbers.
    #[must_use]
    pub fn new(uid: u32, gid: u32) -> Option<InsideIds> {
        (uid != 0 && i32::try_from(uid.max(gid)).is_ok()).then_some(InsideIds { uid, gid })
    }

    /// The user ID and the group ID.
    #[must_use]
    pub const fn get(self) -> (u32, u32) {
        (self.uid, self.gid)
    }
}

impl Default for InsideIds {
    fn default() -> InsideIds {
        InsideIds { uid: INSIDE_ID, gid: INSIDE_ID }
    }
}

/// A file or directory of the host that the action sees at the same path, read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostMount {
    /// An absolute path. A symlink is copied, not followed.
    pub source: PathBuf,
    /// Whether the source may be missing.
    pub optional: bool,
}

impl HostMount {
    /// A part of the toolchain, which actions see if the host has it.
    #[must_use]
    pub const fn of_toolchain(source: PathBuf) -> HostMount {
        HostMount { source, optional: true }
    }
}

/// Limits that are enforced without cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxLimits {
    /// Largest file in bytes, including stdout and stderr. A larger one leads to SIGXFSZ.
    pub file_bytes_max: u64,
    /// Open files of one process.
    pub open_files_max: u64,
    /// Processes and threads of the action, including its init.
    pub processes_max: u64,
    /// Bytes in /tmp, /var/tmp, /dev/shm and the home directory together.
    pub tmp_bytes_max: u64,
    /// Files in those directories together.
    pub tmp_inodes_max: u64,
}

/// The exit code of a program that SIGKILL has ended.
pub const KILLED_EXIT_CODE: i32 = 128 + libc::SIGKILL;

/// How an action exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitReport {
    /// The exit code, or 128 + the number of the signal.
    pub exit_code: i32,
    /// What its processes used.
    pub usage: ResourceUsage,
    /// Wall clock before the program started, in nanoseconds since 1970.
    pub started_unix_nanoseconds: u64,
    /// Wall clock after it had exited, in nanoseconds since 1970.
    pub ended_unix_nanoseconds: u64,
    /// Whether it has lacked space.
    pub space: SpaceReport,
    /// Meaningful only with [`SandboxMode::watches_times`].
    pub times: TimeReport,
}

/// How an action has given files another time than the current one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeReport {
    /// The first and the last of the modification times that it has set, in Unix seconds.
    pub set_times: Option<(i64, i64)>,
    /// Whether it may have set one in a call that the init could not read.
    pub has_unseen_call: bool,
}

/// What the init has seen of an action's space during a run and at its end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    /// A limit of the scratch directories that was reached.
    pub scratch_limit: Option<ScratchLimit>,
    /// Whether so little was left that one may have been reached between two measurements.
    pub was_scratch_nearly_full: bool,
    /// If fallocate(2) was refused, how many more free bytes the disk would have needed.
    pub lacked_disk_bytes: u64,
    /// Whether a signal has ended a call while it waited for the init's check. The program may have
    /// seen `EINTR`, which it would not get from a local disk.
    pub was_call_interrupted: bool,
}

/// A limit of the tmpfs behind /tmp, /var/tmp and /dev/shm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScratchLimit {
    /// Its size.
    Bytes,
    /// Its number of files and directories.
    Inodes,
}

/// What the processes of an action used, as in getrusage(2).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// CPU time outside the kernel.
    pub user_microseconds: u64,
    /// CPU time in the kernel.
    pub system_microseconds: u64,
    /// Peak resident memory of the largest process, in bytes.
    pub memory_bytes_max: u64,
    /// Bytes read from disks.
    pub read_bytes: u64,
    /// Bytes written to disks.
    pub written_bytes: u64,
    /// Page faults without disk access.
    pub minor_faults: u64,
    /// Page faults with disk access.
    pub major_faults: u64,
    /// How often a process waited.
    pub voluntary_switches: u64,
    /// How often the kernel gave the CPU to another process.
    pub involuntary_switches: u64,
}

impl ResourceUsage {
    /// Adds both up.
    pub(crate) fn merge(&self, other: &ResourceUsage) -> ResourceUsage {
        let memory = self.memory_bytes_max.max(other.memory_bytes_max);
        ResourceUsage {
            memory_bytes_max: memory,
            ..self.combine_counts(other, u64::saturating_add)
        }
    }

    /// What was used after `before`. The kernel reports only the peak of memory. If the peak has
    /// not grown, the memory of this action is unknown, and 0.
    pub(crate) fn difference_from(&self, before: &ResourceUsage) -> ResourceUsage {
        let is_new = self.memory_bytes_max > before.memory_bytes_max;
        let memory = if is_new { self.memory_bytes_max } else { 0 };
        ResourceUsage {
            memory_bytes_max: memory,
            ..self.combine_counts(before, u64::saturating_sub)
        }
    }

    fn combine_counts(&self, other: &ResourceUsage, of: impl Fn(u64, u64) -> u64) -> ResourceUsage {
        ResourceUsage {
            user_microseconds: of(self.user_microseconds, other.user_microseconds),
            system_microseconds: of(self.system_microseconds, other.system_microseconds),
            memory_bytes_max: of(self.memory_bytes_max, other.memory_bytes_max),
            read_bytes: of(self.read_bytes, other.read_bytes),
            written_bytes: of(self.written_bytes, other.written_bytes),
            minor_faults: of(self.minor_faults, other.minor_faults),
            major_faults: of(self.major_faults, other.major_faults),
            voluntary_switches: of(self.voluntary_switches, other.voluntary_switches),
            involuntary_switches: of(self.involuntary_switches, other.involuntary_switches),
        }
    }

    /// Converts the kernel's struct.
    pub(crate) fn from_rusage(used: &libc::rusage) -> ResourceUsage {
        let count = |value: i64| u64::try_from(value).unwrap_or(0);
        let micros = |time: libc::timeval| {
            count(time.tv_sec).saturating_mul(1_000_000).saturating_add(count(time.tv_usec))
        };
        ResourceUsage {
            user_microseconds: micros(used.ru_utime),
            system_microseconds: micros(used.ru_stime),
            memory_bytes_max: count(used.ru_maxrss).saturating_mul(1024),
            read_bytes: count(used.ru_inblock).saturating_mul(BLOCK_BYTES),
            written_bytes: count(used.ru_oublock).saturating_mul(BLOCK_BYTES),
            minor_faults: count(used.ru_minflt),
            major_faults: count(used.ru_majflt),
            voluntary_switches: count(used.ru_nvcsw),
            involuntary_switches: count(used.ru_nivcsw),
        }
    }
}
