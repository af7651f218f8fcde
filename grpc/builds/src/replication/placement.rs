//! Which nodes keep a build: those that the cache's ranking chooses for its key, so with its zones,
//! weights and roster. Readers do not depend on it, because they query all nodes.

use crate::{nodes::Node, store::Key};
use backends::peers::PeerNetwork;
use base::digest::Digest;
use cluster::{Availability, NodeWeight, Ranking, StorageMember};
use parking_lot::Mutex;
use proto::node::{NodeRole, NodeState};
use std::{
    collections::BTreeMap,
    fmt::Write,
    sync::Arc,
    time::{Duration, Instant},
};

/// The storage nodes at one moment. A standalone node has none.
#[derive(Default)]
pub(crate) struct Placement {
    /// The ID of the cluster's `StorageView`.
    pub view: u64,
    members: Arc<[StorageMember]>,
    own_id: Arc<str>,
    pub(crate) copies: usize,
}

/// Follows the storage nodes.
pub(super) struct Members {
    copies: usize,
    out_after: Duration,
    /// Without `cluster.share` there is no roster. These nodes stand in, with when each was seen.
    unshared: Mutex<BTreeMap<Arc<str>, (StorageMember, Instant)>>,
}

impl Members {
    pub(super) fn new(copies: usize, out_after: Duration) -> Self {
        Self { copies, out_after, unshared: Mutex::default() }
    }

    pub(super) fn placement(&self, network: &PeerNetwork) -> Placement {
        let view = network.peers().storage().borrow().clone();
        let members =
            if view.members.is_empty() { self.unshared(network) } else { view.members.clone() };
        Placement { view: view.id, members, own_id: network.node_id().clone(), copies: self.copies }
    }

    /// A node that is down keeps its place for `out_after`, so that a restart moves nothing.
    fn unshared(&self, network: &PeerNetwork) -> Arc<[StorageMember]> {
        let (mut known, snapshot) = (self.unshared.lock(), network.peers().snapshot());
        known.retain(|_, (_, seen)| seen.elapsed() < self.out_after);
        known.values_mut().for_each(|(member, _)| member.availability = Availability::Down);
        let stores =
            |state: &&NodeState| matches!(state.role(), NodeRole::Both | NodeRole::Storage);
        let states = snapshot.peers.values().filter_map(|peer| peer.state.as_deref());
        for state in states.chain([&*snapshot.own]).filter(stores) {
            let node_id: Arc<str> = state.node_id.as_str().into();
            let member = StorageMember {
                weight: NodeWeight { node_id: node_id.clone(), zone: Arc::default(), capacity: 0 },
                // Any restart may have emptied its disk.
                store_id: state.started,
                started: state.started,
                availability: Availability::Up,
                is_out: false,
            };
            known.insert(node_id, (member, Instant::now()));
        }
        known.values().map(|(member, _)| member.clone()).collect()
    }
}

impl Placement {
    /// The nodes that a build is written to: its owners, with substitutes for those that are down.
    pub(crate) fn replicas(&self, key: Key, is_usable: impl Fn(&Node) -> bool) -> Vec<Node> {
        self.replicas_with_hash(key, is_usable).0
    }

    /// The hash changes with the nodes and their stores, and is never 0.
    pub(super) fn replicas_with_hash(
        &self,
        key: Key,
        is_usable: impl Fn(&Node) -> bool,
    ) -> (Vec<Node>, u64) {
        self.choose(key, |member| member.accepts_replicas() && is_usable(&self.node(member)))
    }

    /// The same hash for the owners, which keep their place while they are down.
    pub(super) fn owners_hash(&self, key: Key) -> u64 {
        self.choose(key, |member| !member.is_out).1
    }

    /// Whether this node is being decommissioned.
    pub(super) fn is_out(&self) -> bool {
        self.members.iter().any(|member| member.is_out && self.node(member) == Node::This)
    }

    pub(super) fn members(&self) -> &Arc<[StorageMember]> {
        &self.members
    }

    fn choose(&self, key: Key, is_eligible: impl Fn(&StorageMember) -> bool) -> (Vec<Node>, u64) {
        let weights: Vec<&NodeWeight> = self.members.iter().map(|member| &member.weight).collect();
        let (mut ranking, mut chosen) = (Ranking::new(&weights), Vec::new());
        ranking.rank(u16::from_be_bytes([key.0[0], key.0[1]]).into());
        let eligible: Vec<bool> = self.members.iter().map(is_eligible).collect();
        ranking.choose(&eligible, self.copies, &mut chosen);
        let (mut nodes, mut names) = (Vec::new(), String::new());
        for member in chosen.iter().map(|at| &self.members[usize::from(*at)]) {
            nodes.push(self.node(member));
            let _ = writeln!(names, "{} {}", member.weight.node_id, member.store_id);
        }
        (nodes, Digest::of(names.as_bytes()).hash_prefix().max(1))
    }

    fn node(&self, member: &StorageMember) -> Node {
        let id = &member.weight.node_id;
        if *id == self.own_id { Node::This } else { Node::Peer(id.clone()) }
    }
}
