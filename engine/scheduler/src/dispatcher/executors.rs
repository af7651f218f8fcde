//! The executors, grouped by what they offer, and the offers of nodes that have left.

use crate::{
    dispatcher::{remote_workers::RETURN_TIME_MAX, reservations::Reservation},
    peer::PeerId,
};
use action::{offer::Offer, resource_limits::ComputeResources};
use base::digest::Digest;
use prost::Message;
use proto::node::{ExecutorOffer, SeenOffer};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long an offer is remembered after its last node has left: longer than a weekend.
const OFFER_MEMORY: Duration = Duration::from_secs(4 * 24 * 3600);
/// Remembered offers without a node. Beyond that, the oldest are forgotten.
const ABSENT_OFFERS_MAX: usize = 64;
/// How long it is remembered which offer a node had, after it has left the cluster.
const NODE_MEMORY: Duration = Duration::from_secs(120);

/// A hash of an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OfferId(u64);

/// The nodes with the same offer.
pub(super) struct OfferGroup {
    pub(super) offer: Offer,
    pub(super) encoded: ExecutorOffer,
    /// When it is forgotten if it has no node by then.
    expires: Duration,
    nodes: u32,
    /// Until then, remote workers that have called another dispatcher may come.
    awaited_until: Duration,
    /// Whether it is that of remote workers, of which none is connected or awaited.
    pub(super) has_departed: bool,
    /// Nodes that take actions, and their slots.
    pub(super) active: u32,
    pub(super) slots: u64,
    /// Those of these nodes that report to another dispatcher.
    pub(super) strays: u32,
    /// Nodes with a free slot, by their free memory and slots.
    pub(super) free: BTreeSet<(u64, u32, PeerId)>,
}

pub(super) struct Executor {
    pub(super) offer: OfferId,
    /// That of its offer.
    pub(super) capacity: ComputeResources,
    pub(super) slots: u32,
    pub(super) is_store_full: bool,
    pub(super) jobs: u32,
    /// Set for a node that sends no reports: its actions that are no jobs here.
    pub(super) unreported: Option<u32>,
    /// Whether it reports to another dispatcher.
    pub(super) is_stray: bool,
    pub(super) reserved: ComputeResources,
    pub(super) reservations: Vec<Reservation>,
}

impl Executor {
    pub(super) const fn is_active(&self) -> bool {
        self.slots > 0 && !self.is_store_full
    }

    /// The share of the node's CPUs that one slot stands for, at most a whole CPU. An action that
    /// declares none reserves it, and so stays off declared CPUs. All slots together always fit.
    pub(super) fn slot_cpu_millis(&self) -> u64 {
        (self.capacity.cpu_millis / u64::from(self.slots.max(1))).min(1000)
    }

    pub(super) fn busy_slots(&self) -> u32 {
        self.jobs.saturating_add(self.unreported.unwrap_or(0))
    }

    pub(super) fn free_slots(&self) -> u32 {
        self.slots.saturating_sub(self.busy_slots())
    }
}

impl OfferGroup {
    fn free_entry(&self, node: PeerId, executor: &Executor) -> (u64, u32, PeerId) {
        let memory = self.offer.capacity().memory_bytes;
        (memory.saturating_sub(executor.reserved.memory_bytes), executor.free_slots(), node)
    }

    fn count(&mut self, node: PeerId, executor: &Executor) {
        if executor.is_active() {
            self.active += 1;
            self.strays += u32::from(executor.is_stray);
            self.slots += u64::from(executor.slots);
        }
        if executor.free_slots() > 0 {
            self.free.insert(self.free_entry(node, executor));
        }
    }

    fn uncount(&mut self, node: PeerId, executor: &Executor) {
        if executor.is_active() {
            self.active -= 1;
            self.strays -= u32::from(executor.is_stray);
            self.slots -= u64::from(executor.slots);
        }
        self.free.remove(&self.free_entry(node, executor));
    }
}

#[derive(Default)]
pub(super) struct Executors {
    nodes: BTreeMap<PeerId, Executor>,
    pub(super) groups: BTreeMap<OfferId, OfferGroup>,
    /// Changes whenever the set of offers does.
    version: u64,
    /// The last known offer of each node, and when that is forgotten.
    last_offers: BTreeMap<PeerId, (OfferId, Duration)>,
    /// Counts the changes of `last_offers`.
    last_offers_version: u64,
}

impl Executors {
    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    /// Changes whenever [`Self::seen_offers`] has news.
    pub(super) const fn seen_version(&self) -> u64 {
        self.version + self.last_offers_version
    }

    pub(super) fn last_offer(&self, node: PeerId) -> Option<&OfferGroup> {
        self.groups.get(&self.last_offers.get(&node)?.0)
    }

    pub(super) fn set_last_offer(&mut self, node: PeerId, offer: OfferId, now: Duration) {
        let earlier = self.last_offers.insert(node, (offer, now + NODE_MEMORY));
        self.last_offers_version += u64::from(earlier.is_none_or(|(id, _)| id != offer));
    }

    pub(super) fn reservations_mut(&mut self, node: PeerId) -> Option<&mut Vec<Reservation>> {
        self.nodes.get_mut(&node).map(|executor| &mut executor.reservations)
    }

    pub(super) fn get(&self, node: PeerId) -> Option<&Executor> {
        self.nodes.get(&node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PeerId, &Executor)> {
        self.nodes.iter().map(|(node, executor)| (*node, executor))
    }

    /// The nodes that send no reports.
    pub(super) fn unreported(&self) -> impl Iterator<Item = PeerId> {
        self.iter().filter_map(|(node, executor)| executor.unreported.map(|_| node))
    }

    /// Notes an offer that was last seen `absent` ago. `None` if this version can't read it.
    pub(super) fn remember(
        &mut self,
        encoded: &ExecutorOffer,
        now: Duration,
        absent: Duration,
    ) -> Option<OfferId> {
        let id = OfferId(Digest::of(&encoded.encode_to_vec()).hash_prefix());
        let expires = now + OFFER_MEMORY.saturating_sub(absent);
        let awaited_until = if absent.is_zero() { now + RETURN_TIME_MAX } else { now };
        if let Some(group) = self.groups.get_mut(&id) {
            group.awaited_until = awaited_until;
            group.expires = group.expires.max(expires);
            return Some(id);
        }
        let (offer, encoded) = (Offer::decode(encoded)?, encoded.clone());
        let free = BTreeSet::new();
        let group = OfferGroup {
            offer,
            encoded,
            expires,
            nodes: 0,
            awaited_until,
            has_departed: false,
            active: 0,
            slots: 0,
            strays: 0,
            free,
        };
        self.groups.insert(id, group);
        self.version += 1;
        Some(id)
    }

    /// Adds a node that has no slots yet.
    pub(super) fn insert(&mut self, node: PeerId, offer: &ExecutorOffer, now: Duration) {
        let Some(offer) = self.remember(offer, now, Duration::ZERO) else { return };
        self.groups.entry(offer).and_modify(|group| group.nodes += 1);
        self.set_last_offer(node, offer, now);
        let executor = Executor {
            offer,
            capacity: self.groups[&offer].offer.capacity(),
            is_stray: false,
            slots: 0,
            is_store_full: false,
            jobs: 0,
            unreported: None,
            reserved: ComputeResources::default(),
            reservations: Vec::new(),
        };
        self.nodes.insert(node, executor);
    }

    pub(super) fn remove(&mut self, node: PeerId, now: Duration) -> Option<Executor> {
        let executor = self.nodes.remove(&node)?;
        let group = self.groups.get_mut(&executor.offer)?;
        group.uncount(node, &executor);
        (group.nodes, group.expires) = (group.nodes - 1, now + OFFER_MEMORY);
        group.awaited_until = now;
        Some(executor)
    }

    /// Changes an executor, if it exists.
    pub(super) fn change(&mut self, node: PeerId, change: impl FnOnce(&mut Executor)) {
        let Some(executor) = self.nodes.get_mut(&node) else { return };
        let Some(group) = self.groups.get_mut(&executor.offer) else { return };
        group.uncount(node, executor);
        change(executor);
        group.count(node, executor);
    }

    pub(super) fn expire_offers(&mut self, now: Duration, is_known: impl Fn(PeerId) -> bool) {
        self.last_offers.retain(|node, (_, expires)| {
            if is_known(*node) {
                *expires = now + NODE_MEMORY;
            }
            now < *expires
        });
        for group in self.groups.values_mut().filter(|group| group.offer.is_remote_worker()) {
            let has_departed = group.nodes == 0 && now >= group.awaited_until;
            self.version += u64::from(group.has_departed != has_departed);
            group.has_departed = has_departed;
        }
        let absent = self.groups.iter().filter(|(_, group)| group.nodes == 0);
        let mut absent: Vec<_> = absent.map(|(id, group)| (group.expires, *id)).collect();
        absent.sort_unstable();
        for (newer, (expires, id)) in absent.into_iter().rev().enumerate() {
            if expires <= now || newer >= ABSENT_OFFERS_MAX {
                self.groups.remove(&id);
                self.version += 1;
            }
        }
    }

    pub(super) fn seen_offers(&self, now: Duration) -> Vec<SeenOffer> {
        let mut nodes = BTreeMap::<OfferId, Vec<u64>>::new();
        for (node, (offer, _)) in &self.last_offers {
            nodes.entry(*offer).or_default().push(node.0);
        }
        let seen = |(id, group): (&OfferId, &OfferGroup)| SeenOffer {
            offer: Some(group.encoded.clone()),
            absent_seconds: match group.nodes {
                0 => (now + OFFER_MEMORY).saturating_sub(group.expires).as_secs().max(1),
                _ => 0,
            },
            nodes: nodes.remove(id).unwrap_or_default(),
        };
        self.groups.iter().map(seen).collect()
    }
}
