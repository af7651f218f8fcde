//! A hash table that needs little memory: it grows by a twentieth instead of doubling, so that at
//! least 92 of 100 slots are used if nothing was removed. The slots are in blocks of one size, so
//! that the allocator can give those of one table to the next that grows.
//!
//! A group of sixteen slots has a byte of the hash for each, and these are compared together. If a
//! group is full, its entries overflow to the next one, and a bit remembers that (after Kulukundis,
//! "Designing a fast, efficient, cache-friendly hash table, step by step", CppCon 2017). A
//! multiplication chooses the group, so that the number of groups need not be a power of two.

/// Slots whose tags are compared together.
const GROUP_SLOTS: usize = 16;
/// Tags of unused slots: never used, and used before. Those of entries are below 0x80.
const EMPTY: u8 = 0xff;
const DELETED: u8 = 0x80;
/// Multiplied by a byte, this is that byte sixteen times.
const EVERY_BYTE: u128 = u128::MAX / 0xff;
const TOP_BITS: u128 = EVERY_BYTE * 0x80;
/// One of so many slots stays free, so that searches are short.
const FREE_ONE_OF: usize = 32;
/// A full table grows by this part of its size, but at least by a group.
const GROW_ONE_OF: usize = 20;
/// Slots of one block. With packed entries that is 12 KiB, a size class of the allocator.
const BLOCK_SLOTS: usize = 256;

/// An entry of a table.
pub(crate) trait TableEntry: Copy {
    /// The content of an unused slot.
    const BLANK: Self;
    /// Evenly distributed bits, which are equal for equal entries.
    fn slot_hash(&self) -> u64;
}

/// All that a search reads of a group before an entry, in one or two cache lines.
#[derive(Clone, Copy)]
struct Group {
    tags: [u8; GROUP_SLOTS],
    /// The [`overflow_bit`]s of the entries that have passed it. A search ends at a group without
    /// its bit, which is much sooner than at an unused slot.
    overflowed: u32,
}

impl Group {
    const fn tag_bits(&self) -> u128 {
        u128::from_le_bytes(self.tags)
    }

    /// The top bit of each tag that is that of `hash`, and possibly of some tags above one.
    fn matches(&self, hash: u64) -> u128 {
        zero_bytes(self.tag_bits() ^ (EVERY_BYTE * u128::from(tag_of(hash))))
    }
}

/// A table of entries, found by their [`TableEntry::slot_hash`].
pub(crate) struct HashTable<T> {
    groups: Box<[Group]>,
    /// The last block may be shorter.
    blocks: Box<[Box<[T]>]>,
    len: usize,
    /// Slots that can be used before the table has to grow.
    free_slots: usize,
}

impl<T> Default for HashTable<T> {
    fn default() -> Self {
        Self { groups: Box::default(), blocks: Box::default(), len: 0, free_slots: 0 }
    }
}

impl<T: TableEntry> HashTable<T> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Memory of the table, unused slots included.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.slots() * size_of::<T>() + size_of_val(&*self.blocks) + size_of_val(&*self.groups)
    }

    /// The slot of the first entry with this hash for which `is` returns true.
    #[inline]
    pub(crate) fn find(&self, hash: u64, mut is: impl FnMut(&T) -> bool) -> Option<usize> {
        let mut number = self.first_group(hash);
        for _ in 0..self.groups.len() {
            let group = &self.groups[number];
            let mut same = group.matches(hash);
            while same != 0 {
                let slot = lowest_byte(same) % GROUP_SLOTS;
                let at = number * GROUP_SLOTS + slot;
                if group.tags[slot] == tag_of(hash) && is(self.entry(at)) {
                    return Some(at);
                }
                same &= same - 1;
            }
            if group.overflowed & overflow_bit(hash) == 0 {
                return None;
            }
            number = self.next_group(number);
        }
        None
    }

    /// The entry that a search for this hash would read first. Its memory is not read here.
    #[inline]
    pub(crate) fn likely_entry(&self, hash: u64) -> Option<&T> {
        let number = self.first_group(hash);
        let same = self.groups.get(number)?.matches(hash);
        (same != 0).then(|| self.entry(number * GROUP_SLOTS + lowest_byte(same)))
    }

    /// The entry in a slot that [`Self::find`] returned.
    pub(crate) fn entry_mut(&mut self, at: usize) -> &mut T {
        &mut self.blocks[at / BLOCK_SLOTS][at % BLOCK_SLOTS]
    }

    /// The same, immutable.
    pub(crate) fn entry(&self, at: usize) -> &T {
        &self.blocks[at / BLOCK_SLOTS][at % BLOCK_SLOTS]
    }

    /// Adds an entry. The caller has made sure that there is no equal one.
    pub(crate) fn insert(&mut self, entry: T) {
        if self.free_slots == 0 {
            self.rebuild((self.len / GROW_ONE_OF).max(GROUP_SLOTS));
        }
        self.insert_into_free_slot(entry);
    }

    /// Makes room for so many more entries at once.
    pub(crate) fn reserve(&mut self, more: usize) {
        if self.free_slots < more {
            self.rebuild(more);
        }
    }

    /// Frees memory if more than a quarter of the slots are unused.
    pub(crate) fn shrink(&mut self) {
        if self.slots() > self.len + self.len / 3 + 2 * GROUP_SLOTS {
            self.rebuild(self.len / GROW_ONE_OF);
        }
    }

    /// Removes the entry in a slot that [`Self::find`] returned.
    pub(crate) fn remove(&mut self, at: usize) {
        // A search goes on behind a group without an empty slot.
        let group = &mut self.groups[at / GROUP_SLOTS];
        let has_empty = empty_tags(group.tag_bits()) != 0;
        group.tags[at % GROUP_SLOTS] = if has_empty { EMPTY } else { DELETED };
        self.free_slots += usize::from(has_empty);
        *self.entry_mut(at) = T::BLANK;
        self.len -= 1;
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        let slots = self.blocks.iter().flatten().zip(self.groups.iter().flat_map(|one| &one.tags));
        slots.filter(|(_, tag)| **tag < DELETED).map(|(slot, _)| slot)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let slots =
            self.blocks.iter_mut().flatten().zip(self.groups.iter().flat_map(|one| &one.tags));
        slots.filter(|(_, tag)| **tag < DELETED).map(|(slot, _)| slot)
    }

    fn insert_into_free_slot(&mut self, entry: T) {
        let hash = entry.slot_hash();
        let mut group = self.first_group(hash);
        // This ends, because the table has a free slot.
        let free = loop {
            match self.groups[group].tag_bits() & TOP_BITS {
                0 => {
                    self.groups[group].overflowed |= overflow_bit(hash);
                    group = self.next_group(group);
                }
                free => break lowest_byte(free),
            }
        };
        let previous = std::mem::replace(&mut self.groups[group].tags[free], tag_of(hash));
        self.free_slots -= usize::from(previous == EMPTY);
        *self.entry_mut(group * GROUP_SLOTS + free) = entry;
        self.len += 1;
    }

    /// Makes room for so many more entries and drops the tags of removed ones.
    fn rebuild(&mut self, more: usize) {
        let wanted = self.len + more;
        let slots = (wanted + wanted.div_ceil(FREE_ONE_OF - 1)).next_multiple_of(GROUP_SLOTS);
        let block = |start: usize| vec![T::BLANK; BLOCK_SLOTS.min(slots - start)].into();
        let new = Self {
            groups: vec![Group { tags: [EMPTY; _], overflowed: 0 }; slots / GROUP_SLOTS].into(),
            blocks: (0..slots).step_by(BLOCK_SLOTS).map(block).collect(),
            len: 0,
            free_slots: slots - slots.div_ceil(FREE_ONE_OF),
        };
        let old = std::mem::replace(self, new);
        for entry in old.iter() {
            self.insert_into_free_slot(*entry);
        }
    }

    fn slots(&self) -> usize {
        self.groups.len() * GROUP_SLOTS
    }

    /// The group in which a search begins.
    fn first_group(&self, hash: u64) -> usize {
        let scaled = u128::from(hash) * self.groups.len() as u128;
        usize::try_from(scaled >> 64).expect("less than the number of groups")
    }

    fn next_group(&self, group: usize) -> usize {
        if group + 1 == self.groups.len() { 0 } else { group + 1 }
    }
}

/// One of 32, by other bits than those of tag and group. In so full a table most groups have
/// overflowed, but few for a given bit.
const fn overflow_bit(hash: u64) -> u32 {
    1 << (hash >> 8 & 31)
}

/// The tag of a hash. Other bits choose the group.
fn tag_of(hash: u64) -> u8 {
    hash as u8 & 0x7f
}

/// The top bit of each byte that is zero, and possibly of some bytes above one.
fn zero_bytes(bytes: u128) -> u128 {
    bytes.wrapping_sub(EVERY_BYTE) & !bytes & TOP_BITS
}

/// The top bit of each tag that is `EMPTY`, the only one with both upper bits set.
fn empty_tags(tags: u128) -> u128 {
    tags & (tags << 1) & TOP_BITS
}

/// The index of the lowest byte whose top bit is set.
const fn lowest_byte(bits: u128) -> usize {
    bits.trailing_zeros() as usize / 8
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        cell::Cell,
        collections::BTreeMap,
        hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    };

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Pair(u64, u64);

    impl TableEntry for Pair {
        const BLANK: Self = Self(0, 0);
        fn slot_hash(&self) -> u64 {
            self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        }
    }

    fn find(table: &HashTable<Pair>, key: u64) -> Option<usize> {
        table.find(Pair(key, 0).slot_hash(), |pair| pair.0 == key)
    }

    /// Compares the table with a `BTreeMap` while both are changed in the same way.
    #[test]
    fn a_table_behaves_like_a_map() {
        for seed in 1..40_u64 {
            let (mut table, mut model) = (HashTable::default(), BTreeMap::new());
            let (mut chance, keys) = (seed, 1 + (seed * seed * 7) % 3000);
            for step in 0..10_000_u64 {
                chance ^= chance << 13;
                chance ^= chance >> 7;
                chance ^= chance << 17;
                let key = (chance >> 8) % keys;
                // With some seeds all keys begin in the same few groups.
                let key = if seed % 5 == 0 { key << 40 } else { key };
                let at = find(&table, key);
                assert_eq!(at.map(|at| table.entry(at).1), model.get(&key).copied(), "seed {seed}");
                match (at, chance % 3) {
                    (Some(at), 0) => {
                        table.remove(at);
                        model.remove(&key);
                    }
                    (Some(at), _) => {
                        table.entry_mut(at).1 = step;
                        model.insert(key, step);
                    }
                    (None, 0) => {}
                    (None, _) => {
                        table.insert(Pair(key, step));
                        model.insert(key, step);
                    }
                }
                assert_eq!(table.len(), model.len());
            }
            let mut all: Vec<_> = table.iter().map(|pair| (pair.0, pair.1)).collect();
            all.sort_unstable();
            assert!(all.into_iter().eq(model), "seed {seed}");
            table.iter_mut().for_each(|pair| pair.1 = 7);
            assert!(table.iter().all(|pair| pair.1 == 7));
        }
    }

    #[test]
    fn a_search_for_what_is_absent_reads_few_entries() {
        let key = |number: u64| BuildHasherDefault::<DefaultHasher>::default().hash_one(number);
        let (mut table, reads) = (HashTable::default(), Cell::new(0));
        for number in 0..50_000 {
            table.insert(Pair(key(number), 0));
            let is_never = |_: &Pair| reads.replace(reads.get() + 1) < 0;
            assert_eq!(table.find(key(!number), is_never), None);
        }
        assert!(reads.get() < 50_000 * 3 / 4, "{}", reads.get());
    }

    #[test]
    fn removing_and_adding_entries_does_not_grow_the_table() {
        let mut table = HashTable::default();
        (0..5000).for_each(|key| table.insert(Pair(key, 0)));
        let before = table.bytes();
        for key in 0..200_000 {
            let at = find(&table, key).unwrap();
            table.remove(at);
            table.insert(Pair(key + 5000, 0));
        }
        assert!(table.bytes() <= before + before / 6, "{before} to {}", table.bytes());
        assert_eq!(table.iter().count(), 5000);
    }
}
