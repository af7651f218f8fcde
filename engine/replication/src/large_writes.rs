//! Single large blobs that a transfer thread replicates without the replication loop, which is one
//! thread for the whole node.
//!
//! 1. If the client waits for a replica, write the blob as the loop would.
//! 2. Send it to each remaining replica, once.
//! 3. If one of them fails, or the replicas have changed, the loop gets the blob and retries.

use crate::{
    fan_out::{Placed, Route},
    replication_loop::{Request, Write},
    writer::{Copies, Item, Key, Writer},
};
use cache::{
    TierResult,
    transfer_threads::{TransferKey, TransferSlots},
};
use futures_util::future::join_all;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Such writes on each transfer thread. The loop sends further blobs in batches.
pub(super) const SLOTS_PER_THREAD: usize = 8;

/// Starts a write, or returns it for the loop.
pub(super) fn start(
    writer: &Arc<Writer>,
    slots: &TransferSlots,
    requests: &async_channel::Sender<Request>,
    write: Write,
) -> Option<Write> {
    let ((&[item], &[]) | (&[], &[item])) = (&write.now[..], &write.later[..]) else {
        return Some(write);
    };
    // While nodes disagree, a write also goes to a former replica.
    let slot = match item.key {
        Key::Blob(digest) if writer.peers.placement().view().is_agreed => {
            slots.reserve(TransferKey::of([&digest]))
        }
        _ => None,
    };
    let Some(slot) = slot else { return Some(write) };
    let (writer, requests) = (writer.clone(), requests.clone());
    writer.sender.counters.requested.add(1);
    slot.spawn(async move {
        let (route, counters) = (write.route, &writer.sender.counters);
        let reply = (!write.now.is_empty()).then_some(write.reply);
        if !replicate(&writer, item, route, reply).await {
            let reply = oneshot::channel().0;
            Write { now: Vec::new(), later: vec![item], outputs_of: None, route, reply }
                .submit(&requests, counters);
        }
        counters.requested.sub(1);
    });
    None
}

/// Steps 1 and 2. Returns whether nothing is left to do.
async fn replicate(
    writer: &Writer,
    item: Item,
    route: Route,
    reply: Option<oneshot::Sender<TierResult<()>>>,
) -> bool {
    let (placement, generation) = (writer.peers.placement(), writer.generation());
    let copies = match reply {
        // The client may be gone.
        Some(reply) => writer.write(route, &[item], |outcome| drop(reply.send(outcome))).await,
        None => Copies::default(),
    };
    let mut sends = Vec::new();
    for node in placement.other_replicas(item.hash_and_size().0) {
        if !copies.contains(&(node.clone(), item)) && !writer.has_recent_copy(node, item) {
            sends.push(writer.send_single(node, item));
        }
    }
    join_all(sends).await.iter().all(Result::is_ok)
        && generation == writer.generation()
        && writer.peers.placement().has_same_replicas(&placement)
}
