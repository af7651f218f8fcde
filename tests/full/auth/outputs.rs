//! The live output of an action: whoever may read in its instance may read it.

use crate::auth::{Fixture, bearer, connect};
use prost::Message;
use proto::{
    bytestream::ReadRequest,
    longrunning::Operation,
    reapi::{
        BatchUpdateBlobsRequest, ExecuteRequest, batch_update_blobs_request::Request as Upload,
        execution_stage::Value as Stage,
    },
};
use ringforge_tests::{
    Node,
    client::{digest, operation_metadata},
    pause_point::PausePoint,
    require_root,
};
use tonic::Code;

const READ: &str = "/google.bytestream.ByteStream/Read";
const EXECUTE: &str = "/build.bazel.remote.execution.v2.Execution/Execute";
const UPDATE: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_callers_with_read_in_the_instance_get_live_output() {
    require_root!();
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["runner", "reader", "stranger"]);
    let grants = "runner main execute+write_cas, reader main read, stranger other all";
    let node = Node::temporary(&[
        ("AUTH__TOKENS", &tokens),
        ("AUTH__GRANTS", grants),
        ("SANDBOX__NETWORK", "true"),
    ]);
    let runner = connect(&node, Some(&bearer("runner"))).await;
    let (pause, instance_name) = (PausePoint::new(), "main".to_owned());
    let job = pause.job("begun\n", "");
    let requests = job.blobs().into_iter().map(|data| Upload {
        digest: Some(digest(&data)),
        data,
        ..Upload::default()
    });
    let requests = requests.collect();
    let upload = BatchUpdateBlobsRequest {
        instance_name: instance_name.clone(),
        requests,
        ..Default::default()
    };
    assert_eq!(runner.status_code(UPDATE, &upload).await, Code::Ok);
    let request = ExecuteRequest { instance_name, ..job.request() };
    let mut stream = runner.open_stream(EXECUTE, request.encode_to_vec().into()).await.unwrap();
    let name = loop {
        let message = stream.message().await.unwrap().unwrap();
        let metadata = operation_metadata(&Operation::decode(message).unwrap());
        if metadata.stage == Stage::Executing as i32 {
            break metadata.stdout_stream_name;
        }
    };
    assert!(name.starts_with("main/operations/"), "{name}");
    let name_in_other = name.replacen("main", "other", 1);
    for (caller, name, expected) in [
        ("reader", &name, Code::Ok),
        ("runner", &name, Code::PermissionDenied),
        ("stranger", &name, Code::PermissionDenied),
        ("stranger", &name_in_other, Code::NotFound),
    ] {
        let request = ReadRequest { resource_name: name.clone(), ..Default::default() };
        let code =
            runner.with_authorization(Some(&bearer(caller))).status_code(READ, &request).await;
        assert_eq!(code, expected, "{caller} {name}");
    }
    pause.resume();
    assert!(node.stop().success());
}
