//! Reads and verifies an offline store. It holds the store's lock, and never creates a store.
//! Modifications are in [`super::maintenance`].

use crate::{
    blob::BlobLocation,
    shard::{
        StoreContext, StoreLock,
        index::{blob_entry::BlobEntry, blob_index::INDEX_PARTS},
        recovery::recover::{RecoveredShard, recover_shards_from},
        segments::{
            format::{self, RECORD_HEADER_BYTES},
            payload::content_of,
        },
    },
};
use base::{
    digest::{Digest, HASH_BYTES, Hasher},
    env::file_system::{File, FileSystem},
};
use bytes::Bytes;
use std::{
    collections::HashMap,
    io::{self, Write},
};

/// Into how many classes segments are sorted by the part that is in use.
pub const USE_BUCKETS: usize = 10;

/// A store that this process has for itself.
pub struct OfflineStore {
    pub(crate) recovered: RecoveredShard,
    pub(crate) context: StoreContext,
    pub(crate) files: FileSystem,
    _lock: Option<StoreLock>,
}

/// What a store contains. Bytes are disk space, unless said otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatistics {
    /// The number of blobs.
    pub blobs: u64,
    /// The sizes of all blobs together.
    pub content_bytes: u64,
    /// The number of action results.
    pub results: u64,
    /// The number of segments.
    pub segments: u64,
    /// Size of all segments.
    pub segment_bytes: u64,
    /// Size of the records that belong to a blob or result in the index.
    pub live_bytes: u64,
    /// Number of segments by the part that is in use, in tenths: the first is up to a tenth.
    pub segments_by_use: [u64; USE_BUCKETS],
    /// The number of blobs' files.
    pub files: u64,
    /// Disk space of those files.
    pub file_bytes: u64,
    /// Disk space of the files and records that are compressed.
    pub compressed_bytes: u64,
    /// The sizes of the blobs in these.
    pub compressed_content_bytes: u64,
}

/// What verification found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Records and files that were read.
    pub locations: u64,
    /// Their size.
    pub bytes: u64,
    /// Damaged or unreadable records and files, with the reason.
    pub damaged: Vec<(Digest, BlobLocation, String)>,
}

impl OfflineStore {
    /// Opens a store.
    ///
    /// # Errors
    /// `NotFound` if there is none, `WouldBlock` if a node uses it, `InvalidData` if it has another
    /// format; errors of reading it.
    pub fn open(context: &StoreContext) -> io::Result<Self> {
        if !context.layout.exists() {
            return Err(io::ErrorKind::NotFound.into());
        }
        let lock = context.layout.lock()?;
        Ok(Self { _lock: Some(lock), ..Self::open_on(FileSystem::real(), context)? })
    }

    /// Opens a store on another file system, without a lock.
    pub(crate) fn open_on(files: FileSystem, context: &StoreContext) -> io::Result<Self> {
        let found =
            recover_shards_from(&files, context, 1)?.pop().ok_or(io::ErrorKind::NotFound)?;
        if let Some(marker) = found.unsynced_marker.path() {
            // This process syncs each change at once and needs no marker.
            found.store_directory.sync_file_system()?;
            files.unlink(&marker)?;
        }
        Ok(Self { recovered: found, context: context.clone(), files, _lock: None })
    }

    /// Counts what the store contains.
    #[must_use]
    pub fn statistics(&self) -> StoreStatistics {
        let bytes = self.recovered.index.bytes();
        let mut statistics = StoreStatistics {
            segments: self.recovered.segments.len() as u64,
            compressed_bytes: bytes.compressed,
            compressed_content_bytes: bytes.compressed_content,
            ..Default::default()
        };
        let mut live: HashMap<u32, u64> = HashMap::new();
        for entry in self.entries() {
            let (files, file_bytes) = entry.files_and_bytes();
            statistics.blobs += 1;
            statistics.content_bytes += entry.digest().size();
            statistics.files += files;
            statistics.file_bytes += file_bytes;
            if let Some(place) = entry.record_location() {
                *live.entry(place.segment).or_default() += entry.record_bytes();
            }
        }
        for result in (0..INDEX_PARTS).flat_map(|part| self.recovered.action_results.part(part)) {
            statistics.results += u64::from(!result.is_deleted());
            *live.entry(result.location.segment).or_default() += result.record_bytes();
        }
        for (id, held) in &self.recovered.segments {
            let used = live.get(id).copied().unwrap_or_default();
            statistics.segment_bytes += held.bytes;
            statistics.live_bytes += used;
            let tenth = used.saturating_sub(1) * USE_BUCKETS as u64 / held.bytes.max(1);
            let last = USE_BUCKETS - 1;
            statistics.segments_by_use[usize::try_from(tenth).unwrap_or(last).min(last)] += 1;
        }
        statistics
    }

    /// Bytes that [`Self::verify`] reads.
    #[must_use]
    pub fn bytes_to_verify(&self) -> u64 {
        let locations = |entry: &BlobEntry| u64::from(entry.location_count());
        self.entries().map(|entry| locations(&entry) * entry.digest().size()).sum()
    }

    /// Reads and hashes everything. Calls `progress` with the number of bytes read so far.
    pub fn verify(&self, mut progress: impl FnMut(u64)) -> VerifyReport {
        let mut verified = VerifyReport::default();
        for entry in self.entries() {
            for location in BlobLocation::ALL.into_iter().filter(|location| entry.is_in(*location))
            {
                let digest = entry.digest();
                let mut hasher = Hasher::new(digest.function());
                let read = self.read_location(&entry, location, |bytes| {
                    hasher.update(bytes);
                    Ok(())
                });
                let reason = match read {
                    Ok(()) if hasher.finish() == digest => None,
                    Ok(()) => Some("its content does not match its digest".to_owned()),
                    Err(error) => Some(error.to_string()),
                };
                verified.damaged.extend(reason.map(|reason| (digest, location, reason)));
                verified.locations += 1;
                verified.bytes += digest.size();
                progress(verified.bytes);
            }
        }
        verified
    }

    /// The blobs with the digest function and hash of `named`. After damage there can be two of
    /// different sizes.
    #[must_use]
    pub fn find_by_hash(&self, named: &Digest) -> Vec<Digest> {
        let digests = self.entries().map(|entry| entry.digest());
        let is_same = |digest: &Digest| {
            digest.hash() == named.hash() && digest.function() == named.function()
        };
        digests.filter(is_same).collect()
    }

    /// Writes a blob to `to`, from an undamaged location.
    ///
    /// # Errors
    /// `NotFound` if the store does not have it, `InvalidData` if all its locations are damaged;
    /// errors of `to`.
    pub fn copy_blob(&self, digest: &Digest, to: &mut impl Write) -> io::Result<()> {
        let entry = self.recovered.index.get(digest).ok_or(io::ErrorKind::NotFound)?;
        for location in BlobLocation::ALL.into_iter().filter(|location| entry.is_in(*location)) {
            // Verified before the first byte is written: `to` may be a pipe.
            let mut hasher = Hasher::new(digest.function());
            let hashed = self.read_location(&entry, location, |bytes| {
                hasher.update(bytes);
                Ok(())
            });
            if hashed.is_ok() && hasher.finish() == *digest {
                return self.read_location(&entry, location, |bytes| to.write_all(bytes));
            }
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "all copies of the blob are damaged"))
    }

    /// All action results, encoded, with their keys. Leaves out damaged ones.
    pub fn action_results(&self) -> impl Iterator<Item = ([u8; HASH_BYTES], Bytes)> {
        let results = (0..INDEX_PARTS).flat_map(|part| self.recovered.action_results.part(part));
        results.filter(|entry| !entry.is_deleted()).filter_map(|entry| {
            let segment = self.open_segment(entry.location.segment).ok()?;
            let mut record = vec![0; RECORD_HEADER_BYTES + entry.length as usize];
            let start = u64::from(entry.location.offset).checked_sub(RECORD_HEADER_BYTES as u64)?;
            segment.read_exact_at(&mut record, start).ok()?;
            Some((entry.key, format::verified_payload(&Bytes::from(record), &entry.key)?))
        })
    }

    pub(crate) fn open_segment(&self, id: u32) -> io::Result<File> {
        self.files.open(&self.context.layout.segment_path(id))
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = BlobEntry> {
        (0..INDEX_PARTS).flat_map(|part| self.recovered.index.part(part))
    }

    fn read_location(
        &self,
        entry: &BlobEntry,
        location: BlobLocation,
        mut take: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let digest = entry.digest();
        if let Some(record) = entry.record_location().filter(|_| location == BlobLocation::Segment)
        {
            let (start, length) = (u64::from(record.offset), entry.payload_length());
            let file = self.open_segment(record.segment)?;
            if length == digest.size() {
                return file.read_pieces(start..start + length, take);
            }
            let mut payload = vec![0; length as usize];
            file.read_exact_at(&mut payload, start)?;
            let blob = content_of(payload.into(), digest.size());
            return take(&blob.ok_or(io::ErrorKind::InvalidData)?);
        }
        let mut file = self.files.open(&self.context.layout.blob_path(&digest, location))?;
        if location == BlobLocation::CompressedFile {
            file = file.decompressed()?;
        }
        file.read_pieces(0..file.length()?, take)
    }
}

impl StoreStatistics {
    /// Disk space of the whole store.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segment_bytes + self.file_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{
        index::blob_index::disk_bytes,
        tests::{config, put_test_blobs, with_shards},
    };

    #[test]
    fn an_offline_store_can_be_counted_verified_and_read() {
        let directory = tempfile::tempdir().unwrap();
        let context = config(directory.path());
        assert_eq!(OfflineStore::open(&context).err().unwrap().kind(), io::ErrorKind::NotFound);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "nothing was made");
        with_shards(context.clone(), 2, true, async |shards| put_test_blobs(&shards).await);
        let store = OfflineStore::open(&context).unwrap();
        assert_eq!(OfflineStore::open(&context).err().unwrap().kind(), io::ErrorKind::WouldBlock);
        let statistics = store.statistics();
        assert_eq!((statistics.blobs, statistics.results, statistics.files), (5, 1, 2));
        assert_eq!(statistics.content_bytes, 1 + 1000 + 60_000 + 70_000 + 300_000);
        assert_eq!(statistics.file_bytes, disk_bytes(70_000) + disk_bytes(300_000));
        let records: u64 = [1, 1000, 60_000, 6].iter().map(|&n| format::record_bytes(n)).sum();
        assert_eq!(statistics.live_bytes, records);
        assert!(statistics.segment_bytes > statistics.live_bytes);
        assert_eq!(statistics.segments_by_use.iter().sum::<u64>(), statistics.segments);
        let mut last = 0;
        let verified = store.verify(|bytes| last = bytes);
        assert_eq!((verified.locations, verified.bytes), (5, statistics.content_bytes));
        assert_eq!((verified.damaged, last), (vec![], store.bytes_to_verify()));
        for size in [1, 1000, 60_000, 70_000, 300_000] {
            let blob = crate::shard::contract_tests::test_blob(size);
            let digest = Digest::of(&blob);
            assert_eq!(store.find_by_hash(&digest), [digest]);
            let mut copy = Vec::new();
            store.copy_blob(&digest, &mut copy).unwrap();
            assert_eq!(copy, blob);
        }
    }

    #[test]
    fn damaged_blobs_are_reported_and_never_copied() {
        for size in [1000, 300_000] {
            let directory = tempfile::tempdir().unwrap();
            let context = config(directory.path());
            with_shards(context.clone(), 1, true, async |shards| put_test_blobs(&shards).await);
            let blob = crate::shard::contract_tests::test_blob(size);
            crate::shard::tests::damage_blob(&blob, directory.path());
            let store = OfflineStore::open(&context).unwrap();
            let damaged = store.verify(|_| ()).damaged;
            assert_eq!(damaged.len(), 1);
            assert_eq!(damaged[0].0, Digest::of(&blob));
            let mut copy = Vec::new();
            let copied = store.copy_blob(&Digest::of(&blob), &mut copy);
            assert_eq!(copied.unwrap_err().kind(), io::ErrorKind::InvalidData);
            assert!(copy.is_empty());
        }
    }
}
