//! The shards of one core, one on each disk in service.
//!
//! A blob can be on any disk, so a lookup asks each index (`reads.rs`), and a new blob goes where
//! there is room (`placement.rs`). All versions of an action result are on one disk (`results.rs`).

pub(crate) mod commands;
mod drain;
mod placement;
mod reads;
pub(crate) mod results;
mod writes;

pub(crate) use crate::shard_set::placement::CONGESTED_AFTER;

use crate::{
    blob::Result,
    disks::OpenDisk,
    shard::{CoreShared, Shard, ShardCounts},
    shard_set::{
        placement::{DiskLoad, Placement},
        results::ResultRouting,
    },
};
use base::{blob_error::BlobError, digest::Digest};
use runtime::{Env, device::retired_error};
use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    rc::Rc,
    sync::Arc,
};

/// The shards of one core.
pub(crate) struct ShardSet {
    env: Rc<Env>,
    pub(crate) core: CoreShared,
    core_number: usize,
    disks: RefCell<Rc<[Rc<DiskShard>]>>,
    results: ResultRouting,
    placement: Placement,
    /// The counters of shards that have left service.
    closed_counts: Cell<ShardCounts>,
    /// Requests that may wait for one disk that does not respond.
    requests_max: usize,
}

/// The shard on one disk.
pub(crate) struct DiskShard {
    disk: Arc<OpenDisk>,
    pub(crate) shard: Rc<Shard>,
    requests: Cell<usize>,
    load: DiskLoad,
}

/// The disks that a request has tried.
#[derive(Clone, Copy, Default)]
struct TriedDisks(u64);

impl TriedDisks {
    fn add(&mut self, disk: &DiskShard) {
        self.0 |= 1 << disk.disk.number;
    }

    fn contains(self, disk: &DiskShard) -> bool {
        self.0 & (1 << disk.disk.number) != 0
    }
}

/// Adds one to a counter until it is dropped.
struct Counted<'a>(&'a Cell<usize>);

impl<'a> Counted<'a> {
    fn new(counter: &'a Cell<usize>) -> Self {
        counter.set(counter.get() + 1);
        Self(counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl ShardSet {
    pub(crate) fn disks(&self) -> Rc<[Rc<DiskShard>]> {
        self.disks.borrow().clone()
    }

    /// The disk that has a blob, if possible one that responds and is not being drained. The only
    /// disk is returned without a lookup.
    fn holder(&self, digest: &Digest, tried: TriedDisks) -> Option<Rc<DiskShard>> {
        let (disks, mut fallback) = (self.disks.borrow(), None);
        for disk in disks.iter().filter(|disk| !tried.contains(disk)) {
            if disks.len() == 1 || disk.shard.has_blob(digest) {
                if disk.disk.is_preferred() {
                    return Some(disk.clone());
                }
                fallback = fallback.or(Some(disk));
            }
        }
        fallback.cloned()
    }

    /// Runs an operation of a shard until it ends or its disk leaves service.
    async fn run_on<T>(
        &self,
        disk: &DiskShard,
        operation: Pin<&mut impl Future<Output = Result<T>>>,
    ) -> Result<T> {
        // Refusing only helps the requests for other disks, and is not worth it for a short pause.
        if disk.requests.get() >= self.requests_max
            && disk.disk.device.is_slow()
            && self.has_responsive_disk()
        {
            return Err(BlobError::Overloaded);
        }
        let _request = Counted::new(&disk.requests);
        let retired = async {
            self.env.disk.retirement(&disk.disk.device).await;
            self.remove_retired();
            Err(retired_error().into())
        };
        futures_lite::future::or(retired, operation).await
    }

    pub(crate) fn has_several_disks(&self) -> bool {
        self.disks.borrow().len() > 1
    }

    fn has_responsive_disk(&self) -> bool {
        self.disks.borrow().iter().any(|disk| !disk.is_stuck())
    }

    /// Requests that wait for a disk that does not respond. They must not keep out the others.
    pub(crate) fn stuck_requests(&self) -> usize {
        let disks = self.disks.borrow();
        let stuck = disks.iter().filter(|disk| disk.is_stuck());
        stuck.map(|disk| disk.requests.get().min(self.requests_max)).sum()
    }

    /// What all shards store.
    pub(crate) fn counts(&self) -> ShardCounts {
        let disks = self.disks.borrow();
        disks.iter().fold(self.closed_counts.get(), |sum, disk| sum.plus(disk.shard.counts()))
    }
}
