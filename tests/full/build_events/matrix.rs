//! Every report about builds against a node that is down, a lost zone, decommissioning, a restart
//! and expiry. A report keeps its content, and names exactly the nodes that are down.

use crate::build_events::{Builds, CACHE_ONLY, build, page};
use bench::GeneratedBuild;
use prost::Message;
use proto::{
    node::{RecallRequest, StoredBuild, results_client::ResultsClient},
    reapi::GetActionResultRequest,
};
use ringforge_tests::{
    binary,
    client::{add_request_metadata, build_metadata, digest, result_with_files},
    cluster::Cluster,
    eventually,
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, process::Command};

const BUILDS: usize = 6;
/// Nodes 1 and 2 are in one zone, and 3 and 4 in another.
const NODES: usize = 4;

/// Starts the nodes and runs the builds. Each has a hit at node 2, and misses at nodes 3 and 4.
async fn start(more: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start_each(NODES as u8, |node| {
        let zone = ("CLUSTER__ZONE", if node <= 2 { "east" } else { "west" });
        let settings = [&[CACHE_ONLY, zone, ("CLUSTER__OUT_AFTER", "24h")], more].concat();
        settings.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    });
    cluster.wait_until_copied().await;
    let (client, writer) = (cluster.client(1), build_metadata("writer", "//:hit", "Genrule"));
    client.put(["content".into()]).await;
    client.put_result(&digest(b"//:hit"), result_with_files(&[("out", "content")]), &writer).await;
    for id in (0..BUILDS).map(|number| format!("b{number}")) {
        for (node, target) in [(2, "//:hit"), (3, "//:three"), (4, "//:four")] {
            let action_digest = Some(digest(target.as_bytes()));
            let mut lookup =
                tonic::Request::new(GetActionResultRequest { action_digest, ..Default::default() });
            let mut metadata = build_metadata(&id, target, "Genrule");
            metadata.action_id = target.to_owned();
            add_request_metadata(&mut lookup, &metadata);
            let found = cluster.client(node).action_cache.get_action_result(lookup).await;
            assert_eq!(found.is_ok(), node == 2);
        }
        // Only Bazel's counts prove that a node which is down has no further record of a build.
        let processes = "INFO: 3 processes: 1 remote cache hit, 2 linux-sandbox.\n";
        let requests = GeneratedBuild { processes, ..build(&id) }.requests();
        Builds::of(cluster.node(NODES)).send(requests).await.unwrap();
    }
    cluster
}

/// The distinct records of calls on the disks of these nodes.
fn count_records(cluster: &Cluster, nodes: &[usize]) -> usize {
    let directories = nodes.iter().map(|node| cluster.data_directory(*node).join("builds"));
    let files = directories.flat_map(|directory| fs::read_dir(directory).unwrap().flatten());
    let files = files.map(|file| file.path()).filter(|path| path.extension().is_none());
    let records =
        files.filter_map(|path| StoredBuild::decode(&*fs::read(path).ok()?).ok()?.summary);
    records.map(|record| (record.id, record.record_id)).collect::<BTreeSet<_>>().len()
}

/// The content of each report through node 1, and the text in which it names its gaps.
async fn reports(cluster: &Cluster) -> Vec<(String, Value, String)> {
    let column = |rows: &Value, field: &str| -> Value {
        rows.as_array().into_iter().flatten().map(|row| row[field].clone()).collect()
    };
    let mut paths = [
        "/builds",
        "/history?target=//package_0:target_0",
        "/trends",
        "/tests",
        "/usage",
        "/flaky",
    ]
    .map(str::to_owned)
    .to_vec();
    paths
        .extend((0..BUILDS).flat_map(|n| [format!("/build/b{n}"), format!("/build/b{n}/explain")]));
    let mut reports = Vec::new();
    for path in paths {
        let query = format!("{path}{}format=json", if path.contains('?') { '&' } else { '?' });
        let (_, body) = page(&cluster.metrics_address(1), &query).await;
        let view: Value = serde_json::from_str(&body).unwrap_or_default();
        let days = column(&view["days"], "invocations");
        let content = json!([
            (["id", "hits", "misses"].map(|field| column(&view["builds"], field))),
            column(&view["entries"], "status"),
            days.as_array().unwrap().iter().filter_map(Value::as_u64).sum::<u64>(),
            column(&view["tests"], "cells"),
            [&view["build"]["status"], &view["console"], &view["calls"]["summary"]["counts"]],
            [&view["misses"], &column(&view["causes"], "kind")],
        ]);
        let gaps =
            [&view["gaps"], &view["unreachable_nodes"], &view["build"]["gaps"], &view["advice"]];
        reports.push((path, content, json!(gaps).to_string()));
    }
    let request = RecallRequest { build: "writer".to_owned(), dry_run: true, ..Default::default() };
    let recall =
        ResultsClient::new(cluster.client(1).channel).recall(request).await.unwrap().into_inner();
    let consumers =
        recall.consumers.iter().map(|one| json!([one.id, one.counts.as_ref().unwrap().hits]));
    reports.push(("recall".to_owned(), consumers.collect(), recall.gaps.join(" ")));
    let mut command = Command::new(binary());
    let listed =
        command.args(["build", "--json", "--node", &cluster.node(1).address()]).output().unwrap();
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap_or_default();
    reports.push((
        "build".to_owned(),
        column(&listed["builds"], "misses"),
        listed["gaps"].to_string(),
    ));
    let mut command = Command::new(binary());
    command.args(["build", "latest", "--json", "--node", &cluster.node(1).address()]);
    let latest = command.output().unwrap();
    let build: Value = serde_json::from_slice(&latest.stdout).unwrap_or_default();
    let warning = String::from_utf8(latest.stderr).unwrap();
    reports.push(("build latest".to_owned(), build["id"].clone(), warning));
    reports
}

/// The contents while all nodes run.
async fn whole_reports(cluster: &Cluster) -> Vec<Value> {
    let reports: Vec<_> =
        reports(cluster).await.into_iter().map(|(_, content, _)| content).collect();
    assert_eq!(reports[0][0][2], json!([2, 2, 2, 2, 2, 2, 0]), "the misses in the list");
    assert_eq!(
        [reports[1][1].as_array().unwrap().len(), reports[2][2].as_u64().unwrap() as usize],
        [BUILDS; 2]
    );
    assert_eq!(reports[reports.len() - 3].as_array().unwrap().len(), BUILDS, "the consumers");
    assert_eq!(reports[reports.len() - 1], "b5", "the latest build");
    reports
}

/// Waits until node 1 has noticed which nodes are down, and compares all reports.
async fn assert_reports(cluster: &Cluster, whole: &[Value], down: &[usize]) {
    let named = |gaps: &str| -> Vec<usize> {
        (1..=NODES).filter(|node| gaps.contains(&format!("n{node}"))).collect()
    };
    eventually("the list names the nodes that are down", async || {
        let (_, list) = page(&cluster.metrics_address(1), "/builds?format=json").await;
        let list: Value = serde_json::from_str(&list).unwrap_or_default();
        list.is_object() && named(&list["unreachable_nodes"].to_string()) == down
    })
    .await;
    for ((name, content, gaps), expected) in reports(cluster).await.into_iter().zip(whole) {
        assert_eq!((&content, &*named(&gaps)), (expected, down), "{name}: {gaps}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_survive_a_node_and_a_zone_that_are_down_and_a_restart_of_all() {
    let mut cluster = start(&[]).await;
    let whole = whole_reports(&cluster).await;
    cluster.wait_until_copied().await;
    eventually("each zone has all records", async || {
        [[1, 2], [3, 4]].iter().all(|zone| count_records(&cluster, zone) == 3 * BUILDS + 1)
    })
    .await;
    assert_reports(&cluster, &whole, &[]).await;
    cluster.kill(4);
    assert_reports(&cluster, &whole, &[4]).await;
    cluster.kill(3);
    assert_reports(&cluster, &whole, &[3, 4]).await;
    cluster.kill(2);
    cluster.stop(1);
    (1..=NODES).for_each(|node| cluster.restart(node));
    cluster.wait_until_copied().await;
    assert_reports(&cluster, &whole, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_are_whole_as_soon_as_decommissioning_returns() {
    let mut cluster = start(&[]).await;
    let whole = whole_reports(&cluster).await;
    let mut command = Command::new(binary());
    command.args(["decommission", "n2", "n3", "n4", "--node", &cluster.node(1).address()]);
    assert!(command.output().unwrap().status.success());
    assert_eq!(count_records(&cluster, &[1]), 3 * BUILDS + 1);
    (2..=NODES).for_each(|node| _ = cluster.stop(node));
    assert_reports(&cluster, &whole, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_hands_over_its_latest_calls() {
    let mut cluster = start(&[]).await;
    cluster.stop(4);
    cluster.stop(3);
    let (_, build) =
        page(&cluster.metrics_address(1), &format!("/build/b{}?format=json", BUILDS - 1)).await;
    let build: Value = serde_json::from_str(&build).unwrap();
    assert_eq!(build["calls"]["summary"]["counts"]["misses"], 2, "{build}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_build_leaves_every_report_and_every_disk() {
    let cluster = start(&[("BUILDS__RETENTION", "3s")]).await;
    eventually("all builds have expired", async || {
        let (_, list) = page(&cluster.metrics_address(1), "/builds?format=json").await;
        serde_json::from_str::<Value>(&list).unwrap()["builds"] == json!([])
            && count_records(&cluster, &[1, 2, 3, 4]) == 0
    })
    .await;
    for path in ["/build/b0", "/build/b0/explain", "/build/b0/executions", "/build/b0/console"] {
        assert_eq!(page(&cluster.metrics_address(1), path).await.0, 404, "{path}");
    }
    for path in ["/history?target=//package_0:target_0&", "/tests?", "/trends?"] {
        let (_, view) = page(&cluster.metrics_address(1), &format!("{path}format=json")).await;
        let view: Value = serde_json::from_str(&view).unwrap();
        assert!(["entries", "tests", "days"].iter().all(|rows| view[rows][0].is_null()), "{view}");
    }
}
