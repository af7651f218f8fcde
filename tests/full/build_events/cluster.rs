//! Builds are whole through any node, and survive the loss of nodes.

use crate::build_events::{Builds, CACHE_ONLY};
use bench::GeneratedBuild;
use prost::Message;
use proto::node::{InvocationFilter, StoredInvocation};
use ringforge_tests::{cluster::Cluster, eventually};
use std::fs;

const IDS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// While a node is down, a console is shown only if Bazel has counted its processes.
fn build(id: &str) -> GeneratedBuild {
    GeneratedBuild { processes: "INFO: 1 process: 1 internal.\n", ..super::build(id) }
}

/// The builds of which a node has all events. It saves their summaries when their streams end.
fn whole_replicas(cluster: &Cluster, node: usize) -> usize {
    let files = fs::read_dir(cluster.data_directory(node).join("invocations"));
    let paths = files.into_iter().flatten().flatten().map(|file| file.path());
    let paths = paths.filter(|path| path.extension().is_some_and(|one| one == "summary"));
    let summaries =
        paths.filter_map(|path| StoredInvocation::decode(&*fs::read(path).ok()?).ok()?.summary);
    summaries.filter(|summary| summary.is_complete && summary.missing_events == 0).count()
}

#[tokio::test]
async fn streams_resume_at_other_nodes_and_builds_survive_the_loss_of_two_nodes_in_turn() {
    let mut cluster = Cluster::start(3, &[CACHE_ONLY, ("CLUSTER__OUT_AFTER", "1s")]);
    cluster.wait_until_copied().await;
    let nodes = [1, 2, 3].map(|node| Builds::of(cluster.node(node)));
    nodes[0].send(build("whole").requests()).await.unwrap();
    for id in IDS {
        nodes[0].send(build(id).requests().take(30)).await.unwrap();
    }
    cluster.kill(1);
    for id in IDS {
        nodes[1].send(build(id).requests().skip(20)).await.unwrap();
    }
    for node in &nodes[1..] {
        assert_eq!(node.ids(InvocationFilter::default()).await.len(), IDS.len() + 1);
        for id in IDS {
            node.assert_same(id, "whole").await;
        }
    }
    eventually("the last node has a whole replica of each build", async || {
        whole_replicas(&cluster, 3) == IDS.len() + 1
    })
    .await;
    cluster.kill(2);
    for id in IDS {
        nodes[2].assert_same(id, "whole").await;
    }
}
