//! The membership loop. It turns gossip into a snapshot of the other nodes, and sends this node's
//! own state to them. Requests read the last snapshot, and never wait for this loop.

use crate::{
    ClusterConfig, ClusterError, OwnLoad, Recovery, Roster, StorageView,
    discovery::NameConflictRetry,
    gossip::{GossipEvent, STATE_BYTES_MAX, StateBroadcast, parse_member},
    gossip_transport::GossipFilter,
    joining::{JoinState, Seeds},
    member_list::{GossipContext, RunningGossip, open_gossip},
    peer_table::{MembershipEvent, NODES_MAX, PeerTable, PeerTableChange},
    snapshot::{ClusterCounters, ClusterPeers, ClusterSnapshot, SharedRoster, now},
    warnings::{ClusterWarning, WarningLimiter},
};
use base::settings::seeds::Seed;
use bytes::Bytes;
use futures_util::future::join4;
use memberlist::proto::MaybeResolvedAddress;
use prost::Message;
use proto::node::{CacheState, ClusterState, NodeState, PlatformProperty};
use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// The shortest time between two states of this node. The scheduler changes far more often.
pub(crate) const BROADCAST_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The time between two states of an unchanged node, in a cluster of up to 50 nodes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Every node relays every state, so intervals grow by this much for each member. All nodes
/// together then send at most 10 heartbeats and about 20 changes of load per second.
const HEARTBEAT_PER_MEMBER: Duration = Duration::from_millis(100);
const LOAD_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(50);
/// So many members announce every change of load immediately.
const SMALL_CLUSTER: u32 = 8;

/// The time between two comparisons with the complete list of members.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// Events that wait to be processed.
const EVENTS_WAITING_MAX: usize = 8192;
/// Events processed before a new snapshot is published.
const EVENTS_BATCH_MAX: usize = 256;

/// Dead members in the list. There may be more where more nodes than this are alive.
const DEAD_MEMBERS_MAX: usize = 64;
/// Members that this node tries to join after a restart of gossip, one after the other.
const REJOIN_ATTEMPTS_MAX: usize = 32;

/// This node's part in the cluster, on the control thread. It works while [`Membership::run`] is
/// polled. [`Membership::leave`] and [`Membership::stop`] close its sockets.
pub struct Membership {
    pub(crate) config: ClusterConfig,
    pub(crate) seeds: RefCell<Vec<Seed>>,
    /// Notified when the seeds have changed.
    pub(crate) seeds_changed: Notify,
    gossip: RefCell<RunningGossip>,
    pub(crate) peer_table: RefCell<PeerTable>,
    warnings: RefCell<WarningLimiter>,
    snapshot: watch::Sender<Arc<ClusterSnapshot>>,
    own_load: watch::Receiver<OwnLoad>,
    events: async_channel::Receiver<GossipEvent>,
    pub(crate) gossip_context: GossipContext,
    pub(crate) name_conflict: NameConflictRetry,
    /// The node has left: gossip must not start again.
    stopped: Cell<bool>,
    generation: Cell<u64>,
    is_stalled: Cell<bool>,
    pub(crate) storage: Arc<SharedRoster>,
    pub(crate) join_state: watch::Sender<JoinState>,
    pub(crate) started_at: Instant,
    /// Whether another node has sent all its states.
    pub(crate) has_synchronized: Cell<bool>,
    /// `None` until the first attempt to join has ended.
    pub(crate) found_seeds: Cell<Option<Seeds>>,
}

/// Opens the sockets and starts to answer other nodes. [`Membership::run`] then joins the seeds.
/// Needs a tokio runtime with I/O and time.
///
/// # Errors
/// The configuration is invalid, or the sockets can't be opened.
pub async fn start_membership(
    config: ClusterConfig,
    own_load: watch::Receiver<OwnLoad>,
) -> Result<(ClusterPeers, Membership), ClusterError> {
    config.validate()?;
    let first_state = encode_own_state(&config, &own_load.borrow(), config.started << 16);
    if first_state.encoded_len() > STATE_BYTES_MAX {
        return Err(ClusterError::Config(format!(
            "the node's name, endpoint and platform need {} bytes, but a gossip packet holds only \
             {STATE_BYTES_MAX}",
            first_state.encoded_len()
        )));
    }
    let generation = Cell::new(first_state.generation);
    let mut roster = Roster::new(config.node_id.clone(), config.out_after, now());
    if config.is_ready_when_isolated {
        roster.ignore_isolation();
    }
    roster.merge(&config.saved_roster, now());
    roster.update(&[&first_state], now());
    let storage = Arc::new(SharedRoster::new(roster));
    let (join_state, join_receiver) = watch::channel(JoinState::Starting);
    let first_snapshot = ClusterSnapshot { own: Arc::new(first_state), peers: Default::default() };
    let (snapshot, snapshot_receiver) = watch::channel(Arc::new(first_snapshot));
    let keys = config.keys.iter().map(|key| key.0).collect();
    let (event_sender, events) = async_channel::bounded(EVENTS_WAITING_MAX);
    let counters = Arc::new(ClusterCounters::default());
    let filter = GossipFilter { keys, events: event_sender, counters: counters.clone() };
    let gossip_context =
        GossipContext { filter, snapshot: snapshot_receiver.clone(), storage: storage.clone() };
    let gossip = open_gossip(&config, &gossip_context).await?;
    let peers = ClusterPeers {
        snapshot: snapshot_receiver,
        counters,
        storage: storage.clone(),
        join_state: join_receiver,
    };
    let membership = Membership {
        peer_table: RefCell::new(PeerTable::new(config.node_id.clone())),
        warnings: RefCell::default(),
        name_conflict: NameConflictRetry::default(),
        stopped: Cell::new(false),
        gossip: RefCell::new(gossip),
        seeds: RefCell::new(config.seeds.clone()),
        seeds_changed: Notify::new(),
        config,
        snapshot,
        own_load,
        events,
        gossip_context,
        generation,
        is_stalled: Cell::new(false),
        storage,
        join_state,
        started_at: Instant::now(),
        has_synchronized: Cell::new(false),
        found_seeds: Cell::new(None),
    };
    Ok((peers, membership))
}

fn encode_own_state(config: &ClusterConfig, own: &OwnLoad, generation: u64) -> NodeState {
    let platform = own.platform.iter();
    let platform =
        platform.map(|(name, value)| PlatformProperty { name: name.clone(), value: value.clone() });
    NodeState {
        node_id: config.node_id.to_string(),
        endpoint: config.endpoint.clone(),
        generation,
        slots: own.slots,
        running: own.running,
        queued: own.queued,
        draining: own.draining,
        drained: own.drained,
        has_queue: true,
        platform: platform.collect(),
        version: config.version.clone(),
        started: config.started,
        images: own.images,
        offers: own.offers,
        cache: own.cache.as_ref().map(CacheState::from),
        role: config.role.into(),
        shares_cache: config.shares_cache,
        stalled: own.recovery.is_some(),
        slow_owner: own.slow_owner.clone(),
        recovering: own.recovery == Some(Recovery::Progressing),
        ..NodeState::default()
    }
}

/// A state without the numbers that change all the time, and that peers only display.
fn without_load(state: NodeState) -> NodeState {
    let cache = state.cache.map(|cache| CacheState {
        bytes: 0,
        uncopied: 0,
        rebalancing_bytes_left: 0,
        rebalancing_seconds_left: 0,
        ..cache
    });
    NodeState { generation: 0, running: 0, queued: 0, cache, ..state }
}

fn log_storage_changes(before: &StorageView, view: &StorageView) {
    for member in before.members.iter().filter(|member| !member.is_out) {
        let node = &member.weight.node_id;
        match view.members.iter().find(|other| other.weight.node_id == *node) {
            Some(now) if !now.is_out && member.is_readable() && !now.is_readable() => {
                tracing::info!(%node, "a storage node is down; waiting for it (cluster.out_after)");
            }
            Some(now) if !now.is_out => {}
            _ => tracing::info!(%node, "a storage node is out; its partitions are reassigned"),
        }
    }
}

impl Membership {
    /// Takes part in the cluster. Never returns. After it is dropped, the node still answers others
    /// until it leaves or stops.
    pub async fn run(&self) {
        join4(
            self.process_events(),
            self.broadcast_own_state(),
            self.join_seeds(),
            self.reconcile_members(),
        )
        .await;
    }

    /// Tells the other nodes that this one leaves, and stops. `timeout` is the time for one of them
    /// to pass that on.
    pub async fn leave(&self, timeout: Duration) {
        self.stopped.set(true);
        let members = self.gossip().members;
        let left = tokio::time::timeout(timeout, members.leave(timeout)).await;
        if !matches!(left, Ok(Ok(_))) {
            tracing::warn!(
                "no peer acknowledged that this node is leaving; peers will detect it by timeout"
            );
        }
        self.stop().await;
    }

    /// Closes the sockets. The other nodes will take this one for dead.
    pub async fn stop(&self) {
        self.stopped.set(true);
        self.close_gossip().await;
    }

    async fn close_gossip(&self) {
        if let Err(error) = self.gossip().members.shutdown().await {
            tracing::warn!(%error, "can't stop gossip");
        }
    }

    /// Replaces the seeds, and joins them at once. Known nodes stay known.
    pub fn set_seeds(&self, seeds: Vec<Seed>) {
        self.seeds.replace(seeds);
        self.seeds_changed.notify_one();
    }

    /// Announces whether this node's disk is stalled.
    pub fn set_stalled(&self, is_stalled: bool) {
        if self.is_stalled.replace(is_stalled) != is_stalled {
            self.storage.own_state_changed.notify_one();
        }
    }

    /// The address at which others reach this node's gossip.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        *self.gossip.borrow().members.advertise_address()
    }

    pub(crate) fn gossip(&self) -> RunningGossip {
        self.gossip.borrow().clone()
    }

    /// Applies events to the table of peers, and passes new states on.
    async fn process_events(&self) {
        while let Ok(first) = self.events.recv().await {
            let mut relays = Vec::new();
            let mut changed = self.process_event(first, &mut relays);
            for _ in 1..EVENTS_BATCH_MAX {
                let Ok(next) = self.events.try_recv() else { break };
                changed |= self.process_event(next, &mut relays);
            }
            if changed {
                self.publish_snapshot();
            }
            let broadcasts = self.gossip().broadcasts;
            for state in relays {
                let id = Arc::from(state.node_id.as_str());
                let bytes = Bytes::from(state.encode_to_vec());
                broadcasts.queue_broadcast(StateBroadcast { id, bytes }).await;
            }
        }
    }

    /// Returns whether the table of peers has changed.
    fn process_event(&self, event: GossipEvent, relays: &mut Vec<Arc<NodeState>>) -> bool {
        match event {
            GossipEvent::MemberJoined(member) => {
                self.update_peer_table(MembershipEvent::Joined(member)).changed
            }
            GossipEvent::MemberLeft(id) => {
                self.update_peer_table(MembershipEvent::Left(id)).changed
            }
            GossipEvent::NodeState(bytes) => match proto::bounded::decode::<NodeState>(bytes) {
                Ok(state) => self.accept_states(vec![state], relays),
                Err(_) => self.count_malformed(),
            },
            GossipEvent::ClusterState(bytes) => match proto::bounded::decode::<ClusterState>(bytes)
            {
                Ok(cluster) if cluster.states.len() <= NODES_MAX => {
                    self.accept_states(cluster.states, relays);
                    self.storage.roster().merge(&cluster.roster.unwrap_or_default(), now());
                    self.has_synchronized.set(true);
                    true
                }
                _ => self.count_malformed(),
            },
            GossipEvent::Warning(warning) => {
                if let ClusterWarning::NameConflict { id, .. } = &warning
                    && *id == self.config.node_id
                {
                    self.name_conflict.start();
                }
                self.log_warning(&warning);
                false
            }
        }
    }

    pub(crate) fn log_warning(&self, warning: &ClusterWarning) {
        let (own_id, wire_version) = (&self.config.node_id, self.config.wire_version);
        self.warnings.borrow_mut().log_warning(
            warning,
            Instant::now().into_std(),
            own_id,
            wire_version,
        );
    }

    fn update_peer_table(&self, event: MembershipEvent) -> PeerTableChange {
        self.peer_table.borrow_mut().handle_event(event, Instant::now().into_std())
    }

    fn count_malformed(&self) -> bool {
        ClusterCounters::count(&self.gossip_context.filter.counters.malformed);
        false
    }

    fn accept_states(&self, states: Vec<NodeState>, relays: &mut Vec<Arc<NodeState>>) -> bool {
        let mut changed = false;
        for state in states {
            if state.encoded_len() > STATE_BYTES_MAX || state.endpoint.is_empty() {
                self.count_malformed();
                continue;
            }
            let change = self.update_peer_table(MembershipEvent::State(state.into()));
            changed |= change.changed;
            relays.extend(change.relay);
        }
        changed
    }

    /// Publishes the table of peers as the new snapshot.
    fn publish_snapshot(&self) {
        let peers = self.peer_table.borrow().peers().clone();
        let before = self.snapshot.borrow().clone();
        for (node, peer) in &peers {
            let known = before.peers.get(node).map(|peer| peer.started);
            if known != Some(peer.started) {
                tracing::info!(%node, address = %peer.address, "a node joined the cluster");
            }
        }
        for (node, peer) in &before.peers {
            if !peers.contains_key(node) {
                tracing::info!(%node, address = %peer.address, "a node left the cluster or failed");
            }
        }
        self.snapshot.send_replace(Arc::new(ClusterSnapshot { own: before.own.clone(), peers }));
        self.update_roster();
    }

    /// Applies the last snapshot and the time to the roster, and publishes its view if it is new.
    fn update_roster(&self) {
        let snapshot = self.snapshot.borrow().clone();
        let peers = snapshot.peers.values().filter_map(|peer| peer.state.as_deref());
        let states: Vec<&NodeState> = peers.chain([&*snapshot.own]).collect();
        let view = {
            let mut roster = self.storage.roster();
            roster.update(&states, now());
            roster.view().clone()
        };
        if !Arc::ptr_eq(&view, &self.storage.view.borrow()) {
            let before = self.storage.view.send_replace(view.clone());
            if before.id != view.id {
                log_storage_changes(&before, &view);
            }
        }
        self.update_join_state();
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.own_load.borrow().recovery.is_some()
    }

    fn own_state(&self) -> NodeState {
        NodeState {
            stalled: self.is_stalled.get() || self.is_recovering(),
            decommissioned: self.storage.roster().decommissioned(),
            ..encode_own_state(&self.config, &self.own_load.borrow(), self.generation.get())
        }
    }

    /// Sends this node's state to the others, when it has changed and periodically.
    async fn broadcast_own_state(&self) {
        let mut own = self.own_load.clone();
        let mut too_long = false;
        loop {
            self.generation.set(self.generation.get() + 1);
            own.mark_unchanged();
            let state = self.own_state();
            let bytes = Bytes::from(state.encode_to_vec());
            if bytes.len() <= STATE_BYTES_MAX {
                too_long = false;
                let (own, peers) = (Arc::new(state.clone()), self.snapshot.borrow().peers.clone());
                self.snapshot.send_replace(Arc::new(ClusterSnapshot { own, peers }));
                self.update_roster();
                let id = self.config.node_id.clone();
                self.gossip().broadcasts.queue_broadcast(StateBroadcast { id, bytes }).await;
            } else if !too_long {
                too_long = true;
                tracing::error!(
                    bytes = bytes.len(),
                    bytes_max = STATE_BYTES_MAX,
                    "this node's state does not fit into a gossip packet; peers keep its previous \
                     state"
                );
            }
            self.wait_for_next_broadcast(&mut own, without_load(state)).await;
        }
    }

    /// In a large cluster, a change of load waits for its turn. Any other change is urgent.
    async fn wait_for_next_broadcast(&self, own: &mut watch::Receiver<OwnLoad>, sent: NodeState) {
        let peers = u32::try_from(self.snapshot.borrow().peers.len()).unwrap_or(u32::MAX);
        let load_at =
            Instant::now() + LOAD_INTERVAL_PER_MEMBER * peers.saturating_sub(SMALL_CLUSTER);
        let mut next_at = Instant::now() + HEARTBEAT_INTERVAL.max(HEARTBEAT_PER_MEMBER * peers);
        loop {
            tokio::time::sleep(BROADCAST_INTERVAL_MIN).await;
            tokio::select! {
                Ok(()) = own.changed() => next_at = load_at,
                () = self.storage.own_state_changed.notified() => {}
                () = tokio::time::sleep_until(next_at) => return,
            }
            if next_at <= Instant::now() || without_load(self.own_state()) != sent {
                return;
            }
        }
    }

    /// Compares the table with the list of `memberlist`, because events may be lost. Restarts
    /// gossip when the list has too many dead members.
    async fn reconcile_members(&self) {
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            let members = self.gossip().members;
            let online = members.online_members().await;
            let alive = online.iter().filter_map(|known| parse_member(known)).collect();
            if self.update_peer_table(MembershipEvent::Members(alive)).changed {
                self.publish_snapshot();
            } else {
                self.update_roster();
            }
            let dead = members.num_members().await.saturating_sub(online.len());
            if dead > DEAD_MEMBERS_MAX.max(online.len()) {
                self.restart_gossip().await;
            }
        }
    }

    /// Restarts gossip on the same address, which removes dead members from the list. To the other
    /// nodes it looks as if this process had restarted quickly.
    pub(crate) async fn restart_gossip(&self) {
        tracing::info!("restarting gossip to remove dead nodes from its list");
        ClusterCounters::count(&self.gossip_context.filter.counters.gossip_restarts);
        let alive: Vec<_> =
            self.peer_table.borrow().peers().values().map(|peer| peer.address).collect();
        self.close_gossip().await;
        while !self.stopped.get() {
            match open_gossip(&self.config, &self.gossip_context).await {
                Ok(gossip) => {
                    self.gossip.replace(gossip);
                    break;
                }
                Err(error) => tracing::warn!(%error, "can't restart gossip yet"),
            }
            tokio::time::sleep(RECONCILE_INTERVAL).await;
        }
        if self.stopped.get() {
            return self.close_gossip().await;
        }
        let members = self.gossip().members;
        // The first node that answers knows all the others.
        for address in alive.into_iter().take(REJOIN_ATTEMPTS_MAX) {
            if members.join(MaybeResolvedAddress::resolved(address)).await.is_ok() {
                break;
            }
        }
    }
}
