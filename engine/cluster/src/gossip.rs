//! The callbacks of `memberlist`. Most of them run while it holds the lock of its list, so they
//! must neither wait nor call it. They send events to [`super::Membership`]. If the queue is full,
//! an event is dropped and counted; the next comparison with the list replaces it.

use crate::{
    peer_table::{Member, NODES_MAX},
    snapshot::{ClusterCounters, ClusterSnapshot, SharedRoster, now},
    warnings::ClusterWarning,
};
use bytes::Bytes;
use memberlist::{
    Broadcast,
    delegate::{
        AliveDelegate, ConflictDelegate, Delegate, EventDelegate, MergeDelegate, NodeDelegate,
        PingDelegate, VoidDelegateError,
    },
    proto::{Meta, NodeState as MemberState},
    queue::TransmitLimitedQueue,
};
use prost::Message;
use proto::node::{ClusterState, NodeMeta};
use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::watch;

/// Bytes of one node's state, which has to fit into a packet.
pub(crate) const STATE_BYTES_MAX: usize = 1024;

/// Bytes that a packet needs for each state in addition: a tag and a length.
const ENVELOPE_BYTES: usize = 8;

/// What happened in the cluster, for [`super::Membership`].
#[derive(Debug)]
pub(crate) enum GossipEvent {
    MemberJoined(Member),
    MemberLeft(Arc<str>),
    /// An encoded `NodeState`.
    NodeState(Bytes),
    /// An encoded `ClusterState`.
    ClusterState(Bytes),
    Warning(ClusterWarning),
}

/// The states to send, the latest of each node.
pub(crate) type StateBroadcastQueue = TransmitLimitedQueue<StateBroadcast, Arc<AtomicUsize>>;

/// The state of one node, to be sent to others.
#[derive(Debug)]
pub(crate) struct StateBroadcast {
    pub(crate) id: Arc<str>,
    pub(crate) bytes: Bytes,
}

impl Broadcast for StateBroadcast {
    type Id = Arc<str>;
    type Message = Bytes;

    fn id(&self) -> Option<&Arc<str>> {
        Some(&self.id)
    }

    fn invalidates(&self, other: &Self) -> bool {
        self.id == other.id
    }

    fn message(&self) -> &Bytes {
        &self.bytes
    }

    fn encoded_len(bytes: &Bytes) -> usize {
        bytes.len() + ENVELOPE_BYTES
    }

    async fn finished(&self) {}
}

/// The receiver of all callbacks.
pub(crate) struct GossipDelegate {
    pub(crate) own_id: Arc<str>,
    pub(crate) meta: NodeMeta,
    pub(crate) events: async_channel::Sender<GossipEvent>,
    pub(crate) counters: Arc<ClusterCounters>,
    pub(crate) snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    pub(crate) storage: Arc<SharedRoster>,
    pub(crate) broadcasts: Arc<StateBroadcastQueue>,
    /// Members that are alive, with this node. `memberlist` would count dead ones too.
    pub(crate) alive_count: Arc<AtomicUsize>,
}

/// Converts a member; `None` where its metadata is malformed.
pub(crate) fn parse_member(known: &MemberState<Arc<str>, SocketAddr>) -> Option<Member> {
    let meta = NodeMeta::decode(known.meta().as_bytes()).ok()?;
    let (id, address) = (known.id().clone(), *known.address());
    Some(Member { id, address, started: meta.started })
}

impl GossipDelegate {
    fn send_event(&self, event: GossipEvent) {
        if self.events.try_send(event).is_err() {
            ClusterCounters::count(&self.counters.dropped);
        }
    }

    fn refuse_member(&self, warning: ClusterWarning) -> Result<(), VoidDelegateError> {
        ClusterCounters::count(&self.counters.refused);
        self.send_event(GossipEvent::Warning(warning));
        Err(VoidDelegateError)
    }
}

impl AliveDelegate for GossipDelegate {
    type Id = Arc<str>;
    type Address = SocketAddr;
    type Error = VoidDelegateError;

    /// Called whenever a node is reported alive, this one included. Nodes are refused here and not
    /// in `notify_merge`, where a refusal would concern the whole list of another node.
    async fn notify_alive(
        &self,
        peer: Arc<MemberState<Arc<str>, SocketAddr>>,
    ) -> Result<(), VoidDelegateError> {
        let (id, address) = (peer.id().clone(), *peer.address());
        let wire = NodeMeta::decode(peer.meta().as_bytes()).ok().map(|meta| meta.wire);
        let wire = wire.filter(|&wire| wire != 0);
        if wire != Some(self.meta.wire) {
            return self.refuse_member(ClusterWarning::IncompatibleNode { id, address, wire });
        }
        let is_known =
            |id: &str| id == &*self.own_id || self.snapshot.borrow().peers.contains_key(id);
        if self.alive_count.load(Relaxed) >= NODES_MAX && !is_known(&id) {
            return self.refuse_member(ClusterWarning::ClusterFull { id, address });
        }
        Ok(())
    }
}

impl EventDelegate for GossipDelegate {
    type Id = Arc<str>;
    type Address = SocketAddr;

    async fn notify_join(&self, node: Arc<MemberState<Arc<str>, SocketAddr>>) {
        self.alive_count.fetch_add(1, Relaxed);
        self.notify_update(node).await;
    }

    async fn notify_leave(&self, node: Arc<MemberState<Arc<str>, SocketAddr>>) {
        self.alive_count.fetch_sub(1, Relaxed);
        self.send_event(GossipEvent::MemberLeft(node.id().clone()));
    }

    /// A node restarted before its death was noticed: only its metadata has changed.
    async fn notify_update(&self, node: Arc<MemberState<Arc<str>, SocketAddr>>) {
        if let Some(member) = parse_member(&node) {
            self.send_event(GossipEvent::MemberJoined(member));
        }
    }
}

impl ConflictDelegate for GossipDelegate {
    type Id = Arc<str>;
    type Address = SocketAddr;

    async fn notify_conflict(
        &self,
        existing: Arc<MemberState<Arc<str>, SocketAddr>>,
        other: Arc<MemberState<Arc<str>, SocketAddr>>,
    ) {
        ClusterCounters::count(&self.counters.conflicts);
        let (id, known, other) = (existing.id().clone(), *existing.address(), *other.address());
        self.send_event(GossipEvent::Warning(ClusterWarning::NameConflict { id, known, other }));
    }
}

impl NodeDelegate for GossipDelegate {
    async fn node_meta(&self, _limit: usize) -> Meta {
        let meta = Meta::try_from(self.meta.encode_to_vec());
        meta.expect("two numbers fit into 512 bytes")
    }

    async fn notify_message(&self, message: Cow<'_, [u8]>) {
        if message.len() > STATE_BYTES_MAX {
            return ClusterCounters::count(&self.counters.malformed);
        }
        self.send_event(GossipEvent::NodeState(Bytes::copy_from_slice(&message)));
    }

    async fn broadcast_messages<F>(
        &self,
        limit: usize,
        _encoded_len: F,
    ) -> impl Iterator<Item = Bytes> + Send
    where
        F: Fn(Bytes) -> (usize, Bytes) + Send + Sync + 'static,
    {
        self.broadcasts.get_broadcasts(limit).await.into_iter()
    }

    /// All known states and the roster, so that a new node learns them at once.
    async fn local_state(&self, _join: bool) -> Bytes {
        let snapshot = self.snapshot.borrow().clone();
        let peers = snapshot.peers.values().filter_map(|peer| peer.state.as_deref());
        let states = [&*snapshot.own].into_iter().chain(peers).cloned().collect();
        let roster = Some(self.storage.roster().for_peers(now()));
        ClusterState { states, roster }.encode_to_vec().into()
    }

    async fn merge_remote_state(&self, states: &[u8], _join: bool) {
        if states.len() > NODES_MAX * (STATE_BYTES_MAX + ENVELOPE_BYTES) {
            return ClusterCounters::count(&self.counters.malformed);
        }
        self.send_event(GossipEvent::ClusterState(Bytes::copy_from_slice(states)));
    }
}

impl MergeDelegate for GossipDelegate {
    type Id = Arc<str>;
    type Address = SocketAddr;
    type Error = VoidDelegateError;

    /// `notify_alive` refuses nodes one by one.
    async fn notify_merge(
        &self,
        _peers: Arc<[MemberState<Arc<str>, SocketAddr>]>,
    ) -> Result<(), VoidDelegateError> {
        Ok(())
    }
}

impl PingDelegate for GossipDelegate {
    type Id = Arc<str>;
    type Address = SocketAddr;

    async fn ack_payload(&self) -> Bytes {
        Bytes::new()
    }

    async fn notify_ping_complete(
        &self,
        _node: Arc<MemberState<Arc<str>, SocketAddr>>,
        _rtt: Duration,
        _payload: Bytes,
    ) {
    }

    /// A node that answers by TCP is alive, even where UDP does not get through.
    fn disable_reliable_pings(&self, _target: &Arc<str>) -> bool {
        false
    }
}

impl Delegate for GossipDelegate {
    type Id = Arc<str>;
    type Address = SocketAddr;
}
