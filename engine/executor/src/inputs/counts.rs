//! Counters for input staging.

use scheduler::{InputTotals, RERUN_CAUSES};
use std::sync::atomic::{AtomicU64, Ordering};

/// Totals of a node since it started. All workers add to them.
#[derive(Debug, Default)]
pub(crate) struct InputCounters {
    pub(crate) linked_files: AtomicU64,
    pub(crate) mounted_directories: AtomicU64,
    pub(crate) created_directories: AtomicU64,
    pub(crate) reused_directories: AtomicU64,
    pub(crate) evicted_directories: AtomicU64,
    pub(crate) repeated_runs: [AtomicU64; RERUN_CAUSES.len()],
}

impl InputCounters {
    /// The totals, without what the cache holds now.
    pub(crate) fn totals(&self) -> InputTotals {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        InputTotals {
            linked_files: read(&self.linked_files),
            mounted_directories: read(&self.mounted_directories),
            created_directories: read(&self.created_directories),
            reused_directories: read(&self.reused_directories),
            evicted_directories: read(&self.evicted_directories),
            repeated_runs: self.repeated_runs.each_ref().map(read),
            ..InputTotals::default()
        }
    }
}

/// How one action got its inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ActionInputCounts {
    /// Whether all files are small. The store verifies those as they are copied.
    pub(crate) are_verified: bool,
    /// Files that show the store's data without a copy.
    pub(crate) linked: FileTotals,
    /// Files that were copied.
    pub(crate) copied: FileTotals,
    /// Cached directories that were mounted or moved into its root.
    pub(crate) mounted_directories: u64,
    /// Directories that were found in the cache.
    pub(crate) reused_directories: u64,
    /// Directories that were added to the cache.
    pub(crate) created_directories: u64,
}

/// A number of files, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileTotals {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl FileTotals {
    pub(crate) const fn add_file(&mut self, bytes: u64) {
        self.count = self.count.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
    }
}
