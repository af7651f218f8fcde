//! The limits of one caller (`auth.*_max`, `auth.bytes_per_second`), which leave the others alone.

use crate::auth::{Fixture, bearer, caller::Caller, connect};
use bytes::Bytes;
use prost::Message;
use proto::{
    bytestream::ReadRequest,
    longrunning::Operation,
    reapi::{
        BatchUpdateBlobsRequest, WaitExecutionRequest,
        batch_update_blobs_request::Request as Upload, execution_stage::Value as Stage,
    },
    rpc::RetryInfo,
};
use ringforge_tests::{
    Node,
    action::Job,
    client::{digest, operation_metadata, status_to_proto},
    eventually, require_root,
};
use tonic::{Code, Status};

const READ: &str = "/google.bytestream.ByteStream/Read";
const EXECUTE: &str = "/build.bazel.remote.execution.v2.Execution/Execute";
const WAIT: &str = "/build.bazel.remote.execution.v2.Execution/WaitExecution";
const UPDATE: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";

fn start_with_limit(fixture: &Fixture, limit: (&str, &str)) -> Node {
    let tokens = fixture.write_tokens(&["a", "b"]);
    Node::temporary(&[("AUTH__TOKENS", &tokens), limit])
}

async fn put(caller: &Caller, blobs: Vec<Bytes>) -> Result<(), Status> {
    let requests = blobs.into_iter().map(|data| Upload {
        digest: Some(digest(&data)),
        data,
        ..Upload::default()
    });
    let request = BatchUpdateBlobsRequest { requests: requests.collect(), ..Default::default() };
    caller.call(UPDATE, request.encode_to_vec().into()).await.map(drop)
}

/// Asserts that the status names the setting of the limit, and returns when the client may retry.
fn assert_limited_by(status: &Status, setting: &str) -> RetryInfo {
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains(setting), "{status}");
    let details = status_to_proto(status).details;
    let retry = details.iter().find(|any| any.type_url.ends_with("google.rpc.RetryInfo")).unwrap();
    RetryInfo::decode(&*retry.value).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_of_one_caller_are_limited() {
    let fixture = Fixture::new();
    let node = start_with_limit(&fixture, ("AUTH__CONNECTIONS_MAX", "2"));
    let [a, b] = ["a", "b"].map(bearer);
    let mut connections = Vec::new();
    for _ in 0..2 {
        connections.push(connect(&node, Some(&a)).await);
        assert_eq!(connections.last().unwrap().capabilities_status("").await, "ok");
    }
    let third = connect(&node, Some(&a)).await;
    assert_limited_by(&third.capabilities("").await.unwrap_err(), "auth.connections_max");
    assert_eq!(connect(&node, Some(&b)).await.capabilities_status("").await, "ok");
    connections.pop();
    eventually("a closed connection no longer counts", async || {
        third.capabilities_status("").await == "ok"
    })
    .await;
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_of_one_caller_are_limited_and_the_refusal_says_when_to_retry() {
    let fixture = Fixture::new();
    let node = start_with_limit(&fixture, ("AUTH__BYTES_PER_SECOND", "1000"));
    let [a, b] = ["a", "b"].map(bearer);
    let a = connect(&node, Some(&a)).await;
    let blob = Bytes::from(vec![7; 1_000_000]);
    let name = format!("blobs/{}/{}", digest(&blob).hash, blob.len());
    put(&a, vec![blob.clone()]).await.unwrap();
    let retry = assert_limited_by(&put(&a, vec![blob]).await.unwrap_err(), "auth.bytes_per_second");
    let seconds = retry.retry_delay.unwrap().seconds;
    assert!((900..1000).contains(&seconds), "{seconds}");
    let read = ReadRequest { resource_name: name, ..ReadRequest::default() };
    let read = Bytes::from(read.encode_to_vec());
    assert_limited_by(&a.call(READ, read.clone()).await.unwrap_err(), "auth.bytes_per_second");
    // The limit does not hold for requests without blobs, nor for other callers.
    assert_eq!(a.capabilities_status("").await, "ok");
    a.with_authorization(Some(&b)).call(READ, read).await.unwrap();
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_queued_actions_of_one_caller_are_limited() {
    require_root!();
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["a", "b"]);
    let node = Node::temporary(&[
        ("AUTH__TOKENS", &tokens),
        ("AUTH__REQUESTS_MAX", "3"),
        ("AUTH__QUEUED_MAX", "1"),
        ("EXECUTION__SLOTS", "1"),
    ]);
    let [a, b] = ["a", "b"].map(bearer);
    let a = connect(&node, Some(&a)).await;
    let b = a.with_authorization(Some(&b));
    let jobs = ["1000", "1001", "1002", "1003"].map(|seconds| Job::new(&["sleep", seconds]));
    for job in &jobs {
        put(&a, job.blobs()).await.unwrap();
    }
    let execute_message = |job: &Job| Bytes::from(job.request().encode_to_vec());
    let mut running_stream = a.open_stream(EXECUTE, execute_message(&jobs[0])).await.unwrap();
    let name = loop {
        let operation = running_stream.message().await.unwrap().unwrap();
        let operation = Operation::decode(operation).unwrap();
        if operation_metadata(&operation).stage == Stage::Executing as i32 {
            break operation.name;
        }
    };
    let mut queued_stream = a.open_stream(EXECUTE, execute_message(&jobs[1])).await.unwrap();
    let _queued = queued_stream.message().await.unwrap();
    assert_limited_by(
        &a.call(EXECUTE, execute_message(&jobs[2])).await.unwrap_err(),
        "auth.queued_max",
    );
    let mut other_callers_stream = b.open_stream(EXECUTE, execute_message(&jobs[3])).await.unwrap();
    let _queued = other_callers_stream.message().await.unwrap();
    // Two streams are open: this request is the third.
    assert_eq!(a.capabilities_status("").await, "ok");
    let health_watch = a.open_stream("/grpc.health.v1.Health/Watch", Bytes::new()).await.unwrap();
    assert_eq!(
        a.capabilities_status("").await,
        "ok",
        "a call that needs no permission does not count"
    );
    drop(health_watch);
    let wait = WaitExecutionRequest { name }.encode_to_vec();
    let mut wait_stream = a.open_stream(WAIT, wait.into()).await.unwrap();
    let _state = wait_stream.message().await.unwrap();
    assert_limited_by(&a.capabilities("").await.unwrap_err(), "auth.requests_max");
    assert_eq!(b.capabilities_status("").await, "ok");
    drop((queued_stream, wait_stream));
    eventually("closed streams no longer count", async || a.capabilities_status("").await == "ok")
        .await;
    node.kill();
}
