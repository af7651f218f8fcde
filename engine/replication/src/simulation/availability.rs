//! What clients find while a node is lost or joins, and while the network is split.

use super::{Cluster, NODES, action, find_result, scenarios::nodes_without_faults};
use base::{
    digest::{Digest, digest_message},
    settings::cluster::CopyMode,
};
use cache::Access;
use proto::reapi::ActionResult;
use std::collections::BTreeSet;

/// Enough that each of five nodes is a replica of some entries, and no replica of others.
const ENTRIES: usize = 60;

async fn put_blobs(cluster: &mut Cluster, writer: &str, count: usize) -> Vec<Digest> {
    let mut digests = Vec::new();
    for _ in 0..count {
        digests.push(cluster.put_blob_at(writer).await.unwrap());
    }
    digests
}

fn result_with(output: &Digest, exit_code: i32) -> ActionResult {
    let stdout_digest = Some(digest_message(output));
    ActionResult { exit_code, stdout_digest, ..ActionResult::default() }
}

async fn put_result(cluster: &mut Cluster, writer: &str, number: usize, result: &ActionResult) {
    cluster.next_time();
    cluster.nodes[writer].blobs.action_cache().put(action(number), result).await.unwrap();
}

async fn exit_code_at(cluster: &Cluster, node: &str, number: usize) -> Option<i32> {
    cluster.set_clocks();
    Some(find_result(&cluster.nodes[node].blobs, action(number)).await?.exit_code)
}

async fn assert_all_found(cluster: &Cluster, node: &str, digests: &[Digest]) {
    let blobs = &cluster.nodes[node].blobs;
    assert_eq!(blobs.find_missing(digests.to_vec()).await.unwrap(), [], "{node}");
    for digest in digests {
        assert_eq!(Digest::of(&blobs.read(*digest, u64::MAX).await.unwrap()), *digest, "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_costs_no_hit() {
    for mode in [CopyMode::Async, CopyMode::Sync] {
        let mut cluster = nodes_without_faults(3, mode).await;
        let digests = put_blobs(&mut cluster, "a", ENTRIES).await;
        for (number, output) in digests.iter().enumerate() {
            put_result(&mut cluster, "a", number, &result_with(output, 7)).await;
        }
        if mode == CopyMode::Async {
            cluster.wait_until_idle().await;
        }
        cluster.end_node("a", true);
        // Before and after the others have noticed it.
        for _ in 0..2 {
            for node in ["b", "c"] {
                for number in 0..ENTRIES {
                    let found = exit_code_at(&cluster, node, number).await;
                    assert_eq!(found, Some(7), "{mode:?} {node}");
                }
                assert_all_found(&cluster, node, &digests).await;
            }
            cluster.settle().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_newer_result_wins_in_its_instance() {
    let mut cluster = nodes_without_faults(3, CopyMode::Async).await;
    let output = cluster.put_blob_at("a").await.unwrap();
    for action in (0..12).map(action) {
        for (exit_code, writer) in (0..).zip(&NODES[..3]) {
            cluster.next_time();
            let main = cluster.nodes[writer].local.cas("main", Access::Client);
            main.action_cache().put(action, &result_with(&output, exit_code)).await.unwrap();
            cluster.wait_until_idle().await;
            for node in cluster.nodes.values() {
                let found = find_result(&node.local.cas("main", Access::Client), action).await;
                assert_eq!(found.map(|result| result.exit_code), Some(exit_code));
                let other = node.local.cas("other", Access::Client);
                assert_eq!(find_result(&other, action).await, None);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_under_load_takes_its_part_and_nothing_is_missing_meanwhile() {
    let mut cluster = nodes_without_faults(2, CopyMode::Async).await;
    let before = put_blobs(&mut cluster, "a", ENTRIES).await;
    let mut written = before.clone();
    cluster.start_node("c");
    let disk = cluster.nodes["c"].disk.clone();
    let has_its_part =
        || before.iter().filter(|it| disk.lock().blob(it).is_some()).count() >= ENTRIES / 3;
    for round in 0.. {
        assert!(round < 10_000, "the new node does not get its part");
        if round > 10 && has_its_part() {
            break;
        }
        cluster.publish_members();
        let (writer, reader) = [("a", "b"), ("b", "a")][round % 2];
        let digests = put_blobs(&mut cluster, writer, 8).await;
        put_result(&mut cluster, writer, round, &result_with(&digests[0], 7)).await;
        assert_eq!(exit_code_at(&cluster, reader, round).await, Some(7), "{round}");
        let missing = cluster.nodes[reader].blobs.find_missing(digests.clone()).await;
        assert_eq!(missing.unwrap(), [], "{round}");
        written.extend(digests);
    }
    cluster.settle().await;
    for node in &NODES[..3] {
        assert_all_found(&cluster, node, &written).await;
    }
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_split_serve_and_the_newer_results_win_when_it_heals() {
    let mut cluster = nodes_without_faults(5, CopyMode::Async).await;
    cluster.cut(BTreeSet::from(["a", "b"]));
    cluster.wait_until_idle().await;
    let writers = ["a", "c"];
    let mut outputs = Vec::new();
    for writer in writers {
        outputs.push(put_blobs(&mut cluster, writer, ENTRIES).await);
    }
    // Each side is the last to write every second result.
    let last_writer = |number: usize| number % 2;
    for (number, pair) in outputs[0].iter().zip(&outputs[1]).enumerate() {
        for side in [1 - last_writer(number), last_writer(number)] {
            let result = result_with([pair.0, pair.1][side], i32::try_from(side).unwrap());
            put_result(&mut cluster, writers[side], number, &result).await;
        }
    }
    for (side, node) in [(0, "b"), (1, "d"), (1, "e")] {
        assert_all_found(&cluster, node, &outputs[side]).await;
        for number in 0..ENTRIES {
            let found = exit_code_at(&cluster, node, number).await;
            assert_eq!(found, i32::try_from(side).ok(), "{node}");
        }
    }
    cluster.heal();
    cluster.settle().await;
    for node in &NODES[..5] {
        assert_all_found(&cluster, node, &outputs.concat()).await;
        for number in 0..ENTRIES {
            let found = exit_code_at(&cluster, node, number).await;
            assert_eq!(found, i32::try_from(last_writer(number)).ok(), "{node} {number}");
        }
    }
}
