//! A lock-free set of the hashes that were seen recently. It is a set-associative cache of fixed
//! size, so it may forget a hash early.

use base::{clock::Clock, digest::HASH_BYTES};
use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Entries in a bucket. A new one replaces the oldest.
const BUCKET_LEN: usize = 8;
/// Buckets, for a quarter of a million entries of 8 bytes.
const BUCKETS: usize = 1 << 15;
/// The bits of an entry that hold its time in seconds. The others identify the hash.
const TIME_BITS: u64 = (1 << 26) - 1;

pub(crate) struct RecentSet {
    hasher: RandomState,
    clock: Clock,
    seconds: u32,
    /// Allocated by the first insertion.
    entries: OnceLock<Vec<AtomicU64>>,
}

impl RecentSet {
    /// A set that forgets a hash `seconds` after its last insertion.
    pub(crate) fn new(clock: Clock, seconds: u32) -> Self {
        Self { hasher: RandomState::new(), clock, seconds, entries: OnceLock::new() }
    }

    pub(crate) fn contains(&self, hash: &[u8; HASH_BYTES]) -> bool {
        let (key, now) = (self.hasher.hash_one(hash), self.clock.seconds());
        self.entries.get().is_some_and(|entries| {
            let mut bucket = bucket(entries, key).iter().map(|entry| entry.load(Relaxed));
            bucket.any(|entry| has_key(entry, key) && age(entry, now) < self.seconds.into())
        })
    }

    pub(crate) fn insert(&self, hash: &[u8; HASH_BYTES]) {
        let (key, now) = (self.hasher.hash_one(hash), self.clock.seconds());
        let empty = || (0..BUCKETS * BUCKET_LEN).map(|_| AtomicU64::new(0)).collect();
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
    &entries[key as usize % BUCKETS * BUCKET_LEN..][..BUCKET_LEN]
}

const fn has_key(entry: u64, key: u64) -> bool {
    entry & !TIME_BITS == key & !TIME_BITS
}

const fn age(entry: u64, now: u32) -> u64 {
    if entry == 0 { u64::MAX } else { (now as u64).wrapping_sub(entry) & TIME_BITS }
}
