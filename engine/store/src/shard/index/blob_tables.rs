//! The hash tables of one part of the blob index.

use crate::shard::index::{
    blob_entry::BlobEntry,
    blob_index::{PART_BYTE, index_part, slot_hash},
    hash_table::{HashTable, TableEntry},
    packed_entry::{PackedEntry, PackedState},
};
use base::digest::{Digest, HASH_BYTES};

/// With ten million blobs in a shard, a table is rebuilt or scanned within a few hundred
/// microseconds.
const PACKED_TABLES: usize = 4;
/// Those, and one for the entries that can't be packed.
pub(crate) const TABLES_PER_PART: usize = PACKED_TABLES + 1;

/// The entries whose hashes have the same [`PART_BYTE`].
#[derive(Default)]
pub(super) struct BlobTables {
    packed: [HashTable<PackedEntry>; PACKED_TABLES],
    /// Usually empty.
    wide: HashTable<BlobEntry>,
}

/// Where an entry is, until the next change of the tables.
#[derive(Clone, Copy)]
pub(super) enum Slot {
    Packed(usize),
    Wide(usize),
}

fn table_of(hash: &[u8; HASH_BYTES]) -> usize {
    usize::from(hash[PART_BYTE + 1]) % PACKED_TABLES
}

impl BlobTables {
    /// The first entry with the function and hash of `named` for which `is` returns true.
    #[inline]
    pub(super) fn find(
        &self,
        named: &Digest,
        is: impl Fn(&BlobEntry) -> bool,
    ) -> Option<(Slot, BlobEntry)> {
        let (table, hash) = (&self.packed[table_of(named.hash())], slot_hash(named.hash()));
        let mut found = None;
        let is_packed_match = |packed: &PackedEntry| {
            found = packed.unpack_as(named).filter(|one| one.has_function_of(named) && is(one));
            found.is_some()
        };
        if let Some(at) = table.find(hash, is_packed_match) {
            return Some(Slot::Packed(at)).zip(found);
        }
        let at = self.wide.find(hash, |entry| entry.has_hash_of(named) && is(entry))?;
        Some((Slot::Wide(at), *self.wide.entry(at)))
    }

    /// Changes the use of a packed entry in its place. `None` if there may be another entry, or if
    /// the change does not fit; otherwise whether the blob exists.
    #[inline]
    pub(super) fn try_note_use(
        &mut self,
        digest: &Digest,
        note: impl FnOnce(&mut BlobEntry),
    ) -> Option<bool> {
        let table = &mut self.packed[table_of(digest.hash())];
        let Some(at) = table.find(slot_hash(digest.hash()), |packed| packed.is(digest)) else {
            return (self.wide.len() == 0).then_some(false);
        };
        let state = &mut table.entry_mut(at).state;
        let mut entry = state.use_only();
        note(&mut entry);
        state.set_use(&entry).then_some(true)
    }

    /// An entry in the same table and with the same slot hash.
    pub(super) fn find_similar(&self, hash: &[u8; HASH_BYTES]) -> Option<(Slot, BlobEntry)> {
        let (table, wanted) = (&self.packed[table_of(hash)], slot_hash(hash));
        if let Some(at) = table.find(wanted, |entry| entry.slot_hash() == wanted) {
            return Some((Slot::Packed(at), table.entry(at).unpack(index_part(hash))));
        }
        let at = self.wide.find(wanted, |entry| entry.slot_hash() == wanted)?;
        Some((Slot::Wide(at), *self.wide.entry(at)))
    }

    #[inline]
    pub(super) fn likely_entry(&self, hash: &[u8; HASH_BYTES]) -> Option<&PackedEntry> {
        self.packed[table_of(hash)].likely_entry(slot_hash(hash))
    }

    /// The caller has made sure that there is no entry with the same digest.
    pub(super) fn insert(&mut self, entry: &BlobEntry) {
        match PackedEntry::of(entry) {
            Some(packed) => self.packed[table_of(&entry.hash)].insert(packed),
            None => self.wide.insert(*entry),
        }
    }

    /// Stores a changed entry in its slot. Returns false if it needs one of the other kind.
    #[inline]
    pub(super) fn replace(&mut self, slot: Slot, entry: &BlobEntry) -> bool {
        match (slot, PackedState::of(entry)) {
            (Slot::Packed(at), Some(state)) => {
                self.packed[table_of(&entry.hash)].entry_mut(at).state = state;
            }
            (Slot::Wide(at), None) => *self.wide.entry_mut(at) = *entry,
            _ => return false,
        }
        true
    }

    pub(super) fn remove(&mut self, slot: Slot, hash: &[u8; HASH_BYTES]) {
        match slot {
            Slot::Packed(at) => self.packed[table_of(hash)].remove(at),
            Slot::Wide(at) => self.wide.remove(at),
        }
    }

    pub(super) const fn wide_len(&self) -> usize {
        self.wide.len()
    }

    /// Makes room for this many more packed entries.
    pub(super) fn reserve(&mut self, entries: usize) {
        self.packed.iter_mut().for_each(|table| table.reserve(entries / PACKED_TABLES));
    }

    pub(super) fn shrink(&mut self) {
        self.packed.iter_mut().for_each(HashTable::shrink);
        self.wide.shrink();
    }

    /// The entries of one of the [`TABLES_PER_PART`]. `part` is the number of this part.
    pub(super) fn table(&self, part: usize, table: usize) -> impl Iterator<Item = BlobEntry> {
        let packed = self.packed.get(table).into_iter().flat_map(HashTable::iter);
        let wide = (table == PACKED_TABLES).then(|| self.wide.iter().copied());
        packed.map(move |packed| packed.unpack(part)).chain(wide.into_iter().flatten())
    }

    /// Changes the flags of all entries.
    pub(super) fn change_flags(&mut self, part: usize, mut change: impl FnMut(&mut BlobEntry)) {
        for packed in self.packed.iter_mut().flat_map(HashTable::iter_mut) {
            let mut entry = packed.unpack(part);
            change(&mut entry);
            packed.state.flags = entry.flags;
        }
        self.wide.iter_mut().for_each(change);
    }

    /// Memory of the tables, unused slots included.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let packed: usize = self.packed.iter().map(HashTable::bytes).sum();
        size_of::<Self>() + packed + self.wide.bytes()
    }
}
