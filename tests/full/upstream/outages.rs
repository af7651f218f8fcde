//! Tests of an upstream that cannot be reached: local blobs are served, others fail with
//! UNAVAILABLE, no call hangs, and everything works again after the outage.

use crate::upstream::node::{
    SHORT_PAUSES, SHORT_TIMEOUTS, TestNode, get_result, put, read, read_batch, result_of,
    update_in_time, with_timeout,
};
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use proto::{reapi::Digest, rpc};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    eventually,
    fake_cache::{CallFailure, FakeCache},
    proxy::{Direction, Fault, FaultProxy},
    random_bytes, require_root,
};
use std::time::Duration;
use tonic::{Code, Status};

/// A node that reaches its upstream through a proxy. A blob and a result are stored locally, other
/// blobs only upstream.
struct Fixture {
    upstream: FakeCache,
    proxy: FaultProxy,
    node: TestNode,
    local_blob: Bytes,
    action: Digest,
    upstream_blobs: Vec<Digest>,
}

impl Fixture {
    async fn new(seed: &str) -> Self {
        Self::with_settings(seed, &SHORT_PAUSES).await
    }

    async fn with_settings(seed: &str, settings: &[(&str, &str)]) -> Self {
        let upstream = FakeCache::start();
        let proxy = FaultProxy::start(upstream.address());
        let node = TestNode::with_upstream(proxy.address(), settings).await;
        let local_blob = random_bytes(seed, 5000);
        let (action, result) = (digest(seed.as_bytes()), result_of(&digest(&local_blob)));
        // With short timeouts the first attempt may fail.
        eventually("the node has the blob", async || put(&node, "", &local_blob).await == Code::Ok)
            .await;
        eventually("the node has the result", async || {
            update_in_time(&node, "", &action, result.clone()).await.is_ok()
        })
        .await;
        let sizes = [3000, 3 << 20];
        let upstream_blobs =
            sizes.map(|size| upstream.put(random_bytes(&format!("{seed} {size}"), size))).into();
        Self { upstream, proxy, node, local_blob, action, upstream_blobs }
    }

    /// Asserts what a client sees during an outage.
    async fn assert_outage(&self, what: &str) {
        let local = digest(&self.local_blob);
        assert_eq!(read(&self.node, &local).await.unwrap(), self.local_blob, "{what}");
        assert!(get_result(&self.node, "", &self.action).await.is_ok(), "{what}");
        let other = get_result(&self.node, "", &digest(b"no such action")).await;
        assert_eq!(other.unwrap_err().code(), Code::NotFound, "{what}");
        let mut digests = self.upstream_blobs.clone();
        digests.push(local.clone());
        let missing =
            with_timeout("FindMissingBlobs", self.node.find_missing(digests)).await.unwrap();
        assert_eq!(missing, self.upstream_blobs, "{what}");
        for digest in &self.upstream_blobs {
            let status = read(&self.node, digest).await.expect_err(what);
            assert_eq!(status.code(), Code::Unavailable, "{what}: {status:?}");
            assert!(retry_delay(&status).is_some(), "{what}: {status:?}");
        }
        let responses = read_batch(&self.node, &[self.upstream_blobs[0].clone(), local]).await;
        assert_eq!(responses, [Err(Code::Unavailable), Ok(self.local_blob.clone())], "{what}");
    }

    /// Waits until reads and writes reach the upstream again.
    async fn wait_for_recovery(&self, what: &str) {
        for digest in &self.upstream_blobs {
            eventually(what, async || read(&self.node, digest).await.is_ok()).await;
        }
        let new = random_bytes(what, 100);
        eventually(what, async || put(&self.node, "", &new).await == Code::Ok).await;
        assert!(self.upstream.blobs().contains_key(&digest(&new).hash), "{what}");
    }
}

fn retry_delay(status: &Status) -> Option<Duration> {
    let details = rpc::Status::decode(status.details()).ok()?.details;
    let any = details.iter().find(|any| any.type_url.ends_with("google.rpc.RetryInfo"))?;
    let delay = rpc::RetryInfo::decode(&*any.value).ok()?.retry_delay?;
    Duration::try_from(delay).ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_blobs_are_served_during_every_kind_of_outage() {
    let faults = [
        Fault::Refuse,
        Fault::Reset,
        Fault::Hang,
        Fault::Slow { bytes_per_second: 1 },
        Fault::OneWay { direction: Direction::ToTarget },
        Fault::OneWay { direction: Direction::ToClient },
        Fault::CutAfter { bytes: 0 },
    ];
    // Each fault has a node of its own. They run concurrently, because they mostly wait.
    join_all(faults.map(async |fault| {
        let what = format!("{fault:?}");
        let settings = [SHORT_PAUSES, SHORT_TIMEOUTS].concat();
        let fixture = Fixture::with_settings(&what, &settings).await;
        fixture.proxy.set(fault);
        fixture.assert_outage(&what).await;
        fixture.assert_outage(&what).await;
        fixture.proxy.set(Fault::None);
        fixture.wait_for_recovery(&what).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_blobs_are_served_while_the_upstream_answers_unavailable() {
    let fixture = Fixture::new("unavailable").await;
    fixture
        .upstream
        .set_faults(|faults| faults.call_failure = Some(CallFailure::all_calls(Code::Unavailable)));
    fixture.assert_outage("unavailable").await;
    fixture.upstream.clear_faults();
    fixture.wait_for_recovery("unavailable").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_without_its_upstream() {
    let upstream = FakeCache::start();
    let proxy = FaultProxy::start(upstream.address());
    proxy.set(Fault::Refuse);
    let node = TestNode::with_upstream(proxy.address(), &SHORT_PAUSES).await;
    let upstream_blob = upstream.put("a blob");
    assert_eq!(read(&node, &upstream_blob).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(
        node.find_missing(vec![upstream_blob.clone()]).await.unwrap(),
        std::slice::from_ref(&upstream_blob)
    );
    proxy.set(Fault::None);
    eventually("the blob can be read", async || read(&node, &upstream_blob).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_correct_while_half_of_the_upstream_calls_fail() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
    let blobs: Vec<Bytes> =
        (0..60).map(|i| random_bytes(&format!("half {i}"), 2000 << (i % 12))).collect();
    for blob in &blobs {
        upstream.put(blob.clone());
    }
    upstream.set_faults(|faults| faults.call_failure = Some(CallFailure::half_unavailable(11)));
    let reads = blobs.iter().map(async |blob| read(&node, &digest(blob)).await);
    for (response, blob) in join_all(reads).await.into_iter().zip(&blobs) {
        match response {
            Ok(bytes) => assert!(bytes == *blob),
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
        }
    }
    for (i, blob) in blobs.iter().enumerate() {
        let new = random_bytes(&format!("half new {i}"), 100);
        if put(&node, "", &new).await == Code::Ok {
            assert!(upstream.blobs().contains_key(&digest(&new).hash));
        }
        let missing = node.find_missing(vec![digest(blob)]).await.unwrap();
        assert!(missing.len() <= 1);
    }
    upstream.clear_faults();
    for blob in &blobs {
        let blob_digest = digest(blob);
        eventually("the blob can be read", async || {
            read(&node, &blob_digest).await.is_ok_and(|bytes| bytes == *blob)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_recovers_after_the_upstream_died_under_load() {
    let fixture = Fixture::new("load").await;
    let blobs: Vec<Bytes> = (0..40).map(|i| random_bytes(&format!("load {i}"), 700_000)).collect();
    let digests: Vec<Digest> =
        blobs.iter().map(|blob| fixture.upstream.put(blob.clone())).collect();
    let large = fixture.upstream.put(random_bytes("load large", 32 << 20));
    fixture.proxy.set(Fault::CutAfter { bytes: 10 << 20 });
    let reads = digests.iter().map(async |digest| read(&fixture.node, digest).await);
    let (responses, cut) = tokio::join!(join_all(reads), read(&fixture.node, &large));
    for (response, blob) in responses.into_iter().zip(&blobs) {
        match response {
            Ok(bytes) => assert!(bytes == *blob),
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
        }
    }
    if let Err(cut) = cut {
        assert_eq!(cut.code(), Code::Unavailable, "{cut:?}");
    }
    fixture.proxy.set(Fault::Refuse);
    fixture.assert_outage("dead").await;
    fixture.proxy.set(Fault::None);
    fixture.wait_for_recovery("load").await;
    eventually("the large blob can be read", async || read(&fixture.node, &large).await.is_ok())
        .await;
    for (digest, blob) in digests.iter().zip(&blobs) {
        assert!(read(&fixture.node, digest).await.unwrap() == *blob);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_very_long_retry_delay_of_the_upstream_is_cut_short() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
    let upstream_blob = upstream.put("busy");
    let busy = CallFailure::next_unavailable(1, Duration::from_secs(3600));
    upstream.set_faults(|faults| faults.call_failure = Some(busy));
    if let Err(status) = read(&node, &upstream_blob).await {
        assert_eq!(status.code(), Code::Unavailable);
    }
    eventually("the blob can be read", async || read(&node, &upstream_blob).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actions_run_with_local_inputs_and_report_missing_ones_during_an_outage() {
    require_root!();
    let fixture = Fixture::new("actions").await;
    let (node, upstream) = (&fixture.node, &fixture.upstream);
    let local_job = Job::shell("echo here");
    node.put(local_job.blobs()).await;
    let input = random_bytes("actions input", 2 << 20);
    let job_with_missing_input =
        Job::shell("cat in").inputs(InputTree::new().file("in", input.clone()));
    node.put(job_with_missing_input.blobs().into_iter().filter(|blob| *blob != input)).await;
    upstream.put(input);
    let job_only_upstream = Job::shell("echo absent");
    for blob in job_only_upstream.blobs() {
        upstream.put(blob);
    }
    fixture.proxy.set(Fault::Refuse);
    for (job, expect) in [
        (&local_job, Code::Ok),
        (&job_with_missing_input, Code::FailedPrecondition),
        (&job_only_upstream, Code::Unavailable),
    ] {
        let status = with_timeout("an action", node.execute_status(job.request())).await;
        assert_eq!(Code::from(status.code), expect, "{}", status.message);
    }
    fixture.proxy.set(Fault::None);
    for job in [&job_with_missing_input, &job_only_upstream] {
        eventually("the action runs", async || node.execute_status(job.request()).await.code == 0)
            .await;
    }
}
