//! Non-reproducible actions, flaky tests and recalls, when their parts are on different nodes.

use crate::cluster::shared_cache::{CACHE_ONLY, wait_until_shared};
use bytes::Bytes;
use proto::node::{
    ListFindingsRequest, RecallRequest, RecallResponse, results_client::ResultsClient,
};
use ringforge_tests::{
    action::{InputTree, Job},
    answers::{Answers, WITH_NETWORK},
    client::{Client, build_metadata, digest, result_with_files},
    cluster::{Cluster, OccupiedSlot, worker_of},
    eventually, require_root,
};
use std::collections::BTreeSet;
use tonic::transport::Channel;

fn results(cluster: &Cluster, node: usize) -> ResultsClient<Channel> {
    ResultsClient::new(cluster.client(node).channel)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_that_arrive_at_different_nodes_are_compared() {
    let cluster = Cluster::start(3, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    // Enough that each node is no replica of some.
    const ACTIONS: u8 = 20;
    for (node, content) in [(1, "first"), (2, "second")] {
        let client = cluster.client(node);
        client.put([Bytes::from(content), Bytes::from("same")]).await;
        let from = build_metadata(content, "//:a", "Genrule");
        for number in 0..ACTIONS {
            for (salt, content) in [(0, content), (1, "same")] {
                let result = result_with_files(&[("out", content)]);
                client.put_result(&digest(&[number, salt]), result, &from).await;
            }
        }
    }
    cluster.wait_until_copied().await;
    let expected: BTreeSet<_> =
        (0..ACTIONS).map(|number| digest(&[number, 0]).hash + "/2").collect();
    for node in 1..=3 {
        eventually("each difference is listed once", async || {
            let list =
                results(&cluster, node).list_non_reproducible(ListFindingsRequest::default()).await;
            let actions = list.unwrap().into_inner().actions;
            let found: BTreeSet<_> = actions.iter().map(|one| one.action.clone()).collect();
            assert!(found.len() == actions.len() && found.is_subset(&expected), "{actions:?}");
            found == expected
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_that_passes_on_one_node_and_fails_on_another_is_flaky() {
    require_root!();
    let cluster = Cluster::start(2, &[WITH_NETWORK]);
    cluster.wait_for_all_workers().await;
    let (client, from) = (cluster.client(1), build_metadata("one", "//:test", "TestRunner"));
    // As with --nocache_test_results, the action cache does not learn of the pass.
    let job = Answers::start(&["0", "1"]).job("echo $answer; exit $answer").do_not_cache();
    let one_slot = OccupiedSlot::of(&client).await;
    let pass = client.run_again(&job, &from).await;
    let other_slot = OccupiedSlot::of(&client).await;
    one_slot.release().await;
    let mut failures = 0;
    // A node that responds late is left out of the message.
    eventually("a failure names the pass", async || {
        let failure = client.run_again(&job, &from).await;
        assert_ne!(worker_of(&failure), worker_of(&pass));
        failures += 1;
        failure.message.contains(&format!("failed in {failures} of {} runs", failures + 1))
    })
    .await;
    other_slot.release().await;
    for node in 1..=2 {
        let list = results(&cluster, node).list_flaky_tests(ListFindingsRequest::default()).await;
        let list = list.unwrap().into_inner();
        let [test] = &*list.tests else { panic!("{list:?}") };
        assert_eq!((&*test.target, test.passed, test.failed), ("//:test", 1, failures));
        let logs = [&test.last_pass, &test.last_failure].map(|run| run.clone().unwrap().log);
        assert_eq!(logs, [b"0\n", b"1\n"].map(|log| digest(log).hash + "/2"));
    }
}

/// Uploads an action with an input deep in its tree, and a result whose output is its own name.
async fn store_action(
    client: &Client,
    build: &str,
    name: &'static str,
    input: &'static str,
) -> Job {
    let directory = InputTree::new().file("input", input).file("empty", "");
    let job = Job::shell(name).inputs(InputTree::new().directory("deep", directory));
    // A client that runs an action itself uploads no inputs.
    let blobs = if name == "local" { vec![job.encoded()] } else { job.blobs() };
    client.put(blobs.into_iter().chain([Bytes::from(name)])).await;
    let result = result_with_files(&[("out", name), ("empty", "")]);
    client.put_result(&job.digest(), result, &build_metadata(build, name, "")).await;
    job
}

/// Returns the actions, each with the node that received its result.
async fn store_and_use_actions(cluster: &Cluster) -> Vec<(usize, Job)> {
    let mut jobs = Vec::new();
    for (node, name, input) in [
        (1, "bad", "source"),
        (2, "library", "bad"),
        (3, "program", "library"),
        (2, "other", "source"),
        (2, "local", "unknown"),
    ] {
        jobs.push((node, store_action(&cluster.client(node), "writer", name, input).await));
    }
    for (build, (node, job)) in [("victim", &jobs[2]), ("bystander", &jobs[3])] {
        let from = build_metadata(build, "", "");
        assert!(cluster.client(*node).get_result(&job.digest(), &from).await.is_some());
    }
    jobs
}

async fn wait_until_settled(cluster: &Cluster, share: &str) {
    if share == "true" {
        return cluster.wait_until_copied().await;
    }
    let peers = |node| cluster.metric(node, "ringforge_cluster_nodes{state=\"serving\"} ");
    eventually("the nodes know each other", async || (1..=3).all(|node| peers(node) == Some(2)))
        .await;
}

fn recalled_targets(response: &RecallResponse) -> BTreeSet<&str> {
    response.results.iter().map(|one| &*one.writer.as_ref().unwrap().target).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recall_follows_outputs_through_the_cluster() {
    for share in ["true", "false"] {
        let mut cluster = Cluster::start(3, &[("CLUSTER__SHARE", share), CACHE_ONLY[1]]);
        wait_until_settled(&cluster, share).await;
        let jobs = store_and_use_actions(&cluster).await;
        wait_until_settled(&cluster, share).await;
        let mut second = results(&cluster, 2);
        let mut request =
            RecallRequest { node: "n1".to_owned(), dry_run: true, ..Default::default() };
        eventually("the node of the victim has recorded its hit", async || {
            !second.recall(request.clone()).await.unwrap().into_inner().consumers.is_empty()
        })
        .await;
        for (dry_run, cached) in [(true, [true; 5]), (false, [false, false, false, true, true])] {
            request.dry_run = dry_run;
            let done = second.recall(request.clone()).await.unwrap().into_inner();
            assert_eq!(recalled_targets(&done), ["bad", "library", "program"].into(), "{done:?}");
            assert_eq!(
                [done.selected, done.dependent, done.deleted],
                [1, 2, if dry_run { 0 } else { 3 }]
            );
            assert!(done.consumers.iter().map(|build| &build.id).eq(["victim"]), "{done:?}");
            assert!(matches!(&*done.gaps, [gap] if gap.starts_with("1 later results")), "{done:?}");
            for ((writer, job), is_cached) in jobs.iter().zip(cached) {
                for node in (1..=3).filter(|node| share == "true" || node == writer) {
                    let found =
                        cluster.client(node).get_result(&job.digest(), &Default::default()).await;
                    assert_eq!(found.is_some(), is_cached, "n{node}: {:?}", job.command.arguments);
                }
            }
        }
        if share == "true" {
            cluster.kill(3);
            let done = second.recall(request).await.unwrap().into_inner();
            assert!(done.gaps.iter().any(|gap| gap.contains("not searched on n3")), "{done:?}");
        }
    }
}
