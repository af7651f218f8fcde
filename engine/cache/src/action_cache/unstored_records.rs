//! The records that this node was too full to store. When it has space again, another node may
//! still deliver an older version, which must not win for lack of the newer one. The outboxes also
//! read them from here, for a replica that has missed a forwarded write.

use super::stored_result::is_newer;
use crate::cluster::ResultKey;
use bytes::Bytes;
use parking_lot::Mutex;
use std::{collections::HashMap, sync::OnceLock};

/// Memory for each of two generations. Renewal repairs what is forgotten.
const GENERATION_BYTES_MAX: usize = 8 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
struct Generation {
    records: HashMap<ResultKey, Bytes>,
    bytes: usize,
}

/// Cores share no lock until the node has been full.
#[derive(Default)]
pub(crate) struct UnstoredRecords(OnceLock<Mutex<[Generation; 2]>>);

impl UnstoredRecords {
    pub(super) fn insert(&self, key: ResultKey, record: &Bytes) {
        let [new, old] = &mut *self.0.get_or_init(Mutex::default).lock();
        let known = new.records.get(&key).or_else(|| old.records.get(&key));
        if known.is_some_and(|known| !is_newer(record, known)) {
            return;
        }
        if new.bytes >= GENERATION_BYTES_MAX {
            *old = std::mem::take(new);
        }
        new.bytes += record.len() + ENTRY_OVERHEAD_BYTES;
        // The original may be a part of a large buffer.
        new.records.insert(key, Bytes::copy_from_slice(record));
    }

    pub(crate) fn get(&self, key: &ResultKey) -> Option<Bytes> {
        self.0.get()?.lock().iter().find_map(|all| all.records.get(key).cloned())
    }

    pub(super) fn newer_than(&self, key: &ResultKey, record: &Bytes) -> Option<Bytes> {
        self.get(key).filter(|known| is_newer(known, record))
    }
}
