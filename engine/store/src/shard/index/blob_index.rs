//! The index of blobs: size, location, last use and lease of each, by its digest. It is in memory
//! and divided into [`INDEX_PARTS`] parts, so that neither growing nor searching one of them
//! blocks the core for long.

use crate::{
    blob::BlobLocation,
    shard::{
        PREFETCHED_MAX,
        disk_layout::BLOCK_BYTES,
        index::{
            blob_entry::{BlobEntry, LOCATION_BITS},
            blob_tables::{BlobTables, Slot, TABLES_PER_PART},
            packed_entry::PackedEntry,
        },
        segments::format::RecordLocation,
    },
};
use base::{
    checksums::BlockChecksums,
    digest::{Digest, HASH_BYTES},
};
use futures_lite::future::yield_now;
use std::collections::HashMap;

/// One for each value of [`PART_BYTE`].
pub(crate) const INDEX_PARTS: usize = 256;
/// The byte of a hash that selects its part.
pub(super) const PART_BYTE: usize = 16;
/// The additional memory of an entry that is not packed.
const WIDE_ENTRY_EXTRA_BYTES: u64 = 16;

/// The blobs of one shard.
pub(crate) struct BlobIndex {
    parts: Box<[BlobTables]>,
    /// Checksums of large blobs, 64 MiB for a terabyte. A blob without them was not hashed yet.
    checksums: Box<[HashMap<Digest, BlockChecksums>]>,
    bytes: IndexedBytes,
    len: usize,
    /// Entries that are not packed.
    wide_len: usize,
}

/// An entry that is written back to the index when this is dropped. A change must not affect its
/// [`IndexedBytes`].
#[derive(derive_more::Deref, derive_more::DerefMut)]
pub(crate) struct EntryMut<'a> {
    index: &'a mut BlobIndex,
    slot: Slot,
    #[deref]
    #[deref_mut]
    entry: BlobEntry,
}

impl Drop for EntryMut<'_> {
    #[inline]
    fn drop(&mut self) {
        if !self.index.parts[index_part(&self.entry.hash)].replace(self.slot, &self.entry) {
            self.index.move_to_other_table(self.slot, self.entry);
        }
    }
}

/// Bytes of all blobs in an index, or of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexedBytes {
    /// Records in the segments.
    pub(crate) records: u64,
    /// Disk space of compressed files and records.
    pub(crate) compressed: u64,
    /// The sizes of the blobs in them.
    pub(crate) compressed_content: u64,
    /// Memory of the index.
    pub(crate) memory: u64,
}

impl IndexedBytes {
    fn of(entry: &BlobEntry) -> Self {
        let (records, size) = (entry.record_bytes(), entry.size.bytes());
        let compressed = if entry.is_in(BlobLocation::CompressedFile) {
            Some(entry.file_bytes(BlobLocation::CompressedFile))
        } else {
            (records > 0 && entry.payload_length() < size).then_some(records)
        };
        Self {
            records,
            compressed: compressed.unwrap_or_default(),
            compressed_content: compressed.map_or(0, |_| size),
            memory: entry.memory_bytes(),
        }
    }

    /// Notes that an entry has changed.
    const fn replace(&mut self, before: Self, after: Self) {
        self.records = self.records + after.records - before.records;
        self.compressed = self.compressed + after.compressed - before.compressed;
        self.compressed_content =
            self.compressed_content + after.compressed_content - before.compressed_content;
        self.memory = self.memory + after.memory - before.memory;
    }
}

impl Default for BlobIndex {
    fn default() -> Self {
        Self {
            parts: (0..INDEX_PARTS).map(|_| BlobTables::default()).collect(),
            checksums: (0..INDEX_PARTS).map(|_| HashMap::new()).collect(),
            bytes: IndexedBytes::default(),
            len: 0,
            wide_len: 0,
        }
    }
}

impl BlobIndex {
    #[inline]
    pub(crate) fn get(&self, digest: &Digest) -> Option<BlobEntry> {
        self.find(digest).map(|(_, entry)| entry)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, digest: &Digest) -> Option<EntryMut<'_>> {
        self.find(digest).map(|(slot, entry)| EntryMut { index: self, slot, entry })
    }

    /// Like [`Self::get_mut`], but much faster, for a change that reads and writes only the last
    /// use, the lease, the quota owner and the flags. Returns whether the blob exists.
    #[inline]
    pub(crate) fn note_use(&mut self, digest: &Digest, note: impl Fn(&mut BlobEntry)) -> bool {
        let noted = self.parts[index_part(digest.hash())].try_note_use(digest, &note);
        noted.unwrap_or_else(|| self.get_mut(digest).map(|mut entry| note(&mut entry)).is_some())
    }

    /// The entry whose hash has the bytes of this one that select its slot.
    pub(crate) fn get_similar(&mut self, hash: &[u8; HASH_BYTES]) -> Option<EntryMut<'_>> {
        let found = self.parts[index_part(hash)].find_similar(hash);
        found.map(|(slot, entry)| EntryMut { index: self, slot, entry })
    }

    /// Frees the memory without stalling the core.
    pub(crate) async fn free_gradually(self) {
        for part in self.parts.into_iter().zip(self.checksums) {
            drop(part);
            yield_now().await;
        }
    }

    #[inline]
    fn find(&self, digest: &Digest) -> Option<(Slot, BlobEntry)> {
        self.tables(digest).find(digest, |entry| entry.size.bytes() == digest.size())
    }

    fn tables(&self, digest: &Digest) -> &BlobTables {
        &self.parts[index_part(digest.hash())]
    }

    /// Adds or removes entries of the part that has this hash.
    fn change_tables(&mut self, hash: &[u8; HASH_BYTES], change: impl FnOnce(&mut BlobTables)) {
        let tables = &mut self.parts[index_part(hash)];
        self.wide_len -= tables.wide_len();
        change(tables);
        self.wide_len += tables.wide_len();
    }

    #[cold]
    fn move_to_other_table(&mut self, slot: Slot, entry: BlobEntry) {
        self.change_tables(&entry.hash, |tables| {
            tables.remove(slot, &entry.hash);
            tables.insert(&entry);
        });
    }

    /// The digest of the blob with the function and hash of `named`, whatever its size. After
    /// damage there can be two of different sizes: then it is the verified one.
    pub(crate) fn find_by_hash(&self, named: &Digest) -> Option<Digest> {
        let tables = self.tables(named);
        let verified = tables.find(named, BlobEntry::is_verified_anywhere);
        verified.or_else(|| tables.find(named, |_| true)).map(|(_, entry)| entry.digest())
    }

    /// A blob with the same hash and another size in this location.
    pub(crate) fn find_other_size(
        &self,
        digest: &Digest,
        location: BlobLocation,
    ) -> Option<Digest> {
        let is = |entry: &BlobEntry| entry.digest() != *digest && entry.is_in(location);
        self.tables(digest).find(digest, is).map(|(_, entry)| entry.digest())
    }

    /// Makes room for this many more blobs.
    pub(crate) fn reserve(&mut self, blobs: usize) {
        self.parts.iter_mut().for_each(|tables| tables.reserve(blobs / INDEX_PARTS));
    }

    /// Frees the memory of removed entries in one of the [`INDEX_PARTS`], if that is much.
    pub(crate) fn shrink(&mut self, part: usize) {
        self.parts[part].shrink();
        let checksums = &mut self.checksums[part];
        checksums.shrink_to(2 * checksums.len());
    }

    /// Fetches the entries of up to [`PREFETCHED_MAX`] blobs from memory at the same time.
    pub(crate) fn prefetch(&self, digests: &[Digest]) {
        let mut entries = [None; PREFETCHED_MAX];
        for (entry, digest) in entries.iter_mut().zip(digests) {
            *entry = self.tables(digest).likely_entry(digest.hash());
        }
        // The CPU waits for several entries at a time only if little else is between them.
        let read = |bits: u8, entry: &PackedEntry| bits ^ entry.touch();
        std::hint::black_box(entries.into_iter().flatten().fold(0, read));
    }

    /// Changes an entry in any way but its digest. `None` if there is none.
    fn update<T>(
        &mut self,
        digest: &Digest,
        change: impl FnOnce(&mut BlobEntry) -> T,
    ) -> Option<T> {
        let mut known = self.get_mut(digest)?;
        let before = IndexedBytes::of(&known);
        let output = change(&mut known);
        let after = IndexedBytes::of(&known);
        known.index.bytes.replace(before, after);
        Some(output)
    }

    /// Adds a blob, or locations to a blob that is known. Returns the new locations as bits.
    pub(crate) fn insert(&mut self, digest: &Digest, entry: BlobEntry) -> u8 {
        self.update(digest, |known| known.merge(&entry)).unwrap_or_else(|| self.insert_new(entry))
    }

    fn insert_new(&mut self, entry: BlobEntry) -> u8 {
        self.change_tables(&entry.hash, |tables| tables.insert(&entry));
        self.len += 1;
        self.bytes.replace(IndexedBytes::default(), IndexedBytes::of(&entry));
        entry.flags & LOCATION_BITS
    }

    /// Adds a blob that a record contains. Of several records the last one in the log counts, in
    /// whichever order they are added.
    pub(crate) fn insert_recovered(&mut self, digest: &Digest, entry: BlobEntry) {
        let merged =
            self.update(digest, |known| match known.record_location() > entry.record_location() {
                true => known.last_use = known.last_use.max(entry.last_use),
                false => _ = known.merge(&entry),
            });
        if merged.is_none() {
            self.insert_new(entry);
        }
    }

    /// Removes a location of a blob. Returns whether the blob is absent now.
    pub(crate) fn remove_location(&mut self, digest: &Digest, location: BlobLocation) -> bool {
        let Some((slot, mut entry)) = self.find(digest) else { return false };
        let before = IndexedBytes::of(&entry);
        let absent = entry.remove_location(location);
        self.bytes.replace(before, IndexedBytes::of(&entry));
        if location != BlobLocation::Segment && entry.files_and_bytes().0 == 0 {
            self.checksums[index_part(digest.hash())].remove(digest);
        }
        if absent {
            self.change_tables(digest.hash(), |tables| tables.remove(slot, digest.hash()));
            self.len -= 1;
        } else {
            drop(EntryMut { index: self, slot, entry });
        }
        absent
    }

    /// Notes that the record of a blob was copied from one place to another. The payload of the
    /// copy may be another one; see [`BlobEntry::with_payload`].
    pub(crate) fn move_record(
        &mut self,
        digest: &Digest,
        (from, to): (RecordLocation, RecordLocation),
        (length, is_packed): (u64, bool),
    ) {
        self.update(digest, |entry| {
            if entry.record_location() == Some(from) {
                *entry = entry.with_payload(length, is_packed).with_record_location(to);
                entry.set_verified(BlobLocation::Segment);
            }
        });
    }

    /// The checksums of a large blob, if its file was hashed.
    pub(crate) fn checksums(&self, digest: &Digest) -> Option<BlockChecksums> {
        self.checksums[index_part(digest.hash())].get(digest).cloned()
    }

    /// Keeps the checksums of a large blob as long as it has a file.
    pub(crate) fn set_checksums(&mut self, digest: &Digest, checksums: BlockChecksums) {
        if self.get(digest).is_some_and(|entry| entry.files_and_bytes().0 > 0) {
            self.checksums[index_part(digest.hash())].insert(*digest, checksums);
        }
    }

    /// Marks all locations of all blobs as unverified.
    pub(crate) fn clear_all_verified(&mut self) {
        (0..INDEX_PARTS).for_each(|part| self.change_flags(part, BlobEntry::clear_verified));
        self.checksums.iter_mut().for_each(HashMap::clear);
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Bytes of all blobs.
    pub(crate) const fn bytes(&self) -> IndexedBytes {
        let memory = self.bytes.memory + self.wide_len as u64 * WIDE_ENTRY_EXTRA_BYTES;
        IndexedBytes { memory, ..self.bytes }
    }

    /// The blobs in one of the [`INDEX_PARTS`].
    pub(crate) fn part(&self, part: usize) -> impl Iterator<Item = BlobEntry> {
        (0..TABLES_PER_PART).flat_map(move |table| self.table(part, table))
    }

    /// The blobs in one of the [`TABLES_PER_PART`] tables of a part.
    pub(crate) fn table(&self, part: usize, table: usize) -> impl Iterator<Item = BlobEntry> {
        self.parts[part].table(part, table)
    }

    /// Changes the flags of the blobs in a part.
    pub(crate) fn change_flags(&mut self, part: usize, change: impl FnMut(&mut BlobEntry)) {
        self.parts[part].change_flags(part, change);
    }
}

/// The bits of a digest that choose its slot. The first ones chose the shard, so these are others.
pub(crate) fn slot_hash(hash: &[u8]) -> u64 {
    u64::from_le_bytes(hash[8..PART_BYTE].try_into().expect("eight bytes"))
}

pub(crate) fn index_part(hash: &[u8; HASH_BYTES]) -> usize {
    usize::from(hash[PART_BYTE])
}

/// Disk space of a file with `size` bytes.
pub(crate) fn disk_bytes(size: u64) -> u64 {
    size.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{
        index::blob_entry::BLOB_ENTRY_MEMORY_BYTES, segments::format, space::quotas::QuotaOwner,
    };
    use base::digest::DigestFunction;

    #[test]
    fn a_blob_of_another_size_is_another_blob() {
        let digest = Digest::of(b"abc");
        let other = Digest::from_parts(digest.function(), *digest.hash(), 4);
        let mut index = BlobIndex::default();
        let record = RecordLocation { segment: 1, offset: 64 };
        index.insert(&digest, BlobEntry::in_segment(&digest, record, true));
        assert!(index.get(&digest).is_some());
        assert!(index.get(&other).is_none());
        assert_eq!(index.find_by_hash(&other), Some(digest));
    }

    #[test]
    fn the_same_hash_by_another_function_is_another_blob() {
        let functions = DigestFunction::ALL;
        let digests = functions.map(|function| Digest::from_parts(function, [7; HASH_BYTES], 3));
        for (one, other) in [(digests[0], digests[1]), (digests[1], digests[0])] {
            let mut index = BlobIndex::default();
            index.insert(
                &one,
                BlobEntry::in_location(&one, BlobLocation::PlainFile, true)
                    .with_quota_owner(QuotaOwner(5)),
            );
            assert_eq!(index.get(&one).map(|entry| entry.digest()), Some(one));
            assert!(index.get(&other).is_none() && index.find_by_hash(&other).is_none());
            assert!(index.find_other_size(&other, BlobLocation::PlainFile).is_none());
        }
    }

    #[test]
    fn each_location_is_verified_by_itself() {
        let digest = Digest::of(b"abc");
        let record = RecordLocation { segment: 1, offset: 64 };
        let mut index = BlobIndex::default();
        index.insert(&digest, BlobEntry::in_segment(&digest, record, false));
        index.insert(&digest, BlobEntry::in_location(&digest, BlobLocation::ExecutableFile, true));
        let entry = index.get(&digest).unwrap();
        assert!(
            entry.is_verified(BlobLocation::ExecutableFile)
                && !entry.is_verified(BlobLocation::Segment)
        );
        assert_eq!(entry.best_location(), BlobLocation::ExecutableFile);
        let better = RecordLocation { segment: 2, offset: 64 };
        assert_eq!(index.insert(&digest, BlobEntry::in_segment(&digest, better, true)), 0);
        let entry = index.get(&digest).unwrap();
        assert!(entry.is_verified(BlobLocation::Segment));
        assert_eq!(entry.record_location(), Some(better));
    }

    #[test]
    fn a_compressed_file_takes_the_place_of_a_record() {
        let digest = Digest::from_parts(DigestFunction::Sha256, [7; HASH_BYTES], 100_000);
        let record = RecordLocation { segment: 1, offset: 64 };
        let record = BlobEntry::in_segment(&digest, record, true);
        let compressed = BlobEntry::in_compressed_file(&digest, 30_000, false);
        for entries in [[record, compressed], [compressed, record]] {
            let mut index = BlobIndex::default();
            for entry in entries {
                index.insert(&digest, entry);
            }
            index.insert(&digest, BlobEntry::in_location(&digest, BlobLocation::PlainFile, true));
            let entry = index.get(&digest).unwrap();
            let locations = BlobLocation::ALL.map(|location| entry.is_in(location));
            assert_eq!(locations, [false, true, false, true]);
            assert_eq!((entry.record_location(), entry.record_bytes()), (None, 0));
            assert!(!entry.is_verified(BlobLocation::CompressedFile));
            assert_eq!(entry.best_location(), BlobLocation::PlainFile);
            assert_eq!(entry.files_and_bytes(), (2, 8 * BLOCK_BYTES + 25 * BLOCK_BYTES));
            let bytes = IndexedBytes {
                records: 0,
                compressed: 8 * BLOCK_BYTES,
                compressed_content: 100_000,
                memory: entry.memory_bytes(),
            };
            assert_eq!(index.bytes(), bytes);
            assert!(!index.remove_location(&digest, BlobLocation::Segment), "there is none");
            assert!(!index.remove_location(&digest, BlobLocation::PlainFile));
            assert!(index.remove_location(&digest, BlobLocation::CompressedFile));
            assert_eq!(index.bytes(), IndexedBytes::default());
        }
    }

    #[test]
    fn a_copied_record_counts_with_what_it_takes_now() {
        let digest = Digest::from_parts(DigestFunction::Sha256, [7; HASH_BYTES], 1000);
        let [first, second, third] =
            [1, 2, 3].map(|segment| RecordLocation { segment, offset: 72 });
        let mut index = BlobIndex::default();
        index.insert(&digest, BlobEntry::in_segment(&digest, first, false));
        assert!(index.get(&digest).unwrap().has_compressible_record());
        for (from, to, payload, expected) in [
            (first, second, (1000, true), (second, 1000, 0)),
            (second, third, (300, true), (third, 300, 1000)),
            (second, first, (1000, false), (third, 300, 1000)),
        ] {
            index.move_record(&digest, (from, to), payload);
            let entry = index.get(&digest).unwrap();
            assert!(entry.is_verified(BlobLocation::Segment) && !entry.has_compressible_record());
            let bytes = index.bytes();
            let found = (entry.record_location(), entry.payload_length(), bytes.compressed_content);
            assert_eq!(found, (Some(expected.0), expected.1, expected.2));
            assert_eq!(bytes.records, format::record_bytes(expected.1));
        }
        assert!(index.remove_location(&digest, BlobLocation::Segment));
        assert_eq!(index.bytes(), IndexedBytes::default());
    }

    fn numbered(number: u64) -> Digest {
        Digest::of(&number.to_le_bytes())
    }

    #[test]
    fn a_blob_costs_55_bytes_however_many_there_are() {
        let (mut index, mut count) = (BlobIndex::default(), 0_u64);
        let record = RecordLocation { segment: 1, offset: 64 };
        // All tables grow at about the same time; these sizes cover the time from one growth to the
        // next.
        for wanted in (0..6).map(|step| 1_000_000 + step * 12_000) {
            for number in count..wanted {
                let digest = numbered(number);
                index.insert(&digest, BlobEntry::in_segment(&digest, record, true));
            }
            count = wanted;
            let bytes = index.parts.iter().map(BlobTables::bytes).sum::<usize>();
            let each = bytes as f64 / count as f64;
            assert!(each <= BLOB_ENTRY_MEMORY_BYTES as f64, "{each} bytes for each of {count}");
        }
        assert!((0..count).step_by(997).all(|number| index.get(&numbered(number)).is_some()));
        assert_eq!(index.len() as u64, count);
    }

    #[test]
    fn an_entry_that_no_longer_fits_is_unpacked_and_packed_again() {
        let (mut index, record) = (BlobIndex::default(), RecordLocation { segment: 1, offset: 64 });
        let digests: Vec<Digest> = (0..3000).map(numbered).collect();
        for digest in &digests {
            index.insert(digest, BlobEntry::in_segment(digest, record, true));
        }
        let packed_bytes = index.bytes().memory;
        for (now, lease, wide) in [(10, 100_000, 3000), (20, 100_000, 3000), (200_000, 60, 0)] {
            for digest in &digests {
                assert!(index.note_use(digest, |entry| entry.note_use(now, now + lease)));
                let (function, hash, size) = (digest.function(), *digest.hash(), digest.size());
                let others = [(function, size + 1), (base::digest::DigestFunction::Blake3, size)];
                for other in others.map(|(function, size)| Digest::from_parts(function, hash, size))
                {
                    assert!(!index.note_use(&other, |_| panic!("{other} is absent")));
                }
            }
            assert!(digests.iter().all(|one| index.get(one).unwrap().lease_left(now) == lease));
            assert_eq!(index.bytes().memory, packed_bytes + wide * WIDE_ENTRY_EXTRA_BYTES);
            let listed = (0..INDEX_PARTS).flat_map(|part| index.part(part));
            let listed: Vec<_> = listed.map(|entry| entry.digest()).collect();
            assert!(listed.len() == 3000 && digests.iter().all(|one| listed.contains(one)));
        }
    }

    #[test]
    fn a_blob_keeps_its_record_when_it_gets_a_file() {
        let digest = Digest::of(b"abc");
        let record = RecordLocation { segment: 1, offset: 64 };
        let mut index = BlobIndex::default();
        index.insert(&digest, BlobEntry::in_segment(&digest, record, true));
        index.insert(&digest, BlobEntry::in_location(&digest, BlobLocation::ExecutableFile, true));
        let entry = index.get(&digest).unwrap();
        assert_eq!(entry.record_location(), Some(record));
        assert!(entry.is_in(BlobLocation::ExecutableFile) && !entry.is_in(BlobLocation::PlainFile));
        assert_eq!(index.len(), 1);
        assert!(!index.remove_location(&digest, BlobLocation::Segment));
        assert!(index.remove_location(&digest, BlobLocation::ExecutableFile));
        assert_eq!(index.len(), 0);
    }
}
