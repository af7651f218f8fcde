//! `ringforge cluster`: prints the nodes of a cluster as one of them sees it.

use crate::cluster_queue::{
    node_pools, queue_json, queue_state, queue_table, worker_json, workers_table,
};
use anyhow::anyhow;
use base::text::{align_columns, format_duration, format_size, hide_user, printable};
use client::{
    node_client::{self, ClientTlsArguments, NodeAddress},
    output,
};
use proto::node::{
    CacheState, Member, NodeRole, PoolSummary, ViewRequest, ViewResponse,
    cluster_client::ClusterClient,
};
use serde_json::{Value, json};
use std::time::Duration;
use tonic::{Code, Status};

/// The arguments of `ringforge cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterArguments {
    #[command(flatten)]
    pub(crate) node: NodeAddress,
    #[command(flatten)]
    pub(crate) tls: ClientTlsArguments,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

const COLUMNS: usize = 14;
const TITLES: [&str; COLUMNS] = [
    "NODE", "ENDPOINT", "GOSSIP", "SLOTS", "RUNNING", "QUEUED", "DRAINING", "VERSION", "HEARD",
    "CACHE", "TO COPY", "ROLE", "POOLS", "QUEUE",
];

/// Asks the node and prints the answer, as a table or as JSON.
///
/// # Errors
/// One line: the address is invalid, nobody answers, or the server has no such call.
pub(crate) fn run(arguments: ClusterArguments) -> anyhow::Result<()> {
    let ClusterArguments { node, tls, json } = arguments;
    let view = node_client::block_on(fetch_view(&node, &tls))?;
    let text = if json { format!("{:#}\n", view_json(&view)) } else { view_table(&view) };
    output::print_text(&text)
}

async fn fetch_view(address: &str, tls: &ClientTlsArguments) -> anyhow::Result<ViewResponse> {
    let mut client = ClusterClient::new(node_client::node_target(address, tls)?.open());
    let address = &hide_user(address);
    let answer = node_client::call_with_timeout(address, client.view(ViewRequest {})).await?;
    let answer = answer.map_err(|status| request_error(address, &status))?;
    Ok(answer.into_inner())
}

fn request_error(address: &str, status: &Status) -> anyhow::Error {
    let reason = match status.code() {
        Code::Unimplemented => "it does not implement ringforge.v1.Cluster".to_owned(),
        _ => node_client::failure_text(address, status),
    };
    anyhow!("can't query {address}: {reason}")
}

fn view_json(view: &ViewResponse) -> Value {
    let members = view.members.iter().map(|member| {
        let is_answering_node = member.node_id == view.node_id;
        let state = member.state.as_ref();
        let platform = state.map(|state| {
            let pairs = state
                .platform
                .iter()
                .map(|property| (property.name.clone(), property.value.clone()));
            pairs.collect::<std::collections::BTreeMap<_, _>>()
        });
        json!({
            "node_id": member.node_id,
            "own": is_answering_node,
            "endpoint": state.map(|state| &state.endpoint),
            "gossip_address": member.gossip_address,
            "slots": state.map(|state| state.slots),
            "running": state.map(|state| state.running),
            "queued": state.map(|state| state.queued),
            "draining": state.map(|state| state.draining),
            "drained": state.map(|state| state.drained),
            "version": state.map(|state| &state.version),
            "role": state.map(|state| role_name(state.role())),
            "pools": view.queue.as_ref().and_then(|queue| node_pools(queue, member)),
            "queue": view.queue.as_ref().and_then(|queue| queue_state(queue, member)),
            "platform": platform,
            "started_ms": state.map(|state| state.started),
            "heard_ms": member.heard_ms,
            "cache": state.and_then(|state| state.cache.as_ref()).map(|cache| json!({
                "bytes": cache.bytes,
                "bytes_max": cache.bytes_max,
                "limit_bytes": cache.limit_bytes,
                "zone": cache.zone,
                "uncopied": cache.uncopied,
                "moving": cache.moving,
                "rebalancing_bytes": cache.rebalancing_bytes,
                "rebalancing_bytes_left": cache.rebalancing_bytes_left,
                "rebalancing_seconds_left": cache.rebalancing_seconds_left,
                "failed_disks": cache.failed_disks,
            })),
        })
    });
    json!({
        "node_id": view.node_id,
        "clustered": view.clustered,
        "down": view.down,
        "missing_machines": view.missing_machines,
        "decommissioned": view.decommissioned,
        "members": members.collect::<Vec<_>>(),
        "queue": view.queue.as_ref().map(queue_json),
        "workers": view.workers.iter().map(worker_json).collect::<Vec<_>>(),
        "workers_unknown": view.workers_unknown,
    })
}

fn view_table(view: &ViewResponse) -> String {
    let rows = view.members.iter().map(|member| member_row(view, member));
    let lines: Vec<[String; COLUMNS]> =
        [TITLES.map(str::to_owned)].into_iter().chain(rows).collect();
    let mut text = align_columns(&lines);
    if !view.down.is_empty() {
        text += &format!("storage nodes down or stalled: {}\n", printable(&view.down.join(", ")));
    }
    for name in view.missing_machines.iter().filter(|name| !view.down.contains(name)) {
        let name = printable(name);
        text += &format!("{name}: down, and a member until `ringforge decommission {name}`\n");
    }
    for name in &view.decommissioned {
        text += &format!("{}: decommissioned; it joins again if it restarts\n", printable(name));
    }
    for member in &view.members {
        let cache = member.state.as_ref().and_then(|state| state.cache.as_ref());
        for note in cache.into_iter().flat_map(cache_notes) {
            text += &format!("{}: {note}\n", printable(&member.node_id));
        }
    }
    if !view.clustered {
        text.push_str("no cluster: this node is standalone (cluster.listen is empty)\n");
    }
    // A standalone node's row says it all, unless remote workers have joined it.
    let has_workers =
        |pool: &PoolSummary| pool.name != action::offer::DEFAULT_POOL || pool.nodes > 1;
    let queue = view.queue.as_ref();
    let queue = queue.filter(|queue| view.clustered || queue.pools.iter().any(has_workers));
    text.extend(queue.map(queue_table));
    if view.workers_unknown {
        text += "remote workers are not listed: the queue's owner did not respond\n";
    }
    if !view.workers.is_empty() {
        text += &workers_table(&view.workers);
    }
    text
}

/// A node's failed disks, and the progress of its rebalancing.
fn cache_notes(cache: &CacheState) -> Vec<String> {
    let mut notes = Vec::new();
    if cache.failed_disks > 0 {
        notes.push(format!("disks out of service: {}", cache.failed_disks));
    }
    if cache.moving && cache.rebalancing_bytes > 0 {
        let checked = cache.rebalancing_bytes.saturating_sub(cache.rebalancing_bytes_left);
        let [checked, all] = [checked, cache.rebalancing_bytes].map(format_size);
        let left = match cache.rebalancing_seconds_left {
            0 => "time left not known yet".to_owned(),
            seconds => format!("about {} left", format_duration(Duration::from_secs(seconds))),
        };
        notes.push(format!("rebalancing, {checked} of {all} checked, {left}"));
    }
    notes
}

/// As in `cluster.role`.
const fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Both => "both",
        NodeRole::Storage => "storage",
        NodeRole::Executor => "executor",
        NodeRole::Frontend => "frontend",
    }
}

/// One row; the answering node has a star.
fn member_row(view: &ViewResponse, member: &Member) -> [String; COLUMNS] {
    let is_answering_node = member.node_id == view.node_id;
    let text_or_dash = |text: &str| match text {
        "" => "-".to_owned(),
        text => printable(text),
    };
    let mark = if is_answering_node { "*" } else { " " };
    let node = format!("{mark} {}", text_or_dash(&member.node_id));
    let gossip = text_or_dash(&member.gossip_address);
    let last_heard = match is_answering_node {
        true => "itself".to_owned(),
        false => format!("{}.{} s ago", member.heard_ms / 1000, member.heard_ms % 1000 / 100),
    };
    let dash = || "-".to_owned();
    let Some(state) = &member.state else {
        let mut row = [(); COLUMNS].map(|()| dash());
        (row[0], row[2], row[8]) = (node, gossip, last_heard);
        return row;
    };
    let cache = state.cache.as_ref();
    let sizes = cache.map(|cache| {
        let limit = if cache.limit_bytes > 0 { cache.limit_bytes } else { cache.bytes_max };
        [cache.bytes, limit].map(format_size).join(" of ")
    });
    let queue = view.queue.as_ref();
    let pools = queue.and_then(|queue| node_pools(queue, member));
    let draining = if state.draining || state.drained { "yes" } else { "no" };
    [
        node,
        text_or_dash(&state.endpoint),
        gossip,
        state.slots.to_string(),
        state.running.to_string(),
        state.queued.to_string(),
        draining.to_owned(),
        text_or_dash(&state.version),
        last_heard,
        sizes.unwrap_or_else(dash),
        cache.map_or_else(dash, |cache| cache.uncopied.to_string()),
        role_name(state.role()).to_owned(),
        pools.map_or_else(dash, |pools| text_or_dash(&pools.join(","))),
        queue.and_then(|queue| queue_state(queue, member)).map_or_else(dash, str::to_owned),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::{CacheState, ExecutorPools, NodeState, QueueSummary};

    fn view() -> ViewResponse {
        let member = |node_id: &str, state| Member {
            node_id: node_id.to_owned(),
            gossip_address: "a:7946".to_owned(),
            state,
            heard_ms: 1_260,
        };
        let state = NodeState {
            endpoint: "a:8980".to_owned(),
            slots: 4,
            draining: true,
            version: "0.1.0".to_owned(),
            cache: Some(CacheState { bytes: 3 << 30, bytes_max: 9 << 30, ..Default::default() }),
            ..NodeState::default()
        };
        ViewResponse {
            missing_machines: Vec::new(),
            decommissioned: Vec::new(),
            workers: Vec::new(),
            workers_unknown: false,
            down: Vec::new(),
            queue: None,
            node_id: "n1".to_owned(),
            clustered: true,
            members: vec![member("n1", Some(state)), member("a-\u{1b}[2Jlonger\n", None)],
        }
    }

    #[test]
    fn notes_show_failed_disks_and_the_progress_of_a_repair() {
        let mut cache = CacheState {
            rebalancing_bytes: 8 << 30,
            rebalancing_bytes_left: 6 << 30,
            rebalancing_seconds_left: 7200,
            ..Default::default()
        };
        assert_eq!(cache_notes(&cache), [""; 0]);
        (cache.moving, cache.failed_disks) = (true, 1);
        let progress = "rebalancing, 2.0 GiB of 8.0 GiB checked, about 2 h 0 min left";
        assert_eq!(cache_notes(&cache), ["disks out of service: 1", progress]);
    }

    #[test]
    fn a_table_is_aligned_and_holds_no_commands_to_the_terminal() {
        let expect = "\
NODE             ENDPOINT  GOSSIP  SLOTS  RUNNING  QUEUED  DRAINING  VERSION  HEARD      \
CACHE               TO COPY  ROLE  POOLS  QUEUE
* n1             a:8980    a:7946  4      0        0       yes       0.1.0    itself     \
3.0 GiB of 9.0 GiB  0        both  -      -
  a- [2Jlonger   -         a:7946  -      -        -       -         -        1.2 s ago  \
-                   -        -     -      -
";
        assert_eq!(view_table(&view()), expect);
    }

    #[test]
    fn the_cache_has_the_limit_of_its_page_and_not_the_size_of_its_disks() {
        let mut view = view();
        view.members[0].state.as_mut().unwrap().cache.as_mut().unwrap().limit_bytes = 5 << 30;
        assert!(view_table(&view).contains("3.0 GiB of 5.0 GiB"));
    }

    #[test]
    fn each_node_has_its_role_its_pools_and_its_part_in_the_queue() {
        let member = |node_id: &str, role: NodeRole| {
            let state = NodeState { has_queue: true, role: role.into(), ..NodeState::default() };
            Member { node_id: node_id.to_owned(), state: Some(state), ..Member::default() }
        };
        let pools = vec!["default".to_owned(), "gpu".to_owned()];
        let queue = QueueSummary {
            owner: "n1".to_owned(),
            missing: vec!["n3".to_owned()],
            executors: vec![ExecutorPools { node_id: "n2".to_owned(), pools }],
            ..QueueSummary::default()
        };
        let members = vec![
            member("n1", NodeRole::Storage),
            member("n2", NodeRole::Executor),
            member("n3", NodeRole::Executor),
        ];
        let table = view_table(&ViewResponse { queue: Some(queue), members, ..view() });
        let ends = [
            "storage   -            owner",
            "executor  default,gpu  reports",
            "executor  -            does not report",
        ];
        assert!(table.lines().skip(1).zip(ends).all(|(row, end)| row.ends_with(end)), "{table}");
    }

    #[test]
    fn json_says_what_is_not_known() {
        let json = view_json(&view());
        assert_eq!(json["members"][0]["own"], true);
        assert_eq!(json["members"][0]["slots"], 4);
        assert_eq!(json["members"][0]["cache"]["bytes_max"], 9_u64 << 30);
        assert_eq!(json["members"][1]["slots"], Value::Null);
        assert_eq!(json["members"][1]["cache"], Value::Null);
        assert_eq!(json["members"][1]["heard_ms"], 1_260);
    }
}
