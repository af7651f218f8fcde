//! The settings of a store, and what all its shards share.

use crate::{
    disks::{Disks, StateDisk},
    shard::{disk_layout::StoreLayout, space::quotas::Quotas, verification::verify::LostEntries},
};
use base::env::file_system::FileSystem;
use serde::Deserialize;
use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;

/// The settings of a store, as the settings file has them. Sizes in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreSettings {
    /// The first disk.
    pub directory: PathBuf,
    /// Further disks, and options for any disk. Can change while the store runs.
    pub disks: Vec<DiskSetting>,
    /// Bytes that one disk may hold; 0 = down to `free_bytes_min`. Can change while the store runs.
    pub bytes_max: u64,
    /// Bytes that stay free on each file system. Can change while the store runs.
    pub free_bytes_min: u64,
    /// A segment is sealed when the next record would make it larger than this.
    pub segment_bytes: u64,
    /// The largest blob that goes to a segment; larger ones get files of their own.
    pub small_blob_bytes_max: u64,
    /// The smallest upload that bypasses the page cache; 0 = none does.
    pub direct_write_bytes_min: u64,
    /// The largest blob that is accepted.
    pub blob_bytes_max: u64,
    /// How long a blob stays after a client was told that it is present, in whole seconds. If such
    /// blobs fill the store, it refuses writes. Can change while the store runs.
    pub lease: Duration,
    /// How long a blob stays if there is room: until then everything older is evicted first. Can
    /// change while the store runs.
    pub lease_goal: Duration,
    /// Blobs that nobody used for this long are evicted even if there is room; zero = never.
    pub unused_max: Duration,
    /// Bytes that an instance may use for blobs that no other instance uses, by instance name.
    pub bytes_max_by_instance: Vec<(String, u64)>,
    /// When an upload is acknowledged.
    pub durability: Durability,
    /// Bytes a second that are read again from each disk to find damage; 0 = none. Can change while
    /// the store runs.
    pub scrub_bytes_per_second: u64,
    /// Bytes a second of unused blobs that are compressed on each disk; 0 = none.
    pub compress_bytes_per_second: u64,
}

/// One entry of `store.disks`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DiskSetting {
    /// Its directory.
    pub path: PathBuf,
    /// Bytes that it may hold; 0 = [`StoreSettings::bytes_max`].
    pub bytes_max: u64,
    /// Whether its content is to move to the other disks.
    pub drains: bool,
}

impl StoreSettings {
    /// All disks with absolute paths, the first of which is `directory`.
    #[must_use]
    pub fn all_disks(&self) -> Vec<DiskSetting> {
        let path = absolute_path(&self.directory);
        let mut all = vec![DiskSetting { path, bytes_max: 0, drains: false }];
        for disk in &self.disks {
            let disk = DiskSetting { path: absolute_path(&disk.path), ..*disk };
            match all.iter_mut().find(|other| other.path == disk.path) {
                Some(same) => *same = disk,
                None => all.push(disk),
            }
        }
        all
    }
}

/// The process that starts sandboxes has another working directory.
fn absolute_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// When an upload is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// When it is written. A power failure may lose the uploads of the last second, a killed
    /// process none.
    Epoch,
    /// When it would survive a power failure.
    Sync,
}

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
