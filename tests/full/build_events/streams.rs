//! What a node makes of whole, repeated and interrupted streams.

use crate::build_events::{Builds, build, name, start_cache};
use bench::GeneratedBuild;
use futures_util::{StreamExt, stream};
use proto::{
    any::any,
    bep::{
        self,
        build_event::Payload,
        build_event_id::{Id, ProgressId},
    },
    bes::{build_event::Event, publish_build_event_client::PublishBuildEventClient},
    node::{
        GetHistoryRequest, GetInvocationRequest, GetTrendsRequest, InvocationFilter,
        ListOutputsRequest, ReadConsoleRequest, ReadKeptFileRequest, invocation_summary::Status,
        invocation_target::Status as TargetStatus,
    },
};
use ringforge_tests::{
    binary,
    client::{Client, build_metadata, digest},
};
use std::{fs, io::Write, net::TcpListener, process::Command, time::UNIX_EPOCH};
use tonic::Code;

fn failing(id: &str, uri: &str) -> GeneratedBuild {
    GeneratedBuild { failed_log: Some(uri.to_owned()), ..build(id) }
}

#[tokio::test]
async fn builds_can_be_listed_searched_and_read_in_pages() {
    let directory = tempfile::tempdir().unwrap();
    let (_node, builds) = start_cache(directory.path(), &[]);
    builds.send(build("green").requests()).await.unwrap();
    builds.send(failing("red", "file:///log").requests()).await.unwrap();
    let search = |words: &str| InvocationFilter { search: words.to_owned(), ..Default::default() };
    for (filter, expected) in [
        (search(""), &["green", "red"][..]),
        (search("DEVELOPER branch-gr"), &["green"]),
        (search("developer nobody"), &[]),
        (InvocationFilter { status: Status::Failed.into(), ..Default::default() }, &["red"]),
        (InvocationFilter { branch: "branch-red".to_owned(), ..Default::default() }, &["red"]),
        (InvocationFilter { command: "build".to_owned(), ..Default::default() }, &[]),
        (InvocationFilter { before_ms: 1, ..Default::default() }, &[]),
    ] {
        assert_eq!(builds.ids(filter.clone()).await, expected, "{filter:?}");
    }

    let red = builds.get("r").await.unwrap();
    let summary = red.summary.unwrap();
    assert_eq!([summary.targets, summary.passed_tests, summary.failed_tests], [20, 3, 1]);
    let statuses: Vec<_> = red.targets.iter().map(|target| target.status()).collect();
    let expected =
        [&[TargetStatus::Failed][..], &[TargetStatus::Passed; 3], &[TargetStatus::Built; 16]];
    assert_eq!(statuses, expected.concat());
    let page = GetInvocationRequest {
        name: name("red"),
        target_offset: 3,
        target_count: 5,
        ..Default::default()
    };
    assert_eq!(
        builds.queries().get_invocation(page).await.unwrap().get_ref().targets,
        red.targets[3..8]
    );

    let console = builds.console("red").await;
    let part = ReadConsoleRequest { name: name("red"), offset: Some(400), bytes_max: 300 };
    assert_eq!(
        builds.queries().read_console(part).await.unwrap().get_ref().data,
        console[400..700]
    );
    let outputs =
        ListOutputsRequest { name: name("red"), target: "@@//package_3:target_3".to_owned() };
    let files = builds.queries().list_outputs(outputs).await.unwrap().into_inner().files;
    assert_eq!(
        files.iter().map(|file| &*file.name).collect::<Vec<_>>(),
        ["package_3/libtarget_3.a"]
    );
}

#[tokio::test]
async fn history_and_trends_are_available_by_rpc_and_by_command() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    builds.send(build("green").requests()).await.unwrap();
    builds.send(failing("red", "file:///log").requests()).await.unwrap();
    let request =
        GetHistoryRequest { target: "package_0:target_0".to_owned(), ..Default::default() };
    let history = builds.queries().get_history(request).await.unwrap().into_inner().entries;
    let mut results: Vec<_> = history.iter().map(|one| (one.status(), one.duration_ms)).collect();
    results.sort();
    assert_eq!(results, [(TargetStatus::Passed, 1200), (TargetStatus::Failed, 1200)]);
    let days =
        builds.queries().get_trends(GetTrendsRequest::default()).await.unwrap().into_inner().days;
    let totals = days.iter().fold((0, 0), |sum, day| (sum.0 + day.invocations, sum.1 + day.failed));
    assert_eq!(totals, (2, 1));

    for (arguments, shown, hidden) in [
        ("--status failed", "branch-red", "green"),
        ("--search green --json", "\"status\": \"SUCCEEDED\"", "branch-red"),
        ("--instance other", "no builds yet", "green"),
        ("red", "//package_0:target_0", "green"),
        // It has made no call.
        ("latest", "//package_0:target_0", "green"),
        ("red --json", "\"failed_tests\": 1", "green"),
        ("red --log", "[10 / 20]", "\u{1b}"),
        ("red --target //package_0:target_0", "libtarget_0.a", "package_5"),
        ("--target //package_0:target_0", "passed", "package_5"),
        ("--trends --json", "median_queue_ms", "developer"),
    ] {
        let mut command = Command::new(binary());
        command.args(["build", "--node", &node.address()]).args(arguments.split(' '));
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains(shown) && !text.contains(hidden),
            "{arguments}: {output:?}"
        );
    }
}

#[tokio::test]
async fn a_stream_resumes_anywhere_after_a_crash_and_repeated_events_count_once() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    builds.send(build("whole").requests()).await.unwrap();
    let cuts = [(30, 30), (30, 10), (1, 0), (60, 0)];
    for (number, (sent, _)) in cuts.into_iter().enumerate() {
        builds.send(build(&format!("cut-{number}")).requests().take(sent)).await.unwrap();
    }
    assert_eq!(builds.summary("cut-0").await.status(), Status::Disconnected);
    node.kill();
    // A crash may leave a part of a frame.
    for file in fs::read_dir(directory.path().join("invocations")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let mut log = fs::File::options().append(true).open(path).unwrap();
            log.write_all(b"\x05\0\0\0\0\0\0\0not a checksum").unwrap();
        }
    }
    let (_node, builds) = start_cache(directory.path(), &[]);
    for (number, (_, acknowledged)) in cuts.into_iter().enumerate() {
        let id = format!("cut-{number}");
        builds.send(build(&id).requests().skip(acknowledged)).await.unwrap();
        builds.assert_same(&id, "whole").await;
    }
    assert_eq!(builds.summary("whole").await.status(), Status::Succeeded);
}

#[tokio::test]
async fn console_output_that_has_come_too_early_is_stored_before_it_is_acknowledged() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    let mut requests: Vec<_> = build("early").requests().take(4).collect();
    for (request, opaque_count) in requests[1..].iter_mut().zip([0, 3, 2]) {
        let id = Some(Id::Progress(ProgressId { opaque_count }));
        let progress = bep::Progress { stderr: format!("{opaque_count}\n"), stdout: String::new() };
        let payload = Some(Payload::Progress(progress));
        let event = any(&bep::BuildEvent { id: Some(bep::BuildEventId { id }), payload });
        let ordered = request.ordered_build_event.as_mut().unwrap();
        ordered.event.as_mut().unwrap().event = Some(Event::BazelEvent(event));
    }
    let mut client = PublishBuildEventClient::new(builds.channel);
    let stream = stream::iter(requests).chain(stream::pending());
    let mut responses = client.publish_build_tool_event_stream(stream).await.unwrap().into_inner();
    while responses.message().await.unwrap().unwrap().sequence_number < 4 {}
    node.kill();
    let (_node, builds) = start_cache(directory.path(), &[]);
    assert_eq!(builds.console("early").await, "0\n2\n3\n");
}

#[tokio::test]
async fn a_client_that_waits_for_acknowledgements_gets_them_without_closing_its_stream() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    let requests: Vec<_> = build("slow").requests().collect();
    let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
    sender.send(requests[0].clone()).unwrap();
    let mut client = PublishBuildEventClient::new(Builds::of(&node).channel);
    let stream = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
    let mut responses = client.publish_build_tool_event_stream(stream).await.unwrap().into_inner();
    let last = requests.len() - 1;
    for part in [1..2, 2..3, 3..last, last..last + 1] {
        requests[part.clone()].iter().for_each(|request| sender.send(request.clone()).unwrap());
        while responses.message().await.unwrap().unwrap().sequence_number < part.end as i64 {}
    }
    builds.send(build("whole").requests()).await.unwrap();
    builds.assert_same("slow", "whole").await;
}

#[tokio::test]
async fn a_running_build_is_visible_and_does_not_hold_up_a_stopping_node() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[("SERVER__GRACE", "1h")]);
    let requests = stream::iter(build("open").requests().take(30)).chain(stream::pending());
    let mut client = PublishBuildEventClient::new(Builds::of(&node).channel);
    let mut responses =
        client.publish_build_tool_event_stream(requests).await.unwrap().into_inner();
    for number in 1..=30 {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!(
            (response.sequence_number, &*response.stream_id.unwrap().invocation_id),
            (number, "open")
        );
    }
    assert_eq!(builds.summary("open").await.status(), Status::Running);
    let stopped = tokio::task::spawn_blocking(|| node.stop());
    assert_eq!(responses.message().await.unwrap_err().code(), Code::Unavailable);
    drop((responses, client));
    assert!(stopped.await.unwrap().success());
}

#[tokio::test]
async fn the_log_of_a_failure_outlasts_the_cas_and_its_host_is_not_contacted() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    let log = Client::connect_lazy(&node.address()).put(["it failed".into()]).await.remove(0);
    let host = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = host.local_addr().unwrap();
    let uri = format!("bytestream://{address}/blobs/{}/{}", log.hash, log.size_bytes);
    builds.send(failing("red", &uri).requests()).await.unwrap();
    builds.send(failing("http", &format!("http://{address}/log")).requests()).await.unwrap();
    node.kill();
    fs::remove_dir_all(directory.path().join("segments")).unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    assert!(Client::connect_lazy(&node.address()).read(&log).await.is_err());
    let request = ReadKeptFileRequest { name: name("red"), hash: log.hash };
    assert_eq!(builds.queries().read_kept_file(request).await.unwrap().get_ref().data, "it failed");
    host.set_nonblocking(true).unwrap();
    assert!(host.accept().is_err());
}

#[tokio::test]
async fn a_later_command_with_the_same_invocation_id_replaces_the_earlier_one() {
    let directory = tempfile::tempdir().unwrap();
    let (_node, builds) = start_cache(directory.path(), &[]);
    builds.send(build("whole").requests()).await.unwrap();
    builds.send(failing("job", "file:///log").requests()).await.unwrap();
    let retry = build("job").requests().map(|mut request| {
        let ordered = request.ordered_build_event.as_mut().unwrap();
        ordered.stream_id.as_mut().unwrap().build_id = "retry".to_owned();
        request
    });
    builds.send(retry).await.unwrap();
    builds.assert_same("job", "whole").await;
}

#[tokio::test]
async fn trends_count_the_lookups_of_more_builds_than_one_search_names() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    let client = node.client().await;
    let run = async |number: u32| {
        let id = format!("build-{number:04}");
        client.get_result(&digest(b"absent"), &build_metadata(&id, "//a", "Cc")).await;
        let build = GeneratedBuild { targets: 1, console_bytes: 0, ..build(&id) };
        builds.send(build.requests()).await.unwrap();
    };
    stream::iter(0..1100).for_each_concurrent(16, run).await;
    // Now the calls come from the index.
    assert!(node.stop().success());
    let (_node, builds) = start_cache(directory.path(), &[]);
    let trends = builds.queries().get_trends(GetTrendsRequest::default()).await.unwrap();
    let days = trends.into_inner().days;
    assert_eq!(days.iter().map(|day| day.cache_misses).sum::<u64>(), 1100, "{days:?}");
}

#[tokio::test]
async fn the_latest_build_does_not_depend_on_the_clock_of_its_client() {
    let directory = tempfile::tempdir().unwrap();
    let (node, builds) = start_cache(directory.path(), &[]);
    let client = node.client().await;
    let hour = 3_600_000;
    // A build with an offset sends only events, and one without makes only a call.
    for (id, offset) in [("ahead", Some(hour)), ("calls", None), ("behind", Some(-hour))] {
        if let Some(offset) = offset {
            let start_time_millis = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 + offset;
            let started = bep::BuildStarted { start_time_millis, ..Default::default() };
            let event = bep::BuildEvent { id: None, payload: Some(Payload::Started(started)) };
            builds.send([build(id).request(1, Event::BazelEvent(any(&event)))]).await.unwrap();
        } else {
            drop(client.get_result(&digest(b"a"), &build_metadata(id, "//:a", "Genrule")).await);
        }
        for (command, field) in [(&["build", "latest"][..], "id"), (&["status"], "latest_build")] {
            let flags = ["--json", "--node", &node.address()];
            let output = Command::new(binary()).args(command).args(flags).output().unwrap();
            let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            assert_eq!(answer[field], id, "{command:?}");
        }
    }
}
