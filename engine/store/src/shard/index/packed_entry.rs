//! The form in which the index keeps nearly all of its entries: 48 bytes instead of 60.
//!
//! Packing loses nothing but a lease that has expired. An entry that does not fit stays as it is:
//! a compressed record, a lease of more than nine hours, or a blob beyond the limits below, which
//! the default settings do not reach.

use crate::shard::{
    index::{
        blob_entry::{
            BlobEntry, DIRECT_READ_BIT, LENGTH_BITS, NO_SEGMENT, PACKED_BIT, PackedSize,
            SOLE_LEASE_BIT,
        },
        blob_index::{PART_BYTE, slot_hash},
        hash_table::TableEntry,
    },
    segments::format::RecordLocation,
};
use base::digest::{Digest, HASH_BYTES};

/// The seconds from the last use to the end of the lease are below this bit of `lease`.
const SOLE_LEASE: u16 = 1 << 15;

/// The fields of `place`. With [`HAS_RECORD`] it describes the record, and otherwise the files.
const HAS_RECORD: Field = Field { shift: 0, bits: 1 };
/// [`PACKED_BIT`] and [`DIRECT_READ_BIT`].
const LENGTH_FLAGS: Field = HAS_RECORD.next(2);
const RECORD_SIZE: Field = LENGTH_FLAGS.next(17);
/// In units of [`RECORD_ALIGNMENT`].
const RECORD_OFFSET: Field = RECORD_SIZE.next(24);
const SEGMENT: Field = RECORD_OFFSET.next(28);
const FILE_SIZE: Field = HAS_RECORD.next(39);
const COMPRESSED_BLOCKS: Field = FILE_SIZE.next(32);
const PLACE_BYTES: usize = 9;
const _: () = assert!(SEGMENT.next(0).shift == 72 && COMPRESSED_BLOCKS.next(0).shift == 72);

const RECORD_ALIGNMENT: u32 = 8;
const LENGTH_FLAGS_SHIFT: u32 = LENGTH_BITS.count_ones();
const _: () = assert!((PACKED_BIT | DIRECT_READ_BIT) >> LENGTH_FLAGS_SHIFT == 3);

/// Some bits of a number.
#[derive(Clone, Copy)]
struct Field {
    shift: u32,
    bits: u32,
}

impl Field {
    const fn next(self, bits: u32) -> Self {
        Self { shift: self.shift + self.bits, bits }
    }

    #[inline]
    fn put(self, value: u64) -> Option<u128> {
        (value >> self.bits == 0).then_some(u128::from(value) << self.shift)
    }

    #[inline]
    const fn get(self, number: u128) -> u64 {
        (number >> self.shift) as u64 & ((1 << self.bits) - 1)
    }
}

/// A [`BlobEntry`] without the byte of its hash that selects the part of the index.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct PackedEntry {
    hash_start: [u8; PART_BYTE],
    hash_end: [u8; HASH_BYTES - PART_BYTE - 1],
    pub(super) state: PackedState,
}

/// All of an entry but its hash.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
pub(super) struct PackedState {
    place: [u8; PLACE_BYTES],
    last_use: u32,
    lease: u16,
    quota_owner_and_function: u8,
    pub(super) flags: u8,
}

const _: () = assert!(size_of::<PackedEntry>() == 48);

impl TableEntry for PackedEntry {
    const BLANK: Self = Self {
        hash_start: [0; _],
        hash_end: [0; _],
        state: PackedState {
            place: [0; _],
            last_use: 0,
            lease: 0,
            quota_owner_and_function: 0,
            flags: 0,
        },
    };

    fn slot_hash(&self) -> u64 {
        slot_hash(&self.hash_start)
    }
}

impl PackedEntry {
    /// `None` if the entry does not fit.
    pub(super) fn of(entry: &BlobEntry) -> Option<Self> {
        let mut packed = Self { state: PackedState::of(entry)?, ..Self::BLANK };
        packed.hash_start.copy_from_slice(&entry.hash[..PART_BYTE]);
        packed.hash_end.copy_from_slice(&entry.hash[PART_BYTE + 1..]);
        Some(packed)
    }

    #[inline]
    pub(super) fn unpack(&self, part: usize) -> BlobEntry {
        let mut hash = [part as u8; HASH_BYTES];
        hash[..PART_BYTE].copy_from_slice(&self.hash_start);
        hash[PART_BYTE + 1..].copy_from_slice(&self.hash_end);
        self.state.with_hash(hash)
    }

    /// The entry, if it has the hash of `digest`. Both belong to the same part.
    #[inline]
    pub(super) fn unpack_as(&self, digest: &Digest) -> Option<BlobEntry> {
        self.has_hash(digest.hash()).then(|| self.state.with_hash(*digest.hash()))
    }

    #[inline]
    fn has_hash(&self, hash: &[u8; HASH_BYTES]) -> bool {
        self.hash_start == hash[..PART_BYTE] && self.hash_end == hash[PART_BYTE + 1..]
    }

    /// Whether it is the blob of `digest`. Both belong to the same part.
    #[inline]
    pub(super) fn is(&self, digest: &Digest) -> bool {
        self.has_hash(digest.hash())
            && unpack_place(self.state.place()).0 == digest.size()
            && self.state.use_only().has_function_of(digest)
    }

    /// Reads both ends, which may be in different cache lines.
    pub(super) const fn touch(&self) -> u8 {
        self.hash_start[0] ^ self.state.flags
    }
}

impl PackedState {
    #[inline]
    pub(super) fn of(entry: &BlobEntry) -> Option<Self> {
        let mut state = PackedEntry::BLANK.state;
        state.place.copy_from_slice(&pack_place(entry)?.to_le_bytes()[..PLACE_BYTES]);
        state.set_use(entry).then_some(state)
    }

    /// An entry that has only the last use, lease, quota owner, function and flags.
    #[inline]
    pub(super) fn use_only(&self) -> BlobEntry {
        let sole = if self.lease & SOLE_LEASE == 0 { 0 } else { SOLE_LEASE_BIT };
        let leased_until = match self.lease & !SOLE_LEASE {
            0 => 0,
            left => (self.last_use + u32::from(left)) | sole,
        };
        BlobEntry {
            last_use: self.last_use,
            leased_until,
            quota_owner_and_function: self.quota_owner_and_function,
            flags: self.flags,
            ..BlobEntry::BLANK
        }
    }

    /// Takes those fields from an entry. Returns false, and changes nothing, if they do not fit.
    #[inline]
    pub(super) fn set_use(&mut self, entry: &BlobEntry) -> bool {
        let left = u16::try_from(entry.lease_left(entry.last_use)).ok();
        let Some(left) = left.filter(|left| *left < SOLE_LEASE) else { return false };
        let is_sole = entry.leased_until & SOLE_LEASE_BIT != 0;
        self.last_use = entry.last_use;
        self.lease = if is_sole { left | SOLE_LEASE } else { left };
        self.quota_owner_and_function = entry.quota_owner_and_function;
        self.flags = entry.flags;
        true
    }

    #[inline]
    fn place(&self) -> u128 {
        let [low @ .., high] = self.place;
        u128::from(u64::from_le_bytes(low)) | u128::from(high) << u64::BITS
    }

    #[inline]
    fn with_hash(&self, hash: [u8; HASH_BYTES]) -> BlobEntry {
        let (size, record_location, record_length) = unpack_place(self.place());
        let size = PackedSize::of(size);
        BlobEntry { hash, size, record_location, record_length, ..self.use_only() }
    }
}

#[inline]
fn pack_place(entry: &BlobEntry) -> Option<u128> {
    let (size, length) = (entry.size.bytes(), entry.record_length);
    let RecordLocation { segment, offset } = entry.record_location;
    if segment == NO_SEGMENT {
        let place = FILE_SIZE.put(size)? | COMPRESSED_BLOCKS.put(offset.into())?;
        return (length == 0).then_some(place);
    }
    let place = HAS_RECORD.put(1)?
        | LENGTH_FLAGS.put((length >> LENGTH_FLAGS_SHIFT).into())?
        | RECORD_SIZE.put(size)?
        | RECORD_OFFSET.put((offset / RECORD_ALIGNMENT).into())?
        | SEGMENT.put(segment.into())?;
    (entry.payload_length() == size && offset.is_multiple_of(RECORD_ALIGNMENT)).then_some(place)
}

/// The size, the record's location and its length.
#[inline]
const fn unpack_place(place: u128) -> (u64, RecordLocation, u32) {
    if HAS_RECORD.get(place) == 0 {
        let offset = COMPRESSED_BLOCKS.get(place) as u32;
        return (FILE_SIZE.get(place), RecordLocation { segment: NO_SEGMENT, offset }, 0);
    }
    let size = RECORD_SIZE.get(place);
    let location = RecordLocation {
        segment: SEGMENT.get(place) as u32,
        offset: RECORD_OFFSET.get(place) as u32 * RECORD_ALIGNMENT,
    };
    (size, location, size as u32 | (LENGTH_FLAGS.get(place) as u32) << LENGTH_FLAGS_SHIFT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        blob::BlobLocation,
        shard::{index::blob_index::index_part, space::quotas::QuotaOwner},
    };
    use base::digest::DigestFunction;

    const NOW: u32 = 1 << 30;

    fn digest(size: u64) -> Digest {
        Digest::from_parts(DigestFunction::Blake3, std::array::from_fn(|at| 200 - at as u8), size)
    }

    fn record(size: u64, segment: u32, offset: u32) -> BlobEntry {
        BlobEntry::in_segment(&digest(size), RecordLocation { segment, offset }, true)
    }

    fn changed(mut entry: BlobEntry, change: impl FnOnce(&mut BlobEntry)) -> BlobEntry {
        change(&mut entry);
        entry
    }

    #[test]
    fn an_entry_is_packed_without_loss_or_not_at_all() {
        let file = |size| BlobEntry::in_location(&digest(size), BlobLocation::PlainFile, true);
        let small = record(100, 1, 72);
        let leased = |seconds| changed(small, |entry| entry.note_use(NOW, NOW + seconds));
        for (entry, fits) in [
            (small.with_quota_owner(QuotaOwner(63)).with_last_use(u32::MAX), true),
            (record((1 << 17) - 1, (1 << 28) - 1, (1 << 27) - 8), true),
            (record(1 << 17, 1, 72), false),
            (record(100, 1 << 28, 72), false),
            (record(100, 1, 1 << 27), false),
            (record(100, 1, 73), false),
            (small.with_payload(100, true), true),
            (small.with_payload(60, true), false),
            (changed(small, |entry| _ = entry.toggle_direct_read()), true),
            (file((1 << 39) - 1), true),
            (file(1 << 39), false),
            (changed(file(1 << 20), BlobEntry::set_incompressible), true),
            (BlobEntry::in_compressed_file(&digest(1 << 30), 1 << 29, false), true),
            (leased(32_767), true),
            (changed(leased(1), |entry| entry.extend_lease(NOW + 9)), true),
            (leased(32_768), false),
            (leased(1 << 16), false),
        ] {
            let unpacked = PackedEntry::of(&entry).map(|one| one.unpack(index_part(&entry.hash)));
            assert_eq!(format!("{unpacked:?}"), format!("{:?}", fits.then_some(entry)));
        }
    }
}
