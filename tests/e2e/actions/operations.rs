//! Tests of google.longrunning.Operations.

use proto::{
    longrunning::{
        CancelOperationRequest, DeleteOperationRequest, GetOperationRequest, ListOperationsRequest,
        Operation, WaitOperationRequest,
    },
    reapi::{WaitExecutionRequest, execution_stage::Value as Stage},
};
use ringforge_tests::{
    TIME_LIMIT,
    action::Job,
    client::{assert_refused, execute_response, operation_metadata},
    connected_node::{ConnectedNode, own_node},
    eventually, require_root,
};
use std::collections::BTreeSet;
use tonic::{Code, Status};

async fn get(node: &ConnectedNode, name: &str) -> Result<Operation, Status> {
    let request = GetOperationRequest { name: name.to_owned() };
    Ok(node.operations.clone().get_operation(request).await?.into_inner())
}

async fn list(node: &ConnectedNode, page_size: i32) -> Result<Vec<String>, Status> {
    let (mut names, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = ListOperationsRequest { page_size, page_token, ..Default::default() };
        let page = node.operations.clone().list_operations(request).await?.into_inner();
        if let Ok(size @ 1..) = usize::try_from(page_size) {
            assert!(page.operations.len() <= size);
        }
        names.extend(page.operations.into_iter().map(|operation| operation.name));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(names);
        }
    }
}

#[tokio::test]
async fn get_operation_works_during_and_after_the_execution() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("echo looked at; sleep 0.3");
    node.put(job.blobs()).await;
    let mut running = node.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let name = running.operation.name.clone();
    let (before, uuid) = name.rsplit_once(':').expect("node:uuid");
    assert!(!before.is_empty() && uuid.len() == 36, "{name}");
    let operation = get(&node, &name).await.unwrap();
    assert_eq!(operation.name, name);
    assert_eq!(operation_metadata(&operation).action_digest, Some(job.digest()));
    let response_before = running.finish().await.unwrap();
    let operation = get(&node, &name).await.unwrap();
    assert_eq!(operation_metadata(&operation).stage, Stage::Completed as i32);
    assert_eq!(execute_response(&operation), response_before);
}

#[tokio::test]
async fn an_abandoned_action_finishes_or_is_cancelled_as_configured() {
    require_root!();
    let abandon_after = ("EXECUTION__ABANDON_AFTER", "1s");
    let abandoned_runs = |value| ("EXECUTION__ABANDONED_RUNS", value);
    for (settings, script, code) in [
        (&[abandon_after, abandoned_runs("finish")][..], "sleep 3", Code::Ok),
        (&[abandon_after, abandoned_runs("cancel")], "sleep 1000", Code::Cancelled),
        (&[abandon_after], "sleep 1000", Code::Cancelled),
    ] {
        let node = own_node(settings).await;
        let job = Job::shell(script);
        node.put(job.blobs()).await;
        let mut running = node.start(job.request()).await.unwrap();
        running.wait_for_stage(Stage::Executing).await;
        let name = running.operation.name.clone();
        drop(running);
        // A list does not count as waiting for one of its operations.
        let is_done = async || {
            let request = ListOperationsRequest::default();
            let page = node.operations.clone().list_operations(request).await.unwrap();
            page.into_inner().operations.iter().any(|listed| listed.name == name && listed.done)
        };
        eventually("the operation is done", is_done).await;
        let response_before = execute_response(&get(&node, &name).await.unwrap());
        assert_eq!(response_before.status.unwrap_or_default().code, code as i32, "{settings:?}");
        // A client that comes back too late has to execute again.
        let request = WaitExecutionRequest { name: name.clone() };
        let waited = node.execution.clone().wait_execution(request).await.map(drop);
        match code {
            Code::Ok => waited.unwrap(),
            _ => assert_refused(waited, Code::NotFound, "it was abandoned"),
        }
    }
}

#[tokio::test]
async fn an_action_goes_on_as_long_as_somebody_wants_it() {
    require_root!();
    // A client may ask too late to keep the action.
    let abandon_after = TIME_LIMIT / 2;
    let seconds = abandon_after.as_secs();
    let abandon_after = format!("{seconds}s");
    let settings = [("EXECUTION__ABANDON_AFTER", &*abandon_after), ("EXECUTION__SLOTS", "3")];
    let node = own_node(&settings).await;
    let long_action = || Job::shell(&format!("sleep {}", 3 * seconds));
    // A client that has joined the action of another.
    let joined = long_action();
    node.put(joined.blobs()).await;
    let mut first = node.start(joined.request()).await.unwrap();
    first.wait_for_stage(Stage::Executing).await;
    let second = node.start(joined.request()).await.unwrap();
    drop(first);
    // One that left on purpose, and asks from time to time.
    let asked_for = long_action();
    node.put(asked_for.blobs()).await;
    let mut running = node.start(asked_for.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let name = running.operation.name.clone();
    drop(running);
    eventually("the operation is done", async || get(&node, &name).await.unwrap().done).await;
    let ends =
        [execute_response(&get(&node, &name).await.unwrap()), second.finish().await.unwrap()];
    for response in ends {
        assert_eq!(response.status.unwrap_or_default().code, 0);
    }
}

#[tokio::test]
async fn wait_operation_ends_with_the_operation_or_the_timeout() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("sleep 1000");
    node.put(job.blobs()).await;
    let running = node.start(job.request()).await.unwrap();
    let name = running.operation.name.clone();
    let wait = |nanos: Option<i32>| {
        let timeout = nanos.map(|nanos| prost_types::Duration { seconds: 0, nanos });
        let request = WaitOperationRequest { name: name.clone(), timeout };
        let mut operations = node.operations.clone();
        async move { operations.wait_operation(request).await.unwrap().into_inner() }
    };
    assert!(!wait(Some(1_000_000)).await.done);
    let cancel = CancelOperationRequest { name: name.clone() };
    let mut operations = node.operations.clone();
    let (ended, cancelled) = tokio::join!(wait(None), operations.cancel_operation(cancel));
    cancelled.unwrap();
    assert!(ended.done);
    drop(running);
}

#[tokio::test]
async fn list_operations_lists_every_operation_once() {
    require_root!();
    let node = own_node(&[]).await;
    assert_eq!(list(&node, 0).await.unwrap(), [""; 0]);
    let mut names = BTreeSet::new();
    for _ in 0..5 {
        let job = Job::new(&["true"]);
        node.put(job.blobs()).await;
        let running = node.start(job.request()).await.unwrap();
        names.insert(running.operation.name.clone());
        running.finish().await.unwrap();
    }
    for size in [0, 1, 2, 5, 100] {
        let listed = list(&node, size).await.unwrap();
        assert_eq!(listed.len(), names.len(), "{size}");
        assert_eq!(listed.into_iter().collect::<BTreeSet<_>>(), names, "{size}");
    }
    assert_refused(list(&node, -1).await, Code::InvalidArgument, "a negative size");
}

#[tokio::test]
async fn an_unknown_operation_is_not_found() {
    let node = own_node(&[]).await;
    for name in ["", "nobody", "operations/nobody", "a:b"] {
        assert_refused(get(&node, name).await, Code::NotFound, name);
        let request = CancelOperationRequest { name: name.to_owned() };
        let result = node.operations.clone().cancel_operation(request).await;
        assert_refused(result, Code::NotFound, name);
        let request = WaitOperationRequest { name: name.to_owned(), timeout: None };
        let result = node.operations.clone().wait_operation(request).await;
        assert_refused(result, Code::NotFound, name);
    }
}

#[tokio::test]
async fn cancelling_a_finished_operation_changes_nothing() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::new(&["true"]);
    node.put(job.blobs()).await;
    let running = node.start(job.request()).await.unwrap();
    let name = running.operation.name.clone();
    let response_before = running.finish().await.unwrap();
    let request = CancelOperationRequest { name: name.clone() };
    node.operations.clone().cancel_operation(request).await.unwrap();
    assert_eq!(execute_response(&get(&node, &name).await.unwrap()), response_before);
}

#[tokio::test]
async fn delete_operation_and_negative_timeouts_are_refused() {
    let node = own_node(&[]).await;
    let request = DeleteOperationRequest { name: "x".to_owned() };
    let code = node.operations.clone().delete_operation(request).await.unwrap_err().code();
    assert!(matches!(code, Code::Unimplemented | Code::NotFound), "{code}");
    let timeout = Some(prost_types::Duration { seconds: -1, nanos: 0 });
    let request = WaitOperationRequest { name: "x".to_owned(), timeout };
    let result = node.operations.clone().wait_operation(request).await;
    let code = result.unwrap_err().code();
    assert!(matches!(code, Code::InvalidArgument | Code::NotFound), "{code}");
}

#[tokio::test]
async fn finished_operations_expire() {
    require_root!();
    let node = own_node(&[("EXECUTION__OPERATIONS_KEPT", "1s")]).await;
    let job = Job::new(&["true"]);
    node.put(job.blobs()).await;
    let running = node.start(job.request()).await.unwrap();
    let name = running.operation.name.clone();
    running.finish().await.unwrap();
    ringforge_tests::eventually("the operation is forgotten", async || {
        get(&node, &name).await.is_err_and(|error| error.code() == Code::NotFound)
    })
    .await;
}
