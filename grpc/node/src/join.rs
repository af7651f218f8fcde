//! Joins the cluster: checks the settings, starts gossip, and tells the scheduler how busy the
//! other nodes are. A node without `cluster.listen` needs none of this.

use crate::{
    core_load, engine_config, introduction,
    memory_budget::MemoryBudget,
    queue,
    roster_files::{RosterFiles, announced_store_id, read_roster},
    tier_threads::TierThreads,
    upstream,
};
use anyhow::{Context, bail};
use backends::{
    joined::Machines,
    peers::{
        PeerNetwork, PeerNetworkConfig, forwarding,
        node_caches::PeerCaches,
        peer_auth::{self, ClusterSecret},
        queue_session, succession,
    },
};
use base::{
    clock::{Clock, unix_millis},
    tier::Tier,
};
use cache::{
    ClaimedDisks, DiskState, Disks, LiveSettings, StoreContext, StoreMonitor, TierHandle,
    cluster::LocalReplica,
};
use cluster::{
    BlobLeases, CLUSTER_WIRE_VERSION, ClusterConfig, GossipKey, Membership, OwnCache, OwnLoad,
    Recovery,
};
use config::{ClusterRole, ClusterSettings, NodeSettings};
use net::tls::Tls;
use proto::node::NodeRole;
use remote::ResilientClient;
use replication::{
    ClusterCache, ClusterCacheConfig, CopyRate, Peers, Placement, PlacementConfig, ReplicaReader,
    ReplicationCounters,
};
use scheduler::{Executions, ForwardedAction};
use server::metrics::MonitoredUpstream;
use std::{
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{sync::watch, task::LocalSet};

/// How often the other nodes learn how full this node's cache is.
const CACHE_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The time for the other nodes to hear that this one leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster that this node has joined.
pub(crate) struct JoinedCluster {
    pub(crate) peers: Arc<PeerNetwork>,
    /// The caches of all nodes as one, where `cluster.share` is set.
    pub(crate) cache: Option<SharedCache>,
    own_cache: Option<OwnCacheSource>,
    roster_files: RosterFiles,
    membership: Rc<Membership>,
    own_load: watch::Sender<OwnLoad>,
}

/// The caches of all nodes as one.
pub(crate) struct SharedCache {
    pub(crate) cache: ClusterCache,
    /// Reads from the other nodes, for metrics.
    replicas: (TierHandle, ResilientClient),
}

/// What joining needs from the rest of the node.
pub(crate) struct JoinContext<'a> {
    pub(crate) config: &'a NodeSettings,
    /// The address of this node's gRPC services.
    pub(crate) serving_address: SocketAddr,
    pub(crate) store: &'a LocalReplica,
    pub(crate) store_context: &'a StoreContext,
    pub(crate) upstreams: &'a TierThreads,
}

/// How other nodes reach this one, and how nodes identify themselves.
pub(crate) struct ClusterIdentity {
    /// HOST:PORT of this node's gRPC services, for other nodes.
    pub(crate) endpoint: String,
    /// Whether nodes identify themselves by certificate instead of a secret.
    by_certificate: bool,
}

/// Determines that from the settings, and checks that nodes can identify each other.
///
/// # Errors
/// The setting that is missing.
pub(crate) fn cluster_identity(
    config: &NodeSettings,
    listen: SocketAddr,
    serving: SocketAddr,
    tls: Option<&Tls>,
) -> anyhow::Result<ClusterIdentity> {
    let settings = &config.cluster;
    let endpoint = advertised_endpoint(settings, listen, serving)?;
    if let Some(tls) = tls {
        tls.check_as_node(peer_auth::endpoint_host(&endpoint)).context("tls.certificate")?;
    }
    // A secret has precedence over certificates.
    let by_certificate = settings.secret.is_empty() && tls.is_some_and(Tls::can_prove_nodes);
    require_peer_authentication(settings, listen, &endpoint, by_certificate)?;
    if config.requires_known_callers() && settings.secret.is_empty() && !by_certificate {
        bail!(
            "cluster.secret is required with authentication (auth): without it, anyone could \
             impersonate a node"
        );
    }
    Ok(ClusterIdentity { endpoint, by_certificate })
}

/// Joins the cluster, where `cluster.listen` is set. Has to run within the runtime of the control
/// thread.
///
/// # Errors
/// The settings are wrong, or the sockets can't be opened.
pub(crate) async fn join_cluster(
    context: JoinContext<'_>,
    tls: Option<&Tls>,
) -> anyhow::Result<Option<JoinedCluster>> {
    let JoinContext { config, serving_address, store, upstreams, .. } = context;
    let settings = &config.cluster;
    let holds_replicas = settings.listen.is_some() && settings.holds_replicas();
    let (roster_files, mut saved) = RosterFiles::open(context.store_context, holds_replicas);
    let Some(listen) = settings.listen else { return Ok(None) };
    if let Some(state) = Machines::of(config).and_then(|machines| machines.file.read().ok()) {
        let names = state.storage_machines().map(|(_, machine)| machine.name.clone());
        saved.add_if_restored(names.filter(|name| *name != config.execution.node_id));
    }
    let ClusterIdentity { endpoint, by_certificate } =
        cluster_identity(config, listen, serving_address, tls)?;
    let secret = ClusterSecret::new(&settings.secret);
    let own_cache = holds_replicas.then(|| OwnCacheSource::new(&context, roster_files.store_id));
    let first_load = OwnLoad {
        cache: own_cache.as_ref().map(|source| source.read(None)),
        ..queue::first_load()
    };
    let (own_load, load_receiver) = watch::channel(first_load);
    let cluster = ClusterConfig {
        saved_roster: saved.roster,
        ..membership_config(config, listen, endpoint, &secret)?
    };
    let (node_id, seeds) = (cluster.node_id.clone(), cluster.seeds.clone());
    let joined = cluster::start_membership(cluster, load_receiver).await;
    let (peers, membership) = joined.context("cluster")?;
    let peers = PeerNetwork::new(PeerNetworkConfig {
        node_id,
        address: membership.address(),
        peers,
        seeds,
        secret,
        tls: tls.cloned(),
        by_certificate,
        timeout_scale: settings.timeout_scale,
        instance: config.server.instances.first().cloned().unwrap_or_default(),
        store: store.clone(),
        upstream: upstream::peer_tier_config(config),
        window_bytes: MemoryBudget::upstream_windows(&config.limits),
        resilience: upstream::resilience_config(&config.backing),
        runtime: upstreams.runtime().clone(),
    });
    let cache = settings.share.then(|| open_shared_cache(&context, &peers, saved.was_handed_off));
    let membership = Rc::new(membership);
    Ok(Some(JoinedCluster { peers, cache, own_cache, roster_files, membership, own_load }))
}

/// The gossip of a node that is reading its store, and what it announces.
pub(crate) type RecoveringMember = (ClusterConfig, OwnLoad);

/// `None` unless peers know this store, and may be waiting for it.
///
/// # Errors
/// The settings are wrong.
pub(crate) fn recovering_member(
    config: &NodeSettings,
    serving_address: SocketAddr,
    tls: Option<&Tls>,
    (store, disks): (&StoreContext, &ClaimedDisks),
) -> anyhow::Result<Option<RecoveringMember>> {
    let settings = &config.cluster;
    let listen = settings.listen.filter(|_| settings.holds_replicas());
    let Some((listen, roster)) = listen.zip(read_roster(disks.layouts().map(|disk| disk.root())))
    else {
        return Ok(None);
    };
    let endpoint = cluster_identity(config, listen, serving_address, tls)?.endpoint;
    let gossip =
        membership_config(config, listen, endpoint, &ClusterSecret::new(&settings.secret))?;
    let (loss_id, capacity) = disks.loss_id_and_capacity();
    let cache = OwnCache {
        bytes_max: capacity.max(1),
        zone: settings.zone.clone(),
        store_id: announced_store_id(roster.store_id, loss_id),
        leases: BlobLeases {
            seconds: lease_seconds(&store.live_settings, !config.backing.url.is_empty()),
            lost_blobs: 0,
        },
        ..OwnCache::default()
    };
    let recovery = Some(Recovery::Progressing);
    Ok(Some((gossip, OwnLoad { cache: Some(cache), recovery, ..queue::first_load() })))
}

fn lease_seconds(settings: &LiveSettings, has_upstream: bool) -> u32 {
    if has_upstream { 0 } else { settings.leases().lease }
}

fn membership_config(
    config: &NodeSettings,
    listen: SocketAddr,
    endpoint: String,
    secret: &ClusterSecret,
) -> anyhow::Result<ClusterConfig> {
    let settings = &config.cluster;
    Ok(ClusterConfig {
        node_id: config.execution.node_id.as_str().into(),
        listen,
        advertise: settings.advertise,
        endpoint,
        seeds: engine_config::cluster_seeds(config)?,
        resolve_every: settings.resolve_every,
        keys: gossip_keys(settings, secret)?,
        // Where the clock was set back, this process looks older than the previous one, until the
        // others have noticed that the previous one is dead.
        started: unix_millis(SystemTime::now()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        role: node_role(settings.role),
        shares_cache: settings.share,
        out_after: settings.out_after,
        join_timeout: settings.join_timeout,
        is_ready_when_isolated: settings.ready_when_isolated,
        timeout_scale: settings.timeout_scale,
        saved_roster: proto::node::Roster::default(),
        wire_version: CLUSTER_WIRE_VERSION,
    })
}

fn gossip_keys(
    settings: &ClusterSettings,
    secret: &ClusterSecret,
) -> anyhow::Result<Vec<GossipKey>> {
    let keys = settings.keys.iter().map(|key| key.parse::<GossipKey>());
    let mut keys = keys.collect::<Result<Vec<_>, _>>().context("cluster.keys")?;
    if keys.is_empty() {
        // A node that joins gossip gets actions, and its results are trusted. So the secret has to
        // protect gossip as well as calls.
        keys.extend(secret.gossip_key().map(GossipKey::from));
    }
    Ok(keys)
}

const fn node_role(role: ClusterRole) -> NodeRole {
    match role {
        ClusterRole::Both => NodeRole::Both,
        ClusterRole::Storage => NodeRole::Storage,
        ClusterRole::Executor => NodeRole::Executor,
        ClusterRole::Frontend => NodeRole::Frontend,
    }
}

/// Opens the caches of all nodes as one.
fn open_shared_cache(
    context: &JoinContext<'_>,
    peers: &Arc<PeerNetwork>,
    was_handed_off: bool,
) -> SharedCache {
    let JoinContext { config, store, upstreams, .. } = *context;
    let _inside = upstreams.runtime().enter();
    let settings = &config.cluster;
    let placement_config = PlacementConfig {
        node_id: peers.node_id().clone(),
        zone: settings.zone.as_str().into(),
        holds_replicas: settings.holds_replicas(),
        copies: settings.copies,
    };
    let views = peers.peers().storage();
    let first = Placement::new(placement_config, views.borrow().clone());
    let (placement_sender, placement) = watch::channel(Arc::new(first));
    let nodes = Peers::new(placement, Arc::new(PeerCaches::new(peers)));
    let reader = Arc::new(ReplicaReader(nodes.clone()));
    // Each peer has its own circuit breaker below this one, so that a dead peer does not block all.
    let resilience = upstream::resilience_config(&config.backing);
    let client = ResilientClient::new(reader, resilience);
    let upstream_config = upstream::peer_tier_config(config);
    let (replicas, requests) = store.open_tier(Arc::new(client.clone()), upstream_config);
    tokio::spawn(requests);
    let cache_config = ClusterCacheConfig {
        mode: settings.write,
        rebalancing_bytes_per_second: settings.copy_bytes_per_second,
        clock: Clock::start(),
        was_handed_off,
    };
    let (cache, copying) = ClusterCache::new(cache_config, store, replicas.clone(), nodes);
    tokio::spawn(copying);
    let counters = cache.counters().clone();
    tokio::spawn(replication::follow_members(views, placement_sender, counters));
    SharedCache { cache, replicas: (replicas, client) }
}

impl JoinedCluster {
    /// Runs gossip and the exchange of load, as long as it is polled.
    pub(crate) fn run(&self, executions: Option<Executions>) -> impl Future<Output = ()> + use<> {
        let membership = self.membership.clone();
        let peers = self.peers.peers().clone();
        let own_load = self.own_load.clone();
        let counters = self.cache.as_ref().map(|shared| shared.cache.counters().clone());
        let own_cache = self.own_cache.clone().zip(counters);
        async move {
            tokio::select! {
                () = membership.run() => {}
                () = queue::exchange_load(peers, own_load.clone(), executions) => {}
                () = report_cache(own_cache, own_load) => {}
            }
        }
    }

    /// Completes the join, and sets `joined` then. Announces `stalled`, and keeps the roster saved.
    pub(crate) fn start_storage_tasks(
        &self,
        local: &LocalSet,
        joined: watch::Sender<bool>,
        mut stalled: watch::Receiver<bool>,
    ) {
        let cache = self.cache.as_ref().map(|shared| shared.cache.clone());
        let (peers, membership) = (self.peers.clone(), self.membership.clone());
        local.spawn_local(introduction::introduce(peers, membership, cache, joined));
        if let Some(OwnCacheSource { store, .. }) = &self.own_cache {
            let (files, peers) = (self.roster_files.clone(), self.peers.peers().clone());
            local.spawn_local(files.keep_saved(peers, store.clone()));
        }
        let membership = self.membership.clone();
        local.spawn_local(async move {
            while stalled.changed().await.is_ok() {
                membership.set_stalled(*stalled.borrow_and_update());
            }
        });
    }

    /// Starts to report to the owner of the queue, and to send actions to the nodes that it grants.
    pub(crate) fn join_queue(
        &self,
        executions: Executions,
        actions: async_channel::Receiver<ForwardedAction>,
    ) {
        let runtime = self.peers.runtime();
        runtime.spawn(queue_session::report_to_owner(self.peers.clone(), executions.clone()));
        let (peers, own_load) = (self.peers.clone(), self.own_load.clone());
        let announce =
            move |node: &str| own_load.send_modify(|own| node.clone_into(&mut own.slow_owner));
        runtime.spawn(async move { succession::judge_owner(&peers, announce).await });
        runtime.spawn(forwarding::run_forwarded_actions(
            actions,
            executions,
            Some(self.peers.clone()),
        ));
    }

    /// The bandwidth of rebalancing; `None` without a shared cache.
    pub(crate) fn copy_rate(&self) -> Option<Arc<CopyRate>> {
        Some(self.cache.as_ref()?.cache.copy_rate().clone())
    }

    /// Lowers that bandwidth while the data cores are busy.
    pub(crate) fn yield_copies_to_clients(
        &self,
        store: StoreMonitor,
    ) -> impl Future<Output = ()> + use<> {
        let rate = self.copy_rate();
        async move {
            if let Some(rate) = rate {
                core_load::report_busy_cores(&store, |is_busy| rate.set_busy(is_busy)).await;
            }
        }
    }

    /// The blobs of other nodes, for metrics.
    pub(crate) fn upstream_metrics(&self) -> Option<MonitoredUpstream> {
        let (upstream, guard) = self.cache.as_ref()?.replicas.clone();
        Some(MonitoredUpstream { name: guard.name().to_owned(), guard, upstream, backlog: None })
    }

    /// The handle with which the node hands over its part of the cache.
    pub(crate) fn cache_departure(&self) -> Option<CacheDeparture> {
        let cache = self.cache.as_ref()?.cache.clone();
        Some(CacheDeparture {
            own_load: self.own_load.clone(),
            cache,
            roster_files: self.roster_files.clone(),
        })
    }

    /// The handle with which the node leaves the cluster.
    pub(crate) fn membership(&self) -> Rc<Membership> {
        self.membership.clone()
    }
}

/// How a node leaves the cluster's cache.
pub(crate) struct CacheDeparture {
    own_load: watch::Sender<OwnLoad>,
    cache: ClusterCache,
    roster_files: RosterFiles,
}

impl CacheDeparture {
    /// Tells the others that this node takes no more copies, and hands over what they lack.
    pub(crate) async fn hand_over(&self) {
        self.own_load.send_modify(|own| own.draining = true);
        self.cache.hand_off().await;
    }

    /// Call it when no client can write any more.
    pub(crate) fn finish(&self) {
        if self.cache.is_handed_off() {
            self.roster_files.mark_handed_off();
        }
    }
}

/// Leaves the cluster.
pub(crate) async fn leave_cluster(membership: &Membership) {
    membership.leave(LEAVE_TIMEOUT).await;
}

/// What this node's part of the cluster's cache is made of.
#[derive(Clone)]
struct OwnCacheSource {
    store: LocalReplica,
    settings: LiveSettings,
    has_upstream: bool,
    disks: Disks,
    zone: String,
    store_id: u64,
}

impl OwnCacheSource {
    fn new(context: &JoinContext<'_>, store_id: u64) -> Self {
        let JoinContext { config, store_context: store, .. } = *context;
        Self {
            store: context.store.clone(),
            settings: store.live_settings.clone(),
            has_upstream: !config.backing.url.is_empty(),
            disks: store.disks.clone(),
            zone: config.cluster.zone.clone(),
            store_id,
        }
    }

    fn read(&self, counters: Option<&ReplicationCounters>) -> OwnCache {
        let disks = self.disks.current();
        let limit: u64 = disks.open_disks().map(|disk| disk.limit()).sum();
        // Each change is gossiped, and the free space changes constantly. So 12 bits are kept.
        let dropped_bits = limit.max(1).ilog2().saturating_sub(11);
        OwnCache {
            bytes_max: disks.capacity.max(1),
            limit_bytes: limit >> dropped_bits << dropped_bits,
            bytes: disks.used_bytes(),
            failed_disks: disks.disks.iter().filter(|it| it.state == DiskState::Failed).count()
                as u32,
            rebalancing: counters.map(ReplicationCounters::estimate).unwrap_or_default(),
            zone: self.zone.clone(),
            uncopied: counters.map_or(0, |counters| counters.uncopied() as u64),
            store_id: announced_store_id(self.store_id, disks.loss_id),
            progress: counters.map(|counters| *counters.progress().borrow()).unwrap_or_default(),
            leases: BlobLeases {
                seconds: lease_seconds(&self.settings, self.has_upstream),
                lost_blobs: self.store.lost_blobs(),
            },
        }
    }
}

/// Tells the other nodes how full this node's cache is, and immediately of any progress of
/// rebalancing and any change of the disks. Never ends.
async fn report_cache(
    source: Option<(OwnCacheSource, Arc<ReplicationCounters>)>,
    own_load: watch::Sender<OwnLoad>,
) {
    let Some((source, counters)) = source else { return std::future::pending().await };
    let (mut progress, mut disks) = (counters.progress(), source.disks.subscribe());
    loop {
        let cache = Some(source.read(Some(&counters)));
        own_load.send_if_modified(|own| {
            let is_new = own.cache != cache;
            own.cache = cache;
            is_new
        });
        tokio::select! {
            () = tokio::time::sleep(CACHE_REPORT_INTERVAL) => {}
            Ok(()) = progress.changed() => {}
            Ok(()) = disks.changed() => {}
        }
    }
}

/// HOST:PORT of this node's gRPC services, for other nodes.
fn advertised_endpoint(
    settings: &ClusterSettings,
    listen: SocketAddr,
    serving: SocketAddr,
) -> anyhow::Result<String> {
    if !settings.endpoint.is_empty() {
        return Ok(settings.endpoint.clone());
    }
    let advertised = settings.advertise.unwrap_or(listen);
    // Others can't connect to an unspecified address. The other setting may have a real one.
    let host = [advertised.ip(), serving.ip()].into_iter().find(|ip| !ip.is_unspecified());
    let host = host.with_context(|| {
        format!(
            "cluster.endpoint is required: {listen} and {serving} are wildcard addresses, and \
             peers need a specific one"
        )
    })?;
    Ok(SocketAddr::new(host, serving.port()).to_string())
}

/// Makes sure that only nodes of the cluster can have actions executed here. Without a secret and
/// without certificates, the node must be reachable from this machine only.
fn require_peer_authentication(
    settings: &ClusterSettings,
    listen: SocketAddr,
    endpoint: &str,
    by_certificate: bool,
) -> anyhow::Result<()> {
    if !settings.secret.is_empty() {
        return Ok(());
    }
    let is_loopback = |address: &SocketAddr| address.ip().is_loopback();
    let host = peer_auth::endpoint_host(endpoint);
    let serves_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if is_loopback(&listen) && settings.advertise.iter().all(is_loopback) && serves_loopback {
        return Ok(());
    }
    if by_certificate && settings.keys.is_empty() {
        bail!(
            "cluster.keys or cluster.secret is required: {listen} can be reached from other \
             machines, and certificates do not protect gossip"
        );
    }
    if by_certificate {
        return Ok(());
    }
    bail!(
        "cluster.secret is required: {listen} or {endpoint} can be reached from other machines, so \
         anyone could execute actions on this node (alternatively, use certificates: \
         tls.certificate, tls.client_auth and cluster.keys)"
    );
}
