//! The actions that GetActionResult has recently missed. A client that then calls Execute causes a
//! second lookup of the same action, which must not count as a second miss.
//!
//! The table has a fixed size and no lock. Each action is written to two slots, and is forgotten
//! only when later misses have overwritten both.

use base::digest::Digest;
use foldhash::quality::RandomState;
use std::{
    hash::BuildHasher,
    sync::atomic::{AtomicU32, Ordering},
};

/// The table takes 1 MiB.
const SLOT_BITS: u32 = 18;
const EMPTY: u32 = 0;

pub(crate) struct RecentMisses {
    slots: Box<[AtomicU32]>,
    hasher: RandomState,
}

impl Default for RecentMisses {
    fn default() -> Self {
        let slots = (0..1 << SLOT_BITS).map(|_| AtomicU32::new(EMPTY)).collect();
        Self { slots, hasher: RandomState::default() }
    }
}

impl RecentMisses {
    pub(crate) fn insert(&self, instance: &str, action: &Digest) {
        let (slots, tag) = self.locate(instance, action);
        slots.iter().for_each(|slot| slot.store(tag, Ordering::Relaxed));
    }

    /// Removes an action, and returns whether it was there.
    pub(crate) fn take(&self, instance: &str, action: &Digest) -> bool {
        let (slots, tag) = self.locate(instance, action);
        let clear = |slot: &AtomicU32| {
            slot.compare_exchange(tag, EMPTY, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        };
        slots.map(clear).contains(&true)
    }

    fn locate(&self, instance: &str, action: &Digest) -> ([&AtomicU32; 2], u32) {
        let hash = self.hasher.hash_one((instance, action.hash_prefix()));
        let slot = |shift: u32| &self.slots[(hash >> shift) as usize % self.slots.len()];
        ([slot(0), slot(SLOT_BITS)], (hash >> (2 * SLOT_BITS)) as u32 + 1)
    }
}
