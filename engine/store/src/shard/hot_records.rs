//! The payloads of small records that clients read again and again, such as the results of common
//! actions. Even from the page cache a read costs a system call, a good part of a small request.
//!
//! The cache is direct-mapped. A record is admitted when it is read twice in a row, so a client
//! that reads everything once displaces little.

use crate::shard::{index::blob_entry::NO_SEGMENT, segments::format::RecordLocation};
use bytes::Bytes;
use std::cell::RefCell;

/// The number of places is two to this power.
const PLACES_BITS: u32 = 12;
/// The largest payload that is kept, in bytes: a core keeps at most 32 MiB.
const PAYLOAD_BYTES_MAX: usize = 8 * 1024;

/// The kept payloads of one shard. Nothing rewrites a record, so a location never changes its
/// meaning.
pub(crate) struct HotRecords(RefCell<Box<[Place]>>);

#[derive(Clone)]
struct Place {
    kept: RecordLocation,
    payload: Bytes,
    /// The last record that was read and not kept.
    candidate: RecordLocation,
}

impl Place {
    fn empty() -> Self {
        let no_record = RecordLocation { segment: NO_SEGMENT, offset: 0 };
        Self { kept: no_record, payload: Bytes::new(), candidate: no_record }
    }
}

impl HotRecords {
    /// The part of a core's places for one of so many disks.
    pub(crate) fn new(disks: usize) -> Self {
        let places = (1 << PLACES_BITS) / disks.next_power_of_two();
        Self(RefCell::new(vec![Place::empty(); places].into()))
    }

    /// The payload of a record, if it is kept.
    pub(crate) fn get(&self, record: RecordLocation) -> Option<Bytes> {
        let places = self.0.borrow();
        let place = &places[place_of(record) & (places.len() - 1)];
        (place.kept == record).then(|| place.payload.clone())
    }

    /// Notes that a record was read, and keeps its payload if that was so before.
    pub(crate) fn note_read(&self, record: RecordLocation, payload: &Bytes) {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return;
        }
        let mut places = self.0.borrow_mut();
        let place = place_of(record) & (places.len() - 1);
        let place = &mut places[place];
        if place.candidate == record {
            (place.kept, place.payload) = (record, payload.clone());
        }
        place.candidate = record;
    }

    /// Forgets all payloads.
    pub(crate) fn clear(&self) {
        self.0.borrow_mut().fill(Place::empty());
    }
}

/// The place of a record. The multiplication puts neighbours far apart.
fn place_of(record: RecordLocation) -> usize {
    let number = u64::from(record.segment) << 32 | u64::from(record.offset);
    let spread = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - PLACES_BITS);
    usize::try_from(spread).expect("a few bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_kept_from_its_second_read_until_another_one_needs_the_place() {
        let records = HotRecords::new(1);
        let at = |offset| RecordLocation { segment: 1, offset };
        let first = at(64);
        let same_place = |other: &RecordLocation| place_of(*other) == place_of(first);
        let second = (65..).map(at).find(same_place).unwrap();
        let (one, two) = (Bytes::from_static(b"one"), Bytes::from_static(b"two"));
        let kept = || [records.get(first), records.get(second)];

        records.note_read(first, &one);
        assert_eq!(kept(), [None, None]);
        records.note_read(first, &one);
        records.note_read(second, &two);
        assert_eq!(kept(), [Some(one), None]);
        records.note_read(second, &two);
        assert_eq!(kept(), [None, Some(two)]);
        records.clear();
        assert_eq!(kept(), [None, None]);
    }

    #[test]
    fn a_large_payload_is_not_kept() {
        let (records, record) = (HotRecords::new(1), RecordLocation { segment: 1, offset: 64 });
        for (bytes, is_kept) in [(PAYLOAD_BYTES_MAX + 1, false), (PAYLOAD_BYTES_MAX, true)] {
            (0..2).for_each(|_| records.note_read(record, &vec![0_u8; bytes].into()));
            assert_eq!(records.get(record).is_some(), is_kept, "{bytes}");
        }
    }
}
