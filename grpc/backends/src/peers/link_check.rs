//! Checks the links between nodes for `ringforge doctor`: one node calls all others, and has each
//! of them do the same.

use crate::peers::{PeerConnection, PeerNetwork};
use base::clock::{millis, unix_millis};
use cluster::ClusterSnapshot;
use futures_util::future::join_all;
use proto::node::{CheckRequest, CheckResponse, PeerCheck, cluster_client::ClusterClient};
use protocol::{connection::error_chain, error_status::shorten_message};
use std::{
    collections::BTreeSet,
    collections::HashMap,
    error::Error as _,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::Instant;
use tonic::{Code, Status};

/// How far a check goes: the other nodes call each other, too.
const DEPTH_MAX: u32 = 2;
/// Nodes that each node calls.
const NODES_MAX: usize = 32;
/// The time for a node to answer by itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the call that is timed.
const PROBE_PAUSE: Duration = Duration::from_millis(150);
/// The time for a node that calls all others before it answers.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

impl PeerNetwork {
    /// Calls all other nodes, and has them do the same if `depth` is more than 1.
    pub async fn check_links(self: &Arc<Self>, depth: u32) -> CheckResponse {
        let (network, depth) = (self.clone(), depth.min(DEPTH_MAX));
        let check = async move {
            if depth == 0 {
                let unix_millis = unix_millis(SystemTime::now());
                return CheckResponse { unix_millis, ..CheckResponse::default() };
            }
            let snapshot = network.peers().snapshot();
            let nodes = choose_nodes(snapshot.peers.keys().map(|name| &**name));
            let peers = join_all(nodes.map(|node| network.check_peer(node, depth - 1))).await;
            let missing_seeds = network.find_missing_seeds(&snapshot).await;
            CheckResponse {
                unix_millis: unix_millis(SystemTime::now()),
                peers,
                missing_seeds,
                ..CheckResponse::default()
            }
        };
        // An error means that this node stops.
        self.runtime().spawn(check).await.unwrap_or_default()
    }

    async fn check_peer(&self, node: &str, depth: u32) -> PeerCheck {
        let check = PeerCheck { node_id: node.to_owned(), ..PeerCheck::default() };
        let failed = |error: String| PeerCheck { error, ..check.clone() };
        let Some(peer) = self.connection_to(node) else {
            return failed("its address is not known yet".to_owned());
        };
        let sent_at = unix_millis(SystemTime::now());
        let time = match call_check(&peer, 0, ANSWER_TIMEOUT).await {
            Ok(answer) => answer.unix_millis,
            // It can be reached, and its version does not tell more.
            Err(status) if status.code() == Code::Unimplemented => return check,
            Err(status) => return failed(error_text(&status)),
        };
        // The peer may have answered at any moment of a slow call.
        let answered_at = time.clamp(sent_at, sent_at.max(unix_millis(SystemTime::now())));
        let clock_ahead_millis = time.wrapping_sub(answered_at).cast_signed();
        // The first call may have had to connect, and has ended while a stalling node was running.
        tokio::time::sleep(PROBE_PAUSE).await;
        let round_trip_millis = Some(millis(self.round_trip(node).await));
        let check = PeerCheck { clock_ahead_millis, round_trip_millis, ..check.clone() };
        if depth == 0 {
            return check;
        }
        match call_check(&peer, depth, CHECK_TIMEOUT).await {
            Ok(CheckResponse { peers, missing_seeds, tokens_checksum, facts, .. }) => {
                PeerCheck { peers, missing_seeds, tokens_checksum, facts, ..check }
            }
            Err(status) => failed(error_text(&status)),
        }
    }

    /// The duration of an empty call; [`ANSWER_TIMEOUT`] if it fails.
    pub(super) async fn round_trip(&self, node: &str) -> Duration {
        let (started, peer) = (Instant::now(), self.connection_to(node));
        match peer {
            Some(peer) if call_check(&peer, 0, ANSWER_TIMEOUT).await.is_ok() => started.elapsed(),
            _ => ANSWER_TIMEOUT,
        }
    }

    /// The addresses in `cluster.peers` at which no node of the cluster gossips.
    async fn find_missing_seeds(&self, snapshot: &ClusterSnapshot) -> Vec<String> {
        let peers = snapshot.peers.values().map(|peer| peer.address);
        let known = &peers.chain([self.address()]).collect::<BTreeSet<_>>();
        // A name may have addresses of both kinds, and a node gossips at one of them.
        let is_v4 = self.address().is_ipv4();
        let resolved = self.config.seeds.iter().map(|seed| async move {
            match tokio::time::timeout(ANSWER_TIMEOUT, seed.resolve()).await {
                Ok(Ok(addresses)) if !addresses.is_empty() => {
                    let has_own_kind = addresses.iter().any(|one| one.is_ipv4() == is_v4);
                    let missing = addresses.difference(known);
                    let missing = missing.filter(|one| !has_own_kind || one.is_ipv4() == is_v4);
                    missing.map(ToString::to_string).collect()
                }
                _ => vec![format!("{seed} (the name is not found)")],
            }
        });
        let missing: BTreeSet<String> = join_all(resolved).await.into_iter().flatten().collect();
        missing.into_iter().take(NODES_MAX).collect()
    }
}

async fn call_check(
    peer: &PeerConnection,
    depth: u32,
    timeout: Duration,
) -> Result<CheckResponse, Status> {
    let mut client = ClusterClient::new(peer.connection.clone());
    let answer = tokio::time::timeout(timeout, client.check(CheckRequest { depth })).await;
    let late = |_| Status::deadline_exceeded(format!("no answer within {timeout:?}"));
    Ok(answer.map_err(late)??.into_inner())
}

pub(crate) fn error_text(status: &Status) -> String {
    let cause = status.source().map(error_chain);
    shorten_message(cause.unwrap_or_else(|| status.message().to_owned()))
}

/// At most [`NODES_MAX`] of these sorted names. Names that differ only in a final number are a
/// group of like nodes, and the groups take turns.
fn choose_nodes<'a>(names: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    let mut turns: Vec<(usize, &str)> = Vec::new();
    for name in names {
        let count = counts.entry(name.trim_end_matches(|it: char| it.is_ascii_digit()));
        turns.push((*count.and_modify(|count| *count += 1).or_default(), name));
    }
    turns.sort_unstable();
    turns.truncate(NODES_MAX);
    turns.sort_unstable_by_key(|(_, name)| *name);
    turns.into_iter().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_group_does_not_displace_the_others() {
        let large = (0..100).map(|number| format!("farm-default-{number}"));
        let small = ["farm-gpu-0", "farm-gpu-1", "storage"].map(str::to_owned);
        let names: Vec<String> = large.chain(small.clone()).collect();
        let chosen: Vec<&str> = choose_nodes(names.iter().map(String::as_str)).collect();
        assert_eq!(chosen[NODES_MAX - 3..], small);
    }
}
