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
const IN_BUILD: u32 = 1 << 31;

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
    /// `in_build`: whether the miss was counted for a build.
    pub(crate) fn insert(&self, instance: &str, action: &Digest, in_build: bool) {
        let (slots, tag) = self.locate(instance, action);
        let tag = if in_build { tag | IN_BUILD } else { tag };
        slots.iter().for_each(|slot| slot.store(tag, Ordering::Relaxed));
    }

    /// Removes an action. If it was there, returns whether it was counted for a build.
    pub(crate) fn take(&self, instance: &str, action: &Digest) -> Option<bool> {
        let (slots, tag) = self.locate(instance, action);
        let clear = |slot: &AtomicU32| {
            let cleared = |found: u32| (found & !IN_BUILD == tag).then_some(EMPTY);
            slot.try_update(Ordering::Relaxed, Ordering::Relaxed, cleared).ok()
        };
        slots.map(clear).into_iter().flatten().map(|found| found & IN_BUILD != 0).max()
    }

    fn locate(&self, instance: &str, action: &Digest) -> ([&AtomicU32; 2], u32) {
        let hash = self.hasher.hash_one((instance, action.hash_prefix()));
        let slot = |shift: u32| &self.slots[(hash >> shift) as usize % self.slots.len()];
        ([slot(0), slot(SLOT_BITS)], (hash >> (2 * SLOT_BITS)) as u32 + 1)
    }
}
