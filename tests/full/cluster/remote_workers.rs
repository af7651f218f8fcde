//! Remote workers in a cluster: they keep their actions whichever node they call, and whichever
//! node fails.

use proto::{longrunning::CancelOperationRequest, reapi::execution_stage::Value as Stage};
use ringforge_tests::{
    action::Job,
    client::{ExecutionStream, operation_metadata},
    cluster::{Cluster, assert_succeeded, worker_of},
    eventually,
    mock_worker::{MAC, MockWorker, response_with_output},
};

const SLOTS: &str = "ringforge_pool_slots{pool=\"mac\"} ";
const RUNNING: &str = "ringforge_pool_running{pool=\"mac\"} ";

/// Three storage nodes, of which n1 owns the queue, and a job whose blobs they all have.
async fn start() -> (Cluster, Job) {
    let settings =
        [("CLUSTER__ROLE", "storage"), ("CLUSTER__POOLS", "mac"), ("CLUSTER__COPIES", "3")];
    let cluster = Cluster::start(3, &settings);
    cluster.wait_until_copied().await;
    let job = Job::shell("true").outputs(&["out"]).platform(&MAC);
    cluster.client(1).put([job.blobs(), vec!["built".into()]].concat()).await;
    cluster.wait_until_copied().await;
    (cluster, job)
}

async fn submit(cluster: &Cluster, node: usize, job: &Job) -> ExecutionStream {
    cluster.client(node).start(job.request()).await.unwrap()
}

/// Keeps a worker's action running until a node sees it in the queue.
async fn wait_until_running(cluster: &Cluster, node: usize, worker: &mut MockWorker) {
    eventually("the queue knows the run", async || {
        assert!(!matches!(worker.call().await, Ok(Some(_))), "the worker is told to go on");
        cluster.metric(node, RUNNING) == Some(1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_all_nodes_share_a_run_of_a_worker_that_changes_its_node() {
    let (cluster, job) = start().await;
    let mut worker = MockWorker::new(&cluster.node(2).address(), "one");
    let mut executions = vec![submit(&cluster, 3, &job).await];
    worker.take_action().await;
    for node in 1..=2 {
        let mut joined = submit(&cluster, node, &job).await;
        joined.wait_for_stage(Stage::Executing).await;
        executions.push(joined);
    }
    let name = executions.remove(0).operation.name;
    let cancel = CancelOperationRequest { name };
    cluster.client(3).operations.clone().cancel_operation(cancel).await.unwrap();
    worker.reconnect(&cluster.node(3).address());
    wait_until_running(&cluster, 2, &mut worker).await;
    eventually("its thread is a slot", async || cluster.metric(2, SLOTS) == Some(1)).await;
    worker.complete(response_with_output("built")).await;
    for execution in executions {
        assert_eq!(worker_of(assert_succeeded(&execution.finish().await.unwrap())), "worker:one");
    }
    assert!(cluster.client(3).run(&job).await.cached_result);

    let cancelled = Job::shell("false").platform(&MAC);
    cluster.client(3).put(cancelled.blobs()).await;
    let running = submit(&cluster, 3, &cancelled).await;
    worker.take_action().await;
    let cancel = CancelOperationRequest { name: running.operation.name.clone() };
    cluster.client(2).operations.clone().cancel_operation(cancel).await.unwrap();
    worker.run_until_cancelled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_keeps_its_action_when_the_owner_or_the_clients_node_is_lost() {
    for (client_node, lost, is_killed) in [(3, 1, true), (3, 1, false), (1, 1, true), (2, 2, true)]
    {
        let (mut cluster, job) = start().await;
        let mut worker = MockWorker::new(&cluster.node(lost).address(), "one");
        let mut execution = submit(&cluster, client_node, &job).await;
        worker.take_action().await;
        execution.wait_for_stage(Stage::Executing).await;
        match is_killed {
            true => cluster.kill(lost),
            false => assert!(cluster.stop(lost).success()),
        }
        worker.reconnect(&cluster.node(3).address());
        if client_node == lost {
            execution = submit(&cluster, 3, &job).await;
        } else {
            while operation_metadata(&execution.operation).stage != Stage::Queued as i32 {
                execution.next().await.unwrap();
            }
        }
        let adopted = execution.wait_for_stage(Stage::Executing);
        tokio::select! {
            () = adopted => {}
            () = worker.run_until_cancelled() => panic!("the worker has lost its action"),
        }
        worker.complete(response_with_output("built")).await;
        assert_eq!(worker_of(assert_succeeded(&execution.finish().await.unwrap())), "worker:one");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_lists_and_drains_a_worker() {
    let (cluster, job) = start().await;
    let mut worker = MockWorker::new(&cluster.node(2).address(), "one");
    let _execution = submit(&cluster, 3, &job).await;
    worker.take_action().await;
    wait_until_running(&cluster, 3, &mut worker).await;
    for (command, expected) in [
        ("ringforge drain worker:one", "running actions: 1"),
        ("ringforge cluster", "worker:one mac 1 1 yes"),
        ("ringforge drain worker:one --resume", "takes actions"),
        ("ringforge cluster", "worker:one mac 1 1 no"),
        ("! ringforge drain worker:two", "is not connected"),
    ] {
        let script = format!("{command} --node {}", cluster.node(3).address());
        let output = ringforge_tests::docs::Shell::default().run(&script);
        assert!(Vec::from_iter(output.split_whitespace()).join(" ").contains(expected), "{output}");
    }
}
