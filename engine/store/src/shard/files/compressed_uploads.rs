//! Stores compressed uploads as received, so that they never need recompressing, either for clients
//! that accept zstd or to save space.
//!
//! 1. While the blob is decompressed, hashed and stored like any other, the compressed bytes go to
//!    a file of their own. If they save enough, it becomes a second file of the blob.
//! 2. One of the two files is soon removed. The plain one stays if an action has linked it; the
//!    compressed one stays if the plain one was never read.
//! 3. If clients have read both, both stay until the lease ends (`compression.rs`).

use crate::{
    blob::{BlobLocation, Result},
    shard::{
        Shard,
        files::compression::saves_enough,
        index::{blob_entry::BlobEntry, blob_index::disk_bytes},
    },
};
use base::{blob_error::BlobError, digest::Digest};
use runtime::{compressed_stream::STREAM_CONTENT_BYTES_MAX, disk::UnnamedFile};
use std::{cell::RefCell, collections::BTreeMap};

/// Uploads of one shard whose files are looked at again. Of further ones both files stay until the
/// lease ends.
const RECENT_UPLOADS_MAX: usize = 1 << 16;

/// The compressed bytes of an uploaded blob.
pub(crate) struct UploadedStream {
    pub(crate) file: UnnamedFile,
    /// Length of the file.
    pub(crate) file_bytes: u64,
    /// The failure epoch before it was written.
    pub(crate) epoch: u64,
}

/// What happened to the plain file of a blob that came compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlainFileUse {
    Unread,
    LinkedByAction,
}

/// The blobs that came compressed lately and that no client has read uncompressed.
#[derive(Default)]
pub(crate) struct CompressedUploads {
    /// Since the last check.
    new: RefCell<BTreeMap<Digest, PlainFileUse>>,
    /// Before it.
    earlier: RefCell<BTreeMap<Digest, PlainFileUse>>,
}

impl CompressedUploads {
    fn add(&self, digest: Digest) {
        let mut new = self.new.borrow_mut();
        if new.len() < RECENT_UPLOADS_MAX {
            new.insert(digest, PlainFileUse::Unread);
        }
    }

    /// Notes that a client reads the plain file.
    pub(crate) fn note_read(&self, digest: &Digest) {
        for uploads in [&self.new, &self.earlier] {
            let mut uploads = uploads.borrow_mut();
            if uploads.get(digest) == Some(&PlainFileUse::Unread) {
                uploads.remove(digest);
            }
        }
    }

    /// Notes that an action links the plain file.
    pub(crate) fn note_link(&self, digest: &Digest) {
        for uploads in [&self.new, &self.earlier] {
            if let Some(file_use) = uploads.borrow_mut().get_mut(digest) {
                *file_use = PlainFileUse::LinkedByAction;
            }
        }
    }

    fn use_of_earlier(&self, digest: &Digest) -> Option<PlainFileUse> {
        self.earlier.borrow().get(digest).copied()
    }
}

impl Shard {
    /// A file for the compressed bytes of an upload that begins, and the failure epoch; `None` if
    /// the store would not keep them.
    pub(crate) async fn start_compressed_upload(
        &self,
        digest: &Digest,
    ) -> Result<Option<(UnnamedFile, u64)>> {
        let is_wanted = self.context.settings.compress_bytes_per_second > 0
            && !self.is_small(digest)
            && digest.size() <= STREAM_CONTENT_BYTES_MAX
            && !self.space.has_waiting_writes();
        if !is_wanted || self.try_reserve_space(disk_bytes(digest.size())).is_err() {
            return Ok(None);
        }
        let epoch = self.sync_state.failure_epoch();
        let directory = self.context.layout.blob_directory(digest.hash()[0]);
        Ok(Some((self.env.disk.create_unnamed_file(directory).await?, epoch)))
    }

    /// Makes the compressed bytes of an upload a file of its blob, which is stored.
    pub(crate) async fn adopt_compressed_upload(
        &self,
        digest: Digest,
        stream: UploadedStream,
    ) -> Result<()> {
        let UploadedStream { file, file_bytes, epoch } = stream;
        if !saves_enough(digest.size(), file_bytes) {
            return Ok(());
        }
        let _reservation = match self.try_reserve_space(disk_bytes(file_bytes)) {
            Err(BlobError::Full) => return Ok(()),
            reserved => reserved?,
        };
        if self.name_compressed_file(&digest, (file, file_bytes), epoch).await? {
            self.compressed_uploads.add(digest);
        }
        Ok(())
    }

    /// Removes one of the two files of each blob that came compressed before the last call.
    pub(crate) async fn remove_needless_files(&self) {
        let uploads: Vec<Digest> =
            self.compressed_uploads.earlier.borrow().keys().copied().collect();
        // After a failed sync both files stay until the lease ends.
        if !uploads.is_empty() && self.sync_writes().await {
            for digest in uploads {
                self.remove_needless_file(&digest).await;
            }
        }
        let new = self.compressed_uploads.new.take();
        *self.compressed_uploads.earlier.borrow_mut() = new;
    }

    async fn remove_needless_file(&self, digest: &Digest) {
        let Some(_lock) = self.name_locks.try_lock_to_remove(digest.hash()) else { return };
        let entry = self.index.borrow().get(digest);
        let is_verified = |entry: &BlobEntry, locations: &[BlobLocation]| {
            locations.iter().any(|location| entry.is_verified(*location))
        };
        let (linked, compressed) = (BlobLocation::LINKED_FILES, [BlobLocation::CompressedFile]);
        let has_both =
            |entry: &BlobEntry| is_verified(entry, &linked) && is_verified(entry, &compressed);
        let Some(entry) = entry.filter(has_both) else { return };
        match self.compressed_uploads.use_of_earlier(digest) {
            Some(PlainFileUse::Unread) => self.remove_files_of(digest, &entry, &linked).await,
            Some(PlainFileUse::LinkedByAction) => {
                self.remove_files_of(digest, &entry, &compressed).await;
            }
            None => {}
        }
    }
}
