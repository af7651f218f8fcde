//! A store that no node uses. This process locks all its disks, and never creates one.

use crate::{
    blob::BlobLocation,
    disks::{ClaimedDisks, DiskHost, DiskLock},
    shard::{CompactionReport, StoreContext, StoreLayout, offline::offline_disk::OfflineDisk},
};
use base::digest::{Digest, DigestFunction, HASH_BYTES};
use bytes::Bytes;
use std::{
    collections::HashSet,
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
};

/// Into how many classes segments are sorted by the part that is in use.
pub const USE_BUCKETS: usize = 10;

/// A store that this process has for itself.
pub struct OfflineStore {
    disks: Vec<OfflineDisk>,
    missing_disks: Vec<String>,
    _locks: Vec<DiskLock>,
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

/// Locks only disks that have a store.
struct ExistingDisks;

impl DiskHost for ExistingDisks {
    fn lock(&self, layout: &StoreLayout, _is_only_disk: bool) -> io::Result<DiskLock> {
        match layout.exists() {
            true => Ok(Box::new(layout.lock()?)),
            false => Err(io::Error::new(io::ErrorKind::NotFound, "it has no store")),
        }
    }
}

impl OfflineStore {
    /// Opens a store.
    ///
    /// # Errors
    /// `NotFound` if there is none, `WouldBlock` if a node uses it, `InvalidData` if it has another
    /// format; errors of reading it.
    pub fn open(context: &StoreContext) -> io::Result<Self> {
        let (claims, missing_disks) =
            ClaimedDisks::claim(context, Arc::new(ExistingDisks))?.into_parts();
        let (mut disks, mut locks) = (Vec::new(), Vec::new());
        for (claim, floors) in claims {
            disks.push(OfflineDisk::open(&claim.context, floors)?);
            locks.push(claim.lock);
        }
        Ok(Self { disks, missing_disks, _locks: locks })
    }

    /// The store's disks that can't be used, each with the reason.
    #[must_use]
    pub fn missing_disks(&self) -> &[String] {
        &self.missing_disks
    }

    /// Counts what the store contains. A blob on two disks counts twice.
    #[must_use]
    pub fn statistics(&self) -> StoreStatistics {
        let mut statistics = StoreStatistics::default();
        self.disks.iter().for_each(|disk| disk.count(&mut statistics));
        statistics
    }

    /// The same for each disk.
    pub fn statistics_by_disk(&self) -> impl Iterator<Item = (&Path, StoreStatistics)> {
        self.disks.iter().map(|disk| {
            let mut statistics = StoreStatistics::default();
            disk.count(&mut statistics);
            (disk.context.layout.root(), statistics)
        })
    }

    /// Bytes that [`Self::verify`] reads.
    #[must_use]
    pub fn bytes_to_verify(&self) -> u64 {
        self.disks.iter().map(OfflineDisk::bytes_to_verify).sum()
    }

    /// Reads and hashes everything. Calls `progress` with the number of bytes read so far.
    pub fn verify(&self, mut progress: impl FnMut(u64)) -> VerifyReport {
        let mut verified = VerifyReport::default();
        self.disks.iter().for_each(|disk| disk.verify(&mut verified, &mut progress));
        verified
    }

    /// The blobs with the digest function and hash of `named`. After damage there can be two of
    /// different sizes.
    #[must_use]
    pub fn find_by_hash(&self, named: &Digest) -> Vec<Digest> {
        let mut found: Vec<_> =
            self.disks.iter().flat_map(|disk| disk.find_by_hash(named)).collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Writes a blob to `to`, from an undamaged location.
    ///
    /// # Errors
    /// `NotFound` if the store does not have it, `InvalidData` if all its locations are damaged;
    /// errors of `to`.
    pub fn copy_blob(&self, digest: &Digest, to: &mut impl Write) -> io::Result<()> {
        let mut outcome = Err(io::ErrorKind::NotFound.into());
        for disk in self.disks.iter().filter(|disk| disk.has_blob(digest)) {
            outcome = disk.copy_blob(digest, to);
            if !outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
                break;
            }
        }
        outcome
    }

    /// All action results, encoded, with their keys. Leaves out damaged ones.
    pub fn action_results(&self) -> impl Iterator<Item = ([u8; HASH_BYTES], Bytes)> {
        self.disks.iter().flat_map(OfflineDisk::action_results)
    }

    /// Stores what `source` contains as a blob, on the disk with the most free space.
    ///
    /// # Errors
    /// `FileTooLarge` if it is larger than a blob may be; errors of `source` and of the disk.
    pub fn put(self, function: DigestFunction, source: &mut impl Read) -> io::Result<Digest> {
        let free = |disk: &OfflineDisk| {
            disk.files.free_space(disk.context.layout.root()).map_or(0, |it| it.bytes)
        };
        self.disks
            .into_iter()
            .max_by_key(free)
            .ok_or(io::ErrorKind::NotFound)?
            .put(function, source)
    }

    /// Deletes a blob. Returns whether the store had it.
    #[cfg(test)]
    pub(crate) fn delete(self, digest: &Digest) -> io::Result<bool> {
        let is_stored = self.disks.iter().any(|disk| disk.has_blob(digest));
        self.delete_all(Some(digest), &HashSet::new()).map(|()| is_stored)
    }

    /// Deletes a blob in all locations, and the action results under these keys.
    ///
    /// # Errors
    /// A disk is missing; errors of the disks. Some locations and results may be left then.
    pub fn delete_all(
        self,
        blob: Option<&Digest>,
        results: &HashSet<[u8; HASH_BYTES]>,
    ) -> io::Result<()> {
        self.check_is_complete()?;
        self.disks.into_iter().try_for_each(|disk| disk.delete_all(blob, results))
    }

    /// Compacts the segments. Calls `progress` with the bytes that are done and the bytes of all.
    ///
    /// # Errors
    /// A disk is missing; errors of the disks. All blobs and results are still there then.
    pub fn compact(self, mut progress: impl FnMut(u64, u64)) -> io::Result<CompactionReport> {
        self.check_is_complete()?;
        let all = self.disks.iter().map(OfflineDisk::bytes_to_compact).sum();
        let (mut report, mut done) = (CompactionReport::default(), 0);
        for disk in self.disks {
            disk.compact(&mut report, |bytes| {
                done += bytes;
                progress(done, all);
            })?;
        }
        Ok(report)
    }

    /// What is deleted or compacted without one of the disks may be wrong when it returns.
    fn check_is_complete(&self) -> io::Result<()> {
        match self.missing_disks.first() {
            Some(problem) => {
                Err(io::Error::other(format!("this needs all disks of the store: {problem}")))
            }
            None => Ok(()),
        }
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
        segments::format,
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
