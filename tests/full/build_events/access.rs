//! Builds stay inside their instance, and belong to the caller that began them.

use crate::build_events::{Builds, build, name, start_cache};
use bench::GeneratedBuild;
use proto::{
    any::any,
    bep::{self, build_event::Payload},
    bes::build_event::Event,
    node::{GetHistoryRequest, InvocationFilter, ReadKeptFileRequest, invocation_summary::Status},
    reapi::{BatchUpdateBlobsRequest, batch_update_blobs_request},
};
use ringforge_tests::{
    Node,
    client::{Client, digest},
};
use std::{fs, path::Path};
use tonic::Code;

const TOKENS: [&str; 3] =
    ["red-0123456789abcdefghij", "blue-0123456789abcdefghij", "guest-0123456789abcdefghij"];

/// Returns the clients of a writer in `red`, an administrator of `blue`, and a reader in `red`.
fn start(directory: &Path) -> (Node, [Builds; 3]) {
    let line = |token: &str| {
        format!("{} {}\n", token.split('-').next().unwrap(), digest(token.as_bytes()).hash)
    };
    let tokens = directory.join("tokens");
    fs::write(&tokens, TOKENS.map(line).concat()).unwrap();
    let grants = "red red read+write, blue blue read+write+admin, guest red read";
    let settings = [("AUTH__TOKENS", tokens.to_str().unwrap()), ("AUTH__GRANTS", grants)];
    let (node, _) = start_cache(&directory.join("store"), &settings);
    let clients = TOKENS.map(|token| Builds { token: Some(token), ..Builds::of(&node) });
    (node, clients)
}

fn in_instance(id: &str, instance: &str) -> GeneratedBuild {
    GeneratedBuild { instance: instance.to_owned(), ..build(id) }
}

#[tokio::test]
async fn a_caller_reads_and_writes_only_the_builds_of_its_instance() {
    let directory = tempfile::tempdir().unwrap();
    let (node, [red, blue, guest]) = start(directory.path());
    red.send(in_instance("shared", "red").requests()).await.unwrap();
    guest.send(in_instance("private", "red").requests()).await.unwrap();
    blue.send(GeneratedBuild { targets: 3, ..in_instance("shared", "blue") }.requests())
        .await
        .unwrap();
    let refused = blue.send(in_instance("other", "red").requests()).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let anonymous = Builds::of(&node).send(in_instance("other", "red").requests()).await;
    let anonymous = anonymous.unwrap_err();
    assert_eq!(anonymous.code(), Code::Unauthenticated);
    assert!(anonymous.message().contains("--bes_header"), "{anonymous}");

    assert_eq!(red.ids(InvocationFilter::default()).await, ["private", "shared"]);
    assert_eq!(blue.ids(InvocationFilter::default()).await, ["shared"]);
    assert_eq!(
        [red.summary("shared").await.targets, blue.summary("shared").await.targets],
        [20, 3]
    );
    assert_eq!(blue.get("private").await.unwrap_err().code(), Code::NotFound);
    let history =
        GetHistoryRequest { target: "//package_0:target_0".to_owned(), ..Default::default() };
    assert_eq!(
        blue.queries().get_history(blue.request(history)).await.unwrap().get_ref().entries.len(),
        1
    );

    // Another caller's events are acknowledged, and change nothing.
    guest
        .send(GeneratedBuild { targets: 50, ..in_instance("shared", "red") }.requests())
        .await
        .unwrap();
    red.assert_same("shared", "private").await;
}

#[tokio::test]
async fn without_an_instance_of_its_own_a_stream_uses_that_of_the_cache_also_when_it_resumes() {
    let directory = tempfile::tempdir().unwrap();
    let (_node, [red, ..]) = start(directory.path());
    let options_description =
        "--jobs=2 --remote_instance_name=blue --remote_instance_name=red".to_owned();
    let started = Payload::Started(bep::BuildStarted { options_description, ..Default::default() });
    let first = Event::BazelEvent(any(&bep::BuildEvent { id: None, payload: Some(started) }));
    red.send([build("one").request(1, first)]).await.unwrap();
    red.send(build("one").requests().skip(1)).await.unwrap();
    let summary = red.summary("one").await;
    assert_eq!(
        (summary.status(), &*summary.source.unwrap().instance_name),
        (Status::Succeeded, "red")
    );
}

#[tokio::test]
async fn a_build_keeps_no_file_of_an_instance_that_its_caller_may_not_read() {
    let directory = tempfile::tempdir().unwrap();
    let (node, [red, blue, _]) = start(directory.path());
    let log = digest(b"a log");
    let blob = batch_update_blobs_request::Request {
        digest: Some(log.clone()),
        data: "a log".into(),
        ..Default::default()
    };
    let upload = BatchUpdateBlobsRequest {
        instance_name: "red".to_owned(),
        requests: vec![blob],
        ..Default::default()
    };
    Client::connect_lazy(&node.address())
        .cas
        .batch_update_blobs(red.request(upload))
        .await
        .unwrap();
    let failed_log = Some(format!("bytestream://cache/red/blobs/{}/5", log.hash));
    for (caller, instance, is_kept) in [(red, "red", true), (blue, "blue", false)] {
        let build =
            GeneratedBuild { failed_log: failed_log.clone(), ..in_instance("one", instance) };
        caller.send(build.requests()).await.unwrap();
        let request = ReadKeptFileRequest { name: name("one"), hash: log.hash.clone() };
        assert_eq!(caller.queries().read_kept_file(caller.request(request)).await.is_ok(), is_kept);
    }
}
