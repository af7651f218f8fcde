//! A result that is deleted on one node is deleted on all.

use crate::cluster::shared_cache::{
    CACHE_ONLY, find_result, result_with, texts, wait_until_shared,
};
use crate::upstream::node::SHORT_PAUSES;
use bytes::Bytes;
use proto::{
    node::{DeleteResultsRequest, DeleteResultsResponse, results_client::ResultsClient},
    reapi::{ActionResult, Digest, GetActionResultRequest, OutputDirectory, OutputFile, Tree},
};
use ringforge_tests::{
    Node, binary,
    client::{Client, digest},
    cluster::Cluster,
    eventually,
    proxy::{Fault, FaultProxy},
};
use std::process::Command;
use tonic::Code;

async fn is_stored(client: &Client, instance: &str, action: &Digest) -> bool {
    let request = GetActionResultRequest {
        instance_name: instance.to_owned(),
        action_digest: Some(action.clone()),
        ..Default::default()
    };
    match client.action_cache.clone().get_action_result(request).await {
        Ok(_) => true,
        Err(status) => {
            assert_eq!(status.code(), Code::NotFound, "{status}");
            false
        }
    }
}

async fn delete(client: &Client, request: DeleteResultsRequest) -> DeleteResultsResponse {
    ResultsClient::new(client.channel.clone()).delete(request).await.unwrap().into_inner()
}

pub(super) async fn delete_action(
    client: &Client,
    instance: &str,
    action: &Digest,
) -> DeleteResultsResponse {
    let (instance_name, action_digest) = (instance.to_owned(), Some(action.clone()));
    delete(client, DeleteResultsRequest { instance_name, action_digest, ..Default::default() })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_result_does_not_return_with_a_node_that_was_away() {
    let mut cluster = Cluster::start(3, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    let first = cluster.client(1);
    let output = first.put([Bytes::from_static(b"an output")]).await.remove(0);
    // Enough that each node is a replica of some.
    let actions: Vec<Digest> = texts("deleted").iter().take(12).map(|text| digest(text)).collect();
    for action in &actions {
        first.update_result("main", action, result_with(&output, 3)).await.unwrap();
    }
    cluster.wait_until_copied().await;
    cluster.kill(3);
    let url = format!("grpc://{}", cluster.node(1).address());
    let edge = Node::temporary(&[("BACKING__URL", &url), ("EXECUTION__ENABLED", "false")]);
    for action in &actions[..6] {
        let deletion = delete_action(&first, "main", action).await;
        assert!(deletion.deleted > 0);
        assert!(deletion.failures.iter().any(|why| why.starts_with("n3: ")), "{deletion:?}");
    }
    for action in &actions[6..] {
        let deletion = delete_action(&edge.client().await, "main", action).await;
        assert!(deletion.failures.iter().any(|why| why.contains("n3: ")), "{deletion:?}");
    }
    // Only the files have the deletions then.
    (1..=2).for_each(|node| cluster.kill(node));
    for node in [3, 1, 2] {
        cluster.restart(node);
        for action in &actions {
            assert_eq!(find_result(&cluster.client(3), "main", action).await, None, "n{node}");
        }
    }
    cluster.wait_until_copied().await;
    for node in 1..=3 {
        for action in &actions {
            assert_eq!(find_result(&cluster.client(node), "main", action).await, None, "n{node}");
        }
    }
    let action = &actions[0];
    assert_eq!(delete_action(&cluster.client(2), "main", action).await.failures, [""; 0]);
    cluster.client(3).update_result("main", action, result_with(&output, 4)).await.unwrap();
    cluster.wait_until_copied().await;
    for node in 1..=3 {
        assert_eq!(find_result(&cluster.client(node), "main", action).await, Some(4), "n{node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decommissioned_node_does_not_take_an_erased_one_for_its_cluster() {
    let mut cluster = Cluster::start(3, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    let first = cluster.client(1);
    let actions: Vec<Digest> = texts("deleted").iter().take(12).map(|text| digest(text)).collect();
    for action in &actions {
        first.update_result("main", action, ActionResult::default()).await.unwrap();
    }
    cluster.wait_until_copied().await;
    cluster.kill(3);
    let mut command = Command::new(binary());
    command.args(["decommission", "n3", "--node", &cluster.node(1).address()]);
    assert!(command.status().unwrap().success());
    for action in &actions {
        assert_eq!(delete_action(&first, "main", action).await.failures, [""; 0]);
    }
    (1..=2).for_each(|node| cluster.kill(node));
    cluster.erase(2);
    (2..=3).for_each(|node| cluster.restart(node));
    // The first start must not make the second trust the erased node.
    for is_first in [true, false] {
        let has_decided = async || cluster.node(3).log().contains("those may know of deletions");
        eventually("n3 has called all that it can", has_decided).await;
        if is_first {
            let has_met = async || cluster.node(3).metrics().sum("ringforge_cluster_nodes") == 1.0;
            eventually("n3 knows the erased node", has_met).await;
            cluster.kill(3);
            cluster.restart(3);
        }
    }
    for node in 2..=3 {
        let client = cluster.client(node);
        for action in &actions {
            assert!(!is_stored(&client, "main", action).await, "n{node}");
        }
        // Both can still be used.
        let action = digest(format!("later at n{node}").as_bytes());
        client.update_result("main", &action, ActionResult::default()).await.unwrap();
        assert!(is_stored(&client, "main", &action).await, "n{node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decommissioned_node_that_still_runs_is_named() {
    let cluster = Cluster::start(2, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    let run = |arguments: &[&str]| {
        let mut command = Command::new(binary());
        let output = command.args(arguments).args(["--node", &cluster.node(1).address()]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let both = || run(&["cluster"]) + &run(&["doctor"]);
    assert!(!both().contains("decommissioned"));
    run(&["decommission", "n2"]);
    let texts = ["n2: decommissioned", "decommissioned, but running: n2"];
    ringforge_tests::assert_contains(&both(), &texts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_backup_serves_no_deleted_result_and_gets_what_it_lacks() {
    let mut cluster = Cluster::start(2, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    let (first, deleted, later) = (cluster.client(1), digest(b"deleted"), texts("later"));
    first.update_result("main", &deleted, ActionResult::default()).await.unwrap();
    cluster.wait_until_copied().await;
    cluster.kill(2);
    let (data, backup) = (cluster.data_directory(2), tempfile::tempdir().unwrap());
    let backup = backup.path().join("data");
    assert!(Command::new("cp").arg("-a").args([&data, &backup]).status().unwrap().success());
    cluster.restart(2);
    wait_until_shared(&cluster).await;
    assert_eq!(delete_action(&first, "main", &deleted).await.failures, [""; 0]);
    for text in &later {
        first.update_result("main", &digest(text), ActionResult::default()).await.unwrap();
    }
    cluster.wait_until_copied().await;
    let restore = |cluster: &mut Cluster| {
        cluster.kill(2);
        std::fs::remove_dir_all(&data).unwrap();
        assert!(Command::new("cp").arg("-a").args([&backup, &data]).status().unwrap().success());
    };
    restore(&mut cluster);
    cluster.restart(2);
    let has_all =
        async || cluster.node(2).metrics().sum("ringforge_core_results") >= later.len() as f64;
    eventually("n1 has sent the later results", has_all).await;
    restore(&mut cluster);
    cluster.kill(1);
    cluster.restart(2);
    let has_decided = async || cluster.node(2).log().contains("those may know of deletions");
    eventually("n2 has called all that it can", has_decided).await;
    assert!(!is_stored(&cluster.client(2), "main", &deleted).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_queued_write_of_an_edge_does_not_undo_a_deletion() {
    let cluster = Cluster::start(2, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    fn edge_settings<'a>(url: &'a str, mode: &'a str) -> Vec<(&'a str, &'a str)> {
        let own =
            [("BACKING__URL", url), ("BACKING__WRITE", mode), ("METRICS__LISTEN", "127.0.0.1:0")];
        // An HTTP cache gets the other instances under hashed keys.
        let instance = url.starts_with("http").then_some(("BACKING__DEFAULT_INSTANCE", "main"));
        [&SHORT_PAUSES[..], &own, instance.as_slice()].concat()
    }
    let single = [(); 3].map(|()| Node::temporary(&[]));
    let http = ringforge_tests::free_address();
    let with_http = Node::temporary(&[("HTTP__LISTEN", &http)]);
    // Each with the scheme and the rest of the edge's URL.
    for (upstream, middle_mode, scheme, path) in [
        (cluster.node(1), None, "grpc", ""),
        (&single[0], None, "grpc", ""),
        (&single[1], Some("sync"), "grpc", ""),
        (&single[2], Some("async"), "grpc", ""),
        (&with_http, None, "http", "/main"),
    ] {
        let url = format!("grpc://{}", upstream.address());
        let middle = middle_mode.map(|mode| Node::temporary(&edge_settings(&url, mode)));
        let next = middle.as_ref().unwrap_or(upstream).address();
        let proxy =
            FaultProxy::start(if scheme == "http" { &http } else { &next }.parse().unwrap());
        proxy.set(Fault::Refuse);
        let url = format!("{scheme}://{}{path}", proxy.address());
        let edge = Node::temporary(&edge_settings(&url, "async"));
        let all = [&b"deleted"[..], b"rebuilt", b"only queued"].map(digest);
        let [deleted, rebuilt, only_queued] = all.clone();
        for action in &all {
            edge.client()
                .await
                .update_result("main", action, ActionResult::default())
                .await
                .unwrap();
        }
        // An age leaves out the time in transit, which is much shorter than a restart.
        let edge = edge.restart(&edge_settings(&url, "async"));
        let (at_edge, at_upstream) = (edge.client().await, upstream.client().await);
        for action in [&deleted, &rebuilt] {
            at_upstream.update_result("main", action, ActionResult::default()).await.unwrap();
        }
        for action in &all {
            assert_eq!(delete_action(&at_upstream, "main", action).await.failures, [""; 0]);
        }
        at_edge.update_result("main", &rebuilt, ActionResult::default()).await.unwrap();
        proxy.set(Fault::None);
        for edge in [Some(&edge), middle.as_ref()].into_iter().flatten() {
            let is_sent = async || edge.metrics().sum("ringforge_backlog_results") == 0.0;
            eventually("the edge has sent its writes", is_sent).await;
        }
        for action in [&deleted, &only_queued] {
            assert!(!is_stored(&at_upstream, "main", action).await, "{middle_mode:?} {scheme}");
        }
        assert!(is_stored(&at_upstream, "main", &rebuilt).await, "{middle_mode:?} {scheme}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_deleted_on_all_nodes() {
    // Each node has its own, so that they can be counted.
    let settings = [("EXECUTION__ENABLED", "false"), ("CLUSTER__SHARE", "false")];
    let cluster = Cluster::start(3, &settings);
    let clients = [1, 2, 3].map(|i| cluster.client(i));
    let (bad, good) = (Bytes::from_static(b"a bad output"), Bytes::from_static(b"a good output"));
    let file = |content: &Bytes| OutputFile {
        path: "out".to_owned(),
        digest: Some(digest(content)),
        ..Default::default()
    };
    let with_file =
        |content| ActionResult { output_files: vec![file(content)], ..Default::default() };
    let mut tree = Tree::default();
    tree.root.get_or_insert_default().files.push(proto::reapi::FileNode {
        name: "out".to_owned(),
        digest: Some(digest(&bad)),
        ..Default::default()
    });
    for client in &clients {
        client.put([bad.clone(), good.clone()]).await;
    }
    let one = digest(b"one action");
    eventually("the first node deletes on the others", async || {
        for client in &clients {
            client.update_result("main", &one, with_file(&good)).await.unwrap();
        }
        let request = DeleteResultsRequest {
            instance_name: "main".to_owned(),
            action_digest: Some(one.clone()),
            ..Default::default()
        };
        let deletion = delete(&clients[0], request).await;
        assert!(!is_stored(&clients[0], "main", &one).await);
        // A node that was heard of and has not told its address yet.
        deletion.failures.is_empty() && deletion.deleted == 3
    })
    .await;
    for client in &clients {
        assert!(!is_stored(client, "main", &one).await);
    }

    // By an output, which may be a file in a directory.
    for client in &clients {
        let tree = client.put_message(&tree).await;
        let directory = OutputDirectory {
            path: "dir".to_owned(),
            tree_digest: Some(tree),
            ..Default::default()
        };
        let with_tree =
            ActionResult { output_directories: vec![directory], ..ActionResult::default() };
        client.update_result("", &digest(b"file"), with_file(&bad)).await.unwrap();
        client.update_result("main", &digest(b"tree"), with_tree).await.unwrap();
        client.update_result("", &digest(b"other"), with_file(&good)).await.unwrap();
    }
    let hash_alone = Digest { size_bytes: 0, ..digest(&bad) };
    let request = DeleteResultsRequest { output_digest: Some(hash_alone), ..Default::default() };
    let deletion = delete(&clients[1], request).await;
    assert_eq!(deletion, DeleteResultsResponse { deleted: 6, failures: Vec::new() });
    for client in &clients {
        assert!(!is_stored(client, "", &digest(b"file")).await);
        assert!(!is_stored(client, "main", &digest(b"tree")).await);
        assert!(is_stored(client, "", &digest(b"other")).await);
    }
}
