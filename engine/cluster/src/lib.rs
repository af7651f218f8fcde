//! Cluster membership: the members and their last announced states.
//!
//! `membership.rs` turns gossip into a snapshot ([`ClusterPeers`]) that any thread can read. The
//! crate `memberlist` detects failures and carries packets. This crate handles node states,
//! admission, discovery and recovery from partitions. `roster/` tracks the nodes that hold
//! replicas.

mod discovery;
mod gossip;
mod gossip_transport;
mod joining;
mod member_list;
mod membership;
mod peer_table;
mod rendezvous;
mod roster;
mod snapshot;
mod storage_view;
#[cfg(test)]
mod tests;
mod warnings;

pub use crate::{
    joining::JoinState,
    membership::{Membership, start_membership},
    peer_table::NODES_MAX,
    rendezvous::Ranking,
    roster::{DecommissionError, Roster},
    snapshot::{ClusterCounters, ClusterPeers, ClusterSnapshot, Peer},
    storage_view::{Availability, BlobLeases, Epoch, NodeWeight, StorageMember, StorageView},
};

use base::settings::{
    cluster::{GOSSIP_KEYS_MAX, NODE_ID_BYTES_MAX, SEEDS_MAX},
    seeds::Seed,
};
use memberlist::proto::SecretKey;
use proto::node::{CacheState, NodeRole};
use std::{net::SocketAddr, str::FromStr, sync::Arc, time::Duration};

/// The version of everything that nodes send to each other: states, metadata and calls. Nodes
/// refuse those with another version.
pub const CLUSTER_WIRE_VERSION: u32 = 1;

/// The configuration of membership.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The node's name, unique in the cluster.
    pub node_id: Arc<str>,
    /// The address for gossip by TCP and UDP. `[::]` accepts IPv4 too.
    pub listen: SocketAddr,
    /// The address at which others reach `listen`, if it is another one. Where `listen` is
    /// unspecified too, it is the first private address of the machine.
    pub advertise: Option<SocketAddr>,
    /// HOST:PORT at which others reach this node's gRPC services.
    pub endpoint: String,
    /// Where this node looks for others. It may be among them itself. At most `SEEDS_MAX`.
    pub seeds: Vec<Seed>,
    /// How often the seeds are resolved and joined.
    pub resolve_every: Duration,
    /// The first one encrypts, all decrypt. Without keys, gossip is plain text. At most
    /// `GOSSIP_KEYS_MAX`.
    pub keys: Vec<GossipKey>,
    /// When the process started, in milliseconds since 1970. It tells processes of one name apart.
    pub started: u64,
    /// The version of ringforge, for display.
    pub version: String,
    /// What the node does besides accepting requests.
    pub role: NodeRole,
    /// Whether the node reads and writes the cluster's cache.
    pub shares_cache: bool,
    /// How long a storage node may be down before its partitions are reassigned.
    pub out_after: Duration,
    /// How long the node looks for peers before it serves alone.
    pub join_timeout: Duration,
    /// Whether the node stays ready after most storage nodes have vanished.
    pub is_ready_when_isolated: bool,
    /// The factor on the timeouts of probes, and so on the time until a node counts as dead.
    pub timeout_scale: u32,
    /// The roster of the node's previous process.
    pub saved_roster: proto::node::Roster,
    /// [`CLUSTER_WIRE_VERSION`], except in tests.
    pub wire_version: u32,
}

/// What is left to rebalance after a membership change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingRebalancing {
    /// Blobs or results.
    pub any: bool,
    /// Results. Until then, a replica may have an older one than the others.
    pub results: bool,
}

/// How far this node is with replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationProgress {
    /// The [`StorageView::id`] to which `pending` refers.
    pub view: u64,
    /// What the node still has to rebalance.
    pub pending: PendingRebalancing,
    /// The node is shutting down.
    pub is_stopping: bool,
}

/// How far a node is with its current rebalancing; all 0 without one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RebalancingEstimate {
    /// Bytes of the blobs to check.
    pub bytes: u64,
    /// Those that are not checked yet.
    pub bytes_left: u64,
    /// At the speed so far; 0 = unknown.
    pub seconds_left: u64,
}

/// This node's part of the cluster's cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnCache {
    /// The store's capacity, which weights replica placement.
    pub bytes_max: u64,
    /// Bytes that it may use now; for display.
    pub limit_bytes: u64,
    /// Bytes that it keeps.
    pub bytes: u64,
    /// What fails together with this node; may be empty.
    pub zone: String,
    /// Copies that other nodes may lack.
    pub uncopied: u64,
    /// For display.
    pub rebalancing: RebalancingEstimate,
    /// Disks that are out of service.
    pub failed_disks: u32,
    /// Changes when the store or one of its disks is lost. Never 0.
    pub store_id: u64,
    /// How far the node is with replication.
    pub progress: ReplicationProgress,
    /// What its reports of present blobs are worth.
    pub leases: BlobLeases,
}

impl From<&OwnCache> for CacheState {
    fn from(cache: &OwnCache) -> Self {
        Self {
            bytes_max: cache.bytes_max,
            limit_bytes: cache.limit_bytes,
            bytes: cache.bytes,
            zone: cache.zone.clone(),
            uncopied: cache.uncopied,
            moving: cache.progress.pending.any,
            moving_results: cache.progress.pending.results,
            store_id: cache.store_id,
            view: cache.progress.view,
            stopping: cache.progress.is_stopping,
            lease_seconds: cache.leases.seconds,
            lost_blobs: cache.leases.lost_blobs,
            rebalancing_bytes: cache.rebalancing.bytes,
            rebalancing_bytes_left: cache.rebalancing.bytes_left,
            rebalancing_seconds_left: cache.rebalancing.seconds_left,
            failed_disks: cache.failed_disks,
        }
    }
}

/// What other nodes know about this one when they forward actions or look for blobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnLoad {
    /// Actions that may run at the same time.
    pub slots: u32,
    /// Running actions.
    pub running: u32,
    /// Waiting actions.
    pub queued: u32,
    /// Whether the node accepts no further actions.
    pub draining: bool,
    /// Whether an operator has drained it.
    pub drained: bool,
    /// The platform properties that actions can ask for.
    pub platform: Vec<(String, String)>,
    /// A hash of the container images.
    pub images: u64,
    /// A hash of the platform properties in the settings.
    pub offers: u64,
    /// `None` if this node holds no replicas.
    pub cache: Option<OwnCache>,
    /// `None` once the node has read its store.
    pub recovery: Option<Recovery>,
    /// The node that is first in line to own the queue, if it responds slowly; otherwise empty.
    pub slow_owner: String,
}

/// The state of a node that is reading its store. It serves nothing yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Its peers keep waiting for it.
    Progressing,
    /// Its peers wait for `cluster.out_after`.
    Stuck,
}

/// A key for gossip: AES-GCM with 128, 192 or 256 bits.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("Key(…)")]
pub struct GossipKey(SecretKey);

impl FromStr for GossipKey {
    type Err = ClusterError;

    /// Parses base64 of 16, 24 or 32 bytes.
    fn from_str(text: &str) -> Result<Self, ClusterError> {
        // The error must not show the text, which is a secret.
        let refused = || {
            ClusterError::Config(
                "a gossip key must be 16, 24 or 32 bytes, encoded in base64".to_owned(),
            )
        };
        text.trim().parse().map(Self).map_err(|_| refused())
    }
}

impl From<[u8; 32]> for GossipKey {
    fn from(bytes: [u8; 32]) -> Self {
        Self(SecretKey::Aes256(bytes))
    }
}

/// Why a node can't take part in the cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The sockets can't be opened, or there is no address for other nodes.
    #[error("gossip on {listen}: {why}")]
    Listen {
        /// The configured address.
        listen: SocketAddr,
        /// The error.
        why: String,
    },
}

impl ClusterConfig {
    fn validate(&self) -> Result<(), ClusterError> {
        let refuse = |why: String| Err(ClusterError::Config(why));
        if self.node_id.is_empty() || self.node_id.len() > NODE_ID_BYTES_MAX {
            return refuse(format!("the node's name must have 1 to {NODE_ID_BYTES_MAX} bytes"));
        }
        if self.listen.port() == 0 {
            return refuse("gossip needs a port other than 0".to_owned());
        }
        if self.seeds.len() > SEEDS_MAX {
            return refuse(format!("{} seeds exceed the limit of {SEEDS_MAX}", self.seeds.len()));
        }
        if self.keys.len() > GOSSIP_KEYS_MAX {
            return refuse(format!(
                "{} keys exceed the limit of {GOSSIP_KEYS_MAX}",
                self.keys.len()
            ));
        }
        Ok(())
    }
}
