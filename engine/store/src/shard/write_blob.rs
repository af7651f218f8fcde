//! Stores blobs.
//!
//! A small blob becomes a record in the active segment ([`write_record`](Shard::write_record)). A
//! large one gets a file of its own:
//!
//! 1. Reserve disk space.
//! 2. Create a file without a name, which a crash can't leave behind.
//! 3. Hash the bytes as they arrive, and write them while the next ones are hashed
//!    (`files/file_writer.rs`).
//! 4. After the last byte, compare the digest. If it differs, the file vanishes with its
//!    descriptor.
//! 5. Sync the file if durability is `sync`.
//! 6. Link the file under its name, then enter the blob into the index.
//!
//! If a sync failed meanwhile, the kernel may have dropped some of the bytes silently. The write is
//! refused then, and the client sends the blob again.

use crate::{
    blob::{
        BlobLocation, BlobSource, Result,
        source::{ProgressReporter, UploadPieces, UploadReceiver},
    },
    shard::{
        QuotaOwner, Shard,
        direct_reads::PageCache,
        disk_layout::MODE_PLAIN,
        files::{
            file_writer::{FileWriter, WriteQueue},
            link_sources::linked_file,
        },
        index::{blob_entry::BlobEntry, blob_index::disk_bytes},
        segments::format::{self, Record},
    },
};
use base::{
    blob_error::BlobError, checksums::BlockChecksums, digest::Digest, settings::store::Durability,
    trace,
};
use bytes::{Bytes, BytesMut};
use runtime::{disk::UnnamedFile, file_system::File};
use std::borrow;

impl Shard {
    /// Stores a blob if its bytes match the digest. After this returns, [`Self::get`] finds it
    /// until it is evicted.
    pub(crate) async fn put(
        &self,
        digest: Digest,
        mut source: impl borrow::BorrowMut<BlobSource>,
    ) -> Result<()> {
        let source = source.borrow_mut();
        if let BlobSource::Bytes(bytes) = source {
            let hasher = self.core.hash_queue.add_blob(digest.function(), bytes.clone());
            if hasher.digest().await != digest {
                return Err(BlobError::Mismatch(digest));
            }
        }
        self.put_unless_stored(digest, source).await
    }

    /// Stores a blob whose bytes match the digest, or are compared with it as they arrive.
    pub(crate) async fn put_unless_stored(
        &self,
        digest: Digest,
        source: &mut BlobSource,
    ) -> Result<()> {
        let size_max = self.context.settings.blob_bytes_max;
        if digest.size() > size_max {
            return Err(BlobError::TooLarge { size: digest.size(), size_max });
        }
        if matches!(source, BlobSource::Bytes(_)) && self.has_intact_blob(&digest).await {
            return Ok(());
        }
        match source {
            // REAPI: the empty blob is always present, and the store never keeps it.
            BlobSource::Bytes(_) if digest.is_empty() => Ok(()),
            BlobSource::Chunks(chunks) if digest.is_empty() => match chunks.next().await? {
                Some(_) => Err(BlobError::Mismatch(digest)),
                None => Ok(()),
            },
            BlobSource::Bytes(bytes) => self.write_bytes(digest, bytes.clone()).await,
            BlobSource::Chunks(chunks) => self.write_chunks(digest, chunks).await,
        }
    }

    /// Whether the blob is stored, and the disk has not changed it. Else an upload replaces it.
    pub(crate) async fn has_intact_blob(&self, digest: &Digest) -> bool {
        let Ok(entry) = self.note_write(digest) else { return false };
        let location = entry.best_location();
        if !entry.is_verified(location) {
            return false;
        }
        match location {
            BlobLocation::Segment => self.read_record(&entry, true, PageCache::Fill).await.is_ok(),
            _ => self.verify_file(digest, location).await.is_ok(),
        }
    }

    async fn write_bytes(&self, digest: Digest, bytes: Bytes) -> Result<()> {
        let _reservation = self.reserve_space(self.disk_bytes_needed(&digest)).await?;
        if self.is_small(&digest) {
            return self.write_record(digest, &bytes).await;
        }
        let _span = trace::start_span_with_bytes("disk.write", digest.size());
        let writer = self.create_blob_file(&digest, PageCache::MayBypass).await?;
        let epoch = self.sync_state.failure_epoch();
        let pieces = UploadPieces::new(vec![bytes], None);
        let send = async |writes: &mut WriteQueue<'_>| writes.push(pieces).await;
        let (file, checksums) = writer.write(&ProgressReporter::default(), send).await?;
        self.publish_file(digest, file, checksums, epoch).await
    }

    async fn write_chunks(&self, digest: Digest, chunks: &mut UploadReceiver) -> Result<()> {
        chunks.hash_in(&self.core.hash_queue);
        let _reservation = self.reserve_space(self.disk_bytes_needed(&digest)).await?;
        let progress = chunks.progress_reporter();
        progress.report_room();
        if self.is_small(&digest) {
            let mut bytes = BytesMut::new();
            while let Some(pieces) = chunks.next().await? {
                pieces.iter().for_each(|piece| bytes.extend_from_slice(piece));
            }
            let written = self.write_record(digest, &bytes).await;
            if written.is_err() {
                chunks.rewind(Some(UploadPieces::new(vec![bytes.freeze()], None)));
            }
            return written;
        }
        let epoch = self.sync_state.failure_epoch();
        // Taken before the file is created, so that a client that reads along gets the first bytes
        // sooner.
        let first = chunks.next().await?;
        chunks.rewind(first);
        let _span = trace::start_span_with_bytes("disk.write", digest.size());
        let page_cache = if chunks.is_fill() { PageCache::Fill } else { PageCache::MayBypass };
        let writer = self.create_blob_file(&digest, page_cache).await?;
        if chunks.has_other_disk && writer.direct.is_none() {
            self.env.disk.allocate_ahead(&writer.file, digest.size()).await?;
        }
        if progress.has_observer() {
            let is_direct = writer.direct.is_some();
            progress.report_file(self.env.disk.open_reader(&writer.file, is_direct).await?);
        }
        let send = async move |writes: &mut WriteQueue<'_>| {
            while let Some(pieces) = chunks.next().await? {
                writes.push(pieces).await?;
            }
            Ok(())
        };
        let (file, checksums) = writer.write(&progress, send).await?;
        self.publish_file(digest, file, checksums, epoch).await
    }

    /// Whether a blob goes to a segment.
    pub(crate) fn is_small(&self, digest: &Digest) -> bool {
        digest.size() <= self.context.settings.small_blob_bytes_max
    }

    /// Disk space that storing a blob takes at most.
    pub(crate) fn disk_bytes_needed(&self, digest: &Digest) -> u64 {
        if self.is_small(digest) {
            format::record_bytes_with_footer(digest.size())
        } else {
            disk_bytes(digest.size())
        }
    }

    async fn write_record(&self, digest: Digest, bytes: &[u8]) -> Result<()> {
        let entry = self.note_write(&digest).ok();
        if entry.is_some_and(|entry| entry.is_in(BlobLocation::CompressedFile)) {
            // The blob was compressed when small ones were smaller. It can't have a record, too.
            match self.verify_file(&digest, BlobLocation::CompressedFile).await {
                Err(BlobError::NotFound(_)) => {}
                verified => return verified,
            }
        }
        if let Some(entry) = entry.filter(|entry| entry.is_in(BlobLocation::Segment))
            && !self.sync_state.is_recovering()
        {
            // The existing record may be durable, and a new one would not be yet.
            let verified = entry.is_verified(BlobLocation::Segment);
            if self.read_record(&entry, verified, PageCache::Fill).await.is_ok() {
                return Ok(());
            }
        }
        let epoch = self.sync_state.failure_epoch();
        let appended = self.segments.append(&[Record::of_blob(&digest, bytes)]).await?;
        self.sync_state.check_no_failure_since(epoch)?;
        self.enter_blob(&digest, BlobEntry::in_segment(&digest, appended.location, true));
        Ok(())
    }

    async fn create_blob_file(
        &self,
        digest: &Digest,
        page_cache: PageCache,
    ) -> Result<FileWriter<'_>> {
        let (disk, size) = (&self.env.disk, digest.size());
        let directory = self.context.layout.blob_directory(digest.hash()[0]);
        let is_large = (1..=size).contains(&self.context.settings.direct_write_bytes_min);
        let (file, direct) = match page_cache {
            PageCache::MayBypass if is_large => disk.create_direct_file(directory, size).await?,
            _ => (disk.create_unnamed_file(directory).await?, None),
        };
        Ok(FileWriter { disk, buffers: &self.direct_buffers, file, direct })
    }

    /// Links the file under the blob's name. `epoch` is the failure epoch before the first byte was
    /// written.
    async fn publish_file(
        &self,
        digest: Digest,
        file: UnnamedFile,
        checksums: BlockChecksums,
        epoch: u64,
    ) -> Result<()> {
        let mut synced = self.context.settings.durability == Durability::Sync;
        if synced {
            self.env.disk.sync_unnamed_file(&file).await?;
        }
        let _lock = self.name_locks.lock_to_create(digest.hash()).await;
        if let Ok(entry) = self.note_write(&digest)
            && entry.is_in(BlobLocation::PlainFile)
        {
            if entry.is_verified(BlobLocation::PlainFile)
                && self.is_file_intact(&digest, BlobLocation::PlainFile).await
            {
                return Ok(());
            }
            // The existing file may be durable: the one that replaces it must be, too.
            if !synced {
                self.env.disk.sync_unnamed_file(&file).await?;
                synced = true;
            }
        }
        let path = self.context.layout.blob_path(&digest, BlobLocation::PlainFile);
        self.env.disk.name_unnamed_file(file, path, MODE_PLAIN).await?;
        let epoch = (!synced).then_some(epoch);
        self.enter_named_file(&digest, (BlobLocation::PlainFile, checksums), epoch).await
    }

    /// Makes an action's output file a blob by linking it.
    pub(crate) async fn adopt_file(
        &self,
        (digest, checksums): (Digest, BlockChecksums),
        file: File,
    ) -> Result<()> {
        let existing = self.note_write(&digest).ok();
        let location = existing.as_ref().and_then(linked_file).unwrap_or(BlobLocation::PlainFile);
        if existing.is_some_and(|entry| entry.is_in(location) && entry.is_verified(location))
            && self.verify_file(&digest, location).await.is_ok()
        {
            return Ok(());
        }
        let _reservation = self.reserve_space(disk_bytes(digest.size())).await?;
        let _lock = self.name_locks.lock_to_create(digest.hash()).await;
        let epoch = self.sync_state.failure_epoch();
        let existing = self.note_write(&digest).ok().filter(|entry| entry.is_in(location));
        if existing.is_some_and(|entry| entry.is_verified(location))
            && self.is_file_intact(&digest, location).await
        {
            return Ok(());
        }
        let path = self.context.layout.blob_path(&digest, location);
        // An existing file may be durable: the one that replaces it must be, too.
        let synced = self.context.settings.durability == Durability::Sync || existing.is_some();
        if synced {
            let file = file.duplicate()?;
            self.env.disk.sync_file(file).await?;
        }
        self.env.disk.name_foreign_file(file, path).await?;
        let epoch = (!synced).then_some(epoch);
        self.enter_named_file(&digest, (location, checksums), epoch).await
    }

    /// Enters a blob's file into the index after it got its name. For a file that is not synced
    /// yet, `epoch` is the failure epoch before it was written; if a sync failed since, the file is
    /// removed again.
    async fn enter_named_file(
        &self,
        digest: &Digest,
        (location, checksums): (BlobLocation, BlockChecksums),
        epoch: Option<u64>,
    ) -> Result<()> {
        if let Some(epoch) = epoch {
            if let Err(error) = self.sync_state.check_no_failure_since(epoch) {
                let path = self.context.layout.blob_path(digest, location);
                self.env.disk.remove_name(path).await?;
                return Err(error);
            }
            self.sync_state.add_unsynced_file(digest, location);
        }
        if self.context.settings.durability == Durability::Sync {
            let directory = self.context.layout.blob_directory(digest.hash()[0]);
            self.env.disk.sync_directory(directory).await?;
        }
        self.enter_blob(digest, BlobEntry::in_location(digest, location, true));
        self.keep_checksums(digest, checksums);
        Ok(())
    }

    /// Keeps the checksums of a file that was hashed. Small ones are hashed at each read instead.
    pub(crate) fn keep_checksums(&self, digest: &Digest, checksums: BlockChecksums) {
        if !self.is_small(digest) {
            self.index.borrow_mut().set_checksums(digest, checksums);
        }
    }

    /// Enters a stored blob into the index. The space of a record was counted when it was appended,
    /// that of a file is counted here.
    pub(crate) fn enter_blob(&self, digest: &Digest, entry: BlobEntry) {
        self.count_write();
        let entry =
            entry.with_quota_owner(self.core.user.get().quota_owner.unwrap_or(QuotaOwner::SHARED));
        let added = self.index.borrow_mut().insert(digest, entry);
        for location in [BlobLocation::PlainFile, BlobLocation::ExecutableFile] {
            if added & location.bit() != 0 {
                self.forget_truncated_files(digest, location);
                self.space.add_file(disk_bytes(digest.size()));
            }
        }
        drop(self.note_write(digest));
        if !self.core.user.get().takes_leases() {
            // This blob is evictable, so a write must wait for eviction instead of failing.
            self.space.forget_failed_eviction();
        }
    }

    /// After a power failure, a file that was cut off is in the index as a blob of another size.
    /// The new file has the same name and has replaced it.
    fn forget_truncated_files(&self, digest: &Digest, location: BlobLocation) {
        let mut index = self.index.borrow_mut();
        while let Some(truncated) = index.find_other_size(digest, location) {
            self.space.sub_file(disk_bytes(truncated.size()));
            index.remove_location(&truncated, location);
        }
    }
}
