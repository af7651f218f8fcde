//! A shard stores one range of digests on one disk, and is served by one core.
//!
//! Small blobs and action results are records in segments, large blobs are files. The index is in
//! memory and has each blob's location. Invariants:
//! - A blob that `find_missing` does not report can be read, as long as its lease runs.
//! - A blob's file never changes after it got its name, neither its content nor its mode.
//! - No borrow of a `RefCell` lives across an await. Nothing needs a lock, because only one core
//!   uses a shard.

pub(crate) mod action_results;
pub(crate) mod core_shared;
pub(crate) mod direct_reads;
pub(crate) mod directory_access;
pub mod disk_layout;
pub(crate) mod durability;
pub(crate) mod eviction;
pub(crate) mod files;
pub(crate) mod hints;
pub(crate) mod hot_records;
pub(crate) mod index;
pub(crate) mod moves;
pub(crate) mod offline;
pub(crate) mod read_blob;
pub(crate) mod recovery;
pub(crate) mod segments;
pub mod settings;
pub(crate) mod shard_counts;
pub(crate) mod space;
pub(crate) mod verification;
pub(crate) mod write_batch;
pub(crate) mod write_blob;

pub use crate::shard::{
    action_results::{MergeResults, UpdateResult},
    disk_layout::{StoreLayout, StoreLock},
    eviction::evict::EvictionCounts,
    offline::{
        maintenance::CompactionReport,
        offline_store::{OfflineStore, StoreStatistics, USE_BUCKETS, VerifyReport},
    },
    recovery::progress::RecoveryProgress,
    settings::{LiveSettings, StoreContext, StoreResources},
    shard_counts::ShardCounts,
    space::{
        quotas::{Quota, QuotaOwner, Quotas},
        usage::{SpaceAllowance, SpaceUsage},
    },
    verification::{
        scrub::ScrubCounts,
        verify::{LostEntries, LostEntry},
    },
};

pub(crate) use crate::shard::{
    core_shared::CoreShared,
    recovery::recover::RecoveredShard,
    shard_counts::{LostBlobCounter, LostBlobs},
};

pub use crate::shard::space::{
    quotas::StoreUser,
    temporary::{TemporaryRequest, TemporarySpace},
};

use crate::{
    blob::Result,
    shard::{
        direct_reads::MissHistory,
        durability::sync_state::SyncState,
        eviction::{quota_eviction::ReportedUsage, recent_writes::RecentWrites},
        files::{compressed_uploads::CompressedUploads, name_locks::NameLocks},
        hints::save::HintFile,
        hot_records::HotRecords,
        index::{
            action_result_index::{ActionResultIndex, ResultFloors},
            blob_entry::BlobEntry,
            blob_index::BlobIndex,
        },
        segments::writer::SegmentWriter,
        space::reservation::ShardSpace,
        verification::scrub::ScrubPosition,
    },
};
use base::{
    blob_error::BlobError,
    digest::{Digest, HASH_BYTES},
};
use futures_util::future::{join, join5};
use runtime::{
    Env,
    executor::{self, SchedulingClass},
};
use std::{
    cell::{Cell, RefCell},
    ops::Range,
    rc::Rc,
    sync::atomic::Ordering,
};
use tokio::sync::Mutex;

/// Index entries that are fetched from memory together: about as many cache misses as a CPU handles
/// at once.
const PREFETCHED_MAX: usize = 16;

/// A shard of the store.
pub struct Shard {
    pub(crate) env: Rc<Env>,
    context: StoreContext,
    core: CoreShared,
    index: RefCell<BlobIndex>,
    action_results: RefCell<ActionResultIndex>,
    result_floors: RefCell<ResultFloors>,
    segments: SegmentWriter,
    hot_records: HotRecords,
    misses: MissHistory,
    space: Rc<ShardSpace>,
    /// Keep the names of a blob's files from being created and removed at the same time.
    name_locks: NameLocks,
    /// Keep an action result from being stored and copied at the same time.
    result_locks: NameLocks,
    compressed_uploads: CompressedUploads,
    /// Held while a segment is compacted.
    compaction_lock: Mutex<()>,
    direct_buffers: files::file_writer::DirectBuffers,
    evictions: Cell<EvictionCounts>,
    scrub_counts: Cell<ScrubCounts>,
    scrub_position: Cell<ScrubPosition>,
    hint_file: HintFile,
    /// Damaged records and files that any read has found.
    damaged: Cell<u64>,
    sync_state: SyncState,
    reported_usage: ReportedUsage,
    recent_writes: RecentWrites,
}

/// The time at which a blob is used, and the end of the lease that it gets, in seconds of the
/// core's clock.
#[derive(Clone, Copy)]
struct UseTimes {
    now: u32,
    leased_until: u32,
}

impl UseTimes {
    /// Notes a use of a blob, and the instance that it is for.
    #[inline]
    fn note_use(self, entry: &mut BlobEntry, user: StoreUser) {
        if user.is_background && entry.last_use != 0 {
            return;
        }
        entry.note_use(self.now, if user.takes_leases() { self.leased_until } else { 0 });
        if let Some(owner) = user.quota_owner {
            entry.note_use_by(owner);
        }
    }
}

impl Shard {
    /// Opens a shard on what recovery found. `env` has the files of its disk.
    pub(crate) fn open(
        env: Rc<Env>,
        context: StoreContext,
        recovered: RecoveredShard,
        core: &CoreShared,
    ) -> Rc<Self> {
        let RecoveredShard { index, action_results, segments, next_segment, .. } = recovered;
        let RecoveredShard { usage, shard, store_directory, unsynced_marker, .. } = recovered;
        let RecoveredShard { result_floors, hints, .. } = recovered;
        let space = Rc::new(ShardSpace::new(usage, shard));
        let is_empty = index.len() == 0 && action_results.len() == 0;
        let first_segment = next_segment.load(Ordering::Relaxed);
        let segments =
            SegmentWriter::new(env.clone(), context.clone(), next_segment, space.clone(), segments);
        let sync_state = SyncState::new(store_directory, !is_empty, first_segment, unsynced_marker);
        let shard = Rc::new(Self {
            env,
            core: core.clone(),
            index: RefCell::new(index),
            action_results: RefCell::new(action_results),
            result_floors: RefCell::new(result_floors),
            segments,
            hot_records: HotRecords::new(context.disk_count()),
            context,
            misses: MissHistory::default(),
            space,
            name_locks: NameLocks::default(),
            result_locks: NameLocks::default(),
            compressed_uploads: CompressedUploads::default(),
            compaction_lock: Mutex::default(),
            direct_buffers: files::file_writer::DirectBuffers::default(),
            evictions: Cell::default(),
            scrub_counts: Cell::default(),
            scrub_position: Cell::new(hints.scrub_position),
            hint_file: HintFile::new(shard, hints, is_empty),
            damaged: Cell::default(),
            sync_state,
            reported_usage: ReportedUsage::default(),
            recent_writes: RecentWrites::default(),
        });
        core.add_shard(&shard);
        shard
    }

    /// Runs the work in the background, each job in its scheduling class; never returns.
    pub(crate) async fn run_jobs(self: Rc<Self>) {
        use SchedulingClass::{Compression, Eviction, Scrubbing};
        let [evicts, compresses, scrubs, checks, hints] = [(); 5].map(|()| self.clone());
        let jobs = join5(
            executor::in_class(Eviction, async move { evicts.run_eviction().await }),
            executor::in_class(Compression, async move { compresses.run_compression().await }),
            executor::in_class(Scrubbing, async move { scrubs.scrub().await }),
            executor::in_class(Scrubbing, async move { checks.check_linked_files().await }),
            executor::in_class(Scrubbing, async move { hints.keep_hints_saved().await }),
        );
        join(self.sync_epochs(), jobs).await;
    }

    /// Syncs and seals the active segment, so that the next start has nothing to scan.
    pub(crate) async fn close(&self) {
        let synced = self.sync_epoch().await;
        match self.segments.seal_active_segment().await {
            Ok(has_sealed) => {
                if has_sealed {
                    // A start trusts hints only for segments that are older.
                    self.hint_file.note_change(self.env.clock.seconds());
                }
                if synced {
                    self.remove_unsynced_marker().await;
                }
            }
            Err(error) => tracing::error!(%error, "the active segment could not be sealed"),
        }
        self.save_hints().await;
    }

    /// Frees the memory of a shard whose disk has left service.
    pub(crate) async fn discard(self: &Rc<Self>) {
        self.core.remove_shard(self);
        self.reported_usage.withdraw(&self.context.quotas);
        let (index, results) = (self.index.take(), self.action_results.take());
        index.free_gradually().await;
        results.free_gradually().await;
    }

    /// Whether the shard has a blob. This does not count as a use.
    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.index.borrow().get(digest).is_some()
    }

    /// Has the CPU fetch the index entries of these blobs.
    pub(crate) fn prefetch<'a>(&self, digests: impl Iterator<Item = &'a Digest>) {
        let index = self.index.borrow();
        digests.for_each(|digest| index.prefetch(std::slice::from_ref(digest)));
    }

    /// Keeps the digests of absent blobs, and renews the leases of the others.
    pub(crate) fn retain_missing(&self, digests: &mut Vec<Digest>) {
        let (times, user) = (self.use_times(), self.core.user.get());
        let mut index = self.index.borrow_mut();
        // The missing ones move to the front: a list of their own could be as long.
        let mut missing = 0;
        for start in (0..digests.len()).step_by(PREFETCHED_MAX) {
            let end = digests.len().min(start + PREFETCHED_MAX);
            index.prefetch(&digests[start..end]);
            for at in start..end {
                let digest = &digests[at];
                if !index.note_use(digest, |entry| times.note_use(entry, user))
                    && !digest.is_empty()
                {
                    digests[missing] = *digest;
                    missing += 1;
                }
            }
        }
        digests.truncate(missing);
    }

    /// Has these blobs count as unused for as long as blobs are to stay at least.
    pub(crate) fn mark_spare(&self, digests: &[Digest]) {
        let goal = self.context.live_settings.leases().goal;
        let last_use = self.env.clock.seconds().saturating_sub(goal).max(1);
        let mut index = self.index.borrow_mut();
        for digest in digests {
            if let Some(mut entry) = index.get_mut(digest) {
                entry.last_use = last_use.min(entry.last_use);
            }
        }
    }

    /// Ends the leases of those blobs that only one request has leased.
    pub(crate) fn release_leases(&self, digests: &[Digest]) {
        let mut index = self.index.borrow_mut();
        for digest in digests {
            if let Some(mut entry) = index.get_mut(digest) {
                entry.release_sole_lease();
            }
        }
        self.space.forget_failed_eviction();
    }

    pub(crate) fn add_leases(&self, leases: &[(Digest, u32)]) {
        let (now, seconds_max) = (self.env.clock.seconds(), self.lease_seconds());
        let mut index = self.index.borrow_mut();
        for (digest, seconds) in leases {
            if let Some(mut entry) = index.get_mut(digest) {
                entry.extend_lease(now.saturating_add(seconds_max.min(*seconds)));
            }
        }
    }

    /// Visits the blobs in one part of the index, and lets other tasks run in between. It may miss
    /// a blob that they change, or visit it twice.
    pub(crate) async fn visit_blobs(&self, part: usize, mut visit: impl FnMut(&BlobEntry)) {
        for table in 0..index::blob_tables::TABLES_PER_PART {
            self.index.borrow().table(part, table).for_each(|entry| visit(&entry));
            runtime::executor::yield_if_needed().await;
        }
    }

    /// The digests of the wanted blobs in one part of the index.
    pub(crate) async fn select_blobs(
        &self,
        part: usize,
        is_wanted: impl Fn(&BlobEntry) -> bool,
    ) -> Vec<Digest> {
        let mut found = Vec::new();
        self.visit_blobs(part, |entry| found.extend(is_wanted(entry).then(|| entry.digest())))
            .await;
        found
    }

    /// The blobs in some parts of the index, each with the seconds since its last use.
    pub(crate) fn blobs_in_parts(&self, parts: Range<usize>) -> Vec<(Digest, u32)> {
        let (index, now) = (self.index.borrow(), self.env.clock.seconds());
        let blobs = parts.flat_map(|part| index.part(part));
        blobs.map(|entry| (entry.digest(), now.saturating_sub(entry.last_use))).collect()
    }

    /// The digest of the blob with the function and hash of `named`, if it is present. Renews its
    /// lease.
    pub(crate) fn find_by_hash(&self, named: &Digest) -> Option<Digest> {
        let digest = self.index.borrow().find_by_hash(named)?;
        self.note_use(&digest).is_ok().then_some(digest)
    }

    /// Extends the leases of blobs. Action results have no lease: they count as used now, so that
    /// others are evicted before them.
    pub(crate) fn extend_leases(
        &self,
        blobs: &[Digest],
        results: &[[u8; HASH_BYTES]],
        seconds: u32,
    ) {
        let now = self.use_times().now;
        let mut index = self.index.borrow_mut();
        for digest in blobs {
            if let Some(mut entry) = index.get_mut(digest) {
                entry.extend_lease(now.saturating_add(seconds));
            }
        }
        let mut action_results = self.action_results.borrow_mut();
        for key in results {
            if let Some(entry) = action_results.get_mut(key) {
                entry.last_use = now;
            }
        }
    }

    /// Notes that a blob is used now and renews its lease. Returns its index entry.
    fn note_use(&self, digest: &Digest) -> Result<BlobEntry> {
        self.note_use_at(self.use_times(), digest).ok_or(BlobError::NotFound(*digest))
    }

    /// Notes a use by a write, after which the blob is the last to be evicted.
    fn note_write(&self, digest: &Digest) -> Result<BlobEntry> {
        let entry = self.note_use(digest)?;
        if !self.core.user.get().is_background {
            self.recent_writes.add(&entry);
        }
        Ok(entry)
    }

    /// Notes a use with times that several blobs of one request share.
    fn note_use_at(&self, times: UseTimes, digest: &Digest) -> Option<BlobEntry> {
        let mut index = self.index.borrow_mut();
        let mut entry = index.get_mut(digest)?;
        times.note_use(&mut entry, self.core.user.get());
        Some(*entry)
    }

    /// A use leases a blob for one and a half times the setting, so that an action result whose
    /// blobs were just checked can be served for a while without checking them again.
    fn use_times(&self) -> UseTimes {
        let (now, lease) = (self.env.clock.seconds(), self.lease_seconds());
        self.hint_file.note_change(now);
        UseTimes { now, leased_until: now.saturating_add(lease).saturating_add(lease / 2) }
    }

    fn lease_seconds(&self) -> u32 {
        self.context.live_settings.leases().lease
    }
}

#[cfg(test)]
pub(crate) mod compression_tests;
#[cfg(test)]
pub(crate) mod contract_tests;
#[cfg(test)]
pub(crate) mod eviction_tests;
#[cfg(any(test, feature = "simulation"))]
#[cfg_attr(not(test), expect(dead_code, reason = "tests of other crates use only a part"))]
pub(crate) mod inspect_for_tests;
#[cfg(test)]
mod resource_tests;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
pub(crate) mod unused_blobs_tests;
