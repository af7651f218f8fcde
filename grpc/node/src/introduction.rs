//! The last steps of joining. When gossip has told a starting node of the cluster, that node must
//! still compute the placement, and the storage nodes must learn of it: they refuse unknown peers,
//! whose clients would then miss the cache.

use backends::peers::PeerNetwork;
use cluster::{JoinState, Membership, StorageView};
use replication::ClusterCache;
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{sync::watch, task::JoinSet, time::timeout};

/// How long connections wait for the first attempt to join.
const FIRST_ATTEMPT_WAIT: Duration = Duration::from_secs(3);
/// How long a node that has found its cluster waits for the storage nodes to acknowledge it.
const INTRODUCTION_WAIT: Duration = Duration::from_secs(10);
/// The time for one of them to respond. It may be starting too, and accept no connections yet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// Gossip may miss a node. One that is unaware of this node for so long is contacted directly.
const GOSSIP_WAIT: Duration = Duration::from_secs(1);

/// Sets `joined` when this node finds everything that the cluster has.
pub(crate) async fn introduce(
    network: Arc<PeerNetwork>,
    membership: Rc<Membership>,
    cache: Option<ClusterCache>,
    joined: watch::Sender<bool>,
) {
    // An error means that the node is stopping.
    let _ = network.peers().join_state().wait_for(|state| *state == JoinState::Joined).await;
    if let Some(cache) = cache {
        let views = network.peers().storage();
        let view = views.borrow().clone();
        let meeting = meet_storage_nodes(&network, &membership, &view);
        if timeout(INTRODUCTION_WAIT, meeting).await.is_err() {
            tracing::warn!("some storage nodes have not acknowledged this node yet");
        }
        // This depends on no other node, and has no time limit: without it, all blobs seem missing.
        wait_for_placement(&cache, &view, &views).await;
        network.runtime().spawn(cache.follow_deletions());
        // Readiness waits for longer. Here, the other nodes may be waiting for this one.
        drop(timeout(PROBE_TIMEOUT, cache.has_deletions().wait_for(|has_them| *has_them)).await);
    }
    joined.send_replace(true);
}

async fn meet_storage_nodes(
    network: &Arc<PeerNetwork>,
    membership: &Membership,
    view: &StorageView,
) {
    let mut unaware: Vec<_> = readable_members(view).cloned().collect();
    while !unaware.is_empty() {
        unaware = still_unaware(network, unaware).await;
        membership.introduce_to(&unaware).await;
    }
}

async fn wait_for_placement(
    cache: &ClusterCache,
    view: &StorageView,
    views: &watch::Receiver<Arc<StorageView>>,
) {
    // If many nodes start together, the placement lags behind the newest view for a while.
    let has_members = |known: &StorageView| {
        readable_members(view).all(|node_id| readable_members(known).any(|other| other == node_id))
    };
    let mut placements = cache.placement();
    let is_complete = |known: &StorageView| has_members(known) || known.id == views.borrow().id;
    let _ = placements.wait_for(|placement| is_complete(placement.view())).await;
}

/// Those of these nodes that do not learn of this one within [`GOSSIP_WAIT`].
async fn still_unaware(network: &Arc<PeerNetwork>, node_ids: Vec<Arc<str>>) -> Vec<Arc<str>> {
    let mut probes = JoinSet::new();
    for node_id in node_ids {
        let Some(peer) = network.connection_to(&node_id) else { continue };
        let probe = async move {
            let until_aware = async {
                while timeout(PROBE_TIMEOUT, peer.is_unaware_of_this_node()).await == Ok(true) {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                }
            };
            timeout(GOSSIP_WAIT, until_aware).await.is_err().then_some(node_id)
        };
        probes.spawn_on(probe, network.runtime());
    }
    let mut unaware = Vec::new();
    while let Some(probed) = probes.join_next().await {
        unaware.extend(probed.ok().flatten());
    }
    unaware
}

fn readable_members(view: &StorageView) -> impl Iterator<Item = &Arc<str>> {
    view.members.iter().filter(|member| member.is_readable()).map(|member| &member.weight.node_id)
}

/// Returns when the node has joined, or has not found a peer at its first attempt. Clients wait in
/// the listeners' queues until then, whether or not they check readiness.
pub(crate) async fn wait_for_first_attempt(
    network: &PeerNetwork,
    mut joined: watch::Receiver<bool>,
    mut has_tokens: watch::Receiver<bool>,
) {
    drop(timeout(FIRST_ATTEMPT_WAIT, has_tokens.wait_for(|has_tokens| *has_tokens)).await);
    let mut state = network.peers().join_state();
    // The state is checked below.
    drop(timeout(FIRST_ATTEMPT_WAIT, state.wait_for(|state| *state != JoinState::Starting)).await);
    if *state.borrow() == JoinState::Joined {
        // The introduction limits its wait for other nodes.
        let _ = joined.wait_for(|joined| *joined).await;
    }
}
