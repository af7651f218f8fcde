//! Reserves disk space for writes, so that two writes never count on the same space. A write that
//! finds the store full waits up to two seconds for eviction. If eviction frees nothing, because
//! everything left is leased or nothing is left, the write is refused.
//!
//! Blobs leave a reserve to action results, so that leased blobs never make a node miss the result
//! that replaces an older one: a hundredth of `store.bytes_max` and of the index's memory, and a
//! quarter or more of `store.free_bytes_min`.

use crate::{
    blob::Result,
    disk_space_monitor::{EVICT_TO_PERCENT, level, margin_bytes},
    shard::{Shard, space::usage::SpaceUsage},
};
use base::blob_error::BlobError;
use futures_util::future::select;
use std::{cell::Cell, pin::pin, time::Duration};
use tokio::sync::Notify;

/// How often the file system is asked for its free space.
const FREE_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a write waits for eviction before it fails.
const WAIT_FOR_SPACE_MAX: Duration = Duration::from_secs(2);
/// How often a write that waits tries again: nobody tells it what other shards have freed.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Writes of one shard that may wait for space. Further ones fail at once, because they would take
/// the places of reads among the requests in flight.
const SPACE_WAITERS_MAX: usize = 256;
/// Percentage of the limits up to which blobs are accepted.
const BLOBS_PERCENT_MAX: u64 = 99;

/// What a write stores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Blob,
    ActionResult,
}

impl Content {
    /// The part of a limit that it may use.
    fn share_of(self, limit: u64) -> u64 {
        match self {
            Self::Blob => level(limit, BLOBS_PERCENT_MAX),
            Self::ActionResult => limit,
        }
    }

    /// The bytes that it leaves free on the disk. Results stay above the margin of actions.
    fn free_bytes_min(self, setting: u64) -> u64 {
        match self {
            Self::Blob => setting,
            Self::ActionResult => setting.min(margin_bytes(setting) / 2 * 3),
        }
    }
}

/// The disk space as one shard sees it.
pub(crate) struct ShardSpace {
    pub(in crate::shard) usage: SpaceUsage,
    shard: usize,
    /// Reserved by writes that are under way.
    reserved_bytes: Cell<u64>,
    /// Written since the file system was asked for its free space.
    written_since_check: Cell<u64>,
    /// When the file system was asked, and its answer.
    free_at_check: Cell<Option<(Duration, u64)>>,
    waiters: Cell<usize>,
    refused_writes: Cell<u64>,
    /// Notifies writes that wait for space.
    space_freed: Notify,
}

/// Space reserved for a write, until this is dropped.
pub(crate) struct SpaceReservation<'a> {
    space: &'a ShardSpace,
    bytes: u64,
}

impl ShardSpace {
    pub(crate) fn new(usage: SpaceUsage, shard: usize) -> Self {
        Self {
            usage,
            shard,
            reserved_bytes: Cell::new(0),
            written_since_check: Cell::new(0),
            free_at_check: Cell::new(None),
            waiters: Cell::new(0),
            refused_writes: Cell::new(0),
            space_freed: Notify::new(),
        }
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn usage(&self) -> SpaceUsage {
        self.usage.clone()
    }

    pub(crate) fn allowance(&self) -> crate::shard::SpaceAllowance {
        self.usage.allowance(self.shard)
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
        self.usage.add_bytes(self.shard, bytes);
    }

    pub(crate) fn sub_bytes(&self, bytes: u64) {
        self.usage.sub_bytes(self.shard, bytes);
    }

    /// Counts a file that takes `bytes` on the disk.
    pub(crate) fn add_file(&self, bytes: u64) {
        self.add_bytes(bytes);
        self.usage.add_files(self.shard, 1);
    }

    /// Removes a file from the counts.
    pub(crate) fn sub_file(&self, bytes: u64) {
        self.sub_bytes(bytes);
        self.usage.sub_files(self.shard, 1);
    }

    pub(crate) fn shards(&self) -> u64 {
        self.usage.shards() as u64
    }

    /// Returns when the shard may have to evict something.
    pub(crate) async fn wait_for_eviction_need(&self) {
        self.usage.wait_for_eviction_need(self.shard).await;
    }

    /// How many bytes and files the shard has above its allowance.
    pub(crate) fn excess(&self) -> (u64, u64) {
        let (bytes, files) = self.usage.shard_bytes_and_files(self.shard);
        let keep = self.usage.allowance(self.shard);
        (bytes.saturating_sub(keep.bytes), files.saturating_sub(keep.files))
    }

    /// Whether a write would wait for eviction in vain.
    fn is_eviction_futile(&self) -> bool {
        let (bytes, _) = self.usage.shard_bytes_and_files(self.shard);
        if bytes > 0 || self.reserved_bytes.get() > 0 {
            return self.usage.has_eviction_failed(self.shard);
        }
        // An empty shard gets what others free.
        self.usage.is_nothing_evictable()
    }

    /// Notes how long blobs stay after their last use.
    pub(crate) fn set_retention_seconds(&self, seconds: u32) {
        self.usage.set_retention_seconds(self.shard, seconds);
    }

    /// How long blobs stayed, as of the last eviction; 0 = there was none.
    pub(crate) fn retention_seconds(&self) -> u32 {
        self.usage.shard_retention_seconds(self.shard)
    }

    /// Writes that were refused for lack of space.
    pub(crate) const fn refused_writes(&self) -> u64 {
        self.refused_writes.get()
    }

    /// Whether writes of the shard wait for space.
    pub(crate) const fn has_waiting_writes(&self) -> bool {
        self.waiters.get() > 0
    }

    /// Lets writes wait for eviction again, because it may succeed now.
    pub(crate) fn forget_failed_eviction(&self) {
        self.usage.set_eviction_failed(self.shard, false);
    }

    /// Tells waiting writes that a round of eviction has ended, and whether it freed enough.
    pub(crate) fn finish_eviction_round(&self, freed_enough: bool) {
        self.usage.set_eviction_failed(self.shard, !freed_enough);
        // The earlier answer of the file system is no longer true.
        self.free_at_check.set(None);
        self.space_freed.notify_waiters();
    }
}

impl Drop for SpaceReservation<'_> {
    fn drop(&mut self) {
        self.space.reserved_bytes.set(self.space.reserved_bytes.get().saturating_sub(self.bytes));
        self.space
            .written_since_check
            .set(self.space.written_since_check.get().saturating_add(self.bytes));
    }
}

/// Counts a write that waits for space.
struct SpaceWaiter<'a> {
    space: &'a ShardSpace,
    bytes: u64,
}

impl<'a> SpaceWaiter<'a> {
    fn new(space: &'a ShardSpace, bytes: u64) -> Self {
        space.waiters.set(space.waiters.get() + 1);
        space.usage.add_waiting_bytes(space.shard, bytes);
        Self { space, bytes }
    }
}

impl Drop for SpaceWaiter<'_> {
    fn drop(&mut self) {
        self.space.waiters.set(self.space.waiters.get() - 1);
        self.space.usage.sub_waiting_bytes(self.space.shard, self.bytes);
    }
}

impl Shard {
    /// Disk space that all shards use.
    pub(crate) fn store_used_bytes(&self) -> u64 {
        self.space.usage.bytes()
    }

    /// Reserves `bytes` for a write. Waits a little if eviction may free them.
    pub(crate) async fn reserve_space(&self, bytes: u64) -> Result<SpaceReservation<'_>> {
        self.reserve_space_for(Content::Blob, bytes).await
    }

    /// As [`Self::reserve_space`], and may use the reserve.
    pub(crate) async fn reserve_result_space(&self, bytes: u64) -> Result<SpaceReservation<'_>> {
        self.reserve_space_for(Content::ActionResult, bytes).await
    }

    async fn reserve_space_for(
        &self,
        content: Content,
        bytes: u64,
    ) -> Result<SpaceReservation<'_>> {
        let reserved = match self.try_reserve(content, bytes) {
            Err(BlobError::Full) => self.wait_for_space(content, bytes).await,
            other => other,
        };
        if matches!(reserved, Err(BlobError::Full)) {
            self.space.refused_writes.set(self.space.refused_writes.get() + 1);
        }
        reserved
    }

    /// Reserves `bytes` for all blobs of a batch, which waits as one write. A failure does not
    /// count as a refused write, because some of the blobs may still fit.
    pub(crate) async fn reserve_space_for_batch(&self, bytes: u64) -> Result<SpaceReservation<'_>> {
        match self.try_reserve_space(bytes) {
            Err(BlobError::Full) if bytes > 0 => self.wait_for_space(Content::Blob, bytes).await,
            other => other,
        }
    }

    async fn wait_for_space(&self, content: Content, bytes: u64) -> Result<SpaceReservation<'_>> {
        let space = &self.space;
        let size_max = self.size_max()?;
        // Without any room, the settings have to change, not the blob.
        if size_max > 0 && bytes > size_max {
            // It will never fit, so the client must not send it again.
            return Err(BlobError::TooLarge { size: bytes, size_max });
        }
        if space.is_eviction_futile() || space.waiters.get() >= SPACE_WAITERS_MAX {
            // A lease may have ended since the last round.
            space.usage.request_space(space.shard);
            return Err(BlobError::Full);
        }
        let _waiter = SpaceWaiter::new(space, bytes);
        let until = self.env.clock.now() + WAIT_FOR_SPACE_MAX;
        loop {
            space.usage.request_space(space.shard);
            let pause = until.saturating_sub(self.env.clock.now()).min(RETRY_INTERVAL);
            select(pin!(space.space_freed.notified()), pin!(self.env.timers.sleep(pause))).await;
            match self.try_reserve(content, bytes) {
                Err(BlobError::Full)
                    if self.env.clock.now() < until && !space.is_eviction_futile() => {}
                other => return other,
            }
        }
    }

    /// The bytes that the store could hold now, and the free bytes of its disk.
    pub(super) fn capacity_and_free_bytes(&self) -> Result<(u64, u64)> {
        let (settings, used) =
            (&self.context.live_settings, self.space.usage.bytes_with_temporary());
        let free = self.env.disk.free_space(self.context.layout.root())?.bytes;
        let bytes_max = if settings.bytes_max() > 0 { settings.bytes_max() } else { u64::MAX };
        Ok(((used + free).saturating_sub(settings.free_bytes_min()).min(bytes_max), free))
    }

    /// Whether eviction is due and may reach blobs that were just used without a lease.
    pub(crate) fn may_evict_recent_blobs(&self) -> Result<bool> {
        let (usage, (capacity, _)) = (&self.space.usage, self.capacity_and_free_bytes()?);
        Ok(usage.bytes_with_temporary() > level(capacity, EVICT_TO_PERCENT)
            && usage.retention_seconds().is_none_or(|seconds| seconds <= self.lease_seconds()))
    }

    /// The largest blob that an empty store could take.
    fn size_max(&self) -> Result<u64> {
        let bytes_max = self.context.live_settings.bytes_max();
        let disk = self.env.disk.free_space(self.context.layout.root())?.total_bytes;
        Ok(if bytes_max > 0 { Content::Blob.share_of(bytes_max).min(disk) } else { disk })
    }

    /// Reserves `bytes` if they are free now.
    pub(crate) fn try_reserve_space(&self, bytes: u64) -> Result<SpaceReservation<'_>> {
        self.try_reserve(Content::Blob, bytes)
    }

    fn try_reserve(&self, content: Content, bytes: u64) -> Result<SpaceReservation<'_>> {
        self.check_room_for(content, bytes)?;
        self.space.reserved_bytes.update(|reserved| reserved.saturating_add(bytes));
        Ok(SpaceReservation { space: &self.space, bytes })
    }

    /// Whether waiting for eviction would gain nothing.
    pub(crate) fn is_eviction_futile(&self) -> bool {
        self.space.is_eviction_futile()
    }

    /// Fails unless `bytes` are free now.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<()> {
        self.check_room_for(Content::Blob, bytes)
    }

    fn check_room_for(&self, content: Content, bytes: u64) -> Result<()> {
        if self.core_index_bytes() >= content.share_of(self.core_index_bytes_max()) {
            return Err(BlobError::Full);
        }
        let space = &self.space;
        let reserved = space.reserved_bytes.get().saturating_add(bytes);
        let bytes_max = content.share_of(self.context.live_settings.bytes_max());
        // Without a limit, a write does not look at what other cores count.
        if bytes_max > 0 && space.usage.bytes_with_temporary().saturating_add(reserved) > bytes_max
        {
            return Err(BlobError::Full);
        }
        let now = self.env.clock.now();
        let free = match space.free_at_check.get() {
            Some((checked_at, free))
                if now.saturating_sub(checked_at) <= FREE_SPACE_CHECK_INTERVAL =>
            {
                free
            }
            _ => {
                let free = self.env.disk.free_space(self.context.layout.root())?.bytes;
                space.free_at_check.set(Some((now, free)));
                space.written_since_check.set(0);
                space.usage.note_writes();
                free
            }
        };
        let taken = reserved.saturating_add(space.written_since_check.get());
        let free_min = content.free_bytes_min(self.context.live_settings.free_bytes_min());
        if free.saturating_sub(taken) < free_min || taken > free {
            return Err(BlobError::Full);
        }
        Ok(())
    }
}
