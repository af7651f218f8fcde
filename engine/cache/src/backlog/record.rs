//! The format of the backlog's log. A checksum covers each record and its length, so that a damaged
//! record does not cost those after it.
//!
//! ```text
//! segment  magic(8) version(4) crc(4)   then records, without gaps
//! record   mark(4) crc(4) length(4) sequence(8) kind(1)   payload(length)
//!                  '----'-> of all bytes after it
//! payload  1 blob    function(1) hash(32) size(8)
//!          2 action  function(1) hash(32) size(8) instance(rest, UTF-8)
//!          3 remove  empty: the item with this sequence is removed
//! ```
//! All numbers are little-endian.

use crate::backlog::BacklogItem;
use base::digest::{Digest, DigestFunction, HASH_BYTES};
use bytes::Buf;

/// Bytes of a segment's header.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 16;
/// Bytes of the longest instance name that a record can hold.
pub(crate) const INSTANCE_BYTES_MAX: usize = 4096;

const MAGIC: &[u8; 8] = b"rfbacklg";
const VERSION: u32 = 1;
const RECORD_MARK: &[u8; 4] = b"\xb1rec";
const RECORD_HEADER_BYTES: usize = 21;
const DIGEST_BYTES: usize = 1 + HASH_BYTES + 8;
const PAYLOAD_BYTES_MAX: usize = DIGEST_BYTES + INSTANCE_BYTES_MAX;
const KIND_BLOB: u8 = 1;
const KIND_ACTION: u8 = 2;
const KIND_REMOVE: u8 = 3;

/// A record, with the number of its item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogRecord {
    /// An item was added.
    Add(u64, BacklogItem),
    /// An item was removed.
    Remove(u64),
}

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeader {
    /// The format of this version.
    Supported,
    /// The format of a later version.
    UnsupportedVersion(u32),
    /// Incomplete or damaged.
    Damaged,
}

/// The content of a segment.
pub(crate) struct SegmentRecords {
    /// The good records, in order.
    pub(crate) records: Vec<LogRecord>,
    /// Unreadable bytes with good records behind them.
    pub(crate) damaged_ranges: u64,
    /// The end of the last good record.
    pub(crate) end: usize,
}

/// Encodes the header of a segment.
pub(crate) fn encode_segment_header() -> [u8; SEGMENT_HEADER_BYTES] {
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Checks the first bytes of a segment.
pub(crate) fn decode_segment_header(bytes: &[u8]) -> SegmentHeader {
    if bytes.len() < SEGMENT_HEADER_BYTES
        || &bytes[..8] != MAGIC
        || u32_at(bytes, 12) != crc32fast::hash(&bytes[..12])
    {
        return SegmentHeader::Damaged;
    }
    match u32_at(bytes, 8) {
        VERSION => SegmentHeader::Supported,
        other => SegmentHeader::UnsupportedVersion(other),
    }
}

/// Appends a record that adds an item, and returns its length.
pub(crate) fn encode_add(buffer: &mut Vec<u8>, sequence: u64, item: &BacklogItem) -> usize {
    let mut payload = Vec::with_capacity(DIGEST_BYTES);
    let (kind, digest, instance) = match item {
        BacklogItem::Blob(digest) => (KIND_BLOB, digest, ""),
        BacklogItem::ActionResult { instance, action } => (KIND_ACTION, action, instance.as_str()),
    };
    payload.push(digest.function() as u8);
    payload.extend_from_slice(digest.hash());
    payload.extend_from_slice(&digest.size().to_le_bytes());
    payload.extend_from_slice(instance.as_bytes());
    encode_record(buffer, sequence, kind, &payload)
}

/// Appends a record that removes an item, and returns its length.
pub(crate) fn encode_remove(buffer: &mut Vec<u8>, sequence: u64) -> usize {
    encode_record(buffer, sequence, KIND_REMOVE, &[])
}

/// Reads all good records behind the header of a segment.
pub(crate) fn decode_records(bytes: &[u8]) -> SegmentRecords {
    let mut segment =
        SegmentRecords { records: Vec::new(), damaged_ranges: 0, end: SEGMENT_HEADER_BYTES };
    let mut at = SEGMENT_HEADER_BYTES;
    while at < bytes.len() {
        match decode_record(&bytes[at..]) {
            Some((record, length)) => {
                if at != segment.end {
                    segment.damaged_ranges += 1;
                }
                segment.records.push(record);
                at += length;
                segment.end = at;
            }
            // The length of a damaged record may be wrong too: search for the next mark.
            None => at += 1,
        }
    }
    segment
}

fn encode_record(buffer: &mut Vec<u8>, sequence: u64, kind: u8, payload: &[u8]) -> usize {
    let start = buffer.len();
    let length = u32::try_from(payload.len()).expect("instance names are short");
    buffer.extend_from_slice(RECORD_MARK);
    buffer.extend_from_slice(&[0; 4]);
    buffer.extend_from_slice(&length.to_le_bytes());
    buffer.extend_from_slice(&sequence.to_le_bytes());
    buffer.push(kind);
    buffer.extend_from_slice(payload);
    let crc = crc32fast::hash(&buffer[start + 8..]);
    buffer[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    buffer.len() - start
}

/// Decodes the record at the start of these bytes, and returns its length too.
fn decode_record(bytes: &[u8]) -> Option<(LogRecord, usize)> {
    if bytes.len() < RECORD_HEADER_BYTES || &bytes[..4] != RECORD_MARK {
        return None;
    }
    let length = usize::try_from(u32_at(bytes, 8)).ok()?;
    let end = RECORD_HEADER_BYTES + length;
    if length > PAYLOAD_BYTES_MAX || bytes.len() < end {
        return None;
    }
    if u32_at(bytes, 4) != crc32fast::hash(&bytes[8..end]) {
        return None;
    }
    let sequence = u64_at(bytes, 12);
    let payload = &bytes[RECORD_HEADER_BYTES..end];
    let record = match bytes[20] {
        KIND_BLOB if length == DIGEST_BYTES => {
            LogRecord::Add(sequence, BacklogItem::Blob(decode_digest(payload)?))
        }
        KIND_ACTION if length >= DIGEST_BYTES => {
            let instance = str::from_utf8(&payload[DIGEST_BYTES..]).ok()?.to_owned();
            LogRecord::Add(
                sequence,
                BacklogItem::ActionResult { instance, action: decode_digest(payload)? },
            )
        }
        KIND_REMOVE if length == 0 => LogRecord::Remove(sequence),
        _ => return None,
    };
    Some((record, end))
}

fn decode_digest(payload: &[u8]) -> Option<Digest> {
    let function = DigestFunction::from_number(payload[0])?;
    let mut hash = [0; HASH_BYTES];
    hash.copy_from_slice(&payload[1..=HASH_BYTES]);
    Some(Digest::from_parts(function, hash, u64_at(payload, 1 + HASH_BYTES)))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    (&bytes[at..]).get_u32_le()
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    (&bytes[at..]).get_u64_le()
}
