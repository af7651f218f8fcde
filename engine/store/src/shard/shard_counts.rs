//! Counters of a shard's contents.

use crate::shard::{EvictionCounts, ScrubCounts, Shard};
use crossbeam_utils::CachePadded;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// What a shard stores at one moment. Sizes in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardCounts {
    /// Blobs.
    pub blobs: usize,
    /// Action results.
    pub results: usize,
    /// Disk space that the blobs and results of all shards use.
    pub used_bytes: u64,
    /// Memory of the shard's index.
    pub index_bytes: u64,
    /// Its limit.
    pub index_bytes_max: u64,
    /// Segments that the shard reads from.
    pub segments: usize,
    /// This shard's part of the size of those segments.
    pub segment_bytes: u64,
    /// Bytes in the segments that belong to a blob or result in the index.
    pub live_bytes: u64,
    /// Disk space of compressed blobs.
    pub compressed_bytes: u64,
    /// The sizes of these blobs.
    pub compressed_content_bytes: u64,
    /// How long blobs stayed after their last use, as of the last eviction for lack of space; 0 =
    /// there was none.
    pub retention_seconds: u32,
    /// Writes that were refused since the start for lack of space.
    pub refused_writes: u64,
    /// Evictions since the start.
    pub evictions: EvictionCounts,
    /// Blobs that were read again since the start to find damage.
    pub scrub: ScrubCounts,
    /// Damaged records and files that any read has found since the start.
    pub damaged: u64,
    /// Acknowledged writes that a power failure would lose.
    pub unsynced_writes: u64,
}

impl ShardCounts {
    /// Only the counters, which outlive the shard's disk.
    pub(crate) fn counters(&self) -> Self {
        let Self { refused_writes, evictions, scrub, damaged, .. } = *self;
        Self { refused_writes, evictions, scrub, damaged, ..Self::default() }
    }

    /// The counts of two shards of one core together.
    pub(crate) fn plus(self, other: Self) -> Self {
        let retentions = [self.retention_seconds, other.retention_seconds].into_iter();
        let (evictions, scrub) = (self.evictions, self.scrub);
        Self {
            blobs: self.blobs + other.blobs,
            results: self.results + other.results,
            used_bytes: self.used_bytes + other.used_bytes,
            index_bytes: self.index_bytes + other.index_bytes,
            index_bytes_max: self.index_bytes_max.max(other.index_bytes_max),
            segments: self.segments + other.segments,
            segment_bytes: self.segment_bytes + other.segment_bytes,
            live_bytes: self.live_bytes + other.live_bytes,
            compressed_bytes: self.compressed_bytes + other.compressed_bytes,
            compressed_content_bytes: self.compressed_content_bytes
                + other.compressed_content_bytes,
            retention_seconds: retentions.filter(|seconds| *seconds > 0).min().unwrap_or(0),
            refused_writes: self.refused_writes + other.refused_writes,
            evictions: EvictionCounts {
                blobs: evictions.blobs + other.evictions.blobs,
                results: evictions.results + other.evictions.results,
                freed_bytes: evictions.freed_bytes + other.evictions.freed_bytes,
                copied_bytes: evictions.copied_bytes + other.evictions.copied_bytes,
                leases_broken: evictions.leases_broken + other.evictions.leases_broken,
            },
            scrub: ScrubCounts {
                bytes: scrub.bytes + other.scrub.bytes,
                passes: scrub.passes + other.scrub.passes,
                damaged: scrub.damaged + other.scrub.damaged,
            },
            damaged: self.damaged + other.damaged,
            unsynced_writes: self.unsynced_writes + other.unsynced_writes,
        }
    }
}

impl Shard {
    pub(crate) fn counts(&self) -> ShardCounts {
        let (index, results) = (self.index.borrow(), self.action_results.borrow());
        let bytes = index.bytes();
        ShardCounts {
            blobs: index.len(),
            results: results.len() - results.hidden_len(),
            used_bytes: self.store_used_bytes(),
            index_bytes: self.index_bytes(),
            index_bytes_max: self.core_index_bytes_max(),
            segments: self.segments.set.len(),
            segment_bytes: self.segments.set.bytes(),
            live_bytes: bytes.records + results.record_bytes(),
            compressed_bytes: bytes.compressed,
            compressed_content_bytes: bytes.compressed_content,
            retention_seconds: self.space.retention_seconds(),
            refused_writes: self.space.refused_writes(),
            evictions: self.evictions.get(),
            scrub: self.scrub_counts.get(),
            damaged: self.damaged.get(),
            unsynced_writes: self.unsynced_writes(),
        }
    }
}

/// The number of blobs that each shard has lost: damaged, or evicted during their lease. Any thread
/// can read it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LostBlobs(Arc<[CachePadded<ShardLosses>]>);

#[derive(Default)]
struct ShardLosses {
    lost: AtomicU64,
    /// The same without disks that have left service.
    damaged: AtomicU64,
    /// Blobs without a lease that were evicted within `store.lease` of their last use.
    evicted_early: AtomicU64,
}

/// Counts the blobs that one shard loses.
#[derive(Clone)]
pub(crate) struct LostBlobCounter {
    all: LostBlobs,
    shard: u16,
}

impl LostBlobs {
    pub(crate) fn new(shards: u16) -> Self {
        Self((0..shards).map(|_| CachePadded::default()).collect())
    }

    pub(crate) fn counter(&self, shard: u16) -> LostBlobCounter {
        LostBlobCounter { all: self.clone(), shard }
    }

    /// Blobs that one shard has lost.
    pub(crate) fn of(&self, shard: u16) -> u64 {
        self.0[usize::from(shard)].lost.load(Ordering::Relaxed)
    }

    /// Blobs that all shards have lost.
    pub(crate) fn total(&self) -> u64 {
        self.0.iter().map(|shard| shard.lost.load(Ordering::Acquire)).sum()
    }

    pub(crate) fn damaged(&self) -> u64 {
        self.0.iter().map(|shard| shard.damaged.load(Ordering::Acquire)).sum()
    }

    /// Blobs that all shards have evicted early.
    pub(crate) fn evicted_early(&self) -> u64 {
        self.0.iter().map(|shard| shard.evicted_early.load(Ordering::Acquire)).sum()
    }
}

impl LostBlobCounter {
    /// Whether this is one of those counters.
    pub(crate) fn is_part_of(&self, lost_blobs: &LostBlobs) -> bool {
        Arc::ptr_eq(&self.all.0, &lost_blobs.0)
    }

    /// Counts a blob that clients may believe to be present and that is not any more.
    pub(crate) fn add(&self) {
        self.add_unavailable();
        self.all.0[usize::from(self.shard)].damaged.fetch_add(1, Ordering::Release);
    }

    /// Counts a loss that casts no doubt on earlier reads.
    pub(crate) fn add_unavailable(&self) {
        self.all.0[usize::from(self.shard)].lost.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn add_early_eviction(&self) {
        self.all.0[usize::from(self.shard)].evicted_early.fetch_add(1, Ordering::Release);
    }
}
