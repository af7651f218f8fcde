//! The CAS and the action cache of a node. No other crate can reach the store.
//!
//! A [`Cache`] creates a [`Cas`] for each request, from its caller and its instance. Quotas,
//! leases, chunks, a full disk, replicas and the upstream are all handled behind `Cas` and
//! [`ActionCache`]. Other caches implement [`base::tier::Tier`]; the other nodes implement
//! [`cluster::Replicas`].
//!
//! Invariant: a read of a blob from another cache completes only if its hash matches.
//! Invariant: no shard waits for another cache. A cache that hangs delays only the requests that
//! need it.

pub mod action_cache;
mod backlog;
mod cas;
pub mod chunks;
pub mod cluster;
mod node;
mod offline;
mod outbox;
mod recent_set;
mod repair;
mod request_pool;
mod stored_blob;
mod tier;
mod transfer;
pub mod transfer_threads;
mod upstream;

pub use self::{
    action_cache::ActionCache,
    backlog::{Backlog, BacklogConfig, BacklogStatus, BacklogWriter},
    cas::{Access, BlockingSpool, Cas, Spool, Upload},
    node::{Cache, CoreContext, CoreServer, StoreMonitor, UnstartedCores},
    offline::{OfflineCache, OfflineDeletion},
    outbox::Outbox,
    request_pool::RequestPool,
    tier::{
        batcher::{Batcher, CallInFlight},
        combined_queries::CombinedQueries,
        context::TierConfig,
        counters::{Counter, TierCounters},
        handle::TierHandle,
    },
    transfer::{BlobSource, MemoryBlobs, Transfer, TransferReport},
    upstream::UpstreamConfig,
};
// Only values and handles that cannot read or write arbitrary data.
pub use store::{
    ACTION_RESULT_PARTS, BLOB_PARTS, BlobReader, BlobUpload, CompressedReader, CompressedUpload,
    CoreCounts, InboxCounts, RunningCores,
    blob::{FillProgress, HashedFile, LinkSource, Result, source::UploadChunk},
    disks::{
        ClaimedDisks, DiskCheck, DiskHold, DiskHost, DiskList, DiskLock, DiskRoot, DiskState,
        DiskStatus, Disks, OpenDisk, RecoveredDisks, SpaceWatch, StateDisk, best_disks,
    },
    retention::{Retention, retention_problem},
    shard::{
        CompactionReport, LiveSettings, Quotas, RecoveryProgress, SpaceAllowance, SpaceUsage,
        StoreContext, StoreLayout, StoreLock, StoreResources, StoreStatistics, VerifyReport,
        disk_layout::MODE_PLAIN,
    },
    streams::blob_upload::RedirectedUpload,
};
#[cfg(feature = "simulation")]
pub use store::{blob::source::UploadPieces, sim::memory_store::MemoryDisk};
