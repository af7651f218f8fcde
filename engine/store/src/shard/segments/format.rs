//! The format of a segment: small blobs and action results, one record after the other.
//!
//! ```text
//! segment   = header (16) · record … · [ footer ]
//! header    = "RFSEG002" · nonce (8)
//! record    = magic (4) · kind (1) · function (1) · unused (2) · hash (32) · lengths (8)
//!             · crc of the payload (4) · crc of the 52 bytes before (4) · payload · padding to 8
//! lengths   = length of the payload (4) · size of the blob, 0 if nobody tried to compress it (4)
//! footer    = entry … · trailer (24)             written when the segment is sealed
//! entry     = kind (1) · function (1) · unused (2) · offset of the payload (4) · lengths (8)
//!             · hash (32)
//! trailer   = entries' offset (8) · number (4) · crc of entries and these 12 (4) · "RFSEAL01"
//! ```
//! All numbers are little-endian. For an action result, `hash` is its key. `unused` is how long
//! nobody had used the blob or result when the record was written, in units of ten minutes.
//!
//! A payload that is shorter than its blob is a zstd frame (RFC 8878). Only stores of format 4 have
//! such (`disk_layout.rs`).
//!
//! The nonce enters the checksums of record headers and of the footer. Clients choose the payloads
//! but do not know the nonce, so no payload can look like a record or a footer of its segment.

use crate::shard::segments::payload::content_of;
use base::digest::{Digest, DigestFunction, HASH_BYTES};
use bytes::Bytes;

/// Size of the header.
pub(crate) const HEADER_BYTES: usize = 16;
const SEGMENT_MAGIC: &[u8; 8] = b"RFSEG002";
const RECORD_MAGIC: u32 = 0x3152_4652;
pub(crate) const RECORD_HEADER_BYTES: usize = 56;
pub(crate) const FOOTER_ENTRY_BYTES: usize = 48;
pub(crate) const TRAILER_BYTES: usize = 24;
const FOOTER_MAGIC: &[u8; 8] = b"RFSEAL01";

/// Where a record lies: its segment, and the position of its payload there. The order is that of
/// the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordLocation {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
}

impl RecordLocation {
    /// Where the record begins, with its header.
    pub(crate) fn header_position(self) -> u64 {
        u64::from(self.offset).saturating_sub(RECORD_HEADER_BYTES as u64)
    }
}

/// Size of a record with a payload of `length` bytes.
pub(crate) fn record_bytes(length: u64) -> u64 {
    (RECORD_HEADER_BYTES as u64 + length).next_multiple_of(8)
}

/// How many of the first records with these payload lengths fit in `bytes_max`; at least one.
pub(crate) fn records_within(lengths: impl Iterator<Item = u64>, bytes_max: u64) -> usize {
    let mut bytes = 0;
    let fits = |length: &u64| {
        bytes += record_bytes(*length);
        bytes <= bytes_max
    };
    lengths.take_while(fits).count().max(1)
}

/// Size of a record and its entry in the footer.
pub(crate) fn record_bytes_with_footer(length: u64) -> u64 {
    record_bytes(length) + FOOTER_ENTRY_BYTES as u64
}

/// A random number in the header of each segment, which enters its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentNonce([u8; 8]);

impl SegmentNonce {
    /// Creates a random nonce.
    pub(crate) fn new() -> Self {
        let random = uuid::Uuid::new_v4();
        let mut nonce = [0; 8];
        // Bytes 6 and 8 of a version 4 UUID are not entirely random.
        nonce[..6].copy_from_slice(&random.as_bytes()[..6]);
        nonce[6..].copy_from_slice(&random.as_bytes()[14..]);
        Self(nonce)
    }

    /// The nonce in the header of a segment.
    pub(crate) fn read(header: &[u8]) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = header.get(..HEADER_BYTES)?.try_into().ok()?;
        let (start, nonce) = header.split_at(SEGMENT_MAGIC.len());
        (start == SEGMENT_MAGIC).then(|| Self(nonce.try_into().expect("eight bytes")))
    }

    /// The header of a segment.
    pub(crate) fn header(self) -> Vec<u8> {
        [SEGMENT_MAGIC.as_slice(), &self.0].concat()
    }

    fn crc(self, bytes: &[u8]) -> u32 {
        let mut crc = crc32fast::Hasher::new();
        crc.update(&self.0);
        crc.update(bytes);
        crc.finalize()
    }
}

/// What a record contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub(crate) enum RecordKind {
    /// A blob; `hash` is its hash.
    Blob = 1,
    /// An action result; `hash` is its key.
    ActionResult = 2,
}

/// How long nobody had used a blob or result when its record was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnusedTime(u16);

impl UnusedTime {
    pub(crate) const NONE: Self = Self(0);
    const UNIT_SECONDS: u32 = 600;

    pub(crate) fn of_seconds(seconds: u32) -> Self {
        Self(u16::try_from(seconds / Self::UNIT_SECONDS).unwrap_or(u16::MAX))
    }

    pub(crate) fn seconds(self) -> u32 {
        u32::from(self.0) * Self::UNIT_SECONDS
    }
}

/// A record without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordEntry {
    pub(crate) kind: RecordKind,
    pub(crate) function: DigestFunction,
    pub(crate) unused: UnusedTime,
    /// Position of the payload in the segment.
    pub(crate) offset: u32,
    /// Length of the payload.
    pub(crate) length: u64,
    /// Size of the blob, once it is compressed or known to be not worth it.
    pub(crate) packed_size: Option<u32>,
    pub(crate) hash: [u8; HASH_BYTES],
}

/// A record to append.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) kind: RecordKind,
    pub(crate) function: DigestFunction,
    pub(crate) unused: UnusedTime,
    pub(crate) hash: &'a [u8; HASH_BYTES],
    pub(crate) packed_size: Option<u32>,
    pub(crate) payload: &'a [u8],
}

impl<'a> Record<'a> {
    /// A record of something that is used now.
    pub(crate) const fn new(
        kind: RecordKind,
        function: DigestFunction,
        hash: &'a [u8; HASH_BYTES],
        payload: &'a [u8],
    ) -> Self {
        Self { kind, function, unused: UnusedTime::NONE, hash, packed_size: None, payload }
    }

    /// The record of a small blob.
    pub(crate) const fn of_blob(digest: &'a Digest, payload: &'a [u8]) -> Self {
        Self::new(RecordKind::Blob, digest.function(), digest.hash(), payload)
    }

    /// Size of the record in a segment.
    pub(crate) fn encoded_len(&self) -> usize {
        (RECORD_HEADER_BYTES + self.payload.len()).next_multiple_of(8)
    }

    /// Appends the record to `buffer`. The offset of the returned entry is relative to the buffer.
    pub(crate) fn encode(&self, nonce: SegmentNonce, buffer: &mut Vec<u8>) -> RecordEntry {
        let begin = buffer.len();
        buffer.extend_from_slice(&RECORD_MAGIC.to_le_bytes());
        buffer.extend_from_slice(&[self.kind as u8, self.function as u8]);
        buffer.extend_from_slice(&self.unused.0.to_le_bytes());
        buffer.extend_from_slice(self.hash);
        let length = self.payload.len() as u64;
        buffer.extend_from_slice(&encode_lengths(length, self.packed_size));
        buffer.extend_from_slice(&crc32fast::hash(self.payload).to_le_bytes());
        let crc = nonce.crc(&buffer[begin..]);
        buffer.extend_from_slice(&crc.to_le_bytes());
        buffer.extend_from_slice(self.payload);
        buffer.resize(begin + self.encoded_len(), 0);
        let within = u32::try_from(begin + RECORD_HEADER_BYTES).expect("a batch is bounded");
        RecordEntry {
            kind: self.kind,
            function: self.function,
            unused: self.unused,
            offset: within,
            length,
            packed_size: self.packed_size,
            hash: *self.hash,
        }
    }
}

impl RecordEntry {
    /// Whether the record lies between the segment's header and `end`.
    fn lies_before(&self, end: u64) -> bool {
        let offset = u64::from(self.offset);
        let first = (HEADER_BYTES + RECORD_HEADER_BYTES) as u64;
        offset >= first && offset.checked_add(self.length).is_some_and(|last| last <= end)
    }

    /// The digest of the blob; of no use for an action result.
    pub(crate) fn digest(&self) -> Digest {
        Digest::from_parts(self.function, self.hash, self.size())
    }

    /// Size of the blob or result.
    pub(crate) fn size(&self) -> u64 {
        self.packed_size.map_or(self.length, u64::from)
    }

    /// The same record with its payload, to append it to another segment.
    pub(crate) const fn with_payload<'a>(&'a self, payload: &'a [u8]) -> Record<'a> {
        let Self { kind, function, unused, packed_size, .. } = *self;
        Record { kind, function, unused, hash: &self.hash, packed_size, payload }
    }

    /// Where the payload lies, if this is the segment.
    pub(crate) fn location_in(&self, segment: u32) -> RecordLocation {
        RecordLocation { segment, offset: self.offset }
    }
}

/// The footer of a segment whose records end at `end`.
pub(crate) fn encode_footer(nonce: SegmentNonce, entries: &[RecordEntry], end: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(entries.len() * FOOTER_ENTRY_BYTES + TRAILER_BYTES);
    for entry in entries {
        bytes.extend_from_slice(&[entry.kind as u8, entry.function as u8]);
        bytes.extend_from_slice(&entry.unused.0.to_le_bytes());
        bytes.extend_from_slice(&entry.offset.to_le_bytes());
        bytes.extend_from_slice(&encode_lengths(entry.length, entry.packed_size));
        bytes.extend_from_slice(&entry.hash);
    }
    bytes.extend_from_slice(&end.to_le_bytes());
    bytes.extend_from_slice(&u32::try_from(entries.len()).unwrap_or(u32::MAX).to_le_bytes());
    let crc = nonce.crc(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(FOOTER_MAGIC);
    bytes
}

/// Where the footer begins, according to the last bytes of the file.
pub(crate) fn footer_start(last: &[u8; TRAILER_BYTES]) -> Option<u64> {
    (&last[16..] == FOOTER_MAGIC).then(|| u64_at(last, 0))
}

/// The largest possible number of records, if the footer begins at `start`.
pub(crate) fn footer_records_max(start: u64, length: u64) -> usize {
    let listed = length.saturating_sub(start) / FOOTER_ENTRY_BYTES as u64;
    usize::try_from(listed.min(start / RECORD_HEADER_BYTES as u64)).unwrap_or_default()
}

/// The hash in the header of a record, which is not checked.
pub(crate) fn unchecked_hash(header: &[u8; RECORD_HEADER_BYTES]) -> [u8; HASH_BYTES] {
    header[8..40].try_into().expect("32 bytes")
}

/// The length of a segment whose `records` end at `end`, with its footer.
pub(crate) const fn sealed_length(records: usize, end: u64) -> u64 {
    end + (records * FOOTER_ENTRY_BYTES + TRAILER_BYTES) as u64
}

/// The records that a footer lists; `None` if it is damaged.
pub(crate) fn read_footer(nonce: SegmentNonce, footer: &[u8]) -> Option<Vec<RecordEntry>> {
    let crc_at = footer.len().checked_sub(TRAILER_BYTES)? + 12;
    let is_intact = nonce.crc(&footer[..crc_at]) == u32_at(footer, crc_at);
    is_intact.then(|| read_unverified_footer(footer))?
}

/// The same without the checksum. A client may have made up this list.
pub(crate) fn read_unverified_footer(footer: &[u8]) -> Option<Vec<RecordEntry>> {
    let trailer_at = footer.len().checked_sub(TRAILER_BYTES)?;
    let trailer = &footer[trailer_at..];
    let count = usize::try_from(u32_at(trailer, 8)).ok()?;
    if &trailer[16..] != FOOTER_MAGIC || trailer_at != count.checked_mul(FOOTER_ENTRY_BYTES)? {
        return None;
    }
    let end = u64_at(trailer, 0);
    let (entries, _) = footer[..trailer_at].as_chunks::<FOOTER_ENTRY_BYTES>();
    let entries = entries.iter().map(|entry| read_footer_entry(entry));
    entries.map(|entry| entry.filter(|entry| entry.lies_before(end))).collect()
}

/// The payload of a record that was read with its header; `None` if it is damaged.
pub(crate) fn verified_payload(record: &Bytes, hash: &[u8; HASH_BYTES]) -> Option<Bytes> {
    let header = record.get(..RECORD_HEADER_BYTES)?;
    let payload = record.slice(RECORD_HEADER_BYTES..);
    let good = u32_at(header, 0) == RECORD_MAGIC
        && header[8..40] == *hash
        && read_lengths(header, 40).is_some_and(|(length, _)| length == payload.len() as u64)
        && u32_at(header, 48) == crc32fast::hash(&payload);
    good.then_some(payload)
}

/// The blob or result of `size` bytes in such a record; `None` if it is damaged.
pub(crate) fn verified_content(
    record: &Bytes,
    hash: &[u8; HASH_BYTES],
    size: u64,
) -> Option<Bytes> {
    content_of(verified_payload(record, hash)?, size)
}

fn read_footer_entry(bytes: &[u8]) -> Option<RecordEntry> {
    let (length, packed_size) = read_lengths(bytes, 8)?;
    Some(RecordEntry {
        kind: record_kind(bytes[0])?,
        function: DigestFunction::from_number(bytes[1])?,
        unused: UnusedTime(u16::from_le_bytes([bytes[2], bytes[3]])),
        offset: u32_at(bytes, 4),
        length,
        packed_size,
        hash: bytes[16..48].try_into().ok()?,
    })
}

/// Finds the records of a segment without a valid footer and checks each payload. Also returns
/// where the last one ends. A damaged record does not hide those behind it.
pub(crate) fn scan_segment(nonce: SegmentNonce, segment: &[u8]) -> (Vec<RecordEntry>, u64) {
    let mut entries = Vec::new();
    let (mut at, mut end) = (HEADER_BYTES, HEADER_BYTES);
    while at + RECORD_HEADER_BYTES <= segment.len() {
        match read_record(nonce, segment, at) {
            Some(entry) => {
                let length = usize::try_from(entry.length).unwrap_or(usize::MAX);
                at += (RECORD_HEADER_BYTES + length).next_multiple_of(8);
                end = at.min(segment.len());
                entries.push(entry);
            }
            None => at += 8,
        }
    }
    (entries, end as u64)
}

fn read_record(nonce: SegmentNonce, segment: &[u8], at: usize) -> Option<RecordEntry> {
    let header = segment.get(at..at + RECORD_HEADER_BYTES)?;
    if u32_at(header, 0) != RECORD_MAGIC || nonce.crc(&header[..52]) != u32_at(header, 52) {
        return None;
    }
    let (length, packed_size) = read_lengths(header, 40)?;
    let payload_at = at + RECORD_HEADER_BYTES;
    let payload_end = payload_at.checked_add(usize::try_from(length).ok()?)?;
    let payload = segment.get(payload_at..payload_end)?;
    if crc32fast::hash(payload) != u32_at(header, 48) {
        return None;
    }
    Some(RecordEntry {
        kind: record_kind(header[4])?,
        function: DigestFunction::from_number(header[5])?,
        unused: UnusedTime(u16::from_le_bytes([header[6], header[7]])),
        offset: u32::try_from(payload_at).ok()?,
        length,
        packed_size,
        hash: header[8..40].try_into().ok()?,
    })
}

/// A payload is far below 4 GiB, so that the upper half is free for the size of the blob.
fn encode_lengths(length: u64, packed_size: Option<u32>) -> [u8; 8] {
    (length | u64::from(packed_size.unwrap_or_default()) << 32).to_le_bytes()
}

/// The length of the payload, and the size of the blob if it was tried to compress it.
fn read_lengths(bytes: &[u8], at: usize) -> Option<(u64, Option<u32>)> {
    let (length, size) = (u32_at(bytes, at), u32_at(bytes, at + 4));
    let is_possible = size == 0 || (1..=size).contains(&length);
    is_possible.then_some((u64::from(length), (size > 0).then_some(size)))
}

fn record_kind(byte: u8) -> Option<RecordKind> {
    match byte {
        1 => Some(RecordKind::Blob),
        2 => Some(RecordKind::ActionResult),
        _ => None,
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: SegmentNonce = SegmentNonce([7; 8]);

    fn segment_of(payloads: &[&[u8]]) -> (Vec<u8>, Vec<RecordEntry>) {
        let mut bytes = NONCE.header();
        let entries = payloads
            .iter()
            .zip(DigestFunction::ALL.into_iter().cycle())
            .map(|(payload, function)| {
                let digest = function.digest(payload);
                Record::of_blob(&digest, payload).encode(NONCE, &mut bytes)
            })
            .collect();
        (bytes, entries)
    }

    #[test]
    fn a_scan_finds_every_appended_record() {
        let (bytes, entries) = segment_of(&[b"one", b"", b"three three"]);
        assert_eq!(SegmentNonce::read(&bytes), Some(NONCE));
        assert_eq!(scan_segment(NONCE, &bytes), (entries.clone(), bytes.len() as u64));
        let third = &entries[2];
        let at = third.offset as usize;
        assert_eq!(&bytes[at..at + 11], b"three three");
        let record = Bytes::from(bytes).slice(at - RECORD_HEADER_BYTES..at + 11);
        assert_eq!(verified_payload(&record, &third.hash).unwrap(), "three three");
        assert_eq!(verified_payload(&record, &entries[0].hash), None);
    }

    #[test]
    fn a_footer_round_trips_and_a_damaged_one_is_refused() {
        let (mut bytes, entries) = segment_of(&[b"one", b"two"]);
        let end = bytes.len();
        bytes.extend(encode_footer(NONCE, &entries, end as u64));
        let last = bytes[bytes.len() - TRAILER_BYTES..].try_into().unwrap();
        assert_eq!(footer_start(&last), Some(end as u64));
        assert_eq!(read_footer(NONCE, &bytes[end..]), Some(entries));
        for at in end..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(read_footer(NONCE, &damaged[end..]), None, "byte {at}");
        }
    }

    #[test]
    fn a_compressed_blob_keeps_its_digest_and_age_in_record_and_footer() {
        let blob = Bytes::from(b"text ".repeat(100));
        let digest = Digest::of(&blob);
        let payload = zstd::bulk::compress(&blob, 3).unwrap();
        let record = Record {
            unused: UnusedTime::of_seconds(5000),
            packed_size: Some(500),
            ..Record::of_blob(&digest, &payload)
        };
        let mut bytes = NONCE.header();
        let entry = record.encode(NONCE, &mut bytes);
        let end = bytes.len() as u64;
        assert_eq!(scan_segment(NONCE, &bytes), (vec![entry], end));
        assert_eq!(read_footer(NONCE, &encode_footer(NONCE, &[entry], end)), Some(vec![entry]));
        assert_eq!((entry.digest(), entry.unused.seconds()), (digest, 4800));
        let at = entry.offset as usize;
        let record = Bytes::from(bytes).slice(at - RECORD_HEADER_BYTES..at + payload.len());
        assert_eq!(verified_content(&record, digest.hash(), 500), Some(blob));
        assert_eq!(verified_content(&record, digest.hash(), 501), None);
        for packed_size in [1, payload.len() as u32 - 1] {
            let entry = RecordEntry { packed_size: Some(packed_size), ..entry };
            assert_eq!(read_footer(NONCE, &encode_footer(NONCE, &[entry], end)), None);
        }
        assert_eq!(UnusedTime::of_seconds(u32::MAX).seconds(), 65_535 * 600);
    }

    #[test]
    fn a_client_that_does_not_know_the_nonce_can_forge_neither_footer_nor_record() {
        let guessed = SegmentNonce([8; 8]);
        let forged_footer = encode_footer(guessed, &[], 16);
        let mut forged_record = Vec::new();
        let hash = [1; HASH_BYTES];
        let (kind, function) = (RecordKind::ActionResult, DigestFunction::Sha256);
        Record::new(kind, function, &hash, b"x").encode(guessed, &mut forged_record);
        let (bytes, entries) = segment_of(&[&forged_record, &forged_footer]);
        assert_eq!(scan_segment(NONCE, &bytes), (entries, bytes.len() as u64));
        assert_eq!(read_footer(NONCE, &forged_footer), None);
    }

    #[test]
    fn an_entry_outside_its_segment_is_refused() {
        let (bytes, entries) = segment_of(&[b"one"]);
        let end = bytes.len() as u64;
        for (offset, length) in [(0, 3), (16, 3), (u32::MAX, 3), (72, 1 << 60), (72, u64::MAX)] {
            let entry = RecordEntry { offset, length, ..entries[0] };
            let bytes = encode_footer(NONCE, &[entry], end);
            assert_eq!(read_footer(NONCE, &bytes), None, "{offset} {length}");
        }
    }

    #[test]
    fn a_damaged_record_does_not_hide_others() {
        let (bytes, entries) = segment_of(&[b"first", b"second", b"third"]);
        let second = entries[1].offset as usize - RECORD_HEADER_BYTES;
        for at in second..second + RECORD_HEADER_BYTES + 6 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x40;
            assert_eq!(scan_segment(NONCE, &damaged).0, [entries[0], entries[2]], "byte {at}");
        }
        let end_of_third = entries[2].offset as usize + 5;
        for cut in 0..end_of_third {
            assert!(scan_segment(NONCE, &bytes[..cut]).0.len() < 3);
        }
    }
}
