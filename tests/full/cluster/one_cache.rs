//! Tests of `cluster.share`: the caches of all nodes are one. Blobs and results have replicas among
//! the nodes. Also of a common upstream.

use crate::cluster::shared_cache::{
    CACHE_ONLY, assert_all_found, find_result, result_with, texts, wait_until_shared,
};
use proto::{
    bytestream::ReadRequest,
    reapi::{Digest, digest_function::Value as Function},
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, digest},
    cluster::{Cluster, assert_succeeded, execute_all, wait_for_workers, worker_of},
    eventually, require_root,
};
use std::collections::BTreeSet;
use tonic::{Code, Request, Status};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_node_takes_all_find_and_two_keep() {
    let cluster = Cluster::start(3, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    let digests = cluster.client(1).put(texts("late")).await;
    let by_blake3 = cluster.client(1).put_by(Function::Blake3, texts("late")).await;
    for node in 1..=3 {
        let client = cluster.client(node);
        assert_eq!(client.find_missing(digests.clone()).await.unwrap(), []);
        let missing = client.find_missing_by(Function::Blake3, by_blake3.clone()).await;
        assert_eq!(missing.unwrap(), []);
    }
    cluster.wait_until_copied().await;
    // Before anybody reads them, which makes further copies.
    let mut missing = Vec::new();
    for node in 1..=3 {
        missing.push(digests.len() - count_read_as_peer(&cluster.client(node), &digests).await);
    }
    // The first node keeps what its client has brought, the others what belongs to them.
    assert_eq!(missing[0], 0);
    assert!(missing[1..].iter().all(|missing| (5..40).contains(missing)), "{missing:?}");
    for node in 1..=3 {
        assert_all_found(&cluster.client(node), &digests).await;
        let read = cluster.client(node).read_by(Function::Blake3, &by_blake3[0]).await;
        assert_eq!(read.unwrap(), texts("late")[0]);
    }
}

/// Reads as a peer does, and counts the blobs that the node has itself.
async fn count_read_as_peer(client: &Client, digests: &[Digest]) -> usize {
    let mut found = 0;
    for digest in digests {
        let read = async {
            let resource_name = format!("blobs/{}/{}", digest.hash, digest.size_bytes);
            let mut request = Request::new(ReadRequest { resource_name, ..Default::default() });
            request.metadata_mut().insert("ringforge-peer", "v1 n3 0 -".parse().unwrap());
            let mut stream = client.byte_stream.clone().read(request).await?.into_inner();
            stream.message().await.map(drop)
        };
        let read: Result<(), Status> = read.await;
        match read {
            Ok(()) => found += 1,
            Err(absent) => assert_eq!(absent.code(), Code::NotFound, "{absent:?}"),
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_runs_on_any_node_wherever_its_inputs_are() {
    require_root!();
    let cluster = Cluster::start(3, &[("CLUSTER__SHARE", "true")]);
    wait_until_shared(&cluster).await;
    let client = cluster.client(2);
    wait_for_workers(&client, 3).await;
    let (mut jobs, mut workers) = (Vec::new(), BTreeSet::new());
    eventually("all three nodes run actions", async || {
        jobs = (0..9).map(|number| copy("cluster", number)).collect();
        for job in &mut jobs {
            // Only the first node is given the input files.
            cluster.client(1).put(std::mem::take(&mut job.inputs.blobs)).await;
        }
        for response in execute_all(&client, &jobs).await {
            let response = response.unwrap();
            workers.insert(worker_of(assert_succeeded(&response)));
            // A client may read the outputs through any node, and at once.
            let out = response.result.unwrap().output_files[0].digest.clone().unwrap();
            for node in 1..=3 {
                cluster.client(node).read(&out).await.unwrap();
            }
        }
        workers.len() == 3
    })
    .await;
    eventually("the third node finds the results", async || {
        let again = cluster.client(3).execute(jobs[0].request()).await.unwrap();
        again.cached_result
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_actions_read_from_the_upstream_and_write_to_it() {
    require_root!();
    let upstream = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let url = format!("grpc://{}", upstream.address());
    for share in ["false", "true"] {
        let settings = [("BACKING__URL", &*url), ("CLUSTER__SHARE", share)];
        let cluster = Cluster::start(3, &settings);
        let client = cluster.client(1);
        wait_for_workers(&client, 3).await;
        let upstream = Client::connect_lazy(&upstream.address());
        let (mut jobs, mut workers) = (Vec::new(), BTreeSet::new());
        eventually("all three nodes run actions", async || {
            jobs = (0..9).map(|number| copy(share, number)).collect();
            for job in &mut jobs {
                // Only the upstream gets the input files.
                upstream.put(std::mem::take(&mut job.inputs.blobs)).await;
            }
            for response in execute_all(&client, &jobs).await {
                let response = response.unwrap();
                workers.insert(worker_of(assert_succeeded(&response)));
                let out = response.result.unwrap().output_files[0].digest.clone().unwrap();
                assert_eq!(upstream.read(&out).await.unwrap(), client.read(&out).await.unwrap());
            }
            workers.len() == 3
        })
        .await;
        // Another node finds the result of the first one in the upstream.
        let again = cluster.client(2).execute(jobs[0].request()).await.unwrap();
        assert!(again.cached_result, "share: {share}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_come_upstream_with_the_outputs_that_other_nodes_have() {
    let settings = [("EXECUTION__ENABLED", "false")];
    let upstream = Node::temporary(&settings);
    let url = format!("grpc://{}", upstream.address());
    let own = [("BACKING__URL", &*url), ("BACKING__WRITE_BY_INSTANCE", "later=async")];
    let cluster = Cluster::start_each(2, |i| {
        let common = [&CACHE_ONLY[..], &[("CLUSTER__COPIES", "1")]].concat();
        let settings = if i == 2 { [&common[..], &own].concat() } else { common };
        settings.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    });
    wait_until_shared(&cluster).await;
    // Only the second node writes upstream, and some of these are only at the first one.
    let outputs = cluster.client(1).put(texts("upstream")).await;
    let upstream = Client::connect_lazy(&upstream.address());
    for instance in ["", "later"] {
        let actions: Vec<Digest> =
            texts(instance).iter().take(10).map(|text| digest(text)).collect();
        for (action, output) in actions.iter().zip(&outputs) {
            cluster
                .client(2)
                .update_result(instance, action, result_with(output, 7))
                .await
                .unwrap();
        }
        for action in &actions {
            eventually("the result is upstream, and its output", async || {
                find_result(&upstream, instance, action).await == Some(7)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_no_replica_serves_its_copy_of_an_upstream_result_in_an_outage() {
    let upstream = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let url = format!("grpc://{}", upstream.address());
    let own = [("BACKING__URL", &*url), ("CLUSTER__COPIES", "1")];
    let cluster = Cluster::start(2, &[&CACHE_ONLY[..], &own].concat());
    wait_until_shared(&cluster).await;
    let actions: Vec<Digest> = texts("outage").iter().take(10).map(|text| digest(text)).collect();
    for action in &actions {
        upstream.client().await.update_result("", action, Default::default()).await.unwrap();
        assert_eq!(find_result(&cluster.client(1), "", action).await, Some(0));
    }
    upstream.kill();
    for action in &actions {
        assert_eq!(find_result(&cluster.client(1), "", action).await, Some(0));
    }
}

fn copy(share: &str, number: u32) -> Job {
    let inputs = InputTree::new().file("in", format!("only upstream, {share} {number}"));
    Job::shell("sleep 0.3; cat in > out; echo more >> out").inputs(inputs).outputs(&["out"])
}
