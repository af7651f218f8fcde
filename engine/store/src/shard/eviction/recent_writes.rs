//! The order of a shard's latest unleased writes.
//!
//! The index has ages in whole seconds, and eviction takes blobs of the same age in the order of
//! their hashes. In a store that turns over within seconds, that could evict a blob before its
//! write is acknowledged. This list breaks the tie: the blobs in it are evicted last.

use crate::shard::{
    eviction::eviction_plan::EvictionPlan,
    index::blob_index::{BlobEntry, BlobIndex},
};
use base::digest::Digest;
use std::{cell::RefCell, cmp::Ordering, collections::VecDeque};

/// Writes that a shard remembers. Eviction searches the list for each recently used blob.
const RECENT_WRITES_MAX: usize = 256;

/// The latest writes, oldest first.
#[derive(Default)]
pub(crate) struct RecentWrites(RefCell<VecDeque<Write>>);

struct Write {
    digest: Digest,
    /// Seconds of the core's clock.
    time: u32,
}

impl RecentWrites {
    /// Notes that a blob was written just now. A leased blob needs no further protection.
    pub(crate) fn add(&self, entry: &BlobEntry) {
        let write = Write { digest: entry.digest(), time: entry.last_use };
        if entry.lease_left(write.time) > 0 {
            return;
        }
        let mut writes = self.0.borrow_mut();
        writes.pop_back_if(|last| last.digest == write.digest);
        if writes.len() == RECENT_WRITES_MAX {
            writes.pop_front();
        }
        writes.push_back(write);
    }

    pub(crate) fn contains(&self, entry: &BlobEntry) -> bool {
        let (writes, digest) = (self.0.borrow(), entry.digest());
        writes.front().is_some_and(|oldest| oldest.time <= entry.last_use)
            && writes.iter().any(|write| write.digest == digest)
    }

    /// Forgets the blobs that `plan` has to evict to reach its goal. Of those at its cutoff age,
    /// the latest stay, up to `spare_bytes`.
    pub(crate) fn fit_to(&self, plan: &EvictionPlan, spare_bytes: u64, index: &BlobIndex) {
        let (mut writes, mut bytes) = (self.0.borrow_mut(), 0);
        writes.make_contiguous().reverse();
        writes.retain(|write| {
            let entry = index.get(&write.digest).filter(|entry| !plan.keeps_lease(entry));
            entry.is_some_and(|entry| match plan.compare_with_cutoff(entry) {
                Ordering::Less => true,
                Ordering::Equal => {
                    bytes += entry.files_and_bytes().1 + entry.record_bytes();
                    bytes <= spare_bytes
                }
                Ordering::Greater => false,
            })
        });
        writes.make_contiguous().reverse();
    }

    /// Forgets the older half of the writes. Returns whether there were any.
    pub(crate) fn forget_older_half(&self) -> bool {
        let mut writes = self.0.borrow_mut();
        let half = writes.len().div_ceil(2);
        writes.drain(..half);
        half > 0
    }
}
