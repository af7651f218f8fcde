//! Tests of the queue: order, identical actions, cancellation and overflow. Most tests occupy the
//! only slot of a node with an action that does not end by itself.

use prost::Message;
use proto::{
    longrunning::{CancelOperationRequest, ListOperationsRequest},
    reapi::{
        ExecuteRequest, ExecuteResponse, ExecutionPolicy, RequestMetadata, ToolDetails,
        execution_stage::Value as Stage,
    },
    rpc::RetryInfo,
};
use ringforge_tests::{
    TIME_LIMIT,
    action::Job,
    client::{Client, ExecutionStream, get_request, operation_metadata},
    connected_node::{ConnectedNode, own_node},
    eventually, require_root,
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tonic::{Code, metadata::MetadataValue};

const UNIQUE: &str = "cat /proc/sys/kernel/random/uuid";

/// A node whose only slot is occupied.
struct BusyNode {
    node: ConnectedNode,
    holder: ExecutionStream,
}

impl BusyNode {
    async fn new(settings: &[(&str, &str)]) -> Self {
        let settings = [&[("EXECUTION__SLOTS", "1")], settings].concat();
        let node = own_node(&settings).await;
        let job = Job::shell("sleep 1000");
        node.put(job.blobs()).await;
        let mut holder = node.start(job.request()).await.unwrap();
        holder.wait_for_stage(Stage::Executing).await;
        Self { node, holder }
    }

    async fn queue(&self, job: &Job, priority: i32) -> ExecutionStream {
        self.node.put(job.blobs()).await;
        let execution_policy = Some(ExecutionPolicy { priority });
        let watched = self.node.start(ExecuteRequest { execution_policy, ..job.request() }).await;
        let watched = watched.unwrap();
        assert_eq!(operation_metadata(&watched.operation).stage, Stage::Queued as i32);
        watched
    }

    /// Cancels the action that occupies the slot.
    async fn release(self) -> ConnectedNode {
        cancel(&self.node, &self.holder.operation.name).await;
        let response = self.holder.finish().await.unwrap();
        assert_eq!(response.status.unwrap().code, Code::Cancelled as i32);
        self.node
    }
}

async fn cancel(node: &ConnectedNode, name: &str) {
    let request = CancelOperationRequest { name: name.to_owned() };
    node.operations.clone().cancel_operation(request).await.unwrap();
}

fn stdout_hash(response: &ExecuteResponse) -> String {
    response.result.clone().unwrap().stdout_digest.unwrap().hash
}

fn start_time(response: &ExecuteResponse) -> (i64, i32) {
    let metadata = response.result.clone().unwrap().execution_metadata.unwrap();
    let at = metadata.execution_start_timestamp.unwrap();
    (at.seconds, at.nanos)
}

#[tokio::test]
async fn actions_run_by_priority_then_in_order_of_arrival() {
    require_root!();
    let busy = BusyNode::new(&[]).await;
    let mut waiting = Vec::new();
    for priority in [0, 5, -5, 0, i32::MAX, i32::MIN] {
        waiting.push((priority, waiting.len(), busy.queue(&Job::new(&["true"]), priority).await));
    }
    let _node = busy.release().await;
    let mut ended = Vec::new();
    for (priority, arrival, watched) in waiting {
        ended.push((start_time(&watched.finish().await.unwrap()), priority, arrival));
    }
    ended.sort_unstable();
    let order: Vec<(i32, usize)> =
        ended.into_iter().map(|(_, priority, arrival)| (priority, arrival)).collect();
    assert!(order.is_sorted(), "{order:?}");
}

#[tokio::test]
async fn identical_queued_actions_run_once() {
    require_root!();
    let busy = BusyNode::new(&[]).await;
    let job = Job::shell(UNIQUE);
    let mut waiting = Vec::new();
    for _ in 0..3 {
        waiting.push(busy.queue(&job, 0).await);
    }
    let _node = busy.release().await;
    let mut outputs = Vec::new();
    for watched in waiting {
        let response = watched.finish().await.unwrap();
        assert_eq!(response.status.clone().unwrap_or_default().code, 0);
        outputs.push(stdout_hash(&response));
    }
    outputs.dedup();
    assert_eq!(outputs.len(), 1, "{outputs:?}");
}

#[tokio::test]
async fn an_identical_action_joins_a_running_one() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "2")]).await;
    let job = Job::shell(&format!("{UNIQUE}; sleep 0.5"));
    node.put(job.blobs()).await;
    let mut first = node.start(job.request()).await.unwrap();
    first.wait_for_stage(Stage::Executing).await;
    let second = node.start(job.request()).await.unwrap();
    let (first, second) = (first.finish().await.unwrap(), second.finish().await.unwrap());
    assert_eq!(stdout_hash(&first), stdout_hash(&second));
}

#[tokio::test]
async fn identical_actions_with_do_not_cache_run_separately() {
    require_root!();
    let busy = BusyNode::new(&[]).await;
    let job = Job::shell(UNIQUE).do_not_cache();
    let (first, second) = (busy.queue(&job, 0).await, busy.queue(&job, 0).await);
    let _node = busy.release().await;
    let (first, second) = (first.finish().await.unwrap(), second.finish().await.unwrap());
    assert_ne!(stdout_hash(&first), stdout_hash(&second));
}

#[tokio::test]
async fn a_cancelled_queued_action_never_runs() {
    require_root!();
    let busy = BusyNode::new(&[]).await;
    let (job, other) = (Job::shell(UNIQUE), Job::shell(UNIQUE));
    let waiting = busy.queue(&job, 0).await;
    let behind = busy.queue(&other, 0).await;
    let name = waiting.operation.name.clone();
    cancel(&busy.node, &name).await;
    let response = waiting.finish().await.unwrap();
    assert_eq!(response.status.unwrap().code, Code::Cancelled as i32);
    // Cancelling a finished operation again is allowed.
    cancel(&busy.node, &name).await;
    let node = busy.release().await;
    let response = behind.finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0);
    // It was not cached: executed again, it runs.
    assert!(!node.execute(job.request()).await.unwrap().cached_result);
}

#[tokio::test]
async fn cancelling_one_of_two_identical_actions_keeps_the_other() {
    require_root!();
    let busy = BusyNode::new(&[]).await;
    let job = Job::shell(UNIQUE);
    let (one, other) = (busy.queue(&job, 0).await, busy.queue(&job, 0).await);
    if one.operation.name != other.operation.name {
        cancel(&busy.node, &one.operation.name).await;
        let response = one.finish().await.unwrap();
        assert_eq!(response.status.unwrap().code, Code::Cancelled as i32);
    } else {
        drop(one);
    }
    let _node = busy.release().await;
    let response = other.finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0);
}

#[tokio::test]
async fn cancelling_a_running_action_kills_all_its_processes() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "1")]).await;
    let seconds = format!("7{}", std::process::id());
    let script = format!("sleep {seconds} & (setsid sleep {seconds} &) ; sleep {seconds}");
    let job = Job::shell(&script);
    node.put(job.blobs()).await;
    let mut running = node.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let alive = || {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        processes
            .filter_map(|process| std::fs::read(process.path().join("cmdline")).ok())
            .filter(|line| line.starts_with(format!("sleep\0{seconds}\0").as_bytes()))
            .count()
    };
    ringforge_tests::eventually("all processes of the action run", async || alive() == 3).await;
    let name = running.operation.name.clone();
    cancel(&node, &name).await;
    cancel(&node, &name).await;
    let response = running.finish().await.unwrap();
    assert_eq!(response.status.unwrap().code, Code::Cancelled as i32);
    ringforge_tests::eventually("all processes of the action are gone", async || alive() == 0)
        .await;
    // The slot is free again, and the result was not cached.
    node.expect_success(&Job::new(&["true"])).await;
    let request = get_request(job.digest());
    let cached = node.action_cache.clone().get_action_result(request).await;
    assert_eq!(cached.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn a_cancelled_call_frees_its_slot_and_a_lost_connection_does_not() {
    require_root!();
    let settings = [("EXECUTION__ABANDON_AFTER", "1h"), ("EXECUTION__SLOTS", "2")];
    let node = own_node(&settings).await;
    let [lost, cancelled] = ["sleep 1000", "sleep 1001"].map(Job::shell);
    node.put([lost.blobs(), cancelled.blobs()].concat()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (relay_address, address) =
        (listener.local_addr().unwrap().to_string(), node.process.address());
    let relay = tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        copy_bidirectional(&mut client, &mut TcpStream::connect(address).await.unwrap()).await
    });
    let mut lost = Client::connect(&relay_address).await.start(lost.request()).await.unwrap();
    let mut cancelled = node.start(cancelled.request()).await.unwrap();
    lost.wait_for_stage(Stage::Executing).await;
    cancelled.wait_for_stage(Stage::Executing).await;
    relay.abort();
    lost.next().await.unwrap_err();
    drop(cancelled);
    node.expect_success(&Job::shell("true")).await;
    let listed = node.operations.clone().list_operations(ListOperationsRequest::default()).await;
    let running = listed.unwrap().into_inner().operations.into_iter().filter(|one| !one.done);
    assert_eq!(running.map(|one| one.name).collect::<Vec<_>>(), [lost.operation.name]);
}

#[tokio::test]
async fn a_full_queue_refuses_actions_with_retry_info() {
    require_root!();
    let settings = [("EXECUTION__QUEUE_MAX", "2"), ("EXECUTION__OPERATIONS_MAX", "10")];
    let busy = BusyNode::new(&settings).await;
    let joined = Job::shell(UNIQUE);
    let waiting = [busy.queue(&joined, 0).await, busy.queue(&Job::shell(UNIQUE), 0).await];
    let refused = Job::shell(UNIQUE);
    busy.node.put(refused.blobs()).await;
    let status = busy.node.execute_status(refused.request()).await;
    assert_eq!(status.code, Code::ResourceExhausted as i32, "{status:?}");
    let retry = status.details.iter().find(|any| any.type_url.ends_with("google.rpc.RetryInfo"));
    let retry = RetryInfo::decode(&*retry.expect("RetryInfo").value).unwrap();
    assert!(retry.retry_delay.is_some_and(|delay| delay.seconds >= 0 && delay.nanos >= 0));
    // An action that joins an identical one takes no place in the queue.
    let join = busy.queue(&joined, 0).await;
    let node = busy.release().await;
    for watched in waiting.into_iter().chain([join]) {
        assert_eq!(watched.finish().await.unwrap().status.unwrap_or_default().code, 0);
    }
    assert_eq!(node.execute_status(refused.request()).await.code, 0);
}

#[tokio::test]
async fn time_in_the_queue_does_not_count_towards_the_timeout() {
    require_root!();
    let timeout = TIME_LIMIT;
    let busy = BusyNode::new(&[]).await;
    let waiting = busy.queue(&Job::new(&["true"]).timeout(timeout), 0).await;
    tokio::time::sleep(timeout).await;
    let _node = busy.release().await;
    let response = waiting.finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0);
}

#[tokio::test]
async fn buck2_gets_no_response_headers_while_its_action_is_queued() {
    require_root!();
    let busy = BusyNode::new(&[]).await;
    let job = Job::shell("true");
    busy.node.put(job.blobs()).await;
    let tool = ToolDetails { tool_name: "buck2".to_owned(), ..ToolDetails::default() };
    let about = RequestMetadata { tool_details: Some(tool), ..RequestMetadata::default() };
    let mut request = tonic::Request::new(job.request());
    let about = MetadataValue::from_bytes(&about.encode_to_vec());
    request.metadata_mut().insert_bin("build.bazel.remote.execution.v2.requestmetadata-bin", about);
    let mut execution = busy.node.execution.clone();
    let call = tokio::spawn(async move { execution.execute(request).await });
    eventually("the action is queued", async || {
        let request = ListOperationsRequest::default();
        let page = busy.node.operations.clone().list_operations(request).await.unwrap();
        page.into_inner().operations.len() == 2
    })
    .await;
    let _node = busy.release().await;
    let stream = ExecutionStream::new(call.await.unwrap().unwrap().into_inner()).await.unwrap();
    assert!(stream.operation.done, "{:?}", stream.operation);
}
