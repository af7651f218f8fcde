//! Tests of where data is while the cluster changes: roles, growth, restarts and decommissioning.

use crate::cluster::shared_cache::{
    BLOBS, assert_all_found, count_own, find_result, result_with, settings, texts,
};
use proto::reapi::Digest;
use ringforge_tests::{binary, client::digest, cluster::Cluster, eventually, random_bytes};
use std::process::{Command, Output};

const STORAGE: (&str, &str) = ("CLUSTER__ROLE", "storage");
const FRONTEND: (&str, &str) = ("CLUSTER__ROLE", "frontend");
const REASSIGNMENTS: &str = "ringforge_cluster_reassignments_total ";
const COPIED_BLOBS: &str = "ringforge_cluster_copied_blobs_total ";
const DOWN: &str = "ringforge_cluster_storage_nodes{state=\"down\"} ";

/// Storage nodes, and a frontend as the last node. Through it, blobs reach only their replicas.
fn prepare(count: u8, more: &[(&str, &str)]) -> Cluster {
    Cluster::prepare(count, |i| {
        settings(&[&[if i == count { FRONTEND } else { STORAGE }], more].concat())
    })
}

async fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|i| cluster.restart(*i));
    cluster.wait_until_copied().await;
}

async fn count_copies(cluster: &Cluster, nodes: &[usize], digests: &[Digest]) -> usize {
    let mut copies = 0;
    for &i in nodes {
        copies += count_own(&cluster.client(i), digests).await;
    }
    copies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_replicas_use_the_cache_and_change_no_epoch() {
    let role = |i: u8| ["storage", "storage", "executor", "frontend"][usize::from(i) - 1];
    let mut cluster = Cluster::prepare(4, |i| settings(&[("CLUSTER__ROLE", role(i))]));
    start(&mut cluster, &[1, 2]).await;
    let stored = cluster.client(1).put(texts("stored")).await;
    cluster.wait_until_copied().await;
    let counters = |cluster: &Cluster| {
        [REASSIGNMENTS, COPIED_BLOBS].map(|name| cluster.metric(1, name).unwrap())
    };
    let before = counters(&cluster);
    for i in [3, 4] {
        // The first request of a node that has just started.
        cluster.restart(i);
        assert_eq!(cluster.client(i).find_missing(stored.clone()).await.unwrap(), []);
        cluster.wait_until_copied().await;
        assert_eq!(count_own(&cluster.client(i), &stored).await, 0);
        let written = cluster.client(i).put(texts(&format!("through n{i}"))).await;
        cluster.stop(i);
        assert_eq!(count_copies(&cluster, &[1, 2], &written).await, 2 * BLOBS as usize);
    }
    cluster.wait_until_copied().await;
    assert_eq!(counters(&cluster), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_missing_while_the_cluster_grows() {
    // At this bandwidth, rebalancing outlasts the test.
    let mut cluster = prepare(7, &[("CLUSTER__COPY_BYTES_PER_SECOND", "1KiB")]);
    start(&mut cluster, &[1, 2, 7]).await;
    let blobs = (0..BLOBS).map(|number| random_bytes(&format!("blob {number}"), 20_000));
    let stored = cluster.client(7).put(blobs).await;
    let actions: Vec<Digest> = texts("action").iter().take(20).map(|text| digest(text)).collect();
    for (action, output) in actions.iter().zip(&stored) {
        cluster.client(7).update_result("", action, result_with(output, 7)).await.unwrap();
    }
    cluster.stop(7);
    for i in 3..=6 {
        cluster.restart(i);
        let client = cluster.client(i);
        assert_eq!(client.find_missing(stored.clone()).await.unwrap(), [], "n{i}");
        for action in &actions {
            assert_eq!(find_result(&client, "", action).await, Some(7), "n{i}");
        }
    }
    assert!(cluster.metric(6, "ringforge_cluster_previous_epochs ") >= Some(4));
    assert_all_found(&cluster.client(6), &stored).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_returns_gets_only_what_it_has_missed() {
    let mut cluster = prepare(4, &[]);
    start(&mut cluster, &[1, 2, 3, 4]).await;
    let mut stored = cluster.client(4).put(texts("before")).await;
    cluster.wait_until_copied().await;
    let reassignments = cluster.metric(1, REASSIGNMENTS);
    for is_killed in [false, true] {
        let copies = count_copies(&cluster, &[1, 2], &stored).await;
        if is_killed {
            cluster.kill(3)
        } else {
            _ = cluster.stop(3)
        }
        cluster.wait_until_copied().await;
        assert_eq!(cluster.metric(1, DOWN), Some(1));
        assert_eq!(count_copies(&cluster, &[1, 2], &stored).await, copies, "nothing has moved");
        let meanwhile = cluster.client(4).put(texts(&format!("killed: {is_killed}"))).await;
        // The writer is gone before the owner returns.
        cluster.stop(4);
        assert_eq!(count_copies(&cluster, &[1, 2], &meanwhile).await, 2 * BLOBS as usize);
        start(&mut cluster, &[3, 4]).await;
        assert!(count_own(&cluster.client(3), &meanwhile).await > BLOBS as usize / 3);
        assert_eq!(cluster.metric(3, COPIED_BLOBS), Some(0));
        stored.extend(meanwhile);
    }
    assert_eq!(cluster.metric(1, REASSIGNMENTS), reassignments);
}

fn decommission(cluster: &Cluster, node_ids: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.args(["decommission", "--node", &cluster.node(1).address()]).args(node_ids);
    command.output().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommissioned_nodes_are_replaced_without_a_wait_or_a_loss() {
    let mut cluster = prepare(5, &[("CLUSTER__OUT_AFTER", "24h")]);
    start(&mut cluster, &[1, 2, 3, 4, 5]).await;
    let stored = cluster.client(5).put(texts("stored")).await;
    cluster.stop(5);
    for (node_ids, reason) in [
        (&["n5"][..], "is not a storage node"),
        (&["n1", "n2", "n3", "n4"], "no other storage node is up"),
    ] {
        let refused = decommission(&cluster, node_ids);
        let message = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && message.contains(reason), "{message}");
    }
    cluster.stop(4);
    eventually("n4 is down", async || cluster.metric(1, DOWN) == Some(1)).await;
    let output = decommission(&cluster, &["n3", "n4"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "decommissioned: n3, n4\n", "{output:?}");
    assert_eq!(count_copies(&cluster, &[1, 2], &stored).await, 2 * BLOBS as usize);
    cluster.stop(3);
    cluster.wait_until_copied().await;
    assert_eq!(cluster.metric(2, DOWN), Some(0));
}
