//! Persistent workers keep state between actions, so each serves one caller. If that caller may not
//! store results, no other gets those of its workers.

use crate::auth::{
    Fixture, bearer,
    caller::Caller,
    cluster::{EXECUTE, execute, put},
    token,
};
use prost::Message;
use proto::{
    any,
    longrunning::Operation,
    node::ActionUsage,
    reapi::{ExecuteResponse, execution_stage::Value as Stage},
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    build_tools::run_to_exit,
    client::operation_metadata,
    cluster::Cluster,
    require_root, status_and_output,
};
use std::process::Command;

fn worker_job(text: &str) -> Job {
    let tool = include_str!("../../support/persistent_worker.py");
    let inputs = InputTree::new().executable("tool", tool).file("args", format!("say {text}\n"));
    Job::new(&["./tool", "@args"]).inputs(inputs).platform(&[("persistentWorkerKey", "key")])
}

/// How many actions the persistent worker had executed before; `None` for an action without one.
fn actions_before(response: &ExecuteResponse) -> Option<u64> {
    let metadata = response.result.as_ref().unwrap().execution_metadata.as_ref().unwrap();
    let usage: ActionUsage = metadata.auxiliary_metadata.iter().find_map(any::of_any).unwrap();
    usage.worker.map(|worker| worker.actions_before)
}

/// A node and a farm, in which `ci` and `ops` may store results, and `alice` and `bob` may not.
pub(super) fn start_team(fixture: &Fixture) -> (Node, Cluster) {
    let grants = "ci * read+write_cas+write_ac+execute, \
                  ops * read+write_cas+write_ac+execute+admin, \
                  alice * read+write_cas+execute, bob * read+write_cas+execute, \
                  anonymous * read+write_cas+execute";
    let settings = [
        ("AUTH__TOKENS", &*fixture.write_tokens(&["ci", "ops", "alice", "bob"])),
        ("AUTH__GRANTS", grants),
        ("EXECUTION__SLOTS", "4"),
    ];
    let farm = Cluster::start_each(2, |i| {
        let role = ("CLUSTER__ROLE", if i == 1 { "storage" } else { "executor" });
        let cluster =
            [role, ("CLUSTER__SECRET", "a secret that nodes share"), ("CLUSTER__POOLS", "default")];
        let all = settings.iter().chain(&cluster);
        all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    });
    (Node::temporary(&[&settings[..], &[("METRICS__LISTEN", "127.0.0.1:0")]].concat()), farm)
}

pub(super) async fn execute_as(node: &Node, name: &str, job: &Job) -> ExecuteResponse {
    let token = (name != "anonymous").then(|| bearer(name));
    execute(&Caller::connect(&node.address(), token.as_deref()).await, job).await
}

fn counted_hits(node: &Node) -> f64 {
    node.metrics()
        .value(r#"ringforge_lookups_total{instance="",asked="result",found="true"}"#)
        .unwrap_or(0.0)
}

/// Runs a command as `ops`, and returns its output.
pub(super) fn administer(fixture: &Fixture, node: &Node, command: &str, argument: &str) -> String {
    let token_file = fixture.write_file("ops", &token("ops"));
    let arguments = [command, argument, "--token-file", &token_file, "--node", &node.address()];
    let (_, output, errors) =
        status_and_output(&run_to_exit(Command::new(binary()).args(arguments)));
    output + &errors
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_persistent_worker_serves_one_caller() {
    require_root!();
    let fixture = Fixture::new();
    let (node, farm) = start_team(&fixture);
    for node in [&node, farm.node(1)] {
        for round in 0..2 {
            for name in ["ci", "ops", "alice", "bob", "anonymous"] {
                let response =
                    execute_as(node, name, &worker_job(&format!("{name} {round}"))).await;
                let expected = (name != "anonymous").then_some(round);
                assert_eq!(actions_before(&response), expected, "{name} at {}", node.address());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_result_from_the_worker_of_a_developer_is_cached_for_no_other_caller() {
    require_root!();
    let fixture = Fixture::new();
    let (node, farm) = start_team(&fixture);
    for node in [&node, farm.node(1)] {
        let job = worker_job("shared");
        let action = format!("{}/{}", job.digest().hash, job.digest().size_bytes);
        for (step, (name, is_hit)) in [
            ("alice", false),
            ("alice", true),
            ("bob", false),
            ("bob", true),
            ("delete", false),
            ("bob", false),
            ("recall", false),
            ("bob", false),
            ("ci", false),
            ("alice", true),
        ]
        .into_iter()
        .enumerate()
        {
            let output = match name {
                "delete" => administer(&fixture, node, name, &action),
                "recall" => administer(&fixture, node, name, "--caller=token:bob"),
                _ => {
                    let hits_before = counted_hits(node);
                    let response = execute_as(node, name, &job).await;
                    assert_eq!(response.cached_result, is_hit, "step {step}");
                    assert_eq!(counted_hits(node) > hits_before, is_hit, "step {step}");
                    continue;
                }
            };
            assert!(output.contains('1') && !output.contains("private"), "{output}");
        }
        // It ran in its own sandbox after the worker had failed.
        let job = worker_job("x\nfail-here");
        assert_eq!(actions_before(&execute_as(node, "alice", &job).await), None);
        assert!(execute_as(node, "ci", &job).await.cached_result);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_other_caller_joins_a_run_in_the_worker_of_a_developer() {
    require_root!();
    let fixture = Fixture::new();
    let (node, farm) = start_team(&fixture);
    for node in [&node, farm.node(1)] {
        // These never end, so each caller either joins the run or starts another.
        let job = worker_job("x\nhang");
        let mut streams = Vec::new();
        for name in ["alice", "ci", "bob", "alice"] {
            let caller = Caller::connect(&node.address(), Some(&bearer(name))).await;
            put(&caller, job.blobs()).await;
            let mut stream =
                caller.open_stream(EXECUTE, job.request().encode_to_vec().into()).await.unwrap();
            let start = loop {
                let operation = Operation::decode(stream.message().await.unwrap().unwrap());
                let metadata = operation_metadata(&operation.unwrap());
                if metadata.stage == Stage::Executing as i32 {
                    break metadata.partial_execution_metadata.unwrap().worker_start_timestamp;
                }
            };
            streams.push((start.unwrap(), stream, caller));
        }
        let starts: Vec<_> = streams.iter().map(|(start, ..)| *start).collect();
        assert!(starts[0] != starts[1] && starts[0] != starts[2] && starts[1] != starts[2]);
        assert_eq!(starts[0], starts[3]);
    }
}

#[tokio::test]
async fn an_action_with_a_secret_uses_no_persistent_worker() {
    require_root!();
    let fixture = Fixture::new();
    fixture.write_file("KEY", "a value of the secret");
    let node = Node::temporary(&[
        ("EXECUTION__SECRETS", fixture.path("").to_str().unwrap()),
        ("EXECUTION__PERSISTENT_WORKERS_MAX", "4"),
    ]);
    let caller = Caller::connect(&node.address(), None).await;
    for (secrets, expected) in [("", Some(0)), ("KEY", None), ("", Some(1))] {
        let properties = [("env-secrets", secrets), ("persistentWorkerKey", "key")];
        let job = worker_job(&format!("{expected:?}")).platform(&properties);
        assert_eq!(actions_before(&execute(&caller, &job).await), expected, "{secrets}");
    }
}
