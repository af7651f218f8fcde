//! Bad streams get a clear error, and limits drop events without failing the build.

use crate::build_events::{build, start_cache};
use bench::GeneratedBuild;
use prost_types::Any;
use proto::{
    bes::{PublishBuildToolEventStreamRequest as Request, build_event::Event},
    node::{
        InvocationFilter, invocation_summary::Status, invocation_target::Status as TargetStatus,
    },
};
use ringforge_tests::eventually;
use std::fs;
use tonic::Code;

fn bazel_event(value: Vec<u8>) -> Event {
    Event::BazelEvent(Any {
        type_url: "type.googleapis.com/build_event_stream.BuildEvent".to_owned(),
        value,
    })
}

#[tokio::test]
async fn a_bad_stream_is_refused_with_its_cause_and_keeps_its_earlier_events() {
    let directory = tempfile::tempdir().unwrap();
    let (_node, builds) = start_cache(directory.path(), &[]);
    let numbered = |number| build("any").request(number, bazel_event(Vec::new()));
    let oversized = build("any").request(31, bazel_event(vec![0; 65 << 20]));
    for (id, bad, cause) in [
        ("gap", numbered(33), "event 31 was expected, but 33 arrived"),
        ("negative", numbered(-1), "must be 1 to"),
        ("endless", numbered(i64::MAX), "must be 1 to"),
        ("empty", Request::default(), "must be 1 to"),
        ("oversized", oversized, "the limit of this method is 67108864 bytes"),
    ] {
        let status = builds.send(build(id).requests().take(30).chain([bad])).await.unwrap_err();
        assert!(
            status.code() == Code::InvalidArgument && status.message().contains(cause),
            "{id}: {status}"
        );
        let summary = builds.summary(id).await;
        assert_eq!(
            (summary.status(), summary.received[0].last),
            (Status::Disconnected, 30),
            "{id}"
        );
    }
    for id in ["", "a\nb", &"long".repeat(100)] {
        let status = builds.send(build(id).requests()).await.unwrap_err();
        assert!(
            status.code() == Code::InvalidArgument && status.message().contains("invocation_id"),
            "{status}"
        );
    }
}

#[tokio::test]
async fn an_event_that_cannot_be_decoded_is_acknowledged_and_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (_node, builds) = start_cache(directory.path(), &[]);
    let mut requests: Vec<_> = build("../odd").requests().collect();
    requests[1] = build("../odd").request(2, bazel_event(vec![0xff; 3]));
    builds.send(requests).await.unwrap();
    let summary = builds.summary("../odd").await;
    assert_eq!(
        (summary.status(), summary.targets, summary.dropped_events),
        (Status::Succeeded, 20, 1)
    );
}

#[tokio::test]
async fn a_build_beyond_its_limit_keeps_its_failures_and_its_result() {
    let directory = tempfile::tempdir().unwrap();
    let (_node, builds) = start_cache(directory.path(), &[("BUILDS__BYTES_MAX", "1MiB")]);
    let failed_log = Some("file:///log".to_owned());
    let large =
        GeneratedBuild { targets: 2000, console_bytes: 4 << 20, failed_log, ..build("large") };
    // The failing test, which is the first target, moves to the end.
    let mut events: Vec<_> =
        large.requests().map(|one| one.ordered_build_event.unwrap().event.unwrap()).collect();
    let targets = 2..events.len() - 2;
    events[targets].rotate_left(5);
    let requests =
        events.into_iter().zip(1..).map(|(one, number)| large.request(number, one.event.unwrap()));
    builds.send(requests).await.unwrap();
    let invocation = builds.get("large").await.unwrap();
    let summary = invocation.summary.unwrap();
    assert!(summary.status() == Status::Failed && summary.dropped_events > 0, "{summary:?}");
    assert!((1..1 << 19).contains(&summary.console_bytes), "{summary:?}");
    assert_eq!(invocation.targets[0].status(), TargetStatus::Failed);
}

#[tokio::test]
async fn a_build_succeeds_if_its_events_cannot_be_written() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    let events = directory.path().join("invocations");
    // Whether the node has created it depends on the mode of the data directory.
    drop(fs::remove_dir(&events));
    fs::write(&events, "not a directory").unwrap();
    builds.send(build("lost").requests()).await.unwrap();
    assert!(node.log().contains("did not store build events"), "{}", node.log());
}

#[tokio::test]
async fn builds_expire_by_size_and_by_age() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[("BUILDS__BYTES_MAX", "1MiB")]);
    for id in ["a", "b", "c", "d", "e"] {
        builds
            .send(GeneratedBuild { console_bytes: 300_000, ..build(id) }.requests())
            .await
            .unwrap();
    }
    let all = InvocationFilter::default;
    eventually("the oldest builds expire", async || builds.ids(all()).await == ["c", "d", "e"])
        .await;
    node.kill();
    let (_node, builds) = start_cache(directory.path(), &[("BUILDS__RETENTION", "1s")]);
    let files = || fs::read_dir(directory.path().join("invocations")).unwrap().count();
    eventually("all builds expire", async || builds.ids(all()).await.is_empty() && files() == 0)
        .await;
}
