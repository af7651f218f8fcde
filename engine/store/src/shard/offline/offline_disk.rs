//! Reads and verifies one disk of an offline store. Modifications are in [`super::maintenance`].

use crate::{
    blob::BlobLocation,
    shard::{
        RecoveryProgress, StoreContext,
        index::{
            action_result_index::ResultFloors, blob_entry::BlobEntry, blob_index::INDEX_PARTS,
        },
        offline::offline_store::{StoreStatistics, USE_BUCKETS, VerifyReport},
        recovery::recover::{RecoveredShard, RecoveryPlan, recover},
        segments::{
            format::{self, RECORD_HEADER_BYTES},
            payload::content_of,
        },
    },
};
use base::digest::{Digest, HASH_BYTES, Hasher};
use bytes::Bytes;
use runtime::file_system::{File, FileSystem};
use std::{
    collections::HashMap,
    io::{self, Write},
};

/// A disk that this process has for itself.
pub(crate) struct OfflineDisk {
    pub(crate) recovered: RecoveredShard,
    pub(crate) context: StoreContext,
    pub(crate) files: FileSystem,
}

impl OfflineDisk {
    /// Reads a disk, on which these results are valid.
    pub(crate) fn open(context: &StoreContext, result_floors: ResultFloors) -> io::Result<Self> {
        let (files, plan) = (context.files.clone(), RecoveryPlan::for_only_disk(context, 1));
        let found =
            recover(context, &RecoveryPlan { result_floors, ..plan }, &RecoveryProgress::new(1))?;
        let found = found.into_iter().next().ok_or(io::ErrorKind::NotFound)?;
        if let Some(marker) = found.unsynced_marker.path() {
            // This process syncs each change at once and needs no marker.
            found.store_directory.sync_file_system()?;
            files.unlink(&marker)?;
        }
        Ok(Self { recovered: found, context: context.clone(), files })
    }

    /// Adds what the disk contains.
    pub(crate) fn count(&self, statistics: &mut StoreStatistics) {
        let bytes = self.recovered.index.bytes();
        statistics.segments += self.recovered.segments.len() as u64;
        statistics.compressed_bytes += bytes.compressed;
        statistics.compressed_content_bytes += bytes.compressed_content;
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
            statistics.results += u64::from(result.is_present());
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
    }

    /// Bytes that [`Self::verify`] reads.
    pub(crate) fn bytes_to_verify(&self) -> u64 {
        let locations = |entry: &BlobEntry| u64::from(entry.location_count());
        self.entries().map(|entry| locations(&entry) * entry.digest().size()).sum()
    }

    /// Reads and hashes everything. Calls `progress` with the number of bytes read so far.
    pub(crate) fn verify(&self, verified: &mut VerifyReport, mut progress: impl FnMut(u64)) {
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
    }

    /// The blobs with the digest function and hash of `named`. After damage there can be two of
    /// different sizes.
    pub(crate) fn find_by_hash(&self, named: &Digest) -> Vec<Digest> {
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
    pub(crate) fn copy_blob(&self, digest: &Digest, to: &mut impl Write) -> io::Result<()> {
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
    pub(crate) fn action_results(&self) -> impl Iterator<Item = ([u8; HASH_BYTES], Bytes)> {
        let results = (0..INDEX_PARTS).flat_map(|part| self.recovered.action_results.part(part));
        results.filter(|entry| entry.is_present()).filter_map(|entry| {
            let segment = self.open_segment(entry.location.segment).ok()?;
            let mut record = vec![0; RECORD_HEADER_BYTES + entry.length as usize];
            let start = u64::from(entry.location.offset).checked_sub(RECORD_HEADER_BYTES as u64)?;
            segment.read_exact_at(&mut record, start).ok()?;
            Some((entry.key, format::verified_payload(&Bytes::from(record), &entry.key)?))
        })
    }

    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.recovered.index.get(digest).is_some()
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
