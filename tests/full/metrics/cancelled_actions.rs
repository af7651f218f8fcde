//! The log lines of actions that were cancelled in the queue, by their client or by a node that
//! stops.

use crate::metrics::Fixture;
use proto::{longrunning::CancelOperationRequest, reapi::execution_stage::Value as Stage};
use ringforge_tests::{action::Job, client::ExecutionStream, require_root, until};

async fn start(fixture: &Fixture, job: &Job) -> ExecutionStream {
    fixture.client.put(job.blobs()).await;
    fixture.client.start(job.request()).await.unwrap()
}

/// The lines that report the cancellation of this action.
fn cancellations(log: &str, job: &Job) -> Vec<String> {
    let digest = job.request().action_digest.unwrap().hash;
    let cancelled = log.lines().filter(|line| line.contains("an action was cancelled"));
    cancelled.filter(|line| line.contains(&digest)).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_action_cancelled_in_the_queue_is_logged_once() {
    require_root!();
    let fixture = Fixture::start(&[("EXECUTION__SLOTS", "1"), ("SERVER__GRACE", "1s")]).await;
    let mut running = start(&fixture, &Job::shell("sleep 1000")).await;
    running.wait_for_stage(Stage::Executing).await;
    let (by_client, by_stop) = (Job::shell("echo given up"), Job::shell("echo left"));

    let queued = start(&fixture, &by_client).await;
    let request = CancelOperationRequest { name: queued.operation.name.clone() };
    fixture.client.operations.clone().cancel_operation(request).await.unwrap();
    until("the log has the action that its client cancelled", || {
        !cancellations(&fixture.node.log(), &by_client).is_empty()
    });
    let logged = cancellations(&fixture.node.log(), &by_client);
    assert_eq!(logged.len(), 1, "{logged:?}");
    for part in ["INFO", "end=\"cancelled\"", "cancelled", "queue_ms="] {
        assert!(logged[0].contains(part), "{part}: {logged:?}");
    }

    let _queued = start(&fixture, &by_stop).await;
    fixture.node.signal("TERM");
    until("the log has the action that the stop cancelled", || {
        !cancellations(&fixture.node.log(), &by_stop).is_empty()
    });
    let logged = cancellations(&fixture.node.log(), &by_stop);
    for part in ["INFO", "end=\"cancelled\"", "why="] {
        assert!(logged[0].contains(part), "{part}: {logged:?}");
    }
}
