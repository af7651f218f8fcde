//! Each shard's usage and allowance. The shards write the usage, and the [disk space
//! monitor](crate::disk_space_monitor) writes the allowances.

use crossbeam_utils::CachePadded;
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
};
use tokio::sync::Notify;

/// The usage and allowances of all shards of a disk. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SpaceUsage {
    shard_count: Arc<[CachePadded<ShardUsage>]>,
    /// Notified when the allowances should be updated.
    space_requested: Arc<Notify>,
    /// Bytes reserved for temporary files, which belong to no shard yet.
    pub(crate) temporary_bytes: Arc<AtomicU64>,
    input_cache: Arc<InputCacheSpace>,
    pub(crate) disk: Arc<DiskSpace>,
}

/// What belongs to the disk as a whole.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    /// Bytes that the shards may hold; written by the disk space monitor.
    pub(crate) capacity: AtomicU64,
    /// Of the file system; written by the disk space monitor.
    pub(crate) free_bytes: AtomicU64,
    /// Whether the file system is short of bytes or inodes; written with `free_bytes`.
    pub(crate) is_full: AtomicBool,
    /// Measurements that found it full, and those that found hardly anything left.
    pub(crate) times_full: AtomicU64,
    pub(crate) times_exhausted: AtomicU64,
    /// The number of live `SpaceWatch` values.
    pub(crate) watches: AtomicU64,
    pub(crate) watch_started: Notify,
    /// Free bytes beyond the reserve that actions wait for.
    pub(crate) wanted_by_actions: AtomicU64,
    pub(crate) is_monitor_idle: AtomicBool,
    pub(crate) hint_bytes: AtomicU64,
}

/// The disk space of the executor's input cache. It counts toward `store.bytes_max`.
#[derive(Debug, Default)]
pub struct InputCacheSpace {
    /// What the input cache uses; written by it.
    pub bytes: AtomicU64,
    /// Its inodes.
    pub files: AtomicU64,
    /// What it may use; written by the disk space monitor.
    pub bytes_max: AtomicU64,
    /// The inodes that it may use.
    pub files_max: AtomicU64,
}

/// One shard. Bytes are disk space.
#[derive(Debug)]
struct ShardUsage {
    bytes: AtomicU64,
    files: AtomicU64,
    waiting_bytes: AtomicU64,
    /// How long blobs stayed after their last use, as of the last eviction; 0 = there was none.
    retention_seconds: AtomicU32,
    allowed_bytes: AtomicU64,
    allowed_files: AtomicU64,
    nearly_full: AtomicBool,
    /// The last round of eviction had to free space and could not.
    eviction_failed: AtomicBool,
    /// Notified when the allowance has changed or a write waits for space.
    eviction_needed: Notify,
}

/// How much one shard may keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceAllowance {
    /// Bytes. What exceeds them is evicted unless it has a lease.
    pub bytes: u64,
    /// Files, likewise.
    pub files: u64,
    /// Whether writes will be refused soon, unless something becomes free.
    pub nearly_full: bool,
}

impl SpaceAllowance {
    /// No limit.
    pub const UNLIMITED: Self = Self { bytes: u64::MAX, files: u64::MAX, nearly_full: false };
}

impl SpaceUsage {
    /// The usage of `shards` empty shards without limits.
    #[must_use]
    pub fn new(shards: u16) -> Self {
        let all = || AtomicU64::new(u64::MAX);
        let shard = |_| {
            CachePadded::new(ShardUsage {
                bytes: AtomicU64::new(0),
                files: AtomicU64::new(0),
                waiting_bytes: AtomicU64::new(0),
                retention_seconds: AtomicU32::new(0),
                allowed_bytes: all(),
                allowed_files: all(),
                nearly_full: AtomicBool::new(false),
                eviction_failed: AtomicBool::new(false),
                eviction_needed: Notify::new(),
            })
        };
        let (space_requested, temporary_bytes, input_cache, disk) = Default::default();
        let shard_count = (0..shards).map(shard).collect();
        Self { shard_count, space_requested, temporary_bytes, input_cache, disk }
    }

    /// The usage and limits of the input cache.
    #[must_use]
    pub fn input_cache(&self) -> &InputCacheSpace {
        &self.input_cache
    }

    /// The number of shards.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.shard_count.len()
    }

    /// Bytes and files of one shard; zero if there is no such shard.
    #[must_use]
    pub fn shard_bytes_and_files(&self, shard: usize) -> (u64, u64) {
        self.shard_count.get(shard).map_or((0, 0), |shard| {
            (shard.bytes.load(Ordering::Relaxed), shard.files.load(Ordering::Relaxed))
        })
    }

    /// Bytes that the writes of all shards wait for.
    #[must_use]
    pub fn waiting_bytes(&self) -> u64 {
        self.shard_count.iter().map(|shard| shard.waiting_bytes.load(Ordering::Relaxed)).sum()
    }

    /// The shortest time that a shard keeps unused blobs; `None` if none had to evict any.
    pub(crate) fn retention_seconds(&self) -> Option<u32> {
        let shards = (0..self.shards()).map(|shard| self.shard_retention_seconds(shard));
        shards.filter(|seconds| *seconds > 0).min()
    }

    pub(crate) fn shard_retention_seconds(&self, shard: usize) -> u32 {
        self.shard_count[shard].retention_seconds.load(Ordering::Relaxed)
    }

    pub(crate) fn set_retention_seconds(&self, shard: usize, seconds: u32) {
        self.shard_count[shard].retention_seconds.store(seconds, Ordering::Relaxed);
    }

    pub(crate) fn set_eviction_failed(&self, shard: usize, has_failed: bool) {
        self.shard_count[shard].eviction_failed.store(has_failed, Ordering::Relaxed);
    }

    pub(crate) fn has_eviction_failed(&self, shard: usize) -> bool {
        self.shard_count[shard].eviction_failed.load(Ordering::Relaxed)
    }

    /// Whether no shard has anything that eviction could free.
    pub(crate) fn is_nothing_evictable(&self) -> bool {
        let is_empty = |shard: usize| self.shard_bytes_and_files(shard).0 == 0;
        (0..self.shards()).all(|shard| is_empty(shard) || self.has_eviction_failed(shard))
    }

    /// Bytes of all shards.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shard_count.iter().map(|shard| shard.bytes.load(Ordering::Relaxed)).sum()
    }

    /// Bytes that count toward `store.bytes_max`.
    pub(crate) fn bytes_with_temporary(&self) -> u64 {
        let input_cache = self.input_cache.bytes.load(Ordering::Relaxed);
        self.bytes() + self.unindexed_bytes() + input_cache
    }

    /// Temporary files and hints.
    pub(crate) fn unindexed_bytes(&self) -> u64 {
        self.temporary_bytes.load(Ordering::Relaxed) + self.disk.hint_bytes.load(Ordering::Relaxed)
    }

    /// The free space of the file system, as of the last check.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.disk.free_bytes.load(Ordering::Relaxed)
    }

    /// The share of new data that the disk should get: by its size, and more while it has room.
    pub(crate) fn weight(&self) -> u64 {
        let capacity = self.disk.capacity.load(Ordering::Relaxed);
        capacity.saturating_add(capacity.saturating_sub(self.bytes()).saturating_mul(3)).max(1)
    }

    /// Files of all shards.
    #[must_use]
    pub fn files(&self) -> u64 {
        self.shard_count.iter().map(|shard| shard.files.load(Ordering::Relaxed)).sum()
    }

    /// Sets how much a shard may keep.
    pub fn set_allowance(&self, shard: usize, allowance: SpaceAllowance) {
        if let Some(shard) = self.shard_count.get(shard) {
            shard.allowed_bytes.store(allowance.bytes, Ordering::Relaxed);
            shard.allowed_files.store(allowance.files, Ordering::Relaxed);
            shard.nearly_full.store(allowance.nearly_full, Ordering::Relaxed);
            if allowance != SpaceAllowance::UNLIMITED {
                shard.eviction_needed.notify_one();
            }
        }
    }

    /// Returns when a write of any shard waits for space, and about once a second during writes.
    pub async fn wait_for_writes(&self) {
        self.space_requested.notified().await;
    }

    /// Returns when a shard may have to evict something.
    pub(crate) async fn wait_for_eviction_need(&self, shard: usize) {
        self.shard_count[shard].eviction_needed.notified().await;
    }

    /// Tells the monitor that a shard is taking space.
    pub(crate) fn note_writes(&self) {
        self.space_requested.notify_one();
    }

    /// Asks for eviction, because a write waits for space.
    pub(crate) fn request_space(&self, shard: usize) {
        self.space_requested.notify_one();
        self.shard_count[shard].eviction_needed.notify_one();
    }

    /// How much a shard may keep.
    #[must_use]
    pub fn allowance(&self, shard: usize) -> SpaceAllowance {
        self.shard_count.get(shard).map_or(SpaceAllowance::UNLIMITED, |shard| SpaceAllowance {
            bytes: shard.allowed_bytes.load(Ordering::Relaxed),
            files: shard.allowed_files.load(Ordering::Relaxed),
            nearly_full: shard.nearly_full.load(Ordering::Relaxed),
        })
    }

    pub(crate) fn add_bytes(&self, shard: usize, bytes: u64) {
        self.shard_count[shard].bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn sub_bytes(&self, shard: usize, bytes: u64) {
        saturating_subtract(&self.shard_count[shard].bytes, bytes);
    }

    pub(crate) fn add_files(&self, shard: usize, files: u64) {
        self.shard_count[shard].files.fetch_add(files, Ordering::Relaxed);
    }

    pub(crate) fn sub_files(&self, shard: usize, files: u64) {
        saturating_subtract(&self.shard_count[shard].files, files);
    }

    pub(crate) fn add_waiting_bytes(&self, shard: usize, bytes: u64) {
        self.shard_count[shard].waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn sub_waiting_bytes(&self, shard: usize, bytes: u64) {
        saturating_subtract(&self.shard_count[shard].waiting_bytes, bytes);
    }
}

/// Load and store are enough, because only the shard itself writes its counters.
fn saturating_subtract(counter: &AtomicU64, value: u64) {
    let now = counter.load(Ordering::Relaxed).saturating_sub(value);
    counter.store(now, Ordering::Relaxed);
}
