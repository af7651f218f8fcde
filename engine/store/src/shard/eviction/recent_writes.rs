//! The order of a shard's latest unleased writes.
//!
//! The index has ages in whole seconds, and eviction takes blobs of the same age in the order of
//! their hashes. In a store that turns over within seconds, that could evict a blob before its
//! write is acknowledged. This list breaks the tie: the blobs in it are evicted last.

use crate::shard::{
    eviction::eviction_plan::EvictionPlan,
    index::{blob_entry::BlobEntry, blob_index::BlobIndex},
};
use base::digest::Digest;
use foldhash::HashSet;
use std::{cell::RefCell, cmp::Ordering, collections::VecDeque};

/// Writes that a shard remembers.
const RECENT_WRITES_MAX: usize = 256;

/// The latest writes.
#[derive(Default)]
pub(crate) struct RecentWrites {
    /// Oldest first.
    order: RefCell<VecDeque<Digest>>,
    /// The same digests, because eviction looks up every blob of the shard.
    set: RefCell<HashSet<Digest>>,
}

impl RecentWrites {
    /// Notes that a blob was written just now. A leased blob needs no further protection.
    pub(crate) fn add(&self, entry: &BlobEntry) {
        if entry.lease_left(entry.last_use) > 0 {
            return;
        }
        let (mut order, mut set) = (self.order.borrow_mut(), self.set.borrow_mut());
        let digest = entry.digest();
        if !set.insert(digest) {
            order.retain(|earlier| *earlier != digest);
        }
        order.push_back(digest);
        if order.len() > RECENT_WRITES_MAX
            && let Some(oldest) = order.pop_front()
        {
            set.remove(&oldest);
        }
    }

    pub(crate) fn contains(&self, entry: &BlobEntry) -> bool {
        let set = self.set.borrow();
        !set.is_empty() && set.contains(&entry.digest())
    }

    /// Forgets the blobs that `plan` has to evict to reach its goal. Of those at its cutoff age,
    /// the latest stay, up to `spare_bytes`.
    pub(crate) fn fit_to(&self, plan: &EvictionPlan, spare_bytes: u64, index: &BlobIndex) {
        let (mut writes, mut bytes) = (self.order.borrow_mut(), 0);
        writes.make_contiguous().reverse();
        writes.retain(|digest| {
            let entry = index.get(digest).filter(|entry| !plan.keeps_lease(entry));
            entry.is_some_and(|entry| match plan.compare_with_cutoff(&entry) {
                Ordering::Less => true,
                Ordering::Equal => {
                    bytes += entry.files_and_bytes().1 + entry.record_bytes();
                    bytes <= spare_bytes
                }
                Ordering::Greater => false,
            })
        });
        writes.make_contiguous().reverse();
        self.set.replace(writes.iter().copied().collect());
    }

    /// Forgets the older half of the writes. Returns whether there were any.
    pub(crate) fn forget_older_half(&self) -> bool {
        let mut writes = self.order.borrow_mut();
        let half = writes.len().div_ceil(2);
        writes.drain(..half);
        self.set.replace(writes.iter().copied().collect());
        half > 0
    }
}
