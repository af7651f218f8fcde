//! What this node has replicated since it started, and what is left.

use cache::Counter;
use cluster::{PendingRebalancing, RebalancingEstimate, ReplicationProgress};
use std::sync::atomic::{
    AtomicBool, AtomicU64, AtomicUsize,
    Ordering::{AcqRel, Acquire, Release},
};
use tokio::sync::{Notify, watch};

/// A number that goes up and down.
#[derive(Debug, Default)]
pub(super) struct Gauge(AtomicUsize);

impl Gauge {
    pub(super) fn set(&self, value: usize) {
        self.0.store(value, Release);
    }

    pub(super) fn add(&self, count: usize) {
        self.0.fetch_add(count, AcqRel);
    }

    pub(super) fn sub(&self, count: usize) {
        self.0.fetch_sub(count, AcqRel);
    }

    fn get(&self) -> usize {
        self.0.load(Acquire)
    }
}

/// The copies that this node has made, and those that are due.
#[derive(Debug, Default)]
pub struct ReplicationCounters {
    /// Blobs copied.
    pub blobs: Counter,
    /// Their bytes.
    pub blob_bytes: Counter,
    /// Action results sent.
    pub results: Counter,
    /// Copies that a node refused, for example because the blob is too large.
    pub refused: Counter,
    /// Requests for copies that the loop has not counted yet.
    pub(super) requested: Gauge,
    /// Copies of new blobs and results that are not made yet.
    pub(super) queued: Gauge,
    /// Blobs that are still to be checked after nodes have joined or left. They may have one copy.
    pub(super) unchecked: Gauge,
    /// The ID of the newest view, whose placement may not be computed yet.
    pub(super) newest_view: AtomicU64,
    pub(super) estimate: watch::Sender<RebalancingEstimate>,
    pub(super) progress: watch::Sender<ReplicationProgress>,
    /// Whether this node is stopping, and its data is readable without it.
    pub(super) may_stop: watch::Sender<bool>,
    /// Whether the next process must check the store, because copies were left out.
    pub(super) has_skipped_copies: AtomicBool,
    pub(super) rebalancing_request: Notify,
    /// Whether this node has the deletions of the storage nodes that are up.
    pub(super) has_deletions: watch::Sender<bool>,
}

impl ReplicationCounters {
    /// Copies that other nodes may lack.
    #[must_use]
    pub fn uncopied(&self) -> usize {
        // In the order in which a copy passes from one to the other, so that none is overlooked.
        self.requested.get() + self.queued.get() + self.unchecked.get()
    }

    /// How far the current rebalancing is.
    #[must_use]
    pub fn estimate(&self) -> RebalancingEstimate {
        *self.estimate.borrow()
    }

    /// What the other nodes need to know of this one.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<ReplicationProgress> {
        self.progress.subscribe()
    }

    /// Counts a blob that another node has stored.
    pub(super) fn count_blob(&self, bytes: u64) {
        self.blobs.add(1);
        self.blob_bytes.add(bytes);
    }

    /// Whether this node has something to rebalance, or has yet to find that out.
    pub(super) fn is_rebalancing(&self) -> bool {
        let progress = *self.progress.borrow();
        progress.pending.any || progress.view != self.newest_view.load(Acquire)
    }

    /// Notes what is left to rebalance for a view.
    pub(super) fn set_pending(&self, view: u64, pending: PendingRebalancing) {
        self.progress.send_if_modified(|progress| {
            let next = ReplicationProgress { view, pending, ..*progress };
            std::mem::replace(progress, next) != next
        });
    }

    /// Starts rebalancing of all partitions.
    pub(super) fn request_rebalancing(&self) {
        self.rebalancing_request.notify_one();
    }
}
