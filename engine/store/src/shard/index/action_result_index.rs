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
use futures_lite::future::yield_now;

/// The record of a deleted result. No ActionResult is as short: an older program that finds this
/// can't decode it, and reports that there is no result.
pub(crate) const DELETED_RESULT: &[u8] = &[0];

/// Memory of an entry with its share of the table's tags and unused slots.
pub(crate) const RESULT_ENTRY_MEMORY_BYTES: u64 = 69;

/// For each part of the index, the first segment of a disk whose action results are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResultFloors {
    /// [`NO_SEGMENT`] if the part belongs to another disk.
    pub(crate) by_part: Vec<u32>,
    /// For all parts: unreadable records may have replaced the results in earlier segments.
    pub(crate) after_damage: u32,
}

impl ResultFloors {
    /// The same floor for all parts.
    pub(crate) fn all(floor: u32) -> Self {
        Self { by_part: vec![floor; INDEX_PARTS], after_damage: 0 }
    }

    pub(crate) fn allow(&self, key: &[u8; HASH_BYTES], segment: u32) -> bool {
        segment >= self.by_part[index_part(key)].max(self.after_damage)
    }

    /// The first segment to which any result may be written.
    pub(crate) fn highest(&self) -> u32 {
        let floors = self.by_part.iter().copied().filter(|floor| *floor != NO_SEGMENT);
        floors.fold(self.after_damage, u32::max)
    }
}

/// An action result in the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActionResultEntry {
    pub(crate) key: [u8; HASH_BYTES],
    pub(crate) location: RecordLocation,
    pub(crate) length: u32,
    /// Seconds of the core's clock.
    pub(crate) last_use: u32,
    /// Segments with older results of the same key. While one of them exists, this result must
    /// stay: the next start would otherwise find the older one.
    pub(crate) superseded: SupersededSegments,
    /// The result is damaged or expired, and counts as absent. Its entry stays as long as its
    /// record, which a deletion still has to replace.
    is_hidden: bool,
}

const _: () = assert!(size_of::<ActionResultEntry>() <= 60);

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
        Self {
            key,
            location: place,
            length,
            last_use: used,
            superseded: SupersededSegments::None,
            is_hidden: false,
        }
    }

    /// Whether the result was deleted. The entry stays as long as older results of the key may.
    pub(crate) fn is_deleted(&self) -> bool {
        self.length as usize == DELETED_RESULT.len()
    }

    pub(crate) const fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    /// Whether clients get the result.
    pub(crate) fn is_present(&self) -> bool {
        !self.is_hidden && !self.is_deleted()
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
    hidden_len: usize,
}

impl Default for ActionResultIndex {
    fn default() -> Self {
        let parts = (0..INDEX_PARTS).map(|_| HashTable::default()).collect();
        Self { parts, record_bytes: 0, len: 0, hidden_len: 0 }
    }
}

impl ActionResultIndex {
    pub(crate) fn get_mut(&mut self, key: &[u8; HASH_BYTES]) -> Option<&mut ActionResultEntry> {
        let table = &mut self.parts[index_part(key)];
        table.find(slot_hash(key), |entry| entry.key == *key).map(|at| table.entry_mut(at))
    }

    /// The entry whose key has the same slot hash and part as this one.
    pub(crate) fn get_similar(&mut self, key: &[u8; HASH_BYTES]) -> Option<&mut ActionResultEntry> {
        let (table, hash) = (&mut self.parts[index_part(key)], slot_hash(key));
        table.find(hash, |entry| entry.slot_hash() == hash).map(|at| table.entry_mut(at))
    }

    /// Makes a result absent. Returns whether it had an entry that was not hidden.
    pub(crate) fn hide(&mut self, key: &[u8; HASH_BYTES]) -> bool {
        let entry = self.get_mut(key).filter(|entry| !entry.is_hidden);
        let was_shown = entry.map(|entry| entry.is_hidden = true).is_some();
        self.hidden_len += usize::from(was_shown);
        was_shown
    }

    /// Points an entry to the copy of its record. That of a hidden result is a deletion.
    pub(crate) fn move_record(&mut self, key: &[u8; HASH_BYTES], to: RecordLocation, length: u32) {
        let Some(entry) = self.get_mut(key) else { return };
        let before = entry.record_bytes();
        (entry.location, entry.length) = (to, length);
        let after = entry.record_bytes();
        self.record_bytes = self.record_bytes - before + after;
    }

    /// Enters a result. Returns the segment of the result that it replaces.
    pub(crate) fn insert(&mut self, mut entry: ActionResultEntry) -> Option<u32> {
        let bytes = entry.record_bytes();
        if let Some(known) = self.get_mut(&entry.key) {
            let (superseded_segment, before) = (known.location.segment, known.record_bytes());
            entry.superseded = known.superseded.with_segment(superseded_segment);
            let was_hidden = std::mem::replace(known, entry).is_hidden;
            self.hidden_len -= usize::from(was_hidden);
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

    /// Returns whether there was an entry.
    pub(crate) fn remove(&mut self, key: &[u8; HASH_BYTES]) -> bool {
        let table = &mut self.parts[index_part(key)];
        let Some(at) = table.find(slot_hash(key), |entry| entry.key == *key) else { return false };
        self.record_bytes -= table.entry(at).record_bytes();
        self.len -= 1;
        self.hidden_len -= usize::from(table.entry(at).is_hidden);
        table.remove(at);
        true
    }

    /// Removes the results of a part whose records are in segments below `floor`.
    pub(crate) fn remove_below(&mut self, part: usize, floor: u32) {
        let old = self.part(part).filter(|entry| entry.location.segment < floor);
        for key in old.map(|entry| entry.key).collect::<Vec<_>>() {
            self.remove(&key);
        }
        self.shrink(part);
    }

    /// Frees the memory without stalling the core.
    pub(crate) async fn free_gradually(self) {
        for part in self.parts {
            drop(part);
            yield_now().await;
        }
    }

    pub(crate) const fn hidden_len(&self) -> usize {
        self.hidden_len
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
