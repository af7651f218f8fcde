//! The order in which nodes own the queue. All nodes derive it from gossip.
//!
//! A slow owner delays every action, and still passes for alive. So the next [`JUDGES_MAX`] nodes
//! time calls to it, and announce if it is slow. While most of them do, it comes last.

use crate::peers::PeerNetwork;
use cluster::ClusterSnapshot;
use proto::node::{NodeRole, NodeState};
use std::time::Duration;

const JUDGES_MAX: usize = 5;
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// An owner is slow if a call takes this long, and several times as long as one to another node.
const SLOW_CALL: Duration = Duration::from_millis(250);
const SLOW_FACTOR: u32 = 4;
/// Probes in a row that change a verdict.
const PROBES_MIN: u32 = 3;

/// The nodes that can own the queue, this one included, in the order in which they do.
pub fn succession(snapshot: &ClusterSnapshot) -> Vec<&NodeState> {
    demote_slow_owner(by_seniority(snapshot))
}

/// Executors come and go, and a node that joins must not move the queue, so the oldest other node
/// is first.
fn by_seniority(snapshot: &ClusterSnapshot) -> Vec<&NodeState> {
    let peers = snapshot.peers.values().filter_map(|peer| peer.state.as_deref());
    let mut states: Vec<_> = peers.chain([&*snapshot.own]).filter(|one| one.has_queue).collect();
    states.sort_unstable_by_key(|state| {
        let is_executor = state.role() == NodeRole::Executor;
        (state.draining, state.stalled, is_executor, state.started, &state.node_id)
    });
    states
}

fn demote_slow_owner(mut states: Vec<&NodeState>) -> Vec<&NodeState> {
    let serving = states.partition_point(|state| !state.draining && !state.stalled);
    if let [owner, others @ ..] = &states[..serving] {
        let judges = &others[..others.len().min(JUDGES_MAX)];
        let votes = judges.iter().filter(|judge| judge.slow_owner == owner.node_id).count();
        if 2 * votes > judges.len() {
            states[..serving].rotate_left(1);
        }
    }
    states
}

/// Passes this node's value of `NodeState.slow_owner` to `announce`. Never returns.
pub async fn judge_owner(network: &PeerNetwork, announce: impl Fn(&str)) {
    let (mut verdict, mut contradictions) = (String::new(), 0);
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let slow_owner = find_slow_owner(network).await.unwrap_or_default();
        contradictions = if slow_owner == verdict { 0 } else { contradictions + 1 };
        if contradictions == PROBES_MIN {
            if !slow_owner.is_empty() {
                tracing::warn!(peer = slow_owner, "the queue's owner responds slowly");
            }
            (verdict, contradictions) = (slow_owner, 0);
            announce(&verdict);
        }
    }
}

async fn find_slow_owner(network: &PeerNetwork) -> Option<String> {
    let snapshot = network.peers().snapshot();
    let states = by_seniority(&snapshot);
    let (owner, others) = states.split_first()?;
    let is_own = |state: &&&NodeState| state.node_id == snapshot.own.node_id;
    others.iter().take(JUDGES_MAX).find(is_own)?;
    let other = others.iter().find(|state| !is_own(state))?;
    let time = network.round_trip(&owner.node_id).await;
    let is_slow = time >= SLOW_CALL * network.config.timeout_scale
        && time >= SLOW_FACTOR * network.round_trip(&other.node_id).await;
    is_slow.then(|| owner.node_id.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_comes_last_while_most_of_the_next_nodes_find_it_slow() {
        for (names, voters, draining, expected) in [
            ("abc", "", "", "abc"),
            ("abc", "b", "", "abc"),
            ("abc", "bc", "", "bca"),
            ("abcd", "bc", "d", "bcad"),
            ("abcdefghi", "bcghi", "", "abcdefghi"),
            ("abcdefghi", "bcd", "", "bcdefghia"),
        ] {
            let state = |name: char| NodeState {
                node_id: name.to_string(),
                slow_owner: if voters.contains(name) { "a".to_owned() } else { String::new() },
                draining: draining.contains(name),
                ..NodeState::default()
            };
            let states: Vec<_> = names.chars().map(state).collect();
            let order = demote_slow_owner(states.iter().collect());
            assert_eq!(String::from_iter(order.iter().map(|it| &*it.node_id)), expected);
        }
    }
}
