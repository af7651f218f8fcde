//! Tests of persistent workers: they give the same results as actions without them, and an action
//! succeeds also if its worker fails.

use crate::executor::usage::usage_of;
use proto::{
    longrunning::CancelOperationRequest,
    reapi::{ExecuteResponse, NodeProperties, NodeProperty, execution_stage::Value as Stage},
};
use ringforge_tests::{
    TIME_LIMIT,
    action::{InputTree, Job},
    client::digest,
    connected_node::{ConnectedNode, own_node},
    eventually, require_root,
};
use tonic::Code;

const TOOL: &str = include_str!("../../support/persistent_worker.py");

/// The tool, marked as a tool input as Bazel does, and a file with its arguments.
fn inputs(tool: &str, lines: &[&str]) -> InputTree {
    let mut inputs = InputTree::new().executable("tool", tool.to_owned());
    let mark = NodeProperty { name: "bazel_tool_input".to_owned(), value: String::new() };
    let marked = NodeProperties { properties: vec![mark], ..Default::default() };
    inputs.directory.files[0].node_properties = Some(marked);
    inputs.file("args", lines.join("\n") + "\n")
}

/// An action of the tool that a worker with the key `key` can run.
pub(crate) fn worker_job(lines: &[&str]) -> Job {
    with_worker_key(Job::new(&["./tool", "@args"]).inputs(inputs(TOOL, lines)), &[])
}

/// Adds the key of the worker, and further platform properties.
fn with_worker_key(job: Job, properties: &[(&str, &str)]) -> Job {
    job.platform(&[&[("persistentWorkerKey", "key")], properties].concat())
}

async fn node(workers: &str) -> ConnectedNode {
    own_node(&[("EXECUTION__SLOTS", "4"), ("EXECUTION__PERSISTENT_WORKERS_MAX", workers)]).await
}

/// How many actions the worker had run before, or `None` if the action ran without one.
fn actions_before(response: &ExecuteResponse) -> Option<u64> {
    assert_eq!(response.status.clone().unwrap_or_default().code, 0, "{response:?}");
    usage_of(response).worker.map(|worker| worker.actions_before)
}

/// The text on stderr, and the exit code.
async fn stderr_and_code(node: &ConnectedNode, response: &ExecuteResponse) -> (String, i32) {
    let result = response.result.as_ref().unwrap();
    let text = match &result.stderr_digest {
        Some(digest) => node.read(digest).await.unwrap(),
        None => Default::default(),
    };
    (String::from_utf8(text.into()).unwrap(), result.exit_code)
}

/// Runs a job that has to succeed, and returns how many actions its worker had run before.
async fn run_successfully(node: &ConnectedNode, job: &Job) -> Option<u64> {
    let response = node.run(job).await;
    assert_eq!(response.result.as_ref().unwrap().exit_code, 0, "{response:?}");
    actions_before(&response)
}

#[tokio::test]
async fn each_path_of_the_input_root_has_its_own_worker() {
    require_root!();
    let node = node("2").await;
    for (path, expected) in [("/exec", 0), ("/rf-exec-7q2k", 0), ("/exec", 1)] {
        let job =
            Job::new(&["./tool", "@args"]).inputs(inputs(TOOL, &[&format!("copy {path}/args o")]));
        let job = with_worker_key(job.outputs(&["o"]), &[("input-root", path)]);
        assert_eq!(run_successfully(&node, &job).await, Some(expected), "{path}");
    }
}

#[tokio::test]
async fn a_worker_gives_the_same_results_as_separate_processes() {
    require_root!();
    let (node, without_worker) = (node("1").await, node("0").await);
    let a = ["copy in/a o", "write new/deep/er x", "say first", "list"];
    let b = ["copy in/b o", "write left-behind x", "say second", "list"];
    for protocol in ["proto", "json"] {
        for (at, lines) in [&a, &b, &a].into_iter().enumerate() {
            let tree = match at {
                1 => InputTree::new().file("b", "of b"),
                _ => InputTree::new().file("a", "of a").symlink("link", "a"),
            };
            let command: &[&str] = match protocol {
                "json" => &["./tool", "--json", "@args"],
                _ => &["./tool", "@args"],
            };
            let job = Job::new(command).inputs(inputs(TOOL, lines).directory("in", tree));
            let job = job.outputs(&["o", "new/deep", "absent/o"]);
            let job = with_worker_key(job, &[("persistentWorkerProtocol", protocol)]);
            let (response, expected) = (node.run(&job).await, without_worker.run(&job).await);
            assert_eq!(actions_before(&response), Some(at as u64), "{protocol}");
            assert_eq!(actions_before(&expected), None);
            assert_eq!(
                stderr_and_code(&node, &response).await,
                stderr_and_code(&without_worker, &expected).await
            );
            let (found, expected) = (response.result.unwrap(), expected.result.unwrap());
            assert_eq!(found.output_files, expected.output_files);
            assert_eq!(found.output_directories, expected.output_directories);
            assert!(node.execute(job.request()).await.unwrap().cached_result);
        }
    }
}

#[tokio::test]
async fn a_worker_gets_the_digests_of_all_inputs() {
    require_root!();
    let node = node("1").await;
    let job = worker_job(&["inputs"]);
    let tree = InputTree::new().file("a b", "x").file("empty", "");
    let job = Job { inputs: job.inputs.clone().directory("d", tree), ..job };
    let (text, _) = stderr_and_code(&node, &node.run(&job).await).await;
    let hash = |text: &str| digest(text.as_bytes()).hash;
    let files = [("args", "inputs\n"), ("d/a b", "x"), ("d/empty", ""), ("tool", TOOL)];
    let expected = files.map(|(path, text)| format!("{path} {}", hash(text)));
    assert_eq!(text, expected.join("\n"));
}

#[tokio::test]
async fn an_action_that_a_worker_fails_runs_without_it_and_the_worker_is_replaced() {
    require_root!();
    let node = node("1").await;
    let check = async |line: &str| {
        assert!(run_successfully(&node, &worker_job(&["say before"])).await.is_some(), "{line}");
        let job = worker_job(&[line, "say alone", "write o x"]).outputs(&["o"]);
        let response = node.run(&job).await;
        assert_eq!(actions_before(&response), None, "{line}");
        assert_eq!(stderr_and_code(&node, &response).await, ("alone".to_owned(), 0), "{line}");
        assert_eq!(response.result.unwrap().output_files.len(), 1, "{line}");
        assert_eq!(run_successfully(&node, &worker_job(&["say after"])).await, Some(0), "{line}");
    };
    for line in ["fail-here", "end", "babble", "stray"] {
        check(line).await;
    }
    assert!(node.process.log().contains("the worker exits now"));
}

#[tokio::test]
async fn a_worker_never_sees_two_contents_with_one_size_and_second() {
    require_root!();
    let node = node("1").await;
    let mut times = Vec::new();
    for content in ["1", "2", "1", "3"] {
        let inputs = inputs(TOOL, &["time source"]).file("source", content);
        let job = Job::new(&["./tool", "@args"]).inputs(inputs).do_not_cache();
        times.push(stderr_and_code(&node, &node.run(&with_worker_key(job, &[])).await).await.0);
    }
    assert_eq!(times, ["946684800", "946684801", "946684802", "946684803"]);
}

#[tokio::test]
async fn an_idle_worker_gives_way_to_an_action_that_needs_its_memory() {
    require_root!();
    let node =
        own_node(&[("EXECUTION__MEMORY_BYTES_MAX", "400MiB"), ("METRICS__LISTEN", "127.0.0.1:0")])
            .await;
    let hold = "python3 -c 'import os, time; m = b\"x\" * (300 << 20); time.sleep(1000)'";
    assert_eq!(run_successfully(&node, &worker_job(&["keep 100"])).await, Some(0));
    for (reserved, expected) in [("50MiB", 1), ("300MiB", 0)] {
        node.expect_success(&Job::shell("true").platform(&[("reserved-memory", reserved)])).await;
        let job =
            worker_job(&["keep 100", &format!("say {reserved}")][usize::from(expected > 0)..]);
        assert_eq!(run_successfully(&node, &job).await, Some(expected), "{reserved}");
    }
    // This one has declared nothing.
    let job = Job::shell(hold);
    node.put(job.blobs()).await;
    let _running = node.start(job.request()).await.unwrap();
    node.process.wait_for_metric("ringforge_persistent_workers", 0.0);
}

#[tokio::test]
async fn a_timeout_in_a_worker_is_final() {
    require_root!();
    let node = node("1").await;
    let time = TIME_LIMIT;
    assert!(run_successfully(&node, &worker_job(&["say before"])).await.is_some());
    // Without a worker this action would succeed.
    let job = worker_job(&["write o x", "hang"]).outputs(&["o"]).timeout(time);
    let response = node.run(&job).await;
    let status = response.status.clone().unwrap_or_default();
    assert_eq!(Code::from(status.code), Code::DeadlineExceeded, "{response:?}");
    let expected = ("the worker hangs now\n".to_owned(), 137);
    assert_eq!(stderr_and_code(&node, &response).await, expected);
    assert_eq!(response.result.unwrap().output_files.len(), 1);
    assert_eq!(run_successfully(&node, &worker_job(&["say after"])).await, Some(0));
}

#[tokio::test]
async fn a_tool_that_fails_as_a_worker_is_not_started_for_each_action() {
    require_root!();
    let node = node("1").await;
    let count = |text: &str| node.process.log().matches(text).count();
    let job = |flags: &[&str], line: &str| {
        let command = [&["./tool"], flags, &["@args"]].concat();
        with_worker_key(Job::new(&command).inputs(inputs(TOOL, &[line])), &[])
    };
    // The actions do not say that the first two speak JSON. One exits, the other reads on.
    for (at, flags) in [&["--json"][..], &["--json", "--lenient"]].into_iter().enumerate() {
        for _ in 0..5 {
            assert_eq!(run_successfully(&node, &job(flags, "say x")).await, None, "{flags:?}");
        }
        assert_eq!(count("a persistent worker failed"), 2 * (at + 1), "{flags:?}");
    }
    assert_eq!((count("it looks like JSON"), count("does not work as a persistent")), (2, 2));
    for _ in 0..2 {
        assert_eq!(run_successfully(&node, &job(&["-x"], "fail-here")).await, None);
    }
    assert_eq!(run_successfully(&node, &job(&["-x"], "say x")).await, None);
    assert_eq!(run_successfully(&node, &job(&["--deaf"], "say x")).await, None);
    assert_eq!(count("without responding to its first request"), 1);
    let json = with_worker_key(job(&["--json"], "say x"), &[("persistentWorkerProtocol", "json")]);
    assert_eq!(run_successfully(&node, &json).await, Some(0));
}

#[tokio::test]
async fn a_worker_stays_if_the_action_fails_without_it_too() {
    require_root!();
    let node = node("1").await;
    assert_eq!(run_successfully(&node, &worker_job(&["say before"])).await, Some(0));
    let response = node.run(&worker_job(&["fail"])).await;
    assert_eq!(actions_before(&response), None);
    assert_eq!(stderr_and_code(&node, &response).await, ("it fails".to_owned(), 1));
    assert_eq!(run_successfully(&node, &worker_job(&["say after"])).await, Some(1));
}

#[tokio::test]
async fn a_worker_that_leaks_memory_is_replaced_and_no_action_fails() {
    require_root!();
    let settings = [("EXECUTION__PERSISTENT_WORKERS_MAX", "1"), ("SANDBOX__CGROUPS", "required")];
    let node = own_node(&settings).await;
    let mut without_worker = 0;
    for _ in 0..8 {
        let job = with_worker_key(worker_job(&["keep 60"]), &[("memory", "256MiB")]);
        let response = node.run(&job).await;
        assert_eq!(response.result.as_ref().unwrap().exit_code, 0, "{response:?}");
        assert_eq!(usage_of(&response).bounds.unwrap().memory_bytes, 256 << 20);
        without_worker += u32::from(actions_before(&response).is_none());
    }
    assert!((1..=3).contains(&without_worker), "{without_worker}");
}

#[tokio::test]
async fn a_worker_has_the_declared_cpus_and_does_not_hide_a_killed_child() {
    require_root!();
    let node = node("1").await;
    let size = [("memory", "96MiB"), ("resources:cpu", "1")];
    let response = node.run(&with_worker_key(worker_job(&["cpus"]), &size)).await;
    assert_eq!(actions_before(&response), Some(0));
    assert_eq!(stderr_and_code(&node, &response).await, ("1".to_owned(), 0));
    let response = node.run(&with_worker_key(worker_job(&["child 256"]), &size)).await;
    assert_eq!(response.result.as_ref().unwrap().exit_code, 137, "{response:?}");
    assert!(response.message.contains("at its limit of 96MiB"), "{response:?}");
}

#[tokio::test]
async fn cancelling_an_action_kills_its_worker_unless_it_supports_cancellation() {
    require_root!();
    let node = node("1").await;
    for (supported, after) in [("1", Some(1)), ("0", Some(0))] {
        let with_worker_key =
            |job| with_worker_key(job, &[("supports-worker-cancellation", supported)]);
        assert_eq!(
            run_successfully(&node, &with_worker_key(worker_job(&["say before"]))).await,
            Some(0)
        );
        let job = with_worker_key(worker_job(&["hang"]));
        node.put(job.blobs()).await;
        let mut running = node.start(job.request()).await.unwrap();
        running.wait_for_stage(Stage::Executing).await;
        let request = CancelOperationRequest { name: running.operation.name.clone() };
        node.operations.clone().cancel_operation(request).await.unwrap();
        running.finish().await.unwrap();
        // Until the cancelled action is cleaned up, others run without a worker.
        eventually("the worker runs the next action", async || {
            run_successfully(&node, &with_worker_key(worker_job(&["say after"]))).await == after
        })
        .await;
    }
}

#[tokio::test]
async fn actions_with_another_tool_flag_or_limit_share_no_worker() {
    require_root!();
    let node = node("9").await;
    assert_eq!(run_successfully(&node, &worker_job(&["say 1"])).await, Some(0));
    let lines = ["say 2"];
    let other_tool = TOOL.replace("it fails", "it breaks");
    let with = |command: &[&str], tool: &str| {
        with_worker_key(Job::new(command).inputs(inputs(tool, &lines)), &[])
    };
    let plain = ["./tool", "@args"];
    for (what, job) in [
        ("a tool", with(&plain, &other_tool)),
        ("a flag", with(&["./tool", "-x", "@args"], TOOL)),
        ("a variable", with(&plain, TOOL).variable("A", "1")),
        ("a key", with_worker_key(with(&plain, TOOL), &[("persistentWorkerKey", "other")])),
        ("a bound", with_worker_key(with(&plain, TOOL), &[("memory", "1GiB")])),
    ] {
        assert_eq!(run_successfully(&node, &job).await, Some(0), "{what}");
    }
    let job = with(&plain, TOOL);
    node.put(job.blobs()).await;
    let mut request = job.request();
    request.instance_name = "other".to_owned();
    assert_eq!(actions_before(&node.execute(request).await.unwrap()), Some(0), "an instance");
    assert_eq!(run_successfully(&node, &worker_job(&["say 3"])).await, Some(1));
    // Buck2 gives each action a scratch directory of its own.
    let with_scratch = with(&plain, TOOL).variable("BUCK_SCRATCH_PATH", "buck-out/v2/tmp/x");
    assert_eq!(run_successfully(&node, &with_scratch).await, Some(2));
}

#[tokio::test]
async fn actions_unfit_for_a_worker_run_without_one() {
    require_root!();
    let (none, node) = (node("0").await, node("1").await);
    let with = |arguments: &[&str]| {
        with_worker_key(Job::new(arguments).inputs(inputs(TOOL, &["say x"])), &[])
    };
    for (what, job) in [
        ("no argument file", with(&["./tool"])),
        ("an argument file that is no input", with(&["/bin/echo", "@absent"])),
        ("the root as an output", worker_job(&["say x"]).outputs(&[""])),
        (
            "writable inputs",
            with_worker_key(worker_job(&["say x"]), &[("writable-inputs", "true")]),
        ),
        ("no worker key", Job { action: Default::default(), ..worker_job(&["say x"]) }),
    ] {
        assert_eq!(run_successfully(&node, &job).await, None, "{what}");
    }
    assert_eq!(run_successfully(&none, &worker_job(&["say x"])).await, None, "they are off");
}

#[tokio::test]
async fn a_worker_changes_inputs_as_copies_and_only_for_one_action() {
    require_root!();
    let (node, without_worker) = (node("1").await, node("0").await);
    let tree = InputTree::new().file("a", "x").file("b", "x").executable("c", vec![7; 2 << 20]);
    let lines =
        ["stat d/a", "stat d/b", "stat d/c", "list", "try d/a", "write d/b y", "try d/c", "list"];
    for round in 0..3 {
        let mut job = worker_job(&lines).outputs(&["d/b"]);
        job.inputs = job.inputs.directory("d", tree.clone()).file("round", round.to_string());
        let (response, expected) = (node.run(&job).await, without_worker.run(&job).await);
        assert_eq!(actions_before(&response), Some(round));
        let (text, _) = stderr_and_code(&node, &response).await;
        assert_eq!(text, stderr_and_code(&without_worker, &expected).await.0);
        assert_eq!(text.matches("done").count(), 9, "{text}");
        assert_eq!(response.result.unwrap().output_files, expected.result.unwrap().output_files);
    }
}

#[tokio::test]
async fn a_worker_cannot_change_stored_outputs() {
    require_root!();
    let node = node("1").await;
    run_successfully(&node, &worker_job(&["say x"])).await;
    for length in [1000, 1_000_000] {
        let job = worker_job(&[&format!("grow o {length}")]).outputs(&["o"]);
        let response = node.run(&job).await;
        assert!(actions_before(&response).is_some());
        assert!(run_successfully(&node, &worker_job(&["spoil"])).await > Some(0));
        let grown = response.result.unwrap().output_files[0].digest.clone().unwrap();
        assert_eq!(node.read(&grown).await.unwrap(), vec![b'x'; length]);
    }
}

#[tokio::test]
async fn a_multiplex_worker_runs_several_actions_in_separate_directories() {
    require_root!();
    let node = node("1").await;
    let several = [("supports-multiplex-sandboxing", "1"), ("supports-worker-cancellation", "1")];
    let both = |name: &str| {
        let lines = ["together".to_owned(), format!("copy in o-{name}"), "list".to_owned()];
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        let inputs = inputs(TOOL, &lines).file("in", name.to_owned());
        let job = Job::new(&["./tool", "@args"]).inputs(inputs).outputs(&[&format!("o-{name}")]);
        with_worker_key(job, &several)
    };
    // Starts the worker, which takes the first action alone.
    assert_eq!(
        run_successfully(&node, &with_worker_key(worker_job(&["say 1"]), &several)).await,
        Some(0)
    );
    for _ in 0..3 {
        let (a, b) = (both("a"), both("b"));
        let (a, b) = tokio::join!(node.run(&a), node.run(&b));
        for (response, name) in [(a, "a"), (b, "b")] {
            assert!(actions_before(&response) > Some(0), "{name}");
            assert_eq!(
                stderr_and_code(&node, &response).await.0,
                format!("args\nin\no-{name}\ntool")
            );
            let output = response.result.unwrap().output_files[0].digest.clone().unwrap();
            assert_eq!(node.read(&output).await.unwrap(), name);
        }
    }
}
