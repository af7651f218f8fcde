//! Kills actions that use too much of the store's disk: the store would evict blobs for them.
//!
//! Once a second the thread compares the disk use that is not the store's with the lowest it has
//! seen. Only if that has grown by half of an action's limit does it measure the files of each
//! running action.

pub(crate) mod measure;
#[cfg(test)]
pub(crate) mod tests;

use crate::inputs::{counts::FileTotals, directories::DirectoryOwner};
use action::resource_limits::format_bytes;
use base::clock::Clock;
use cache::{OpenDisk, SpaceUsage};
use parking_lot::Mutex;
use rustix::{
    fd::{AsFd, OwnedFd},
    process::{Signal, pidfd_send_signal},
};
use std::{
    convert::Infallible,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After a measurement an action is left alone for this many times as long as it took.
const MEASURE_PAUSE_FACTOR: u32 = 9;
/// Without a limit in the settings, an action may use the largest disk's size divided by this.
const DISK_SHARE: u64 = 4;
/// Stands for more files than can be counted.
const UNCOUNTED_FILES: u64 = 1 << 60;

/// An amount of disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// Allocated bytes.
    pub bytes: u64,
    /// Files, directories and symlinks; a file counts once for each of its names.
    pub files: u64,
}

impl From<FileTotals> for DiskUse {
    fn from(totals: FileTotals) -> Self {
        Self { bytes: totals.bytes, files: totals.count }
    }
}

impl DiskUse {
    /// Makes a limit the same on all of several disks, so that it does not depend on the slot.
    pub(crate) fn for_all(mut self, disks: &[Arc<OpenDisk>]) -> io::Result<Self> {
        if self.bytes == 0 && disks.len() > 1 {
            for disk in disks {
                let stat = rustix::fs::statvfs(disk.root.path())?;
                self.bytes = self.bytes.max(stat.f_blocks * stat.f_frsize / DISK_SHARE);
            }
        }
        Ok(self)
    }

    const fn exceeds(self, max: Self) -> bool {
        self.bytes > max.bytes || self.files > max.files
    }

    fn combine(self, other: Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            bytes: operation(self.bytes, other.bytes),
            files: operation(self.files, other.files),
        }
    }
}

/// Watches the disk of running actions. Its thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct DiskWatch {
    /// The limit of one action; 0 bytes = a share of the disk.
    max: DiskUse,
    store_usage: SpaceUsage,
    roots_dir: PathBuf,
    actions: Mutex<Vec<Arc<WatchedAction>>>,
    _alive: crossbeam_channel::Sender<Infallible>,
}

#[derive(Debug)]
struct WatchedAction {
    root: PathBuf,
    owner: DirectoryOwner,
    /// Copied inputs: they belong to the action's user and do not count.
    inputs: Mutex<DiskUse>,
    /// The pidfd of its sandbox's init process.
    init: OwnedFd,
    last_measurement: Mutex<LastMeasurement>,
    state: Mutex<WatchState>,
}

/// Whether the init process may be killed. After the action's end it may serve another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WatchState {
    #[default]
    Running,
    Killed(DiskExcess),
    Released,
}

#[derive(Clone, Copy, Debug, Default)]
struct LastMeasurement {
    disk_use: DiskUse,
    /// The earliest time of the next measurement.
    next_at: Duration,
}

/// When a measurement may stop: above `max`, or when the node stops.
#[derive(Clone, Copy)]
pub(crate) struct MeasureLimit<'a> {
    max: DiskUse,
    is_wanted: &'a dyn Fn() -> bool,
}

impl MeasureLimit<'_> {
    fn is_exceeded(self, disk_use: DiskUse) -> bool {
        disk_use.exceeds(self.max) || !(self.is_wanted)()
    }
}

/// The disk use for which an action was killed, and its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskExcess {
    pub(crate) used: DiskUse,
    pub(crate) max: DiskUse,
}

/// An action is watched as long as this is held.
#[derive(Debug)]
pub(crate) struct WatchGuard {
    disk_watch: Arc<DiskWatch>,
    action: Arc<WatchedAction>,
}

/// The disk use that belongs neither to the store nor to a running action, as far as is known.
struct DiskBaseline(Option<DiskUse>);

impl DiskWatch {
    /// Starts the thread.
    ///
    /// # Errors
    /// Where the thread can't be started.
    pub(crate) fn start(
        max: DiskUse,
        roots_dir: &Path,
        clock: Clock,
        store_usage: SpaceUsage,
    ) -> io::Result<(Arc<Self>, JoinHandle<()>)> {
        let (alive, ended) = crossbeam_channel::bounded(0);
        let (roots_dir, actions) = (roots_dir.to_owned(), Mutex::default());
        let disk_watch = Arc::new(Self { max, store_usage, roots_dir, actions, _alive: alive });
        let weak = Arc::downgrade(&disk_watch);
        let run = move || {
            // The first check comes at once: before the first action, nothing is an action's.
            let (mut baseline, mut pause) = (DiskBaseline(None), Duration::ZERO);
            while let Err(crossbeam_channel::RecvTimeoutError::Timeout) = ended.recv_timeout(pause)
            {
                let Some(disk_watch) = weak.upgrade() else { return };
                // At shutdown this thread holds the last reference.
                let is_wanted = || Arc::strong_count(&disk_watch) > 1;
                if let Err(error) = disk_watch.check_disk(&mut baseline, clock, &is_wanted) {
                    tracing::warn!(%error, "can't measure the disk usage of actions");
                }
                pause = DISK_CHECK_INTERVAL;
            }
        };
        let thread = thread::Builder::new().name("disk".to_owned()).spawn(run)?;
        Ok((disk_watch, thread))
    }

    /// Kills the action when it uses too much disk. `initial` are the copied inputs in its root,
    /// `init` is the pidfd of its sandbox's init process.
    ///
    /// # Errors
    /// Where this process has too many open files.
    pub(crate) fn watch(
        self: &Arc<Self>,
        root: &Path,
        (owner, initial): (DirectoryOwner, FileTotals),
        init: impl AsFd,
    ) -> io::Result<WatchGuard> {
        let action = Arc::new(WatchedAction {
            root: root.to_owned(),
            owner,
            inputs: Mutex::new(initial.into()),
            init: init.as_fd().try_clone_to_owned()?,
            last_measurement: Mutex::default(),
            state: Mutex::default(),
        });
        self.actions.lock().push(action.clone());
        Ok(WatchGuard { disk_watch: self.clone(), action })
    }

    /// Measures the running actions, if the disk use has grown enough.
    fn check_disk(
        &self,
        baseline: &mut DiskBaseline,
        clock: Clock,
        is_wanted: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let stat = rustix::fs::statvfs(&self.roots_dir)?;
        let store = DiskUse { bytes: self.store_usage.bytes(), files: self.store_usage.files() };
        let total = DiskUse { bytes: stat.f_blocks * stat.f_frsize, files: stat.f_files };
        let free = DiskUse { bytes: stat.f_bfree * stat.f_frsize, files: stat.f_ffree };
        let others = total.combine(free, u64::saturating_sub).combine(store, u64::saturating_sub);
        let mut max = self.max;
        if max.bytes == 0 {
            max.bytes = total.bytes / DISK_SHARE;
        }
        // File systems without a fixed number of inodes report none: then files are always counted.
        if !baseline.has_grown(others, max) && total.files > 0 {
            return Ok(());
        }
        let actions = self.actions.lock().clone();
        let limit = MeasureLimit { max, is_wanted };
        let measured = actions.iter().map(|action| action.measure(limit, clock));
        let measured =
            measured.fold(DiskUse::default(), |sum, one| sum.combine(one, u64::saturating_add));
        baseline.0 = Some(others.combine(measured, u64::saturating_sub));
        Ok(())
    }
}

impl DiskBaseline {
    /// Whether an action may have exceeded its limit. The store and the disk count bytes
    /// differently, so half of the limit is enough.
    fn has_grown(&mut self, others: DiskUse, max: DiskUse) -> bool {
        let baseline = self.0.get_or_insert(others);
        *baseline = baseline.combine(others, u64::min);
        let growth = others.combine(*baseline, u64::saturating_sub);
        growth.exceeds(DiskUse { bytes: max.bytes / 2, files: max.files / 2 })
    }
}

impl WatchedAction {
    /// Measures the disk use, and kills the action if that is too much. Soon after a long
    /// measurement, returns the last one.
    fn measure(&self, limit: MeasureLimit<'_>, clock: Clock) -> DiskUse {
        let started = clock.now();
        let mut last = self.last_measurement.lock();
        if started >= last.next_at {
            let inputs = *self.inputs.lock();
            let max = limit.max.combine(inputs, u64::saturating_add);
            // Errors mean that the action has just ended.
            let named = measure::named_files(&self.root, self.owner, MeasureLimit { max, ..limit });
            let unnamed = measure::unnamed_files(self.init.as_fd(), &self.root);
            let total =
                named.unwrap_or_default().combine(unnamed.unwrap_or_default(), u64::saturating_add);
            // A persistent worker's inputs may have changed during the measurement.
            let inputs = inputs.combine(*self.inputs.lock(), u64::max);
            last.disk_use = total.combine(inputs, u64::saturating_sub);
            let ended = clock.now();
            last.next_at = ended + ended.saturating_sub(started) * MEASURE_PAUSE_FACTOR;
            if last.disk_use.exceeds(limit.max) {
                self.kill(DiskExcess { used: last.disk_use, max: limit.max });
            }
        }
        last.disk_use
    }

    fn kill(&self, excess: DiskExcess) {
        // Locked until the signal is sent: whoever sees the action end then finds the reason.
        let mut state = self.state.lock();
        if *state == WatchState::Running {
            let root = self.root.display();
            tracing::info!(%root, %excess, "killing an action that exceeds its disk limit");
            // An error means that it has ended by itself.
            let _ = pidfd_send_signal(&self.init, Signal::KILL);
            *state = WatchState::Killed(excess);
        }
    }
}

impl WatchGuard {
    /// Exempts further copied inputs from the limit.
    pub(crate) fn add_inputs(&self, added: FileTotals) {
        let mut inputs = self.action.inputs.lock();
        *inputs = inputs.combine(added.into(), u64::saturating_add);
    }

    /// Reverts [`Self::add_inputs`].
    pub(crate) fn remove_inputs(&self, removed: FileTotals) {
        let mut inputs = self.action.inputs.lock();
        *inputs = inputs.combine(removed.into(), u64::saturating_sub);
    }

    /// Ends the watch, so that the action is not killed from here on. Returns the reason if it was.
    pub(crate) fn release(&self) -> Option<DiskExcess> {
        match std::mem::replace(&mut *self.action.state.lock(), WatchState::Released) {
            WatchState::Killed(excess) => Some(excess),
            WatchState::Running | WatchState::Released => None,
        }
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.release();
        self.disk_watch.actions.lock().retain(|other| !Arc::ptr_eq(other, &self.action));
    }
}

impl fmt::Display for DiskExcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { used, max } = self;
        if used.bytes > max.bytes {
            let (bytes, bytes_max) = (format_bytes(used.bytes), format_bytes(max.bytes));
            write!(f, "{bytes} on disk, over the limit of {bytes_max} (sandbox.disk_bytes_max)")
        } else if used.files >= UNCOUNTED_FILES {
            f.write_str("directories nested too deeply to measure")
        } else {
            let (files, files_max) = (used.files, max.files);
            write!(f, "{files} files, over the limit of {files_max} (sandbox.disk_files_max)")
        }
    }
}
