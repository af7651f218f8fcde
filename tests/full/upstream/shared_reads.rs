//! Tests of concurrent reads of an upstream blob: they share one fetch, and get bytes before it
//! ends.

use crate::upstream::node::{TIMEOUT, TestNode, read_name, with_timeout};
use bytes::Bytes;
use futures_util::future::join_all;
use proto::bytestream::{ReadRequest, ReadResponse};
use ringforge_tests::{
    client::{Client, digest},
    eventually,
    fake_cache::FakeCache,
    proxy::{Direction, Fault, FaultProxy},
    random_bytes,
};
use tonic::Streaming;

const BLOB_BYTES: usize = 16 << 20;
/// Slow enough that a test would notice if a client had to wait for the whole blob.
const SLOW: Fault = Fault::Slow { bytes_per_second: 512 << 10 };

async fn start_read(client: &Client, blob: &Bytes) -> Streaming<ReadResponse> {
    let request = ReadRequest { resource_name: read_name(&digest(blob)), ..Default::default() };
    with_timeout("a read", client.byte_stream.clone().read(request)).await.unwrap().into_inner()
}

async fn read_to_end(mut stream: Streaming<ReadResponse>) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(message) = with_timeout("a piece", stream.message()).await.unwrap() {
        bytes.extend_from_slice(&message.data);
    }
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_readers_of_a_blob_share_one_upstream_read() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    let node = TestNode::with_upstream(proxy.address(), &[("BACKING__HEDGE", "false")]).await;
    let blob = random_bytes("shared", BLOB_BYTES);
    upstream.put(blob.clone());
    proxy.set(SLOW);
    let mut streams = join_all((0..20).map(|_| start_read(&node, &blob))).await;
    // Some clients disconnect, the first one among them, and another one comes late.
    streams.drain(..5);
    let mut first = streams.remove(0);
    assert!(!with_timeout("a piece", first.message()).await.unwrap().unwrap().data.is_empty());
    drop(first);
    streams.push(start_read(&node, &blob).await);
    proxy.set(Fault::None);
    for read in join_all(streams.into_iter().map(read_to_end)).await {
        assert!(read == blob);
    }
    assert_eq!(upstream.call_count("Read"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blob_is_sent_to_the_client_while_it_is_fetched() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    let node = TestNode::with_upstream(proxy.address(), &[]).await;
    let blob = random_bytes("slow", BLOB_BYTES);
    let blob_digest = upstream.put(blob.clone());
    proxy.set(SLOW);
    let part = with_timeout("a range", node.read_range(&read_name(&blob_digest), 0, 100_000))
        .await
        .unwrap();
    assert_eq!(part, blob.slice(..100_000));
    let mut stream = start_read(&node, &blob).await;
    let first = with_timeout("a piece", stream.message()).await.unwrap().unwrap().data;
    assert!(!first.is_empty() && blob.starts_with(&first));
    let fetched = proxy.passed_bytes(Direction::ToClient);
    assert!(fetched < BLOB_BYTES as u64 / 2, "{fetched} bytes were fetched before");
    proxy.set(Fault::None);
    let mut whole = first.to_vec();
    whole.extend(read_to_end(stream).await);
    assert!(whole == blob);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_read_without_readers_is_cancelled() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    let node = TestNode::with_upstream(proxy.address(), &[]).await;
    let blob = random_bytes("left", BLOB_BYTES);
    upstream.put(blob.clone());
    proxy.set(SLOW);
    for _ in 0..3 {
        let mut stream = start_read(&node, &blob).await;
        with_timeout("a piece", stream.message()).await.unwrap();
    }
    proxy.set(Fault::None);
    let mut before = proxy.passed_bytes(Direction::ToClient);
    eventually("the fetch has ended", async || {
        tokio::time::sleep(TIMEOUT / 200).await;
        let now = proxy.passed_bytes(Direction::ToClient);
        std::mem::replace(&mut before, now) == now
    })
    .await;
    assert!(
        read_to_end(start_read(&node, &blob).await).await == blob,
        "the blob can be read later"
    );
}
