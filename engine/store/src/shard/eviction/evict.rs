//! Evicts blobs and action results when a shard exceeds its allowance, or its index the memory for
//! it.
//!
//! 1. Build a histogram of the shard's bytes by last use.
//! 2. Find the cutoff age beyond which everything is evicted. Leased blobs stay: if nothing else is
//!    left, writes are refused (`space/reservation.rs`). Of the blobs at the cutoff age, those
//!    written last stay too, as far as the others free enough ([`super::recent_writes`]).
//! 3. Remove the files of those blobs until enough is free.
//! 4. If that is not enough, compact segments ([`super::compaction`]): those with the least live
//!    data first. At least a third of a segment must become free, else the copying is not worth it.
//!
//! Each step looks at one part of the index at a time, so that the core serves requests in between.

use crate::{
    blob::BlobLocation,
    shard::{
        Shard,
        eviction::{
            eviction_plan::{EvictionPlan, ShardAges},
            quota_eviction::QUOTA_CHECK_INTERVAL,
        },
        index::{blob_entry::BlobEntry, blob_index::INDEX_PARTS},
        segments::format::FOOTER_ENTRY_BYTES,
    },
};
use base::{
    blob_error::BlobError,
    digest::{Digest, HASH_BYTES},
};
use foldhash::HashMap;
use futures_lite::future::yield_now;
use futures_util::future::select;
use std::{ops::RangeInclusive, pin::pin, time::Duration};

/// How soon after a round a shard checks again whether it has too much.
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often it checks otherwise. A limited allowance wakes it at once.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause after a round that freed nothing: leases have to end first. The pause is at
/// least twenty times as long as the round, which costs a twentieth of the core.
const PAUSE_AFTER_NO_PROGRESS: Duration = Duration::from_secs(1);
/// How often blobs are evicted that nobody used for `unused_max`: each sixteenth of that time,
/// within these bounds.
const UNUSED_CHECK_INTERVAL: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3600);
/// Blobs whose files are removed together.
const REMOVED_BLOBS_MAX: usize = 64;
/// Bytes that may be copied for each one that becomes free.
const COPIED_FOR_FREED_MAX: u64 = 2;
/// The same if writes will be refused soon.
const COPIED_FOR_FREED_MAX_NEARLY_FULL: u64 = 8;

/// Segments that one round fails to compact before it ends.
const FAILED_COMPACTIONS_MAX: usize = 8;

/// Evictions since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionCounts {
    /// Blobs that are absent because of it.
    pub blobs: u64,
    /// Action results.
    pub results: u64,
    /// Disk space that became free.
    pub freed_bytes: u64,
    /// Bytes of records that were copied to another segment by compaction.
    pub copied_bytes: u64,
    /// Blobs that were evicted during their lease; 0, unless there is a defect.
    pub leases_broken: u64,
}

/// Bytes of one segment that are not evicted.
#[derive(Clone, Copy, Default)]
struct BytesToKeep {
    bytes: u64,
    /// What those records add to a footer.
    footer_bytes: u64,
    /// Of those, the bytes that compaction must copy.
    protected: u64,
    /// Whether the plan evicts any record of the segment.
    has_evicted: bool,
}

impl BytesToKeep {
    fn add(&mut self, bytes: u64, is_evicted: bool, is_protected: bool) {
        self.has_evicted |= is_evicted;
        self.bytes += if is_evicted { 0 } else { bytes };
        self.footer_bytes += if is_evicted { 0 } else { FOOTER_ENTRY_BYTES as u64 };
        self.protected += if is_protected { bytes } else { 0 };
    }
}

impl Shard {
    /// Keeps the shard within its allowance; never returns.
    pub(crate) async fn run_eviction(&self) {
        // Recovery also finds expired records whose segments were not worth compacting.
        self.evict_unused().await;
        let mut last_unused_check = self.env.clock.now();
        let mut last_quota_check = last_unused_check;
        let mut interval = EVICTION_CHECK_INTERVAL;
        loop {
            let eviction_needed = pin!(self.space.wait_for_eviction_need());
            select(eviction_needed, pin!(self.env.timers.next_period(interval))).await;
            let pause = (self.context.settings.unused_max / 16)
                .clamp(*UNUSED_CHECK_INTERVAL.start(), *UNUSED_CHECK_INTERVAL.end());
            if self.env.clock.now().saturating_sub(last_unused_check) >= pause {
                last_unused_check = self.env.clock.now();
                self.evict_unused().await;
            }
            if self.env.clock.now().saturating_sub(last_quota_check) >= QUOTA_CHECK_INTERVAL {
                last_quota_check = self.env.clock.now();
                self.enforce_quotas().await;
            }
            if self.space.excess() == (0, 0) && self.index_bytes_goal().is_none() {
                self.space.forget_failed_eviction();
                interval = IDLE_CHECK_INTERVAL;
                continue;
            }
            interval = EVICTION_CHECK_INTERVAL;
            let started_at = self.env.clock.now();
            let freed_enough = self.evict_once().await;
            self.space.finish_eviction_round(freed_enough);
            self.shrink_index().await;
            if !freed_enough {
                let took = self.env.clock.now().saturating_sub(started_at);
                self.env.timers.sleep((took * 20).max(PAUSE_AFTER_NO_PROGRESS)).await;
            }
        }
    }

    /// One round of eviction. Returns whether it freed space, or enabled the next round to: by
    /// sealing a segment, or by giving up recent writes.
    pub(crate) async fn evict_once(&self) -> bool {
        let before = self.evictions.get().freed_bytes;
        let (bytes, files) = self.space.excess();
        let ages = self.measure_ages().await;
        let index_goal = self.index_bytes_goal().unwrap_or(u64::MAX);
        let index_excess = || self.index_bytes().saturating_sub(index_goal);
        let plan = ages.freeing_memory(ages.plan_eviction(bytes, files), index_excess());
        let spare_bytes = ages.evictable_bytes(&plan).saturating_sub(bytes);
        self.recent_writes.fit_to(&plan, spare_bytes, &self.index.borrow());
        if bytes > 0 {
            // Without a plan only leased blobs are left.
            let retention = plan.retention_seconds().unwrap_or_else(|| self.lease_seconds());
            self.space.set_retention_seconds(retention.max(1));
        }
        if ages.has_evictable_files(&plan) {
            self.evict_files(&plan, || self.space.excess() == (0, 0) && index_excess() == 0).await;
        }
        let (bytes, _) = self.space.excess();
        let is_enough = |freed: u64| freed >= bytes && index_excess() == 0;
        let sealed = !is_enough(0) && self.evict_segments(&plan, is_enough).await;
        sealed
            || self.evictions.get().freed_bytes > before
            || self.recent_writes.forget_older_half()
    }

    /// Whether a blob stays whatever its age: it has a lease, or it is one of the latest writes and
    /// the plan only makes space.
    pub(crate) fn is_protected(&self, plan: &EvictionPlan, entry: &BlobEntry) -> bool {
        plan.keeps_lease(entry) || !plan.is_selective() && self.recent_writes.contains(entry)
    }

    fn evicts_files(&self, plan: &EvictionPlan, entry: &BlobEntry) -> bool {
        entry.files_and_bytes().0 > 0 && plan.evicts_files(entry) && !self.is_protected(plan, entry)
    }

    /// Evicts what nobody used for `unused_max`, even if there is room.
    pub(crate) async fn evict_unused(&self) {
        let unused = u32::try_from(self.context.settings.unused_max.as_secs()).unwrap_or(u32::MAX);
        if unused == 0 {
            return;
        }
        let leases = self.context.live_settings.leases();
        let plan = EvictionPlan::for_unused(self.env.clock.seconds(), leases, unused);
        self.evict_selected(&plan).await;
    }

    /// Evicts all that an age limit or a quota selects. A segment is compacted only if that frees a
    /// third of it. In the others the records just leave the index.
    pub(crate) async fn evict_selected(&self, plan: &EvictionPlan) {
        self.evict_files(plan, || false).await;
        let kept = self.bytes_to_keep_by_segment(plan).await;
        let worth = |(id, bytes): (u32, u64)| {
            let stay = kept.get(&id).filter(|stay| stay.has_evicted)?;
            let copied = stay.bytes + stay.footer_bytes;
            let freed = bytes.saturating_sub(copied);
            (freed * COPIED_FOR_FREED_MAX >= copied).then_some((id, bytes, freed))
        };
        if self.segments.set.active().and_then(worth).is_some() {
            self.seal_for_eviction().await;
        }
        let segments = self.segments.set.evictable().into_iter().filter_map(worth).collect();
        self.compact_segments(segments, plan, |_| false).await;
        if kept.values().any(|stay| stay.has_evicted) {
            self.forget_selected_records(plan).await;
        }
    }

    async fn forget_selected_records(&self, plan: &EvictionPlan) {
        let is_selected = |entry: &BlobEntry| {
            entry.is_in(BlobLocation::Segment) && plan.evicts(entry) && entry.location_count() == 1
        };
        for part in 0..INDEX_PARTS {
            for digest in self.select_blobs(part, is_selected).await {
                let entry = self.index.borrow().get(&digest);
                if entry.is_some_and(|entry| is_selected(&entry)) {
                    self.forget_evicted_location(&digest, BlobLocation::Segment);
                }
            }
            let expired: Vec<_> = (self.action_results.borrow().part(part))
                .filter(|result| result.is_present() && plan.evicts_result(result.last_use))
                .map(|result| result.key)
                .collect();
            expired.iter().for_each(|key| self.evict_result(key));
            yield_now().await;
        }
    }

    /// Makes a result absent. Its entry stays until its segment is removed.
    pub(crate) fn evict_result(&self, key: &[u8; HASH_BYTES]) {
        if self.action_results.borrow_mut().hide(key) {
            self.count_evictions(|evictions| evictions.results += 1);
        }
    }

    /// Measures how much of the shard was last used how long ago.
    pub(crate) async fn measure_ages(&self) -> ShardAges {
        let leases = self.context.live_settings.leases();
        let mut ages = ShardAges::new(self.env.clock.seconds(), leases);
        for part in 0..INDEX_PARTS {
            self.visit_blobs(part, |entry| ages.add_blob(entry)).await;
            for result in self.action_results.borrow().part(part) {
                ages.add_result(result.last_use, result.record_bytes());
            }
            yield_now().await;
        }
        ages
    }

    /// Removes the files of blobs that the plan evicts, until `enough` returns true.
    pub(crate) async fn evict_files(&self, plan: &EvictionPlan, enough: impl Fn() -> bool) {
        for part in 0..INDEX_PARTS {
            let found = self.select_blobs(part, |entry| self.evicts_files(plan, entry)).await;
            for digests in found.chunks(REMOVED_BLOBS_MAX) {
                if enough() {
                    return;
                }
                self.remove_files(digests, plan).await;
            }
            yield_now().await;
        }
    }

    /// Removes the files of these blobs, except those that were used meanwhile.
    async fn remove_files(&self, digests: &[Digest], plan: &EvictionPlan) {
        let (mut removing, mut paths, mut freed) = (Vec::new(), Vec::new(), Vec::new());
        for digest in digests {
            let entry = self.index.borrow().get(digest);
            // The blob was used or leased since it was selected.
            let Some(entry) = entry.filter(|entry| self.evicts_files(plan, entry)) else {
                continue;
            };
            let Some(guard) = self.name_locks.try_lock_to_remove(digest.hash()) else { continue };
            removing.push(guard);
            for location in BlobLocation::FILES.into_iter().filter(|file| entry.is_in(*file)) {
                self.forget_evicted_location(digest, location);
                paths.push(self.context.layout.blob_path(digest, location));
                freed.push(entry.file_bytes(location));
            }
        }
        if let Err(error) = self.env.disk.remove_names(paths).await {
            tracing::error!(%error, "the file of an evicted blob could not be removed");
        }
        freed.into_iter().for_each(|bytes| {
            self.space.sub_file(bytes);
            self.count_evictions(|evictions| evictions.freed_bytes += bytes);
        });
    }

    /// Removes a location from the index before it is removed from the disk.
    pub(crate) fn forget_evicted_location(&self, digest: &Digest, location: BlobLocation) {
        let now = self.env.clock.seconds();
        let mut index = self.index.borrow_mut();
        let Some(entry) = index.get(digest) else { return };
        let was_leased = entry.lease_left(now) > 0;
        if !index.remove_location(digest, location) {
            return;
        }
        if was_leased {
            // A client was told that the blob is present.
            self.core.lost_blobs.add();
        } else if now.saturating_sub(entry.last_use) < self.lease_seconds() {
            self.core.lost_blobs.add_early_eviction();
        }
        self.count_evictions(|evictions| {
            evictions.blobs += 1;
            evictions.leases_broken += u64::from(was_leased);
        });
    }

    pub(crate) fn count_evictions(&self, add: impl FnOnce(&mut EvictionCounts)) {
        let mut evictions = self.evictions.get();
        add(&mut evictions);
        self.evictions.set(evictions);
    }

    /// Compacts segments until the freed bytes are enough. If there is none to compact, seals
    /// the active segment for the next round if that is worth it; returns whether it did.
    pub(crate) async fn evict_segments(
        &self,
        plan: &EvictionPlan,
        is_enough: impl Fn(u64) -> bool,
    ) -> bool {
        let kept = self.bytes_to_keep_by_segment(plan).await;
        let copied_max = match self.space.allowance().nearly_full {
            true => COPIED_FOR_FREED_MAX_NEARLY_FULL,
            false => COPIED_FOR_FREED_MAX,
        };
        let worth = |(id, bytes): (u32, u64)| {
            let stay = kept.get(&id).copied().unwrap_or_default();
            let copied = stay.bytes.min(bytes / 2).max(stay.protected);
            let freed = bytes.saturating_sub(copied);
            // Else the copying costs more than it frees.
            (freed > copied / copied_max).then_some((id, bytes, freed))
        };
        let settled = self.segments.set.evictable().into_iter();
        let segments: Vec<_> = settled.filter_map(worth).collect();
        let is_progress = self.compact_segments(segments, plan, is_enough).await;
        !is_progress
            && self.segments.set.active().and_then(worth).is_some()
            && self.seal_for_eviction().await
    }

    async fn seal_for_eviction(&self) -> bool {
        self.segments.seal_active_segment().await.unwrap_or_else(|error| {
            tracing::error!(%error, "the active segment could not be sealed");
            false
        })
    }

    /// Each segment comes with its bytes, and those that would become free. Returns whether any
    /// was compacted, or would be with more space.
    async fn compact_segments(
        &self,
        mut segments: Vec<(u32, u64, u64)>,
        plan: &EvictionPlan,
        is_enough: impl Fn(u64) -> bool,
    ) -> bool {
        // The segments of which the largest part becomes free come first.
        segments.sort_unstable_by(|(a, a_bytes, a_freed), (b, b_bytes, b_freed)| {
            let (left, right) = (b_freed * a_bytes, a_freed * b_bytes);
            left.cmp(&right).then(a.cmp(b))
        });
        let (count, mut freed, mut failures) = (segments.len(), 0, 0);
        for (id, _, frees) in segments {
            if is_enough(freed) || failures == FAILED_COMPACTIONS_MAX {
                break;
            }
            if let Err(error) = self.compact_segment(id, plan).await {
                let file = self.context.layout.segment_path(id);
                tracing::error!(file = %file.display(), %error, "can't compact the segment");
                if matches!(error, BlobError::Full) {
                    break;
                }
                failures += 1;
            } else if self.segments.set.file(id).is_none() {
                freed += frees;
            }
        }
        failures < count
    }

    /// How much of each segment the plan keeps.
    async fn bytes_to_keep_by_segment(&self, plan: &EvictionPlan) -> HashMap<u32, BytesToKeep> {
        let mut all: HashMap<u32, BytesToKeep> = HashMap::default();
        for part in 0..INDEX_PARTS {
            self.visit_blobs(part, |entry| {
                let Some(place) = entry.record_location() else { return };
                let kept = all.entry(place.segment).or_default();
                let is_protected = self.is_protected(plan, entry);
                kept.add(entry.record_bytes(), plan.evicts(entry) && !is_protected, is_protected);
            })
            .await;
            for result in self.action_results.borrow().part(part) {
                let (kept, used) =
                    (all.entry(result.location.segment).or_default(), result.last_use);
                if !result.is_hidden() {
                    kept.add(
                        result.record_bytes(),
                        plan.evicts_result(used),
                        plan.keeps_result(used),
                    );
                }
            }
            yield_now().await;
        }
        all
    }
}
