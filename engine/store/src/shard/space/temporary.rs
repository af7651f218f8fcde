//! Disk space for content whose digest is not known yet: downloads and some HTTP bodies. It counts
//! toward `store.bytes_max` and `store.free_bytes_min`, and makes shards evict as a blob does.
//!
//! Content of unknown size may never end. It gets the free part of the store, or a quarter of a
//! full one, so that it cannot empty the cache before it fails.

use crate::{blob::Result, shard::Shard};
use base::blob_error::BlobError;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Content of unknown size may have this many bytes, however small the store is.
const UNKNOWN_SIZE_BYTES_MIN: u64 = 16 << 20;
/// Free disk space that is left when a full store lets a temporary file exceed its limits.
const OVERDRAFT_FREE_BYTES: u64 = 1 << 30;

/// A request for more space for one temporary file.
#[derive(Clone, Copy, Debug)]
pub struct TemporaryRequest {
    /// The [number](crate::disks::OpenDisk::number) of the file's disk.
    pub disk: usize,
    /// Bytes that the file has reserved already.
    pub held: u64,
    /// Bytes to add.
    pub wanted: u64,
    /// The final size, if the sender has declared it.
    pub declared: Option<u64>,
    /// Whether another node takes the content if this store is full.
    pub may_overdraw: bool,
}

/// Reserved space, which is released when this is dropped.
#[derive(Debug)]
pub struct TemporarySpace {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for TemporarySpace {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Shard {
    pub(crate) async fn reserve_temporary(
        &self,
        request: TemporaryRequest,
    ) -> Result<TemporarySpace> {
        let TemporaryRequest { held, wanted, declared, may_overdraw, .. } = request;
        let (usage, (capacity, free)) = (&self.space.usage, self.capacity_and_free_bytes()?);
        let (free_min, used) = (self.context.live_settings.free_bytes_min(), usage.bytes());
        let all_held = usage.temporary_bytes.load(Ordering::Relaxed);
        // Stays below the level at which eviction starts.
        let unused = (capacity / 100 * 85).saturating_sub(used);
        let size_max = match declared {
            Some(_) if may_overdraw || capacity == 0 => u64::MAX,
            Some(_) => capacity,
            None => unused.max(capacity / 4).max(UNKNOWN_SIZE_BYTES_MIN),
        };
        let size = declared.unwrap_or(0).max(held + wanted);
        if size > size_max {
            return Err(BlobError::TooLarge { size, size_max });
        }
        if declared.is_none() && all_held + wanted > size_max.max(capacity / 2) {
            return Err(BlobError::Overloaded);
        }
        let overdraws =
            may_overdraw && free.saturating_sub(wanted) >= (free_min / 2).min(OVERDRAFT_FREE_BYTES);
        let reserved = match size > capacity {
            true => Err(BlobError::Full),
            false => self.reserve_space(wanted).await,
        };
        let bytes = match reserved {
            Err(BlobError::Full) if overdraws => 0,
            reserved => reserved.map(|_| wanted)?,
        };
        usage.temporary_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(TemporarySpace { total: usage.temporary_bytes.clone(), bytes })
    }
}
