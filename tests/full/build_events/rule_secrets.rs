//! Values that only a rule's `env` has are masked, or the text that may have them is withheld.

use crate::build_events::{
    build, name, page,
    secrets::{events, passed_test},
    start_cache,
};
use proto::{
    any::any,
    bep::{self, build_event::Payload, build_event_id as ids},
    bes::build_event::Event,
    node::{GetInvocationRequest, ReadKeptFileRequest},
    reapi::{ActionResult, ExecutedActionMetadata},
};
use ringforge_tests::{
    action::Job,
    assert_contains,
    client::{build_metadata, digest},
    free_address,
};
use std::{fs, path::Path};

/// Gives the builds of one data directory to another, as if its CAS had evicted everything.
fn move_builds(from: &Path, to: &Path) {
    for name in ["builds", "invocations"] {
        drop(fs::remove_dir_all(to.join(name)));
        fs::rename(from.join(name), to.join(name)).unwrap();
    }
}

#[tokio::test]
async fn the_pages_and_commands_of_a_build_lose_the_values_that_only_a_rule_sets() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let (node, builds) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let (client, log) = (node.client().await, "got hunter2 here\n");
    let job = Job::new(&["test"]).variable("DB_PASSWORD", "hunter2");
    client.put(job.blobs().into_iter().chain([log.into()])).await;
    let from = build_metadata("rule", "//:test", "TestRunner");
    drop(client.get_result(&job.digest(), &from).await);
    let failure = ActionResult { exit_code: 1, ..Default::default() };
    client.put_result(&job.digest(), failure, &from).await;
    let (stream, mut events) = (build("rule"), events(0, &[], log));
    events.insert(events.len() - 1, passed_test(log));
    builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
    let file = format!("/file/{}/{}?name=test.log", digest(log.as_bytes()).hash, log.len());
    let mut paths = ["/console.log", "/console?search=got", "/target?label=//:test", &file, ""]
        .map(str::to_owned)
        .to_vec();
    paths.extend((0..10).map(|offset| format!("/console?offset={offset}")));
    for path in paths {
        let (status, body) = page(&pages, &format!("/build/rule{path}")).await;
        assert!(
            status == 200 && body.contains("redacted") && !body.contains("r2 here"),
            "{path}: {body}"
        );
    }
    let request =
        GetInvocationRequest { name: name("rule"), with_report: true, ..Default::default() };
    let report = builds.queries().get_invocation(request).await.unwrap().into_inner();
    let request = ReadKeptFileRequest { name: name("rule"), hash: digest(log.as_bytes()).hash };
    let kept = builds.queries().read_kept_file(request).await.unwrap().into_inner();
    let plain = builds.get("rule").await.unwrap();
    for text in [
        format!("{report:?}"),
        format!("{plain:?}"),
        format!("{kept:?}"),
        builds.console("rule").await,
    ] {
        assert!(text.contains("redacted") && !text.contains("hunter2"), "{text}");
    }
    let (_, body) = page(&pages, "/build/rule/console?search=here&offset=6").await;
    assert!(body.contains("No line matches"), "{body}");
}

#[tokio::test]
async fn the_console_of_a_successful_build_loses_the_values_of_the_actions_that_printed() {
    ringforge_tests::require_root!();
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let settings = [("METRICS__LISTEN", &*pages), ("EXECUTION__ENABLED", "true")];
    let (node, builds) = start_cache(directory.path(), &settings);
    let client = node.client().await;
    for (mnemonic, option) in [("Genrule", "--jobs=2"), ("TestRunner", "--test_output=all")] {
        let job = Job::shell(&format!("echo {mnemonic} got $DB_PASSWORD"));
        let job = job.variable("DB_PASSWORD", "hunter2");
        for kind in ["remote", "hit", "next-hit", "local"] {
            let id = format!("{mnemonic}-{kind}");
            let from = build_metadata(&id, "//:a", mnemonic);
            match kind {
                "remote" => drop(client.run_again(&job, &from).await),
                "hit" | "next-hit" => drop(client.get_result(&job.digest(), &from).await.unwrap()),
                _ => {
                    let stdout_digest = client.put(["got hunter2\n".into()]).await.pop();
                    let result = ActionResult { stdout_digest, ..Default::default() };
                    client.put_result(&job.digest(), result, &from).await;
                }
            }
            let mut events = events(0, &[option.to_owned()], "got hunter2\n");
            let exit_code = bep::build_finished::ExitCode { name: "SUCCESS".into(), code: 0 };
            let finished = bep::BuildFinished { exit_code: Some(exit_code), ..Default::default() };
            let finished = bep::BuildEvent { id: None, payload: Some(Payload::Finished(finished)) };
            events.insert(events.len() - 1, Event::BazelEvent(any(&finished)));
            let stream = build(&id);
            let requests = (1..).zip(events).map(|(at, event)| stream.request(at, event));
            builds.send(requests).await.unwrap();
            let download = page(&pages, &format!("/build/{id}/console.log")).await.1;
            for text in [builds.console(&id).await, download] {
                assert!(text.contains("redacted") && !text.contains("hunter2"), "{id}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn the_log_of_a_test_that_bazel_has_cached_loses_the_values_of_its_earlier_run() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let (node, builds) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let (client, log) = (node.client().await, "got hunter2\n");
    let job = Job::new(&["test"]).variable("DB_PASSWORD", "hunter2");
    client.put(job.blobs()).await;
    let stdout_digest = client.put([log.into()]).await.pop();
    let result = ActionResult { stdout_digest, ..Default::default() };
    client.put_result(&job.digest(), result, &build_metadata("ran", "//:test", "TestRunner")).await;
    for id in ["ran", "between"] {
        builds.send(build(id).requests()).await.unwrap();
    }
    // Now only the store has the record.
    drop((builds, client));
    node.stop();
    let (_node, builds) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let id = ids::Id::TestSummary(ids::TestSummaryId { label: "//:test".to_owned() });
    let overall_status = bep::TestStatus::Passed.into();
    let payload = Payload::TestSummary(bep::TestSummary {
        overall_status,
        total_num_cached: 1,
        ..Default::default()
    });
    let id = Some(bep::BuildEventId { id: Some(id) });
    let summary = Event::BazelEvent(any(&bep::BuildEvent { id, payload: Some(payload) }));
    let (stream, mut events) = (build("cached"), events(0, &["--test_output=all".to_owned()], log));
    let end = events.len() - 1;
    events.splice(end..end, [passed_test(log), summary]);
    builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
    for path in ["/console.log", "/target?label=//:test"] {
        let (_, body) = page(&pages, &format!("/build/cached{path}")).await;
        assert!(body.contains("redacted") && !body.contains("hunter2"), "{path}: {body}");
    }
}

#[tokio::test]
async fn a_log_is_withheld_once_the_command_with_its_secrets_is_gone() {
    ringforge_tests::require_root!();
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let pages = free_address();
    let settings = [("METRICS__LISTEN", &*pages), ("EXECUTION__ENABLED", "true")];
    start_cache(new.path(), &settings).0.stop();
    let (node, builds) = start_cache(old.path(), &settings);
    let cases = [("DB_PASSWORD", "withheld"), ("COLOR", "got hunter2")];
    for (name, _) in cases {
        let job = Job::shell("false").variable(name, "hunter2");
        node.client().await.run_again(&job, &build_metadata(name, "//:test", "TestRunner")).await;
        let (stream, events) = (build(name), events(0, &[], "got hunter2\n"));
        builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
    }
    drop(builds);
    node.stop();
    move_builds(old.path(), new.path());
    let _node = start_cache(new.path(), &settings);
    for (name, expected) in cases {
        let path = format!("/build/{name}/console.log");
        ringforge_tests::eventually(&path, async || page(&pages, &path).await.0 == 200).await;
        let (_, body) = page(&pages, &path).await;
        assert!(body.contains(expected), "{name}: {body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_withheld_while_a_node_is_down_that_may_know_its_secrets() {
    ringforge_tests::require_root!();
    let mut cluster = ringforge_tests::cluster::Cluster::start(3, &[]);
    cluster.wait_until_copied().await;
    let metadata = build_metadata("split", "//:test", "TestRunner");
    cluster.client(1).run_again(&Job::shell("true"), &metadata).await;
    let (stream, events) = (build("split"), events(0, &[], "got hunter2\n"));
    let requests = (1..).zip(events).map(|(at, event)| stream.request(at, event));
    super::Builds::of(cluster.node(1)).send(requests).await.unwrap();
    let job = Job::shell("false").variable("DB_PASSWORD", "hunter2");
    cluster.client(3).run_again(&job, &metadata).await;
    cluster.kill(3);
    let (_, body) = page(&cluster.metrics_address(1), "/build/split/console.log").await;
    assert!(body.contains("withheld") && !body.contains("hunter2"), "{body}");
}

#[tokio::test]
async fn all_that_a_hit_has_printed_is_masked_if_its_command_is_gone() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let (node, builds) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let (client, log) = (node.client().await, "ERROR: /a/BUILD:1:1: b\ngot hunter2");
    let job = Job::new(&["test"]).variable("DB_PASSWORD", "hunter2");
    let stdout_digest = client.put([log.into()]).await.pop();
    let result = ActionResult { stdout_digest, ..Default::default() };
    client.put_result(&job.digest(), result, &build_metadata("old", "//:test", "TestRunner")).await;
    client
        .get_result(&job.digest(), &build_metadata("hit", "//:test", "TestRunner"))
        .await
        .unwrap();
    let options = ["--test_output=all".to_owned()];
    let (stream, mut events) = (build("hit"), events(0, &options, &format!("{log}\rgot more\n")));
    // Only the console has the text, as after a success.
    events.drain(4..6);
    events.insert(events.len() - 1, passed_test(log));
    builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
    let mut paths = vec![
        ("/console.log".to_owned(), "got more"),
        ("/console?search=got".to_owned(), "got more"),
    ];
    paths.extend((0..35).map(|offset| (format!("/console?offset={offset}"), "got more")));
    let file = format!("/file/{}/{}?name=test.log&", digest(log.as_bytes()).hash, log.len());
    paths.extend(["/target?", &file].map(|path| (format!("{path}label=//:test"), "withheld")));
    for (path, expected) in paths {
        let (_, body) = page(&pages, &format!("/build/hit{path}")).await;
        assert!(body.contains(expected) && !body.contains("ter2"), "{path}: {body}");
    }
}

#[tokio::test]
async fn a_console_outlasts_the_cas_unless_it_quotes_an_action_with_an_undeclared_credential() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let pages = free_address();
    let settings = [("METRICS__LISTEN", &*pages)];
    start_cache(new.path(), &settings).0.stop();
    let (node, builds) = start_cache(old.path(), &settings);
    let client = node.client().await;
    let cases = [
        ("DB_PASSWORD", "--jobs=2", "withheld"),
        ("NPM_TOKEN", "--action_env=NPM_TOKEN=hunter2", "got <redacted>"),
        ("COLOR", "--jobs=2", "got hunter2"),
    ];
    for (name, option, _) in cases {
        let (stream, events) = (build(name), events(0, &[option.to_owned()], "got hunter2\n"));
        builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
        let job = Job::new(&["make"]).variable(name, "hunter2");
        client.put(job.blobs()).await;
        let stdout_digest = client.put(["got hunter2\n".into()]).await.pop();
        // With a run time, the page of executions lists it.
        let time = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let execution_metadata = Some(ExecutedActionMetadata {
            execution_start_timestamp: time(1),
            execution_completed_timestamp: time(2),
            ..Default::default()
        });
        let result = ActionResult { stdout_digest, execution_metadata, ..Default::default() };
        client.put_result(&job.digest(), result, &build_metadata(name, "//:a", "Genrule")).await;
    }
    for name in ["NPM_TOKEN", "COLOR"] {
        let path = format!("/build/{name}/executions?format=json");
        let is_marked =
            async || page(&pages, &path).await.1.replace(' ', "").contains("harmless\":true");
        ringforge_tests::eventually(&path, is_marked).await;
    }
    drop((builds, client));
    node.stop();
    move_builds(old.path(), new.path());
    let _node = start_cache(new.path(), &settings);
    for (name, _, expected) in cases {
        let path = format!("/build/{name}/console.log");
        ringforge_tests::eventually(&path, async || page(&pages, &path).await.0 == 200).await;
        assert_contains(&page(&pages, &path).await.1, &[expected]);
    }
}

#[tokio::test]
async fn the_log_of_a_cached_test_is_withheld_if_no_build_has_its_command() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let (node, builds) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let log = "got hunter2\n";
    node.client().await.put([log.into()]).await;
    for (id, total_num_cached) in [("ran", 0), ("cached", 1)] {
        let label = ids::Id::TestSummary(ids::TestSummaryId { label: "//:test".to_owned() });
        let overall_status = bep::TestStatus::Passed.into();
        let summary = bep::TestSummary { overall_status, total_num_cached, ..Default::default() };
        let summary = Event::BazelEvent(any(&bep::BuildEvent {
            id: Some(bep::BuildEventId { id: Some(label) }),
            payload: Some(Payload::TestSummary(summary)),
        }));
        let (stream, mut events) = (build(id), events(0, &[], "text"));
        let end = events.len() - 1;
        events.splice(end..end, [passed_test(log), summary]);
        builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
        let (_, body) = page(&pages, &format!("/build/{id}/target?label=//:test")).await;
        let seen = [body.contains("withheld"), !body.contains("hunter2")];
        assert_eq!(seen, [id == "cached"; 2], "{id}: {body}");
    }
}
