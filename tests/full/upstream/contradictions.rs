//! Tests of an upstream that contradicts itself, or cannot be written to for a while: the node
//! never claims to have a blob that is nowhere, and an upload always repairs it.

use crate::upstream::node::TestNode;
use bytes::Bytes;
use proto::reapi::{ActionResult, Digest, Directory, FileNode, OutputDirectory, Tree};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    fake_cache::{CallFailure, FailedCalls, FakeCache, WrongBytes, WrongMissing},
    require_root, until,
};
use tonic::{Code, Status};

/// Starts a node that remembers absent blobs of the upstream for longer than a test runs.
async fn start_caching_misses(upstream: &FakeCache, settings: &[(&str, &str)]) -> TestNode {
    // A hedged read could get the wrong answer twice.
    let own = [("BACKING__ABSENT_KEPT", "1m"), ("BACKING__HEDGE", "false")];
    let settings = [&own, settings].concat();
    TestNode::with_upstream(upstream.address(), &settings).await
}

async fn read(node: &TestNode, digest: &Digest) -> Result<Bytes, Code> {
    crate::upstream::node::read(node, digest).await.map_err(|status| status.code())
}

async fn is_missing(node: &TestNode, digest: &Digest) -> bool {
    !node.find_missing(vec![digest.clone()]).await.unwrap().is_empty()
}

/// Writes a blob by ByteStream, in two messages.
async fn write(node: &TestNode, blob: &Bytes) -> Result<i64, Status> {
    crate::upstream::node::write(node, "", blob, blob.len() / 2).await
}

/// A blob that the node sends upstream in a batch, and one that it sends by ByteStream.
fn blobs(name: &str) -> [Bytes; 2] {
    [1000, 3 << 20].map(|size| name.bytes().cycle().take(size).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_write_is_stored_locally_although_the_upstream_claims_to_have_the_blob() {
    let upstream = FakeCache::start();
    upstream.set_faults(|faults| faults.wrong_missing = Some(WrongMissing::Nothing));
    let node = start_caching_misses(&upstream, &[]).await;
    for blob in blobs("claimed") {
        assert_eq!(write(&node, &blob).await.unwrap(), digest(&blob).size_bytes);
        assert!(read(&node, &digest(&blob)).await.unwrap() == blob, "{}", blob.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_local_only_write_makes_no_upstream_call() {
    let upstream = FakeCache::start();
    let node = start_caching_misses(&upstream, &[("BACKING__WRITE", "local-only")]).await;
    // At its start the node asks whether the upstream answers.
    until("the node asks", || upstream.call_count("GetCapabilities") == 1);
    for blob in blobs("private") {
        write(&node, &blob).await.unwrap();
    }
    node.put(blobs("more private")).await;
    assert_eq!(upstream.call_counts(), [("GetCapabilities", 1)].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_that_appears_upstream_is_read_once_it_is_reported_as_present() {
    let upstream = FakeCache::start();
    let node = start_caching_misses(&upstream, &[]).await;
    for blob in blobs("late") {
        let blob_digest = digest(&blob);
        assert_eq!(read(&node, &blob_digest).await, Err(Code::NotFound));
        upstream.put(blob.clone());
        assert_eq!(
            read(&node, &blob_digest).await,
            Err(Code::NotFound),
            "the node remembers that the blob is absent"
        );
        assert!(!is_missing(&node, &blob_digest).await);
        assert!(read(&node, &blob_digest).await.unwrap() == blob, "{}", blob.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_that_the_upstream_claims_but_never_returns_becomes_missing() {
    let upstream = FakeCache::start();
    upstream.set_faults(|faults| faults.wrong_missing = Some(WrongMissing::Nothing));
    let node = start_caching_misses(&upstream, &[]).await;
    for blob in blobs("promised") {
        let blob_digest = digest(&blob);
        assert_eq!(read(&node, &blob_digest).await, Err(Code::NotFound));
        assert!(
            !is_missing(&node, &blob_digest).await,
            "the upstream still claims to have the blob"
        );
        assert_eq!(read(&node, &blob_digest).await, Err(Code::NotFound));
        assert!(
            is_missing(&node, &blob_digest).await,
            "the blob was claimed and not returned twice"
        );
        write(&node, &blob).await.unwrap();
        assert_eq!(
            upstream.blobs().get(&blob_digest.hash),
            Some(&blob),
            "the blob is sent although the upstream claims to have it"
        );
        assert!(!is_missing(&node, &blob_digest).await);
        assert!(read(&node, &blob_digest).await.unwrap() == blob);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_action_finds_inputs_that_were_uploaded_elsewhere_after_a_refusal() {
    require_root!();
    let upstream = FakeCache::start();
    let node = start_caching_misses(&upstream, &[]).await;
    let [small, large] = blobs("elsewhere");
    let inputs =
        InputTree::new().directory("d", InputTree::new().file("small", small).file("large", large));
    let job = Job::shell("cat d/small d/large | wc -c").inputs(inputs);
    let mut refusals = 0;
    // Each refusal reports the next missing blob, beginning with the action itself.
    for blob in job.blobs() {
        let status = node.execute_status(job.request()).await;
        assert_eq!(Code::from(status.code), Code::FailedPrecondition, "{}", status.message);
        refusals += 1;
        upstream.put(blob);
    }
    assert!(refusals > 4);
    let response = node.execute(job.request()).await.unwrap();
    let result = response.result.unwrap_or_default();
    assert_eq!(result.exit_code, 0, "{:?}", response.status);
    let stdout = result.stdout_digest.unwrap();
    assert_eq!(read(&node, &stdout).await.unwrap(), "3146728\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_corrupt_upstream_blob_is_overwritten_after_a_failed_attempt() {
    let upstream = FakeCache::start();
    let node = start_caching_misses(&upstream, &[]).await;
    for (blob, method) in blobs("wrong").into_iter().zip(["BatchUpdateBlobs", "Write"]) {
        let blob_digest = upstream.put(blob.clone());
        upstream.set_faults(|faults| faults.all_wrong_bytes = Some(WrongBytes::LastByte));
        assert_eq!(read(&node, &blob_digest).await, Err(Code::NotFound));
        let failing = CallFailure {
            which: FailedCalls::Next(1),
            ..CallFailure::all_calls(Code::PermissionDenied)
        };
        upstream.set_faults(|faults| {
            faults.call_failure = Some(CallFailure { method: Some(method), ..failing })
        });
        assert_eq!(write(&node, &blob).await.unwrap_err().code(), Code::Unavailable);
        // The blob is stored locally by now. A repeated write still sends it upstream.
        let before = upstream.call_count(method);
        write(&node, &blob).await.unwrap();
        assert_eq!(upstream.call_count(method), before + 1, "{}", blob.len());
        upstream.clear_faults();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_corrupt_upstream_blob_is_overwritten_asynchronously() {
    let upstream = FakeCache::start();
    let node = start_caching_misses(&upstream, &[("BACKING__WRITE", "async")]).await;
    for (blob, method) in blobs("wrong later").into_iter().zip(["BatchUpdateBlobs", "Write"]) {
        let blob_digest = upstream.put(blob.clone());
        upstream.set_faults(|faults| faults.all_wrong_bytes = Some(WrongBytes::LastByte));
        assert_eq!(read(&node, &blob_digest).await, Err(Code::NotFound));
        assert!(
            is_missing(&node, &blob_digest).await,
            "a client is asked to upload the blob again"
        );
        let before = upstream.call_count(method);
        write(&node, &blob).await.unwrap();
        until("the blob is sent upstream", || upstream.call_count(method) > before);
        upstream.clear_faults();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_result_whose_tree_is_only_upstream_is_written_there() {
    let upstream = FakeCache::start();
    let node = start_caching_misses(&upstream, &[("BACKING__WRITE", "async")]).await;
    let file = upstream.put("a file that somebody else made");
    let file_node = FileNode { name: "f".into(), digest: Some(file), ..Default::default() };
    let root = Directory { files: vec![file_node], ..Default::default() };
    let tree = Tree { root: Some(root), ..Default::default() };
    let tree_digest = Some(upstream.put(prost::Message::encode_to_vec(&tree)));
    let directory = OutputDirectory { path: "d".into(), tree_digest, ..Default::default() };
    let result = ActionResult { output_directories: vec![directory], ..Default::default() };
    let action = digest(b"an action with a tree");
    node.update_result("", &action, result.clone()).await.unwrap();
    until("the upstream has the result", || upstream.results().get(&action.hash) == Some(&result));
}
