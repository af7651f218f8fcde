//! Reads blobs: small ones from their segment, large ones from their file.
//!
//! The first read of a record or file after startup hashes it. The disk may corrupt it later, so
//! every further read verifies a checksum: the record's, which precedes it on disk, or the block
//! checksums of a large blob, which are in the index. A large blob is returned as an open file, and
//! its reader does the same. If the file is compressed, reads return the original content, with the
//! same checksums.

use crate::{
    blob::{BlobContent, BlobLocation, OpenBlobFile, Result},
    shard::{
        PREFETCHED_MAX, Shard, UseTimes,
        direct_reads::PageCache,
        index::blob_entry::BlobEntry,
        segments::{
            format::{self, RECORD_HEADER_BYTES, RecordLocation},
            payload::content_of,
        },
    },
};
use base::{
    blob_error::BlobError,
    checksums::BlockChecksums,
    digest::{Digest, HASH_BYTES},
    trace,
};
use bytes::{Bytes, BytesMut};
use runtime::{
    compressed_stream::STREAM_CONTENT_BYTES_MAX,
    device::{is_damage, is_unreadable},
    file_system::File,
};
use std::{io, ops::Range, sync::Arc};

/// Bytes between two records that are read without need if that saves a call. A call takes as long
/// as copying a few thousand bytes.
const UNUSED_BYTES_MAX: u64 = 4096;
/// Bytes of several records that share a buffer. It stays in memory as long as one of the blobs.
const JOINT_READ_BYTES_MAX: u64 = 64 * 1024;
/// Bytes that a batch decompresses in one go, without letting other requests run.
const DECOMPRESSED_BYTES_MAX: u64 = 128 * 1024;
/// A larger blob that has to be read from the disk is decompressed by another thread. To ask one
/// takes as long as to decompress this much.
const DECOMPRESSED_HERE_MAX: u64 = 8 * 1024;

/// The record of a blob that is read together with others.
#[derive(Clone, Copy, Debug)]
struct RequestedRecord {
    location: RecordLocation,
    /// Length of the payload.
    length: u64,
    /// The place of the blob in the request.
    at: usize,
}

impl RequestedRecord {
    const fn end(&self) -> u64 {
        record_end(self.location, self.length)
    }
}

impl Shard {
    /// The bytes of a small blob, or the open file of a large one.
    pub(crate) async fn get(&self, digest: Digest) -> Result<BlobContent> {
        // REAPI: the empty blob is always present. Clients neither upload nor read it, yet input
        // roots name it (bazelbuild/bazel#11063).
        if digest.is_empty() {
            return Ok(BlobContent::Bytes(Bytes::new()));
        }
        loop {
            let entry = self.note_use(&digest)?;
            let location = entry.best_location();
            let content = match location {
                BlobLocation::Segment => {
                    let verified = entry.is_verified(location);
                    let read = self.read_record(&entry, verified, PageCache::MayBypass);
                    read.await.map(BlobContent::Bytes)
                }
                _ if self.is_small(&digest) => {
                    self.read_small_file(&digest, location).await.map(BlobContent::Bytes)
                }
                _ => self.open_blob_file(&digest, location).await.map(|file| {
                    self.note_uncompressed_read(&digest);
                    let checksums = self.index.borrow().checksums(&digest);
                    BlobContent::File(OpenBlobFile { file, digest, location, checksums })
                }),
            };
            match content {
                // This location was damaged and is forgotten; the blob may have another one.
                Err(BlobError::NotFound(_)) => {}
                other => return other,
            }
        }
    }

    /// The open compressed file of a blob, for a client that takes it so; `None` if there is none
    /// that was hashed since the start.
    pub(crate) async fn get_compressed(&self, digest: Digest) -> Result<Option<OpenBlobFile>> {
        let location = BlobLocation::CompressedFile;
        let entry = self.index.borrow().get(&digest);
        let Some(entry) = entry.filter(|entry| entry.is_in(location)) else { return Ok(None) };
        // A larger one is hashed while the client reads its content.
        if !entry.is_verified(location) && digest.size() > STREAM_CONTENT_BYTES_MAX {
            return Ok(None);
        }
        let opened = async {
            self.note_use(&digest)?;
            if !entry.is_verified(location) {
                self.verify_file(&digest, location).await?;
            }
            self.open_blob_file(&digest, location).await
        };
        match opened.await {
            Ok(file) => {
                let checksums = self.index.borrow().checksums(&digest);
                Ok(Some(OpenBlobFile { file, digest, location, checksums }))
            }
            // It was evicted or damaged; the blob may have another file.
            Err(BlobError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Notes that a client reads a large blob uncompressed.
    fn note_uncompressed_read(&self, digest: &Digest) {
        if !self.core.user.get().is_background {
            self.compressed_uploads.note_read(digest);
        }
    }

    /// The bytes of a blob of at most `size_max` bytes.
    pub(crate) async fn read(&self, digest: Digest, size_max: u64) -> Result<Bytes> {
        let too_large = || BlobError::TooLarge { size: digest.size(), size_max };
        if digest.size() > size_max {
            return Err(too_large());
        }
        let size = usize::try_from(digest.size()).map_err(|_| too_large())?;
        for _ in BlobLocation::ALL {
            let blob = match self.get(digest).await? {
                BlobContent::Bytes(bytes) => return Ok(bytes),
                BlobContent::File(blob) => blob,
            };
            match self.read_file(&blob, size).await {
                // This file was damaged and is removed; the blob may have another one.
                Err(BlobError::NotFound(_)) => {}
                other => return other,
            }
        }
        Err(BlobError::NotFound(digest))
    }

    /// All bytes of a large blob's file. A damaged one is removed before this returns.
    async fn read_file(&self, blob: &OpenBlobFile, size: usize) -> Result<Bytes> {
        let OpenBlobFile { file, digest, location, checksums } = blob;
        let mut bytes = BytesMut::with_capacity(size);
        let span = trace::start_span_with_bytes("disk.read", digest.size());
        while bytes.len() < size {
            let range = bytes.len() as u64..digest.size();
            let check = (digest.size(), checksums.as_ref());
            let Some(piece) = self.env.disk.read_piece(file, &range, check).await? else {
                self.record_verification(*digest, *location, None).await;
                return Err(BlobError::NotFound(*digest));
            };
            bytes.extend_from_slice(&piece);
        }
        drop(span);
        let bytes = bytes.freeze();
        if checksums.is_none() {
            let found = digest.matches(&bytes).then(|| BlockChecksums::of(&bytes));
            let matches = found.is_some();
            self.record_verification(*digest, *location, found).await;
            if !matches {
                return Err(BlobError::NotFound(*digest));
            }
        }
        Ok(bytes)
    }

    /// The bytes of a small blob that has a file and no record. They are hashed each time, which
    /// saves the memory for a checksum.
    async fn read_small_file(&self, digest: &Digest, location: BlobLocation) -> Result<Bytes> {
        let file = self.open_blob_file(digest, location).await?;
        let length = usize::try_from(digest.size()).map_err(|_| BlobError::NotFound(*digest))?;
        match self.read_traced(&file, 0, length).await {
            Ok(bytes) if digest.matches(&bytes) => return Ok(bytes),
            Err(error) if !is_damage(&error) => return Err(error.into()),
            _ => {}
        }
        self.remove_damaged_file(digest, location, &file).await;
        Err(BlobError::NotFound(*digest))
    }

    /// The answer of [`Self::get`] if it needs no waiting: a small blob is verified and in the page
    /// cache, the path of a large one is in the kernel's cache, or the blob is absent.
    pub(crate) fn get_cached(&self, digest: &Digest) -> Option<Result<BlobContent>> {
        if self.is_small(digest) {
            return self.read_cached(digest).map(|read| read.map(BlobContent::Bytes));
        }
        let Ok(entry) = self.note_use(digest) else {
            return Some(Err(BlobError::NotFound(*digest)));
        };
        let location = entry.best_location();
        if !BlobLocation::LINKED_FILES.contains(&location) {
            return None;
        }
        let path = self.context.layout.blob_path(digest, location);
        let file = self.env.disk.open_cached(&path).ok()??;
        if file.length().ok()? != digest.size() {
            return None;
        }
        self.note_uncompressed_read(digest);
        let checksums = self.index.borrow().checksums(digest);
        Some(Ok(BlobContent::File(OpenBlobFile { file, digest: *digest, location, checksums })))
    }

    /// The answer for a blob that needs no waiting: it is small, verified and in the page cache, or
    /// it is absent. `None` for all others.
    pub(crate) fn read_cached(&self, digest: &Digest) -> Option<Result<Bytes>> {
        let Some(record) = self.use_verified_record(self.use_times(), digest) else {
            return self.answer_without_reading(digest);
        };
        if self.misses.expects_miss() {
            return self.hot_records.get(record.0).map(Ok);
        }
        let content = self.read_cached_record(record, (digest.hash(), digest.size()));
        self.misses.count(content.is_some());
        content.map(Ok)
    }

    /// The blob or result of `size` bytes in a record that is not damaged, if it is in memory.
    /// `length` is that of the payload.
    pub(crate) fn read_cached_record(
        &self,
        (record, length): (RecordLocation, u64),
        (hash, size): (&[u8; HASH_BYTES], u64),
    ) -> Option<Bytes> {
        if let Some(content) = self.hot_records.get(record) {
            return Some(content);
        }
        let range = record.header_position()..record_end(record, length);
        let read = self.read_cached_range(record, range)?;
        let content = format::verified_content(&read, hash, size)?;
        self.hot_records.note_read(record, &content);
        Some(content)
    }

    /// The same for several blobs. Those that lie close to one another are read by one call.
    pub(crate) fn read_many_cached(&self, digests: &[Digest]) -> Vec<Option<Result<Bytes>>> {
        let times = self.use_times();
        let mut answers = Vec::with_capacity(digests.len());
        let mut records = Vec::with_capacity(digests.len());
        for digests in digests.chunks(PREFETCHED_MAX) {
            self.index.borrow().prefetch(digests);
            for digest in digests {
                let record = self.use_verified_record(times, digest);
                let at = answers.len();
                records.extend(record.map(|(location, length)| RequestedRecord {
                    location,
                    length,
                    at,
                }));
                answers.push(match record {
                    Some(_) => None,
                    None => self.answer_without_reading(digest),
                });
            }
        }
        records.sort_unstable_by_key(|one| (one.location.segment, one.location.offset, one.at));
        let (mut rest, mut decompressed_bytes) = (&records[..], 0);
        while !rest.is_empty() {
            for (record, bytes) in self.read_next_records(&mut rest) {
                let digest = &digests[record.at];
                if record.length < digest.size() {
                    decompressed_bytes += digest.size();
                    if decompressed_bytes > DECOMPRESSED_BYTES_MAX {
                        continue;
                    }
                }
                let content = format::verified_content(&bytes, digest.hash(), digest.size());
                answers[record.at] = content.map(Ok);
            }
        }
        answers
    }

    /// Takes the first of these sorted records, as many as fit into one buffer, and reads them with
    /// their headers. Returns none of them if one is not in the page cache.
    fn read_next_records(&self, rest: &mut &[RequestedRecord]) -> Vec<(RequestedRecord, Bytes)> {
        let (mut ranges, mut places, mut length) = (Vec::new(), Vec::new(), 0);
        while let Some(first) = rest.first() {
            let (count, range) = joint_range(rest);
            if length > 0 && length + (range.end - range.start) > JOINT_READ_BYTES_MAX {
                break;
            }
            let (run, others) = rest.split_at(count);
            *rest = others;
            let Some(file) = self.segments.set.open_file(first.location.segment) else { continue };
            let within = |position: u64| (length + position - range.start) as usize;
            places.extend(run.iter().map(|record| {
                (*record, within(record.location.header_position())..within(record.end()))
            }));
            length += range.end - range.start;
            ranges.push((file, range));
        }
        let Some(bytes) = self.env.disk.read_cached_ranges(&ranges) else { return Vec::new() };
        places.into_iter().map(|(record, place)| (record, bytes.slice(place))).collect()
    }

    /// The answer for a blob without any bytes to read: it is empty, or absent.
    fn answer_without_reading(&self, digest: &Digest) -> Option<Result<Bytes>> {
        if digest.is_empty() {
            return Some(Ok(Bytes::new()));
        }
        let is_absent = self.index.borrow().get(digest).is_none();
        is_absent.then(|| Err(BlobError::NotFound(*digest)))
    }

    /// The record of a blob that is used now, if it has a verified one, and the length of its
    /// payload.
    fn use_verified_record(
        &self,
        times: UseTimes,
        digest: &Digest,
    ) -> Option<(RecordLocation, u64)> {
        let entry = self.note_use_at(times, digest)?;
        let record =
            entry.record_location().filter(|_| entry.is_verified(BlobLocation::Segment))?;
        Some((record, entry.payload_length()))
    }

    /// A part of the segment that has this record, if the part is in the page cache.
    fn read_cached_range(&self, record: RecordLocation, range: Range<u64>) -> Option<Bytes> {
        let length = usize::try_from(range.end - range.start).ok()?;
        let file = self.segments.set.open_file(record.segment)?;
        self.env.disk.read_cached(&file, range.start, length)
    }

    /// Reads a part of a file in a span of its own.
    pub(crate) async fn read_traced(
        &self,
        file: &Arc<File>,
        position: u64,
        length: usize,
    ) -> io::Result<Bytes> {
        let _span = trace::start_span_with_bytes("disk.read", length as u64);
        self.env.disk.read(file, position, length).await
    }

    /// The blob in its record. If that was `verified`, its checksum is enough; else the blob is
    /// hashed. A damaged record is removed from the index.
    pub(crate) async fn read_record(
        &self,
        entry: &BlobEntry,
        verified: bool,
        page_cache: PageCache,
    ) -> Result<Bytes> {
        let digest = &entry.digest();
        let not_found = || BlobError::NotFound(*digest);
        let Some(record) = entry.record_location() else { return Err(not_found()) };
        let length = RECORD_HEADER_BYTES + entry.payload_length() as usize;
        let epoch = self.sync_state.failure_epoch();
        let direct = match page_cache {
            PageCache::MayBypass => self.read_record_directly(digest, record, length).await,
            PageCache::Fill => None,
        };
        let is_checked = direct.is_some();
        let read = match direct {
            Some(read) => Some(read),
            None => self.read_record_buffered(record, length).await?,
        };
        let Some(read) = read else {
            self.forget_damaged_record(digest, record);
            return Err(not_found());
        };
        let is_intact = verified
            && self.sync_state.failure_epoch() == epoch
            && (is_checked || format::verified_payload(&read, digest.hash()).is_some());
        let content = self.content_of_payload(read.slice(RECORD_HEADER_BYTES..), digest.size());
        let right = |bytes: &Bytes| is_intact || digest.matches(bytes);
        let Some(bytes) = content.await?.filter(right) else {
            self.forget_damaged_record(digest, record);
            return Err(not_found());
        };
        if is_intact {
            return Ok(bytes);
        }
        let mut index = self.index.borrow_mut();
        if self.sync_state.is_trusted_since(epoch)
            && let Some(mut entry) = index.get_mut(digest)
            && entry.record_location() == Some(record)
        {
            entry.set_verified(BlobLocation::Segment);
        }
        Ok(bytes)
    }

    /// A record of `length` bytes with its header. `None` if it is unreadable, or its segment is
    /// gone or too short.
    pub(crate) async fn read_record_buffered(
        &self,
        record: RecordLocation,
        length: usize,
    ) -> io::Result<Option<Bytes>> {
        let Some(segment) = self.segments.open(record.segment).await? else { return Ok(None) };
        match self.read_traced(&segment.file, record.header_position(), length).await {
            Err(error) if is_damage(&error) => Ok(None),
            read => read.map(Some),
        }
    }

    /// The blob of `size` bytes whose record has this payload; `None` if it is damaged.
    async fn content_of_payload(&self, payload: Bytes, size: u64) -> Result<Option<Bytes>> {
        if payload.len() as u64 == size || size <= DECOMPRESSED_HERE_MAX {
            return Ok(content_of(payload, size));
        }
        Ok(self.env.disk.run_blocking(move || Ok(content_of(payload, size))).await?)
    }

    /// Opens a file of a blob. A missing or unreadable file, or one of another length, is removed
    /// from the index.
    pub(crate) async fn open_blob_file(
        &self,
        digest: &Digest,
        location: BlobLocation,
    ) -> Result<Arc<File>> {
        let path = self.context.layout.blob_path(digest, location);
        let is_missing =
            |error: &io::Error| error.kind() == io::ErrorKind::NotFound || is_unreadable(error);
        let mut file = match self.env.disk.open(path.clone()).await {
            Err(error) if is_missing(&error) => {
                // Another request may replace the file right now: look again when no one does.
                let _lock = self.name_locks.lock_to_remove(digest.hash()).await;
                match self.env.disk.open(path.clone()).await {
                    Err(error) if is_missing(&error) => {
                        if is_unreadable(&error) {
                            // The disk logs a failure.
                            drop(self.env.disk.remove_name(path).await);
                        }
                        self.forget_damaged_location(digest, location);
                        return Err(BlobError::NotFound(*digest));
                    }
                    other => other?,
                }
            }
            other => other?,
        };
        if location == BlobLocation::CompressedFile {
            let compressed = file.clone();
            let open = move || compressed.decompressed().map(Arc::new);
            file = self.env.disk.run_blocking(open).await?;
        }
        match file.length() {
            Ok(length) if length == digest.size() => return Ok(file),
            Err(error) if !is_unreadable(&error) => return Err(error.into()),
            _ => {}
        }
        self.remove_damaged_file(digest, location, &file).await;
        Err(BlobError::NotFound(*digest))
    }
}

/// Where a record with a payload of `length` bytes ends.
const fn record_end(record: RecordLocation, length: u64) -> u64 {
    (record.offset as u64).saturating_add(length)
}

/// How many of these records, which are sorted, one call reads, and the range that it reads.
fn joint_range(records: &[RequestedRecord]) -> (usize, Range<u64>) {
    let mut count = 0;
    let first = records[0].location;
    let mut range = first.header_position()..first.header_position();
    for record in records {
        let end = record.end().max(range.end);
        let is_near = record.location.segment == first.segment
            && record.location.header_position() <= range.end + UNUSED_BYTES_MAX
            && end - range.start <= JOINT_READ_BYTES_MAX;
        if count > 0 && !is_near {
            break;
        }
        (count, range.end) = (count + 1, end);
    }
    (count, range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_lie_close_to_one_another_are_read_together() {
        let header = RECORD_HEADER_BYTES as u64;
        let near = 1000 + 100 + UNUSED_BYTES_MAX + header;
        for (records, count, range) in [
            // Segment and offset of each record, and the length of its payload.
            (vec![(1, 1000, 100)], 1, 1000 - header..1100),
            (vec![(1, 1000, 100), (1, near, 50)], 2, 1000 - header..near + 50),
            (vec![(1, 1000, 100), (1, near + 1, 50)], 1, 1000 - header..1100),
            (vec![(1, 1000, 100), (2, 1160, 50)], 1, 1000 - header..1100),
            // The same blob twice.
            (vec![(1, 1000, 100), (1, 1000, 100)], 2, 1000 - header..1100),
            (vec![(1, 1000, 100), (1, 1160, JOINT_READ_BYTES_MAX)], 1, 1000 - header..1100),
            (vec![(1, 1000, 1 << 30), (1, 1160, 1)], 1, 1000 - header..1000 + (1 << 30)),
        ] {
            let requested = records.iter().enumerate().map(|(at, &(segment, offset, length))| {
                let location = RecordLocation { segment, offset: u32::try_from(offset).unwrap() };
                RequestedRecord { location, length, at }
            });
            let requested: Vec<_> = requested.collect();
            assert_eq!(joint_range(&requested), (count, range), "{records:?}");
        }
    }
}
