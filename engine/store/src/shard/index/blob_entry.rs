//! What the index knows of one blob.

use crate::{
    blob::BlobLocation,
    shard::{
        disk_layout::BLOCK_BYTES,
        index::{
            blob_index::{disk_bytes, slot_hash},
            hash_table::TableEntry,
        },
        segments::{
            format::{self, RecordEntry, RecordKind, RecordLocation, UnusedTime},
            payload::COMPRESSIBLE_SIZES,
        },
        space::quotas::QuotaOwner,
    },
};
use base::{
    checksums::CHECKSUM_BLOCK_BYTES,
    digest::{Digest, DigestFunction, HASH_BYTES},
    settings::store::QUOTAS_MAX,
};

/// A blob that is used again after this time counts as reused. Earlier uses usually belong to the
/// build that uploaded it.
const REUSED_AFTER_SECONDS: u32 = 60;

/// Memory of a packed entry with its share of the table's tags and unused slots.
pub(crate) const BLOB_ENTRY_MEMORY_BYTES: u64 = 55;
/// Memory for the checksums of a blob's file, besides the checksums themselves.
const CHECKSUMS_MEMORY_BYTES: u64 = 160;

/// A number that no segment has.
pub(crate) const NO_SEGMENT: u32 = u32::MAX;

/// A blob in the index, which stores it in a shorter form if it can (`packed_entry.rs`).
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
pub(crate) struct BlobEntry {
    pub(super) hash: [u8; HASH_BYTES],
    pub(super) size: PackedSize,
    /// Where the record lies. Without a record there is no segment, and the offset is the disk
    /// space of the compressed file in blocks, or [`INCOMPRESSIBLE`].
    pub(super) record_location: RecordLocation,
    /// Length of the record's payload, [`PACKED_BIT`] and [`DIRECT_READ_BIT`].
    pub(super) record_length: u32,
    /// Seconds of the core's clock.
    pub(crate) last_use: u32,
    /// The end of the lease, in seconds of the core's clock, and [`SOLE_LEASE_BIT`].
    pub(in crate::shard) leased_until: u32,
    /// The owner of the quota in the upper bits, the digest function in the lower ones.
    pub(super) quota_owner_and_function: u8,
    /// From the lowest bit: three for the locations, three for the verified locations, one for
    /// reuse, one for files that have to be read again.
    pub(super) flags: u8,
}

const _: () = assert!(size_of::<BlobEntry>() == 60);
/// Set while a single request holds the lease, so that it may be released early.
pub(super) const SOLE_LEASE_BIT: u32 = 1 << 31;
/// Set once the blob is compressed or known to be not worth it.
pub(super) const PACKED_BIT: u32 = 1 << 31;
/// Set if the last read of the record from the disk bypassed the page cache.
pub(super) const DIRECT_READ_BIT: u32 = 1 << 30;
/// A record is shorter than a segment, which has at most 1 GiB.
pub(super) const LENGTH_BITS: u32 = DIRECT_READ_BIT - 1;
/// In place of the size of a compressed file: the blob is not worth one.
const INCOMPRESSIBLE: u32 = u32::MAX;
/// The bits for the locations.
pub(super) const LOCATION_BITS: u8 = BlobLocation::Segment.bit()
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
const _: () = assert!(QUOTAS_MAX < 1 << (u8::BITS - FUNCTION_BITS));
const _: () = assert!(LOCATION_BITS < 1 << VERIFIED_SHIFT);

/// A size in six bytes, which is more than any file can have. A larger size becomes one that no
/// stored blob has.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackedSize([u8; 6]);

impl PackedSize {
    pub(super) const fn of(bytes: u64) -> Self {
        let [a, b, c, d, e, f, 0, 0] = bytes.to_le_bytes() else { return Self([0xff; 6]) };
        Self([a, b, c, d, e, f])
    }

    pub(super) const fn bytes(self) -> u64 {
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

    pub(super) const fn with_record_location(self, record_location: RecordLocation) -> Self {
        Self { record_location, ..self }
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
    pub(super) fn has_hash_of(&self, digest: &Digest) -> bool {
        self.hash == *digest.hash() && self.has_function_of(digest)
    }

    #[inline]
    pub(super) fn has_function_of(&self, digest: &Digest) -> bool {
        self.function() == digest.function() as u8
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
    #[inline]
    pub(crate) fn note_use_by(&mut self, owner: QuotaOwner) {
        if self.quota_owner() != owner {
            self.quota_owner_and_function = self.function();
        }
    }

    /// Notes a use at `now` and extends the lease to `leased_until`.
    #[inline]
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

    /// Whether a later build has used the blob.
    pub(crate) const fn is_reused(&self) -> bool {
        self.flags & REUSED_BIT != 0
    }

    /// Takes over what is known of the blob's use from a hint or from another disk.
    pub(crate) fn restore_use(&mut self, last_use: u32, is_reused: bool, owner: QuotaOwner) {
        *self = self.with_quota_owner(owner).with_last_use(last_use);
        self.flags |= if is_reused { REUSED_BIT } else { 0 };
    }

    /// Extends the lease to `until`, for one more holder.
    #[inline]
    pub(crate) fn extend_lease(&mut self, until: u32) {
        self.leased_until = self.lease_end().max(until.min(!SOLE_LEASE_BIT));
    }

    /// Ends the lease, unless several requests have taken it.
    pub(crate) const fn release_sole_lease(&mut self) {
        if self.leased_until & SOLE_LEASE_BIT != 0 {
            self.leased_until = 0;
        }
    }

    pub(crate) const fn lease_end(&self) -> u32 {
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
    #[inline]
    pub(crate) fn lease_left(&self, now: u32) -> u32 {
        self.lease_end().saturating_sub(now)
    }

    /// The number of its files and their disk space.
    pub(crate) fn files_and_bytes(&self) -> (u64, u64) {
        let files = BlobLocation::FILES.into_iter().filter(|location| self.is_in(*location));
        files.fold((0, 0), |(count, bytes), file| (count + 1, bytes + self.file_bytes(file)))
    }

    /// The memory that the index needs for the blob once it was read.
    pub(crate) fn memory_bytes(&self) -> u64 {
        match self.location_count() {
            0 => 0,
            1 if self.is_in(BlobLocation::Segment) => BLOB_ENTRY_MEMORY_BYTES,
            _ => {
                let blocks = self.size.bytes() / CHECKSUM_BLOCK_BYTES as u64;
                BLOB_ENTRY_MEMORY_BYTES + CHECKSUMS_MEMORY_BYTES + blocks * size_of::<u32>() as u64
            }
        }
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

    /// Its record as a footer lists it, and the segment.
    pub(crate) fn record_entry(&self) -> Option<(u32, RecordEntry)> {
        let (RecordLocation { segment, offset }, digest) = (self.record_location()?, self.digest());
        let is_packed = self.record_length & PACKED_BIT != 0;
        let record = RecordEntry {
            kind: RecordKind::Blob,
            function: digest.function(),
            unused: UnusedTime::NONE,
            offset,
            length: self.payload_length(),
            packed_size: u32::try_from(digest.size()).ok().filter(|_| is_packed),
            hash: self.hash,
        };
        Some((segment, record))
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
    pub(super) fn remove_location(&mut self, location: BlobLocation) -> bool {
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
    pub(super) fn merge(&mut self, other: &Self) -> u8 {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_packed_without_loss_or_matches_no_blob() {
        for bytes in [0, 1, 65_536, (1 << 48) - 1] {
            assert_eq!(PackedSize::of(bytes).bytes(), bytes);
        }
        for bytes in [1 << 48, i64::MAX as u64, u64::MAX] {
            assert_ne!(PackedSize::of(bytes).bytes(), bytes);
        }
    }
}
