//! Compresses the files of unused large blobs to save disk space.
//!
//! 1. Find blobs in files whose leases have ended. Those with further links stay as they are:
//!    actions or cached input directories have them.
//! 2. Compress and hash one, piece by piece on a blocking thread, to a file without a name. Give up
//!    if that saves less than a tenth. Link the file under its name and enter it into the index.
//! 3. When there are several, sync them, and remove the other files of these blobs, unless they
//!    were used again.
//!
//! An action that needs a compressed blob gets a file again (`link_sources.rs`). The compressed one
//! stays, so that only step 3 is left afterwards. The same applies to compressed uploads
//! (`compressed_uploads.rs`).

use crate::{
    blob::{BlobLocation, Result},
    shard::{
        Shard,
        disk_layout::MODE_PLAIN,
        index::{
            blob_entry::BlobEntry,
            blob_index::{INDEX_PARTS, disk_bytes},
        },
        verification::scrub::ReadPacer,
    },
};
use base::{blob_error::BlobError, clock::unix_seconds, digest::Digest};
use futures_lite::future::yield_now;
use runtime::{
    compressed_file::{CONTENT_BYTES_MAX, CompressedContent, FRAME_BYTES, FileCompressor},
    disk::UnnamedFile,
};
use std::{future::pending, time::Duration};

/// The shortest pause between two passes.
const PASS_PAUSE_MIN: Duration = Duration::from_secs(3);
/// How often between two passes the files of recent uploads are looked at.
const UPLOAD_CHECKS: u32 = 8;
/// Blobs that one sync makes durable, and their size. Until then they take the disk twice.
const SYNCED_BLOBS_MAX: usize = 256;
const SYNCED_BYTES_MAX: u64 = 64 << 20;

impl Shard {
    /// Compresses what nobody uses, again and again; never returns.
    pub(crate) async fn run_compression(&self) {
        if self.context.settings.compress_bytes_per_second == 0 {
            return pending().await;
        }
        loop {
            // Until then few other leases end.
            let lease = Duration::from_secs(u64::from(self.lease_seconds()));
            for _ in 0..UPLOAD_CHECKS {
                self.env.timers.sleep(lease.max(PASS_PAUSE_MIN) / UPLOAD_CHECKS).await;
                self.remove_needless_files().await;
            }
            self.compress_files_once().await;
            self.compress_segments_once().await;
        }
    }

    /// Compresses all files that are worth it and that nobody uses.
    pub(crate) async fn compress_files_once(&self) {
        let (mut pacer, mut compressed) = (ReadPacer::new(self), Vec::new());
        for part in 0..INDEX_PARTS {
            for digest in self.select_blobs(part, |entry| self.is_to_compress(entry)).await {
                match self.compress_blob(&digest, &mut pacer).await {
                    Ok(true) => compressed.push(digest),
                    // The blob was evicted, or there is no room for now.
                    Ok(false) | Err(BlobError::NotFound(_) | BlobError::Full) => {}
                    Err(error) => tracing::warn!(%digest, %error, "a blob can't be compressed"),
                }
                let bytes = compressed.iter().map(Digest::size).sum::<u64>();
                if bytes >= SYNCED_BYTES_MAX || compressed.len() >= SYNCED_BLOBS_MAX {
                    self.remove_linked_files(std::mem::take(&mut compressed)).await;
                }
            }
            yield_now().await;
        }
        self.remove_linked_files(compressed).await;
    }

    fn is_to_compress(&self, entry: &BlobEntry) -> bool {
        entry.is_compressible()
            && entry.lease_left(self.env.clock.seconds()) == 0
            && !self.is_small(&entry.digest())
            && entry.digest().size() <= CONTENT_BYTES_MAX
    }

    /// Makes sure that a blob has a compressed file. Returns whether the others can go.
    async fn compress_blob(&self, digest: &Digest, pacer: &mut ReadPacer<'_>) -> Result<bool> {
        let entry = self.index.borrow().get(digest);
        let Some(entry) = entry.filter(|entry| self.is_to_compress(entry)) else {
            return Ok(false);
        };
        if self.is_linked(digest, &entry).await? {
            return Ok(false);
        }
        if !entry.is_in(BlobLocation::CompressedFile) {
            return self.create_compressed_file(digest, entry.best_location(), pacer).await;
        }
        if !entry.is_verified(BlobLocation::CompressedFile) {
            self.verify_file(digest, BlobLocation::CompressedFile).await?;
        }
        Ok(true)
    }

    /// Compresses one of a blob's files. Returns false if that saves too little.
    async fn create_compressed_file(
        &self,
        digest: &Digest,
        source: BlobLocation,
        pacer: &mut ReadPacer<'_>,
    ) -> Result<bool> {
        if self.space.has_waiting_writes() {
            return Err(BlobError::Full);
        }
        let _reservation = self.try_reserve_space(disk_bytes(digest.size()))?;
        let epoch = self.sync_state.failure_epoch();
        let directory = self.context.layout.blob_directory(digest.hash()[0]);
        let target = self.env.disk.create_unnamed_file(directory).await?;
        let file = self.open_blob_file(digest, source).await?;
        let compressor = FileCompressor::new(file, target.file.clone(), digest.function());
        let Some(compressed) = self.run_compressor(compressor, digest.size(), pacer).await? else {
            if let Some(mut entry) = self.index.borrow_mut().get_mut(digest) {
                entry.set_incompressible();
            }
            return Ok(false);
        };
        if compressed.digest != *digest {
            // The disk has changed the file: this removes it.
            self.verify_file(digest, source).await?;
            return Ok(false);
        }
        let file = (target, compressed.file_bytes);
        let is_named = self.name_compressed_file(digest, file, epoch).await?;
        if is_named {
            self.keep_checksums(digest, compressed.checksums);
        }
        Ok(is_named)
    }

    /// Compresses `size` bytes; `None` if that saves too little.
    async fn run_compressor(
        &self,
        mut compressor: FileCompressor,
        size: u64,
        pacer: &mut ReadPacer<'_>,
    ) -> Result<Option<CompressedContent>> {
        let rate = self.context.settings.compress_bytes_per_second / self.space.shards().max(1);
        let refused_before = self.space.refused_writes();
        while compressor.progress().0 < size {
            if self.space.has_waiting_writes() || self.space.refused_writes() > refused_before {
                // They need the space that is reserved for this blob, perhaps for hours.
                return Err(BlobError::Full);
            }
            let compress = move || compressor.compress_frame(size);
            compressor = self.env.disk.run_blocking(compress).await?;
            let (read, written) = compressor.progress();
            // A blob whose beginning does not compress seldom compresses later.
            if !saves_enough(read, written) {
                return Ok(None);
            }
            pacer.pause(FRAME_BYTES as u64, rate.max(1)).await;
        }
        let compressed = self.env.disk.run_blocking(move || compressor.finish()).await?;
        Ok(saves_enough(size, compressed.file_bytes).then_some(compressed))
    }

    /// Gives a compressed file of `file_bytes` its name and enters it into the index, if the blob
    /// is still there and has none. `epoch` is the failure epoch before the file was written.
    pub(crate) async fn name_compressed_file(
        &self,
        digest: &Digest,
        (file, file_bytes): (UnnamedFile, u64),
        epoch: u64,
    ) -> Result<bool> {
        // Alone, because several clients may bring the same blob.
        let _lock = self.name_locks.lock_to_remove(digest.hash()).await;
        let lacks_only_this = |entry: &BlobEntry| {
            entry.is_compressible() && !entry.is_in(BlobLocation::CompressedFile)
        };
        let entry = || self.index.borrow().get(digest).filter(lacks_only_this);
        let Some(found) = entry() else { return Ok(false) };
        let path = self.context.layout.blob_path(digest, BlobLocation::CompressedFile);
        let unused_seconds = self.env.clock.seconds().saturating_sub(found.last_use);
        let last_use = unix_seconds(self.env.clock.wall_time()) - i64::from(unused_seconds);
        self.env.disk.name_compressed_file(file, path.clone(), (MODE_PLAIN, last_use)).await?;
        if !self.sync_state.is_trusted_since(epoch) || entry().is_none() {
            self.env.disk.remove_name(path).await?;
            return Ok(false);
        }
        self.sync_state.add_unsynced_file(digest, BlobLocation::CompressedFile);
        self.count_write();
        let entry = BlobEntry::in_compressed_file(digest, file_bytes, true);
        self.space.add_file(entry.file_bytes(BlobLocation::CompressedFile));
        self.index.borrow_mut().insert(digest, entry);
        Ok(true)
    }

    /// Removes the files of compressed blobs that actions could link, except those of blobs that
    /// are used again.
    async fn remove_linked_files(&self, compressed: Vec<Digest>) {
        // After a failed sync the next pass tries again.
        if compressed.is_empty() || !self.sync_writes().await {
            return;
        }
        for digest in compressed {
            let Some(_lock) = self.name_locks.try_lock_to_remove(digest.hash()) else { continue };
            let entry = self.index.borrow().get(&digest);
            let is_unused = |entry: &BlobEntry| {
                self.is_to_compress(entry) && entry.is_verified(BlobLocation::CompressedFile)
            };
            let Some(entry) = entry.filter(is_unused) else { continue };
            self.remove_files_of(&digest, &entry, &BlobLocation::LINKED_FILES).await;
        }
    }

    /// Removes some files of a blob that has another one. The caller has locked its names, and has
    /// just read `entry` from the index.
    pub(crate) async fn remove_files_of(
        &self,
        digest: &Digest,
        entry: &BlobEntry,
        locations: &[BlobLocation],
    ) {
        let files = locations.iter().copied().filter(|file| entry.is_in(*file));
        let mut paths = Vec::new();
        for location in files.clone() {
            self.index.borrow_mut().remove_location(digest, location);
            paths.push(self.context.layout.blob_path(digest, location));
        }
        if let Err(error) = self.env.disk.remove_names(paths).await {
            tracing::error!(%digest, %error, "can't remove an obsolete file of a blob");
        }
        files.for_each(|location| self.space.sub_file(entry.file_bytes(location)));
    }
}

/// Whether a compressed file takes at least a tenth less of the disk.
pub(crate) fn saves_enough(content_bytes: u64, file_bytes: u64) -> bool {
    disk_bytes(file_bytes) <= disk_bytes(content_bytes) / 10 * 9
}
