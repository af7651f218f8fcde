//! Connects the scheduler with gossip: announces this node's load, and passes on the peers.

use backends::peers::succession::succession;
use cluster::{ClusterPeers, ClusterSnapshot, OwnLoad};
use proto::node::{ExecutorOffer, NodeState, Resources};
use scheduler::{Executions, LegacyExecutor, NodeLoad, PeerInfo};
use std::time::Duration;
use tokio::{sync::watch, time::MissedTickBehavior};

/// How often the scheduler gets the peers, even without a change. It ends pauses then.
const PEER_UPDATE_INTERVAL: Duration = Duration::from_millis(100);

/// What a node announces before its scheduler runs.
pub(super) fn first_load() -> OwnLoad {
    OwnLoad {
        platform: action::platform_properties::machine_properties().into_iter().collect(),
        ..OwnLoad::default()
    }
}

/// Sends this node's load to the others, and the peers to the scheduler. Never ends.
pub(super) async fn exchange_load(
    peers: ClusterPeers,
    own_load: watch::Sender<OwnLoad>,
    executions: Option<Executions>,
) {
    let Some(executions) = executions else { return std::future::pending().await };
    let limits = executions.limits();
    let fingerprints = (limits.images.fingerprint(), limits.platform_properties.fingerprint());
    own_load.send_modify(|own| (own.images, own.offers) = fingerprints);
    let mut load = executions.load();
    load.mark_changed();
    let mut interval = tokio::time::interval(PEER_UPDATE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            alive = load.changed() => {
                if alive.is_err() {
                    return std::future::pending().await;
                }
                let load = *load.borrow_and_update();
                own_load.send_modify(|own| set_load(own, &load));
            }
            _ = interval.tick() => {
                let snapshot = peers.snapshot();
                let peers = peer_infos(&snapshot, executions.offer());
                executions.update_peers(peers, snapshot.own.stalled);
            }
        }
    }
}

fn set_load(own: &mut OwnLoad, load: &NodeLoad) {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    (own.slots, own.running, own.queued) =
        (count(load.slots), count(load.running), count(load.queued));
    own.draining |= load.draining;
    own.drained = load.paused;
}

/// The peers whose disks respond, in the order of succession, then those of earlier versions.
fn peer_infos(snapshot: &ClusterSnapshot, own_offer: Option<&ExecutorOffer>) -> Vec<PeerInfo> {
    let slots = |state: &NodeState| if state.draining { 0 } else { state.slots };
    let current = succession(snapshot).into_iter().filter(|state| !state.stalled);
    let current = current.filter_map(|state| {
        let peer = snapshot.peers.get(&*state.node_id)?;
        Some(
            PeerInfo::new(peer.node_id.clone(), slots(state), state.running)
                .stopping(state.draining),
        )
    });
    let legacy = snapshot.peers.values().filter_map(|peer| {
        let state = peer.state.as_deref().filter(|state| !state.has_queue)?;
        let busy = state.running.saturating_add(state.queued);
        // One that never runs actions offers nothing.
        let offer =
            (state.slots > 0 || busy > 0).then(|| legacy_offer(state, &snapshot.own, own_offer))?;
        Some(
            PeerInfo::legacy(
                peer.node_id.clone(),
                LegacyExecutor { offer, slots: slots(state), busy },
            )
            .stopping(state.draining),
        )
    });
    current.chain(legacy).collect()
}

/// An earlier version announces only hashes of its settings. It is taken to offer what this node
/// does as far as those are equal, and declines an action that it can't run.
fn legacy_offer(
    state: &NodeState,
    own: &NodeState,
    offer: Option<&ExecutorOffer>,
) -> ExecutorOffer {
    let unlimited = Resources { memory_bytes: u64::MAX, cpu_millis: u64::MAX, devices: Vec::new() };
    let plain = ExecutorOffer { capacity: Some(unlimited), ..ExecutorOffer::default() };
    let mut offer = offer.cloned().unwrap_or(plain);
    let value = |at: usize| state.platform.get(at).map(|one| one.value.clone()).unwrap_or_default();
    (offer.os, offer.isa, offer.pool_only) = (value(0), value(1), false);
    if state.images != own.images {
        (offer.images, offer.image_registries) = (Vec::new(), Vec::new());
    }
    if state.offers != own.offers {
        (offer.properties, offer.devices) = (Vec::new(), Vec::new());
        (offer.root, offer.namespaces, offer.containers) = (false, false, false);
    }
    offer
}
