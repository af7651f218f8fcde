//! The cgroups of a node: up to two for each worker slot.
//!
//! The actions of a slot use its cgroup one after the other: to create a cgroup costs more than to
//! join one, and the kernel keeps a removed cgroup as long as a page that was read in it.
//!
//! ```text
//! OWN/node             version 2: the node and its wrappers, since a parent may hold no process
//! OWN/ringforge-PID    locked while its node lives
//!        /slot-N       the action of a slot, if it has limits; or a persistent worker
//!        /unlimited-N  the action of a slot, if it has none, and the sandbox for the next one
//!        /engine-N     one action with containers; in version 2 it manages `delegated` below
//! ```

pub(crate) mod cleanup;
pub(crate) mod delegation;
pub(crate) mod mountinfo;
pub(crate) mod own_memory;
pub(crate) mod slot;

pub use crate::cgroup::{
    delegation::{limits_of_new_node, limits_of_running_node},
    own_memory::{OomKillCounter, own_memory_limit},
    slot::SlotCgroup,
};

use std::{
    fmt, fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use nix::libc;
use rustix::fs::{FlockOperation, Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::{cgroup::mountinfo::Controller, sys};

/// Prefix of a node's directory.
const NODE_PREFIX: &str = "ringforge-";

/// Attempts to create a directory. Another node that starts may remove a new directory before it is
/// locked, and this process may already have several.
const ATTEMPTS_MAX: u32 = 100;

/// What an action may use at most, enforced by cgroups. 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupLimits {
    /// Bytes of memory, including /tmp and the page cache. The action gets no swap.
    pub memory_bytes: u64,
    /// Processes and threads, including the init of the sandbox.
    pub processes: u64,
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
}

impl CgroupLimits {
    /// Whether there is no limit at all.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        *self == CgroupLimits::default()
    }

    fn limit_of(&self, controller: Controller) -> u64 {
        match controller {
            Controller::Memory => self.memory_bytes,
            Controller::Pids => self.processes,
            Controller::Cpu => self.cpu_millis,
        }
    }
}

/// Which [`CgroupLimits`] this machine can enforce.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EnforcedLimits {
    /// Version of cgroups; 0 if there are none.
    pub version: u8,
    /// Memory.
    pub memory: bool,
    /// Processes.
    pub processes: bool,
    /// CPUs.
    pub cpu: bool,
}

impl EnforcedLimits {
    fn of(version: u8, controllers: &[Controller]) -> EnforcedLimits {
        EnforcedLimits {
            version,
            memory: controllers.contains(&Controller::Memory),
            processes: controllers.contains(&Controller::Pids),
            cpu: controllers.contains(&Controller::Cpu),
        }
    }

    /// The name of each limit, and whether it is enforced.
    #[must_use]
    pub const fn by_name(&self) -> [(&'static str, bool); 3] {
        [("memory", self.memory), ("processes", self.processes), ("cpus", self.cpu)]
    }

    /// Whether `limits` has a limit that cannot be enforced.
    #[must_use]
    pub fn lacks_any(&self, limits: &CgroupLimits) -> bool {
        (limits.memory_bytes > 0 && !self.memory)
            || (limits.processes > 0 && !self.processes)
            || (limits.cpu_millis > 0 && !self.cpu)
    }
}

impl fmt::Display for EnforcedLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let enforced =
            self.by_name().into_iter().filter(|(_, enforced)| *enforced).map(|(name, _)| name);
        let enforced: Vec<_> = enforced.collect();
        if enforced.is_empty() {
            return f.write_str("none");
        }
        write!(f, "v{}, limits for {}", self.version, enforced.join(", "))
    }
}

/// What the cgroup measured for one action.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupUsage {
    /// Peak memory, less what was charged before the action began; 0 if unknown.
    pub memory_bytes_max: u64,
    /// Processes that the kernel killed for lack of memory.
    pub oom_kills: u64,
    /// Whether they were killed because of the action's own limit, not because the machine ran out
    /// of memory.
    pub out_of_memory: bool,
    /// Forks that the kernel refused because of the limit.
    pub forks_refused: u64,
    /// Time in which the action was ready to run but had used up its quota.
    pub throttled_microseconds: u64,
}

/// The memory of a cgroup that the kernel can't reclaim without swap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupMemory {
    /// Heaps and stacks.
    pub anonymous_bytes: u64,
    /// Shared memory, and files in a tmpfs.
    pub shared_bytes: u64,
}

/// Why actions have no cgroups on this machine.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// No controller can be reached.
    #[error("no cgroup of this process has a controller for memory, pids or cpu")]
    Absent,
    /// Version 2: other processes are in the node's cgroup, and the node may not move them.
    #[error(
        "the cgroup {} is not delegated and also holds process {process}; start the node with \
         `systemd-run --scope -p Delegate=yes`, or from a unit with Delegate=yes",
        path.display()
    )]
    Shared {
        /// The cgroup.
        path: PathBuf,
        /// The pid and name of one such process.
        process: String,
    },
    /// A file or directory could not be used.
    #[error("{}: {source}", path.display())]
    Denied {
        /// Its path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// The cgroups of a node.
#[derive(Debug)]
pub struct NodeCgroups {
    version: u8,
    hierarchies: Vec<HierarchyCgroup>,
}

/// The node's cgroup in one hierarchy.
#[derive(Debug)]
struct HierarchyCgroup {
    path: PathBuf,
    controllers: Vec<Controller>,
    _lock: OwnedFd,
}

impl NodeCgroups {
    /// Finds this process's cgroups, removes what dead nodes left there, and creates a directory
    /// for this node. In version 2 this process may move into a leaf (`delegation.rs`), so call
    /// this before it starts other processes.
    ///
    /// # Errors
    /// If there is no cgroup, or this process may not create one below it.
    pub fn open() -> Result<NodeCgroups, CgroupError> {
        let [own_cgroups, mounts] = ["/proc/self/cgroup", "/proc/self/mountinfo"].map(read);
        let (own_cgroups, mounts) = (own_cgroups?, mounts?);
        let v1 = mountinfo::find_v1(&own_cgroups, &mounts);
        if let Some(directory) = mountinfo::find_v2(&own_cgroups, &mounts) {
            let directory = delegation::parent_for(&directory);
            let available = read(directory.join("cgroup.controllers"));
            let available = available.map(|list| Controller::parse_list(&list)).unwrap_or_default();
            if !available.is_empty() {
                return NodeCgroups::open_unified(directory);
            }
        }
        if v1.is_empty() {
            return Err(CgroupError::Absent);
        }
        let hierarchies = v1
            .iter()
            .map(|(controller, parent)| HierarchyCgroup::create(parent, vec![*controller]));
        let cgroups =
            NodeCgroups { version: 1, hierarchies: hierarchies.collect::<Result<_, _>>()? };
        cgroups.set_cpu_weight();
        Ok(cgroups)
    }

    /// As [`NodeCgroups::open`], below one cgroup of version 2.
    ///
    /// # Errors
    /// As [`NodeCgroups::open`].
    #[doc(hidden)]
    pub fn open_unified(own_cgroup: &Path) -> Result<NodeCgroups, CgroupError> {
        let controllers = Controller::parse_list(&read(own_cgroup.join("cgroup.controllers"))?);
        delegation::enable_controllers(own_cgroup, &controllers)?;
        let hierarchy = HierarchyCgroup::create(own_cgroup, controllers.clone())?;
        write(&hierarchy.path.join("cgroup.subtree_control"), &subtree_control(&controllers))?;
        let cgroups = NodeCgroups { version: 2, hierarchies: vec![hierarchy] };
        cgroups.set_cpu_weight();
        Ok(cgroups)
    }

    /// Gives all actions together the CPU weight of one process on each CPU. By default they would
    /// have the weight of a single process.
    fn set_cpu_weight(&self) {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let (file, weight) = match self.version {
            1 => ("cpu.shares", cpus.saturating_mul(1024).min(262_144)),
            _ => ("cpu.weight", unified_cpu_weight(cpus)),
        };
        for hierarchy in self
            .hierarchies
            .iter()
            .filter(|hierarchy| hierarchy.controllers.contains(&Controller::Cpu))
        {
            // If the kernel refuses, the weight stays as the host set it.
            let _ = fs::write(hierarchy.path.join(file), weight.to_string());
        }
    }

    /// Gives the node the CPU weight of one process on each of `cpus` CPUs. In version 2 all its
    /// threads share one weight; in version 1 each has its own. With `before_actions`, actions get
    /// a tenth of their weight.
    pub fn set_node_cpu_weight(&self, cpus: usize, before_actions: bool) {
        let parent = self.directories().next().and_then(Path::parent);
        if let (Some(parent), 2) = (parent, self.version) {
            let file = parent.join(delegation::NODE_LEAF).join("cpu.weight");
            // A node in the root cgroup has no leaf, and needs no weight.
            if fs::write(file, unified_cpu_weight(cpus).to_string()).is_ok() && before_actions {
                let all = std::thread::available_parallelism().map_or(1, usize::from);
                let weight = (unified_cpu_weight(all) / 10).to_string();
                self.directories().for_each(|own| drop(fs::write(own.join("cpu.weight"), &weight)));
            }
        }
    }

    /// The limits that these cgroups can enforce.
    #[must_use]
    pub fn enforced(&self) -> EnforcedLimits {
        let controllers = self.hierarchies.iter().flat_map(|hierarchy| &hierarchy.controllers);
        EnforcedLimits::of(self.version, &controllers.copied().collect::<Vec<_>>())
    }

    /// The node's directory in each hierarchy.
    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        self.hierarchies.iter().map(|hierarchy| &*hierarchy.path)
    }

    /// Creates the cgroup of a slot. There can be only one at a time for each number.
    ///
    /// # Errors
    /// As mkdir(2), open(2).
    pub fn create_slot(&self, number: usize) -> io::Result<SlotCgroup> {
        self.create_cgroup(&format!("slot-{number}"), false)
    }

    /// Creates the cgroup for a slot's actions without limits, which is there to measure them. It
    /// also holds the sandbox that is built ahead, and gathers page cache, so it gets no limits.
    ///
    /// # Errors
    /// As mkdir(2), open(2).
    pub fn create_unlimited_slot(&self, number: usize) -> io::Result<SlotCgroup> {
        self.create_cgroup(&format!("unlimited-{number}"), true)
    }

    /// Creates the cgroup for one action with containers, whose group on the host is `gid`.
    ///
    /// # Errors
    /// As mkdir(2), open(2), chown(2).
    pub fn create_for_containers(&self, number: usize, gid: u32) -> io::Result<SlotCgroup> {
        let mut cgroup = self.create_cgroup(&format!("engine-{number}"), false)?;
        cgroup.delegate_to(gid)?;
        Ok(cgroup)
    }

    fn create_cgroup(&self, name: &str, builds_ahead: bool) -> io::Result<SlotCgroup> {
        let hierarchies =
            self.hierarchies.iter().map(|hierarchy| (&*hierarchy.path, &*hierarchy.controllers));
        SlotCgroup::create(hierarchies, name, self.version, builds_ahead)
    }
}

impl Drop for NodeCgroups {
    fn drop(&mut self) {
        for hierarchy in &self.hierarchies {
            // The next start of a node removes what is left.
            let _ = cleanup::remove_tree(&hierarchy.path);
        }
    }
}

impl HierarchyCgroup {
    fn create(parent: &Path, controllers: Vec<Controller>) -> Result<HierarchyCgroup, CgroupError> {
        cleanup::remove_dead_nodes(parent);
        let failure = |source| CgroupError::Denied { path: parent.to_owned(), source };
        for attempt in 0..ATTEMPTS_MAX {
            let name = format!("{NODE_PREFIX}{}-{attempt}", std::process::id());
            let path = parent.join(name);
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                outcome => outcome.map_err(failure)?,
            }
            match lock_directory(&path) {
                // Another node removed the directory before it was locked.
                Ok(lock) if path.exists() => {
                    return Ok(HierarchyCgroup { path, controllers, _lock: lock });
                }
                Ok(_) | Err(_) => {}
            }
        }
        Err(failure(io::ErrorKind::ResourceBusy.into()))
    }
}

/// The `cpu.weight` of one process on each of `cpus` CPUs, as far as the kernel's maximum allows.
fn unified_cpu_weight(cpus: usize) -> usize {
    cpus.saturating_mul(100).min(10_000)
}

/// Locks a directory for this process. Fails if another process has locked it.
fn lock_directory(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(path, flags, Mode::empty())?;
    rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive)?;
    Ok(directory)
}

/// Moves this process into its action's cgroup, unless it was cloned into it, and makes that cgroup
/// the visible root of all cgroups. `secret` is for the seccomp filter of a finished sandbox.
pub(crate) fn enter_cgroup(join_files: &[OwnedFd], secret: u64) -> io::Result<()> {
    for file in join_files {
        // For a thread that moves itself the kernel stops no other thread.
        rustix::io::write(file, b"0")?;
    }
    sys::unshare(libc::CLONE_NEWCGROUP, secret)
}

fn subtree_control(controllers: &[Controller]) -> String {
    let names: Vec<_> = controllers.iter().map(|one| format!("+{}", one.name())).collect();
    names.join(" ")
}

fn read(path: impl AsRef<Path>) -> Result<String, CgroupError> {
    let path = path.as_ref();
    let denied = |source| CgroupError::Denied { path: path.to_owned(), source };
    fs::read_to_string(path).map_err(denied)
}

fn write(path: &Path, text: &str) -> Result<(), CgroupError> {
    if text.is_empty() {
        return Ok(());
    }
    let denied = |source| CgroupError::Denied { path: path.to_owned(), source };
    fs::write(path, text).map_err(denied)
}
