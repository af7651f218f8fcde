//! The last snapshot of the cluster. Any thread can read it without waiting, including a data core,
//! which has no tokio runtime.

use crate::{DecommissionError, JoinState, Roster, StorageView};
use parking_lot::{Mutex, MutexGuard};
use proto::node::NodeState;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};
use tokio::sync::{Notify, watch};

/// Another node of the cluster that is alive.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Unique in the cluster.
    pub node_id: Arc<str>,
    /// The address of its gossip. The address of its gRPC services is in its state.
    pub address: SocketAddr,
    /// When it started, by its own clock, in milliseconds since 1970.
    pub started: u64,
    /// Its last state; `None` until the first one arrives.
    pub state: Option<Arc<NodeState>>,
    /// When its state arrived, or when it joined if there is none yet.
    pub updated_at: Instant,
}

/// The cluster as this node knows it.
#[derive(Clone, Debug)]
pub struct ClusterSnapshot {
    /// The state of this node, as the others get it.
    pub own: Arc<NodeState>,
    /// All other nodes that are alive, by name.
    pub peers: BTreeMap<Arc<str>, Peer>,
}

/// The counters of gossip since the node started.
#[derive(Debug, Default)]
pub struct ClusterCounters {
    /// Packets and connections that no key opens, or that are no gossip.
    pub unreadable: AtomicU64,
    /// Malformed states from members.
    pub malformed: AtomicU64,
    /// Refusals of a node: it has another wire version, or the cluster is full.
    pub refused: AtomicU64,
    /// Times that two processes had one name.
    pub conflicts: AtomicU64,
    /// Events dropped because the queue was full. The next comparison replaces them.
    pub dropped: AtomicU64,
    /// Failed attempts to join a seed or a lost peer.
    pub joins_failed: AtomicU64,
    /// Restarts of gossip, which remove dead nodes from its list.
    pub gossip_restarts: AtomicU64,
}

impl ClusterCounters {
    pub(crate) fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Relaxed);
    }
}

/// The roster, which the membership loop shares with gossip and with requests.
#[derive(Debug)]
pub(crate) struct SharedRoster {
    roster: Mutex<Roster>,
    pub(crate) view: watch::Sender<Arc<StorageView>>,
    /// Notified when this node has news that is not part of its load.
    pub(crate) own_state_changed: Notify,
}

impl SharedRoster {
    pub(crate) fn new(roster: Roster) -> Self {
        let view = watch::Sender::new(roster.view().clone());
        Self { roster: Mutex::new(roster), view, own_state_changed: Notify::new() }
    }

    pub(crate) fn roster(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock()
    }
}

pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// A handle to the snapshot. Cheap to clone; usable on any thread.
#[derive(Clone, Debug)]
pub struct ClusterPeers {
    pub(crate) snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    pub(crate) counters: Arc<ClusterCounters>,
    pub(crate) storage: Arc<SharedRoster>,
    pub(crate) join_state: watch::Receiver<JoinState>,
}

impl ClusterPeers {
    /// The last snapshot.
    #[must_use]
    pub fn snapshot(&self) -> Arc<ClusterSnapshot> {
        self.snapshot.borrow().clone()
    }

    /// Another node by its name, if it is alive.
    #[must_use]
    pub fn get(&self, node_id: &str) -> Option<Peer> {
        self.snapshot.borrow().peers.get(node_id).cloned()
    }

    /// A receiver that gets each change of the snapshot.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<ClusterSnapshot>> {
        self.snapshot.clone()
    }

    /// The storage nodes. They change far less often than the snapshot.
    #[must_use]
    pub fn storage(&self) -> watch::Receiver<Arc<StorageView>> {
        self.storage.view.subscribe()
    }

    /// How far this node is with joining.
    #[must_use]
    pub fn join_state(&self) -> watch::Receiver<JoinState> {
        self.join_state.clone()
    }

    /// The next process's [`crate::ClusterConfig::saved_roster`].
    #[must_use]
    pub fn roster_for_restart(&self) -> proto::node::Roster {
        self.storage.roster().for_restart(now())
    }

    /// Whether the node is alive, or the roster still has it.
    #[must_use]
    pub fn knows(&self, node_id: &str) -> bool {
        let snapshot = self.snapshot();
        snapshot.own.node_id == node_id
            || snapshot.peers.contains_key(node_id)
            || self.storage.roster().contains(node_id)
    }

    /// See [`Roster::decommission`].
    ///
    /// # Errors
    /// The request can't be carried out.
    pub fn decommission(&self, node_ids: &[String]) -> Result<bool, DecommissionError> {
        let is_done = self.storage.roster().decommission(node_ids, now())?;
        self.storage.own_state_changed.notify_one();
        Ok(is_done)
    }

    /// The counters since the node started.
    #[must_use]
    pub fn counters(&self) -> &ClusterCounters {
        &self.counters
    }
}

/// The compiler checks that the handle is usable on any thread.
const _: fn() = || {
    fn is_shared<T: Send + Sync + Clone>() {}
    is_shared::<ClusterPeers>();
};
