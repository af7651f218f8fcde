//! The cgroup of one worker slot. It is given limits before an action, and measures what the action
//! used. The init of the sandbox joins it by itself.
//!
//! Memory that an action leaves behind, such as files in /tmp or shared memory segments, stays
//! charged to its cgroup until the kernel has torn down the sandbox. The next action does not wait
//! for that: it gets a new cgroup.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, Write},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::FileExt,
    },
    path::{Path, PathBuf},
};

use rustix::fs::{Mode, OFlags};

use crate::{
    cgroup::{
        CgroupLimits, CgroupMemory, CgroupUsage, cleanup, mountinfo::Controller, subtree_control,
    },
    containers,
    messages::CgroupJoin,
};

/// Period of a CPU quota in microseconds: the kernel's default.
const PERIOD_MICROSECONDS: u64 = 100_000;

/// The smallest quota that the kernel accepts, in microseconds.
const QUOTA_MICROSECONDS_MIN: u64 = 1000;

/// Largest file of counters that is read, in bytes.
const COUNTS_BYTES_MAX: u64 = 64 << 10;

/// The kernel charges memory in batches, so the peak of an action that was killed at its limit can
/// be this much below the limit.
const LIMIT_MARGIN_BYTES_MAX: u64 = 4 << 20;

/// Unreclaimable memory that a cgroup may hold before an action, which covers an idle sandbox. It
/// is also limited to the action's memory limit divided by [`LEFTOVER_DIVISOR`].
const LEFTOVER_BYTES_MAX: u64 = 3 << 20;
const LEFTOVER_DIVISOR: u64 = 16;

/// CPU weights as version 2 writes them: the default, the maximum, and the weight of each reserved
/// thousandth of a CPU. A reserved CPU so outweighs 50 actions that reserved none.
const WEIGHT_DEFAULT: u64 = 100;
const WEIGHT_MAX: u64 = 10_000;
const WEIGHT_PER_CPU_MILLI: u64 = 5;

/// The default weight as version 1 writes it.
const SHARES_DEFAULT: u64 = 1024;

/// Larger than the files that count kills for lack of memory.
const EVENTS_BYTES_MAX: usize = 512;

/// Limits of the cgroups that an action with containers may create.
const DELEGATED_DEPTH_MAX: &str = "12";
const DELEGATED_CGROUPS_MAX: &str = "1024";

/// The cgroup of a slot in each hierarchy. Dropping it removes the cgroup.
#[derive(Debug)]
pub struct SlotCgroup {
    version: u8,
    /// The inode of its directory, which identifies it.
    inode: u64,
    hierarchies: Vec<SlotHierarchy>,
    /// Whether a sandbox for the next action may wait in it.
    builds_ahead: bool,
    /// The limits that the kernel enforces now.
    limits: CgroupLimits,
    cpu_weight: u64,
    /// Whether the last [`SlotCgroup::set_limits`] failed, so that the kernel's state is unknown.
    is_broken: bool,
    /// The counters as they were before the action. The kernel never resets them.
    counters_before: CgroupCounters,
}

/// The slot's cgroup in one hierarchy.
#[derive(Debug)]
struct SlotHierarchy {
    path: PathBuf,
    directory: OwnedFd,
    controllers: Vec<Controller>,
    /// How a process joins: by `tasks` in version 1, by the directory in version 2.
    join_file: OwnedFd,
    /// Version 2 keeps a separate peak for each open descriptor that has reset it.
    peak_file: Option<File>,
    /// Counts kills for lack of memory. It stays open, because every action reads it.
    events_file: Option<File>,
    /// The count in that file.
    kills_name: &'static str,
}

/// What the kernel has counted since the cgroup was created.
#[derive(Debug, Clone, Copy, Default)]
struct CgroupCounters {
    memory_bytes: u64,
    oom: u64,
    oom_kills: u64,
    forks_refused: u64,
    throttled_microseconds: u64,
}

impl SlotCgroup {
    pub(crate) fn create<'a>(
        hierarchies: impl Iterator<Item = (&'a Path, &'a [Controller])>,
        name: &str,
        version: u8,
        builds_ahead: bool,
    ) -> io::Result<SlotCgroup> {
        let create_one = |(directory, controllers): (&Path, &[Controller])| {
            SlotHierarchy::create(directory.join(name), controllers, version)
        };
        let hierarchies = hierarchies.map(create_one).collect::<io::Result<Vec<_>>>()?;
        Ok(SlotCgroup {
            version,
            inode: first_inode(&hierarchies)?,
            hierarchies,
            builds_ahead,
            limits: CgroupLimits::default(),
            cpu_weight: WEIGHT_DEFAULT,
            is_broken: false,
            counters_before: CgroupCounters::default(),
        })
    }

    /// In version 2, lets the sandbox join a child that the group `gid` may manage. The limits stay
    /// in this cgroup, out of its reach. Such a cgroup serves one action.
    pub(crate) fn delegate_to(&mut self, gid: u32) -> io::Result<()> {
        let ([hierarchy], 2) = (&mut *self.hierarchies, self.version) else { return Ok(()) };
        hierarchy.write("cgroup.max.depth", DELEGATED_DEPTH_MAX)?;
        hierarchy.write("cgroup.max.descendants", DELEGATED_CGROUPS_MAX)?;
        hierarchy.write("cgroup.subtree_control", &subtree_control(&hierarchy.controllers))?;
        let delegated = hierarchy.path.join("delegated");
        containers::delegate_cgroup(&delegated, gid)?;
        hierarchy.join_file = File::open(delegated)?.into();
        // A container that is killed at a limit of its own is no failure of the action.
        hierarchy.events_file =
            open(&hierarchy.directory, "memory.events.local", OFlags::RDONLY).ok();
        hierarchy.kills_name = "oom_group_kill";
        Ok(())
    }

    /// Sets the limits of the next action. No process may be in the cgroup but the idle sandbox of
    /// the last action. That sandbox is killed if the cgroup has to be replaced.
    ///
    /// # Errors
    /// If the kernel refuses a limit or a new cgroup.
    pub fn set_limits(&mut self, limits: &CgroupLimits) -> io::Result<()> {
        let was_broken = std::mem::replace(&mut self.is_broken, true);
        if was_broken || self.has_leftover_memory(limits.memory_bytes) {
            self.replace()?;
        }
        for hierarchy in &self.hierarchies {
            for &controller in &hierarchy.controllers {
                let limit = limits.limit_of(controller);
                if limit != self.limits.limit_of(controller) {
                    hierarchy.set_limit(controller, limit, self.version)?;
                }
            }
        }
        self.is_broken = false;
        self.limits = *limits;
        self.counters_before = self.read_counters();
        if !limits.is_unlimited() {
            self.hierarchies.iter_mut().for_each(SlotHierarchy::reset_peak);
        }
        Ok(())
    }

    /// Whether memory of earlier actions would count against an action with this limit.
    fn has_leftover_memory(&self, limit: u64) -> bool {
        let Some(memory) = self.hierarchy_of(Controller::Memory).filter(|_| limit > 0) else {
            return false;
        };
        let allowed = LEFTOVER_BYTES_MAX.min(limit / LEFTOVER_DIVISOR);
        let used = memory.read_memory_bytes(self.version);
        // To set a limit below the usage, the kernel would evict pages that other actions share.
        used > limit
            || (used > allowed && used > allowed + memory.read_reclaimable_bytes(self.version))
    }

    /// Removes the cgroup and creates an empty one without limits. Its inode differs, so no sandbox
    /// of the previous one is used again.
    fn replace(&mut self) -> io::Result<()> {
        for hierarchy in &mut self.hierarchies {
            ignore_missing(cleanup::remove_tree(&hierarchy.path))?;
            let path = hierarchy.path.clone();
            *hierarchy = SlotHierarchy::create(path, &hierarchy.controllers, self.version)?;
        }
        self.inode = first_inode(&self.hierarchies)?;
        self.limits = CgroupLimits::default();
        self.cpu_weight = WEIGHT_DEFAULT;
        Ok(())
    }

    /// Waits until the previous sandbox, which is ending, no longer counts toward the limit on
    /// processes. Call it before a new sandbox joins.
    pub(crate) fn wait_for_previous_sandbox(&self) {
        let pids = self.hierarchy_of(Controller::Pids).filter(|_| self.limits.processes > 0);
        for _ in 0..cleanup::TRIES_MAX {
            if pids.is_none_or(|pids| parse_count(&pids.read("pids.current")) == 0) {
                return;
            }
            std::thread::sleep(cleanup::RETRY_INTERVAL);
        }
    }

    /// Gives the next action precedence over others on the CPUs that it has reserved.
    ///
    /// # Errors
    /// If the kernel refuses the weight.
    pub fn reserve_cpus(&mut self, cpu_millis: u64) -> io::Result<()> {
        let weight =
            cpu_millis.saturating_mul(WEIGHT_PER_CPU_MILLI).clamp(WEIGHT_DEFAULT, WEIGHT_MAX);
        if let Some(hierarchy) =
            self.hierarchy_of(Controller::Cpu).filter(|_| weight != self.cpu_weight)
        {
            match self.version {
                1 => hierarchy
                    .write("cpu.shares", &(weight * SHARES_DEFAULT / WEIGHT_DEFAULT).to_string())?,
                _ => hierarchy.write("cpu.weight", &weight.to_string())?,
            }
            self.cpu_weight = weight;
        }
        Ok(())
    }

    /// The memory in use now; `None` without a memory controller.
    #[must_use]
    pub fn memory(&self) -> Option<CgroupMemory> {
        let stat = self.hierarchy_of(Controller::Memory)?.read("memory.stat");
        Some(CgroupMemory {
            anonymous_bytes: find_count(&stat, if self.version == 1 { "rss" } else { "anon" }),
            shared_bytes: find_count(&stat, "shmem"),
        })
    }

    /// The processes that the kernel has killed for lack of memory since the limits were set,
    /// whichever limit led to it. `None` if the cgroup does not count them.
    #[must_use]
    pub fn oom_kills(&self) -> Option<u64> {
        let [_, kills] = self.hierarchy_of(Controller::Memory)?.read_oom_events()?;
        Some(kills.saturating_sub(self.counters_before.oom_kills))
    }

    /// Whether [`SlotCgroup::oom_kills`] has a count.
    #[must_use]
    pub fn counts_oom_kills(&self) -> bool {
        self.hierarchies.iter().any(|hierarchy| hierarchy.events_file.is_some())
    }

    fn hierarchy_of(&self, controller: Controller) -> Option<&SlotHierarchy> {
        self.hierarchies.iter().find(|hierarchy| hierarchy.controllers.contains(&controller))
    }

    /// The limits of the current action.
    #[must_use]
    pub const fn limits(&self) -> CgroupLimits {
        self.limits
    }

    /// What was measured since the limits were set. Without limits only kills are counted.
    pub fn usage(&mut self) -> CgroupUsage {
        if self.limits.is_unlimited() {
            return CgroupUsage {
                oom_kills: self.oom_kills().unwrap_or(0),
                ..CgroupUsage::default()
            };
        }
        let (after, before) = (self.read_counters(), self.counters_before);
        let peak = self.hierarchies.iter_mut().find_map(SlotHierarchy::read_peak).unwrap_or(0);
        let oom_kills = after.oom_kills.saturating_sub(before.oom_kills);
        let limit = self.limits.memory_bytes;
        let is_near_limit = peak >= limit.saturating_sub(LIMIT_MARGIN_BYTES_MAX.min(limit / 8));
        // Version 1 does not say whose limit led to the kill.
        let is_own_limit = if self.version == 1 { is_near_limit } else { after.oom > before.oom };
        CgroupUsage {
            memory_bytes_max: peak.saturating_sub(before.memory_bytes),
            oom_kills,
            out_of_memory: oom_kills > 0 && limit > 0 && is_own_limit,
            forks_refused: after.forks_refused.saturating_sub(before.forks_refused),
            throttled_microseconds: after
                .throttled_microseconds
                .saturating_sub(before.throttled_microseconds),
        }
    }

    /// How the sandbox joins this cgroup, and the files for it. In version 1 it joins the
    /// hierarchy for processes only if they are limited.
    pub(crate) fn join_files(&self) -> (CgroupJoin, Vec<BorrowedFd<'_>>) {
        let inode = self.inode;
        if let ([hierarchy], 2) = (&*self.hierarchies, self.version) {
            return (
                CgroupJoin::V2 { inode, builds_ahead: self.builds_ahead },
                vec![hierarchy.join_file.as_fd()],
            );
        }
        let is_needed = |hierarchy: &SlotHierarchy| {
            hierarchy.controllers != [Controller::Pids] || self.limits.processes > 0
        };
        let joined =
            self.hierarchies.iter().enumerate().filter(|(_, hierarchy)| is_needed(hierarchy));
        let bits = joined.clone().map(|(at, _)| 1 << at).sum();
        let join_files = joined.map(|(_, hierarchy)| hierarchy.join_file.as_fd()).collect();
        (CgroupJoin::V1 { inode, hierarchies: bits }, join_files)
    }

    fn read_counters(&self) -> CgroupCounters {
        let events = self.hierarchy_of(Controller::Memory).and_then(SlotHierarchy::read_oom_events);
        let [oom, oom_kills] = events.unwrap_or_default();
        let mut counters = CgroupCounters { oom, oom_kills, ..CgroupCounters::default() };
        if self.limits.is_unlimited() {
            return counters;
        }
        for hierarchy in &self.hierarchies {
            for controller in &hierarchy.controllers {
                hierarchy.read_counter(*controller, self.version, &mut counters);
            }
        }
        counters
    }
}

impl Drop for SlotCgroup {
    fn drop(&mut self) {
        for hierarchy in &self.hierarchies {
            // The next start of a node removes what is left.
            let _ = cleanup::remove_tree(&hierarchy.path);
        }
    }
}

impl SlotHierarchy {
    fn create(path: PathBuf, controllers: &[Controller], version: u8) -> io::Result<SlotHierarchy> {
        fs::create_dir(&path)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(&path, flags, Mode::empty())?;
        let (join_file, peak_file) = if version == 1 {
            (open(&directory, "tasks", OFlags::WRONLY)?.into(), None)
        } else {
            let peak_file = open(&directory, "memory.peak", OFlags::RDWR).ok();
            (rustix::fs::open(&path, flags, Mode::empty())?, peak_file)
        };
        let events = if version == 1 { "memory.oom_control" } else { "memory.events" };
        let hierarchy = SlotHierarchy {
            events_file: open(&directory, events, OFlags::RDONLY).ok(),
            kills_name: "oom_kill",
            path,
            directory,
            controllers: controllers.to_vec(),
            join_file,
            peak_file,
        };
        if version == 2 && controllers.contains(&Controller::Memory) {
            // Kill all processes together: a compiler that lost one of its processes may give half
            // a result.
            hierarchy.write("memory.oom.group", "1")?;
        }
        Ok(hierarchy)
    }

    fn set_limit(&self, controller: Controller, limit: u64, version: u8) -> io::Result<()> {
        let or = |none: &str| if limit == 0 { none.to_owned() } else { limit.to_string() };
        match (controller, version) {
            (Controller::Memory, 1) => {
                // The limit of memory and swap together may never be lower than that of memory.
                let swap = "memory.memsw.limit_in_bytes";
                ignore_missing(self.write(swap, "-1"))?;
                self.write("memory.limit_in_bytes", &or("-1"))?;
                ignore_missing(self.write(swap, &or("-1")))
            }
            (Controller::Memory, _) => {
                let swap = if limit == 0 { "max" } else { "0" };
                ignore_missing(self.write("memory.swap.max", swap))?;
                self.write("memory.max", &or("max"))
            }
            (Controller::Pids, _) => self.write("pids.max", &or("max")),
            (Controller::Cpu, version) => {
                let quota = limit.saturating_mul(PERIOD_MICROSECONDS) / 1000;
                let quota = quota.max(QUOTA_MICROSECONDS_MIN);
                match (version, limit) {
                    (1, 0) => self.write("cpu.cfs_quota_us", "-1"),
                    (1, _) => self.write("cpu.cfs_quota_us", &quota.to_string()),
                    (_, 0) => self.write("cpu.max", "max"),
                    _ => self.write("cpu.max", &format!("{quota} {PERIOD_MICROSECONDS}")),
                }
            }
        }
    }

    fn read_counter(&self, controller: Controller, version: u8, counters: &mut CgroupCounters) {
        match (controller, version) {
            (Controller::Memory, _) => counters.memory_bytes = self.read_memory_bytes(version),
            (Controller::Pids, _) => {
                counters.forks_refused = find_count(&self.read("pids.events"), "max")
            }
            (Controller::Cpu, version) => {
                let stat = self.read("cpu.stat");
                counters.throttled_microseconds = match version {
                    1 => find_count(&stat, "throttled_time") / 1000,
                    _ => find_count(&stat, "throttled_usec"),
                };
            }
        }
    }

    fn read_memory_bytes(&self, version: u8) -> u64 {
        let file = if version == 1 { "memory.usage_in_bytes" } else { "memory.current" };
        parse_count(&self.read(file))
    }

    /// Caches that the kernel frees when an action needs the memory. Version 1 does not throttle
    /// writers, so there an action can be killed before dirty pages are written.
    fn read_reclaimable_bytes(&self, version: u8) -> u64 {
        let stat = self.read("memory.stat");
        let sum = |names: &[&str]| names.iter().map(|name| find_count(&stat, name)).sum::<u64>();
        let cached = sum(&["inactive_file", "active_file", "slab_reclaimable"]);
        if version == 1 { cached.saturating_sub(sum(&["dirty", "writeback"])) } else { cached }
    }

    /// How often the cgroup reached its own limit (version 2 only), and how many of its processes
    /// were killed for lack of memory.
    fn read_oom_events(&self) -> Option<[u64; 2]> {
        let mut bytes = [0; EVENTS_BYTES_MAX];
        let length = self.events_file.as_ref()?.read_at(&mut bytes, 0).ok()?;
        let events = str::from_utf8(&bytes[..length]).ok()?;
        Some(["oom", self.kills_name].map(|name| find_count(events, name)))
    }

    /// Starts a new measurement of the peak memory.
    fn reset_peak(&mut self) {
        let reset = match &mut self.peak_file {
            Some(peak_file) => peak_file.write_all(b"reset"),
            None if self.controllers.contains(&Controller::Memory) => {
                self.write("memory.max_usage_in_bytes", "0")
            }
            None => return,
        };
        if reset.is_err() {
            // Before Linux 6.12 the peak cannot be reset: it would be that of an earlier action.
            self.peak_file = None;
        }
    }

    fn read_peak(&mut self) -> Option<u64> {
        if !self.controllers.contains(&Controller::Memory) {
            return None;
        }
        match &mut self.peak_file {
            Some(peak_file) => {
                let mut text = String::new();
                peak_file.rewind().ok()?;
                peak_file.take(COUNTS_BYTES_MAX).read_to_string(&mut text).ok()?;
                Some(parse_count(&text))
            }
            None => Some(parse_count(&self.read("memory.max_usage_in_bytes"))),
        }
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        open(&self.directory, name, OFlags::WRONLY)?.write_all(text.as_bytes())
    }

    /// The text of a file; empty if this kernel has no such file.
    fn read(&self, name: &str) -> String {
        let mut text = String::new();
        if let Ok(file) = open(&self.directory, name, OFlags::RDONLY) {
            // A file that is cut short still counts as far as it was read.
            let _ = file.take(COUNTS_BYTES_MAX).read_to_string(&mut text);
        }
        text
    }
}

fn first_inode(hierarchies: &[SlotHierarchy]) -> io::Result<u64> {
    let directory = hierarchies.first().map(|first| rustix::fs::fstat(&first.directory));
    Ok(directory.transpose()?.map_or(0, |directory| directory.st_ino))
}

fn open(directory: &OwnedFd, name: &str, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC;
    Ok(File::from(rustix::fs::openat(directory, name, flags, Mode::empty())?))
}

/// A kernel without swap has no file for it, and a cgroup may be removed already.
fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

fn parse_count(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// The value of `name` in a file that has a name and a number on each line.
pub(crate) fn find_count(text: &str, name: &str) -> u64 {
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ').map(parse_count);
    text.lines().find_map(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_found_by_their_whole_name() {
        let events = "low 0\nhigh 0\nmax 7\noom 2\noom_kill 3\noom_group_kill 1\n";
        for (name, value) in [("oom", 2), ("oom_kill", 3), ("max", 7), ("absent", 0)] {
            assert_eq!(find_count(events, name), value, "{name}");
        }
        assert_eq!(find_count("max max\n", "max"), 0);
        assert_eq!((parse_count("12\n"), parse_count("max"), parse_count("")), (12, 0, 0));
    }
}
