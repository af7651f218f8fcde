//! The nodes of a cluster are replaced one by one by those of a newer version, while clients use
//! them. Needs the program of the earlier version: `scripts/soak rolling-update PROGRAM`.

use crate::cluster::{
    deletion::delete_action,
    node_failures::ActionLoad,
    shared_cache::{assert_all_found, find_result, result_with, texts},
};
use proto::reapi::Digest;
use ringforge_tests::{
    client::{Client, digest},
    cluster::{Cluster, Settings},
};
use std::path::PathBuf;

/// Names the program of the earlier version.
const EARLIER_PROGRAM: &str = "RINGFORGE_EARLIER_BINARY";

/// What a client has written: outputs, and for each an action whose result names it.
struct Written(Vec<(Digest, Digest)>);

impl Written {
    async fn through(client: &Client, name: &str) -> Self {
        let mut written = Vec::new();
        for output in client.put(texts(name)).await {
            let action = digest(format!("an action with {}", output.hash).as_bytes());
            client.update_result("", &action, result_with(&output, 7)).await.unwrap();
            written.push((output, action));
        }
        Self(written)
    }

    /// Deletes some results through each node, and writes one of them again.
    async fn delete(cluster: &Cluster, name: &str, deleted: &mut Vec<(Digest, Option<i32>)>) {
        let mut written = Self::through(&cluster.client(1), name).await.0.into_iter();
        cluster.wait_until_copied().await;
        for (deleter, writer) in (1..=3).flat_map(|i| (0..=3).map(move |j| (i, j))) {
            let (output, action) = written.next().unwrap();
            let deletion = delete_action(&cluster.client(deleter), "", &action).await;
            assert!(deletion.deleted > 0 && deletion.failures.is_empty(), "{deletion:?}");
            if writer > 0 {
                cluster
                    .client(writer)
                    .update_result("", &action, result_with(&output, 8))
                    .await
                    .unwrap();
            }
            deleted.push((action, (writer > 0).then_some(8)));
        }
        cluster.wait_until_copied().await;
        for node in 1..=3 {
            for (action, expected) in &*deleted {
                assert_eq!(
                    find_result(&cluster.client(node), "", action).await,
                    *expected,
                    "{name}"
                );
            }
        }
    }

    async fn assert_found(&self, client: &Client) {
        let outputs: Vec<Digest> = self.0.iter().map(|(output, _)| output.clone()).collect();
        assert_all_found(client, &outputs).await;
        for (_, action) in &self.0 {
            assert_eq!(find_result(client, "", action).await, Some(7));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the program of an earlier version: scripts/soak rolling-update"]
async fn nodes_of_two_versions_work_together_while_they_are_replaced() {
    replace_all(&[("CLUSTER__SHARE", "true")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the program of an earlier version: scripts/soak rolling-update"]
async fn nodes_that_kept_their_caches_apart_have_one_after_the_last_is_replaced() {
    replace_all(&[]).await;
}

async fn replace_all(settings: &[(&str, &str)]) {
    let earlier = PathBuf::from(std::env::var_os(EARLIER_PROGRAM).expect(EARLIER_PROGRAM));
    let settings = settings.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let settings: Settings = settings.collect();
    let mut cluster = Cluster::prepare(3, |_| settings.clone());
    for i in 1..=3 {
        cluster.set_program(i, Some(earlier.clone()));
        cluster.restart(i);
    }
    cluster.wait_for_all_workers().await;
    let mut written = Vec::new();
    for i in 1..=3 {
        written.push(Written::through(&cluster.client(i), &format!("before {i}")).await);
    }
    let mut deleted = Vec::new();
    Written::delete(&cluster, "deleted before", &mut deleted).await;
    for i in 1..=3 {
        let load = ActionLoad::start(&cluster);
        cluster.wait_until_runs_action(i).await;
        cluster.stop(i);
        cluster.set_program(i, None);
        cluster.restart(i);
        load.follow(&cluster);
        cluster.wait_until_runs_action(i).await;
        load.stop().await;
        // Nodes of both versions run the actions that any of them accepts.
        cluster.wait_for_all_workers().await;
        for (node, written) in (1..).zip(&written) {
            written.assert_found(&cluster.client(node)).await;
        }
        Written::delete(&cluster, &format!("deleted after {i}"), &mut deleted).await;
        println!("n{i} is replaced");
    }
    cluster.wait_until_copied().await;
    for node in 1..=3 {
        for written in &written {
            written.assert_found(&cluster.client(node)).await;
        }
    }
}
