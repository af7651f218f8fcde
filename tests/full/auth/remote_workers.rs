//! Remote workers on one node: who may be one, what they get, and how their results are checked.

use crate::{
    auth::{Fixture, bearer, connect},
    cluster::shared_cache::find_result,
};
use prost::Message;
use proto::{
    longrunning::CancelOperationRequest,
    node::{RecallRequest, RecallResponse},
    reapi::{
        Command, ExecuteResponse, RequestMetadata, execution_stage::Value as Stage,
        platform::Property,
    },
    rpc,
};
use ringforge_tests::{
    Node,
    action::Job,
    client::{Client, ExecutionStream},
    cluster::{assert_succeeded, current_worker, worker_of},
    eventually,
    mock_worker::{MAC, MockWorker, response_with_output},
    require_root,
};
use std::time::Duration;
use tonic::Code;

const ONLY_WORKERS: [(&str, &str); 2] =
    [("EXECUTION__ENABLED", "false"), ("CLUSTER__POOLS", "mac")];

fn mac_job() -> Job {
    Job::shell("true").outputs(&["out"]).platform(&MAC)
}

async fn submit(client: &Client, job: &Job) -> ExecutionStream {
    client.put(job.blobs()).await;
    client.start(job.request()).await.unwrap()
}

async fn start(settings: &[(&str, &str)]) -> (Node, Client, MockWorker) {
    let node = Node::temporary(&[&ONLY_WORKERS, settings].concat());
    let client = node.client().await;
    client.put(["built".into()]).await;
    let worker = MockWorker::new(&node.address(), "one");
    (node, client, worker)
}

#[tokio::test]
async fn a_worker_runs_actions_by_priority_and_identical_ones_once() {
    let (_node, client, mut worker) = start(&[]).await;
    let late = Job::shell("true").old_outputs(&["out"], &[]).platform(&MAC);
    let urgent = mac_job().timeout(Duration::from_secs(77));
    let waiting = submit(&client, &late).await;
    client.put(urgent.blobs()).await;
    let mut request = urgent.request();
    request.execution_policy.get_or_insert_default().priority = -1;
    let mut first = client.start(request).await.unwrap();
    let work = worker.take_action().await;
    let action = work.action.unwrap();
    assert_eq!((work.action_digest, action.do_not_cache), (Some(urgent.digest()), false));
    assert_eq!(action.timeout.map(|timeout| timeout.seconds), Some(77));
    first.wait_for_stage(Stage::Executing).await;
    assert_eq!(current_worker(&first), "worker:one");
    let joined = submit(&client, &urgent).await;
    worker.complete(response_with_output("built")).await;
    for execution in [first, joined] {
        assert_eq!(worker_of(assert_succeeded(&execution.finish().await.unwrap())), "worker:one");
    }
    assert!(client.run(&urgent).await.cached_result);

    let command = worker.take_action().await.action.unwrap().command_digest.unwrap();
    let command = Command::decode(client.read(&command).await.unwrap()).unwrap();
    assert_eq!(command.output_paths, ["out"], "Buildbarn reads no other field");
    let name = waiting.operation.name.clone();
    client.operations.clone().cancel_operation(CancelOperationRequest { name }).await.unwrap();
    worker.run_until_cancelled().await;
}

#[tokio::test]
async fn a_bad_result_is_never_served_and_the_action_runs_again() {
    let (_node, client, mut worker) = start(&[]).await;
    let mut undeclared = response_with_output("built");
    undeclared.result.as_mut().unwrap().output_files[0].path = "../out".to_owned();
    let broken = rpc::Status { code: Code::Internal as i32, ..rpc::Status::default() };
    let broken = ExecuteResponse { status: Some(broken), ..ExecuteResponse::default() };
    let responses = [broken, ExecuteResponse::default(), undeclared, response_with_output("lost")];
    let job = mac_job();
    let execution = submit(&client, &job).await;
    for response in responses {
        worker.take_action().await;
        worker.complete(response).await;
    }
    let status = execution.finish().await.unwrap().status.unwrap();
    let is_explained = ["on worker:one", "has not uploaded"].map(|t| status.message.contains(t));
    assert_eq!(is_explained, [true; 2], "{status:?}");
    client.put(["lost".into()]).await;
    let again = submit(&client, &job).await;
    assert_eq!(worker.take_action().await.action_digest, Some(job.digest()));
    worker.complete(response_with_output("built")).await;
    assert!(!assert_succeeded(&again.finish().await.unwrap()).cached_result);
}

#[tokio::test]
async fn an_action_that_a_worker_cannot_start_is_tried_on_each_other_one() {
    let (node, client, mut one) = start(&[]).await;
    let mut two = MockWorker::new(&node.address(), "two");
    let lacks = |tool: &str| {
        let (code, message) = (Code::FailedPrecondition as i32, format!("no {tool}"));
        let status = Some(rpc::Status { code, message, details: Vec::new() });
        ExecuteResponse { status, ..ExecuteResponse::default() }
    };
    let execution = submit(&client, &mac_job()).await;
    one.take_action().await;
    // The second worker is busy when the first one fails.
    let _other = submit(&client, &mac_job().timeout(Duration::from_secs(77))).await;
    two.take_action().await;
    one.complete(lacks("Xcode")).await;
    two.complete(response_with_output("built")).await;
    two.take_action().await;
    two.complete(lacks("SDK")).await;
    let status = execution.finish().await.unwrap().status.unwrap();
    assert_eq!(status.code, Code::FailedPrecondition as i32);
    assert_eq!(status.message, "worker:two: no SDK; worker:one: no Xcode");
}

#[tokio::test]
async fn the_action_of_a_restarted_or_silent_worker_runs_again() {
    let (node, client, mut worker) = start(&[]).await;
    let job = mac_job();
    let execution = submit(&client, &job).await;
    for _restart in 0..2 {
        assert_eq!(worker.take_action().await.action_digest, Some(job.digest()));
    }
    let mut other = MockWorker::new(&node.address(), "two");
    other.take_action().await;
    other.complete(response_with_output("built")).await;
    assert_eq!(worker_of(assert_succeeded(&execution.finish().await.unwrap())), "worker:two");
    assert!(node.log().contains("has not called for 20s"), "{}", node.log());
}

#[tokio::test]
async fn a_worker_needs_the_grant_for_its_pool_and_its_results_can_be_recalled() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["mac", "ci"]);
    let grants = "anonymous main read+write_cas+execute, anonymous release read+write_cas+execute, \
                  ci * all, mac main read+write_cas+worker:mac";
    let node = Node::temporary(
        &[&ONLY_WORKERS[..], &[("AUTH__TOKENS", &tokens), ("AUTH__GRANTS", grants)]].concat(),
    );
    let mut worker = MockWorker::new(&node.address(), "one");
    for (name, pool, code) in [
        (None, "mac", Code::Unauthenticated),
        (Some("ci"), "mac", Code::PermissionDenied),
        (Some("mac"), "release", Code::PermissionDenied),
    ] {
        let mut other = worker.clone();
        other.request.platform.as_mut().unwrap().properties[1].value = pool.to_owned();
        other.authorization = name.map(bearer);
        let refused = other.call().await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused:?}");
        assert!(refused.message().contains(&format!("worker:{pool}")), "{refused:?}");
    }
    let (client, job) = (node.client().await, mac_job());
    let ci = connect(&node, Some(&bearer("ci"))).await;
    crate::auth::cluster::put(&ci, [job.blobs(), vec!["built".into()]].concat()).await;
    let in_instance = |name: &str| proto::reapi::ExecuteRequest {
        instance_name: name.to_owned(),
        ..job.request()
    };
    let execution = client.start(in_instance("main")).await.unwrap();
    worker.authorization = Some(bearer("mac"));
    assert_eq!(worker.take_action().await.instance_name_suffix, "main");
    let refused = client.execute_status(in_instance("release")).await;
    assert!(refused.message.contains("do not serve this instance"), "{refused:?}");
    worker.complete(response_with_output("built")).await;
    assert_succeeded(&execution.finish().await.unwrap());
    for (caller, node) in [("token:mac", ""), ("anonymous", ""), ("", "worker:one")] {
        let (caller, node) = (caller.to_owned(), node.to_owned());
        let recall = RecallRequest { caller, node, dry_run: true, ..RecallRequest::default() };
        let found = ci.call("/ringforge.v1.Results/Recall", recall.encode_to_vec().into()).await;
        assert_eq!(RecallResponse::decode(found.unwrap()).unwrap().selected, 1, "{recall:?}");
    }
}

#[tokio::test]
async fn malformed_and_oversized_calls_get_a_clear_error() {
    let (_node, _client, worker) = start(&[]).await;
    type Change = fn(&mut proto::remote_worker::SynchronizeRequest);
    let cases: [(Change, &str); 7] = [
        (|call| call.worker_id.clear(), "workerId must name the machine"),
        (|call| drop(call.worker_id.insert("a".into(), "\n".into())), "control characters"),
        (|call| drop(call.worker_id.insert("a".into(), "a".repeat(300))), "256 bytes"),
        (|call| call.current_state = None, "current_state"),
        (|call| call.instance_name_prefix = "a//b".into(), "not a valid instance name"),
        (|call| call.platform.as_mut().unwrap().properties[0].value = "a".repeat(5000), "4096"),
        (|call| call.instance_name_prefix = "a".repeat(9 << 20), "server.message_bytes_max"),
    ];
    for (change, expected) in cases {
        let mut worker = worker.clone();
        change(&mut worker.request);
        let refused = worker.call().await.unwrap_err();
        assert!(refused.message().contains(expected), "{refused:?}");
    }
    let cache = Node::temporary(&ONLY_WORKERS[..1]);
    let refused = MockWorker::new(&cache.address(), "one").call().await.unwrap_err();
    assert!(refused.message().contains("cluster.pools"), "{refused:?}");
}

#[tokio::test]
async fn a_standalone_executor_takes_workers_without_a_setting_and_waits_for_them_to_stop() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    client.put(["built".into()]).await;
    assert_eq!(client.expect_failure(&mac_job()).await.code, Code::FailedPrecondition as i32);
    let mut worker = MockWorker::new(&node.address(), "one");
    worker.request.prefer_being_idle = true;
    worker.call().await.unwrap();
    worker.request.prefer_being_idle = false;
    let execution = submit(&client, &mac_job()).await;
    worker.take_action().await;
    assert_eq!(client.stdout(&Job::shell("uname")).await, "Linux\n");
    node.signal("TERM");
    eventually("the node drains", async || node.log().contains("draining executions")).await;
    worker.complete(response_with_output("built")).await;
    assert_succeeded(&execution.finish().await.unwrap());
}

#[tokio::test]
async fn the_result_that_a_worker_uploads_itself_is_acknowledged_and_discarded() {
    for (grant, is_marked) in [("read+write_cas+execute", false), ("all", true)] {
        let fixture = Fixture::new();
        let (tokens, grants) =
            (fixture.write_tokens(&["ci"]), format!("anonymous * {grant}+worker:mac"));
        let settings = [("AUTH__TOKENS", &*tokens), ("AUTH__GRANTS", &grants)];
        let (_node, client, mut worker) = start(&settings).await;
        let (job, from) = (mac_job(), RequestMetadata::default());
        let execution = submit(&client, &job).await;
        let marks = worker.take_action().await.auxiliary_metadata;
        let mut response = response_with_output("built");
        let result = response.result.as_mut().unwrap();
        if is_marked {
            result.execution_metadata.get_or_insert_default().auxiliary_metadata = marks;
        }
        client.put_result(&job.digest(), result.clone(), &from).await;
        assert_eq!(find_result(&client, "", &job.digest()).await, None);
        worker.complete(response).await;
        let result = execution.finish().await.unwrap().result.unwrap();
        assert_eq!(result.execution_metadata.unwrap().auxiliary_metadata, []);
        assert_eq!(find_result(&client, "", &job.digest()).await, Some(0));
    }
}

#[tokio::test]
async fn a_pool_that_a_grant_names_runs_only_the_actions_of_callers_with_that_grant() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci"]);
    let grants = "anonymous * all+worker:mac, anonymous release pool:mac, ci * pool:*";
    let settings = [("AUTH__TOKENS", &*tokens), ("AUTH__GRANTS", grants)];
    let (_node, client, mut worker) = start(&settings).await;
    let job = mac_job();
    assert!(client.expect_failure(&job).await.message.contains("pool:mac"));
    let mut request = job.request();
    request.instance_name = "release".to_owned();
    let _execution = client.start(request).await.unwrap();
    assert_eq!(worker.take_action().await.instance_name_suffix, "release");
    let without_pool = client.expect_failure(&Job::shell("true").platform(&MAC[..1])).await;
    assert_eq!(without_pool.code, Code::FailedPrecondition as i32, "{without_pool:?}");
}

#[tokio::test]
async fn an_action_waits_for_the_workers_that_its_node_had_before_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let settings = [ONLY_WORKERS[0], ONLY_WORKERS[1], ("CLUSTER__DEFAULT_ISA", "x86-64")];
    let node = Node::start_with(directory.path(), &settings);
    let mut worker = MockWorker::new(&node.address(), "one");
    let isa = Property { name: "ISA".to_owned(), value: "arm-a64".to_owned() };
    worker.request.platform.as_mut().unwrap().properties.push(isa);
    let _running = submit(&node.client().await, &mac_job()).await;
    worker.take_action().await;
    eventually("it is saved", async || directory.path().join("WORKERS").exists()).await;
    node.kill();
    let node = Node::start_with(directory.path(), &settings);
    let job = Job::shell("true").platform(&[("OSFamily", "Darwin")]);
    let _waiting = submit(&node.client().await, &job).await;
    let view = format!("ringforge cluster --node {}", node.address());
    assert!(ringforge_tests::docs::Shell::default().run(&view).contains("1 queued in mac"));
    worker.reconnect(&node.address());
    assert_eq!(worker.take_action().await.action_digest, Some(job.digest()));
}

#[tokio::test]
async fn a_variable_of_windows_is_accepted_and_one_in_a_platform_header_is_refused() {
    let (_node, client, mut worker) = start(&[]).await;
    let job = mac_job().variable("=C:", "C:/work");
    let _waiting = submit(&client, &job).await;
    assert_eq!(worker.take_action().await.action_digest, Some(job.digest()));
    let mut request = tonic::Request::new(job.request());
    request.metadata_mut().insert("x-buildbuddy-platform.env-overrides", "A=b".parse().unwrap());
    let refused = client.execution.clone().execute(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
}
