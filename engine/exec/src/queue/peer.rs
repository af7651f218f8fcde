//! The other nodes of the cluster, as the queue knows them from gossip.

use base::digest::Digest;
use proto::node::ExecutorOffer;
use std::sync::Arc;

/// A hash of a node's ID, the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerId(pub(crate) u64);

impl PeerId {
    pub(crate) fn of(node_id: &str) -> Self {
        Self(Digest::of(node_id.as_bytes()).hash_prefix())
    }
}

/// A peer that is alive, and whose disk responds.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerInfo {
    pub(crate) id: PeerId,
    pub(crate) node_id: Arc<str>,
    /// Whether it takes actions.
    pub(crate) has_slots: bool,
    /// Set if its version does not report to the queue.
    pub(crate) legacy: Option<LegacyExecutor>,
}

/// What gossip reveals of a node that does not report to the queue.
#[derive(Clone, Debug, PartialEq)]
pub struct LegacyExecutor {
    /// What it is known to offer.
    pub offer: ExecutorOffer,
    /// 0 if it takes no actions.
    pub slots: u32,
    /// Its running and queued actions.
    pub busy: u32,
}

impl PeerInfo {
    /// A peer of this version.
    #[must_use]
    pub fn new(node_id: Arc<str>, has_slots: bool) -> Self {
        Self { id: PeerId::of(&node_id), node_id, has_slots, legacy: None }
    }

    /// A peer of a version that gets actions, but does not report to the queue.
    #[must_use]
    pub fn legacy(node_id: Arc<str>, executor: LegacyExecutor) -> Self {
        let has_slots = executor.slots > 0;
        Self { legacy: Some(executor), ..Self::new(node_id, has_slots) }
    }
}
