//! The index of blobs: size, location, last use and lease of each, by its digest. It is in memory
//! and divided into [`INDEX_PARTS`] tables, so that neither growing nor searching one of them
//! blocks the core for long.

use crate::{
    blob::BlobLocation,
    shard::{
        PREFETCHED_MAX,
        disk_layout::BLOCK_BYTES,
        index::hash_table::{HashTable, TableEntry},
        segments::{
            format::{self, RecordLocation},
            payload::COMPRESSIBLE_SIZES,
        },
        space::quotas::{QuotaOwner, Quotas},
    },
};
use base::{
    checksums::BlockChecksums,
    digest::{Digest, DigestFunction, HASH_BYTES},
};
use std::collections::HashMap;

/// Number of tables.
pub(crate) const INDEX_PARTS: usize = 256;
/// A blob that is used again after this time counts as reused. Earlier uses usually belong to the
/// build that uploaded it.
const REUSED_AFTER_SECONDS: u32 = 60;

/// A number that no segment has.
pub(crate) const NO_SEGMENT: u32 = u32::MAX;

/// A blob in the index. It is packed, because a node has tens of millions of them.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
pub(crate) struct BlobEntry {
    hash: [u8; HASH_BYTES],
    size: PackedSize,
    /// Where the record lies. Without a record there is no segment, and the offset is the disk
    /// space of the compressed file in blocks, or [`INCOMPRESSIBLE`].
    record_location: RecordLocation,
    /// Length of the record's payload, [`PACKED_BIT`] and [`DIRECT_READ_BIT`].
    record_length: u32,
    /// Seconds of the core's clock.
    pub(crate) last_use: u32,
    /// The end of the lease, in seconds of the core's clock, and [`SOLE_LEASE_BIT`].
    pub(in crate::shard) leased_until: u32,
    /// The owner of the quota in the upper bits, the digest function in the lower ones.
    quota_owner_and_function: u8,
    /// From the lowest bit: three for the locations, three for the verified locations, one for
    /// reuse, one for files that have to be read again.
    flags: u8,
}

const _: () = assert!(size_of::<BlobEntry>() == 60);
/// Set while a single request holds the lease, so that it may be released early.
const SOLE_LEASE_BIT: u32 = 1 << 31;
/// Set once the blob is compressed or known to be not worth it.
const PACKED_BIT: u32 = 1 << 31;
/// Set if the last read of the record from the disk bypassed the page cache.
const DIRECT_READ_BIT: u32 = 1 << 30;
/// A record is shorter than a segment, which has at most 1 GiB.
const LENGTH_BITS: u32 = DIRECT_READ_BIT - 1;
/// In place of the size of a compressed file: the blob is not worth one.
const INCOMPRESSIBLE: u32 = u32::MAX;
/// The bits for the locations.
const LOCATION_BITS: u8 = BlobLocation::Segment.bit()
    | BlobLocation::PlainFile.bit()
    | BlobLocation::ExecutableFile.bit();
/// How far the bit for a verified location is above the one for the location.
const VERIFIED_SHIFT: u32 = 3;
/// The bits for a record or compressed file.
const RECORD_BITS: u8 = BlobLocation::Segment.bit() | BlobLocation::Segment.bit() << VERIFIED_SHIFT;
const REUSED_BIT: u8 = 1 << 6;
const STALE_FILES_BIT: u8 = 1 << 7;
/// The bits for the digest function.
const FUNCTION_BITS: u32 = 2;
const _: () = assert!((DigestFunction::Blake3 as u8) < 1 << FUNCTION_BITS);
const _: () = assert!(Quotas::INSTANCES_MAX < 1 << (u8::BITS - FUNCTION_BITS));
const _: () = assert!(LOCATION_BITS < 1 << VERIFIED_SHIFT);

/// A size in six bytes, which is more than any file can have. A larger size becomes one that no
/// stored blob has.
#[derive(Clone, Copy, Debug)]
struct PackedSize([u8; 6]);

impl PackedSize {
    const fn of(bytes: u64) -> Self {
        let [a, b, c, d, e, f, 0, 0] = bytes.to_le_bytes() else { return Self([0xff; 6]) };
        Self([a, b, c, d, e, f])
    }

    const fn bytes(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
    }
}

impl TableEntry for BlobEntry {
    const BLANK: Self = Self {
        hash: [0; HASH_BYTES],
        size: PackedSize([0; 6]),
        record_location: RecordLocation { segment: NO_SEGMENT, offset: 0 },
        record_length: 0,
        last_use: 0,
        leased_until: 0,
        quota_owner_and_function: 0,
        flags: 0,
    };

    fn slot_hash(&self) -> u64 {
        slot_hash(&self.hash)
    }
}

impl BlobEntry {
    /// A blob in a segment, as it is.
    pub(crate) fn in_segment(digest: &Digest, record: RecordLocation, verified: bool) -> Self {
        Self {
            record_location: record,
            record_length: packed_length(digest.size(), false),
            ..Self::in_location(digest, BlobLocation::Segment, verified)
        }
    }

    /// The same entry for a record whose payload has this length. `is_packed`: the blob is
    /// compressed or known to be not worth it.
    pub(crate) fn with_payload(self, length: u64, is_packed: bool) -> Self {
        Self { record_length: packed_length(length, is_packed), ..self }
    }

    /// A blob in a compressed file of `file_bytes`.
    pub(crate) fn in_compressed_file(digest: &Digest, file_bytes: u64, verified: bool) -> Self {
        let blocks = u32::try_from(file_bytes.div_ceil(BLOCK_BYTES)).unwrap_or(INCOMPRESSIBLE - 1);
        Self {
            record_location: RecordLocation { segment: NO_SEGMENT, offset: blocks },
            ..Self::in_location(digest, BlobLocation::CompressedFile, verified)
        }
    }

    /// A blob in a file that actions can link.
    pub(crate) fn in_location(digest: &Digest, location: BlobLocation, verified: bool) -> Self {
        Self {
            hash: *digest.hash(),
            size: PackedSize::of(digest.size()),
            quota_owner_and_function: digest.function() as u8,
            flags: location.bit() | if verified { location.bit() << VERIFIED_SHIFT } else { 0 },
            ..Self::BLANK
        }
    }

    /// The same entry, last used at `used`.
    pub(crate) fn with_last_use(self, used: u32) -> Self {
        Self { last_use: used, ..self }
    }

    pub(crate) fn digest(&self) -> Digest {
        let function = match self.function() == DigestFunction::Blake3 as u8 {
            true => DigestFunction::Blake3,
            false => DigestFunction::Sha256,
        };
        Digest::from_parts(function, self.hash, self.size.bytes())
    }

    /// Whether it is a blob with this digest, but for the size.
    fn has_hash_of(&self, digest: &Digest) -> bool {
        self.hash == *digest.hash() && self.function() == digest.function() as u8
    }

    /// The same entry, paid for by the quota of `owner`.
    pub(crate) fn with_quota_owner(self, owner: QuotaOwner) -> Self {
        Self { quota_owner_and_function: self.function() | owner.0 << FUNCTION_BITS, ..self }
    }

    fn function(&self) -> u8 {
        self.quota_owner_and_function & ((1 << FUNCTION_BITS) - 1)
    }

    /// The only instance that uses the blob.
    pub(crate) fn quota_owner(&self) -> QuotaOwner {
        QuotaOwner(self.quota_owner_and_function >> FUNCTION_BITS)
    }

    /// Notes which instance uses the blob. If it is another one, the blob belongs to all.
    pub(crate) fn note_use_by(&mut self, owner: QuotaOwner) {
        if self.quota_owner() != owner {
            self.quota_owner_and_function = self.function();
        }
    }

    /// Notes a use at `now` and extends the lease to `leased_until`.
    pub(crate) fn note_use(&mut self, now: u32, leased: u32) {
        if self.last_use != 0 && now.saturating_sub(self.last_use) >= REUSED_AFTER_SECONDS {
            self.flags |= REUSED_BIT;
        }
        self.last_use = now;
        if leased > 0 {
            let sole = if self.lease_left(now) == 0 { SOLE_LEASE_BIT } else { 0 };
            self.extend_lease(leased);
            self.leased_until |= sole;
        }
    }

    /// Extends the lease to `until`, for one more holder.
    pub(crate) fn extend_lease(&mut self, until: u32) {
        self.leased_until = self.lease_end().max(until.min(!SOLE_LEASE_BIT));
    }

    /// Ends the lease, unless several requests have taken it.
    pub(crate) const fn release_sole_lease(&mut self) {
        if self.leased_until & SOLE_LEASE_BIT != 0 {
            self.leased_until = 0;
        }
    }

    const fn lease_end(&self) -> u32 {
        self.leased_until & !SOLE_LEASE_BIT
    }

    /// Seconds since the last use. For a reused blob only a quarter of those beyond `lease_goal`
    /// counts, so that it outlives blobs that only one build needed.
    pub(crate) fn eviction_age(&self, now: u32, lease_goal: u32) -> u32 {
        let age = now.saturating_sub(self.last_use);
        match age.checked_sub(lease_goal) {
            Some(beyond) if self.flags & REUSED_BIT != 0 => lease_goal + beyond / 4,
            _ => age,
        }
    }

    /// Seconds until the lease ends.
    pub(crate) fn lease_left(&self, now: u32) -> u32 {
        self.lease_end().saturating_sub(now)
    }

    /// The number of its files and their disk space.
    pub(crate) fn files_and_bytes(&self) -> (u64, u64) {
        let files = BlobLocation::FILES.into_iter().filter(|location| self.is_in(*location));
        files.fold((0, 0), |(count, bytes), file| (count + 1, bytes + self.file_bytes(file)))
    }

    /// Disk space of one of its files.
    pub(crate) fn file_bytes(&self, location: BlobLocation) -> u64 {
        match location {
            BlobLocation::CompressedFile => u64::from(self.record_location.offset) * BLOCK_BYTES,
            _ => disk_bytes(self.size.bytes()),
        }
    }

    /// Whether it has files that a compressed one could replace.
    pub(crate) fn is_compressible(&self) -> bool {
        BlobLocation::LINKED_FILES.into_iter().any(|location| self.is_in(location))
            && !self.is_in(BlobLocation::Segment)
            && self.record_location.offset != INCOMPRESSIBLE
    }

    /// Notes that a compressed file would save too little.
    pub(crate) fn set_incompressible(&mut self) {
        if self.flags & RECORD_BITS == 0 {
            self.record_location = RecordLocation { segment: NO_SEGMENT, offset: INCOMPRESSIBLE };
        }
    }

    /// Size of its record in a segment; 0 if it has none.
    pub(crate) fn record_bytes(&self) -> u64 {
        match self.is_in(BlobLocation::Segment) {
            true => format::record_bytes(self.payload_length()),
            false => 0,
        }
    }

    /// Length of the payload of its record.
    pub(crate) fn payload_length(&self) -> u64 {
        u64::from(self.record_length & LENGTH_BITS)
    }

    /// Notes a read of the record from the disk. Returns whether it may bypass the page cache,
    /// which is so for every other one.
    pub(crate) const fn toggle_direct_read(&mut self) -> bool {
        self.record_length ^= DIRECT_READ_BIT;
        self.record_length & DIRECT_READ_BIT != 0
    }

    /// Whether it has a record that could perhaps be smaller.
    pub(crate) fn has_compressible_record(&self) -> bool {
        self.is_in(BlobLocation::Segment)
            && self.record_length & PACKED_BIT == 0
            && COMPRESSIBLE_SIZES.contains(&self.size.bytes())
    }

    /// Where its record lies, if it has one.
    pub(crate) fn record_location(&self) -> Option<RecordLocation> {
        self.is_in(BlobLocation::Segment).then_some(self.record_location)
    }

    pub(crate) fn is_in(&self, location: BlobLocation) -> bool {
        let has_segment = self.record_location.segment != NO_SEGMENT;
        self.flags & location.bit() != 0
            && match location {
                BlobLocation::Segment => has_segment,
                BlobLocation::CompressedFile => !has_segment,
                BlobLocation::PlainFile | BlobLocation::ExecutableFile => true,
            }
    }

    /// In how many locations the blob is.
    pub(crate) fn location_count(&self) -> u32 {
        (self.flags & LOCATION_BITS).count_ones()
    }

    pub(crate) fn is_verified(&self, location: BlobLocation) -> bool {
        self.flags & location.bit() << VERIFIED_SHIFT != 0 && self.is_in(location)
    }

    /// Whether at least one location is verified.
    pub(crate) fn is_verified_anywhere(&self) -> bool {
        self.flags & LOCATION_BITS << VERIFIED_SHIFT != 0
    }

    pub(crate) fn set_verified(&mut self, location: BlobLocation) {
        if self.is_in(location) {
            self.flags |= location.bit() << VERIFIED_SHIFT;
        }
    }

    /// Marks all locations as unverified.
    pub(crate) fn clear_verified(&mut self) {
        self.flags &= !(LOCATION_BITS << VERIFIED_SHIFT);
    }

    /// Whether the last check of its files is so long ago that they have to be read again before an
    /// action gets them.
    pub(crate) fn has_stale_files(&self) -> bool {
        self.flags & STALE_FILES_BIT != 0
    }

    pub(crate) fn set_stale_files(&mut self, stale: bool) {
        self.flags = self.flags & !STALE_FILES_BIT | if stale { STALE_FILES_BIT } else { 0 };
    }

    /// The location to read from: a verified one if there is any, and the record before a file.
    pub(crate) fn best_location(&self) -> BlobLocation {
        let has = |location: &BlobLocation| self.is_in(*location);
        let mut locations = BlobLocation::ALL.into_iter().filter(has);
        let sure = locations.clone().find(|location| self.is_verified(*location));
        sure.or_else(|| locations.next()).expect("an entry without a home is removed")
    }

    /// Removes a location. Returns whether none is left.
    fn remove_location(&mut self, location: BlobLocation) -> bool {
        if self.is_in(location) {
            self.flags &= !(location.bit() | location.bit() << VERIFIED_SHIFT);
            if location.bit() & RECORD_BITS != 0 {
                self.record_location = Self::BLANK.record_location;
                self.record_length = 0;
            }
        }
        self.flags & LOCATION_BITS == 0
    }

    /// Adds the locations of another entry for the same blob. Returns the new ones as bits.
    fn merge(&mut self, other: &Self) -> u8 {
        let added = other.flags & LOCATION_BITS & !self.flags;
        let mut flags = other.flags & !REUSED_BIT;
        // A verified record replaces one that recovery found. A compressed file replaces any: it
        // was made when the blob had no record.
        let keeps = self.is_in(BlobLocation::CompressedFile)
            || self.is_verified(BlobLocation::Segment)
                && !other.is_in(BlobLocation::CompressedFile);
        if keeps {
            flags &= !RECORD_BITS;
        } else if flags & RECORD_BITS != 0 {
            self.record_location = other.record_location;
            self.record_length = other.record_length;
            self.flags &= !RECORD_BITS;
        }
        self.flags |= flags;
        self.last_use = self.last_use.max(other.last_use);
        self.extend_lease(other.lease_end());
        added
    }
}

/// The length of a payload as an entry has it.
fn packed_length(length: u64, is_packed: bool) -> u32 {
    let length = u32::try_from(length).unwrap_or(u32::MAX) & LENGTH_BITS;
    if is_packed { length | PACKED_BIT } else { length }
}

/// The blobs of one shard.
pub(crate) struct BlobIndex {
    parts: Box<[HashTable<BlobEntry>]>,
    /// Checksums of large blobs, 64 MiB for a terabyte. A blob without them was not hashed yet.
    checksums: Box<[HashMap<Digest, BlockChecksums>]>,
    bytes: IndexedBytes,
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
        }
    }

    /// Notes that an entry has changed.
    const fn replace(&mut self, before: Self, after: Self) {
        self.records = self.records + after.records - before.records;
        self.compressed = self.compressed + after.compressed - before.compressed;
        self.compressed_content =
            self.compressed_content + after.compressed_content - before.compressed_content;
    }
}

impl Default for BlobIndex {
    fn default() -> Self {
        Self {
            parts: (0..INDEX_PARTS).map(|_| HashTable::default()).collect(),
            checksums: (0..INDEX_PARTS).map(|_| HashMap::new()).collect(),
            bytes: IndexedBytes::default(),
        }
    }
}

impl BlobIndex {
    pub(crate) fn get(&self, digest: &Digest) -> Option<&BlobEntry> {
        let table = &self.parts[index_part(digest.hash())];
        find_entry(table, digest).map(|at| table.entry(at))
    }

    /// The digest of the blob with the function and hash of `named`, whatever its size. After
    /// damage there can be two of different sizes: then it is the verified one.
    pub(crate) fn find_by_hash(&self, named: &Digest) -> Option<Digest> {
        let table = &self.parts[index_part(named.hash())];
        let found = |sure: bool| {
            let is = |entry: &BlobEntry| {
                entry.has_hash_of(named) && (entry.is_verified_anywhere() || !sure)
            };
            table.find(slot_hash(named.hash()), is).map(|at| table.entry(at).digest())
        };
        found(true).or_else(|| found(false))
    }

    /// A blob with the same hash and another size in this location.
    pub(crate) fn find_other_size(
        &self,
        digest: &Digest,
        location: BlobLocation,
    ) -> Option<Digest> {
        let table = &self.parts[index_part(digest.hash())];
        let is = |entry: &BlobEntry| {
            entry.has_hash_of(digest) && entry.digest() != *digest && entry.is_in(location)
        };
        table.find(slot_hash(digest.hash()), is).map(|at| table.entry(at).digest())
    }

    /// Makes room for this many more blobs.
    pub(crate) fn reserve(&mut self, blobs: usize) {
        self.parts.iter_mut().for_each(|table| table.reserve(blobs / INDEX_PARTS));
    }

    /// Fetches the entries of up to [`PREFETCHED_MAX`] blobs from memory at the same time.
    pub(crate) fn prefetch(&self, digests: &[Digest]) {
        let mut entries = [None; PREFETCHED_MAX];
        for (entry, digest) in entries.iter_mut().zip(digests) {
            let table = &self.parts[index_part(digest.hash())];
            *entry = table.likely_entry(slot_hash(digest.hash()));
        }
        // The CPU waits for several entries at a time only if little else is between them. An entry
        // may lie in two cache lines.
        let read = |bits: u8, entry: &BlobEntry| bits ^ entry.hash[0] ^ entry.flags;
        std::hint::black_box(entries.into_iter().flatten().fold(0, read));
    }

    pub(crate) fn get_mut(&mut self, digest: &Digest) -> Option<&mut BlobEntry> {
        let table = &mut self.parts[index_part(digest.hash())];
        find_entry(table, digest).map(|at| table.entry_mut(at))
    }

    /// Adds a blob, or locations to a blob that is known. Returns the new locations as bits.
    pub(crate) fn insert(&mut self, digest: &Digest, entry: BlobEntry) -> u8 {
        let (before, added, after) = match self.get_mut(digest) {
            Some(known) => (IndexedBytes::of(known), known.merge(&entry), IndexedBytes::of(known)),
            None => {
                self.parts[index_part(&entry.hash)].insert(entry);
                let bytes = IndexedBytes::of(&entry);
                (IndexedBytes::default(), entry.flags & LOCATION_BITS, bytes)
            }
        };
        self.bytes.replace(before, after);
        added
    }

    /// Removes a location of a blob. Returns whether the blob is absent now.
    pub(crate) fn remove_location(&mut self, digest: &Digest, location: BlobLocation) -> bool {
        let table = &mut self.parts[index_part(digest.hash())];
        let Some(at) = find_entry(table, digest) else { return false };
        let before = IndexedBytes::of(table.entry(at));
        let absent = table.entry_mut(at).remove_location(location);
        self.bytes.replace(before, IndexedBytes::of(table.entry(at)));
        if location != BlobLocation::Segment && table.entry(at).files_and_bytes().0 == 0 {
            self.checksums[index_part(digest.hash())].remove(digest);
        }
        if absent {
            table.remove(at);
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
        let entry = self.get_mut(digest).filter(|entry| entry.record_location() == Some(from));
        let Some(entry) = entry else { return };
        let before = IndexedBytes::of(entry);
        *entry = BlobEntry { record_location: to, ..entry.with_payload(length, is_packed) };
        entry.set_verified(BlobLocation::Segment);
        let after = IndexedBytes::of(entry);
        self.bytes.replace(before, after);
    }

    /// The checksums of a large blob, if its file was hashed.
    pub(crate) fn checksums(&self, digest: &Digest) -> Option<BlockChecksums> {
        self.checksums[index_part(digest.hash())].get(digest).cloned()
    }

    /// Keeps the checksums of a large blob as long as it has a file.
    pub(crate) fn set_checksums(&mut self, digest: &Digest, checksums: BlockChecksums) {
        if self.get_mut(digest).is_some_and(|entry| entry.files_and_bytes().0 > 0) {
            self.checksums[index_part(digest.hash())].insert(*digest, checksums);
        }
    }

    /// Marks all locations of all blobs as unverified.
    pub(crate) fn clear_all_verified(&mut self) {
        self.parts.iter_mut().flat_map(HashTable::iter_mut).for_each(BlobEntry::clear_verified);
        self.checksums.iter_mut().for_each(HashMap::clear);
    }

    pub(crate) fn len(&self) -> usize {
        self.parts.iter().map(HashTable::len).sum()
    }

    /// Bytes of all blobs.
    pub(crate) const fn bytes(&self) -> IndexedBytes {
        self.bytes
    }

    /// The blobs in one of the [`INDEX_PARTS`].
    pub(crate) fn part(&self, part: usize) -> impl Iterator<Item = &BlobEntry> {
        self.parts[part].iter()
    }

    /// The same, to be changed.
    pub(crate) fn part_mut(&mut self, part: usize) -> impl Iterator<Item = &mut BlobEntry> {
        self.parts[part].iter_mut()
    }
}

fn find_entry(table: &HashTable<BlobEntry>, digest: &Digest) -> Option<usize> {
    table.find(slot_hash(digest.hash()), |entry| {
        entry.has_hash_of(digest) && entry.size.bytes() == digest.size()
    })
}

/// The bits of a digest that choose its slot. The first ones chose the shard, so these are others.
pub(crate) fn slot_hash(hash: &[u8; HASH_BYTES]) -> u64 {
    u64::from_le_bytes(hash[8..16].try_into().expect("eight bytes"))
}

pub(crate) fn index_part(hash: &[u8; HASH_BYTES]) -> usize {
    usize::from(hash[16]) % INDEX_PARTS
}

/// Disk space of a file with `size` bytes.
pub(crate) fn disk_bytes(size: u64) -> u64 {
    size.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(index.get(&one).map(BlobEntry::digest), Some(one));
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
            let entry = *index.get(&digest).unwrap();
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
            let entry = *index.get(&digest).unwrap();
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
    fn a_blob_costs_70_bytes_however_many_there_are() {
        let (mut index, mut count) = (BlobIndex::default(), 0_u64);
        let record = RecordLocation { segment: 1, offset: 64 };
        // All tables grow at about the same time; these sizes cover the time from one growth to the
        // next.
        for wanted in (0..12).map(|step| 500_000 + step * 25_000) {
            for number in count..wanted {
                let digest = numbered(number);
                index.insert(&digest, BlobEntry::in_segment(&digest, record, true));
            }
            count = wanted;
            let tables = index.parts.len() * size_of::<HashTable<BlobEntry>>();
            let bytes = tables + index.parts.iter().map(HashTable::bytes).sum::<usize>();
            let each = bytes as f64 / count as f64;
            assert!(each <= 70.0, "{each} bytes for each of {count}");
        }
        assert!((0..count).step_by(997).all(|number| index.get(&numbered(number)).is_some()));
        assert_eq!(index.len() as u64, count);
    }

    #[test]
    fn a_size_is_packed_without_loss_or_matches_no_blob() {
        for bytes in [0, 1, 65_536, (1 << 48) - 1] {
            assert_eq!(PackedSize::of(bytes).bytes(), bytes);
        }
        for bytes in [1 << 48, i64::MAX as u64, u64::MAX] {
            assert_ne!(PackedSize::of(bytes).bytes(), bytes);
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
