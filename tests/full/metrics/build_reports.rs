//! The pages that list a build's executions, and those that look across builds.

use crate::metrics::{
    Fixture,
    build_events::{Publisher, details, test_summary},
    build_pages::view,
};
use proto::{bep::TestStatus, reapi::execution_stage::Value as Stage};
use ringforge_tests::{
    action::Job,
    client::{ExecutionStream, add_request_metadata, build_metadata},
    require_root, until,
};
use serde_json::{Value, json};

fn column(rows: &Value, pointer: &str) -> Value {
    let rows = rows.as_array().unwrap().iter();
    rows.map(|row| row.pointer(pointer).cloned().unwrap_or_default()).collect()
}

async fn start(fixture: &Fixture, build: &str, target: &str, job: &Job) -> ExecutionStream {
    fixture.client.put(job.blobs()).await;
    let mut request = tonic::Request::new(job.request());
    add_request_metadata(&mut request, &build_metadata(build, target, "Genrule"));
    let started = fixture.client.execution.clone().execute(request).await.unwrap();
    ExecutionStream::new(started.into_inner()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn executions_are_listed_while_they_run_and_their_cpu_time_counts_once() {
    require_root!();
    let fixture = Fixture::start(&[]).await;
    let busy = &Job::shell("i=0; while [ $i -lt 50000 ]; do i=$((i + 1)); done");
    let fails = &Job::shell("exit 3");
    for (build, target, job) in
        [("one", "//:busy", busy), ("one", "//:fails", fails), ("hit", "//:busy", busy)]
    {
        start(&fixture, build, target, job).await.finish().await.unwrap();
    }
    let mut waits = start(&fixture, "one", "//:waits", &Job::shell("sleep 600")).await;
    waits.wait_for_stage(Stage::Executing).await;
    let targets = |path: &str| column(&view(&fixture, path)["executions"], "/target");
    assert_eq!(targets("/build/one/executions"), json!(["//:waits", "//:fails", "//:busy"]));
    assert_eq!(targets("/build/one/executions?search=BUSY+genrule"), json!(["//:busy"]));
    assert_eq!(targets("/build/one/executions?offset=2"), json!(["//:busy"]));
    assert_eq!(targets("/build/hit/executions"), json!([]));
    let page = fixture.get("/build/one/executions").body;
    assert!(page.contains("in progress") && page.contains("exit 3"), "{page}");
    drop(waits);
    until("the abandoned action has left the list", || {
        targets("/build/one/executions") == json!(["//:fails", "//:busy"])
    });
    let usage = view(&fixture, "/usage");
    let names = ["builds", "callers", "pools"].map(|table| column(&usage[table], "/name"));
    assert_eq!(names, [json!(["one"]), json!(["anonymous"]), json!(["default"])]);
    assert_eq!(usage["total"]["executions"], 2);
    assert!(usage["total"]["cpu_ms"].as_u64() > Some(0), "{usage}");
    assert_eq!(view(&fixture, "/build/one")["calls"]["cpu_ms"], usage["total"]["cpu_ms"]);
    assert!(fixture.get("/usage").body.contains("By pool"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn builds_are_compared_and_their_tests_shown_by_commit() {
    use TestStatus::{Failed, Flaky, Passed};
    let fixture = Fixture::start(&[("EXECUTION__ENABLED", "false")]).await;
    for (id, text, results) in [
        ("first", "old", [Passed, Flaky]),
        ("second", "it's new", [Failed, Flaky]),
        ("third", "it's new", [Passed, Passed]),
    ] {
        let tests = ["//:a", "//:b"].into_iter().zip(results).map(|(a, b)| test_summary(a, b));
        let publisher = Publisher::start(&fixture, id, "", "test").await;
        publisher.finish(details(text).into_iter().chain(tests), 0).await;
    }
    let grid = view(&fixture, "/tests");
    assert_eq!(column(&grid["columns"], "/commit"), json!(["it's new", "old"]));
    assert_eq!(column(&grid["tests"], "/label"), json!(["//:b", "//:a"]));
    let cells = &grid["tests"][1]["cells"];
    let cells = ["/status", "/build", "/has_passed"].map(|field| column(cells, field));
    assert_eq!(json!(cells), json!([["FAILED", "PASSED"], ["second", "first"], [true, true]]));

    let reported = &view(&fixture, "/flaky")["reported"];
    let reported = ["/target", "/builds", "/last_build"].map(|field| column(reported, field));
    assert_eq!(json!(reported), json!([["//:b"], [2], ["second"]]));
    assert!(fixture.get("/flaky").body.contains("Reported as flaky by Bazel"));

    let compared = view(&fixture, "/build/third/compare?with=fir");
    let expected =
        json!([{"option": "old", "is_own": false}, {"option": "it's new", "is_own": true}]);
    assert_eq!(compared["options"], expected);
    assert_eq!(view(&fixture, "/build/second/compare")["other"]["source"]["id"], "first");
    let build = view(&fixture, "/build/third");
    assert_eq!(build["command_line"], r"bazel test 'it'\''s new' 'it'\''s new'");
    assert_eq!(build["build"]["details"]["job_url"], "", "only a web address becomes a link");
}
