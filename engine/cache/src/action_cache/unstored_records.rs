//! The records that this node was too full to store. When it has space again, another node may
//! still deliver an older version, which must not win for lack of the newer one. They are
//! replicated like stored records, because no other node may have them.

use super::stored_result::is_newer;
use crate::cluster::ResultKey;
use bytes::Bytes;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::OnceLock};
use tokio::time::Instant;

/// Memory for each of two generations. Renewal repairs what is forgotten.
const GENERATION_BYTES_MAX: usize = 8 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 128;

struct Entry {
    record: Bytes,
    inserted_at: Instant,
}

#[derive(Default)]
struct Generation {
    records: BTreeMap<ResultKey, Entry>,
    bytes: usize,
}

/// Cores share no lock until the node has been full.
#[derive(Default)]
pub(crate) struct UnstoredRecords(OnceLock<Mutex<[Generation; 2]>>);

impl UnstoredRecords {
    pub(super) fn insert(&self, key: ResultKey, record: &Bytes) {
        let [new, old] = &mut *self.0.get_or_init(Mutex::default).lock();
        let known = new.records.get(&key).or_else(|| old.records.get(&key));
        if known.is_some_and(|known| !is_newer(record, &known.record)) {
            return;
        }
        if new.bytes >= GENERATION_BYTES_MAX {
            *old = std::mem::take(new);
        }
        new.bytes += record.len() + ENTRY_OVERHEAD_BYTES;
        // The original may be a part of a large buffer.
        let record = Bytes::copy_from_slice(record);
        new.records.insert(key, Entry { record, inserted_at: Instant::now() });
        old.records.remove(&key);
    }

    /// Forgets a record that `stored` has replaced. It would return when that is evicted.
    pub(super) fn remove_older(&self, key: &ResultKey, stored: &Bytes) {
        let Some(generations) = self.0.get() else { return };
        for Generation { records, .. } in &mut *generations.lock() {
            if records.get(key).is_some_and(|known| is_newer(stored, &known.record)) {
                records.remove(key);
            }
        }
    }

    /// The keys, each with the age of its record in seconds.
    pub(crate) fn list(&self) -> Vec<(ResultKey, u32)> {
        let Some(generations) = self.0.get() else { return Vec::new() };
        let (now, generations) = (Instant::now(), generations.lock());
        let age = |entry: &Entry| (now - entry.inserted_at).as_secs() as u32;
        let entries = generations.iter().flat_map(|generation| &generation.records);
        entries.map(|(key, entry)| (*key, age(entry))).collect()
    }

    pub(crate) fn get(&self, key: &ResultKey) -> Option<Bytes> {
        self.0.get()?.lock().iter().find_map(|all| Some(all.records.get(key)?.record.clone()))
    }

    pub(super) fn newer_than(&self, key: &ResultKey, record: &Bytes) -> Option<Bytes> {
        self.get(key).filter(|known| is_newer(known, record))
    }
}
