//! [`Cache`]: assembles the store and the tiers of a node, and starts its data cores.

use crate::{
    Access, Backlog, BacklogWriter, Cas, TierConfig, TierHandle, UpstreamConfig,
    action_cache::{DeletionSet, ResultEvents, TreeLimits},
    backlog::CasBacklogSource,
    cas::{KnownSizes, PendingWrites},
    chunks,
    cluster::ResultKey,
    cluster::{LocalReplica, Replicas},
    recent_set::RecentSet,
    repair::MissingReplicas,
    upstream::Upstream,
};
use base::{clock::Clock, limits::Limits, tier::Tier};
use futures_util::future::{LocalBoxFuture, OptionFuture, join, join3};
use runtime::{Env, cpu_placement::CoreCpus, executor::IoBackend};
use std::{rc::Rc, sync::Arc};
use store::{
    CoreCounts, CoreFrontend, InboxCounts, RunningCores, StartError, Store,
    blob::Result,
    disks::{Disks, RecoveredDisks},
    shard::{LiveSettings, Quotas, StoreContext},
};
use tokio::sync::Semaphore;

/// Each holds a batch or the window of a stream, so about 4 MiB.
const EXTRA_FETCHES_MAX: usize = 28;

/// The cache of a node. Cheap to clone.
#[derive(Clone)]
pub struct Cache {
    pub(crate) store: Store,
    /// Each data core has its own copy, so that cores share no reference count.
    pub(crate) tiers: Arc<Tiers>,
}

/// How long after a write a node that is no replica of the record serves it. It stands in for a
/// failed replica only until gossip has noticed, and gets no newer version afterward.
const FALLBACK_SECONDS: u32 = 30;

/// What all requests share besides the store.
#[derive(Clone)]
pub(crate) struct Tiers {
    /// Blobs that are stored only as chunks, if the store can have any.
    pub(crate) chunks: Option<TierHandle>,
    pub(crate) replicas: Option<Arc<dyn Replicas>>,
    pub(crate) upstream: Option<Upstream>,
    pub(crate) known_sizes: Arc<KnownSizes>,
    pub(crate) deletions: Arc<DeletionSet>,
    /// `None` for a simulated store.
    pub(crate) store_settings: Option<LiveSettings>,
    /// Records whose outputs were found and leased.
    pub(crate) checked_results: Arc<RecentSet>,
    /// Blobs of this node that were found and leased at their replicas.
    pub(crate) confirmed_blobs: Arc<RecentSet>,
    /// The keys that were written here in a cluster, each with whether another node has sent it.
    pub(crate) written_results: Arc<RecentSet>,
    pub(crate) missing_replicas: Arc<MissingReplicas>,
    pub(crate) pending_writes: Arc<PendingWrites>,
    pub(crate) events: Arc<ResultEvents>,
    /// Each permit lets one request run one more fetch concurrently.
    pub(crate) extra_fetches: Arc<Semaphore>,
    pub(crate) quotas: Quotas,
    pub(crate) tree_limits: TreeLimits,
    pub(crate) blob_bytes_max: u64,
    /// For temporary files.
    pub(crate) disks: Disks,
}

impl Tiers {
    /// Whether another node has just sent this record here, in place of a failed replica.
    pub(crate) fn is_fallback_for(&self, key: ResultKey) -> bool {
        self.written_results.has_seen((key, true), FALLBACK_SECONDS)
    }

    /// Whether a client has just written this record here, so that its replicas may still lack it.
    pub(crate) fn is_writer_of(&self, key: ResultKey) -> bool {
        self.written_results.has_seen((key, false), FALLBACK_SECONDS)
    }
}

impl Cache {
    /// A cache without tiers. It serves requests once the cores are started.
    #[must_use]
    pub fn new(context: &StoreContext, shards: u16, limits: &Limits) -> (Self, UnstartedCores) {
        let cores = store::prepare_cores(shards, limits);
        let cache =
            Self::of_store(cores.store(), context.quotas.clone(), context.disks.clone(), limits)
                .with_tiers(|tiers| tiers.store_settings = Some(context.live_settings.clone()));
        (cache, UnstartedCores { cores, limits: limits.clone() })
    }

    fn of_store(store: Store, quotas: Quotas, disks: Disks, limits: &Limits) -> Self {
        let tiers = Tiers {
            chunks: None,
            replicas: None,
            upstream: None,
            known_sizes: Arc::default(),
            deletions: Arc::default(),
            store_settings: None,
            checked_results: Arc::new(RecentSet::large(Clock::start())),
            confirmed_blobs: Arc::new(RecentSet::large(Clock::start())),
            written_results: Arc::new(RecentSet::large(Clock::start())),
            missing_replicas: Arc::default(),
            pending_writes: Arc::default(),
            events: Arc::default(),
            extra_fetches: Arc::new(Semaphore::new(EXTRA_FETCHES_MAX)),
            quotas,
            tree_limits: limits.into(),
            blob_bytes_max: limits.blob_bytes_max,
            disks,
        };
        Self { store, tiers: Arc::new(tiers) }
    }

    fn with_tiers(mut self, change: impl FnOnce(&mut Tiers)) -> Self {
        change(Arc::make_mut(&mut self.tiers));
        self
    }

    /// Adds the blobs that are stored only as chunks. With `removal`, whole blobs that also exist
    /// as chunks are removed once unused. The future must run on the tier thread.
    pub fn with_chunks(
        self,
        config: TierConfig,
        removal: Option<LiveSettings>,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let store = self.store.without_leases();
        let (chunks, requests) = chunks::open_chunk_source(store.clone(), config);
        let removal = removal.map(|settings| chunks::remove_unused_copies(store, settings));
        let work = async move { join(requests, OptionFuture::from(removal)).await.0 };
        (self.with_tiers(|tiers| tiers.chunks = Some(chunks)), work)
    }

    /// Adds the other nodes of a cluster.
    #[must_use]
    pub fn with_replicas(self, replicas: Arc<dyn Replicas>) -> Self {
        self.with_tiers(|tiers| tiers.replicas = Some(replicas))
    }

    /// Adds the upstream. Call this last: the backlog reads from the tiers added so far. The future
    /// must run on the tier thread.
    pub fn with_upstream(
        self,
        client: Arc<dyn Tier>,
        config: UpstreamConfig,
        (backlog, writer): (Backlog, BacklogWriter),
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (tier, requests) = TierHandle::new(
            "the upstream cache",
            client.clone(),
            self.store.clone(),
            config.tier.clone(),
        );
        let source = CasBacklogSource::new(&self.cas("", Access::Operator), tier.clone());
        let (upstream, renewals) = Upstream::new(tier, backlog, config, Clock::start());
        let work = join3(requests, writer.run(client, Arc::new(source)), renewals);
        (self.with_tiers(|tiers| tiers.upstream = Some(upstream)), async move { work.await.0 })
    }

    /// The CAS and the action cache of `instance`, as one caller sees them.
    #[must_use]
    pub fn cas(&self, instance: &str, access: Access) -> Cas {
        Cas::new(self, instance, access)
    }

    /// This node as a replica for the other nodes.
    #[must_use]
    pub fn replica(&self) -> LocalReplica {
        LocalReplica::new(self.cas("", Access::Local))
    }

    /// The results that were deleted in the cluster.
    #[must_use]
    pub fn deletions(&self) -> &Arc<DeletionSet> {
        &self.tiers.deletions
    }

    /// The other nodes, if the cache is shared.
    #[must_use]
    pub fn replicas(&self) -> Option<&Arc<dyn Replicas>> {
        self.tiers.replicas.as_ref()
    }

    /// The upstream, for its counters.
    #[must_use]
    pub fn upstream(&self) -> Option<(&TierHandle, &Backlog)> {
        self.tiers.upstream.as_ref().map(|upstream| (&upstream.tier, &upstream.backlog))
    }

    /// Second results and finished runs, for one reader that analyzes them.
    #[must_use]
    pub fn result_events(&self) -> &ResultEvents {
        &self.tiers.events
    }

    /// The state of the store, for metrics.
    #[must_use]
    pub fn monitor(&self) -> StoreMonitor {
        StoreMonitor(self.store.clone())
    }

    /// Refuses further requests. The cores still answer those in flight.
    pub fn close(&self) {
        self.store.close();
    }
}

#[cfg(any(test, feature = "simulation"))]
impl Cache {
    /// A cache on a simulated store.
    #[must_use]
    pub fn simulated(store: Store, clock: Clock) -> Self {
        let limits = store::sim::settings::SimulationSettings::limits();
        let limits = Limits { tree_bytes_max: 1 << 20, tree_directories_max: 1000, ..limits };
        Self::of_store(store, Quotas::default(), Disks::default(), &limits).with_tiers(|tiers| {
            tiers.checked_results = Arc::new(RecentSet::small(clock));
            tiers.confirmed_blobs = Arc::new(RecentSet::small(clock));
            tiers.written_results = Arc::new(RecentSet::small(clock));
        })
    }

    /// As [`Self::with_upstream`], without a backlog, whose log needs a real disk.
    pub fn with_simulated_upstream(
        self,
        client: Arc<dyn Tier>,
        config: UpstreamConfig,
        clock: Clock,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (tier, requests) = TierHandle::new("", client, self.store.clone(), config.tier.clone());
        let (upstream, renewals) = Upstream::new(tier, Backlog::stopped(), config, clock);
        let work = async move { join(requests, renewals).await.0 };
        (self.with_tiers(|tiers| tiers.upstream = Some(upstream)), work)
    }

    /// A cache whose store has stopped, for tests that never reach it.
    #[must_use]
    pub fn stopped() -> Self {
        let limits = Limits { inbox_len_max: 1, ..Limits::FOR_TESTS };
        Self::simulated(store::prepare_cores(1, &limits).store(), Clock::start())
    }
}

/// What the connections of one data core are given.
#[derive(Clone)]
pub struct CoreContext {
    /// The number of the core.
    pub id: u16,
    /// The core's clock, timers and disk.
    pub env: Rc<Env>,
}

/// Serves the connections of one data core, with that core's copy of the cache.
pub type CoreServer = Box<dyn Fn(CoreContext, Cache) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// Data cores that are not started yet.
pub struct UnstartedCores {
    cores: store::UnstartedCores,
    limits: Limits,
}

impl UnstartedCores {
    /// Starts a core for each shard, on `cpus`. Each runs `serve` until the node drains.
    ///
    /// # Errors
    /// An executor cannot be created.
    pub fn start(
        self,
        cache: Cache,
        backend: IoBackend,
        cpus: &[CoreCpus],
        disks: RecoveredDisks,
        serve: CoreServer,
    ) -> std::result::Result<RunningCores, StartError> {
        let frontend: CoreFrontend = Arc::new(move |store::CoreContext { id, store, env }| {
            let cache = Cache { store, tiers: cache.tiers.clone() }.with_tiers(|tiers| {
                let upstream = tiers.upstream.as_mut().map(|upstream| &mut upstream.tier);
                tiers.chunks.iter_mut().chain(upstream).for_each(|tier| *tier = tier.for_core());
            });
            serve(CoreContext { id, env }, cache)
        });
        store::start_cores(self.cores, backend, cpus, &self.limits, disks, &frontend)
    }
}

/// Reads the counters of the store, and none of its data.
#[derive(Clone)]
pub struct StoreMonitor(Store);

impl StoreMonitor {
    /// The number of shards.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.0.shards()
    }

    /// The state of a core's inbox; `None` if there is no such core.
    #[must_use]
    pub fn inbox_counts(&self, core: u16) -> Option<InboxCounts> {
        self.0.inbox_counts(core)
    }

    /// What a core does and stores. A busy core answers late, so the caller sets a timeout.
    pub async fn core_counts(&self, core: u16) -> Result<CoreCounts> {
        self.0.core_counts(core).await
    }
}
