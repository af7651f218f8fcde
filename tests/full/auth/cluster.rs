//! Nodes of a cluster whose callers have to authenticate: they forward actions to each other, and
//! a client can't pose as a node.

use crate::auth::{Fixture, bearer, caller::Caller};
use bytes::Bytes;
use prost::Message;
use proto::reapi::{
    BatchUpdateBlobsRequest, ExecuteResponse, FindMissingBlobsRequest,
    batch_update_blobs_request::Request as Upload,
    content_addressable_storage_client::ContentAddressableStorageClient,
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{digest, execute_response},
    cluster::{Cluster, Settings, worker_of},
    eventually, require_root,
};
use std::collections::BTreeSet;
use tonic::{Code, Request};

const SECRET: &str = "a secret that nodes share";
pub(super) const EXECUTE: &str = "/build.bazel.remote.execution.v2.Execution/Execute";
const UPDATE: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";

fn settings(fixture: &Fixture) -> Settings {
    let tokens = fixture.write_tokens(&["ci"]);
    let setting = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    vec![
        setting("AUTH__TOKENS", &tokens),
        setting("AUTH__GRANTS", "ci * read+write_cas+execute"),
        setting("CLUSTER__SECRET", SECRET),
        setting("EXECUTION__SLOTS", "1"),
    ]
}

pub(crate) async fn put(caller: &Caller, blobs: Vec<Bytes>) {
    let requests = blobs.into_iter().map(|data| Upload {
        digest: Some(digest(&data)),
        data,
        ..Upload::default()
    });
    let request = BatchUpdateBlobsRequest { requests: requests.collect(), ..Default::default() };
    caller.call(UPDATE, request.encode_to_vec().into()).await.unwrap();
}

pub(crate) async fn execute(caller: &Caller, job: &Job) -> ExecuteResponse {
    put(caller, job.blobs()).await;
    let message = job.request().encode_to_vec().into();
    let mut stream = caller.open_stream(EXECUTE, message).await.unwrap();
    let mut last = None;
    while let Some(message) = stream.message().await.unwrap() {
        last = Some(proto::longrunning::Operation::decode(message).unwrap());
    }
    execute_response(&last.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_forward_actions_of_authenticated_callers_and_reject_false_nodes() {
    require_root!();
    let fixture = Fixture::new();
    let cluster = Cluster::start_each(2, |_| settings(&fixture));
    let ci = Caller::connect(&cluster.node(1).address(), Some(&bearer("ci"))).await;
    let jobs: Vec<Job> = (0..6)
        .map(|n| {
            let inputs = InputTree::new().file("in", vec![n; 100_000]);
            Job::shell("sleep 0.3; cat in > out").inputs(inputs).outputs(&["out"])
        })
        .collect();
    eventually("both nodes have executed actions", async || {
        let responses = jobs.iter().map(|job| execute(&ci, job));
        let responses = futures_util::future::join_all(responses).await;
        for response in &responses {
            assert_eq!(response.status.as_ref().map_or(0, |status| status.code), 0, "{response:?}");
        }
        responses.iter().map(worker_of).collect::<BTreeSet<_>>().len() == 2
    })
    .await;

    // The header of a node without a valid signature authenticates nobody.
    let address = format!("http://{}", cluster.node(2).address());
    let channel = tonic::transport::Channel::from_shared(address).unwrap().connect().await.unwrap();
    let mut cas = ContentAddressableStorageClient::new(channel);
    for header in ["v1 n1 0 -", "v1 n1 1700000000 00", "nonsense"] {
        let mut request = Request::new(FindMissingBlobsRequest::default());
        request.metadata_mut().insert("ringforge-peer", header.parse().unwrap());
        let error = cas.find_missing_blobs(request).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated, "{header}: {error}");
    }
}
