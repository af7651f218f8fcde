//! [`ClusterCache`]: the caches of all nodes of a cluster as one.
//!
//! Every blob and action result has replicas, chosen by its hash (`placement/`). A node
//! replicates what it stores (`direct_writes.rs`, `writes.rs`, `outboxes.rs`), and
//! queries the replicas for what it lacks (`reader.rs`, `result_lookups.rs`, `direct_queries.rs`).
//! A full node forwards writes (`forwarding.rs`). When nodes join or leave, each sends its data to
//! the new replicas (`rebalancing.rs`).
//!
//! A write is acknowledged when one replica has it, or all with `cluster.write: sync`. Of two
//! results for one action the newer one wins. Deletions go to all nodes (`deletions.rs`).
//!
//! Invariant: a node serves another one from its own store, and queries no third node for it.

mod counters;
mod deletions;
mod direct_queries;
mod direct_writes;
mod due;
mod fan_out;
mod forwarding;
mod lanes;
mod members;
mod outboxes;
mod pace;
mod placement;
mod reader;
mod rebalancing;
mod recent_items;
mod renewal;
mod result_lookups;
mod sender;
#[cfg(test)]
mod simulation;
mod sources;
mod writer;
mod writes;

pub use self::{
    counters::ReplicationCounters,
    fan_out::Peers,
    members::follow_members,
    pace::CopyRate,
    placement::{Placement, PlacementConfig},
    reader::ReplicaReader,
};

use self::{
    direct_queries::DirectQueries,
    direct_writes::{DirectWrites, is_small},
    fan_out::{Node, Route},
    outboxes::Outboxes,
    rebalancing::Rebalancing,
    result_lookups::ResultQuery,
    sender::Sender,
    sources::SourceTracker,
    writer::{Item, Key, Writer},
    writes::{Write, Writes},
};
use async_trait::async_trait;
use base::{
    blob_error::BlobError,
    clock::Clock,
    digest::Digest,
    settings::cluster::CopyMode,
    tier::{TierError, TierResult},
    trace,
};
use bytes::Bytes;
use cache::{
    Batcher, BlobUpload, CombinedQueries, RequestPool, Result, TierHandle,
    cluster::{
        ClusterLeases, DirectCalls, LocalReplica, NodeQueries, Replicas, ReplicationStatus,
        ResultKey, Role, ShareError, SourceQuery, WaitFor,
    },
    transfer_threads::{Caller, TransferKey},
};
use futures_util::{StreamExt, future::join5};
use std::{
    sync::{Arc, atomic::Ordering::Acquire},
    time::Duration,
};
use tokio::sync::{Semaphore, oneshot, watch};

/// Concurrent writes on each thread, and concurrent lookups.
const REQUESTS_MAX: usize = 1024;
/// How often a draining node checks whether replication has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Smaller blobs of clients are sent to a replica without a presence query.
const CHECKED_BYTES_MIN: u64 = 16 << 10;
/// Smaller blobs are replicated when they are complete, which takes about as long.
const ARRIVING_BYTES_MIN: u64 = 2 << 20;
/// Large blobs that are forwarded concurrently. Each takes as long as its client.
const FORWARDED_UPLOADS_MAX: usize = 64;

/// How a cluster replicates.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCacheConfig {
    /// Which replicas a client waits for.
    pub mode: CopyMode,
    /// The first [`CopyRate`], for rebalancing and renewal.
    pub rebalancing_bytes_per_second: u64,
    /// The clock for the timestamps of results.
    pub clock: Clock,
    /// [`ClusterCache::is_handed_off`] of the previous process. Otherwise the whole store is
    /// checked.
    pub was_handed_off: bool,
}

/// The caches of all nodes.
#[derive(Clone, derive_more::Debug)]
#[debug("ClusterCache({:?})", config.mode)]
pub struct ClusterCache {
    config: ClusterCacheConfig,
    writer: Arc<Writer>,
    witnesses: Arc<deletions::Witnesses>,
    copy_rate: Arc<CopyRate>,
    tier: TierHandle,
    writes: Arc<Writes>,
    /// Lookups have their own pool, so that slow writes delay none.
    lookup_pool: RequestPool,
    lookups: Arc<Batcher<ResultQuery>>,
    forwarded_uploads: Arc<Semaphore>,
    sources: Arc<SourceTracker>,
    /// Set on a data core.
    direct: Option<(DirectQueries, Arc<DirectWrites>)>,
    /// The same cache for callers that take no leases. `None` if this is that cache.
    unleased: Option<Arc<Self>>,
}

impl ClusterCache {
    /// Returns the handle and its work, which must run on the tier thread. `tier` reads blobs with
    /// a [`ReplicaReader`].
    pub fn new(
        config: ClusterCacheConfig,
        store: &LocalReplica,
        tier: TierHandle,
        peers: Peers,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (outboxes, inbox) = async_channel::bounded(REQUESTS_MAX);
        let (write_pool, write_requests) = RequestPool::new(REQUESTS_MAX);
        let (lookup_pool, lookup_requests) = RequestPool::new(REQUESTS_MAX);
        let (store, counters) = (store.for_background(), Arc::default());
        let sender = Sender { store, counters, checked_bytes_min: CHECKED_BYTES_MIN, pace: None };
        let writer = Writer::new(peers.clone(), sender);
        writer.sender.store.deletions().mark_outdated();
        let copy_rate = Arc::<CopyRate>::default();
        copy_rate.set(config.rebalancing_bytes_per_second);
        let find = move |queries, call| peers.clone().find_together(queries, call);
        let (lookups, lookup_calls) = Batcher::new(CombinedQueries::new(u64::MAX), find);
        let sending = Outboxes::new(writer.clone()).run(inbox);
        let rebalancing =
            Rebalancing::new(writer.clone(), copy_rate.clone()).run(config.was_handed_off);
        let work = join5(write_requests, sending, rebalancing, lookup_requests, lookup_calls);
        let cache = Self {
            config,
            writes: Writes::new(writer.clone(), write_pool, outboxes),
            witnesses: Arc::new(deletions::Witnesses::of(&writer.peers.placement())),
            writer,
            copy_rate,
            tier,
            lookup_pool,
            lookups: lookups.into(),
            forwarded_uploads: Arc::new(Semaphore::new(FORWARDED_UPLOADS_MAX)),
            sources: Arc::default(),
            direct: None,
            unleased: None,
        };
        (cache.with_direct_queries(None), async { work.await.0 })
    }

    fn with_direct_queries(&self, direct: Option<&DirectQueries>) -> Self {
        let writes = self.writes.clone();
        let submit = move |write| writes.submit(write);
        let writes = DirectWrites::new(self.writer.clone(), submit, self.route());
        let variant = |unleased: Option<Arc<Self>>| {
            let mut direct = direct.cloned();
            direct.iter_mut().for_each(|direct| direct.takes_leases = unleased.is_some());
            let calls = direct.clone().map(|direct| Arc::new(direct) as Arc<dyn DirectCalls>);
            let tier = self.tier.for_callers(calls, unleased.is_some());
            let direct = direct.map(|queries| (queries, writes.clone()));
            Self { tier, direct, unleased, ..self.clone() }
        };
        variant(Some(Arc::new(variant(None))))
    }

    /// Catches up with the cluster's deletions, and stays current. Run it on the tier thread, once
    /// this node knows the storage nodes.
    pub fn follow_deletions(&self) -> impl Future<Output = ()> + Send + use<> {
        let (writer, witnesses) = (self.writer.clone(), self.witnesses.clone());
        async move { writer.follow_deletions(&witnesses).await }
    }

    /// Whether this node has the deletions of the storage nodes that are up.
    #[must_use]
    pub fn has_deletions(&self) -> watch::Receiver<bool> {
        self.counters().has_deletions.subscribe()
    }

    /// Announces that this node is stopping, and waits until its data is readable without it.
    pub async fn hand_off(&self) {
        let counters = self.counters();
        counters.progress.send_modify(|progress| progress.is_stopping = true);
        if self.writer.peers.placement().config().holds_replicas {
            // The sender is part of the counters.
            let _ = counters.may_stop.subscribe().wait_for(|may_stop| *may_stop).await;
        }
        while counters.uncopied() > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether, after [`Self::hand_off`], all owners have everything that this node was to send.
    #[must_use]
    pub fn is_handed_off(&self) -> bool {
        let counters = self.counters();
        *counters.may_stop.borrow()
            && counters.uncopied() == 0
            && !counters.has_skipped_copies.load(Acquire)
    }

    /// The placement that requests use.
    #[must_use]
    pub fn placement(&self) -> watch::Receiver<Arc<Placement>> {
        self.writer.peers.placement.clone()
    }

    /// The bandwidth for rebalancing and renewal.
    #[must_use]
    pub const fn copy_rate(&self) -> &Arc<CopyRate> {
        &self.copy_rate
    }

    /// What was replicated, and what is left.
    #[must_use]
    pub fn counters(&self) -> &Arc<ReplicationCounters> {
        &self.writer.sender.counters
    }

    /// The route of writes that a client waits for.
    const fn route(&self) -> Route {
        match self.config.mode {
            CopyMode::Async => Route::WriteOne,
            CopyMode::Sync => Route::WriteAll,
        }
    }

    const fn item(&self, key: Key) -> Item {
        Item { key, takes_leases: self.unleased.is_some() }
    }

    /// Waits for the outcome of a write, and returns the client's response.
    async fn wait_for(&self, written: oneshot::Receiver<TierResult<()>>) -> Result<()> {
        match (written.await, self.config.mode) {
            // The copy on this node is enough.
            (_, CopyMode::Async) => Ok(()),
            (Ok(written), CopyMode::Sync) => written.map_err(replication_error),
            // The pool has refused the write.
            (Err(_), CopyMode::Sync) => Err(BlobError::Overloaded),
        }
    }

    const fn caller(&self) -> Caller {
        Caller { span: None, takes_leases: self.unleased.is_some() }
    }

    /// Runs a request on the tier thread. `None` if the pool refuses it.
    async fn run<T: Send + 'static>(
        &self,
        pool: &RequestPool,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        pool.run(TransferKey::SMALL, self.caller(), request).ok()?.await.ok()
    }
}

/// The error of a synchronous write that too few nodes have accepted.
fn replication_error(error: TierError) -> BlobError {
    match error {
        TierError::LocalStore(BlobError::Overloaded) => BlobError::Overloaded,
        error => BlobError::Upstream(
            format!("too few replicas stored the write (cluster.write): {error}").into(),
        ),
    }
}

#[async_trait]
impl Replicas for ClusterCache {
    fn is_alone(&self) -> bool {
        self.writer.peers.placement.borrow().is_alone()
    }

    fn for_core(&self, has_upstream: bool) -> (Arc<dyn Replicas>, NodeQueries) {
        let (direct, queries) =
            DirectQueries::new(self.writer.peers.placement.clone(), has_upstream);
        (Arc::new(self.with_direct_queries(Some(&direct))), queries)
    }

    fn without_leases(&self) -> &dyn Replicas {
        self.unleased.as_deref().unwrap_or(self)
    }

    fn tier(&self) -> &TierHandle {
        &self.tier
    }

    fn clock(&self) -> Clock {
        self.config.clock
    }

    fn status(&self) -> ReplicationStatus {
        let counters = self.counters();
        ReplicationStatus {
            blobs: counters.blobs.get(),
            blob_bytes: counters.blob_bytes.get(),
            results: counters.results.get(),
            refused: counters.refused.get(),
            uncopied: counters.uncopied(),
            is_rebalancing: counters.is_rebalancing(),
            has_other_replicas: self.writer.peers.placement().has_other_replicas(),
        }
    }

    fn role(&self, key: &ResultKey) -> Role {
        let placement = self.writer.peers.placement.borrow();
        // Without any storage node, each node has only its own cache.
        if placement.is_owner(key) && !placement.pending().results
            || placement.view().members.is_empty()
        {
            Role::Owner
        } else if placement.is_queried_here(key) {
            Role::Replica
        } else {
            Role::Other
        }
    }

    fn owned_elsewhere(&self, digests: &[Digest]) -> Vec<Digest> {
        let placement = self.writer.peers.placement.borrow();
        let is_foreign = |blob: &Digest| !blob.is_empty() && !placement.is_own(blob.hash());
        digests.iter().copied().filter(is_foreign).collect()
    }

    fn is_found_here(&self, digest: &Digest) -> bool {
        self.writer.peers.placement.borrow().is_found_here(digest.hash())
    }

    fn expected_here(&self, digests: &[Digest]) -> Vec<Digest> {
        let placement = self.writer.peers.placement.borrow();
        let is_expected =
            |blob: &Digest| !placement.pending().any && placement.is_owner(blob.hash());
        digests.iter().copied().filter(is_expected).collect()
    }

    fn leases(&self) -> ClusterLeases {
        let peers = &self.writer.peers;
        let leases = peers.placement.borrow().leases();
        ClusterLeases { generation: leases.generation + peers.nodes.disconnects(), ..leases }
    }

    async fn find_result(&self, key: ResultKey) -> Option<Bytes> {
        let _span = trace::start_upstream_span("tier.get_action", self.tier.name(), 1);
        if let Some((direct, _)) = &self.direct
            && let Some(found) = direct.find_result(key).await
        {
            return found;
        }
        let find = self.writer.peers.clone().find_result(self.lookups.clone(), key);
        self.run(&self.lookup_pool, find).await?
    }

    async fn find_by_hash(&self, named: Digest) -> Option<Digest> {
        let peers = self.writer.peers.clone();
        let find =
            move |node: Node, _| async move { Ok(vec![node.cache.find_by_hash(named).await]) };
        let query = async move { peers.query(Route::Presence, &[named], find).await.pop() };
        self.run(&self.lookup_pool, query).await??.ok()
    }

    async fn replicate(
        &self,
        blobs: Vec<Digest>,
        result: Option<ResultKey>,
        wait: WaitFor,
    ) -> Result<()> {
        let (placement, route) = (self.writer.peers.placement(), self.route());
        if !placement.has_other_replicas() {
            return Ok(());
        }
        let result = result.map(|key| self.item(Key::Result(key)));
        let outputs_of = result.filter(|_| blobs.is_empty());
        let blobs = blobs.into_iter().filter(|digest| !digest.is_empty());
        let items = blobs.map(|digest| self.item(Key::Blob(digest))).chain(result);
        let is_awaited = |item: &Item| match wait {
            WaitFor::Nothing => false,
            WaitFor::Replicas => item.is_awaited(route, &placement),
            WaitFor::OtherNode => true,
        };
        let (now, later): (Vec<_>, Vec<_>) = items.partition(is_awaited);
        let ((reply, written), waits) = (oneshot::channel(), !now.is_empty());
        self.writes.submit(Write { now, later, outputs_of, route, reply });
        if waits { self.wait_for(written).await } else { Ok(()) }
    }

    async fn replicate_contents(&self, blobs: Vec<(Digest, Bytes)>) -> Result<()> {
        let direct = self.direct.as_ref();
        let small = direct.and_then(|(queries, writes)| writes.start(queries, &blobs));
        let digests = blobs.into_iter().map(|(digest, _)| digest);
        let rest: Vec<_> = digests.filter(|digest| small.is_none() || !is_small(digest)).collect();
        if !rest.is_empty() {
            self.replicate(rest, None, WaitFor::Replicas).await?;
        }
        match small {
            Some(written) => self.wait_for(written).await,
            None => Ok(()),
        }
    }

    fn assign_source(&self, reader: Arc<str>, query: SourceQuery) -> Option<Arc<str>> {
        self.sources.assign(reader, query)
    }

    fn replicate_upload(&self, upload: &BlobUpload) {
        let digest = upload.digest();
        if digest.size() >= ARRIVING_BYTES_MIN
            && self.writer.peers.placement().has_other_replicas()
            && let Some(progress) = upload.progress()
        {
            let writer = self.writer.clone();
            let write = async move { writer.write_arriving(digest, progress).await };
            // If the pool is full, the blob is replicated when it is complete.
            drop(self.writes.pool.run(TransferKey::of([&digest]), self.caller(), write));
        }
    }

    async fn forward_blobs(&self, blobs: Vec<(Digest, Bytes)>) -> Vec<Result<()>> {
        let (count, writer, mode) = (blobs.len(), self.writer.clone(), self.config.mode);
        let forward = async move { writer.forward_blobs(blobs, mode).await };
        let written = self.run(&self.writes.pool, forward).await;
        written.unwrap_or_else(|| vec![Err(BlobError::Overloaded); count])
    }

    fn pass_on(&self, key: ResultKey) {
        let (later, route) = (vec![self.item(Key::Result(key))], self.route());
        let (reply, _) = oneshot::channel();
        self.writes.submit(Write { now: Vec::new(), later, outputs_of: None, route, reply });
    }

    async fn share_deletions(&self, nodes: Vec<Arc<str>>) -> Vec<(Arc<str>, ShareError)> {
        let (writer, all) = (self.writer.clone(), nodes.clone());
        let share = async move { writer.share_deletions(all).collect::<Vec<_>>().await };
        let Some(responses) = self.run(&self.writes.pool, share).await else {
            let overloaded = ShareError::Failed("this node is too busy to call it".to_owned());
            return nodes.into_iter().map(|node| (node, overloaded.clone())).collect();
        };
        responses.into_iter().filter_map(|(node, shared)| Some((node, shared.err()?))).collect()
    }

    fn forward_upload(
        &self,
        refused: BlobUpload,
        upstream: Option<TierHandle>,
    ) -> Result<BlobUpload> {
        let (digest, writer, mode) = (refused.digest(), self.writer.clone(), self.config.mode);
        if writer.peers.placement().other_replicas(digest.hash()).next().is_none() {
            return Err(BlobError::Full);
        }
        let permit = self.forwarded_uploads.clone().try_acquire_owned();
        let permit = permit.map_err(|_| BlobError::Overloaded)?;
        let (upload, redirected) = refused.redirect();
        let started = self.writes.pool.run(TransferKey::SMALL, self.caller(), async move {
            let outcome = writer.forward_upload(digest, &redirected, upstream, mode).await;
            // The client may be gone.
            drop((redirected.outcome.send(Some(outcome)), permit));
        });
        started.map(|_| upload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_nodes_overload_is_reported_as_overload() {
        let error = |cause| replication_error(TierError::LocalStore(cause));
        assert!(matches!(error(BlobError::Overloaded), BlobError::Overloaded));
        assert!(matches!(error(BlobError::Stopped), BlobError::Upstream(_)));
    }
}
