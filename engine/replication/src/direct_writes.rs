//! Small blobs that a data core replicates itself, while it has their bytes in memory.
//!
//! 1. The core sends each blob to all its replicas, once.
//! 2. The client gets its response as soon as enough of them have the blobs.
//! 3. When all requests have ended, the blobs that a replica still lacks become a [`Write`], with
//!    the client if it still waits. That retries, and uses fallback nodes.

use crate::{
    CHECKED_BYTES_MIN,
    direct_queries::DirectQueries,
    fan_out::{Placed, Route},
    placement::Placement,
    writer::{Item, Key, Writer},
    writes::Write,
};
use base::{
    digest::Digest,
    limits::RECEIVE_BUFFER_BYTES,
    tier::{TierResult, batches::split_into_batches},
};
use bytes::Bytes;
use cache::cluster::{BlobCopies, NodeQuery};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Memory that the writes of one core hold. Further writes go to the tier thread.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// What a write counts in addition to its blobs, which keep their receive buffer in use.
const WRITE_OVERHEAD_BYTES: u64 = RECEIVE_BUFFER_BYTES as u64;
/// The same for each blob.
const BLOB_OVERHEAD_BYTES: u64 = 256;
/// Bytes for one request to a node.
const REQUEST_BYTES_MAX: u64 = 512 << 10;

/// Starts the writes of one core.
pub(super) struct DirectWrites {
    writer: Arc<Writer>,
    submit: Box<dyn Fn(Write) + Send + Sync>,
    route: Route,
    memory: Arc<Semaphore>,
}

/// The small blobs of one client request. Each request to a replica has a reference; step 3 follows
/// when the last one is dropped.
struct DirectWrite {
    core: Arc<DirectWrites>,
    placement: Arc<Placement>,
    /// [`Writer::generation`] at the start.
    generation: u64,
    state: Mutex<WriteState>,
    _memory: OwnedSemaphorePermit,
}

struct WriteState {
    blobs: Vec<BlobProgress>,
    /// The sum of [`BlobProgress::awaited`].
    awaited: usize,
    /// `None` once the client has its response.
    reply: Option<oneshot::Sender<TierResult<()>>>,
}

struct BlobProgress {
    item: Item,
    /// Replicas that lack the blob, and how many of them the client waits for.
    missing: usize,
    awaited: usize,
}

/// Whether a core sends this blob itself. For a larger one a presence query comes first.
pub(super) const fn is_small(digest: &Digest) -> bool {
    digest.size() < CHECKED_BYTES_MIN
}

const fn counted_bytes(digest: &Digest) -> u64 {
    digest.size() + BLOB_OVERHEAD_BYTES
}

impl DirectWrites {
    pub(super) fn new(
        writer: Arc<Writer>,
        submit: impl Fn(Write) + Send + Sync + 'static,
        route: Route,
    ) -> Arc<Self> {
        let memory = Arc::new(Semaphore::new(MEMORY_BYTES_MAX));
        Arc::new(Self { writer, submit: Box::new(submit), route, memory })
    }

    /// Sends the small ones of `blobs`, and returns the client's response. `None` leaves them to
    /// the tier thread.
    pub(super) fn start(
        self: &Arc<Self>,
        queries: &DirectQueries,
        blobs: &[(Digest, Bytes)],
    ) -> Option<oneshot::Receiver<TierResult<()>>> {
        // While nodes disagree, a write also goes to a former replica.
        let placement = Some(queries.placement()).filter(|placement| placement.view().is_agreed)?;
        // Large blobs count, because they may share a buffer with the small ones.
        let bytes: u64 = blobs.iter().map(|(digest, _)| counted_bytes(digest)).sum();
        let blobs: Vec<_> = blobs.iter().filter(|(digest, _)| is_small(digest)).collect();
        let function = blobs.first()?.0.function();
        if blobs.iter().any(|(digest, _)| digest.function() != function) {
            return None;
        }
        let permits = u32::try_from(WRITE_OVERHEAD_BYTES + bytes).ok()?;
        let memory = self.memory.clone().try_acquire_many_owned(permits).ok()?;
        let items = blobs.iter().map(|(digest, _)| Item {
            key: Key::Blob(*digest),
            takes_leases: queries.takes_leases,
        });
        let mut by_node = Vec::new();
        let (progress, generation) = self.plan(&placement, items, &mut by_node);
        let (reply, response) = oneshot::channel();
        let awaited = progress.iter().map(|blob| blob.awaited).sum();
        let mut state = WriteState { blobs: progress, awaited, reply: Some(reply) };
        state.reply_if_done();
        self.writer.sender.counters.requested.add(1);
        let (core, state) = (self.clone(), Mutex::new(state));
        let write = Arc::new(DirectWrite { core, placement, generation, state, _memory: memory });
        for (node, positions) in by_node {
            let size = |at: &usize| counted_bytes(&blobs[*at].0);
            for positions in split_into_batches(positions, size, REQUEST_BYTES_MAX) {
                let blobs = positions.iter().map(|&at| blobs[at].clone()).collect();
                let (write, replica) = (write.clone(), node.clone());
                let on_response = Box::new(move |stored: &[bool]| {
                    write.record_response(&replica, &positions, stored);
                });
                queries.enqueue(&node, NodeQuery::Write(BlobCopies { blobs, on_response }));
            }
        }
        Some(response)
    }

    /// Adds the position of each item to the nodes that need it. Also returns the generation.
    fn plan(
        &self,
        placement: &Placement,
        items: impl Iterator<Item = Item>,
        by_node: &mut Vec<(Arc<str>, Vec<usize>)>,
    ) -> (Vec<BlobProgress>, u64) {
        let (is_sync, writer) = (self.route == Route::WriteAll, &self.writer);
        let generation = writer.generation();
        let plan_one = |(at, item): (usize, Item)| {
            let (hash, mut missing) = (item.hash_and_size().0, 0);
            let is_awaited = item.is_awaited(self.route, placement);
            let replicas = placement.other_replicas(hash);
            for node in replicas.filter(|node| is_awaited || !writer.has_recent_copy(node, item)) {
                missing += 1;
                match by_node.iter_mut().find(|(name, _)| Arc::ptr_eq(name, node)) {
                    Some((_, positions)) => positions.push(at),
                    None => by_node.push((node.clone(), vec![at])),
                }
            }
            let awaited = if is_sync { missing } else { missing.min(is_awaited.into()) };
            BlobProgress { item, missing, awaited }
        };
        (items.enumerate().map(plan_one).collect(), generation)
    }
}

impl WriteState {
    fn reply_if_done(&mut self) {
        if let Some(reply) = self.reply.take_if(|_| self.awaited == 0) {
            // The client may be gone.
            drop(reply.send(Ok(())));
        }
    }
}

impl DirectWrite {
    /// `stored` says for each of `positions` whether `node` has the blob now.
    fn record_response(&self, node: &str, positions: &[usize], stored: &[bool]) {
        let state = &mut *self.state.lock();
        let mut copied = Vec::with_capacity(positions.len());
        for (&at, _) in positions.iter().zip(stored).filter(|(_, is_stored)| **is_stored) {
            let blob = &mut state.blobs[at];
            let awaited = blob.awaited.min(1);
            (blob.missing, blob.awaited) = (blob.missing - 1, blob.awaited - awaited);
            state.awaited -= awaited;
            copied.push(blob.item);
        }
        let writer = &self.core.writer;
        copied.iter().for_each(|item| writer.sender.counters.count_blob(item.hash_and_size().1));
        writer.record_copies(self.generation, node, copied);
        state.reply_if_done();
    }
}

impl Drop for DirectWrite {
    fn drop(&mut self) {
        let DirectWrites { writer, submit, route, .. } = &*self.core;
        let state = self.state.get_mut();
        // Otherwise a blob may have a new replica, or one may have restarted without its disk.
        let is_current = writer.peers.placement.borrow().has_same_replicas(&self.placement);
        let (mut now, mut later) = (Vec::new(), Vec::new());
        for blob in state.blobs.iter().filter(|blob| blob.missing > 0 || !is_current) {
            if blob.awaited > 0 { &mut now } else { &mut later }.push(blob.item);
        }
        if !now.is_empty() || !later.is_empty() {
            let reply = state.reply.take().unwrap_or_else(|| oneshot::channel().0);
            submit(Write { now, later, outputs_of: None, route: *route, reply });
        }
        writer.sender.counters.requested.sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Peers,
        placement::tests::{members, small_placement},
        sender::Sender,
    };
    use cache::cluster::{ClusterNodes, DirectQuery, NodeCache, NodeQueries};
    use cluster::StorageView;
    use tokio::sync::watch;

    struct NoNodes;

    impl ClusterNodes for NoNodes {
        fn find(&self, _: &str) -> Option<Arc<dyn NodeCache>> {
            None
        }
    }

    /// A core of "a" in a cluster of three, and what it sends.
    struct Core {
        writes: Arc<DirectWrites>,
        queries: DirectQueries,
        sent: NodeQueries,
        inbox: async_channel::Receiver<Write>,
        placement: watch::Sender<Arc<Placement>>,
    }

    impl Core {
        fn new(route: Route) -> Self {
            let placement = small_placement("a", members(&["a", "b", "c"]));
            let placement = watch::Sender::new(Arc::new(placement));
            let (store, counters) = (cache::Cache::stopped().replica(), Arc::default());
            let sender = Sender { store, counters, checked_bytes_min: 0, pace: None };
            let writer = Writer::new(Peers::new(placement.subscribe(), Arc::new(NoNodes)), sender);
            let (requests, inbox) = async_channel::unbounded();
            let (queries, sent) = DirectQueries::new(placement.subscribe(), false);
            let counters = writer.sender.counters.clone();
            let submit = move |write| {
                counters.requested.add(1);
                requests.try_send(write).unwrap();
            };
            let writes = DirectWrites::new(writer, submit, route);
            Self { writes, queries, sent, inbox, placement }
        }

        /// A blob with these other replicas.
        fn blob_of(&self, replicas: &[&str]) -> [(Digest, Bytes); 1] {
            let placement = self.queries.placement();
            let mut blobs = (0..=u8::MAX).map(|byte| (Digest::of(&[byte]), vec![byte].into()));
            let blob = blobs.find(|(digest, _)| {
                placement.other_replicas(digest.hash()).map(|node| &**node).eq(replicas.to_vec())
            });
            [blob.unwrap()]
        }

        /// Ends the next request: the blob is stored, it is refused, or there is no response.
        fn respond(&self, is_stored: Option<bool>) {
            let DirectQuery { query, .. } = self.sent.try_recv().unwrap();
            if let (NodeQuery::Write(copies), Some(is_stored)) = (query, is_stored) {
                (copies.on_response)(&[is_stored]);
            }
        }

        /// The items that the loop gets, with and without a waiting client.
        fn left_to_loop(&self) -> (usize, usize) {
            match self.inbox.try_recv() {
                Ok(write) => (write.now.len(), write.later.len()),
                _ => (0, 0),
            }
        }

        fn change_view(&self, change: impl FnOnce(&mut StorageView)) {
            let placement = self.queries.placement();
            let mut view = StorageView::clone(placement.view());
            change(&mut view);
            self.placement.send_replace(Arc::new(placement.for_view(Arc::new(view))));
        }
    }

    #[test]
    fn the_client_waits_for_enough_replicas_and_the_loop_gets_the_rest() {
        use Route::{WriteAll, WriteOne};
        let (yes, no) = (Some(true), Some(false));
        // The last columns: after how many responses the client has its own, and what is left.
        for (route, replicas, responses, replied_after, left) in [
            (WriteOne, &["b"][..], &[yes][..], Some(0), (0, 0)),
            (WriteOne, &["b"], &[None], Some(0), (0, 1)),
            (WriteOne, &["b", "c"], &[yes, yes], Some(1), (0, 0)),
            (WriteOne, &["b", "c"], &[yes, no], Some(1), (0, 1)),
            (WriteOne, &["b", "c"], &[None, yes], Some(2), (0, 1)),
            (WriteOne, &["b", "c"], &[no, None], None, (1, 0)),
            (WriteAll, &["b"], &[yes], Some(1), (0, 0)),
            (WriteAll, &["b", "c"], &[yes, yes], Some(2), (0, 0)),
            (WriteAll, &["b", "c"], &[yes, no], None, (1, 0)),
        ] {
            let (core, case) = (Core::new(route), format!("{replicas:?} {responses:?}"));
            let counters = &core.writes.writer.sender.counters;
            let mut response = core.writes.start(&core.queries, &core.blob_of(replicas)).unwrap();
            let mut has_response = vec![response.try_recv().is_ok()];
            for is_stored in responses {
                assert_eq!(counters.uncopied(), 1, "{case}");
                core.respond(*is_stored);
                has_response.push(response.try_recv().is_ok());
            }
            assert_eq!(has_response.iter().position(|has| *has), replied_after, "{case}");
            assert_eq!(counters.uncopied(), left.0 + left.1, "{case}");
            let copies = responses.iter().filter(|response| **response == yes).count();
            assert_eq!(
                (counters.blobs.get(), core.left_to_loop()),
                (copies as u64, left),
                "{case}"
            );
        }
    }

    #[test]
    fn a_blob_is_sent_again_only_if_the_members_have_changed() {
        let core = Core::new(Route::WriteOne);
        let blob = core.blob_of(&["b"]);
        core.writes.start(&core.queries, &blob).unwrap();
        core.respond(Some(true));
        core.writes.start(&core.queries, &blob).unwrap();
        assert!(core.sent.is_empty() && core.inbox.is_empty());

        core.writes.start(&core.queries, &core.blob_of(&["c"])).unwrap();
        core.change_view(|view| view.id += 1);
        core.respond(Some(true));
        assert_eq!(core.left_to_loop(), (0, 1));
        core.change_view(|view| view.is_agreed = false);
        assert!(core.writes.start(&core.queries, &blob).is_none());
    }

    #[test]
    fn writes_hold_limited_memory() {
        let core = Core::new(Route::WriteOne);
        let blob = core.blob_of(&["b"]);
        let start = || core.writes.start(&core.queries, &blob);
        let started = std::iter::from_fn(start).take(10_000).count();
        assert!((200..=MEMORY_BYTES_MAX / WRITE_OVERHEAD_BYTES as usize).contains(&started));
        core.respond(None);
        assert!(start().is_some());
    }
}
