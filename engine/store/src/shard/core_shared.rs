//! What the shards of one core share, one on each disk.

use crate::{
    blob::hash_queue::{HashQueue, QueuedHasher},
    shard::{LostBlobCounter, Shard, StoreUser},
};
use base::digest::Digest;
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    pin::pin,
    rc::{Rc, Weak},
};

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct CoreShared {
    /// Who sent the request that is being polled.
    pub(super) user: Rc<Cell<StoreUser>>,
    pub(crate) hash_queue: Rc<HashQueue>,
    pub(crate) lost_blobs: LostBlobCounter,
    shards: Rc<RefCell<Vec<Weak<Shard>>>>,
}

impl CoreShared {
    pub(crate) fn new(lost_blobs: LostBlobCounter) -> Self {
        let (user, hash_queue, shards) = Default::default();
        Self { user, hash_queue, lost_blobs, shards }
    }

    pub(super) fn add_shard(&self, shard: &Rc<Shard>) {
        self.shards.borrow_mut().push(Rc::downgrade(shard));
    }

    pub(super) fn remove_shard(&self, shard: &Rc<Shard>) {
        self.shards.borrow_mut().retain(|other| other.as_ptr() != Rc::as_ptr(shard));
    }

    /// The sum of an amount over the core's shards.
    pub(super) fn sum(&self, amount: impl Fn(&Shard) -> u64) -> u64 {
        self.shards.borrow().iter().filter_map(Weak::upgrade).map(|shard| amount(&shard)).sum()
    }

    /// Runs `future` for a user: the quota of its instance pays for what the future stores.
    pub(crate) async fn with_user<T>(&self, user: StoreUser, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| self.as_user(user, || future.as_mut().poll(cx))).await
    }

    /// The same for work that does not wait.
    pub(crate) fn as_user<T>(&self, user: StoreUser, work: impl FnOnce() -> T) -> T {
        let before = self.user.replace(user);
        let done = work();
        self.user.set(before);
        done
    }

    /// Queues the blobs of a batch for hashing. Call it before the future of an earlier batch is
    /// polled: then both are hashed together.
    pub(crate) fn queue_hashes(&self, blobs: &[(Digest, Bytes)]) -> Vec<QueuedHasher> {
        let queue = |(digest, bytes): &(Digest, Bytes)| {
            self.hash_queue.add_blob(digest.function(), bytes.clone())
        };
        blobs.iter().map(queue).collect()
    }
}

/// The part of `limit` for a shard that has `own` of the `total` of its core.
pub(super) fn share_of(limit: u64, own: u64, total: u64) -> u64 {
    let share = (u128::from(limit) * u128::from(own)).checked_div(total.into());
    share.and_then(|share| share.try_into().ok()).unwrap_or(limit)
}
