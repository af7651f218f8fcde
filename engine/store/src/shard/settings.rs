//! The settings of a store, and what all its shards share.

use crate::shard::{disk_layout::StoreLayout, space::quotas::Quotas};
use serde::Deserialize;
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// The settings of a store, as the settings file has them. Sizes in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreSettings {
    /// The directory of all data.
    pub directory: PathBuf,
    /// Bytes that the store may use; 0 = down to `free_bytes_min`. Can change while the store runs.
    pub bytes_max: u64,
    /// Bytes that stay free on the file system. Can change while the store runs.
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
    /// Bytes a second that all shards together read again to find damage; 0 = none. Can change
    /// while the store runs.
    pub scrub_bytes_per_second: u64,
    /// Bytes a second of blobs that all shards together compress once nobody uses them; 0 = none.
    pub compress_bytes_per_second: u64,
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

/// What all shards of a store share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StoreContext {
    /// The settings that the store was opened with. For those that can change, ask `live_settings`.
    pub settings: Arc<StoreSettings>,
    /// The settings that can change while the store runs.
    pub live_settings: LiveSettings,
    /// The paths of the store's files.
    pub layout: StoreLayout,
    /// The quotas of instances, and what they use.
    pub quotas: Quotas,
    /// The limits of descriptors and memory.
    pub resources: StoreResources,
}

impl StoreContext {
    /// The context of a store with these settings.
    #[must_use]
    pub fn new(settings: StoreSettings) -> Self {
        // The process that starts sandboxes has another working directory.
        let directory = std::path::absolute(&settings.directory);
        Self {
            live_settings: LiveSettings::new(&settings),
            layout: StoreLayout::new(directory.as_ref().unwrap_or(&settings.directory)),
            quotas: Quotas::new(settings.bytes_max_by_instance.iter().cloned()),
            resources: StoreResources::default(),
            settings: Arc::new(settings),
        }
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
pub struct LiveSettings(Arc<AtomicSettings>);

#[derive(Debug, Default)]
struct AtomicSettings {
    bytes_max: AtomicU64,
    free_bytes_min: AtomicU64,
    lease_seconds: AtomicU64,
    lease_goal_seconds: AtomicU64,
    scrub_bytes_per_second: AtomicU64,
}

impl LiveSettings {
    fn new(settings: &StoreSettings) -> Self {
        let live = Self(Arc::default());
        live.set(settings);
        live
    }

    /// Takes over the settings that can change. Leases that were given keep their length.
    pub fn set(&self, settings: &StoreSettings) {
        let values = &self.0;
        values.bytes_max.store(settings.bytes_max, Ordering::Relaxed);
        values.free_bytes_min.store(settings.free_bytes_min, Ordering::Relaxed);
        values.lease_seconds.store(settings.lease.as_secs(), Ordering::Relaxed);
        values.lease_goal_seconds.store(settings.lease_goal.as_secs(), Ordering::Relaxed);
        values.scrub_bytes_per_second.store(settings.scrub_bytes_per_second, Ordering::Relaxed);
    }

    /// Bytes that the store may use; 0 = down to `free_bytes_min`.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.0.bytes_max.load(Ordering::Relaxed)
    }

    /// Bytes that stay free on the file system.
    #[must_use]
    pub fn free_bytes_min(&self) -> u64 {
        self.0.free_bytes_min.load(Ordering::Relaxed)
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
        let lease = seconds(&self.0.lease_seconds);
        LeaseSeconds { lease, goal: seconds(&self.0.lease_goal_seconds).max(lease) }
    }

    /// Bytes a second that all shards together read again; 0 = none.
    pub(crate) fn scrub_bytes_per_second(&self) -> u64 {
        self.0.scrub_bytes_per_second.load(Ordering::Relaxed)
    }
}
