//! [`Roster`]: derives the [`StorageView`] from the states of the members, and remembers what
//! gossip forgets.
//!
//! 1. A storage node that disappears or stalls is *down*. It keeps its partitions.
//! 2. After `cluster.out_after`, or when an operator decommissions it, it is *out*. That time
//!    starts again while the node reports progress in reading its store.
//! 3. Whenever the set of nodes that accept replicas changes, the old set becomes a previous epoch.
//! 4. Each storage node announces the view for which it has finished rebalancing. When all are up
//!    and have finished for the current view, the previous epochs are retired.
//! 5. This node is *isolated* while more storage nodes have vanished than it sees. One that becomes
//!    out stops counting, unless this node is isolated by then.
//!
//! Nodes merge their rosters when they synchronize (`exchange.rs`), so a new node knows both the
//! nodes that are down and the previous epochs. Rosters need not agree: the nodes that are down
//! only decide when data moves, and a superfluous epoch only costs queries.

mod exchange;
#[cfg(test)]
mod tests;

use crate::{
    NODES_MAX, PendingRebalancing,
    storage_view::{Availability, BlobLeases, Epoch, NodeWeight, StorageMember, StorageView},
};
use base::digest::Digest;
use proto::node::{CacheState, NodeState};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    sync::Arc,
    time::{Duration, Instant},
};

/// Previous epochs that are remembered.
const EPOCHS_MAX: usize = 32;
/// The shortest life of a previous epoch. Older versions and nodes without replicas do not announce
/// their view, and need this time to learn of a change.
const EPOCH_LIFE_MIN: Duration = Duration::from_secs(3);
/// How long a node that is out is remembered, so that an outdated roster cannot bring it back.
const OUT_REMEMBERED: Duration = Duration::from_secs(24 * 3600);
/// Nodes that one node decommissions at a time. Their hashes must fit into its state.
const DECOMMISSIONS_MAX: usize = 32;
/// How long a request to decommission a node is announced.
const DECOMMISSION_ANNOUNCED: Duration = Duration::from_secs(60);

/// Why nodes can't be decommissioned.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecommissionError {
    /// The request is empty or too long.
    #[error("name 1 to {DECOMMISSIONS_MAX} nodes")]
    Count,
    /// No storage node has this name.
    #[error("{0:?} is not a storage node of this cluster")]
    Unknown(String),
    /// The data would have nowhere to go.
    #[error("no other storage node is up to take the data")]
    NoneLeft,
    /// This node would go on writing to the decommissioned ones.
    #[error("{0} runs an older version; update it first")]
    OlderVersion(Arc<str>),
}

#[derive(Debug)]
struct Entry {
    member: StorageMember,
    down_since: Option<Instant>,
    /// The node's version announces no view.
    is_older: bool,
    /// It has neither announced its stop nor was decommissioned.
    may_be_serving: bool,
    /// It counts toward this node's isolation.
    has_vanished: bool,
}

/// The storage nodes that this node knows or has known. It gets the time from its caller, so that
/// tests can replay any history.
#[derive(Debug)]
pub struct Roster {
    own_id: Arc<str>,
    out_after: Duration,
    entries: BTreeMap<Arc<str>, Entry>,
    current: Epoch,
    previous: Vec<Epoch>,
    changed_at: Instant,
    /// Whether clients may have written to this node as a member of a cluster, even a lone one.
    has_joined: bool,
    /// False with `cluster.ready_when_isolated`.
    detects_isolation: bool,
    /// The hashes of processes to decommission, each with the time of the last request.
    decommissions: BTreeMap<u64, Instant>,
    view: Arc<StorageView>,
}

impl Roster {
    /// An empty roster.
    #[must_use]
    pub fn new(own_id: Arc<str>, out_after: Duration, now: Instant) -> Self {
        let (entries, current, previous, decommissions, view) = Default::default();
        let (changed_at, has_joined) = (now, false);
        Self {
            own_id,
            out_after,
            entries,
            current,
            previous,
            changed_at,
            has_joined,
            detects_isolation: true,
            decommissions,
            view,
        }
    }

    /// The result of the last [`Self::update`].
    #[must_use]
    pub const fn view(&self) -> &Arc<StorageView> {
        &self.view
    }

    /// Notes that this node serves as a cluster of one.
    pub const fn found_cluster(&mut self) {
        self.has_joined = true;
    }

    /// Makes this node never count as isolated.
    pub const fn ignore_isolation(&mut self) {
        self.detects_isolation = false;
    }

    /// Applies the states of all live members, including this node, and the passage of time.
    pub fn update(&mut self, states: &[&NodeState], now: Instant) {
        self.update_entries(states, now);
        self.update_epochs(now);
        let members = self.entries.values().map(|entry| &entry.member);
        let members: Arc<[StorageMember]> =
            members.filter(|member| member.is_readable() || !member.is_out).cloned().collect();
        let mut view = StorageView::clone(&self.view);
        if members != view.members {
            view.reassignments += u64::from(!owners(&members).eq(owners(&view.members)));
            (view.id, view.members, self.changed_at) = (view_id(&members), members, now);
        }
        (view.pending, view.is_agreed) = progress(states, view.id);
        view.leases = leases(states);
        self.update_absent(states, &mut view);
        let is_up = |member: &StorageMember| member.availability == Availability::Up;
        let is_old = now.duration_since(self.changed_at) >= EPOCH_LIFE_MIN;
        if is_old && !view.pending.any && view.members.iter().all(is_up) {
            self.previous.clear();
        }
        if *view.previous != *self.previous {
            view.previous = self.previous.as_slice().into();
        }
        if view != *self.view {
            self.view = Arc::new(view);
        }
    }

    /// Step 5.
    fn update_absent(&mut self, states: &[&NodeState], view: &mut StorageView) {
        let storage = states.iter().filter(|state| state.cache.is_some());
        let present: BTreeSet<&str> = storage.map(|state| &*state.node_id).collect();
        let mut absent = Vec::new();
        for (node_id, entry) in &mut self.entries {
            let is_absent = !present.contains(&**node_id) && *node_id != self.own_id;
            let counts = !entry.member.is_out || entry.has_vanished && view.is_isolated;
            entry.has_vanished = is_absent && entry.may_be_serving && counts;
            if is_absent && (entry.may_be_serving || !entry.member.is_out) {
                absent.push(node_id.clone());
            }
        }
        let vanished = self.entries.values().filter(|entry| entry.has_vanished).count();
        view.is_isolated = self.detects_isolation && vanished > present.len();
        view.absent = absent.into();
    }

    fn update_entries(&mut self, states: &[&NodeState], now: Instant) {
        let decommissioned = states.iter().flat_map(|state| &state.decommissioned);
        let decommissioned: BTreeSet<u64> = decommissioned.copied().collect();
        let (mut responsive, mut recovering) = (BTreeSet::new(), BTreeSet::new());
        for state in states {
            match (&state.cache, self.entries.get_mut(&*state.node_id)) {
                (Some(cache), _) => {
                    self.record_state(state, cache);
                    responsive.extend((!state.stalled).then_some(&*state.node_id));
                    recovering.extend(state.recovering.then_some(&*state.node_id));
                }
                // It has returned with another role.
                (None, Some(entry)) => (entry.member.is_out, entry.may_be_serving) = (true, false),
                (None, None) => {}
            }
        }
        self.decommissions.retain(|_, at| now.duration_since(*at) < DECOMMISSION_ANNOUNCED);
        for (node_id, Entry { member, down_since, may_be_serving, .. }) in &mut self.entries {
            if responsive.contains(&**node_id) {
                (*down_since, member.is_out) = (None, false);
            } else {
                member.availability = Availability::Down;
                if recovering.contains(&**node_id) {
                    *down_since = Some(now);
                }
                member.is_out |=
                    now.duration_since(*down_since.get_or_insert(now)) >= self.out_after;
            }
            if !decommissioned.is_empty() && decommissioned.contains(&process_hash(member)) {
                (member.is_out, *may_be_serving) = (true, false);
                if *node_id == self.own_id {
                    // The node announces this itself for as long as it runs.
                    self.decommissions.insert(process_hash(member), now);
                }
            }
        }
        let mut excess = self.entries.len().saturating_sub(NODES_MAX);
        self.entries.retain(|_, entry| {
            let Some(since) = entry.down_since.filter(|_| entry.member.is_out) else { return true };
            let is_kept = excess == 0 && now.duration_since(since) < OUT_REMEMBERED;
            excess = excess.saturating_sub(1);
            is_kept
        });
    }

    fn record_state(&mut self, state: &NodeState, cache: &CacheState) {
        let is_older = cache.store_id == 0;
        let is_stopping = if is_older { state.draining } else { cache.stopping };
        let member = StorageMember {
            weight: NodeWeight {
                node_id: state.node_id.as_str().into(),
                zone: cache.zone.as_str().into(),
                capacity: cache.bytes_max,
            },
            // Any restart of an older version may have lost the store.
            store_id: if is_older { state.started } else { cache.store_id },
            started: state.started,
            availability: if is_stopping { Availability::Stopping } else { Availability::Up },
            is_out: false,
        };
        match self.entries.entry(member.weight.node_id.clone()) {
            btree_map::Entry::Occupied(known) => {
                let known = known.into_mut();
                known.member = StorageMember { is_out: known.member.is_out, ..member };
                (known.is_older, known.may_be_serving) = (is_older, !is_stopping);
            }
            btree_map::Entry::Vacant(new) => {
                let (may_be_serving, has_vanished) = (!is_stopping, false);
                new.insert(Entry {
                    member,
                    down_since: None,
                    is_older,
                    may_be_serving,
                    has_vanished,
                });
            }
        }
    }

    fn update_epochs(&mut self, now: Instant) {
        let members = self.entries.values().map(|entry| &entry.member);
        let accepting = members.filter(|member| member.accepts_replicas());
        let next: Epoch = accepting.map(|member| member.weight.clone()).collect();
        if next == self.current {
            return;
        }
        let mut ended = std::mem::replace(&mut self.current, next);
        if !self.has_joined {
            // The epoch that ends for the cluster is the one without this node.
            let others = self.current.iter().filter(|weight| weight.node_id != self.own_id);
            ended = others.cloned().collect();
            self.has_joined = !ended.is_empty();
        }
        self.previous.retain(|epoch| *epoch != self.current);
        self.remember_epoch(ended);
        self.changed_at = now;
    }

    fn remember_epoch(&mut self, epoch: Epoch) {
        if epoch.is_empty() || epoch == self.current || self.previous.contains(&epoch) {
            return;
        }
        if self.previous.len() == EPOCHS_MAX {
            // The oldest epoch has most of the data. What was written in the next one was recently
            // used, so rebalancing has moved it first.
            self.previous.remove(1);
        }
        self.previous.push(epoch);
    }

    pub(crate) fn contains(&self, node_id: &str) -> bool {
        self.entries.contains_key(node_id)
    }

    /// Starts or continues to decommission nodes. Returns whether the others have all their data.
    ///
    /// # Errors
    /// The request can't be carried out; nothing has changed.
    pub fn decommission(
        &mut self,
        node_ids: &[String],
        now: Instant,
    ) -> Result<bool, DecommissionError> {
        let find = |node_id: &String| {
            let entry = self.entries.get(&**node_id).map(|entry| &entry.member);
            entry.ok_or_else(|| DecommissionError::Unknown(node_id.clone()))
        };
        let members = node_ids.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        let mut live = self.entries.iter().filter(|(_, entry)| entry.member.is_readable());
        if let Some((node_id, _)) = live.find(|(_, entry)| entry.is_older) {
            return Err(DecommissionError::OlderVersion(node_id.clone()));
        }
        let stays = |weight: &NodeWeight| node_ids.iter().all(|id| **id != *weight.node_id);
        if !self.current.iter().any(stays) {
            return Err(DecommissionError::NoneLeft);
        }
        let mut decommissions = self.decommissions.clone();
        decommissions.extend(members.iter().map(|member| (process_hash(member), now)));
        if members.is_empty() || decommissions.len() > DECOMMISSIONS_MAX {
            return Err(DecommissionError::Count);
        }
        self.decommissions = decommissions;
        let is_settled = self.previous.is_empty() && !self.view.pending.any;
        Ok(is_settled && members.iter().all(|member| member.is_out))
    }

    /// The value of `NodeState.decommissioned` for this node.
    #[must_use]
    pub fn decommissioned(&self) -> Vec<u64> {
        self.decommissions.keys().copied().collect()
    }
}

fn owners(members: &[StorageMember]) -> impl Iterator<Item = &NodeWeight> {
    members.iter().filter(|member| !member.is_out).map(|member| &member.weight)
}

/// What the live members have left to rebalance, and whether all have announced the view.
fn progress(states: &[&NodeState], view_id: u64) -> (PendingRebalancing, bool) {
    let (mut pending, mut is_agreed) = (PendingRebalancing::default(), true);
    for cache in states.iter().filter(|state| !state.stalled).flat_map(|state| &state.cache) {
        let is_behind = cache.store_id != 0 && cache.view != view_id;
        is_agreed &= !is_behind;
        pending.any |= is_behind || cache.moving;
        pending.results |= is_behind || cache.moving_results;
    }
    (pending, is_agreed)
}

fn leases(states: &[&NodeState]) -> BlobLeases {
    let caches = states.iter().flat_map(|state| &state.cache);
    BlobLeases {
        seconds: caches.clone().map(|cache| cache.lease_seconds).min().unwrap_or(0),
        lost_blobs: caches.map(|cache| cache.lost_blobs).fold(0, u64::wrapping_add),
    }
}

fn view_id(members: &[StorageMember]) -> u64 {
    let mut bytes = Vec::new();
    for member in members {
        let NodeWeight { node_id, zone, capacity } = &member.weight;
        // Nodes may know different processes of a member that is down.
        let started = if member.is_readable() { member.started } else { 0 };
        bytes.extend([node_id.as_bytes(), &[0], zone.as_bytes(), &[0]].concat());
        bytes.extend([capacity.to_le_bytes(), started.to_le_bytes()].concat());
        bytes.extend([member.availability as u8, member.is_out.into()]);
    }
    short_hash(&bytes)
}

/// Names one process of a node, so that a later one can join again.
fn process_hash(member: &StorageMember) -> u64 {
    short_hash(&[member.weight.node_id.as_bytes(), &member.started.to_le_bytes()].concat())
}

/// The same on all nodes and in all versions.
fn short_hash(bytes: &[u8]) -> u64 {
    let digest = Digest::of(bytes);
    u64::from_le_bytes(std::array::from_fn(|at| digest.hash()[at]))
}
