//! Removes the files of large blobs that are also stored as chunks (`upstream::chunked_blobs`).

use crate::{
    blob::{BlobLocation, Result},
    shard::{Shard, index::blob_entry::BlobEntry},
};
use base::{blob_error::BlobError, digest::Digest};

impl Shard {
    /// Removes the files of these blobs, except those that somebody uses. Returns the digests of
    /// the blobs whose files it has removed. `sync_all` makes the chunks as durable as the files.
    pub(crate) async fn remove_unused_copies(
        &self,
        digests: &[Digest],
        sync_all: impl AsyncFnOnce() -> bool,
    ) -> Result<Vec<Digest>> {
        let mut unused = Vec::new();
        for &digest in digests {
            let Some(entry) = self.find_unused_copy(&digest) else { continue };
            match self.is_linked(&digest, &entry).await {
                Ok(false) => unused.push(digest),
                Ok(true) | Err(BlobError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if unused.is_empty() {
            return Ok(unused);
        }
        if !sync_all().await {
            return Ok(Vec::new());
        }
        let mut removed = Vec::with_capacity(unused.len());
        for digest in unused {
            let Some(_lock) = self.name_locks.try_lock_to_remove(digest.hash()) else { continue };
            let Some(entry) = self.find_unused_copy(&digest) else { continue };
            self.remove_files_of(&digest, &entry, &BlobLocation::FILES).await;
            removed.push(digest);
        }
        Ok(removed)
    }

    /// The index entry of a blob that has files, no record and no lease.
    fn find_unused_copy(&self, digest: &Digest) -> Option<BlobEntry> {
        let entry = self.index.borrow().get(digest)?;
        let is_unused = entry.lease_left(self.env.clock.seconds()) == 0;
        (is_unused && !entry.is_in(BlobLocation::Segment)).then_some(entry)
    }

    /// Whether an action or a cached input directory has one of a blob's files.
    pub(crate) async fn is_linked(&self, digest: &Digest, entry: &BlobEntry) -> Result<bool> {
        for location in BlobLocation::LINKED_FILES {
            if entry.is_in(location)
                && self.open_blob_file(digest, location).await?.link_count()? > 1
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
