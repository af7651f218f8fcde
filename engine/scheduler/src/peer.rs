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
    /// 0 if it takes no actions.
    pub(crate) slots: u32,
    /// Its taken slots; for an earlier version, its queued actions too.
    pub(crate) busy: u32,
    /// Whether it shuts down.
    pub(crate) is_stopping: bool,
    /// Set if its version does not report to the queue: what it is known to offer.
    pub(crate) legacy: Option<ExecutorOffer>,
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
    /// A peer of this version, with `busy` of its `slots` taken.
    #[must_use]
    pub fn new(node_id: Arc<str>, slots: u32, busy: u32) -> Self {
        Self { id: PeerId::of(&node_id), node_id, slots, busy, is_stopping: false, legacy: None }
    }

    /// A peer of a version that gets actions, but does not report to the queue.
    #[must_use]
    pub fn legacy(node_id: Arc<str>, executor: LegacyExecutor) -> Self {
        Self { legacy: Some(executor.offer), ..Self::new(node_id, executor.slots, executor.busy) }
    }

    /// Sets whether it shuts down.
    #[must_use]
    pub fn stopping(self, is_stopping: bool) -> Self {
        Self { is_stopping, ..self }
    }
}
