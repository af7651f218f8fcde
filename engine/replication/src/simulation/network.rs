//! Simulated links between nodes: messages take a while, some longer than others. Some are lost,
//! before they arrive or after they were served, and some arrive a second time, much later. The
//! network may be split in two.

use async_trait::async_trait;
use base::{
    blob_error::BlobError,
    digest::Digest,
    random::SeededRandom,
    tier::{
        BlobStream, Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream,
        results::InlineOutputs,
    },
};
use bytes::Bytes;
use cache::{
    action_cache,
    cluster::{
        ClusterNodes, DirectQuery, LocalReplica, NodeCache, NodeQueries, NodeQuery, ResultCopy,
        ResultKey, ShareError, SourceQuery,
    },
};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use proto::{
    node::{ShareDeletionsRequest, ShareDeletionsResponse},
    reapi::ActionResult,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The longest time of a message on its way.
const DELAY_MAX: Duration = Duration::from_millis(20);
/// The longest time of a late one.
const LATE_DELAY_MAX: Duration = Duration::from_secs(2);
/// The longest time until a message arrives again.
const REPEATED_AFTER_MAX: Duration = Duration::from_secs(20);

/// The name of the upstream cache.
pub(super) const UPSTREAM: &str = "upstream";

/// After this time a data core gives up its request.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(100);

/// All links, and the stores at their ends, as one node sees them.
#[derive(Clone)]
pub(super) struct Network {
    state: Arc<Mutex<NetworkState>>,
    own_id: &'static str,
}

struct NetworkState {
    random: SeededRandom,
    faults: NetworkFaults,
    stores: BTreeMap<String, LocalReplica>,
    /// The nodes that the others do not reach. They reach each other.
    cut_off: BTreeSet<&'static str>,
    /// The nodes that never respond.
    frozen: BTreeSet<String>,
    /// A node, and another one that it can't call.
    blocked: Option<(&'static str, &'static str)>,
}

/// How many of a thousand messages have a fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct NetworkFaults {
    pub(super) lost: u64,
    pub(super) late: u64,
    pub(super) repeated: u64,
}

impl Network {
    pub(super) fn new(random: SeededRandom, faults: NetworkFaults) -> Self {
        let (stores, cut_off, frozen, blocked) = Default::default();
        let state = NetworkState { random, faults, stores, cut_off, frozen, blocked };
        Self { state: Arc::new(Mutex::new(state)), own_id: "" }
    }

    /// The same links as another node sees them.
    pub(super) fn seen_by(&self, own_id: &'static str) -> Self {
        Self { state: self.state.clone(), own_id }
    }

    /// Cuts all links between these nodes and the others. An empty set heals them.
    pub(super) fn cut_off(&self, nodes: BTreeSet<&'static str>) {
        self.state(|state| state.cut_off = nodes);
    }

    /// Fails the calls of the first node to the second. Gossip does not notice.
    pub(super) fn block(&self, link: Option<(&'static str, &'static str)>) {
        self.state(|state| state.blocked = link);
    }

    /// The store that is connected as [`UPSTREAM`].
    pub(super) fn upstream(&self) -> Arc<dyn Tier> {
        Arc::new(RemoteStore { node: UPSTREAM.to_owned(), network: self.clone() })
    }

    pub(super) fn connect(&self, node: &str, store: LocalReplica) {
        self.state(|state| state.stores.insert(node.to_owned(), store));
    }

    /// Calls to the node fail from now on.
    pub(super) fn disconnect(&self, node: &str) {
        self.state(|state| state.stores.remove(node));
    }

    /// Calls to the node time out, or work again.
    pub(super) fn set_frozen(&self, node: &str, is_frozen: bool) {
        self.state(|state| match is_frozen {
            true => state.frozen.insert(node.to_owned()),
            false => state.frozen.remove(node),
        });
    }

    /// Returns the previous ones.
    pub(super) fn set_faults(&self, faults: NetworkFaults) -> NetworkFaults {
        self.state(|state| std::mem::replace(&mut state.faults, faults))
    }

    pub(super) fn loses_messages(&self) -> bool {
        self.state(|state| state.faults.lost > 0)
    }

    /// Sends the writes of a data core. Its other queries fail, and go to the tier thread.
    pub(super) async fn send_direct_writes(self, queries: NodeQueries) {
        let send = |DirectQuery { node, query, .. }| {
            let store = RemoteStore { node: node.to_string(), network: self.clone() };
            async move {
                if let NodeQuery::Write(copies) = query
                    && let Ok(Ok(written)) =
                        tokio::time::timeout(DIRECT_TIMEOUT, store.write_many(copies.blobs)).await
                {
                    (copies.on_response)(&written.iter().map(Result::is_ok).collect::<Vec<_>>());
                }
            }
        };
        queries.for_each_concurrent(None, send).await;
    }

    fn state<T>(&self, change: impl FnOnce(&mut NetworkState) -> T) -> T {
        change(&mut self.state.lock().expect("nobody panics with it"))
    }

    /// The delay of one message, and whether it arrives.
    fn draw(&self) -> (Duration, bool) {
        self.state(|NetworkState { random, faults, .. }| {
            let is_late = random.chance_per_mille(faults.late);
            let delay = random.duration_up_to(if is_late { LATE_DELAY_MAX } else { DELAY_MAX });
            (delay, !random.chance_per_mille(faults.lost))
        })
    }

    fn draw_repetition(&self) -> Option<Duration> {
        self.state(|NetworkState { random, faults, .. }| {
            let is_repeated = random.chance_per_mille(faults.repeated);
            is_repeated.then(|| random.duration_up_to(REPEATED_AFTER_MAX))
        })
    }

    pub(super) fn store_of(&self, node: &str) -> Option<LocalReplica> {
        self.state(|NetworkState { stores, cut_off, blocked, .. }| {
            let is_reached = cut_off.contains(node) == cut_off.contains(self.own_id)
                && *blocked != Some((self.own_id, node));
            stores.get(node).filter(|_| is_reached).cloned()
        })
    }
}

impl ClusterNodes for Network {
    fn find(&self, node_id: &str) -> Option<Arc<dyn NodeCache>> {
        Some(Arc::new(RemoteStore { node: node_id.to_owned(), network: self.clone() }))
    }
}

/// The store of another node.
struct RemoteStore {
    node: String,
    network: Network,
}

impl RemoteStore {
    async fn call<T, F>(&self, serve: impl Fn(LocalReplica) -> F + Send + 'static) -> TierResult<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BlobError>> + Send + 'static,
    {
        let lost = || TierError::Unreachable(format!("{} does not answer", self.node));
        if self.network.state(|state| state.frozen.contains(&self.node)) {
            tokio::time::sleep(Duration::from_secs(10)).await;
            return Err(TierError::TimedOut);
        }
        let (delay, arrives) = self.network.draw();
        tokio::time::sleep(delay).await;
        let store = self.network.store_of(&self.node).filter(|_| arrives).ok_or_else(lost)?;
        let answer = serve(store).await.map_err(|error| match error {
            BlobError::NotFound(_) => TierError::NotFound,
            BlobError::Full => no_capacity(),
            _ => lost(),
        })?;
        // The upstream's results have no timestamps, so a late write would win.
        if let Some(after) = self.network.draw_repetition().filter(|_| self.node != UPSTREAM) {
            let (network, node) = (self.network.clone(), self.node.clone());
            tokio::spawn(async move {
                tokio::time::sleep(after).await;
                if let Some(store) = network.store_of(&node) {
                    drop(serve(store).await);
                }
            });
        }
        let (delay, arrives) = self.network.draw();
        tokio::time::sleep(delay).await;
        if arrives { Ok(answer) } else { Err(lost()) }
    }
}

/// The answer of a node that can't keep a blob.
fn no_capacity() -> TierError {
    TierError::Full("free some space".to_owned())
}

#[async_trait]
impl NodeCache for RemoteStore {
    fn blobs(&self) -> &dyn Tier {
        self
    }

    fn blobs_in_background(&self) -> &dyn Tier {
        self
    }

    async fn find_blobs(&self, digests: Vec<Digest>) -> TierResult<Vec<bool>> {
        let missing = self.find_missing(digests.clone()).await?;
        Ok(digests.iter().map(|digest| !missing.contains(digest)).collect())
    }

    async fn find_by_hash(&self, _: Digest) -> TierResult<Digest> {
        unreachable!("simulated clients know the sizes of their blobs")
    }

    async fn copy_leases(&self, _: &[(Digest, u32)]) -> TierResult<()> {
        // The call can fail, but simulated stores have no leases.
        self.call(|_| async { Ok(()) }).await
    }

    async fn assign_source(&self, _: SourceQuery) -> Option<Arc<str>> {
        // A simulated node can't relay a blob that is still arriving.
        None
    }

    async fn get_results(&self, keys: Vec<ResultKey>) -> TierResult<Vec<Option<Bytes>>> {
        self.call(move |store| {
            let keys = keys.clone();
            async move {
                let mut results = Vec::with_capacity(keys.len());
                for key in keys {
                    results.push(store.get_result(key).await?);
                }
                Ok(results)
            }
        })
        .await
    }

    async fn put_results(&self, results: Vec<ResultCopy>) -> TierResult<()> {
        let call = self.call(move |store| {
            let results = results.clone();
            async move {
                let mut outcome = Ok(());
                for ResultCopy { key, bytes } in results {
                    assert!(action_cache::is_copy_for(&bytes, &key));
                    outcome = outcome.and(store.merge_result(key, bytes).await);
                }
                outcome
            }
        });
        call.await.map_err(|error| match error {
            TierError::Full(why) => TierError::Refused(why),
            error => error,
        })
    }

    async fn share_deletions(
        &self,
        request: ShareDeletionsRequest,
    ) -> Result<ShareDeletionsResponse, ShareError> {
        let call = self.call(move |store| {
            let request = request.clone();
            async move { Ok(store.share_deletions(request).await.expect("the disk works")) }
        });
        call.await.map_err(|error| ShareError::Failed(error.to_string()))
    }
}

#[async_trait]
impl Tier for RemoteStore {
    fn name(&self) -> &str {
        &self.node
    }

    fn properties(&self) -> TierProperties {
        // Simulated stores cannot receive a stream from the upstream.
        TierProperties::new(if self.node == UPSTREAM { 1 << 20 } else { 1000 })
    }

    async fn probe(&self) -> TierResult<()> {
        self.call(|_| async { Ok(()) }).await
    }

    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        self.call(move |store| {
            let digests = digests.clone();
            async move { store.cas().find_missing(digests).await }
        })
        .await
    }

    async fn read(&self, digest: Digest, _: u64) -> TierResult<UnverifiedBlobStream> {
        self.call(move |store| async move {
            let bytes = store.cas().read(digest, u64::MAX).await?;
            Ok(stream::iter([Ok(bytes)]).boxed())
        })
        .await
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        self.call(move |store| {
            let digests = digests.clone();
            async move {
                let read = store.cas().get_many(digests).await?.into_iter();
                Ok(read.map(|read| read.map_err(|_| TierError::NotFound)).collect())
            }
        })
        .await
    }

    async fn write(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        let pieces: Vec<Bytes> = bytes.try_collect().await?;
        let blob = (digest, Bytes::from(pieces.concat()));
        let call = self.call(move |store| {
            let blobs = vec![blob.clone()];
            async move {
                let answers = store.cas().put_many(blobs).await?.into_iter();
                answers.collect::<Result<(), BlobError>>()
            }
        });
        call.await
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        self.call(move |store| {
            let blobs = blobs.clone();
            async move {
                let written = store.cas().put_many(blobs).await?.into_iter();
                Ok(written.map(|written| written.map_err(|_| no_capacity())).collect())
            }
        })
        .await
    }

    async fn get_action_result(
        &self,
        _: &str,
        action: Digest,
        _: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        assert_eq!(self.node, UPSTREAM, "nodes read results by get_results");
        self.call(move |store| async move { Ok(super::find_result(store.cas(), action).await) })
            .await
    }

    async fn put_action_result(
        &self,
        _: &str,
        action: Digest,
        result: ActionResult,
    ) -> TierResult<()> {
        assert_eq!(self.node, UPSTREAM, "nodes write results by put_results");
        self.call(move |store| {
            let result = result.clone();
            async move { store.cas().action_cache().put(action, &result).await }
        })
        .await
    }
}
