//! Takes one disk into service: locks it, and then recovers its shards. Both may block.

use crate::{
    disk_space_monitor::{DiskSpaceMonitor, margin_bytes, measure_free_space},
    disks::{
        DiskHost, DiskLock, DiskRoot,
        label::DiskLabel,
        manifest::{Manifest, new_id},
        probe::{self, DiskCheck},
    },
    shard::{
        RecoveredShard, RecoveryProgress, SpaceUsage, StoreContext, StoreLayout,
        recovery::recover::{RecoveryPlan, recover},
    },
};
use base::settings::store::DiskSetting;
use runtime::{device::Device, file_system::FileSystem};
use rustix::fs::{StatVfsMountFlags, statvfs};
use std::{
    fs, io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

/// A disk for as long as it is in service.
#[derive(Debug)]
pub struct OpenDisk {
    /// No two disks in service have the same. Less than 64.
    pub number: usize,
    /// What its shards use.
    pub usage: SpaceUsage,
    /// For files that are not the store's.
    pub root: DiskRoot,
    /// Whether it was mounted with `noexec` when it entered service.
    pub is_noexec: bool,
    /// Cleared by the node once it has moved its own files away. A drain waits for that.
    pub may_have_node_files: AtomicBool,
    /// Each [`DiskHold`] has a clone.
    holds: Arc<()>,
    pub(crate) context: StoreContext,
    pub(crate) device: Device,
    /// The device number of its files.
    pub file_system: u64,
    /// For each core, whether the drain has left it nothing on this disk.
    pub(crate) drained_cores: Box<[AtomicBool]>,
    pub(super) next_segment: Arc<AtomicU32>,
    is_draining: AtomicBool,
    /// As of the last probe. Cores read it without touching the counters of all others.
    weight: AtomicU64,
}

/// Keeps a drain from ending, while an action uses the disk.
#[derive(Debug)]
pub struct DiskHold {
    /// The disk.
    pub disk: Arc<OpenDisk>,
    _count: Arc<()>,
}

/// How often, and how many times, an action looks whether eviction has made space for it.
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const EVICTION_CHECKS: u32 = 100;

/// Tells whether a disk has been short of space since its creation. Eviction may end a shortage
/// quickly, so the disk is measured at short intervals meanwhile.
#[derive(Debug)]
pub struct SpaceWatch<'a> {
    usage: &'a SpaceUsage,
    times_full: u64,
    times_exhausted: u64,
}

impl SpaceWatch<'_> {
    /// See [`OpenDisk::is_full`].
    #[must_use]
    pub fn was_full(&self) -> bool {
        self.usage.disk.times_full.load(Ordering::Relaxed) != self.times_full
    }

    /// Whether it had so few bytes or inodes that writes may have failed.
    #[must_use]
    pub fn was_exhausted(&self) -> bool {
        self.usage.disk.times_exhausted.load(Ordering::Relaxed) != self.times_exhausted
    }
}

impl Drop for SpaceWatch<'_> {
    fn drop(&mut self) {
        self.usage.disk.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

impl OpenDisk {
    /// `context` has the disk's files, on `device`.
    pub(crate) fn new(
        (number, device): (usize, Device),
        context: StoreContext,
        file_system: u64,
        shards: &[RecoveredShard],
    ) -> Self {
        let usage = shards[0].usage.clone();
        // If this fails, the monitor reports it.
        drop(DiskSpaceMonitor::new(usage.clone(), context.clone()).update_allowances());
        let path = context.layout.root();
        Self {
            number,
            root: DiskRoot { path: path.into(), device: device.clone(), has_store: true },
            is_noexec: is_noexec(&context),
            may_have_node_files: AtomicBool::new(true),
            holds: Arc::default(),
            weight: usage.weight().into(),
            usage,
            context,
            device,
            file_system,
            drained_cores: shards.iter().map(|_| AtomicBool::new(false)).collect(),
            next_segment: shards[0].next_segment.clone(),
            is_draining: AtomicBool::new(false),
        }
    }

    /// See [`DiskHold`].
    #[must_use]
    pub fn hold(self: &Arc<Self>) -> DiskHold {
        DiskHold { disk: self.clone(), _count: self.holds.clone() }
    }

    pub(super) fn is_used_by_node(&self) -> bool {
        Arc::strong_count(&self.holds) > 1 || self.may_have_node_files.load(Ordering::Relaxed)
    }

    /// Its paths.
    #[must_use]
    pub const fn layout(&self) -> &StoreLayout {
        &self.context.layout
    }

    /// Its files.
    #[must_use]
    pub const fn files(&self) -> &FileSystem {
        &self.context.files
    }

    /// Bytes that the store may use of it.
    #[must_use]
    pub fn limit(&self) -> u64 {
        let settings = &self.context.live_settings;
        let available = self.usage.free_bytes().saturating_sub(settings.free_bytes_min());
        let available = self.usage.bytes().saturating_add(available);
        if settings.bytes_max() > 0 { available.min(settings.bytes_max()) } else { available }
    }

    /// Bytes that its shards may hold now.
    pub(crate) fn capacity(&self) -> u64 {
        self.usage.disk.capacity.load(Ordering::Relaxed)
    }

    /// Whether its content is moving to the other disks.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Whether it has left service.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.device.is_retired()
    }

    /// Whether it should get new work.
    #[must_use]
    pub fn is_preferred(&self) -> bool {
        !self.device.is_slow() && !self.is_draining()
    }

    /// Whether its file system was short of bytes or inodes when it was last measured.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.usage.disk.is_full.load(Ordering::Relaxed)
    }

    /// Measures the file system now. May block.
    #[must_use]
    pub fn is_full_now(&self) -> bool {
        measure_free_space(&self.usage, &self.context).is_ok() && self.is_full()
    }

    /// May block while the disk is full.
    #[must_use]
    pub fn watch_space(&self) -> SpaceWatch<'_> {
        let space = &self.usage.disk;
        if space.watches.fetch_add(1, Ordering::SeqCst) == 0 {
            space.watch_started.notify_one();
        }
        if space.is_monitor_idle.load(Ordering::SeqCst) {
            self.usage.note_writes();
        }
        let watch = SpaceWatch {
            usage: &self.usage,
            times_full: space.times_full.load(Ordering::Relaxed),
            times_exhausted: space.times_exhausted.load(Ordering::Relaxed),
        };
        // A shortage that has begun already may end before the next check.
        if self.is_full() {
            drop(measure_free_space(&self.usage, &self.context));
        }
        watch
    }

    /// With less free space, a [`SpaceWatch`] reports it as exhausted.
    #[must_use]
    pub fn margin_bytes(&self) -> u64 {
        margin_bytes(self.context.live_settings.free_bytes_min())
    }

    /// Evicts blobs until `lacked` more bytes are free, and returns whether they are. It gives up
    /// at once if that would take more than half of the store. Blocks.
    #[must_use]
    pub fn evict_for_action(&self, lacked: u64) -> bool {
        let usage = &self.usage;
        let goal = usage.free_bytes().saturating_add(lacked);
        if lacked > usage.bytes() / 2 {
            return false;
        }
        let wanted = goal.saturating_sub(self.context.live_settings.free_bytes_min());
        usage.disk.wanted_by_actions.fetch_add(wanted, Ordering::Relaxed);
        usage.note_writes();
        let has_space = (0..EVICTION_CHECKS).any(|_| {
            thread::sleep(EVICTION_CHECK_INTERVAL);
            usage.free_bytes() >= goal
        });
        usage.disk.wanted_by_actions.fetch_sub(wanted, Ordering::Relaxed);
        has_space
    }

    /// Looks at the mount now. May block.
    #[must_use]
    pub fn is_noexec_now(&self) -> bool {
        is_noexec(&self.context)
    }

    /// The reasons against new files on it, the most serious first.
    #[must_use]
    pub fn drawbacks(&self) -> [bool; 3] {
        [self.device.is_slow(), self.is_draining(), self.is_full()]
    }

    /// As [`Self::drawbacks`], for files that stay in use, and are executed if `are_programs`.
    #[must_use]
    pub fn drawbacks_for_node_files(&self, are_programs: bool) -> impl Ord + Copy + use<> {
        (self.is_draining(), are_programs && self.is_noexec, self.drawbacks())
    }

    /// Finds a failure before the next probe does. May block.
    ///
    /// # Errors
    /// The disk has failed, or has left service.
    pub fn check(&self, check: DiskCheck) -> io::Result<()> {
        self.device.run_job(|| probe::check(self.files(), self.layout(), check))
    }

    /// See [`SpaceUsage::weight`].
    pub(crate) fn weight(&self) -> u64 {
        self.weight.load(Ordering::Relaxed)
    }

    pub(super) fn update_weight(&self) {
        self.weight.store(self.usage.weight(), Ordering::Relaxed);
    }

    pub(super) fn apply(&self, setting: &DiskSetting) {
        self.context.live_settings.set_disk_bytes_max(setting.bytes_max);
        self.is_draining.store(setting.drains, Ordering::Relaxed);
    }
}

fn is_noexec(StoreContext { files, layout, .. }: &StoreContext) -> bool {
    let mount = || statvfs(layout.exec_directory()).or_else(|_| statvfs(layout.root()));
    files.is_real() && mount().is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::NOEXEC))
}

/// A disk that this process has locked.
pub(crate) struct ClaimedDisk {
    pub(crate) context: StoreContext,
    pub(crate) lock: DiskLock,
    pub(super) number: usize,
    pub(super) device: Device,
    pub(super) label: Option<DiskLabel>,
    pub(super) was_shared: bool,
    /// Whether it has builds, findings or a backlog.
    has_history: bool,
    /// Of the lock file. It changes if another file system appears at the disk's path.
    pub(super) inode: (u64, u64),
    /// Its limit, or the size of its file system.
    pub(super) capacity: u64,
    pub(super) segment_bytes: u64,
}

/// A disk whose shards are ready for the cores.
pub(super) struct RecoveredDisk {
    pub(super) claim: ClaimedDisk,
    pub(super) disk: Arc<OpenDisk>,
    pub(super) shards: Vec<RecoveredShard>,
}

impl ClaimedDisk {
    pub(super) fn claim(
        (host, store): (&dyn DiskHost, &StoreContext),
        setting: &DiskSetting,
        (number, device): (usize, Device),
        is_only_disk: bool,
    ) -> io::Result<Self> {
        let layout = StoreLayout::new(&setting.path);
        let lock = host.lock(&layout, is_only_disk)?;
        let files = host.files(&setting.path).on_device(device.clone());
        let live_settings = store.live_settings.for_disk(setting.bytes_max);
        let capacity = match live_settings.bytes_max() {
            0 => files.free_space(layout.root())?.total_bytes,
            bytes_max => bytes_max,
        };
        let mut segment_bytes = 0;
        files.list_directory(&layout.segments_directory(), &mut |segment| {
            segment_bytes += segment.length;
            Ok(())
        })?;
        Ok(Self {
            lock,
            number,
            device,
            label: DiskLabel::read(&files, &layout)?,
            was_shared: layout.was_shared(&files)?,
            has_history: files.is_real()
                && layout.history_directories().iter().any(|it| it.exists()),
            inode: files.open(&layout.lock_path())?.inode()?,
            capacity,
            segment_bytes,
            context: StoreContext { live_settings, layout, files, ..store.clone() },
        })
    }

    pub(super) fn manifest(&self) -> Option<&Manifest> {
        self.label.as_ref()?.manifest.as_ref()
    }

    /// A new disk gets its ID before the manifest.
    pub(super) fn belongs_to(&self, store: &Manifest) -> bool {
        self.manifest().is_some_and(|own| own.store_id == store.store_id)
            || self.label.as_ref().is_some_and(|label| store.entry(label.id).is_some())
    }

    /// Whether a node has used it as its only disk.
    pub(super) const fn is_whole_store(&self) -> bool {
        self.label.is_none() && !self.was_shared && self.has_history
    }

    /// Keeps this node from showing the builds of another store, and from sending its backlog.
    /// `is_origin`: the store began on this disk, which may have no label.
    pub(super) fn set_foreign_files_aside(&self, store_id: u64, is_origin: bool) -> io::Result<()> {
        let is_foreign = match self.manifest() {
            Some(manifest) => manifest.store_id != store_id,
            // A disk whose label is lost may belong to any store.
            None => !is_origin && (self.label.is_none() || !self.was_shared),
        };
        if !is_foreign || !self.context.files.is_real() {
            return Ok(());
        }
        if self.segment_bytes > 0 {
            let directory = self.context.layout.root().display();
            tracing::warn!(%directory, "adopting a disk of another store, without its results");
        }
        for path in self.context.layout.history_directories() {
            if path.try_exists()? {
                let aside = path.with_extension(format!("foreign-{:x}", new_id()));
                fs::rename(&path, &aside)?;
                tracing::warn!(directory = %aside.display(), "set files of another store aside");
            }
        }
        Ok(())
    }

    pub(super) fn recover(
        self,
        plan: &RecoveryPlan<'_>,
        progress: &RecoveryProgress,
    ) -> io::Result<RecoveredDisk> {
        let StoreContext { settings, layout, files, .. } = &self.context;
        probe::write_probe(files, layout, self.inode)?;
        if settings.compress_bytes_per_second > 0 {
            layout.allow_compressed_blobs(files)?;
        }
        let shards = recover(&self.context, plan, progress)?;
        let identity = (self.number, self.device.clone());
        let disk = Arc::new(OpenDisk::new(identity, self.context.clone(), self.inode.0, &shards));
        Ok(RecoveredDisk { claim: self, disk, shards })
    }
}
