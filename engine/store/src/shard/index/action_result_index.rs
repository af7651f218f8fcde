//! The index of action results: where each is stored, by its key.

use crate::shard::{
    index::{
        blob_entry::NO_SEGMENT,
        blob_index::{INDEX_PARTS, index_part, slot_hash},
        hash_table::{HashTable, TableEntry},
    },
    segments::{
        format::{self, RecordLocation},
        segment_set::SupersededSegments,
    },
};
use base::digest::HASH_BYTES;

/// The record of a deleted result. No ActionResult is as short: an older program that finds this
/// can't decode it, and reports that there is no result.
pub(crate) const DELETED_RESULT: &[u8] = &[0];

/// Memory of an entry with its share of the table's tags and unused slots.
pub(crate) const RESULT_ENTRY_MEMORY_BYTES: u64 = 82;

/// An action result in the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActionResultEntry {
    pub(crate) key: [u8; HASH_BYTES],
    pub(crate) location: RecordLocation,
    pub(crate) length: u32,
    /// The loss generation at which all its blobs were present; 0 = never.
    pub(crate) complete_at_generation: u64,
    /// Until this second of the core's clock, the leases of all its blobs last for at least the
    /// configured time.
    pub(crate) complete_until: u32,
    /// Seconds of the core's clock.
    pub(crate) last_use: u32,
    /// Segments with older results of the same key. While one of them exists, this result must
    /// stay: the next start would otherwise find the older one.
    pub(crate) superseded: SupersededSegments,
}

const _: () = assert!(size_of::<ActionResultEntry>() <= 72);

impl TableEntry for ActionResultEntry {
    const BLANK: Self =
        Self::new([0; HASH_BYTES], RecordLocation { segment: NO_SEGMENT, offset: 0 }, 0, 0);

    fn slot_hash(&self) -> u64 {
        slot_hash(&self.key)
    }
}

impl ActionResultEntry {
    /// An entry for a result that was just written.
    pub(crate) const fn new(
        key: [u8; HASH_BYTES],
        place: RecordLocation,
        length: u32,
        used: u32,
    ) -> Self {
        let (complete_at, complete_until) = (0, 0);
        Self {
            key,
            location: place,
            length,
            complete_at_generation: complete_at,
            complete_until,
            last_use: used,
            superseded: SupersededSegments::None,
        }
    }

    /// Whether the result was deleted. The entry stays as long as older results of the key may.
    pub(crate) fn is_deleted(&self) -> bool {
        self.length as usize == DELETED_RESULT.len()
    }

    /// Size of its record in the segment.
    pub(crate) fn record_bytes(&self) -> u64 {
        format::record_bytes(u64::from(self.length))
    }
}

/// The action results of one shard.
pub(crate) struct ActionResultIndex {
    parts: Box<[HashTable<ActionResultEntry>]>,
    /// Size of all records in the segments.
    record_bytes: u64,
    len: usize,
}

impl Default for ActionResultIndex {
    fn default() -> Self {
        let parts = (0..INDEX_PARTS).map(|_| HashTable::default()).collect();
        Self { parts, record_bytes: 0, len: 0 }
    }
}

impl ActionResultIndex {
    pub(crate) fn get_mut(&mut self, key: &[u8; HASH_BYTES]) -> Option<&mut ActionResultEntry> {
        let table = &mut self.parts[index_part(key)];
        table.find(slot_hash(key), |entry| entry.key == *key).map(|at| table.entry_mut(at))
    }

    /// Enters a result. Returns the segment of the result that it replaces.
    pub(crate) fn insert(&mut self, mut entry: ActionResultEntry) -> Option<u32> {
        let bytes = entry.record_bytes();
        if let Some(known) = self.get_mut(&entry.key) {
            let (superseded_segment, before) = (known.location.segment, known.record_bytes());
            entry.superseded = known.superseded.with_segment(superseded_segment);
            *known = entry;
            self.record_bytes = self.record_bytes - before + bytes;
            return Some(superseded_segment);
        }
        self.record_bytes += bytes;
        self.len += 1;
        self.parts[index_part(&entry.key)].insert(entry);
        None
    }

    /// Enters a result that a record contains. Of several records the last one in the log counts,
    /// in whichever order they are entered. Returns the segment of the superseded one.
    pub(crate) fn insert_recovered(&mut self, entry: ActionResultEntry) -> Option<u32> {
        match self.get_mut(&entry.key).filter(|known| known.location > entry.location) {
            Some(known) => {
                known.superseded = known.superseded.with_segment(entry.location.segment);
                Some(entry.location.segment)
            }
            None => self.insert(entry),
        }
    }

    /// Frees the memory of removed entries in one of the [`INDEX_PARTS`], if that is much.
    pub(crate) fn shrink(&mut self, part: usize) {
        self.parts[part].shrink();
    }

    pub(crate) fn remove(&mut self, key: &[u8; HASH_BYTES]) {
        let table = &mut self.parts[index_part(key)];
        if let Some(at) = table.find(slot_hash(key), |entry| entry.key == *key) {
            self.record_bytes -= table.entry(at).record_bytes();
            self.len -= 1;
            table.remove(at);
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Size of all records in the segments.
    pub(crate) const fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// The results in one of the [`INDEX_PARTS`].
    pub(crate) fn part(&self, part: usize) -> impl Iterator<Item = &ActionResultEntry> {
        self.parts[part].iter()
    }
}
