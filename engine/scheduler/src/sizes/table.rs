//! The table of learned sizes. Each change of an entry gets the next sequence number. That one
//! order serves LRU eviction and incremental copies to a file or to other nodes.

use crate::sizes::samples::{Peak, RECORD_BYTES, Samples};
use action::size::{ActionSize, SizeKeys};
use foldhash::HashMap;
use std::{collections::BTreeMap, ops::Bound, time::Duration};

/// Entries of a table. An action has up to two of its own; a full table takes about 40 MB.
pub(super) const ENTRIES_MAX: usize = 250_000;

/// The estimate for an action of which nothing is known. It is small enough to leave the number of
/// concurrent actions to the slots, and keeps the action away from one that needs a whole node.
const UNKNOWN: ActionSize =
    ActionSize { memory_bytes: 16 << 20, cpu_millis: 0, duration: Duration::ZERO };

/// The peak that counts for each of the [`SizeKeys`].
const PEAKS: [Peak; 3] = [Peak::Highest, Peak::Highest, Peak::SecondHighest];

/// The last measurements of actions, in limited space.
#[derive(Clone, Debug, Default)]
pub struct SizeTable {
    /// Never iterated, so the seed of its hasher has no effect.
    entries: HashMap<u64, Entry>,
    /// The key of each entry, by the sequence number of its last change.
    changes: BTreeMap<u64, u64>,
    last_change: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    samples: Samples,
    change: u64,
}

impl SizeTable {
    /// An empty table.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// What to reserve for an action, and how long it is expected to run. The estimate may exceed
    /// what any node has.
    #[must_use]
    pub fn estimate(&self, keys: SizeKeys) -> ActionSize {
        let estimate = |(key, peak)| Some(self.entries.get(&key)?.samples.estimate(peak));
        keys.0.into_iter().zip(PEAKS).find_map(estimate).unwrap_or(UNKNOWN)
    }

    /// Records the measurement of a run.
    pub fn record(&mut self, keys: SizeKeys, measured: ActionSize) {
        for key in keys.0 {
            self.change(key, |samples| samples.add(measured));
        }
    }

    /// Records that a run was killed for lack of memory. The next estimates for the action are at
    /// least `needed_bytes`.
    pub fn record_out_of_memory(&mut self, keys: SizeKeys, needed_bytes: u64) {
        for key in keys.0 {
            self.change(key, |samples| samples.add_memory(needed_bytes));
        }
    }

    /// The cursor of a reader that is up to date.
    #[must_use]
    pub const fn cursor(&self) -> u64 {
        self.last_change
    }

    /// Encodes the entries that changed after `cursor`, oldest first, and returns the cursor for
    /// the next call. Cursor 0 yields all entries, and no bytes mean that the reader is up to date.
    /// Results may be concatenated. A cursor is valid only for the table that returned it.
    #[must_use]
    pub fn changes_since(&self, cursor: u64, entries_max: usize) -> (Vec<u8>, u64) {
        let mut cursor = if cursor > self.last_change { 0 } else { cursor };
        let changes = self.changes.range((Bound::Excluded(cursor), Bound::Unbounded));
        let mut records = Vec::new();
        for (&change, key) in changes.take(entries_max) {
            self.entries[key].samples.encode(*key, &mut records);
            cursor = change;
        }
        (records, cursor)
    }

    /// Takes over the entries that [`SizeTable::changes_since`] encoded, and skips corrupt ones. An
    /// entry that is already equal does not count as changed, so copies don't echo between nodes.
    pub fn merge(&mut self, records: &[u8]) {
        for (key, merged) in
            records.as_chunks::<RECORD_BYTES>().0.iter().filter_map(Samples::decode)
        {
            if self.entries.get(&key).is_none_or(|entry| entry.samples != merged) {
                self.change(key, |samples| *samples = merged);
            }
        }
    }

    fn change(&mut self, key: u64, update: impl FnOnce(&mut Samples)) {
        if key == 0 {
            return;
        }
        let entry = self.entries.entry(key).or_default();
        update(&mut entry.samples);
        self.changes.remove(&entry.change);
        self.last_change += 1;
        entry.change = self.last_change;
        self.changes.insert(self.last_change, key);
        if self.entries.len() > ENTRIES_MAX
            && let Some((_, oldest)) = self.changes.pop_first()
        {
            self.entries.remove(&oldest);
        }
    }
}
