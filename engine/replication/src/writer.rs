//! [`Writer`]: writes blobs and action results of this node to their replicas.

use crate::{
    fan_out::{Node, Peers, Placed, Route},
    placement::Placement,
    reader::ReplicaReader,
    recent_items::RecentItems,
    sender::{Sender, Sent, Urgency},
};
use base::{
    digest::{Digest, HASH_BYTES},
    shared_lock::SharedLock,
    tier::{Tier, TierError, TierResult},
};
use cache::{
    FillProgress,
    cluster::{ResultKey, with_leases},
};
use futures_util::{FutureExt, future::join_all};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::sync::watch;

/// Copies that are remembered in each period.
const KNOWN_COPIES_MAX: usize = 200_000;
/// They are divided by the first byte of their hash, so that the data cores share no lock.
const KNOWN_COPIES_PARTS: usize = 256;
/// A replica keeps a new copy for longer than two of these periods, even if it is nearly full.
const KNOWN_COPIES_PERIOD: Duration = Duration::from_secs(60);
/// Blobs that are replicated while they arrive. Each takes as long as its client.
const ARRIVING_MAX: usize = 64;
/// A write of so many bytes gets this time to finish after its client has stopped waiting for it.
const OVERTAKEN_BYTES_MIN: u64 = 256 << 10;
const OVERTAKEN_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Blob(Digest),
    Result(ResultKey),
}

/// Something to replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Item {
    pub(super) key: Key,
    /// Whether its replicas lease it.
    pub(super) takes_leases: bool,
}

impl Item {
    /// Whether the client waits until another node has the item.
    pub(super) fn is_awaited(&self, route: Route, placement: &Placement) -> bool {
        route == Route::WriteAll || !placement.is_found_here(self.hash_and_size().0)
    }
}

impl Placed for Item {
    fn hash_and_size(&self) -> (&[u8; HASH_BYTES], u64) {
        match &self.key {
            Key::Blob(digest) => digest.hash_and_size(),
            Key::Result(key) => key.hash_and_size(),
        }
    }
}

/// Items, each with a node that has accepted it.
pub(super) type Copies = foldhash::HashSet<(Arc<str>, Item)>;

/// A blob that is replicated while a client uploads it.
struct Arriving {
    progress: watch::Receiver<FillProgress>,
    /// The nodes that still receive it.
    nodes: watch::Receiver<Vec<Arc<str>>>,
}

/// The end of each running [`Writer::send_single`], by node and item.
type SingleSends = HashMap<(Arc<str>, Item), watch::Receiver<()>>;

/// What all replication jobs and the data cores share.
pub(super) struct Writer {
    pub(super) peers: Peers,
    pub(super) sender: Sender,
    /// Recent copies, so that a blob that many results name is not sent for each of them.
    known: Box<[Mutex<RecentItems>]>,
    /// Counts changes of the members. A node that had an item may have restarted without its disk.
    generation: AtomicU64,
    arriving: SharedLock<HashMap<Digest, Arriving>>,
    single_sends: SharedLock<SingleSends>,
}

impl Writer {
    pub(super) fn new(peers: Peers, sender: Sender) -> Arc<Self> {
        let part = || RecentItems::new(KNOWN_COPIES_MAX / KNOWN_COPIES_PARTS, KNOWN_COPIES_PERIOD);
        let known = (0..KNOWN_COPIES_PARTS).map(|_| Mutex::new(part())).collect();
        let (generation, arriving, single_sends) = Default::default();
        Arc::new(Self { peers, sender, known, generation, arriving, single_sends })
    }

    fn known(&self, item: &Item) -> MutexGuard<'_, RecentItems> {
        self.known[usize::from(item.hash_and_size().0[0])].lock()
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    pub(super) fn forget_copies(&self) {
        self.generation.fetch_add(1, SeqCst);
    }

    pub(super) fn has_recent_copy(&self, node: &str, item: Item) -> bool {
        self.known(&item).contains((self.generation(), node, item))
    }

    /// Notes that `node` has accepted items that were sent in this `generation`.
    pub(super) fn record_copies(&self, generation: u64, node: &str, items: Vec<Item>) {
        items.iter().for_each(|item| self.known(item).insert((generation, node, *item)));
        let placement = self.peers.placement();
        let spare = items.into_iter().filter_map(|item| match item.key {
            Key::Blob(digest) if !placement.is_own(digest.hash()) => Some(digest),
            _ => None,
        });
        let spare: Vec<Digest> = spare.collect();
        if !spare.is_empty() {
            self.sender.store.mark_spare(spare);
        }
    }

    /// The blobs that a result names, except those that all their replicas have just received.
    pub(super) async fn outputs_of(&self, result: Option<Item>) -> Vec<Item> {
        let Some(Item { key: Key::Result(key), takes_leases }) = result else { return Vec::new() };
        let (blobs, placement) =
            (self.sender.store.blobs_of_result(key).await, self.peers.placement());
        let items = blobs.into_iter().map(|digest| Item { key: Key::Blob(digest), takes_leases });
        let is_due = |item: &Item| {
            let mut replicas = placement.other_replicas(item.hash_and_size().0);
            replicas.any(|node| !self.has_recent_copy(node, *item))
        };
        items.filter(is_due).collect()
    }

    /// Writes items for a client that waits, and passes the first error to `reply`. Returns the
    /// copies. Only the first `required` items have to exist: a client's result may name blobs that
    /// were never uploaded.
    pub(super) async fn write(
        &self,
        route: Route,
        items: &[Item],
        required: usize,
        reply: impl FnOnce(TierResult<()>),
    ) -> Copies {
        let large_sends = Mutex::new(Vec::new());
        let send = |node: Node, items: Vec<Item>| {
            let bytes: u64 = items.iter().map(|item| item.hash_and_size().1).sum();
            let send = async move {
                let results = self.send(&node, &items).await.into_iter();
                Ok(results
                    .map(|sent| sent.map(|sent| (node.name.clone(), sent)).map_err(refusal_as_full))
                    .collect::<Vec<_>>())
            };
            let send = send.boxed().shared();
            if bytes >= OVERTAKEN_BYTES_MIN {
                large_sends.lock().push(send.clone());
            }
            send
        };
        let (mut copies, mut unreadable) = (Copies::default(), Vec::new());
        let accept = |at: usize, (node, sent): (Arc<str>, Sent)| {
            unreadable.extend((sent == Sent::Unreadable && at < required).then_some(items[at].key));
            copies.insert((node, items[at]));
        };
        let mut outcome: TierResult<()> =
            self.peers.fan_out(route, items, send, accept).await.into_iter().collect();
        if route == Route::WriteAll && outcome.is_ok() && self.is_lost(unreadable).await {
            let why = "this node lost the data before it was replicated";
            outcome = Err(TierError::Inconclusive(why.to_owned()));
        }
        reply(outcome);
        // A write that a hedged one has overtaken goes on. The outbox would start it from zero.
        let large_sends = large_sends.into_inner();
        drop(tokio::time::timeout(OVERTAKEN_WAIT, join_all(large_sends)).await);
        copies
    }

    /// Whether a write fails because of items that this node could not read. Blobs may be on other
    /// nodes.
    async fn is_lost(&self, unreadable: Vec<Key>) -> bool {
        let mut blobs = Vec::new();
        for key in unreadable {
            let Key::Blob(digest) = key else { return true };
            blobs.push(digest);
        }
        if blobs.is_empty() {
            return false;
        }
        let missing = ReplicaReader(self.peers.clone()).find_missing(blobs).await;
        !missing.is_ok_and(|missing| missing.is_empty())
    }

    /// Sends items to a node, and returns one result for each. An error is worth a retry.
    pub(super) async fn send(&self, node: &Node, items: &[Item]) -> Vec<TierResult<Sent>> {
        let generation = self.generation();
        let mut results = vec![Ok(Sent::Unreadable); items.len()];
        for takes_leases in [true, false] {
            let send = self.send_selected(node, items, takes_leases, &mut results);
            with_leases(takes_leases, send).await;
        }
        let copied =
            items.iter().zip(&results).filter(|(_, sent)| matches!(sent, Ok(Sent::Stored)));
        self.record_copies(generation, &node.name, copied.map(|(item, _)| *item).collect());
        results
    }

    /// Sends one item past the node's outbox.
    pub(super) async fn send_single(&self, node: &Arc<str>, item: Item) -> TierResult<Sent> {
        let (key, node) = ((node.clone(), item), self.peers.node(node)?);
        let (_end, ended) = watch::channel(());
        self.single_sends.lock().insert(key.clone(), ended);
        let sent = self.send(&node, &[item]).await.remove(0);
        self.single_sends.lock().remove(&key);
        sent
    }

    /// A result follows its outputs closely, and would otherwise have them sent a second time.
    pub(super) async fn wait_for_single_sends(&self, node: &Arc<str>, items: &[Item]) {
        let ends: Vec<_> = {
            let running = self.single_sends.lock();
            items.iter().filter_map(|item| running.get(&(node.clone(), *item)).cloned()).collect()
        };
        for mut ended in ends {
            // Nothing is ever sent, so this returns when the send has ended.
            let _ = ended.changed().await;
        }
    }

    /// Sends the items with this lease mode: first the blobs, without which a result is not a hit.
    async fn send_selected(
        &self,
        node: &Node,
        items: &[Item],
        takes_leases: bool,
        results: &mut [TierResult<Sent>],
    ) {
        let (mut blobs, mut keys) = ((Vec::new(), Vec::new()), (Vec::new(), Vec::new()));
        for (at, item) in items.iter().enumerate() {
            match item.key {
                _ if item.takes_leases != takes_leases => {}
                Key::Blob(digest) => blobs.extend([(at, digest)]),
                Key::Result(key) => keys.extend([(at, key)]),
            }
        }
        self.wait_for_arriving(&node.name, &blobs.1).await;
        let sent = self.sender.send_blobs(node, Urgency::Foreground, &blobs.1).await;
        // A full node still takes results.
        let mut errors = sent.iter().filter_map(|sent| sent.as_ref().err());
        let failure =
            errors.find(|e| !matches!(e, TierError::Busy { .. } | TierError::Full(_))).cloned();
        blobs.0.into_iter().zip(sent).for_each(|(at, sent)| results[at] = sent);
        let sent = match failure {
            Some(error) => Err(error),
            None => self.sender.send_results(&*node.cache, keys.1).await,
        };
        for (number, at) in keys.0.into_iter().enumerate() {
            results[at] = sent.as_ref().map(|sent| sent[number]).map_err(TierError::clone);
        }
    }

    /// Waits for the last bytes of those blobs that were streamed to a node while they arrived. It
    /// does not wait for an upload that another client has yet to finish.
    async fn wait_for_arriving(&self, node: &Arc<str>, digests: &[Digest]) {
        let ending: Vec<_> = {
            let all = self.arriving.lock();
            let arriving = digests.iter().filter_map(|digest| all.get(digest));
            let ending = arriving.filter(|blob| blob.progress.borrow().outcome.is_some());
            ending.map(|blob| blob.nodes.clone()).collect()
        };
        for mut nodes in ending {
            // An error means that all streams have ended.
            let _ = nodes.wait_for(|nodes| !nodes.contains(node)).await;
        }
    }

    /// Registers a blob that is streamed to `nodes`. The caller removes each node when it is done.
    pub(super) fn start_arriving(
        &self,
        digest: Digest,
        progress: watch::Receiver<FillProgress>,
        nodes: Vec<Arc<str>>,
    ) -> Option<watch::Sender<Vec<Arc<str>>>> {
        let mut arriving = self.arriving.lock();
        (arriving.len() < ARRIVING_MAX && !arriving.contains_key(&digest)).then(|| {
            let (sender, nodes) = watch::channel(nodes);
            arriving.insert(digest, Arriving { progress, nodes });
            sender
        })
    }

    /// Streams a blob to its replicas while it arrives. If that fails, it is sent when complete.
    pub(super) async fn write_arriving(
        &self,
        digest: Digest,
        progress: watch::Receiver<FillProgress>,
    ) {
        let placement = self.peers.placement();
        let names: Vec<_> = placement.other_replicas(digest.hash()).cloned().collect();
        let Some(open) = self.start_arriving(digest, progress.clone(), names.clone()) else {
            return;
        };
        let (open, progress) = (&open, &progress);
        let writes = names.into_iter().map(|name| async move {
            let bytes = self.sender.store.stream_arriving(digest, progress.clone());
            if let Err(error) = self.sender.stream(self.peers.node(&name), digest, bytes).await {
                tracing::debug!(%digest, %error, "a blob was not replicated during its upload");
            }
            open.send_modify(|nodes| nodes.retain(|node| *node != name));
        });
        join_all(writes).await;
        self.arriving.lock().remove(&digest);
    }
}

/// A node without space for results refuses them with the status that also means a lack of
/// permission. Only results fail with `Refused` ([`Sender::send_blobs`]).
fn refusal_as_full(error: TierError) -> TierError {
    match error {
        TierError::Refused(why) => TierError::Full(why),
        error => error,
    }
}
