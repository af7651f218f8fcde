//! Modifies a disk of an offline store: adds a blob, deletes one, or compacts the segments.
//!
//! Compaction:
//!
//! 1. Select segments of which more than a tenth is unused, and small ones if there are several.
//! 2. Group them so that the live records of a group fit into one segment.
//! 3. Write the live records of a group to a new file and sync it.
//! 4. Rename it to the last segment of the group, sync the directory, and remove the others.
//!
//! A crash at any point leaves each live record in at least one segment.

use crate::{
    blob::BlobLocation,
    shard::{
        disk_layout::MODE_PLAIN,
        index::blob_index::INDEX_PARTS,
        offline::offline_disk::OfflineDisk,
        segments::{
            format::{
                self, HEADER_BYTES, RECORD_HEADER_BYTES, Record, RecordEntry, RecordKind,
                SegmentNonce, UnusedTime,
            },
            payload::content_of,
            read_segment::read_records,
        },
    },
};
use base::{
    clock::Clock,
    digest::{Digest, DigestFunction, HASH_BYTES, Hasher},
    limits::BLOB_READ_BYTES,
};
use bytes::Bytes;
use runtime::device::is_damage;
use std::{
    collections::{HashMap, HashSet},
    io::{self, Read},
    time::Duration,
};

/// What compaction did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionReport {
    /// Segments that were read.
    pub segments_read: u64,
    /// Segments that replaced them.
    pub segments_written: u64,
    /// Disk space that became free.
    pub freed_bytes: u64,
    /// Damaged records, which were dropped.
    pub damaged_records: u64,
}

/// Segments that are merged into one.
#[derive(Default)]
struct SegmentGroup {
    segments: Vec<u32>,
    /// Their size.
    bytes: u64,
    /// Size of their live records.
    live_bytes: u64,
}

impl OfflineDisk {
    /// Stores what `source` contains as a blob, in a file of its own, under its digest by
    /// `function`. The index in memory does not know it: open the store again, as after every
    /// change.
    ///
    /// # Errors
    /// `FileTooLarge` if it is larger than a blob may be; errors of `source` and of the disk.
    pub(crate) fn put(
        self,
        function: DigestFunction,
        source: &mut impl Read,
    ) -> io::Result<Digest> {
        let layout = &self.context.layout;
        let file = self.files.create_unnamed(&layout.blob_directory(0))?;
        let mut hasher = Hasher::new(function);
        let mut room = vec![0; BLOB_READ_BYTES];
        loop {
            let count = match source.read(&mut room) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            if count == 0 {
                break;
            }
            file.write_all_at(&room[..count], hasher.size())?;
            hasher.update(&room[..count]);
            if hasher.size() > self.context.settings.blob_bytes_max {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
        }
        let digest = hasher.finish();
        // The store never keeps the empty blob, which is always present.
        if !digest.is_empty() {
            file.fdatasync()?;
            let path = layout.blob_path(&digest, BlobLocation::PlainFile);
            self.files.name_blob_file(&file, &path, MODE_PLAIN)?;
            self.files.open(&layout.blob_directory(digest.hash()[0]))?.fsync_directory()?;
        }
        Ok(digest)
    }

    /// Deletes a blob in all locations, and the action results under these keys.
    ///
    /// # Errors
    /// Errors of the disk; some of the locations and results may be left then.
    pub(crate) fn delete_all(
        mut self,
        blob: Option<&Digest>,
        results: &HashSet<[u8; HASH_BYTES]>,
    ) -> io::Result<()> {
        let layout = self.context.layout.clone();
        if let Some(digest) = blob
            && let Some(entry) = self.recovered.index.get(digest)
        {
            for location in BlobLocation::FILES.into_iter().filter(|file| entry.is_in(*file)) {
                self.files.unlink(&layout.blob_path(digest, location))?;
            }
            self.files.open(&layout.blob_directory(digest.hash()[0]))?.fsync_directory()?;
        }
        // The next start would find an older record, so all of them must go, the latest one last.
        let mut ids: Vec<u32> = self.recovered.segments.keys().copied().collect();
        ids.sort_unstable();
        let is_deleted = |record: &RecordEntry| match blob_digest(record) {
            Some(digest) => blob == Some(&digest),
            None => results.contains(&record.hash),
        };
        for id in ids {
            if self.segment_records(id)?.iter().any(is_deleted) {
                self.rewrite_segments(&[id], |record| !is_deleted(record))?;
            }
        }
        Ok(())
    }

    pub(crate) fn bytes_to_compact(&self) -> u64 {
        self.segments_to_compact().iter().map(|group| group.bytes).sum()
    }

    /// Compacts the segments. Calls `progress` with the bytes of each step.
    pub(crate) fn compact(
        mut self,
        compacted: &mut CompactionReport,
        mut progress: impl FnMut(u64),
    ) -> io::Result<()> {
        for group in self.segments_to_compact() {
            let (written, damaged) = self.rewrite_segments(&group.segments, |_| true)?;
            compacted.segments_read += group.segments.len() as u64;
            compacted.segments_written += u64::from(written > 0);
            compacted.freed_bytes += group.bytes.saturating_sub(written);
            compacted.damaged_records += damaged;
            progress(group.bytes);
        }
        Ok(())
    }

    /// The segments that are worth compacting, in groups that become one segment each.
    fn segments_to_compact(&self) -> Vec<SegmentGroup> {
        let used = self.live_bytes_by_segment();
        let segment_bytes = self.context.settings.segment_bytes;
        let is_small = |bytes: u64| bytes < segment_bytes / 2;
        let several =
            self.recovered.segments.values().filter(|held| is_small(held.bytes)).count() > 1;
        let mut ids: Vec<(u32, u64)> =
            self.recovered.segments.iter().map(|(id, held)| (*id, held.bytes)).collect();
        ids.sort_unstable();
        let mut all = vec![SegmentGroup::default()];
        for (id, bytes) in ids {
            let used = used.get(&id).copied().unwrap_or_default();
            if used >= bytes / 10 * 9 && !(several && is_small(bytes)) {
                continue;
            }
            if all.last().is_some_and(|last| last.live_bytes + used > segment_bytes) {
                all.push(SegmentGroup::default());
            }
            if let Some(last) = all.last_mut() {
                last.segments.push(id);
                last.bytes += bytes;
                last.live_bytes += used;
            }
        }
        // Nothing is gained by rewriting a single full segment.
        all.retain(|one| one.segments.len() > 1 || one.live_bytes < one.bytes / 10 * 9);
        all
    }

    /// Size of the live records of each segment, with their entries in the footer.
    fn live_bytes_by_segment(&self) -> HashMap<u32, u64> {
        let mut used: HashMap<u32, u64> = HashMap::new();
        let blobs =
            self.entries().filter_map(|one| Some((one.record_location()?, one.payload_length())));
        let results = (0..INDEX_PARTS).flat_map(|part| self.recovered.action_results.part(part));
        let results = results.map(|result| (result.location, u64::from(result.length)));
        for (place, length) in blobs.chain(results) {
            *used.entry(place.segment).or_default() += format::record_bytes_with_footer(length);
        }
        used
    }

    fn segment_records(&self, id: u32) -> io::Result<Vec<RecordEntry>> {
        read_records(&self.context.layout.segment_path(id), &self.open_segment(id)?)
    }

    /// Writes the live records that `stay` selects into one segment, which replaces the last of
    /// these. Any order is right, because only live records are written. Returns its size, 0 if
    /// nothing is left, and the number of damaged records.
    fn rewrite_segments(
        &mut self,
        ids: &[u32],
        stay: impl Fn(&RecordEntry) -> bool,
    ) -> io::Result<(u64, u64)> {
        let (nonce, now) = (SegmentNonce::new(), Clock::seconds_before_start(Duration::ZERO));
        let (mut bytes, mut entries, mut damaged) = (nonce.header(), Vec::new(), 0);
        for &id in ids {
            for entry in self.segment_records(id)? {
                let Some(last_use) = self.last_use(id, &entry).filter(|_| stay(&entry)) else {
                    continue;
                };
                let Some(payload) = self.read_payload(id, &entry)? else {
                    damaged += 1;
                    continue;
                };
                let unused = UnusedTime::of_seconds(now.saturating_sub(last_use));
                let record = Record { unused, ..entry.with_payload(&payload) };
                entries.push(record.encode(nonce, &mut bytes));
            }
        }
        let layout = &self.context.layout;
        let (segments, mut removed) = (self.files.open(&layout.segments_directory())?, ids);
        let mut written = 0;
        if !entries.is_empty()
            && let Some((last, others)) = ids.split_last()
        {
            let footer = format::encode_footer(nonce, &entries, bytes.len() as u64);
            bytes.extend_from_slice(&footer);
            let file = self.files.create_unnamed(&layout.segments_directory())?;
            file.write_all_at(&bytes, 0)?;
            file.fdatasync()?;
            self.files.name_file_over(&file, &layout.segment_path(*last))?;
            segments.fsync_directory()?;
            (written, removed) = (bytes.len() as u64, others);
        }
        removed.iter().try_for_each(|id| self.files.unlink(&layout.segment_path(*id)))?;
        segments.fsync_directory()?;
        Ok((written, damaged))
    }

    /// When the blob or result of this record was last used, if the index points to the record.
    fn last_use(&mut self, id: u32, record: &RecordEntry) -> Option<u32> {
        let place = record.location_in(id);
        match blob_digest(record) {
            Some(digest) => {
                let entry = self.recovered.index.get(&digest);
                let entry = entry.filter(|entry| entry.record_location() == Some(place));
                entry.map(|entry| entry.last_use)
            }
            None => {
                let entry = self.recovered.action_results.get_mut(&record.hash);
                entry.filter(|entry| entry.location == place).map(|entry| entry.last_use)
            }
        }
    }

    /// The payload of a record; `None` if it is damaged.
    fn read_payload(&self, id: u32, record: &RecordEntry) -> io::Result<Option<Bytes>> {
        let length = usize::try_from(record.length).map_err(io::Error::other)?;
        let mut bytes = vec![0; RECORD_HEADER_BYTES + length];
        let start = u64::from(record.offset).saturating_sub(RECORD_HEADER_BYTES as u64);
        match self.open_segment(id)?.read_exact_at(&mut bytes, start.max(HEADER_BYTES as u64)) {
            Err(error) if is_damage(&error) => return Ok(None),
            read => read?,
        }
        let payload = format::verified_payload(&Bytes::from(bytes), &record.hash);
        let is_right = |payload: &Bytes| {
            let blob = content_of(payload.clone(), record.size());
            blob.is_some_and(|blob| blob_digest(record).is_none_or(|it| it.matches(&blob)))
        };
        Ok(payload.filter(is_right))
    }
}

/// The blob that a record contains; `None` for an action result.
fn blob_digest(record: &RecordEntry) -> Option<Digest> {
    (record.kind == RecordKind::Blob).then(|| record.digest())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        blob::BlobSource,
        shard::{
            OfflineStore, StoreContext,
            contract_tests::test_blob as bytes_of,
            tests::{config, config_with, put_test_blobs, with_shards},
        },
    };

    const SIZES: [usize; 5] = [1, 1000, 60_000, 70_000, 300_000];

    fn open(config: &StoreContext) -> OfflineStore {
        OfflineStore::open(config).unwrap()
    }

    #[test]
    fn a_deleted_blob_does_not_come_back_and_the_others_stay() {
        let directory = tempfile::tempdir().unwrap();
        let config = config(directory.path());
        with_shards(config.clone(), 2, true, async |shards| {
            put_test_blobs(&shards).await;
            // This blob has a file besides its record.
            let digest = Digest::of(&bytes_of(1000));
            let owner = &shards[usize::from(digest.owner_shard(2).0)];
            owner.prepare_links(vec![digest]).await.unwrap();
        });
        let digests = SIZES.map(|size| Digest::of(&bytes_of(size)));
        for (removed, digest) in (1..).zip(&digests) {
            assert!(open(&config).delete(digest).unwrap());
            assert!(!open(&config).delete(digest).unwrap());
            let store = open(&config);
            for (at, other) in digests.iter().enumerate() {
                assert_eq!(store.find_by_hash(other).is_empty(), at < removed, "{other}");
            }
            assert_eq!((store.statistics().results, store.verify(|_| ()).damaged), (1, vec![]));
        }
        assert_eq!(open(&config).statistics().segments, 1);
    }

    #[test]
    fn a_deleted_result_does_not_come_back_from_an_older_segment() {
        let directory = tempfile::tempdir().unwrap();
        let config = config(directory.path());
        let keys = [[1; HASH_BYTES], [2; HASH_BYTES]];
        for round in 0..3_u8 {
            // Each round begins another segment.
            with_shards(config.clone(), 1, true, async move |shards| {
                for key in keys {
                    shards[0].put_action_result(&key, &[round; 100]).await.unwrap();
                }
            });
        }
        open(&config).delete_all(None, &HashSet::from([keys[0]])).unwrap();
        let left: Vec<_> = open(&config).action_results().collect();
        assert_eq!(left, [(keys[1], Bytes::from_static(&[2; 100]))]);
        with_shards(config.clone(), 1, true, async move |shards| {
            assert!(shards[0].get_action_result(&keys[0]).await.unwrap().is_none());
            // The same on a running node: an older record must not come back with the next start.
            assert!(shards[0].delete_action_result(&keys[1], None).await.unwrap());
            assert!(!shards[0].delete_action_result(&keys[1], None).await.unwrap());
            assert!(shards[0].get_action_result(&keys[1]).await.unwrap().is_none());
        });
        with_shards(config.clone(), 1, true, async move |shards| {
            assert!(shards[0].get_action_result(&keys[1]).await.unwrap().is_none());
            assert!(shards[0].action_results_in_parts(2..3).is_empty());
            shards[0].put_action_result(&keys[1], &[9; 100]).await.unwrap();
            let stored = shards[0].get_action_result(&keys[1]).await.unwrap().unwrap();
            assert_eq!(stored[..], [9; 100]);
            let listed = shards[0].action_results_in_parts(2..3).into_iter();
            assert_eq!(listed.map(|(key, _)| key).collect::<Vec<_>>(), [keys[1]]);
        });
        assert_eq!(open(&config).statistics().results, 1);
    }

    #[test]
    fn blobs_up_to_the_size_limit_can_be_put() {
        let directory = tempfile::tempdir().unwrap();
        let config = config_with(directory.path(), |settings| settings.blob_bytes_max = 300_000);
        with_shards(config.clone(), 1, true, async |_| ());
        for function in DigestFunction::ALL {
            for size in SIZES {
                let blob = bytes_of(size);
                let digest = open(&config).put(function, &mut &blob[..]).unwrap();
                assert_eq!(digest, function.digest(&blob));
                let mut copy = Vec::new();
                open(&config).copy_blob(&digest, &mut copy).unwrap();
                assert_eq!(copy, blob);
            }
            assert!(open(&config).put(function, &mut io::empty()).unwrap().is_empty());
            let refused = open(&config).put(function, &mut &bytes_of(300_001)[..]).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::FileTooLarge);
        }
        let store = open(&config);
        assert_eq!(store.statistics().blobs, 2 * SIZES.len() as u64);
        assert!(store.verify(|_| ()).damaged.is_empty());
    }

    #[test]
    fn compaction_frees_unused_space_and_merges_small_segments() {
        let directory = tempfile::tempdir().unwrap();
        let config = config(directory.path());
        let key = |at: u8| [at; HASH_BYTES];
        for round in 0..6_u8 {
            with_shards(config.clone(), 2, true, async move |shards| {
                for at in 0..40 {
                    let owner = usize::from(base::digest::owner_of_hash(&key(at), 2).0);
                    shards[owner].put_action_result(&key(at), &[round; 3000]).await.unwrap();
                }
                let blob = bytes_of(100 + usize::from(round));
                let digest = Digest::of(&blob);
                let owner = &shards[usize::from(digest.owner_shard(2).0)];
                owner.put(digest, BlobSource::Bytes(blob)).await.unwrap();
            });
        }
        let before = open(&config).statistics();
        let mut last = (0, 0);
        let compacted = open(&config).compact(|done, all| last = (done, all)).unwrap();
        assert_eq!(last, (before.segment_bytes, before.segment_bytes));
        assert_eq!((compacted.segments_read, compacted.segments_written), (before.segments, 1));
        let after = open(&config).statistics();
        assert_eq!((after.blobs, after.results, after.segments), (6, 40, 1));
        assert_eq!(after.live_bytes, before.live_bytes);
        assert_eq!(compacted.freed_bytes, before.segment_bytes - after.segment_bytes);
        assert!(after.segment_bytes < before.segment_bytes / 4, "{after:?}");
        assert_eq!(open(&config).compact(|_, _| ()).unwrap(), CompactionReport::default());
        with_shards(config, 1, true, async move |shards| {
            for at in 0..40 {
                let found = shards[0].get_action_result(&key(at)).await.unwrap().unwrap();
                assert_eq!(found[..], [5; 3000]);
            }
        });
    }
}
