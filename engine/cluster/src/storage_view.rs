//! [`StorageView`]: the nodes that hold replicas, as placement needs them. Executors and frontends
//! are not part of it, so they can come and go without any effect on the cache.

use crate::PendingRebalancing;
use std::sync::Arc;

/// What determines a node's share of the replicas.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeWeight {
    /// The node's name.
    pub node_id: Arc<str>,
    /// Its failure domain, such as a rack; may be empty.
    pub zone: Arc<str>,
    /// Bytes that its store keeps; 0 = unknown.
    pub capacity: u64,
}

/// The nodes that accepted replicas at some time, sorted by name.
pub type Epoch = Arc<[NodeWeight]>;

/// Which requests a storage node serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// Reads and writes.
    Up,
    /// Only reads: the node is shutting down.
    Stopping,
    /// None: the node has stopped, is unreachable, or its disk is stalled.
    Down,
}

/// A node that holds replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageMember {
    /// Its name and share.
    pub weight: NodeWeight,
    /// Changes when its store is lost.
    pub store_id: u64,
    /// When its process started.
    pub started: u64,
    /// Which requests it serves.
    pub availability: Availability,
    /// Its partitions belong to other nodes. It still serves reads while it is alive.
    pub is_out: bool,
}

impl StorageMember {
    /// Whether new data is written to this node.
    #[must_use]
    pub fn accepts_replicas(&self) -> bool {
        self.availability == Availability::Up && !self.is_out
    }

    /// Whether this node serves reads.
    #[must_use]
    pub fn is_readable(&self) -> bool {
        self.availability != Availability::Down
    }
}

/// How long blobs stay after they were reported present, and how often that has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobLeases {
    /// The length of a lease; 0 if nothing is promised.
    pub seconds: u32,
    /// Blobs that were damaged, or evicted during their lease.
    pub lost_blobs: u64,
}

/// The storage nodes at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageView {
    /// A hash of the members. Nodes with the same ID compute the same placement.
    pub id: u64,
    /// Sorted by name, without nodes that are both down and out.
    pub members: Arc<[StorageMember]>,
    /// The epochs whose replicas may have data that the current ones lack, oldest first.
    pub previous: Arc<[Epoch]>,
    /// What any member still has to rebalance.
    pub pending: PendingRebalancing,
    /// Whether every live member has announced this view.
    pub is_agreed: bool,
    /// How often partitions were reassigned since this node started.
    pub reassignments: u64,
    /// The shortest lease of the live members, and the sum of their losses.
    pub leases: BlobLeases,
    /// The storage nodes that gossip lacks, and that are only down or may be serving elsewhere.
    pub absent: Arc<[Arc<str>]>,
    /// Whether most storage nodes have vanished together, so that this node may be cut off.
    pub is_isolated: bool,
}

impl StorageView {
    /// The members that are down, and keep their partitions for now.
    pub fn down(&self) -> impl Iterator<Item = &Arc<str>> {
        let down = self.members.iter().filter(|member| !member.is_readable());
        down.map(|member| &member.weight.node_id)
    }
}
