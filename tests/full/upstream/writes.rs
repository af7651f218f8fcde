//! Tests of the write modes of an upstream: synchronous, asynchronous and local only.

use crate::upstream::node::{
    SHORT_PAUSES, TestNode, get_result, put, read, result_of, update_in_time, write, write_large,
};
use bytes::Bytes;
use proto::reapi::digest_function::Value as Function;
use ringforge_tests::{
    action::Job,
    client::digest,
    eventually,
    fake_cache::{CallFailure, FakeCache},
    proxy::{Fault, FaultProxy},
    random_bytes, require_root,
};
use tonic::Code;

/// [`SHORT_PAUSES`] with further settings.
fn with_short_pauses<'a>(more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    SHORT_PAUSES.iter().chain(more).copied().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledged_synchronous_write_is_upstream() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &[]).await;
    let is_upstream = |blob: &Bytes| upstream.blobs().get(&digest(blob).hash) == Some(blob);
    let blobs: Vec<_> = (0..5).map(|i| random_bytes(&format!("sync {i}"), 10 << (3 * i))).collect();
    node.put(blobs.clone()).await;
    for blob in &blobs {
        assert!(is_upstream(blob), "batch, {}", blob.len());
    }
    for (size, part) in [(100, 100), (300_000, 1000), (2 << 20, 2 << 20), (9 << 20, 1 << 20)] {
        let blob = random_bytes(&format!("stream {size}"), size);
        assert_eq!(write(&node, "", &blob, part).await.unwrap(), digest(&blob).size_bytes);
        assert!(is_upstream(&blob), "stream, {size} in parts of {part}");
    }
    let action = digest(b"synchronous");
    let result = result_of(&digest(&blobs[0]));
    // A blob that the upstream has lost is written again before the result.
    assert!(upstream.remove(&digest(&blobs[0])));
    update_in_time(&node, "", &action, result.clone()).await.unwrap();
    assert!(is_upstream(&blobs[0]));
    assert_eq!(upstream.results()[&action.hash], result);
    let incomplete = digest(b"incomplete");
    update_in_time(&node, "", &incomplete, result_of(&digest(b"nowhere"))).await.unwrap();
    assert!(
        !upstream.results().contains_key(&incomplete.hash),
        "a result with a missing output is not written upstream"
    );
    let stored = upstream.blobs().len();
    let by_blake3 = node.put_by(Function::Blake3, blobs).await;
    assert_eq!(node.find_missing_by(Function::Blake3, by_blake3).await.unwrap(), []);
    assert_eq!(upstream.blobs().len(), stored, "an upstream without BLAKE3 is left out");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_synchronous_write_fails_during_an_outage_and_can_be_repeated() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    let node = TestNode::with_upstream(proxy.address(), &SHORT_PAUSES).await;
    proxy.set(Fault::Refuse);
    let (small, large) = (random_bytes("down", 1000), random_bytes("down", 3 << 20));
    let action = digest(b"down");
    assert_eq!(put(&node, "", &small).await, Code::Unavailable);
    for part in [3 << 20, 1 << 20] {
        let refused = write(&node, "", &large, part).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{part}");
    }
    let refused = update_in_time(&node, "", &action, result_of(&digest(&small))).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unavailable);
    proxy.set(Fault::None);
    eventually("a write", async || put(&node, "", &small).await == Code::Ok).await;
    write_large(&node, &large).await.unwrap();
    update_in_time(&node, "", &action, result_of(&digest(&small))).await.unwrap();
    assert!(upstream.blobs().len() == 2 && upstream.results().len() == 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_asynchronous_write_arrives_after_an_outage() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    proxy.set(Fault::Refuse);
    let settings = with_short_pauses(&[("BACKING__WRITE", "async")]);
    let node = TestNode::with_upstream(proxy.address(), &settings).await;
    let blobs = [random_bytes("a", 10), random_bytes("b", 300_000), random_bytes("c", 5 << 20)];
    assert_eq!(put(&node, "", &blobs[0]).await, Code::Ok);
    for blob in &blobs[1..] {
        write_large(&node, blob).await.unwrap();
    }
    let action = digest(b"asynchronous");
    update_in_time(&node, "", &action, result_of(&digest(&blobs[1]))).await.unwrap();
    assert_eq!(read(&node, &digest(&blobs[2])).await.unwrap(), blobs[2]);
    assert!(get_result(&node, "", &action).await.is_ok(), "the result is stored locally");
    assert!(upstream.blobs().is_empty());
    proxy.set(Fault::None);
    eventually("the upstream has all blobs and results", async || {
        upstream.blobs().len() == 3 && upstream.results().len() == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backlog_survives_a_kill() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    proxy.set(Fault::Refuse);
    let url = format!("grpc://{}", proxy.address());
    let settings = with_short_pauses(&[("BACKING__WRITE", "async"), ("BACKING__URL", &url)]);
    let mut node = TestNode::start_with(&settings).await;
    let mut count = 0;
    for _ in 0..2 {
        for _ in 0..40 {
            let blob = random_bytes(&format!("kept {count}"), 100 + count);
            assert_eq!(put(&node, "", &blob).await, Code::Ok);
            count += 1;
        }
        let output = random_bytes(&format!("kept {count}"), 2 << 20);
        write_large(&node, &output).await.unwrap();
        count += 1;
        let action = digest(format!("action {count}").as_bytes());
        update_in_time(&node, "", &action, result_of(&digest(&output))).await.unwrap();
        node.kill();
        node.restart(&settings).await;
    }
    proxy.set(Fault::None);
    eventually("the upstream has all blobs and results", async || {
        upstream.blobs().len() == count && upstream.results().len() == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backlog_refuses_writes_and_loses_nothing() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    proxy.set(Fault::Refuse);
    let settings = with_short_pauses(&[("BACKING__WRITE", "async"), ("BACKING__BACKLOG_MAX", "3")]);
    let node = TestNode::with_upstream(proxy.address(), &settings).await;
    for i in 0..3 {
        assert_eq!(put(&node, "", &random_bytes(&format!("full {i}"), 100)).await, Code::Ok);
    }
    // Each write is refused twice, also when the bytes are stored locally after the first attempt.
    let (batched, streamed) =
        (random_bytes("full batched", 100), random_bytes("full streamed", 100));
    for _ in 0..2 {
        assert_eq!(put(&node, "", &batched).await, Code::ResourceExhausted);
        let refused = write(&node, "", &streamed, 50).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let refused = update_in_time(&node, "", &digest(b"full"), result_of(&digest(b""))).await;
        assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    }
    proxy.set(Fault::None);
    eventually("the backlog has room", async || write(&node, "", &streamed, 50).await.is_ok())
        .await;
    eventually("the backlog has room", async || put(&node, "", &batched).await == Code::Ok).await;
    eventually("the upstream has all blobs and results", async || upstream.blobs().len() == 5)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_instance_has_its_own_write_mode() {
    let upstream = FakeCache::start();
    let by_instance = ("BACKING__WRITE_BY_INSTANCE", "private=local-only, later=async");
    let node =
        TestNode::with_upstream(upstream.address(), &with_short_pauses(&[by_instance])).await;
    let action = digest(b"by instance");
    let private = random_bytes("private", 1000);
    assert_eq!(put(&node, "private", &private).await, Code::Ok);
    let streamed = random_bytes("private streamed", 2 << 20);
    write(&node, "private", &streamed, 1 << 20).await.unwrap();
    update_in_time(&node, "private", &action, result_of(&digest(&private))).await.unwrap();
    assert!(get_result(&node, "private", &action).await.is_ok());
    assert!(upstream.blobs().is_empty() && upstream.results().is_empty());
    // A synchronous write is sent upstream although another instance has stored the blob locally.
    assert_eq!(write(&node, "", &streamed, 1 << 20).await.unwrap(), 2 << 20);
    assert!(upstream.blobs().contains_key(&digest(&streamed).hash));
    upstream
        .set_faults(|faults| faults.call_failure = Some(CallFailure::all_calls(Code::Unavailable)));
    assert_eq!(write(&node, "later", &private, 1000).await.unwrap(), 1000);
    assert_eq!(put(&node, "", &random_bytes("sync", 10)).await, Code::Unavailable);
    upstream.clear_faults();
    let hash = digest(&private).hash;
    eventually("the blob is upstream", async || upstream.blobs().contains_key(&hash)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outputs_of_actions_during_an_outage_arrive_later() {
    require_root!();
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    let url = format!("grpc://{}", proxy.address());
    let settings = with_short_pauses(&[("BACKING__URL", url.as_str())]);
    let mut node = TestNode::start_with(&settings).await;
    let cached = Job::shell("echo cached > out; mkdir d; echo deep > d/f").outputs(&["out", "d"]);
    let failed = Job::shell("echo failed > out; exit 3").outputs(&["out"]);
    node.put(cached.blobs()).await;
    node.put(failed.blobs()).await;
    proxy.set(Fault::Refuse);
    for (job, code) in [(&cached, 0), (&failed, 3)] {
        let response = node.execute(job.request()).await.unwrap();
        assert_eq!(response.result.unwrap().exit_code, code, "{:?}", response.status);
    }
    assert!(upstream.results().is_empty());
    // The backlog survives the process.
    node.kill();
    node.restart(&settings).await;
    proxy.set(Fault::None);
    let hashes = ["cached\n", "deep\n", "failed\n"].map(|text| digest(text.as_bytes()).hash);
    eventually("the outputs are upstream", async || {
        let blobs = upstream.blobs();
        hashes.iter().all(|hash| blobs.contains_key(hash))
    })
    .await;
    let action = cached.request().action_digest.unwrap();
    eventually("the result is upstream", async || upstream.results().contains_key(&action.hash))
        .await;
}
