//! Executors that send this dispatcher no reports. Their slots are counted from gossip.
//!
//! Nodes of earlier versions never report. A node of this version is a *stray* if it reports to
//! another dispatcher, because it or a member of this one can't reach the queue's owner. The
//! members may still reach the stray, and it starts their actions if it has a free slot. Its offer
//! comes from the member to which it reports.

use crate::{
    dispatcher::{Dispatcher, SILENCE_MAX},
    peer::{PeerId, PeerInfo},
};
use proto::node::SeenOffer;
use std::{collections::BTreeMap, time::Duration};

/// Nodes that a message names.
const LISTED_NODES_MAX: usize = 4;

impl Dispatcher {
    /// Takes the peers as gossip knows them, in the order of succession.
    pub(crate) fn update_peers(&mut self, peers: &[PeerInfo]) {
        self.names = peers.iter().map(|peer| (peer.id, peer.node_id.clone())).collect();
        let reporting = peers.iter().filter(|peer| peer.legacy.is_none());
        self.expected = reporting.clone().map(|peer| peer.id).collect();
        let is_in_use = !self.members.is_empty();
        let missing =
            reporting.filter(|one| is_in_use && one.slots > 0 && !self.is_attached(one.id));
        let since = |id| self.missing_executors.get(&id).copied().unwrap_or(self.now);
        self.missing_executors = missing.map(|peer| (peer.id, since(peer.id))).collect();
        // Gossip drops a dead node sooner than this.
        let stray_after = self.config.scaled(SILENCE_MAX);
        let is_stray = |peer: &PeerInfo| {
            let since = self.missing_executors.get(&peer.id);
            since.is_some_and(|since: &Duration| self.now - *since >= stray_after)
        };
        let unreported = peers.iter().filter(|peer| peer.legacy.is_some() || is_stray(peer));
        let unreported: BTreeMap<_, _> =
            unreported.filter(|one| !self.is_attached(one.id)).map(|one| (one.id, one)).collect();
        let gone = self.executors.unreported().filter(|node| !unreported.contains_key(node));
        for node in gone.collect::<Vec<_>>() {
            self.remove_executor(node);
        }
        unreported.into_values().for_each(|peer| self.count_unreported(peer));
    }

    fn count_unreported(&mut self, peer: &PeerInfo) {
        if self.executors.get(peer.id).is_none() {
            let last_offer = || self.executors.last_offer(peer.id).map(|group| &group.encoded);
            let Some(offer) = peer.legacy.as_ref().or_else(last_offer).cloned() else { return };
            self.add_executor(peer.id, &offer);
        }
        self.executors.change(peer.id, |executor| {
            executor.slots = peer.slots;
            executor.unreported = Some(peer.busy.saturating_sub(executor.jobs));
            executor.is_stray = peer.legacy.is_none();
        });
        self.update_forecasts(peer.id);
    }

    /// The offers of the executors that report here, for a node that does not own the queue.
    pub(crate) fn stray_offers(&self) -> Vec<SeenOffer> {
        let is_member = |node: &u64| PeerId(*node) != self.own && self.is_attached(PeerId(*node));
        if self.members.keys().all(|node| *node == self.own) {
            return Vec::new();
        }
        let mut offers = self.executors.seen_offers(self.now);
        offers.iter_mut().for_each(|offer| offer.nodes.retain(is_member));
        offers.retain(|offer| !offer.nodes.is_empty());
        offers
    }

    /// Says which executors do not report here; `None` if all do.
    pub(super) fn describe_missing(&self) -> Option<String> {
        let missing = self.missing_executors.keys().filter(|node| !self.is_attached(**node));
        let names = self.list_names(missing.copied());
        (!names.is_empty())
            .then(|| format!("the queue on {} gets no reports from {names}", self.node_id))
    }

    /// A node's ID, if it is this node or gossip knows it; or the name of a remote worker.
    pub(super) fn name(&self, node: PeerId) -> Option<&str> {
        let name = if node == self.own { Some(&self.node_id) } else { self.names.get(&node) };
        name.or_else(|| self.workers.names.get(&node)).map(|name| &**name)
    }

    /// The IDs of some of these nodes, for a message.
    pub(super) fn list_names(&self, nodes: impl IntoIterator<Item = PeerId>) -> String {
        let names = nodes.into_iter().map(|node| self.name(node).unwrap_or("an unknown node"));
        let mut names: Vec<&str> = names.take(LISTED_NODES_MAX + 1).collect();
        if let Some(last) = names.get_mut(LISTED_NODES_MAX) {
            *last = "…";
        }
        names.join(", ")
    }
}
