//! Metrics of the cluster: its nodes, what each says about itself, and calls to them.

use crate::metrics::{Collector, exposition::MetricsPage, upstreams::breaker_state_value};
use backends::peers::PeerNetwork;
use cache::cluster::Replicas;
use cluster::{ClusterCounters, ClusterSnapshot, NODES_MAX, Peer, StorageView};
use remote::UpstreamHealth;
use std::sync::{Arc, atomic::Ordering::Relaxed};

fn write_gossip_metrics(page: &mut MetricsPage, counts: &ClusterCounters) {
    page.counter("ringforge_gossip_foreign_total", counts.unreadable.load(Relaxed))
        .help("Packets and connections that are undecryptable or not gossip.");
    page.counter("ringforge_gossip_malformed_total", counts.malformed.load(Relaxed))
        .help("Unreadable node states.");
    page.counter("ringforge_gossip_refused_total", counts.refused.load(Relaxed))
        .help("Refused nodes: incompatible wire version, or cluster full.");
    page.counter("ringforge_gossip_conflicts_total", counts.conflicts.load(Relaxed))
        .help("Node name conflicts.");
    page.counter("ringforge_gossip_dropped_total", counts.dropped.load(Relaxed))
        .help("Gossip dropped by a full queue; it is resent.");
    page.counter("ringforge_gossip_joins_failed_total", counts.joins_failed.load(Relaxed))
        .help("Failed attempts to join a seed (cluster.peers) or lost node.");
    page.counter("ringforge_gossip_renewed_total", counts.gossip_restarts.load(Relaxed))
        .help("Gossip restarts to forget dead nodes.");
}

impl Collector for Arc<dyn Replicas> {
    fn collect(&self, page: &mut MetricsPage) {
        let status = self.status();
        page.gauge("ringforge_cluster_uncopied", status.uncopied)
            .help("Replicas of this node's blobs and results that peers may lack.");
        page.gauge("ringforge_cluster_moving", status.is_rebalancing)
            .help("1 while rebalancing after a membership change.");
        page.counter("ringforge_cluster_copied_blobs_total", status.blobs)
            .help("Blobs replicated to peers.");
        page.counter("ringforge_cluster_copied_bytes_total", status.blob_bytes)
            .help("Blob bytes replicated to peers.");
        page.counter("ringforge_cluster_copied_results_total", status.results)
            .help("Action results replicated to peers.");
        page.counter("ringforge_cluster_copies_refused_total", status.refused)
            .help("Replica writes that peers refused, such as oversized blobs.");
    }
}

fn write_peer_metrics(page: &mut MetricsPage, peer: &Peer) {
    let state = peer.state.as_deref().cloned().unwrap_or_default();
    let cache = state.cache.unwrap_or_default();
    page.gauge("ringforge_peer_slots", state.slots).help("The peer's action slots.");
    page.gauge("ringforge_peer_running", state.running).help("The peer's running actions.");
    page.gauge("ringforge_peer_queued", state.queued).help("The peer's queued actions.");
    page.gauge("ringforge_peer_draining", state.draining).help("1 while the peer is draining.");
    page.gauge("ringforge_peer_cache_bytes", cache.bytes).help("Bytes in the peer's store.");
    page.gauge("ringforge_peer_cache_bytes_max", cache.bytes_max)
        .help("The peer's store limit; 0 if its cache is not shared.");
    page.gauge("ringforge_peer_heard_seconds", peer.updated_at.elapsed())
        .help("Time since the peer's last update.");
}

/// Only for peers that were called.
fn write_peer_call_metrics(page: &mut MetricsPage, peer: &UpstreamHealth) {
    page.gauge("ringforge_peer_breaker_state", breaker_state_value(peer.breaker_state))
        .help("Circuit breaker state for peer reads, as for an upstream.");
    page.gauge("ringforge_peer_in_flight", peer.in_flight).help("Peer reads in flight.");
    page.counter("ringforge_peer_calls_total", peer.calls)
        .help("Blob requests to the peer, including refused ones.");
    page.counter("ringforge_peer_outages_total", peer.outages)
        .help("Attempts that found the peer unreachable, slow or busy.");
    page.counter("ringforge_peer_received_bytes_total", peer.bytes_in)
        .help("Blob bytes received from the peer.");
}

impl Collector for Arc<PeerNetwork> {
    fn collect(&self, page: &mut MetricsPage) {
        let peers = self.peers();
        let snapshot = peers.snapshot();
        write_states(page, &snapshot);
        write_storage(page, &peers.storage().borrow().clone());
        page.gauge("ringforge_cluster_nodes_max", NODES_MAX)
            .help("Node limit, including this one.");
        write_gossip_metrics(page, peers.counters());
        for (name, peer) in &snapshot.peers {
            page.with_labels(&[("peer", name)], |page| write_peer_metrics(page, peer));
        }
        for (name, health) in self.connection_health() {
            if snapshot.peers.contains_key(&name) {
                page.with_labels(&[("peer", &name)], |page| write_peer_call_metrics(page, &health));
            }
        }
    }
}

fn write_states(page: &mut MetricsPage, snapshot: &ClusterSnapshot) {
    let count = |is: fn(&Peer) -> bool| snapshot.peers.values().filter(|peer| is(peer)).count();
    let is_draining = |peer: &Peer| peer.state.as_ref().is_some_and(|state| state.draining);
    let (silent, draining) = (count(|peer| peer.state.is_none()), count(is_draining));
    let stalled = count(|peer| peer.state.as_ref().is_some_and(|own| own.stalled && !own.draining));
    let serving = snapshot.peers.len() - silent - draining - stalled;
    let states =
        [("serving", serving), ("draining", draining), ("stalled", stalled), ("silent", silent)];
    for (state, count) in states {
        page.gauge("ringforge_cluster_nodes", count)
            .labels(&[("state", state)])
            .help("Live peers by state; stalled includes recovering, silent = no state received.");
    }
}

fn write_storage(page: &mut MetricsPage, view: &StorageView) {
    let (down, out) = (view.down().count(), view.members.iter().filter(|one| one.is_out).count());
    let up = view.members.len() - down - out;
    for (state, count) in [("up", up), ("down", down), ("decommissioned", out)] {
        page.gauge("ringforge_cluster_storage_nodes", count).labels(&[("state", state)]).help(
            "Storage nodes by state, including this one; down = awaited (cluster.out_after).",
        );
    }
    page.counter("ringforge_cluster_reassignments_total", view.reassignments)
        .help("Changes of partition owners: a storage node joined, or went out.");
    page.gauge("ringforge_cluster_previous_epochs", view.previous.len())
        .help("Earlier placements that reads still query.");
}
