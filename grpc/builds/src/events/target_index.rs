//! The results of an invocation's targets, sorted by a hash of the label, so that the history of a
//! target costs one binary search for each invocation.
//!
//! A record has the hash (8 bytes), the duration in milliseconds (u32 LE), the status, and whether
//! the result was cached.

use base::digest::Digest;
use proto::node::HistoryEntry;
use reports::label::label_parts;
use std::{cmp::Ordering, fs::File, io, os::unix::fs::FileExt, path::Path};

const RECORD_BYTES: usize = 14;

pub(crate) type LabelHash = [u8; 8];

pub(crate) fn label_hash(label: &str) -> LabelHash {
    let digest = Digest::of(label_parts(label).join(":").as_bytes());
    std::array::from_fn(|at| digest.hash()[at])
}

pub(crate) fn encode<'a>(results: impl Iterator<Item = (&'a str, HistoryEntry)>) -> Vec<u8> {
    let records = results.map(|(label, result)| {
        let mut record = [0; RECORD_BYTES];
        let duration_ms = u32::try_from(result.duration_ms).unwrap_or(u32::MAX);
        record[..8].copy_from_slice(&label_hash(label));
        record[8..12].copy_from_slice(&duration_ms.to_le_bytes());
        record[12..].copy_from_slice(&[result.status as u8, result.is_cached.into()]);
        record
    });
    let mut records: Vec<_> = records.collect();
    records.sort_unstable();
    records.into_flattened()
}

/// The result of a target, without its invocation.
pub(crate) fn find(path: &Path, hash: LabelHash) -> io::Result<Option<HistoryEntry>> {
    let file = File::open(path)?;
    let (mut low, mut high) = (0, file.metadata()?.len() / RECORD_BYTES as u64);
    while low < high {
        let (middle, mut record) = (low.midpoint(high), [0; RECORD_BYTES]);
        file.read_exact_at(&mut record, middle * RECORD_BYTES as u64)?;
        let [.., d0, d1, d2, d3, status, is_cached] = record;
        match record[..8].cmp(&hash) {
            Ordering::Less => low = middle + 1,
            Ordering::Greater => high = middle,
            Ordering::Equal => {
                return Ok(Some(HistoryEntry {
                    invocation: None,
                    status: status.into(),
                    duration_ms: u32::from_le_bytes([d0, d1, d2, d3]).into(),
                    is_cached: is_cached != 0,
                }));
            }
        }
    }
    Ok(None)
}
