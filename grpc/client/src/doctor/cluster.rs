//! Checks the cluster of a running node: whether all nodes reach each other, have the same version
//! and time, share their caches, and have two replicas of everything.

use crate::{
    doctor::{findings::Findings, survival},
    node_client::{CONNECT_TIMEOUT, NodeClient, status_text},
};
use proto::node::{
    CheckRequest, CheckResponse, NodeState, PeerCheck, ViewRequest, ViewResponse,
    cluster_client::ClusterClient,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::timeout;
use tonic::{Code, Status};

/// The time for all nodes to call each other.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Faults of one kind that are printed; further ones are likely the same.
const FAULTS_MAX: usize = 10;
/// Far more than any call within a region takes.
const SLOW_CALL_MILLIS: u64 = 200;
/// Clocks that differ by more are set wrongly, or not at all.
const CLOCK_DIFFERENCE_MAX_MILLIS: u64 = 1000;

/// Reports what is wrong with the cluster, if the node belongs to one and the caller may ask.
pub(crate) async fn check(findings: &mut Findings, node: &NodeClient) {
    match ask(node).await {
        Ok((view, check)) => {
            if view.clustered {
                report(findings, &view, &check);
            }
            survival::report(findings, &view, &check);
        }
        Err(status) => match status.code() {
            // Another make of server.
            Code::Unimplemented => {}
            Code::PermissionDenied | Code::Unauthenticated => {
                findings.ok("cluster", "not checked: requires the admin permission");
            }
            _ => {
                let remedy = "see the node's log";
                findings.warning("cluster", status_text(&status), remedy);
            }
        },
    }
}

/// Why actions without a pool wait, if any do and the caller may ask.
pub(crate) async fn waiting_reason(node: &NodeClient) -> Option<String> {
    let mut client = ClusterClient::new(node.connection.clone());
    let view = timeout(CONNECT_TIMEOUT, client.view(ViewRequest {})).await.ok()?.ok()?;
    let waiting = view.into_inner().queue?.waiting.into_iter();
    let waiting = waiting.filter(|actions| actions.pool == "default");
    // The test action has no platform properties.
    let waiting = waiting.min_by_key(|actions| actions.platform.len())?;
    Some(format!("{} queued in the default pool: {}", waiting.count, waiting.reason))
}

/// What the node knows of its cluster, and what all nodes find.
async fn ask(node: &NodeClient) -> Result<(ViewResponse, CheckResponse), Status> {
    let late = |_| Status::deadline_exceeded("no response");
    let mut client = ClusterClient::new(node.connection.clone());
    let view = timeout(CONNECT_TIMEOUT, client.view(ViewRequest {})).await;
    let view = view.map_err(late)??.into_inner();
    let check = timeout(CHECK_TIMEOUT, client.check(CheckRequest { depth: 2 })).await;
    Ok((view, check.map_err(late)??.into_inner()))
}

fn report(findings: &mut Findings, view: &ViewResponse, check: &CheckResponse) {
    let names: Vec<&str> = view.members.iter().map(|member| &*member.node_id).collect();
    findings.ok("cluster", format!("{} nodes: {}", names.len(), names.join(", ")));
    // The seeds of such a cluster are its machines, which `survival` reports.
    if !check.facts.as_ref().is_some_and(|facts| facts.is_joined) {
        report_missing_nodes(findings, &view.node_id, check);
    }
    report_links(findings, view, check);
    report_clocks(findings, check);
    report_tokens(findings, &view.node_id, check);
    report_versions(findings, view);
    report_copies(findings, view);
}

/// Nodes with another secret do not hear each other at all, and look as if they were down.
fn report_missing_nodes(findings: &mut Findings, own: &str, check: &CheckResponse) {
    let theirs = check.peers.iter().map(|peer| (&*peer.node_id, &peer.missing_seeds));
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (node, seeds) in theirs.chain([(own, &check.missing_seeds)]) {
        for seed in seeds {
            missing.entry(seed).or_default().insert(node);
        }
    }
    for (seed, nodes) in missing.into_iter().take(FAULTS_MAX) {
        let nodes = nodes.into_iter().collect::<Vec<_>>().join(", ");
        let text = format!("{nodes} found no node at the seed address {seed} (cluster.peers)");
        let remedy = "start it, or remove the address; if it runs, compare cluster.secret and \
                      cluster.keys, and open cluster.listen (TCP and UDP)";
        findings.warning("members", text, remedy);
    }
}

fn report_links(findings: &mut Findings, view: &ViewResponse, check: &CheckResponse) {
    let own_links = check.peers.iter().map(|peer| (&*view.node_id, peer));
    let links = own_links.chain(check.peers.iter().flat_map(|peer| {
        let peers = peer.peers.iter();
        peers.map(move |other| (&*peer.node_id, other))
    }));
    report_slow_nodes(findings, links.clone().map(|(_, to)| to));
    let broken: Vec<(&str, &PeerCheck)> = links.filter(|(_, to)| !to.error.is_empty()).collect();
    for (from, PeerCheck { node_id, error, .. }) in broken.iter().take(FAULTS_MAX) {
        let remedy = "make that node's server.listen reachable from its peers, or set \
            cluster.endpoint; all nodes need the same cluster.secret and synchronized clocks";
        findings.error("links", format!("{from} can't call {node_id}: {error}"), remedy);
    }
    if broken.is_empty() {
        // Each node calls only so many others.
        let (called, nodes) = (check.peers.len(), view.members.len());
        let text = match called + 1 < nodes {
            true => format!("{called} of {nodes} nodes were checked, and no call has failed"),
            false => "all nodes can call each other".to_owned(),
        };
        findings.ok("links", text);
    }
}

/// A node is slow if even its fastest caller waits. Otherwise the callers are slow or distant.
fn report_slow_nodes<'a>(findings: &mut Findings, calls: impl Iterator<Item = &'a PeerCheck>) {
    let mut fastest: BTreeMap<&str, u64> = BTreeMap::new();
    for (node, millis) in calls.filter_map(|to| Some((&*to.node_id, to.round_trip_millis?))) {
        fastest.entry(node).and_modify(|known| *known = millis.min(*known)).or_insert(millis);
    }
    fastest.retain(|_, millis| *millis >= SLOW_CALL_MILLIS);
    for (node, millis) in fastest.into_iter().take(FAULTS_MAX) {
        let text = format!("{node} takes {millis} ms or more for an empty call from another node");
        let remedy = "check its network and CPUs, or stop it: every cache miss may wait for it";
        findings.warning("links", text, remedy);
    }
}

fn report_clocks(findings: &mut Findings, check: &CheckResponse) {
    let is_wrong =
        |peer: &&PeerCheck| peer.clock_ahead_millis.unsigned_abs() > CLOCK_DIFFERENCE_MAX_MILLIS;
    let wrong: Vec<&PeerCheck> = check.peers.iter().filter(is_wrong).collect();
    for peer in wrong.iter().take(FAULTS_MAX) {
        let seconds = peer.clock_ahead_millis.unsigned_abs().div_ceil(1000);
        let side = if peer.clock_ahead_millis > 0 { "ahead" } else { "behind" };
        let text = format!("the clock of {} is {seconds} s {side}", peer.node_id);
        let remedy = "synchronize it with NTP: the action result with the later timestamp wins, \
            and nodes whose clocks differ by five minutes refuse each other";
        findings.warning("clocks", text, remedy);
    }
    if wrong.is_empty() {
        findings.ok("clocks", "they differ by less than a second");
    }
}

fn report_tokens(findings: &mut Findings, own: &str, check: &CheckResponse) {
    let differs = |peer: &&PeerCheck| {
        peer.tokens_checksum.zip(check.tokens_checksum).is_some_and(|(one, other)| one != other)
    };
    let names: Vec<&str> = check.peers.iter().filter(differs).map(|peer| &*peer.node_id).collect();
    if !names.is_empty() {
        let text = format!("these nodes accept other tokens than {own}: {}", names.join(", "));
        let remedy = "give all nodes the same auth.tokens; until then, a revoked token may work";
        findings.warning("tokens", text, remedy);
    }
}

fn report_versions(findings: &mut Findings, view: &ViewResponse) {
    let states = view.members.iter().filter_map(|member| member.state.as_ref());
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for state in states {
        by_version.entry(&state.version).or_default().push(&state.node_id);
    }
    let versions: Vec<String> = by_version
        .iter()
        .map(|(version, nodes)| format!("{version} ({})", nodes.join(", ")))
        .collect();
    match &versions[..] {
        [_] => findings.ok("versions", "all nodes run the same version"),
        _ => findings.warning("versions", versions.join("; "), "finish the upgrade"),
    }
}

fn report_copies(findings: &mut Findings, view: &ViewResponse) {
    let states = || view.members.iter().filter_map(|member| member.state.as_ref());
    let shares = |state: &&NodeState| state.cache.is_some() || state.shares_cache;
    if !states().any(|state| shares(&state)) {
        return findings.ok("copies", "each node has a separate cache (cluster.share)");
    }
    if !view.down.is_empty() {
        let text = format!("storage nodes are down or stalled: {}", view.down.join(", "));
        findings.warning("copies", text, "start them, or run `ringforge decommission`");
    } else if states().all(|state| state.cache.is_none()) {
        let remedy = "start a node whose cluster.role is storage or both";
        findings.warning("copies", "no node holds replicas", remedy);
    }
    for state in states().filter(|state| !shares(state)).take(FAULTS_MAX) {
        let text = format!("{} does not share its cache", state.node_id);
        findings.warning("copies", text, "set cluster.share on all nodes, or on none");
    }
    // A node counts what it has to copy only some time after it has learned of a change.
    let caches = states().flat_map(|state| &state.cache).filter(|cache| cache.store_id != 0);
    let views: BTreeSet<u64> = caches.map(|cache| cache.view).collect();
    let is_changing = views.len() > 1 || states().count() < view.members.len();
    let single = states().filter_map(|state| {
        let cache = state.cache.as_ref()?;
        match cache.uncopied {
            0 => (cache.moving || is_changing).then(|| format!("some of {}", state.node_id)),
            count => Some(format!("{count} of {}", state.node_id)),
        }
    });
    let single: Vec<String> = single.take(FAULTS_MAX).collect();
    if single.is_empty() {
        if view.down.is_empty() {
            findings.ok("copies", "no entry has only one replica");
        }
        return;
    }
    let text =
        format!("blobs and action results that may have only one replica: {}", single.join(", "));
    let remedy = "if a node has just joined or left, wait for rebalancing; otherwise see \
        RingforgeSingleCopies in docs/reference/alerts.md";
    findings.warning("copies", text, remedy);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::{CacheState, Member};

    fn member(node_id: &str, version: &str, uncopied: Option<u64>) -> Member {
        let cache = uncopied.map(|uncopied| CacheState { uncopied, ..CacheState::default() });
        let (node_id, version) = (node_id.to_owned(), version.to_owned());
        let state = NodeState { node_id: node_id.clone(), version, cache, ..NodeState::default() };
        Member { node_id, state: Some(state), ..Member::default() }
    }

    fn found(members: Vec<Member>, check: &CheckResponse) -> String {
        let mut findings = Findings::default();
        let view = ViewResponse { node_id: "n1".to_owned(), members, ..ViewResponse::default() };
        report(&mut findings, &view, check);
        findings.to_string()
    }

    fn peer(node_id: &str, error: &str, peers: Vec<PeerCheck>) -> PeerCheck {
        let (node_id, error) = (node_id.to_owned(), error.to_owned());
        PeerCheck { node_id, error, peers, ..PeerCheck::default() }
    }

    #[test]
    fn a_sound_cluster_has_no_warnings() {
        let check = CheckResponse {
            peers: vec![peer("n2", "", vec![peer("n1", "", Vec::new())])],
            ..CheckResponse::default()
        };
        let members = vec![member("n1", "0.1.0", Some(0)), member("n2", "0.1.0", Some(0))];
        let expect = "ok       cluster   2 nodes: n1, n2
ok       links     all nodes can call \
            each other
ok       clocks    they differ by less than a second
ok       versions  all \
            nodes run the same version
ok       copies    no entry has only one replica
0 errors, \
            0 warnings
";
        assert_eq!(found(members, &check), expect);
    }

    #[test]
    fn replicas_are_not_confirmed_before_rebalancing_has_counted_them() {
        for (view, moving, is_confirmed) in [(1, false, true), (1, true, false), (2, false, false)]
        {
            let members = [("n1", view, moving), ("n2", 1, false)].map(|(name, view, moving)| {
                let mut member = member(name, "0.1.0", None);
                member.state.as_mut().unwrap().cache =
                    Some(CacheState { store_id: 1, view, moving, ..CacheState::default() });
                member
            });
            let found = found(members.into(), &CheckResponse::default());
            assert_eq!(found.contains("no entry has only one"), is_confirmed, "{found}");
        }
    }

    #[test]
    fn nodes_that_were_not_called_are_not_said_to_answer() {
        let members = ["n1", "n2", "n3", "n4"].map(|name| member(name, "0.1.0", Some(0))).into();
        let peers = vec![peer("n2", "", Vec::new()), peer("n3", "", Vec::new())];
        let found = found(members, &CheckResponse { peers, ..CheckResponse::default() });
        assert!(found.contains("2 of 4 nodes were checked, and no call has failed"), "{found}");
    }

    #[test]
    fn each_fault_names_the_nodes_that_have_it() {
        let seeds = vec!["10.0.0.4:7946".to_owned()];
        let late = PeerCheck {
            clock_ahead_millis: -90_000,
            round_trip_millis: Some(900),
            missing_seeds: seeds.clone(),
            ..peer("n2", "", vec![peer("n3", "refused", Vec::new())])
        };
        let check =
            CheckResponse { peers: vec![late], missing_seeds: seeds, ..CheckResponse::default() };
        let members = vec![member("n1", "0.1.0", Some(7)), member("n2", "0.2.0", None)];
        let found = found(members, &check);
        for expect in [
            "warning  members   n1, n2 found no node at the seed address 10.0.0.4:7946",
            "error    links     n2 can't call n3: refused",
            "warning  clocks    the clock of n2 is 90 s behind",
            "warning  versions  0.1.0 (n1); 0.2.0 (n2)",
            "warning  copies    n2 does not share its cache",
            "warning  copies    blobs and action results that may have only one replica: 7 of n1",
            "warning  links     n2 takes 900 ms or more for an empty call",
            "1 error, 6 warnings",
        ] {
            assert!(found.contains(expect), "{expect}\n{found}");
        }
    }
}
