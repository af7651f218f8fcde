//! Tests of action cache lookups whose outputs are on other nodes. A node remembers that it has
//! checked them, until one may be lost.

use crate::cluster::shared_cache::{CACHE_ONLY, find_result, result_with, settings};
use bytes::Bytes;
use proto::reapi::Digest;
use ringforge_tests::{client::digest, cluster::Cluster, damage::damage, eventually, random_bytes};

const STORAGE: usize = 1;
const FRONTEND: usize = 2;

/// A storage node with these settings and one result, and a frontend that has had a hit.
struct Farm {
    cluster: Cluster,
    action: Digest,
    output: Bytes,
}

impl Farm {
    async fn start(storage: &[(&str, &str)], output_bytes: usize) -> Self {
        let cluster = Cluster::start_each(2, |i| match usize::from(i) {
            STORAGE => settings(&[&CACHE_ONLY, storage].concat()),
            _ => settings(&[&CACHE_ONLY[..], &[("CLUSTER__ROLE", "frontend")]].concat()),
        });
        cluster.wait_until_copied().await;
        let (action, output) = (digest(b"action"), random_bytes("output", output_bytes));
        let client = cluster.client(STORAGE);
        let stored = client.put([output.clone()]).await.remove(0);
        client.update_result("", &action, result_with(&stored, 0)).await.unwrap();
        let farm = Self { cluster, action, output };
        eventually("the frontend has a hit", async || farm.is_hit().await).await;
        farm
    }

    async fn is_hit(&self) -> bool {
        find_result(&self.cluster.client(FRONTEND), "", &self.action).await.is_some()
    }

    /// Looks up the result, and returns whether that queried the storage node for the output.
    async fn checks_output(&self) -> bool {
        let name = r#"ringforge_lookups_total{instance="",asked="presence",found="true"} "#;
        let before = self.cluster.metric(STORAGE, name).unwrap();
        assert!(self.is_hit().await);
        self.cluster.metric(STORAGE, name).unwrap() > before
    }

    async fn wait_until_remembered(&self) {
        eventually("the output is not checked again", async || !self.checks_output().await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_result_is_a_miss_once_another_node_has_lost_its_output() {
    let farm = Farm::start(&[], 100_000).await;
    farm.wait_until_remembered().await;
    assert_eq!(damage(&farm.cluster.data_directory(STORAGE), &farm.output), 1);
    // Not through the frontend, which learns of the loss only by gossip.
    farm.cluster.client(STORAGE).read(&digest(&farm.output)).await.unwrap_err();
    eventually("the result is a miss", async || !farm.is_hit().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outputs_are_checked_again_after_a_failed_read() {
    let farm = Farm::start(&[], 100).await;
    farm.wait_until_remembered().await;
    farm.cluster.client(FRONTEND).read(&digest(b"absent")).await.unwrap_err();
    eventually("the output is checked again", async || farm.checks_output().await).await;
    farm.wait_until_remembered().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_result_is_a_miss_once_the_node_with_its_output_is_wiped() {
    let mut farm = Farm::start(&[], 100).await;
    farm.wait_until_remembered().await;
    farm.cluster.kill(STORAGE);
    farm.cluster.erase(STORAGE);
    farm.cluster.restart(STORAGE);
    eventually("the result is a miss", async || !farm.is_hit().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_output_that_may_vanish_unannounced_is_checked_at_every_lookup() {
    let short_lease: &[_] = &[("STORE__LEASE", "1s")];
    for (storage, output_bytes) in [(short_lease, 100), (&[], 3_000_000)] {
        let farm = Farm::start(storage, output_bytes).await;
        for _ in 0..10 {
            assert!(farm.checks_output().await, "{storage:?}, {output_bytes} bytes");
        }
    }
}
