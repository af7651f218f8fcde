//! Which nodes of a cluster keep a blob or an action result.
//!
//! The first bits of a hash name one of [`PARTITIONS`], and rendezvous hashing ranks the storage
//! nodes for it (`cluster::Ranking`). From this ranking, each partition gets:
//!
//! 1. *Owners:* the best nodes that are not out, even if they are down. Rebalancing fills them.
//! 2. *Replicas:* the best nodes that accept writes. These are the owners, with a *substitute* for
//!    each one that is down.
//! 3. The replicas of previous epochs. Reads query them last, until rebalancing has finished.

mod table;
#[cfg(test)]
pub(crate) mod tests;

use self::table::{FALLBACKS, Table};
use base::digest::HASH_BYTES;
use cache::cluster::ClusterLeases;
use cluster::{Availability, PendingRebalancing, StorageMember, StorageView};
use std::sync::Arc;

/// Parts of the hashes that move together. With 100 nodes each has about 330 of them, so that their
/// loads differ by a few hundredths.
const PARTITIONS: usize = 1 << 14;

/// The settings of this node that placement depends on.
#[derive(Clone, Debug)]
pub struct PlacementConfig {
    /// This node's name.
    pub node_id: Arc<str>,
    /// Its failure domain; may be empty.
    pub zone: Arc<str>,
    /// Whether it is a storage node.
    pub holds_replicas: bool,
    /// The replication factor.
    pub copies: usize,
}

/// The nodes of every partition, for one view of the storage nodes.
#[derive(Clone, Debug)]
pub struct Placement {
    config: PlacementConfig,
    view: Arc<StorageView>,
    /// Counts the changes of the members, the epochs and the leases.
    generation: u64,
    /// This node's position among the members.
    own: Option<u16>,
    /// The number of other members that serve reads, and of those that accept replicas.
    readable_others: usize,
    accepting_others: usize,
    /// [`PARTITIONS`], except in tests that need few.
    partitions: usize,
    table: Arc<Table>,
}

fn position(view: &StorageView, node_id: &str) -> Option<u16> {
    let at = view.members.binary_search_by(|member| (*member.weight.node_id).cmp(node_id));
    u16::try_from(at.ok()?).ok()
}

impl Placement {
    /// Computes the placement. Takes about 50 ns for each partition and member.
    #[must_use]
    pub fn new(config: PlacementConfig, view: Arc<StorageView>) -> Self {
        Self::with_partitions(PARTITIONS, config, view)
    }

    /// As [`Self::new`], with another number of partitions.
    pub(super) fn with_partitions(
        partitions: usize,
        config: PlacementConfig,
        view: Arc<StorageView>,
    ) -> Self {
        let table = Arc::new(Table::new(&config, &view, partitions));
        let own = position(&view, &config.node_id);
        let others = view.members.iter().filter(|member| member.weight.node_id != config.node_id);
        let readable_others = others.clone().filter(|member| member.is_readable()).count();
        let accepting_others = others.filter(|member| member.accepts_replicas()).count();
        let generation = 0;
        Self { config, view, generation, own, readable_others, accepting_others, partitions, table }
    }

    /// The placement for another view. It is computed only if the members or the epochs differ.
    #[must_use]
    pub fn for_view(&self, view: Arc<StorageView>) -> Self {
        let has_same_nodes =
            view.members == self.view.members && view.previous == self.view.previous;
        let is_changed = !has_same_nodes || view.leases != self.view.leases;
        let next = match has_same_nodes {
            true => Self { view, ..self.clone() },
            false => Self::with_partitions(self.partitions, self.config.clone(), view),
        };
        Self { generation: self.generation + u64::from(is_changed), ..next }
    }

    /// How long the members keep a blob that they report present.
    pub(super) fn leases(&self) -> ClusterLeases {
        // With one replica, a crash loses blobs seconds before any other node learns of it.
        let seconds = if self.config.copies > 1 { self.view.leases.seconds } else { 0 };
        ClusterLeases { generation: self.generation, seconds }
    }

    /// The storage nodes.
    #[must_use]
    pub const fn view(&self) -> &Arc<StorageView> {
        &self.view
    }

    pub(super) const fn config(&self) -> &PlacementConfig {
        &self.config
    }

    /// Whether everything has the same owners and replicas, with the same processes and stores.
    pub(super) fn has_same_replicas(&self, other: &Self) -> bool {
        // The ID leaves out the stores, because all versions must compute the same one.
        let mut members = self.view.members.iter().zip(other.view.members.iter());
        self.view.id == other.view.id && members.all(|(one, other)| one.store_id == other.store_id)
    }

    /// The member with this name.
    pub(super) fn member(&self, node_id: &str) -> Option<&StorageMember> {
        position(&self.view, node_id).map(|at| self.member_at(at))
    }

    fn member_at(&self, position: u16) -> &StorageMember {
        &self.view.members[usize::from(position)]
    }

    /// The other nodes that serve reads.
    pub(super) fn other_members(&self) -> impl Iterator<Item = &Arc<str>> {
        let readable = self.view.members.iter().filter(|member| member.is_readable());
        readable.map(|member| &member.weight.node_id).filter(|id| **id != self.config.node_id)
    }

    /// Whether no other node serves reads.
    pub(super) const fn is_alone(&self) -> bool {
        self.readable_others == 0
    }

    /// Which requests this node serves; `None` if it holds no replicas.
    pub(super) fn own_availability(&self) -> Option<Availability> {
        let own = self.own.map_or(Availability::Down, |own| self.member_at(own).availability);
        self.config.holds_replicas.then_some(own)
    }

    /// Whether this is a storage node that is shutting down.
    pub(super) fn is_stopping(&self) -> bool {
        self.own_availability() == Some(Availability::Stopping)
    }

    /// The number of other nodes that accept replicas.
    pub(super) const fn other_replicas_count(&self) -> usize {
        self.accepting_others
    }

    /// Whether another node accepts replicas.
    pub(super) const fn has_other_replicas(&self) -> bool {
        self.accepting_others > 0
    }

    /// What is still being rebalanced.
    pub(super) fn pending(&self) -> PendingRebalancing {
        self.view.pending
    }

    /// The number of partitions.
    pub(super) const fn partitions(&self) -> usize {
        self.partitions
    }

    /// The partition of a hash.
    pub(super) fn partition_of(&self, hash: &[u8; HASH_BYTES]) -> usize {
        (usize::from(u16::from_be_bytes([hash[0], hash[1]])) * self.partitions) >> u16::BITS
    }

    fn replica_positions(&self, partition: usize) -> &[u16] {
        let ranks = self.table.ranks.get(partition);
        &ranks[..ranks.len().min(self.config.copies)]
    }

    /// The names of the nodes at these positions, without this node.
    fn others(&self, positions: impl Iterator<Item = u16>) -> impl Iterator<Item = &Arc<str>> {
        let others = positions.filter(|at| Some(*at) != self.own);
        others.map(|at| &self.member_at(at).weight.node_id)
    }

    /// The owners of a partition, best first.
    pub(super) fn owners(&self, partition: usize) -> impl Iterator<Item = &StorageMember> {
        self.table.owners.get(partition).iter().map(|at| self.member_at(*at))
    }

    /// The replicas of a partition, best first.
    pub(super) fn replicas(&self, partition: usize) -> impl Iterator<Item = &Arc<str>> {
        self.replica_positions(partition).iter().map(|at| &self.member_at(*at).weight.node_id)
    }

    /// The replicas of a hash, without this node.
    pub(super) fn other_replicas(
        &self,
        hash: &[u8; HASH_BYTES],
    ) -> impl Iterator<Item = &Arc<str>> {
        self.others(self.replica_positions(self.partition_of(hash)).iter().copied())
    }

    /// The nodes to which rebalancing sends a hash: its other owners that are up. A stopping node
    /// can't wait for an owner to return, so it uses the substitutes too.
    pub(super) fn rebalancing_targets(
        &self,
        hash: &[u8; HASH_BYTES],
    ) -> impl Iterator<Item = &Arc<str>> {
        let partition = self.partition_of(hash);
        let targets = match self.is_stopping() {
            true => self.replica_positions(partition),
            false => self.table.owners.get(partition),
        };
        self.others(targets.iter().copied().filter(|at| self.member_at(*at).accepts_replicas()))
    }

    /// While a change spreads, a node that has not learned of it queries only the old replicas. So
    /// one of those gets every write, too.
    fn bridge(&self, partition: usize) -> Option<u16> {
        if self.view.is_agreed {
            return None;
        }
        let replicas = self.replica_positions(partition);
        let oldest = self.table.oldest.get(partition).iter().copied();
        oldest.min_by_key(|at| (Some(*at) != self.own, !replicas.contains(at)))
    }

    /// The other nodes that get a write for which a client waits, in order.
    pub(super) fn nodes_to_write(
        &self,
        hash: &[u8; HASH_BYTES],
    ) -> impl Iterator<Item = &Arc<str>> {
        let partition = self.partition_of(hash);
        let (bridge, replicas) = (self.bridge(partition), self.replica_positions(partition));
        let replicas = replicas.iter().copied().filter(move |at| Some(*at) != bridge);
        self.others(bridge.into_iter().chain(replicas))
    }

    /// Whether all nodes find a hash that only this node has.
    pub(super) fn is_found_here(&self, hash: &[u8; HASH_BYTES]) -> bool {
        let bridge = self.bridge(self.partition_of(hash));
        bridge.map_or_else(|| self.is_own(hash), |bridge| Some(bridge) == self.own)
    }

    /// The nodes that replace replicas of a hash that fail, in order. `None` is this node.
    pub(super) fn fallbacks(
        &self,
        hash: &[u8; HASH_BYTES],
    ) -> impl Iterator<Item = Option<&Arc<str>>> {
        let ranks = self.table.ranks.get(self.partition_of(hash)).iter().skip(self.config.copies);
        ranks.map(|&at| (Some(at) != self.own).then(|| &self.member_at(at).weight.node_id))
    }

    /// Whether every node that accepts replicas is a replica or a fallback of every hash.
    pub(super) fn ranks_all(&self) -> bool {
        let accepting = self.view.members.iter().filter(|member| member.accepts_replicas());
        accepting.count() <= self.config.copies + FALLBACKS
    }

    /// The other nodes to query for a hash: its owners, those in this node's zone first, then their
    /// substitutes, then the replicas of previous epochs.
    pub(super) fn nodes_to_query(
        &self,
        hash: &[u8; HASH_BYTES],
    ) -> impl Iterator<Item = &Arc<str>> {
        self.others(self.table.queried.get(self.partition_of(hash)).iter().copied())
    }

    /// Whether other nodes query this one for a hash.
    pub(super) fn is_queried_here(&self, hash: &[u8; HASH_BYTES]) -> bool {
        let queried = self.table.queried.get(self.partition_of(hash));
        self.is_own(hash) || self.own.is_some_and(|own| queried.contains(&own))
    }

    /// The position of the first node to query.
    pub(super) fn first_to_query(&self, hash: &[u8; HASH_BYTES]) -> Option<u16> {
        let queried = self.table.queried.get(self.partition_of(hash));
        queried.iter().copied().find(|at| Some(*at) != self.own)
    }

    /// The node from which a data core reads a small blob: usually the first to query. If all other
    /// members own the blob, each node reads from its successor, so that more reads share a call.
    /// With more members, that would put a blob into the page cache of each replica.
    pub(super) fn node_to_read(&self, hash: &[u8; HASH_BYTES]) -> Option<&Arc<str>> {
        let (first, members) = (self.member_at(self.first_to_query(hash)?), &self.view.members);
        let owners = self.table.owners.get(self.partition_of(hash));
        let is_owned_by_all_others = |own: &u16| {
            owners.len() + 1 == members.len() && !owners.contains(own) && !self.pending().any
        };
        let is_near = |member: &StorageMember| member.weight.zone == self.config.zone;
        let successor = (self.own.filter(is_owned_by_all_others))
            .map(|own| &members[(usize::from(own) + 1) % members.len()])
            .filter(|next| next.accepts_replicas() && (is_near(next) || !is_near(first)));
        Some(&successor.unwrap_or(first).weight.node_id)
    }

    /// The other owners of a hash that are up: those in this node's zone, or all if it has none.
    pub(super) fn nearest_owners(&self, hash: &[u8; HASH_BYTES]) -> Vec<Arc<str>> {
        let PlacementConfig { node_id, zone, .. } = &self.config;
        let owners = self.owners(self.partition_of(hash)).filter(|owner| owner.accepts_replicas());
        let owners = owners.map(|owner| &owner.weight).filter(|owner| owner.node_id != *node_id);
        let (near, far): (Vec<_>, Vec<_>) = owners.partition(|owner| owner.zone == *zone);
        let nearest = if near.is_empty() { far } else { near };
        nearest.into_iter().map(|owner| owner.node_id.clone()).collect()
    }

    /// Whether this node is a replica of the hash.
    pub(super) fn is_own(&self, hash: &[u8; HASH_BYTES]) -> bool {
        self.own.is_some_and(|own| self.replica_positions(self.partition_of(hash)).contains(&own))
    }

    /// Whether this node is a replica of the hash, and not merely a substitute.
    pub(super) fn is_owner(&self, hash: &[u8; HASH_BYTES]) -> bool {
        let owners = self.table.owners.get(self.partition_of(hash));
        self.own.is_some_and(|own| owners.contains(&own)) && self.is_own(hash)
    }
}
