//! The streams of Execute and WaitExecution are never silent for long. The intervals are tested on
//! a paused clock beside the code; this waits for one heartbeat in each state, concurrently.

use proto::reapi::{WaitExecutionRequest, execution_stage::Value as Stage};
use ringforge_tests::{
    action::Job,
    client::{ExecutionStream, operation_metadata},
    connected_node::own_node,
    registry::Registry,
    require_root,
};

/// Waits for a message that says the same as the one before it.
async fn expect_repetition(mut stream: ExecutionStream, stage: Stage) -> ExecutionStream {
    loop {
        let before = stream.operation.clone();
        stream.next().await.unwrap();
        assert_eq!(operation_metadata(&stream.operation).stage(), stage);
        if stream.operation == before {
            return stream;
        }
    }
}

#[tokio::test]
async fn operations_are_sent_while_they_wait_run_or_pull_an_image() {
    require_root!();
    let registry = Registry::start();
    registry.add_image("1", &[b"never sent".to_vec()]);
    registry.hold_layers();
    let allowed = format!("{0}/team=http://{0}", registry.host());
    let node =
        own_node(&[("EXECUTION__SLOTS", "1"), ("SANDBOX__IMAGE_REGISTRIES", &allowed)]).await;
    let image = format!("docker://{}/team/image:1", registry.host());
    let jobs = [
        Job::shell("sleep 600"),
        Job::shell("echo queued"),
        Job::shell("echo pulled").platform(&[("container-image", &image)]),
    ];
    node.put(jobs.iter().flat_map(Job::blobs)).await;
    let mut running = node.start(jobs[0].request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let queued = node.start(jobs[1].request()).await.unwrap();
    let request = WaitExecutionRequest { name: running.operation.name.clone() };
    let joined = node.execution.clone().wait_execution(request).await.unwrap().into_inner();
    let joined = ExecutionStream::new(joined).await.unwrap();
    let (pulling, ..) = tokio::join!(
        node.start(jobs[2].request()),
        expect_repetition(running, Stage::Executing),
        expect_repetition(joined, Stage::Executing),
        expect_repetition(queued, Stage::Queued),
    );
    let operation = pulling.unwrap().operation;
    assert!(!operation.done && !operation.name.is_empty(), "{operation:?}");
    assert_eq!(operation_metadata(&operation).action_digest, Some(jobs[2].digest()));
}
