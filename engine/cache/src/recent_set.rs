//! A lock-free set of the items that were seen recently. It is a set-associative cache of fixed
//! size, so it may forget an item early.

use base::{clock::Clock, digest::HASH_BYTES};
use foldhash::quality::RandomState;
use std::{
    hash::{BuildHasher, Hash},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Entries in a bucket. A new one replaces the oldest.
const BUCKET_LEN: usize = 8;
/// Buckets, for a quarter of a million entries of 8 bytes.
const BUCKETS: usize = 1 << 15;
/// The bits of an entry that hold its time in seconds. The others identify the item.
const TIME_BITS: u64 = (1 << 26) - 1;

pub(crate) struct RecentSet {
    hasher: RandomState,
    clock: Clock,
    seconds: u32,
    buckets: usize,
    /// Allocated by the first insertion.
    entries: OnceLock<Vec<AtomicU64>>,
}

impl RecentSet {
    /// A set that forgets a hash `seconds` after its last insertion.
    pub(crate) fn new(clock: Clock, seconds: u32) -> Self {
        let hasher = RandomState::default();
        Self { hasher, clock, seconds, buckets: BUCKETS, entries: OnceLock::new() }
    }

    /// A set of half a million entries, for [`Self::has_seen`].
    pub(crate) fn large(clock: Clock) -> Self {
        Self { buckets: 2 * BUCKETS, ..Self::new(clock, 0) }
    }

    /// The same for a simulation, which starts many nodes.
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn small(clock: Clock) -> Self {
        Self { buckets: 1 << 9, ..Self::new(clock, 0) }
    }

    pub(crate) fn contains(&self, hash: &[u8; HASH_BYTES]) -> bool {
        self.has_seen(hash, self.seconds)
    }

    /// Whether the item was inserted less than `seconds` ago.
    pub(crate) fn has_seen(&self, item: impl Hash, seconds: u32) -> bool {
        self.entries.get().is_some_and(|entries| {
            let key = self.hasher.hash_one(item);
            let mut bucket = bucket(entries, key).iter().map(|entry| entry.load(Relaxed));
            let entry = bucket.find(|entry| has_key(*entry, key));
            entry.is_some_and(|entry| age(entry, self.clock.seconds()) < seconds.into())
        })
    }

    pub(crate) fn insert(&self, item: impl Hash) {
        let (key, now) = (self.hasher.hash_one(item), self.clock.seconds());
        let empty = || (0..self.buckets * BUCKET_LEN).map(|_| AtomicU64::new(0)).collect();
        let bucket = bucket(self.entries.get_or_init(empty), key);
        let own = bucket.iter().find(|entry| has_key(entry.load(Relaxed), key));
        let oldest = || bucket.iter().max_by_key(|entry| age(entry.load(Relaxed), now));
        if let Some(entry) = own.or_else(oldest) {
            entry.store(key & !TIME_BITS | u64::from(now) & TIME_BITS, Relaxed);
        }
    }
}

/// The bucket is chosen by the bits of the key that an entry does not store.
fn bucket(entries: &[AtomicU64], key: u64) -> &[AtomicU64] {
    &entries[(key as usize).wrapping_mul(BUCKET_LEN) & (entries.len() - 1)..][..BUCKET_LEN]
}

const fn has_key(entry: u64, key: u64) -> bool {
    entry & !TIME_BITS == key & !TIME_BITS
}

const fn age(entry: u64, now: u32) -> u64 {
    if entry == 0 { u64::MAX } else { (now as u64).wrapping_sub(entry) & TIME_BITS }
}
