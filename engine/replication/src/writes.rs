//! Replicates what one request of a client has stored.
//!
//! 1. Write the items that the client waits for, to one replica or to all.
//! 2. Add the blobs that a result names.
//! 3. Send a single large blob to each remaining replica, once. It runs on its transfer thread, and
//!    the outboxes have one thread for the whole node.
//! 4. Pass what is left to the outboxes, which batch and retry.

use crate::{
    fan_out::{Placed, Route},
    outboxes::Written,
    placement::Placement,
    writer::{Copies, Item, Key, Writer},
};
use base::tier::{
    TierResult,
    threads::{THREADS_MAX, current_thread},
};
use cache::{
    RequestPool,
    transfer_threads::{Caller, TransferKey},
};
use futures_util::future::join_all;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};

/// Blobs in step 3 on each transfer thread. Without a limit, a slow replica would fill the pool.
const SINGLE_BLOBS_MAX: usize = 8;

/// What one write of a client has stored.
pub(super) struct Write {
    /// The items that the client waits for, and those that it does not.
    pub(super) now: Vec<Item>,
    pub(super) later: Vec<Item>,
    /// A result whose blobs are not among the items.
    pub(super) outputs_of: Option<Item>,
    pub(super) route: Route,
    pub(super) reply: oneshot::Sender<TierResult<()>>,
}

/// Starts the writes of a node.
pub(super) struct Writes {
    writer: Arc<Writer>,
    pub(super) pool: RequestPool,
    outboxes: async_channel::Sender<Written>,
    single_blobs: [Semaphore; THREADS_MAX],
}

impl Writes {
    pub(super) fn new(
        writer: Arc<Writer>,
        pool: RequestPool,
        outboxes: async_channel::Sender<Written>,
    ) -> Arc<Self> {
        let single_blobs = std::array::from_fn(|_| Semaphore::new(SINGLE_BLOBS_MAX));
        Arc::new(Self { writer, pool, outboxes, single_blobs })
    }

    /// If the pool is full, this drops the reply, and rebalancing replicates the items.
    pub(super) fn submit(self: &Arc<Self>, write: Write) {
        let key = match (&write.now[..], &write.later[..]) {
            ([item], []) | ([], [item]) if let Key::Blob(blob) = &item.key => {
                TransferKey::of([blob])
            }
            _ => TransferKey::SMALL,
        };
        let counters = &self.writer.sender.counters;
        counters.requested.add(1);
        // Each item has its own lease mode.
        if self.pool.run(key, Caller::default(), self.clone().replicate(write)).is_err() {
            counters.request_rebalancing();
            counters.requested.sub(1);
        }
    }

    async fn replicate(self: Arc<Self>, write: Write) {
        let Write { mut now, later, mut outputs_of, route, reply } = write;
        let writer = &self.writer;
        let placement = writer.peers.placement();
        let generation = writer.generation();
        let mut copies = Copies::default();
        if !now.is_empty() {
            let required = now.len();
            now.extend(writer.outputs_of(outputs_of.take_if(|_| route == Route::WriteAll)).await);
            // The client may be gone.
            copies = writer.write(route, &now, required, |outcome| drop(reply.send(outcome))).await;
        }
        let items = [writer.outputs_of(outputs_of).await, now, later].concat();
        if let [item] = items[..]
            && self.send_single(item, &placement, &copies).await
            && generation == writer.generation()
            && writer.peers.placement().has_same_replicas(&placement)
        {
            return writer.sender.counters.requested.sub(1);
        }
        // An error means that the node stops.
        drop(self.outboxes.send(Written { generation, items, copies }).await);
    }

    /// Step 3. Returns whether all replicas have the item.
    async fn send_single(&self, item: Item, placement: &Placement, copies: &Copies) -> bool {
        // While nodes disagree, a write also goes to a former replica.
        let thread = current_thread().filter(|_| placement.view().is_agreed);
        let permit = thread.and_then(|thread| self.single_blobs[thread].try_acquire().ok());
        let Some(_permit) = permit else { return false };
        let mut sends = Vec::new();
        for node in placement.other_replicas(item.hash_and_size().0) {
            if !copies.contains(&(node.clone(), item)) && !self.writer.has_recent_copy(node, item) {
                sends.push(self.writer.send_single(node, item));
            }
        }
        join_all(sends).await.iter().all(Result::is_ok)
    }
}
