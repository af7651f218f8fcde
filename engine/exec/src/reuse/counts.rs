//! The metrics of reuse.

use std::sync::atomic::AtomicU64;

/// Totals since the node started.
#[derive(Debug, Default)]
pub struct ReuseCounters {
    /// Runs whose used inputs were recorded.
    pub observed: AtomicU64,
    /// Actions that got the result of another one.
    pub reused: AtomicU64,
    /// The run time of those results.
    pub saved_microseconds: AtomicU64,
    /// Searches for a result to reuse.
    pub lookups: AtomicU64,
    /// Their duration, with that of reading the input directories.
    pub lookup_microseconds: AtomicU64,
    /// Reused results that were compared with real runs.
    pub checked: AtomicU64,
    /// Those that differed.
    pub wrong: AtomicU64,
}
