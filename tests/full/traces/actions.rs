//! The stages of an action: as spans, and in the file that `ringforge trace` writes.

use crate::traces::collector::{Collector, ReceivedSpan, TraceContext, TracedNode};
use prost::Message;
use proto::reapi::{RequestMetadata, execution_stage::Value as Stage};
use ringforge_tests::{
    action::{InputTree, Job},
    binary,
    client::ExecutionStream,
    cluster::{Cluster, wait_for_workers},
    require_root,
};
use serde_json::Value;
use std::process::Command;
use tonic::metadata::MetadataValue;

const EXECUTE: &str = "build.bazel.remote.execution.v2.Execution/Execute";
/// The error for an address at which nothing listens.
const REFUSED: &str = "127.0.0.1:1: transport error: tcp connect error: Connection refused";
const STAGES: [&str; 4] = ["queue", "stage", "run", "collect"];

/// Executes a job in the trace of `context`.
async fn execute(traced: &TracedNode, job: &Job, context: &TraceContext) {
    traced.client.put(job.blobs()).await;
    let mut request = context.request(job.request(), true);
    let metadata = RequestMetadata {
        target_id: "//a:b".to_owned(),
        action_mnemonic: "Genrule".to_owned(),
        ..Default::default()
    };
    request.metadata_mut().insert_bin(
        "build.bazel.remote.execution.v2.requestmetadata-bin",
        MetadataValue::from_bytes(&metadata.encode_to_vec()),
    );
    let stream = traced.client.execution.clone().execute(request).await.unwrap().into_inner();
    let response = ExecutionStream::new(stream).await.unwrap().finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0, "{}", response.message);
}

/// Exit status, stdout and stderr of `ringforge trace`.
fn run_trace(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(binary()).arg("trace").args(arguments).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_is_a_child_of_its_execute_call_and_has_a_span_for_each_stage() {
    require_root!();
    let collector = Collector::start().await;
    let traced = TracedNode::start(&collector.url(), "0", &[]).await;
    let context = TraceContext::new(50);
    // In a directory: the call itself looks up the files of the root.
    let inputs = InputTree::new().directory("below", InputTree::new().file("in", "some input"));
    let job = Job::shell("sleep 0.05; cat below/in > out").inputs(inputs).outputs(&["out"]);
    execute(&traced, &job, &context).await;

    let call = collector.wait_for_span("the call", |span| span.name == EXECUTE);
    assert_eq!((&call.trace_id, &call.parent_span_id), (&context.trace_id, &context.span_id));
    let action = collector.wait_for_child(&call, "action");
    let digest = job.digest();
    let name = format!("{}/{}", digest.hash, digest.size_bytes);
    for (key, text) in [
        ("ringforge.action", name.as_str()),
        ("ringforge.end", "success"),
        ("ringforge.exit_code", "0"),
        ("reapi.target_id", "//a:b"),
        ("reapi.action_mnemonic", "Genrule"),
    ] {
        assert_eq!(action.attributes[key], text);
    }
    let stages: Vec<ReceivedSpan> = STAGES
        .iter()
        .map(|name| collector.wait_for_child(&action, &format!("action.{name}")))
        .collect();
    for pair in stages.windows(2) {
        assert!(pair[0].end_nanos <= pair[1].start_nanos, "{pair:?}");
    }
    assert!(action.start_nanos <= stages[0].start_nanos && stages[3].end_nanos <= action.end_nanos);
    assert!(
        stages[2].end_nanos - stages[2].start_nanos >= 50_000_000,
        "the stage `run` has the 50 ms that the action slept"
    );
    // Calls to shards are children of the stage that needs them.
    for stage in [&stages[1], &stages[3]] {
        collector.wait_for_span("a call to a shard", |span| {
            span.parent_span_id == stage.span_id && span.name.starts_with("shard.")
        });
    }
    check_file(&traced, &name, stages[2].end_nanos - stages[2].start_nanos);
}

/// Asserts that `ringforge trace` writes the same stages, and that the action ran for `run_nanos`.
fn check_file(traced: &TracedNode, name: &str, run_nanos: u64) {
    let address = traced.node.address();
    let (status, stdout, stderr) = run_trace(&[name, "--node", &address]);
    assert_eq!((status, stderr.as_str()), (Some(0), ""), "{stdout}");
    let trace: Value = serde_json::from_str(&stdout).unwrap();
    let events = trace["traceEvents"].as_array().unwrap();
    let event_times = |name: &str| {
        let event =
            events.iter().find(|event| event["ph"] == "X" && event["name"] == name).unwrap();
        let from = event["ts"].as_u64().unwrap();
        (from, from + event["dur"].as_u64().unwrap())
    };
    let action = event_times("action");
    let stages = STAGES.map(event_times);
    assert!(stages.windows(2).all(|pair| pair[0].1 <= pair[1].0));
    assert!(action.0 <= stages[0].0 && stages[3].1 <= action.1);
    assert!(
        (stages[2].1 - stages[2].0).abs_diff(run_nanos / 1000) <= 1,
        "the file and the span have the same duration"
    );
    let args = &events
        .iter()
        .find(|event| event["name"] == "action" && event["ph"] == "X")
        .unwrap()["args"];
    let sum: u64 = stages.iter().map(|(from, to)| to - from).sum();
    assert_eq!(args["in_stages_us"], sum);
    assert_eq!(args["between_stages_us"], action.1 - action.0 - sum);
    assert_eq!((&args["action"], &args["exit_code"]), (&Value::from(name), &Value::from("0")));

    let file = traced.parent.path().join("trace.json");
    let hash = name.split('/').next().unwrap();
    let path = file.to_str().unwrap();
    let (status, stdout, stderr) = run_trace(&[hash, "--node", &address, "--output", path]);
    assert_eq!((status, stdout.as_str(), stderr.as_str()), (Some(0), "", ""));
    let written: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(written["traceEvents"], trace["traceEvents"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_says_why_it_has_no_trace() {
    let traced = TracedNode::start("", "1", &[("EXECUTION__ENABLED", "false")]).await;
    let address = traced.node.address();
    let name = format!("{}/142", "a".repeat(64));
    for (arguments, expected, message) in [
        (vec![name.as_str(), "--node", &address], 3, "has no record of action"),
        (vec![&name[..64], "--node", &address], 3, "give HASH/SIZE"),
        (vec!["//a:b", "--node", &address], 1, "is not an action digest"),
        (vec![&name, "--node", "127.0.0.1:1"], 1, REFUSED),
        (vec![], 2, "required"),
    ] {
        let (status, stdout, stderr) = run_trace(&arguments);
        assert_eq!((status, stdout.as_str()), (Some(expected), ""), "{stderr}");
        assert!(stderr.contains(message), "{arguments:?}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_forwarded_to_a_peer_is_one_trace_through_both_nodes() {
    require_root!();
    let collector = Collector::start().await;
    let url = collector.url();
    let settings = [("TRACES__ENDPOINT", url.as_str()), ("TRACES__SAMPLE", "0")];
    let cluster = Cluster::start(2, &settings);
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    // Three times as many as one node has slots.
    let slots = std::thread::available_parallelism().unwrap().get();
    let mut streams = Vec::new();
    for number in 0..slots * 3 {
        let job = Job::shell("sleep 0.5").do_not_cache();
        client.put(job.blobs()).await;
        let request = TraceContext::new(100 + number as u32).request(job.request(), true);
        let stream = client.execution.clone().execute(request).await.unwrap().into_inner();
        streams.push(ExecutionStream::new(stream).await.unwrap());
    }
    for mut watched in streams {
        watched.wait_for_stage(Stage::Completed).await;
    }
    let forwarded = collector.wait_for_span("an action that a peer executed", |span| {
        span.name == "action" && span.attributes.contains_key("ringforge.peer")
    });
    let peer_call = collector.wait_for_span("the call at the peer", |span| {
        span.parent_span_id == forwarded.span_id && span.name == EXECUTE
    });
    assert_eq!(
        (&peer_call.trace_id, &peer_call.node_id),
        (&forwarded.trace_id, &forwarded.attributes["ringforge.peer"])
    );
    let action = collector.wait_for_child(&peer_call, "action");
    collector.wait_for_child(&action, "action.run");
    let has_stage_here = |span: &&ReceivedSpan| {
        span.parent_span_id == forwarded.span_id && span.name.starts_with("action.")
    };
    assert_eq!(
        collector.spans().iter().filter(has_stage_here).count(),
        0,
        "the stages of a forwarded action are spans of the peer only"
    );
}
