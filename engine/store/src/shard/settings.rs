//! The settings of a store, and what all its shards share.

use crate::{
    disks::{Disks, StateDisk},
    shard::{disk_layout::StoreLayout, space::quotas::Quotas, verification::verify::LostEntries},
};
use base::settings::store::{DiskSetting, StoreSettings, absolute_path};
use runtime::file_system::FileSystem;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;

/// What all shards together may use of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreResources {
    /// Segments that stay open. Each shard also keeps its active one open.
    pub open_segments_max: usize,
    /// Memory of the index, in bytes. Near this limit the shards evict.
    pub index_bytes_max: u64,
}

impl Default for StoreResources {
    fn default() -> Self {
        Self { open_segments_max: 256, index_bytes_max: u64::MAX }
    }
}

/// What all shards of a store share, and the files of one of its disks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StoreContext {
    /// The settings that the store was opened with. For those that can change, ask `live_settings`.
    pub settings: Arc<StoreSettings>,
    /// The settings that can change while the store runs.
    pub live_settings: LiveSettings,
    /// The paths on the disk.
    pub layout: StoreLayout,
    /// The quotas of instances, and what they use.
    pub quotas: Quotas,
    /// The limits of descriptors and memory.
    pub resources: StoreResources,
    /// The state of all disks.
    pub disks: Disks,
    /// The disk with the node's other files.
    pub state_disk: StateDisk,
    /// What damage has destroyed.
    pub lost_entries: LostEntries,
    pub(crate) files: FileSystem,
}

impl StoreContext {
    /// The context of a store with these settings.
    #[must_use]
    pub fn new(settings: StoreSettings) -> Self {
        let state_disk = StateDisk::new(&settings.directory);
        Self {
            live_settings: LiveSettings::new(&settings),
            layout: StoreLayout::new(&absolute_path(&settings.directory)),
            quotas: Quotas::new(settings.bytes_max_by_instance.iter().cloned()),
            resources: StoreResources::default(),
            disks: state_disk.disks.clone(),
            state_disk,
            lost_entries: LostEntries::default(),
            files: FileSystem::real(),
            settings: Arc::new(settings),
        }
    }

    /// The number of disks among which a core divides its caches.
    pub(crate) fn disk_count(&self) -> usize {
        self.live_settings.shared.disks.borrow().len()
    }
}

/// How long blobs and results stay after a use, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseSeconds {
    /// For sure.
    pub lease: u32,
    /// If there is room.
    pub(crate) goal: u32,
}

/// The settings that can change while the store runs. All clones change together.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "simulation", derive(Default))]
pub struct LiveSettings {
    shared: Arc<AtomicSettings>,
    /// The limit of one disk; 0 = the shared one.
    disk_bytes_max: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct AtomicSettings {
    bytes_max: AtomicU64,
    largest_disk_bytes: AtomicU64,
    free_bytes_min: AtomicU64,
    lease_seconds: AtomicU64,
    lease_goal_seconds: AtomicU64,
    scrub_bytes_per_second: AtomicU64,
    disks: watch::Sender<Vec<DiskSetting>>,
}

impl LiveSettings {
    fn new(settings: &StoreSettings) -> Self {
        let live = Self { shared: Arc::default(), disk_bytes_max: Arc::default() };
        live.set(settings);
        live
    }

    /// Takes over the settings that can change. Leases that were given keep their length.
    pub fn set(&self, settings: &StoreSettings) {
        let values = &self.shared;
        values.bytes_max.store(settings.bytes_max, Ordering::Relaxed);
        values.free_bytes_min.store(settings.free_bytes_min, Ordering::Relaxed);
        values.lease_seconds.store(settings.lease.as_secs(), Ordering::Relaxed);
        values.lease_goal_seconds.store(settings.lease_goal.as_secs(), Ordering::Relaxed);
        values.scrub_bytes_per_second.store(settings.scrub_bytes_per_second, Ordering::Relaxed);
        let disks = settings.all_disks();
        let limit = |disk: &DiskSetting| {
            [disk.bytes_max, settings.bytes_max].into_iter().find(|bytes| *bytes > 0)
        };
        let largest = disks.iter().map(|disk| limit(disk).unwrap_or(u64::MAX)).max();
        values.largest_disk_bytes.store(largest.unwrap_or(u64::MAX), Ordering::Relaxed);
        values.disks.send_replace(disks);
    }

    /// The same settings for one disk, which can have a limit of its own.
    pub(crate) fn for_disk(&self, bytes_max: u64) -> Self {
        Self { shared: self.shared.clone(), disk_bytes_max: Arc::new(bytes_max.into()) }
    }

    pub(crate) fn set_disk_bytes_max(&self, bytes_max: u64) {
        self.disk_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// See [`StoreSettings::all_disks`].
    pub(crate) fn disks(&self) -> watch::Receiver<Vec<DiskSetting>> {
        self.shared.disks.subscribe()
    }

    /// Bytes that a disk may hold; 0 = down to `free_bytes_min`.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        match self.disk_bytes_max.load(Ordering::Relaxed) {
            0 => self.shared.bytes_max.load(Ordering::Relaxed),
            own => own,
        }
    }

    /// The highest limit of any disk.
    #[must_use]
    pub fn largest_disk_bytes(&self) -> u64 {
        self.shared.largest_disk_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that stay free on the file system.
    #[must_use]
    pub fn free_bytes_min(&self) -> u64 {
        self.shared.free_bytes_min.load(Ordering::Relaxed)
    }

    /// How long a blob stays after a use, if there is room.
    #[must_use]
    pub fn lease_goal(&self) -> Duration {
        Duration::from_secs(u64::from(self.leases().goal))
    }

    /// How long blobs and results stay after a use.
    pub fn leases(&self) -> LeaseSeconds {
        let seconds =
            |value: &AtomicU64| u32::try_from(value.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        let lease = seconds(&self.shared.lease_seconds);
        LeaseSeconds { lease, goal: seconds(&self.shared.lease_goal_seconds).max(lease) }
    }

    /// Bytes a second that all shards of a disk read again; 0 = none.
    pub(crate) fn scrub_bytes_per_second(&self) -> u64 {
        self.shared.scrub_bytes_per_second.load(Ordering::Relaxed)
    }
}
