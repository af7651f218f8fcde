//! Evicts blobs and results when a shard exceeds its allowance, and compacts segments.

pub(crate) mod compaction;
pub(crate) mod evict;
pub(crate) mod eviction_plan;
pub(crate) mod quota_eviction;
pub(crate) mod recent_writes;
pub(crate) mod record_copies;
pub(crate) mod segment_compression;
