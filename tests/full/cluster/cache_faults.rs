//! Tests of the shared cache while a node hangs or is full.

use crate::cluster::shared_cache::{
    CACHE_ONLY, assert_all_found, find_result, result_with, texts, wait_until_shared,
};
use bytes::Bytes;
use proto::{
    bytestream::WriteRequest,
    reapi::{Digest, SpliceBlobRequest, digest_function::Value as Function},
};
use ringforge_tests::{
    Node,
    client::{Client, blob_name, digest, digest_by},
    cluster::{Cluster, Settings},
    eventually, free_address, random_bytes,
};

/// Results that a test writes.
const RESULTS: usize = 15;

fn cache_only() -> Settings {
    CACHE_ONLY.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

fn actions(of: &str) -> Vec<Digest> {
    texts(of).iter().take(RESULTS).map(|text| digest(text)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_hangs_costs_no_hit() {
    let cluster = Cluster::start(3, &CACHE_ONLY);
    wait_until_shared(&cluster).await;
    let first = cluster.client(1);
    let digests = first.put(texts("before")).await;
    let actions = actions("action");
    for (action, output) in actions.iter().zip(&digests) {
        first.update_result("", action, result_with(output, 7)).await.unwrap();
    }
    cluster.wait_until_copied().await;
    cluster.node(2).signal("STOP");
    let third = cluster.client(3);
    for action in &actions {
        assert_eq!(find_result(&third, "", action).await, Some(7));
    }
    assert_all_found(&third, &digests).await;
    // What is written meanwhile is found at once, and by the node that hung when it goes on.
    let later = third.put(texts("meanwhile")).await;
    assert_all_found(&first, &later).await;
    cluster.node(2).signal("CONT");
    cluster.wait_until_copied().await;
    assert_all_found(&cluster.client(2), &[digests, later].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_costs_no_hit() {
    // No disk has so much free space, so the store of the third node accepts nothing.
    let full = ("STORE__FREE_BYTES_MIN".to_owned(), "1000TiB".to_owned());
    // Nor does the second one wait for its copies.
    let waits = ("CLUSTER__WRITE".to_owned(), "sync".to_owned());
    let cluster = Cluster::start_each(3, |i| match i {
        2 => [cache_only(), vec![waits.clone()]].concat(),
        3 => [cache_only(), vec![full.clone()]].concat(),
        _ => cache_only(),
    });
    let clients = [1, 2, 3].map(|node| cluster.client(node));
    let early = clients[0].put(texts("early")).await;
    for client in &clients {
        eventually("the nodes know each other", async || {
            client.find_missing(early.clone()).await.unwrap().is_empty()
        })
        .await;
    }
    let actions = actions("action");
    for (writer, of) in clients[..2].iter().zip(["one", "two"]) {
        let digests = writer.put(texts(of)).await;
        for (action, output) in actions.iter().zip(&digests) {
            writer.update_result(of, action, result_with(output, 7)).await.unwrap();
        }
        for client in &clients[..2] {
            for action in &actions {
                assert_eq!(find_result(client, of, action).await, Some(7));
            }
            assert_all_found(client, &digests).await;
        }
        assert_eq!(find_result(&clients[2], of, &actions[0]).await, Some(7));
        assert_all_found(&clients[2], &digests).await;
    }
    // What clients of the full node write goes to the others.
    let small = clients[2].put(texts("small")).await;
    let large = random_bytes("large", 5_000_000);
    write_large(&clients[2], &large).await;
    let halves = [random_bytes("first half", 1_500_000), random_bytes("second half", 900_000)];
    let spliced = Bytes::from(halves.concat());
    let splice = SpliceBlobRequest {
        blob_digest: Some(digest(&spliced)),
        chunk_digests: clients[2].put(halves).await,
        ..Default::default()
    };
    clients[2].cas.clone().splice_blob(splice).await.unwrap();
    clients[2].update_result("full", &actions[0], result_with(&small[0], 7)).await.unwrap();
    for client in &clients {
        assert_eq!(find_result(client, "full", &actions[0]).await, Some(7));
        assert_all_found(client, &small).await;
        for blob in [&large, &spliced] {
            assert!(client.read(&digest(blob)).await.unwrap() == *blob);
        }
    }
}

/// A full node has nothing from which it could write upstream later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_writes_upstream_what_it_forwards() {
    let http = free_address();
    let settings = [("HTTP__LISTEN", &*http), ("EXECUTION__ENABLED", "false")];
    let upstream = Node::temporary(&settings);
    let full = [("STORE__FREE_BYTES_MIN", "1000TiB"), ("BACKING__URL", &format!("http://{http}"))];
    let full = full.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let cluster = Cluster::start_each(2, |i| match i {
        2 => [cache_only(), full.to_vec()].concat(),
        _ => cache_only(),
    });
    let clients = [1, 2].map(|node| cluster.client(node));
    let early = clients[0].put(texts("early")).await;
    eventually("the full node knows the other one", async || {
        clients[1].find_missing(early.clone()).await.unwrap().is_empty()
    })
    .await;
    let blob = random_bytes("upstream", 3_000_000);
    // An HTTP cache has no blobs by BLAKE3: only the nodes keep them.
    for function in [Function::Sha256, Function::Blake3] {
        write_large_by(function, &clients[1], &blob).await;
        let written = digest_by(function, &blob);
        assert!(clients[0].read_by(function, &written).await.unwrap() == blob, "{function:?}");
    }
    let upstream = Client::connect_lazy(&upstream.address());
    assert!(upstream.read(&digest(&blob)).await.unwrap() == blob);
}

async fn write_large(client: &Client, blob: &Bytes) {
    write_large_by(Function::Sha256, client, blob).await;
}

/// Uploads a blob in several messages.
async fn write_large_by(function: Function, client: &Client, blob: &Bytes) {
    let written = digest_by(function, blob);
    let starts = (0..blob.len()).step_by(1 << 20);
    let messages = starts.map(|start| {
        let end = blob.len().min(start + (1 << 20));
        WriteRequest {
            resource_name: format!("uploads/u/{}", blob_name(function, &written)),
            write_offset: i64::try_from(start).unwrap(),
            finish_write: end == blob.len(),
            data: blob.slice(start..end),
        }
    });
    assert_eq!(client.write(messages.collect()).await.unwrap(), written.size_bytes);
}
