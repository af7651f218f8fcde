//! Tests of the paths that inputs and outputs take between nodes.

use crate::cluster::shared_cache::{
    CACHE_ONLY, count_own, find_result, settings, wait_until_shared,
};
use bytes::Bytes;
use proto::{
    bytestream::WriteRequest,
    reapi::{ActionResult, RequestMetadata, digest_function::Value as Function},
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    cluster::{Cluster, OccupiedSlot, assert_succeeded, wait_for_workers, worker_of},
    eventually, random_bytes, require_root,
};

/// The blob bytes that node `i` has read from node `source`.
fn received(cluster: &Cluster, i: usize, source: usize) -> usize {
    let name = format!("ringforge_peer_received_bytes_total{{peer=\"n{source}\"}} ");
    cluster.metric(i, &name).unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_core_replicates_small_blobs_without_the_tier_thread() {
    for (mode, function) in [("async", Function::Sha256), ("sync", Function::Blake3)] {
        let cluster = Cluster::start(3, &[CACHE_ONLY[0], CACHE_ONLY[1], ("CLUSTER__WRITE", mode)]);
        wait_until_shared(&cluster).await;
        let calls_to = |peer| format!("ringforge_peer_calls_total{{peer=\"n{peer}\"}} ");
        let tier_calls = || [2, 3].map(|peer| cluster.metric(1, &calls_to(peer)));
        let (client, mut round) = (cluster.client(1), 0);
        // The first write opens the connections, and on a busy machine any may take too long.
        eventually("the data core sends all copies", async || {
            round += 1;
            // More than a stream's first window, and more than one request for each node.
            let blobs = (1..=160).map(|at| random_bytes(&format!("{round} {at}"), 100 * at));
            let before = tier_calls();
            let digests = client.put_by(function, blobs).await;
            cluster.wait_until_copied().await;
            let is_direct = tier_calls() == before;
            for i in [2, 3] {
                let missing = cluster.client(i).find_missing_by(function, digests.clone()).await;
                assert_eq!(missing.unwrap(), [], "{mode}");
            }
            if function == Function::Sha256 {
                let (two, three) = (cluster.client(2), cluster.client(3));
                let copies = count_own(&two, &digests).await + count_own(&three, &digests).await;
                assert!(copies > digests.len(), "{copies}: some have both replicas there");
            }
            is_direct
        })
        .await;
    }
}

/// How often each transfer thread of a node has waited for an event.
fn transfer_thread_waits(cluster: &Cluster, i: usize) -> Vec<u64> {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", cluster.node(i).pid())).unwrap();
    let statuses =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("status")).ok());
    let waits = statuses.filter(|status| status.starts_with("Name:\ttransfer-")).map(|status| {
        let waits = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        waits.unwrap().trim().parse().unwrap()
    });
    waits.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_blobs_travel_on_all_transfer_threads() {
    let role = |i| if i < 3 { "storage" } else { "frontend" };
    let cluster =
        Cluster::start_each(3, |i| settings(&[("CLUSTER__ROLE", role(i)), ("CPUS__SHARDS", "3")]));
    cluster.wait_until_copied().await;
    let before = [1, 3].map(|i| transfer_thread_waits(&cluster, i));
    let sizes = [100_000, 1_100_000, 2_200_000].into_iter().cycle().take(24).enumerate();
    let blobs: Vec<Bytes> = sizes.map(|(at, size)| random_bytes(&at.to_string(), size)).collect();
    let mut digests = Vec::new();
    for blob in &blobs {
        digests.extend(cluster.client(1).put([blob.clone()]).await);
    }
    cluster.wait_until_copied().await;
    assert_eq!(count_own(&cluster.client(2), &digests).await, blobs.len());
    let frontend = cluster.client(3);
    // The first read is proxied, and the second one stores the blob.
    for (digest, blob) in digests.iter().zip(&blobs).flat_map(|pair| [pair; 2]) {
        assert!(frontend.read(digest).await.unwrap() == blob);
    }
    for (i, before) in [1, 3].into_iter().zip(before) {
        let after = transfer_thread_waits(&cluster, i);
        assert_eq!(after.len(), 3);
        assert!(before.iter().zip(&after).all(|(before, after)| after > before), "{i}: {after:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_uploads_reach_both_replicas_also_if_one_is_down_at_first() {
    let role = |i| if i == 1 { "frontend" } else { "storage" };
    let mut cluster = Cluster::start_each(3, |i| settings(&[("CLUSTER__ROLE", role(i))]));
    cluster.wait_until_copied().await;
    for is_down in [false, true] {
        if is_down {
            cluster.kill(3);
        }
        let sizes = [70_000, 600_001, 2 << 20, 20_000_003];
        let blobs = sizes.map(|size| random_bytes(&is_down.to_string(), size));
        let digests = blobs.each_ref().map(|blob| digest(blob));
        for (digest, blob) in digests.iter().zip(&blobs) {
            let name = format!("uploads/u/blobs/{}/{}", digest.hash, digest.size_bytes);
            let message = |at: usize| WriteRequest {
                resource_name: name.clone(),
                write_offset: at as i64,
                data: blob.slice(at..blob.len().min(at + 100_000)),
                finish_write: at + 100_000 >= blob.len(),
            };
            let messages = (0..blob.len()).step_by(100_000).map(message).collect();
            assert_eq!(cluster.client(1).write(messages).await.unwrap(), digest.size_bytes);
        }
        if is_down {
            cluster.restart(3);
        }
        for replica in [cluster.client(2), cluster.client(3)] {
            let has_all = async || count_own(&replica, &digests).await == blobs.len();
            eventually("the replica has all blobs", has_all).await;
            for (digest, blob) in digests.iter().zip(&blobs) {
                assert!(replica.read(digest).await.unwrap() == blob);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_blob_spreads_from_node_to_node() {
    const SIZE: usize = 3_000_000;
    let role = |i| if i == 1 { "storage" } else { "frontend" };
    let cluster = Cluster::start_each(5, |i| settings(&[("CLUSTER__ROLE", role(i))]));
    cluster.wait_until_copied().await;
    let blob = random_bytes("toolchain", SIZE);
    let stored = cluster.client(1).put([blob.clone()]).await.remove(0);
    let reads =
        (2..=5).map(async |i| assert!(cluster.client(i).read(&stored).await.unwrap() == blob));
    futures_util::future::join_all(reads).await;
    let from_storage: usize = (2..=5).map(|i| received(&cluster, i, 1)).sum();
    assert!((SIZE..4 * SIZE).contains(&from_storage), "{from_storage}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_blob_of_other_nodes_is_stored_at_its_second_read() {
    let role = |i| if i == 1 { "storage" } else { "frontend" };
    let cluster = Cluster::start_each(2, |i| settings(&[("CLUSTER__ROLE", role(i))]));
    cluster.wait_until_copied().await;
    let frontend = cluster.client(2);
    for size in [100_000, 1_100_000, 3_000_000] {
        let blob = random_bytes("output", size);
        let stored = cluster.client(1).put([blob.clone()]).await;
        for copies in [0, 1] {
            assert!(frontend.read(&stored[0]).await.unwrap() == blob);
            assert_eq!(count_own(&frontend, &stored).await, copies, "{size}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blob_is_read_from_its_replica_if_the_assigned_source_is_gone() {
    let role = |i| if i == 1 { "storage" } else { "frontend" };
    let mut cluster = Cluster::start_each(3, |i| settings(&[("CLUSTER__ROLE", role(i))]));
    cluster.wait_until_copied().await;
    let blob = random_bytes("toolchain", 3_000_000);
    let stored = cluster.client(1).put([blob.clone()]).await.remove(0);
    // The second read makes the node a source.
    for _ in 0..2 {
        assert!(cluster.client(2).read(&stored).await.unwrap() == blob);
    }
    cluster.kill(2);
    assert!(cluster.client(3).read(&stored).await.unwrap() == blob);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inputs_and_outputs_do_not_pass_through_the_node_of_the_client() {
    require_root!();
    const SIZE: usize = 500_000;
    let role = |i| if i == 3 { "storage" } else { "executor" };
    let cluster = Cluster::start_each(3, |i| settings(&[("CLUSTER__ROLE", role(i))]));
    let client = cluster.client(1);
    cluster.wait_until_copied().await;
    wait_for_workers(&client, 2).await;
    let input = random_bytes("input", SIZE);
    let output = digest(&Bytes::from([&input[..], b"more\n"].concat()));
    let inputs = InputTree::new().file("in", input);
    let job = Job::shell("cat in > out; echo more >> out").inputs(inputs).outputs(&["out"]);
    let local = OccupiedSlot::of(&client).await;
    let response = client.run(&job).await;
    assert_eq!(worker_of(assert_succeeded(&response)), "n2");
    assert_eq!((received(&cluster, 2, 1), received(&cluster, 1, 2)), (0, 0));
    for (i, expected) in [(1, 0), (3, 1)] {
        let copies = count_own(&cluster.client(i), std::slice::from_ref(&output)).await;
        assert_eq!(copies, expected, "n{i}");
    }
    assert_eq!(find_result(&cluster.client(3), "", &job.digest()).await, Some(0));
    assert_eq!(client.read(&output).await.unwrap().len(), SIZE + 5);
    local.release().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_shards_are_rebalanced_on_the_transfer_threads_at_any_rate() {
    for rate in ["16MiB", "4GiB"] {
        let own = [("CPUS__SHARDS", "5"), ("CLUSTER__COPY_BYTES_PER_SECOND", rate)];
        let mut cluster = Cluster::prepare(2, |_| settings(&own));
        cluster.restart(1);
        let (client, build) = (cluster.client(1), RequestMetadata::default());
        let blobs = (1..=200).map(|at| random_bytes(&at.to_string(), 10 * at));
        let digests = client.put(blobs).await;
        for action in &digests {
            client.put_result(action, ActionResult::default(), &build).await;
        }
        let before = transfer_thread_waits(&cluster, 1);
        cluster.restart(2);
        wait_until_shared(&cluster).await;
        let after = transfer_thread_waits(&cluster, 1);
        assert_eq!(after.len(), 5);
        assert!(before.iter().zip(&after).all(|(before, after)| after > before), "{after:?}");
        cluster.kill(1);
        let client = cluster.client(2);
        assert_eq!(count_own(&client, &digests).await, digests.len(), "{rate}");
        for action in &digests {
            client.get_result(action, &build).await.unwrap();
        }
    }
}
