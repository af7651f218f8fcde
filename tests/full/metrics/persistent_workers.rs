//! The metrics of persistent workers.

use crate::metrics::Fixture;
use ringforge_tests::{
    action::{InputTree, Job},
    require_root, until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_idle_worker_is_ended_and_actions_and_failures_are_counted() {
    require_root!();
    let settings =
        [("EXECUTION__PERSISTENT_WORKERS_MAX", "1"), ("EXECUTION__PERSISTENT_WORKERS_IDLE", "1s")];
    let fixture = Fixture::start(&settings).await;
    for (round, arguments) in [(1.0, "say x\n"), (2.0, "fail-here\n"), (3.0, "say x\n")] {
        let tool = include_str!("../../support/persistent_worker.py");
        let inputs = InputTree::new().executable("tool", tool).file("args", arguments);
        let job = Job::new(&["./tool", "@args"]).inputs(inputs);
        let job = job.platform(&[("persistentWorkerKey", "key")]);
        assert_eq!(fixture.client.expect_success(&job).await.exit_code, 0);
        fixture.node.wait_for_metric("ringforge_persistent_workers_started_total", round);
        let has_ended =
            || fixture.node.metrics().value("ringforge_persistent_workers") == Some(0.0);
        until("the idle worker has ended", has_ended);
    }
    let page = fixture.node.metrics();
    let value = |name: &str| page.value(&format!("ringforge_persistent_workers_{name}_total"));
    let counts = ["actions", "declined", "failed", "disabled"].map(|name| value(name).unwrap());
    assert_eq!(counts, [2.0, 1.0, 1.0, 0.0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_for_disabled_workers_are_counted_and_logged_once() {
    require_root!();
    let fixture = Fixture::start(&[("EXECUTION__PERSISTENT_WORKERS_MAX", "0")]).await;
    let key = [("persistentWorkerKey", "key")];
    for (properties, count) in [(&[][..], 0.0), (&key, 1.0), (&key, 2.0)] {
        fixture.client.expect_success(&Job::shell("true").platform(properties)).await;
        let page = fixture.node.metrics();
        assert_eq!(page.value("ringforge_persistent_workers_disabled_total"), Some(count));
    }
    let warnings = || fixture.node.log().matches("execution.persistent_workers_max").count();
    until("the log names the setting", || warnings() > 0);
    assert_eq!(warnings(), 1, "{}", fixture.node.log());
}
