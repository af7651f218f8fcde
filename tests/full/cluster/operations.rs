//! Tests of calls for an operation that another node of the cluster has.

use proto::{
    longrunning::{CancelOperationRequest, GetOperationRequest, Operation},
    reapi::{RequestMetadata, ToolDetails, WaitExecutionRequest, execution_stage::Value as Stage},
};
use ringforge_tests::{
    action::Job,
    client::{Client, ExecutionStream, add_request_metadata},
    cluster::{Cluster, assert_succeeded, current_worker, wait_for_workers, worker_of},
    count_sleep_processes, eventually,
    pause_point::PausePoint,
    require_root,
};
use tonic::{Code, Request, Status};

async fn get(client: &Client, name: &str) -> Result<Operation, Status> {
    let request = GetOperationRequest { name: name.to_owned() };
    Ok(client.operations.clone().get_operation(request).await?.into_inner())
}

async fn wait(client: &Client, name: &str) -> Result<ExecutionStream, Status> {
    let request = WaitExecutionRequest { name: name.to_owned() };
    let stream = client.execution.clone().wait_execution(request).await?;
    ExecutionStream::new(stream.into_inner()).await
}

async fn cancel(client: &Client, name: &str) -> Result<(), Status> {
    let request = CancelOperationRequest { name: name.to_owned() };
    client.operations.clone().cancel_operation(request).await.map(drop)
}

/// Starts an action, and returns when it runs.
async fn start(client: &Client, job: &Job) -> ExecutionStream {
    client.put(job.blobs()).await;
    let mut running = client.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    running
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_serves_the_operations_of_the_others() {
    require_root!();
    let mut cluster = Cluster::start(3, &[("SANDBOX__NETWORK", "true")]);
    cluster.wait_for_all_workers().await;
    let seconds = format!("72{}", std::process::id());
    let cancelled = Job::new(&["sleep", &seconds]);
    let pause_point = PausePoint::new();
    let local = start(&cluster.client(1), &pause_point.shell("true")).await;
    let forwarded = start(&cluster.client(1), &cancelled).await;
    let names = [local.operation.name.clone(), forwarded.operation.name.clone()];
    assert!(names.iter().all(|name| name.starts_with("n1:")), "{names:?}");
    let executor = current_worker(&forwarded);
    assert_ne!(executor, "n1");
    for i in 2..=3 {
        let client = cluster.client(i);
        for name in &names {
            assert_eq!(&get(&client, name).await.unwrap().name, name);
        }
        let unknown = "n1:6a2f41a3-c54c-4c50-a4f1-8a5d2ad2a5d6";
        assert_eq!(get(&client, unknown).await.unwrap_err().code(), Code::NotFound);
        assert_eq!(wait(&client, unknown).await.err().unwrap().code(), Code::NotFound);
    }
    let waiting = wait(&cluster.client(3), &names[0]).await.unwrap();
    let cancelled = wait(&cluster.client(2), &names[1]).await.unwrap();
    eventually("the process of the action runs", async || count_sleep_processes(&seconds) == 1)
        .await;
    cancel(&cluster.client(3), &names[1]).await.unwrap();
    for watched in [cancelled, forwarded] {
        let status = watched.finish().await.unwrap().status.unwrap();
        assert_eq!(status.code, Code::Cancelled as i32, "{status:?}");
    }
    eventually("the process of the action is gone", async || count_sleep_processes(&seconds) == 0)
        .await;
    pause_point.resume();
    let response = waiting.finish().await.unwrap();
    assert_eq!(worker_of(assert_succeeded(&response)), "n1");
    assert_eq!(local.finish().await.unwrap(), response);
    cluster.kill(1);
    for i in 2..=3 {
        let client = cluster.client(i);
        let name = &names[0];
        let allowed = [Code::NotFound, Code::Unavailable];
        eventually("operations of the killed node are not found", async || {
            let codes = [
                get(&client, name).await.unwrap_err().code(),
                wait(&client, name).await.err().unwrap().code(),
                cancel(&client, name).await.unwrap_err().code(),
            ];
            assert!(codes.iter().all(|code| allowed.contains(code)), "{codes:?}");
            assert_eq!(codes[1], Code::NotFound, "a client's retries do not outlast gossip");
            codes == [Code::NotFound; 3]
        })
        .await;
    }
    wait_for_workers(&cluster.client(2), 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operation_of_an_unknown_node_is_not_found() {
    let cluster = Cluster::start(2, &[]);
    let client = cluster.client(1);
    for name in ["n9:6a2f41a3-c54c-4c50-a4f1-8a5d2ad2a5d6", "n9:", ":", "::", "n2", ""] {
        assert_eq!(get(&client, name).await.unwrap_err().code(), Code::NotFound, "{name:?}");
        let waited = wait(&client, name).await.err().unwrap();
        assert_eq!(waited.code(), Code::NotFound, "{name:?}");
        assert_eq!(cancel(&client, name).await.unwrap_err().code(), Code::NotFound, "{name:?}");
    }
    // Pants executes again only after an operation that has failed.
    let mut request = Request::new(WaitExecutionRequest { name: "n9:lost".to_owned() });
    let tool_details = Some(ToolDetails { tool_name: "pants".to_owned(), ..Default::default() });
    add_request_metadata(&mut request, &RequestMetadata { tool_details, ..Default::default() });
    let stream = client.execution.clone().wait_execution(request).await.unwrap().into_inner();
    let response = ExecutionStream::new(stream).await.unwrap().finish().await.unwrap();
    assert_eq!(response.status.unwrap().code, Code::Unavailable as i32);
}
