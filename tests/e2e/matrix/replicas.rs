//! Synchronous writes while a replica is down, and lookups by hash and leases across a cluster.

use crate::matrix::{
    content::{KIB, MIB, text},
    nodes::{CACHE_ONLY, Settings, start_cluster},
};
use ringforge_tests::{client::digest, eventually};

const SYNC: Settings = &[CACHE_ONLY, ("CLUSTER__SHARE", "true"), ("CLUSTER__WRITE", "sync")];
const SMALL: Settings = &[
    ("STORE__BYTES_MAX", "32MiB"),
    ("STORE__SEGMENT_BYTES", "1MiB"),
    ("STORE__LEASE", "1h"),
    ("CPUS__SHARDS", "1"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn synchronous_writes_succeed_from_the_moment_a_replica_is_down() {
    for is_frozen in [false, true] {
        let full: Settings = &[("STORE__FREE_BYTES_MIN", "1000TiB")];
        let (mut cluster, nodes) = start_cluster(SYNC, [&[], full, &[], &[]]).await;
        if is_frozen {
            cluster.node(4).signal("STOP")
        } else {
            cluster.kill(4)
        }
        let writes = (0..16).map(async |number: usize| {
            let blob = text(&format!("blob {number}"), [KIB, 3 * MIB][number / 8]);
            nodes[number % 2].write("blobs", &digest(&blob), &blob).await.unwrap();
            for node in &nodes[..3] {
                node.expect_readable(&blob).await.unwrap();
            }
        });
        futures_util::future::join_all(writes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_finds_a_blob_by_its_hash() {
    let (_cluster, nodes) = start_cluster(SYNC, [&[]; 4]).await;
    for number in 0..8 {
        let blob = text(&format!("blob {number}"), KIB);
        let path = format!("cas/{}", digest(&blob).hash);
        nodes[0].http_put(&path, &blob).await.unwrap();
        for node in &nodes {
            assert!(node.http_get(&path).await.unwrap() == blob);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_entries_lease_nothing_at_their_replicas() {
    let (_cluster, nodes) = start_cluster(SYNC, [SMALL; 2]).await;
    for number in 0..40 {
        let (path, entry) = (format!("raw/{number}"), text(&format!("raw {number}"), MIB));
        nodes[0].http_put(&path, &entry).await.unwrap();
        assert!(nodes[1].http_get(&path).await.unwrap() == entry);
    }
    // With leases the second node would be full, and would forward these instead of storing them.
    for number in 0..16 {
        let blob = text(&format!("new {number}"), MIB);
        nodes[1].put(std::slice::from_ref(&blob)).await.unwrap();
        assert!(nodes[1].has_file(&digest(&blob)), "blob {number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_or_repaired_replica_gets_its_lease_back() {
    for is_erased in [false, true] {
        let (mut cluster, nodes) = start_cluster(SYNC, [SMALL; 2]).await;
        let blob = text("leased", MIB);
        nodes[0].put(std::slice::from_ref(&blob)).await.unwrap();
        cluster.kill(2);
        if is_erased {
            cluster.erase(2);
        }
        cluster.restart(2);
        eventually("the blob is repaired", async || nodes[1].has_file(&digest(&blob))).await;
        cluster.wait_until_copied().await;
        for number in 0..80 {
            let (path, entry) = (format!("raw/{number}"), text(&format!("raw {number}"), MIB));
            nodes[0].http_put(&path, &entry).await.unwrap();
        }
        assert!(nodes[1].has_file(&digest(&blob)), "erased: {is_erased}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_brings_back_an_evicted_replica() {
    let (cluster, nodes) = start_cluster(SYNC, [&[], SMALL]).await;
    cluster.wait_until_copied().await;
    let entries: Vec<_> = (0..40).map(|number| text(&format!("raw {number}"), MIB)).collect();
    for (number, entry) in entries.iter().enumerate() {
        nodes[0].http_put(&format!("raw/{number}"), entry).await.unwrap();
    }
    cluster.wait_until_copied().await;
    let evicted = entries.iter().find(|entry| !nodes[1].has_file(&digest(entry))).unwrap();
    eventually("the replica is back", async || {
        nodes[1].expect_present(std::slice::from_ref(evicted)).await.unwrap();
        nodes[1].has_file(&digest(evicted))
    })
    .await;
}
