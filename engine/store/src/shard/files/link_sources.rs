//! Files that actions read directly. A blob has one such file, whatever mode an input has. A blob
//! in a segment or in a compressed file gets it when an action first needs it.
//!
//! Older stores also have [`BlobLocation::ExecutableFile`]s, which serve equally well.

use crate::{
    blob::{BlobLocation, LinkSource, Result},
    shard::{
        Shard,
        direct_reads::PageCache,
        disk_layout::MODE_PLAIN,
        index::{blob_entry::BlobEntry, blob_index::disk_bytes},
    },
};
use base::{blob_error::BlobError, digest::Digest, settings::store::Durability};
use runtime::device::{is_damage, is_unreadable};
use std::io;

impl Shard {
    /// The verified file of a blob, which is created if it is missing.
    pub(crate) async fn link_source(&self, digest: Digest) -> Result<LinkSource> {
        loop {
            match self.prepare_link(digest).await {
                // That location was damaged or evicted; look for another one.
                Err(BlobError::NotFound(_)) => drop(self.note_use(&digest)?),
                other => {
                    break Ok(LinkSource { path: self.context.layout.blob_path(&digest, other?) });
                }
            }
        }
    }

    async fn prepare_link(&self, digest: Digest) -> Result<BlobLocation> {
        let entry = self.note_use(&digest)?;
        self.compressed_uploads.note_link(&digest);
        if entry.has_stale_files() {
            self.check_stale_files(&digest).await?;
        }
        let entry = self.note_use(&digest)?;
        if let Some(location) = linked_file(&entry) {
            if !entry.is_verified(location) {
                self.verify_file(&digest, location).await?;
            }
            return Ok(location);
        }
        let _share = self.reserve_space(disk_bytes(digest.size())).await?;
        let entry = self.note_use(&digest)?;
        if linked_file(&entry).is_some() {
            // Another request has created the file: verify it like any existing one.
            return Err(BlobError::NotFound(digest));
        }
        match entry.is_in(BlobLocation::Segment) {
            true => self.create_file_from_record(digest, &entry).await?,
            false => self.decompress_file(digest, &entry).await?,
        }
        Ok(BlobLocation::PlainFile)
    }

    async fn create_file_from_record(&self, digest: Digest, entry: &BlobEntry) -> Result<()> {
        let bytes = self
            .read_record(entry, entry.is_verified(BlobLocation::Segment), PageCache::Fill)
            .await?;
        let _naming = self.name_locks.lock_to_create(digest.hash()).await;
        // A file that another request has created meanwhile may be durable already.
        if self.note_use(&digest)?.is_verified(BlobLocation::PlainFile) {
            return Ok(());
        }
        let epoch = self.sync_state.failure_epoch();
        let path = self.context.layout.blob_path(&digest, BlobLocation::PlainFile);
        self.env.disk.write_named_file(bytes, path, MODE_PLAIN).await?;
        self.enter_created_file(&digest, BlobLocation::PlainFile, epoch).await
    }

    async fn decompress_file(&self, digest: Digest, entry: &BlobEntry) -> Result<()> {
        let (original, location) = (BlobLocation::CompressedFile, BlobLocation::PlainFile);
        if !entry.is_verified(original) {
            self.verify_file(&digest, original).await?;
        }
        let result = {
            let _naming = self.name_locks.lock_to_create(digest.hash()).await;
            if self.note_use(&digest)?.is_verified(location) {
                return Ok(());
            }
            let epoch = self.sync_state.failure_epoch();
            let [from, to] =
                [original, location].map(|at| self.context.layout.blob_path(&digest, at));
            let result = self.env.disk.decompress(from, to, MODE_PLAIN).await;
            if result.is_ok() {
                self.enter_created_file(&digest, location, epoch).await?;
            }
            result
        };
        let is_unusable =
            |error: &io::Error| error.kind() == io::ErrorKind::NotFound || is_damage(error);
        match result {
            Err(error) if is_unusable(&error) => {
                // The original was evicted meanwhile. If the index still has it, it is lost or
                // damaged.
                self.verify_file(&digest, original).await?;
                // If it is intact, an I/O error came from writing the copy.
                Err(if is_unreadable(&error) { error.into() } else { BlobError::NotFound(digest) })
            }
            Ok(()) => {
                let copied = self.verify_file(&digest, location).await;
                if matches!(copied, Err(BlobError::NotFound(_))) {
                    // The disk has changed the original since it was read last.
                    self.verify_file(&digest, original).await?;
                }
                copied
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Enters a file into the index that was created from verified bytes. Its directory need not be
    /// synced: the original stays.
    async fn enter_created_file(
        &self,
        digest: &Digest,
        location: BlobLocation,
        epoch: u64,
    ) -> Result<()> {
        if let Err(error) = self.sync_state.check_no_failure_since(epoch) {
            self.env.disk.remove_name(self.context.layout.blob_path(digest, location)).await?;
            return Err(error);
        }
        if self.context.settings.durability == Durability::Epoch {
            self.sync_state.add_unsynced_file(digest, location);
        }
        self.enter_blob(digest, BlobEntry::in_location(digest, location, true));
        Ok(())
    }
}

/// The file of a blob that actions can read, if it has one.
pub(crate) fn linked_file(entry: &BlobEntry) -> Option<BlobLocation> {
    BlobLocation::LINKED_FILES.into_iter().find(|location| entry.is_in(*location))
}
