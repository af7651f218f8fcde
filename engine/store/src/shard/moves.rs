//! What a shard does when blobs or action results move between the disks of its core.

use crate::{
    blob::{BlobLocation, Result},
    shard::{
        Shard,
        index::{
            blob_entry::{BlobEntry, NO_SEGMENT},
            blob_index::INDEX_PARTS,
        },
    },
};
use base::digest::{Digest, HASH_BYTES};

impl Shard {
    pub(crate) fn blob_count(&self) -> usize {
        self.index.borrow().len()
    }

    /// The index entry of a blob. This does not count as a use.
    pub(crate) fn peek_blob(&self, digest: &Digest) -> Option<BlobEntry> {
        self.index.borrow().get(digest)
    }

    /// Gives a blob the last use, the lease and the owner of its `original` on another disk.
    /// `is_new`: its only use here was to write it.
    pub(crate) fn inherit_use(&self, original: &BlobEntry, is_new: bool) {
        let now = self.use_times().now;
        let mut index = self.index.borrow_mut();
        let Some(mut copy) = index.get_mut(&original.digest()) else { return };
        let is_new = is_new && copy.lease_left(now) == 0;
        let last_use =
            if is_new { original.last_use } else { original.last_use.max(copy.last_use) };
        let owner = if is_new { original.quota_owner() } else { copy.quota_owner() };
        copy.restore_use(last_use, original.is_reused(), owner);
        copy.note_use_by(original.quota_owner());
        copy.extend_lease(original.lease_end());
    }

    /// Removes a blob from a disk that is drained. `may_go` sees its entry at the last moment.
    pub(crate) async fn remove_moved_blob(
        &self,
        digest: &Digest,
        may_go: impl FnOnce(&BlobEntry) -> bool,
    ) {
        let _lock = self.name_locks.lock_to_remove(digest.hash()).await;
        let Some(entry) = self.peek_blob(digest).filter(may_go) else { return };
        if entry.is_in(BlobLocation::Segment) {
            self.index.borrow_mut().remove_location(digest, BlobLocation::Segment);
        }
        if entry.files_and_bytes().0 > 0 {
            self.remove_files_of(digest, &entry, &BlobLocation::FILES).await;
        }
    }

    /// Stores a result from another disk, which was last used `age` seconds ago.
    pub(crate) async fn put_moved_result(
        &self,
        key: &[u8; HASH_BYTES],
        bytes: &[u8],
        age: u32,
    ) -> Result<()> {
        self.put_action_result(key, bytes).await?;
        if let Some(entry) = self.action_results.borrow_mut().get_mut(key) {
            entry.last_use = entry.last_use.saturating_sub(age).max(1);
        }
        Ok(())
    }

    /// Sets the first valid segment of each part of the results, and forgets the parts for which it
    /// changes. Returns whether there were any.
    pub(crate) fn set_result_floors(&self, by_part: &[u32]) -> bool {
        let (mut floors, mut results) =
            (self.result_floors.borrow_mut(), self.action_results.borrow_mut());
        let mut has_forgotten = false;
        for part in (0..INDEX_PARTS).filter(|part| floors.by_part[*part] != by_part[*part]) {
            has_forgotten |= floors.by_part[part] != NO_SEGMENT;
            results.remove_below(part, NO_SEGMENT);
        }
        floors.by_part.copy_from_slice(by_part);
        self.segments.continue_from(floors.highest());
        has_forgotten
    }

    /// Waits for the running compaction, which may still write copies of forgotten results.
    pub(crate) async fn wait_for_compaction(&self) {
        drop(self.compaction_lock.lock().await);
    }
}
