//! Tests of readiness: a node is ready when it has joined, and while its disk responds.

use crate::cluster::shared_cache::{BLOBS, assert_all_found, count_own, settings, texts};
use ringforge_tests::{
    binary, client::digest, cluster::Cluster, eventually, ext4_mount::Ext4Mount, free_address,
    http, require_root,
};
use std::{fs, os::unix::fs::symlink, path::Path, process::Command};
use tonic::Code;
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

async fn readiness(cluster: &Cluster, i: usize) -> String {
    let response =
        http::request(&cluster.metrics_address(i), "GET /readyz", &[], b"").await.unwrap();
    let text = String::from_utf8(response.body).unwrap().trim_end().to_owned();
    assert_eq!(response.status, if text == "serving" { 200 } else { 503 }, "{text}");
    text
}

async fn wait_for_readiness(cluster: &Cluster, i: usize, expected: &str) {
    eventually(&format!("n{i} is {expected}"), async || readiness(cluster, i).await == expected)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_expects_peers_is_ready_only_when_it_has_found_one() {
    for role in ["storage", "frontend"] {
        let mut cluster = Cluster::start_each(2, |i| {
            let role = if i == 1 { "storage" } else { role };
            settings(&[("CLUSTER__ROLE", role), ("CLUSTER__JOIN_TIMEOUT", "1h")])
        });
        cluster.wait_until_copied().await;
        let stored = cluster.client(1).put(texts("stored")).await;
        cluster.stop(2);
        cluster.stop(1);
        cluster.restart(2);
        let mut health = HealthClient::new(cluster.client(2).channel);
        let status =
            health.check(HealthCheckRequest::default()).await.unwrap().into_inner().status();
        assert_eq!(
            (&*readiness(&cluster, 2).await, status),
            ("joining", ServingStatus::NotServing)
        );
        cluster.restart(1);
        wait_for_readiness(&cluster, 2, "serving").await;
        assert_all_found(&cluster.client(2), &stored).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_survivor_denies_no_blob_until_the_others_are_decommissioned() {
    let listeners = [(); 4].map(|()| free_address());
    let mut cluster = Cluster::start_each(4, |i| {
        let role = if i == 4 { "frontend" } else { "storage" };
        settings(&[
            ("HTTP__LISTEN", &listeners[usize::from(i) - 1]),
            ("CLUSTER__ROLE", role),
            ("CLUSTER__READY_WHEN_ISOLATED", &(i == 4).to_string()),
        ])
    });
    cluster.wait_until_copied().await;
    (2..=3).for_each(|i| cluster.kill(i));
    wait_for_readiness(&cluster, 1, "isolated").await;
    let (client, absent) = (cluster.client(1), digest(b"absent"));
    let (read, missing) =
        tokio::join!(client.read(&absent), client.find_missing(vec![absent.clone()]));
    assert_eq!([read.unwrap_err().code(), missing.unwrap_err().code()], [Code::Unavailable; 2]);
    let get = format!("GET /cas/{}", absent.hash);
    assert_eq!(http::request(&listeners[0], &get, &[], b"").await.unwrap().status, 503);
    eventually("it serves its remaining clients", async || {
        client.find_missing(vec![absent.clone()]).await.is_ok()
    })
    .await;
    assert_all_found(&client, &client.put(texts("later")).await).await;
    assert_eq!(readiness(&cluster, 1).await, "isolated");
    assert_eq!(readiness(&cluster, 4).await, "serving");

    let mut command = Command::new(binary());
    command.args(["decommission", "n2", "n3", "--node", &cluster.node(1).address()]);
    assert!(command.status().unwrap().success());
    wait_for_readiness(&cluster, 1, "serving").await;
    assert_eq!(client.read(&absent).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_becomes_ready() {
    // Its only seed is the node itself, or the other seed never starts.
    for (seeds, timeout) in [(1, "1h"), (2, "1s")] {
        let own = [("CLUSTER__ROLE", "storage"), ("CLUSTER__JOIN_TIMEOUT", timeout)];
        let mut cluster = Cluster::prepare(seeds, |_| settings(&own));
        cluster.restart(1);
        wait_for_readiness(&cluster, 1, "serving").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_long_recovery_shows_its_progress_and_joins_as_down() {
    let mut cluster = Cluster::start(2, &[("CLUSTER__ROLE", "storage")]);
    cluster.wait_until_copied().await;
    let stored = cluster.client(2).put(texts("stored")).await;
    cluster.stop(2);
    // Opening this segment blocks until the test opens its other name.
    let directory = cluster.data_directory(2);
    let (pipe, segment) =
        (directory.with_extension("pipe"), directory.join("segments/00001000.seg"));
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    fs::hard_link(&pipe, &segment).unwrap();
    let (peer, metrics) = (cluster.client(1), [1, 2].map(|i| cluster.metrics_address(i)));
    let get = async |i: usize, path: &str| {
        let response =
            http::request(&metrics[i - 1], &format!("GET {path}"), &[], b"").await.ok()?;
        Some((response.status, String::from_utf8(response.body).unwrap()))
    };
    let has_line =
        async |line: &str| get(1, "/metrics").await.unwrap().1.lines().any(|l| l == line);
    eventually("n2 has left", async || {
        has_line(r#"ringforge_cluster_nodes{state="serving"} 0"#).await
    })
    .await;

    let restart = tokio::task::spawn_blocking(move || {
        cluster.restart(2);
        cluster
    });
    eventually("n2 shows its progress", async || {
        get(2, "/readyz").await.is_some_and(|(status, text)| {
            status == 503 && text.starts_with("recovering: 0 of ") && text.contains("segments")
        })
    })
    .await;
    assert_eq!(get(2, "/healthz").await.unwrap().0, 200);
    eventually("n2 has joined", async || {
        has_line(r#"ringforge_cluster_nodes{state="stalled"} 1"#).await
    })
    .await;
    assert!(has_line(r#"ringforge_cluster_storage_nodes{state="down"} 1"#).await);
    let meanwhile = peer.put(texts("meanwhile")).await;

    fs::write(segment.with_extension("empty"), "").unwrap();
    fs::rename(segment.with_extension("empty"), &segment).unwrap();
    fs::OpenOptions::new().write(true).open(&pipe).unwrap();
    let cluster = restart.await.unwrap();
    wait_for_readiness(&cluster, 2, "serving").await;
    let all = [stored, meanwhile].concat();
    eventually("n2 has all", async || count_own(&cluster.client(2), &all).await == all.len()).await;
}

/// A file system whose writes block until this is dropped.
struct FrozenDisk<'a>(&'a Path);

impl<'a> FrozenDisk<'a> {
    fn freeze(directory: &'a Path) -> Self {
        assert!(
            Command::new("fsfreeze").arg("--freeze").arg(directory).status().unwrap().success()
        );
        Self(directory)
    }
}

impl Drop for FrozenDisk<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_stalled_disk_is_avoided_until_the_disk_responds() {
    require_root!();
    let disk = Ext4Mount::new("256M", "8192");
    let mut cluster = Cluster::prepare(3, |i| {
        settings(&[
            ("CLUSTER__ROLE", "storage"),
            ("CLUSTER__WRITE", "sync"),
            ("SERVER__STALL_TIMEOUT", if i == 3 { "2s" } else { "0s" }),
            ("STORE__BYTES_MAX", "128MiB"),
            ("STORE__SEGMENT_BYTES", "1MiB"),
            ("STORE__FREE_BYTES_MIN", "1MiB"),
        ])
    });
    symlink(&disk.directory, cluster.data_directory(3)).unwrap();
    (1..=3).for_each(|i| cluster.restart(i));
    cluster.wait_until_copied().await;
    let before = cluster.client(1).put(texts("before")).await;
    let frozen = FrozenDisk::freeze(&disk.directory);
    wait_for_readiness(&cluster, 3, "stalled").await;
    assert!(cluster.node(3).log().contains("the disk is stalled"));
    let down = "ringforge_cluster_storage_nodes{state=\"down\"} ";
    eventually("its peers know", async || [1, 2].map(|i| cluster.metric(i, down)) == [Some(1); 2])
        .await;
    let meanwhile = cluster.client(1).put(texts("meanwhile")).await;
    assert_eq!(count_own(&cluster.client(2), &meanwhile).await, BLOBS as usize);
    assert_all_found(&cluster.client(2), &before).await;
    drop(frozen);
    wait_for_readiness(&cluster, 3, "serving").await;
    eventually("it gets what it has missed", async || {
        count_own(&cluster.client(3), &meanwhile).await > BLOBS as usize / 3
    })
    .await;
}
