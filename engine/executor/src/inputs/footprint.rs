//! What cached trees and pooled copies count toward the limits of the input cache.

use crate::inputs::tree::{BLOCK_BYTES, TreeSize};
use cache::SpaceUsage;
use std::sync::atomic::Ordering::Relaxed;

/// An inode and a directory entry on disk.
const BYTES_PER_ENTRY: u64 = 320;

/// An amount for each limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Footprint {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl Footprint {
    /// The footprint of a layer, in which large files are stubs.
    pub(crate) const fn of_layer(size: &TreeSize) -> Self {
        let metadata = size.entries * BYTES_PER_ENTRY + size.directories * BLOCK_BYTES;
        Self { entries: size.entries, bytes: metadata + size.small_bytes }
    }

    pub(crate) fn of_copy(size: &TreeSize) -> Self {
        Self::of_layer(size).plus(Self { entries: 0, bytes: size.large_bytes })
    }

    /// What the input cache takes of a disk.
    pub(crate) fn used(disk: &SpaceUsage) -> Self {
        let usage = disk.input_cache();
        Self { entries: usage.files.load(Relaxed), bytes: usage.bytes.load(Relaxed) }
    }

    /// What the input cache may take of a disk. The store lowers this as it fills.
    pub(crate) fn limit(disk: &SpaceUsage, entries_max: u64) -> Self {
        let usage = disk.input_cache();
        let entries = usage.files_max.load(Relaxed).min(entries_max);
        Self { entries, bytes: usage.bytes_max.load(Relaxed) }
    }

    pub(crate) fn charge(self, disk: &SpaceUsage) {
        disk.input_cache().files.fetch_add(self.entries, Relaxed);
        disk.input_cache().bytes.fetch_add(self.bytes, Relaxed);
    }

    pub(crate) fn refund(self, disk: &SpaceUsage) {
        disk.input_cache().files.fetch_sub(self.entries, Relaxed);
        disk.input_cache().bytes.fetch_sub(self.bytes, Relaxed);
    }

    pub(crate) fn sum(all: impl Iterator<Item = Self>) -> Self {
        all.fold(Self::default(), Self::plus)
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub(crate) const fn exceeds(self, limit: Self) -> bool {
        self.entries > limit.entries || self.bytes > limit.bytes
    }

    pub(crate) fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            entries: combine(self.entries, other.entries),
            bytes: combine(self.bytes, other.bytes),
        }
    }
}
