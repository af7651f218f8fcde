//! Moves the blobs of a draining disk to the others. An original is removed only after its copy is
//! durable. If the other disks have no room, blobs without a lease are dropped.

use crate::{
    blob::{BlobContent, BlobSource, Result},
    shard::{
        StoreUser,
        index::{blob_entry::BlobEntry, blob_index::INDEX_PARTS},
    },
    shard_set::{DiskShard, ShardSet},
};
use base::{blob_error::BlobError, digest::Digest};
use futures_util::stream::{self, StreamExt};
use std::{pin::pin, rc::Rc, sync::atomic::Ordering, time::Duration};

/// The pause before each pass over the blobs that are left.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Blobs that one core copies at a time.
const COPIES_MAX: usize = 8;
/// Copies that are synced together.
const BATCH_BLOBS_MAX: usize = 1024;

impl ShardSet {
    /// Returns when the disk has left service. It must not be cancelled before, because it may be
    /// writing a batch of records for all requests of another disk.
    pub(super) async fn drain_when_asked(&self, from: &DiskShard) {
        loop {
            let retired = self.env.disk.retirement(&from.disk.device);
            futures_lite::future::or(retired, self.env.timers.next_period(PASS_INTERVAL)).await;
            if from.disk.is_retired() {
                return;
            }
            if from.disk.is_draining() {
                self.core.with_user(StoreUser::BACKGROUND, Box::pin(self.drain_once(from))).await;
            }
            let is_empty = from.shard.blob_count() == 0 && from.requests.get() == 0;
            from.disk.drained_cores[self.core_number]
                .store(is_empty && from.disk.is_draining(), Ordering::Release);
        }
    }

    async fn drain_once(&self, from: &DiskShard) {
        let mut blobs = Vec::new();
        for part in 0..INDEX_PARTS {
            blobs.append(&mut from.shard.select_blobs(part, |_| true).await);
            if blobs.len() < BATCH_BLOBS_MAX && part < INDEX_PARTS - 1 {
                continue;
            }
            for batch in std::mem::take(&mut blobs).chunks(BATCH_BLOBS_MAX) {
                let has_target = self.disks().iter().any(|disk| disk.disk.is_preferred());
                if !has_target || !from.disk.is_draining() || from.disk.is_retired() {
                    return;
                }
                self.move_blobs(from, batch).await;
            }
        }
    }

    async fn move_blobs(&self, from: &DiskShard, blobs: &[Digest]) {
        let copies = stream::iter(blobs)
            .map(|digest| async move { (digest, self.copy_blob(from, *digest).await) });
        let copies: Vec<_> = copies.buffer_unordered(COPIES_MAX).collect().await;
        for to in self.disks().iter() {
            let is_on_disk =
                |copy: &Result<Rc<DiskShard>>| copy.as_ref().is_ok_and(|disk| Rc::ptr_eq(disk, to));
            let moved: Vec<_> = copies.iter().filter(|(_, copy)| is_on_disk(copy)).collect();
            if moved.is_empty() || !self.sync(to).await {
                continue;
            }
            for (digest, _) in moved {
                let hand_over = |original: &BlobEntry| {
                    to.shard.inherit_use(original, false);
                    to.shard.has_blob(digest) && to.disk.is_preferred()
                };
                from.shard.remove_moved_blob(digest, hand_over).await;
            }
        }
        for (digest, copy) in &copies {
            if matches!(copy, Err(BlobError::Full | BlobError::TooLarge { .. })) {
                let is_unleased =
                    |entry: &BlobEntry| entry.lease_left(self.env.clock.seconds()) == 0;
                from.shard.remove_moved_blob(digest, is_unleased).await;
            }
        }
    }

    /// Returns the disk of the copy.
    async fn copy_blob(&self, from: &DiskShard, digest: Digest) -> Result<Rc<DiskShard>> {
        let original = from.shard.peek_blob(&digest).ok_or(BlobError::NotFound(digest))?;
        let to = self.destination(&digest).filter(|to| to.disk.is_preferred());
        let to = to.ok_or(BlobError::Overloaded)?;
        let is_new = !to.shard.has_blob(&digest);
        match from.shard.get(digest).await? {
            BlobContent::Bytes(bytes) => {
                self.run_on(&to, pin!(to.shard.put(digest, BlobSource::Bytes(bytes)))).await?;
            }
            BlobContent::File(blob) => {
                let file = from.shard.env.disk.bypassing_page_cache(&blob.file).await;
                let copied = self.copy_file(&to, digest, &file).await;
                if matches!(copied, Err(BlobError::Mismatch(_) | BlobError::Disk(_))) {
                    from.shard.verify_file(&digest, blob.location).await?;
                }
                copied?;
            }
        }
        to.shard.inherit_use(&original, is_new);
        Ok(to)
    }
}
