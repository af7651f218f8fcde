//! Configures and starts `memberlist`, the gossip failure detector (SWIM with Lifeguard).

use crate::{
    ClusterConfig, ClusterError,
    gossip::{GossipDelegate, StateBroadcastQueue},
    gossip_transport::{FilteredTransport, FilteredTransportOptions, GossipFilter},
    snapshot::{ClusterSnapshot, SharedRoster},
};
use memberlist::{
    Memberlist, Options,
    proto::{EncryptionAlgorithm, SecretKey},
};
use proto::node::NodeMeta;
use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};
use tokio::sync::watch;

// How soon a dead node is noticed. With three nodes it takes at most 4 s: 1.2 s until a survivor
// probes it, 0.4 s for the probe, and 1.2 s to 2.4 s of suspicion, in which the node may object. It
// takes at most 5 s where the node is cut off: then the probe also waits for TCP (`TCP_TIMEOUT`).
// `cluster.timeout_scale` multiplies these times.

/// The time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// The time for an answer by UDP. After it other nodes are asked to probe, and TCP is tried. It has
/// to be shorter than `PROBE_INTERVAL`, or `memberlist` does not wait for the other nodes' answers.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// The time for an exchange or a probe by TCP. One SYN may be lost.
const TCP_TIMEOUT: Duration = Duration::from_millis(1200);
/// The length of a suspicion in probes, times the logarithm of the number of nodes.
const SUSPICION_PROBES: usize = 3;
/// The factor by which it is longer while no other node suspects the same node.
const SUSPICION_MAX_FACTOR: usize = 2;
/// The time between two packets of news, each to three nodes.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two exchanges of all states, with one node.
const PUSH_PULL_INTERVAL: Duration = Duration::from_secs(10);

/// How often a state is sent, times the logarithm of the number of nodes.
const STATE_RETRANSMITS: usize = 4;

/// Longer than a node runs.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

pub(crate) type MemberList = Memberlist<FilteredTransport, GossipDelegate>;

/// One instance of `memberlist`, with its queue of states to send.
#[derive(Clone)]
pub(crate) struct RunningGossip {
    pub(crate) members: MemberList,
    pub(crate) broadcasts: Arc<StateBroadcastQueue>,
}

/// What each instance of `memberlist` needs.
pub(crate) struct GossipContext {
    pub(crate) filter: GossipFilter,
    pub(crate) snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    pub(crate) storage: Arc<SharedRoster>,
}

fn memberlist_options(keys: &[SecretKey], timeout_scale: u32) -> Options {
    let options = Options::lan()
        .with_probe_interval(PROBE_INTERVAL * timeout_scale)
        .with_probe_timeout(PROBE_TIMEOUT * timeout_scale)
        .with_timeout(TCP_TIMEOUT * timeout_scale)
        .with_suspicion_mult(SUSPICION_PROBES)
        .with_suspicion_max_timeout_mult(SUSPICION_MAX_FACTOR)
        .with_gossip_interval(GOSSIP_INTERVAL)
        .with_push_pull_interval(PUSH_PULL_INTERVAL)
        // `memberlist` 0.8 must not remove dead nodes itself. It moves the last entry to the place
        // of the dead one, and may keep the old place in its index (`move_dead_nodes`). The next
        // look-up then panics and ends this node. `Membership::restart_gossip` removes them
        // instead.
        .with_gossip_to_the_dead_time(NEVER)
        // A dead node may return from another address at once. By default it never may.
        .with_dead_node_reclaim_time(Duration::from_millis(1))
        // Otherwise `memberlist` uses blocking threads for work of a few microseconds.
        .with_offload_size(usize::MAX);
    let Some((first, others)) = keys.split_first() else { return options };
    // All three are needed: without the algorithm or `outgoing` the keys are not used at all, and
    // without `incoming` plain text is accepted too.
    options
        .with_primary_key(*first)
        .with_secret_keys(others.iter().copied().collect())
        .with_encryption_algo(EncryptionAlgorithm::NoPadding)
        .with_gossip_verify_incoming(true)
        .with_gossip_verify_outgoing(true)
}

pub(crate) async fn open_gossip(
    config: &ClusterConfig,
    context: &GossipContext,
) -> Result<RunningGossip, ClusterError> {
    let alive_count = Arc::new(AtomicUsize::new(0));
    let broadcasts = Arc::new(StateBroadcastQueue::new(STATE_RETRANSMITS, alive_count.clone()));
    let delegate = GossipDelegate {
        own_id: config.node_id.clone(),
        meta: NodeMeta { wire: config.wire_version, started: config.started },
        events: context.filter.events.clone(),
        counters: context.filter.counters.clone(),
        snapshot: context.snapshot.clone(),
        storage: context.storage.clone(),
        broadcasts: broadcasts.clone(),
        alive_count,
    };
    let transport = FilteredTransportOptions {
        id: config.node_id.clone(),
        listen: config.listen,
        advertise: config.advertise,
        filter: context.filter.clone(),
    };
    let options = memberlist_options(&context.filter.keys, config.timeout_scale);
    let members = Memberlist::with_delegate(delegate, transport, options).await;
    let members = members
        .map_err(|error| ClusterError::Listen { listen: config.listen, why: error.to_string() })?;
    Ok(RunningGossip { members, broadcasts })
}
