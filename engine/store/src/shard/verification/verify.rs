//! Verifies blobs and forgets damaged ones. After a start, each location of a blob is hashed once
//! before it is trusted. Later reads compare checksums; those of actions can't, see `linked_files`.
//! A damaged or unreadable file is removed from the index and from the disk. An error that says
//! nothing about the blob, such as a lack of descriptors or memory, never removes it.

use crate::{
    blob::{BlobLocation, Result},
    shard::{Shard, segments::format::RecordLocation},
};
use base::{
    blob_error::BlobError,
    checksums::BlockChecksums,
    digest::{Digest, HASH_BYTES},
};
use futures_lite::future::yield_now;
use runtime::file_system::File;
use std::sync::Arc;

/// Lost entries that wait for their repair. Further ones are fetched when a client needs them.
const LOST_ENTRIES_MAX: usize = 4096;

/// What damage has destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostEntry {
    /// The last copy of a blob on its disk.
    Blob(Digest),
    /// The action result with this key.
    ActionResult([u8; HASH_BYTES]),
}

/// The queue of lost entries, for one reader. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LostEntries(async_channel::Sender<LostEntry>, async_channel::Receiver<LostEntry>);

impl Default for LostEntries {
    fn default() -> Self {
        let (sender, receiver) = async_channel::bounded(LOST_ENTRIES_MAX);
        Self(sender, receiver)
    }
}

impl LostEntries {
    /// Waits for the next one.
    pub async fn next(&self) -> Option<LostEntry> {
        self.1.recv().await.ok()
    }

    fn add(&self, entry: LostEntry) {
        // An error means that the queue is full.
        let _ = self.0.try_send(entry);
    }
}

impl Shard {
    /// Records that a reader has hashed a file of a blob. If it had the right bytes, these are
    /// their checksums. If not, it is removed before this returns.
    pub(crate) async fn record_verification(
        &self,
        digest: Digest,
        location: BlobLocation,
        checksums: Option<BlockChecksums>,
    ) {
        if let Some(checksums) = checksums
            && !self.sync_state.is_recovering()
        {
            if let Some(mut entry) = self.index.borrow_mut().get_mut(&digest) {
                entry.set_verified(location);
            }
            self.keep_checksums(&digest, checksums);
            return;
        }
        // The report may be late and the file replaced by a good one: the shard checks it itself.
        if let Err(error) = self.verify_file(&digest, location).await {
            tracing::debug!(%digest, %error, "a reader reported a damaged blob");
        }
    }

    /// Reads a file of a blob and compares it with its checksums, or with the digest if there are
    /// none. A damaged file is removed before this returns.
    pub(crate) async fn verify_file(&self, digest: &Digest, location: BlobLocation) -> Result<()> {
        if location == BlobLocation::Segment {
            return Ok(());
        }
        let file = self.open_blob_file(digest, location).await?;
        let epoch = self.sync_state.failure_epoch();
        let yield_after_piece = async |_| yield_now().await;
        let (disk, known) = (&self.env.disk, self.index.borrow().checksums(digest));
        let is_intact = match &known {
            Some(known) => {
                disk.has_checksums(&file, (digest.size(), known), yield_after_piece).await?
            }
            None => false,
        };
        if !is_intact {
            let (hashed, checksums) = disk.hash_file(&file, digest, yield_after_piece).await?;
            if hashed != *digest {
                self.remove_damaged_file(digest, location, &file).await;
                return Err(BlobError::NotFound(*digest));
            }
            if self.sync_state.is_trusted_since(epoch) {
                self.keep_checksums(digest, checksums);
            }
        }
        if self.sync_state.is_trusted_since(epoch)
            && let Some(mut entry) = self.index.borrow_mut().get_mut(digest)
        {
            entry.set_verified(location);
        }
        Ok(())
    }

    /// Whether a verified file still has the right bytes. Removes nothing, so that the caller may
    /// hold a lock on the blob's names.
    pub(crate) async fn is_file_intact(&self, digest: &Digest, location: BlobLocation) -> bool {
        let path = self.context.layout.blob_path(digest, location);
        let (disk, known) = (&self.env.disk, self.index.borrow().checksums(digest));
        let Ok(file) = disk.open(path).await else { return false };
        let yield_after_piece = async |_| yield_now().await;
        let is_intact = match known {
            Some(known) => {
                disk.has_checksums(&file, (digest.size(), &known), yield_after_piece).await
            }
            None => {
                let hashed = disk.hash_file(&file, digest, yield_after_piece).await;
                hashed.map(|(hashed, _)| hashed == *digest)
            }
        };
        if matches!(is_intact, Ok(false)) {
            self.report_damage(digest, location);
        }
        is_intact.unwrap_or(false)
    }

    /// Removes a damaged file from the index and from the disk, so that the next start does not
    /// find it.
    pub(crate) async fn remove_damaged_file(
        &self,
        digest: &Digest,
        location: BlobLocation,
        damaged: &Arc<File>,
    ) {
        // Requests that come meanwhile wait for this lock; else they would find the same file.
        let _lock = self.name_locks.lock_to_remove(digest.hash()).await;
        if !self.index.borrow().get(digest).is_some_and(|entry| entry.is_in(location)) {
            // Another request has replaced or removed the file.
            return;
        }
        let path = self.context.layout.blob_path(digest, location);
        match self.env.disk.remove_name_of(damaged.clone(), path).await {
            // The name belongs to a good file by now.
            Ok(false) => return,
            Ok(true) => {}
            Err(error) => tracing::error!(%digest, %error, "a damaged blob could not be removed"),
        }
        self.forget_damaged_location(digest, location);
    }

    /// Forgets an action result whose record is damaged. While the shard recovers from a failed
    /// sync this does nothing: the recovery looks for the result that takes its place.
    pub(crate) fn forget_damaged_result(&self, key: &[u8; HASH_BYTES], record: RecordLocation) {
        if self.sync_state.is_recovering() {
            return;
        }
        let mut results = self.action_results.borrow_mut();
        if results.get_mut(key).is_some_and(|entry| entry.location == record) && results.hide(key) {
            self.damaged.set(self.damaged.get() + 1);
            let file = self.context.layout.segment_path(record.segment);
            tracing::error!(file = %file.display(), "the record of an action result is damaged");
            self.context.lost_entries.add(LostEntry::ActionResult(*key));
        }
    }

    /// Forgets a damaged record, unless the index has another one by now.
    pub(crate) fn forget_damaged_record(&self, digest: &Digest, record: RecordLocation) {
        let location = self.index.borrow().get(digest).and_then(|entry| entry.record_location());
        if location == Some(record) {
            self.forget_damaged_location(digest, BlobLocation::Segment);
        }
    }

    /// Logs and counts damage. Cached input directories with the file are dropped because of it.
    fn report_damage(&self, digest: &Digest, location: BlobLocation) {
        self.core.lost_blobs.add();
        self.damaged.set(self.damaged.get() + 1);
        let home = match location {
            BlobLocation::Segment => "segment",
            BlobLocation::PlainFile | BlobLocation::ExecutableFile => "file",
            BlobLocation::CompressedFile => "compressed file",
        };
        let record = self.index.borrow().get(digest).and_then(|entry| entry.record_location());
        let file = match record.filter(|_| location == BlobLocation::Segment) {
            Some(record) => self.context.layout.segment_path(record.segment),
            None => self.context.layout.blob_path(digest, location),
        };
        tracing::error!(%digest, home, file = %file.display(), "a stored blob is damaged");
    }

    /// Removes a damaged location from the index.
    pub(crate) fn forget_damaged_location(&self, digest: &Digest, location: BlobLocation) {
        let entry = self.index.borrow().get(digest);
        let Some(entry) = entry.filter(|entry| entry.is_in(location)) else { return };
        // Counted first: a request in between must not take an action result that names this blob
        // for complete.
        self.report_damage(digest, location);
        if location != BlobLocation::Segment {
            self.space.sub_file(entry.file_bytes(location));
        }
        if self.index.borrow_mut().remove_location(digest, location) {
            tracing::error!(%digest, "the blob is lost: no intact copy remains");
            self.context.lost_entries.add(LostEntry::Blob(*digest));
        }
    }
}
