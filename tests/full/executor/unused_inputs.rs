//! The report on unused inputs: what counts as a use and as a rerun, with every kind of staging,
//! across restarts, instances and nodes.

use crate::executor::persistent_workers::worker_job;
use proto::{
    node::{GetInputSamplesRequest, unused_inputs_client::UnusedInputsClient},
    reapi::{ExecuteRequest, RequestMetadata},
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    build_tools::run_to_exit,
    client::{Client, ExecutionStream, add_request_metadata, digest},
    cluster::Cluster,
    connected_node::own_node,
    free_address, http, require_root, rootless,
};
use serde_json::{Value, json};
use std::{fs, process::Command};
use tonic::Request;

const SAMPLE_ALL: (&str, &str) = ("BUILDS__INPUT_SAMPLE_PERCENT", "100");

/// Runs a job for a target, and returns its exit code.
async fn run_in(client: &Client, instance: &str, target: &str, job: &Job) -> i32 {
    client.put(job.blobs()).await;
    let request = ExecuteRequest { instance_name: instance.to_owned(), ..job.request() };
    let mut request = Request::new(request);
    let metadata = RequestMetadata {
        target_id: target.to_owned(),
        tool_invocation_id: "build".to_owned(),
        ..RequestMetadata::default()
    };
    add_request_metadata(&mut request, &metadata);
    let stream = client.execution.clone().execute(request).await.unwrap().into_inner();
    let response = ExecutionStream::new(stream).await.unwrap().finish().await.unwrap();
    assert_eq!(response.status.clone().unwrap_or_default().code, 0, "{response:?}");
    response.result.unwrap().exit_code
}

async fn run(client: &Client, target: &str, job: &Job) {
    assert_eq!(run_in(client, "", target, job).await, 0, "{target}");
}

/// A job with the output `output`, and with input files by name and content.
fn job(script: &str, output: &str, files: &[(&str, &str)]) -> Job {
    let add = |tree: InputTree, (name, text): &(&str, &str)| tree.file(name, (*text).to_owned());
    let mut job = Job::shell(script).inputs(files.iter().fold(InputTree::new(), add));
    job.action.salt.clear();
    job.outputs(&[output])
}

fn command(address: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(binary());
    let output = run_to_exit(command.args(["unused-inputs", "--node", address]).args(arguments));
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn report(address: &str, arguments: &[&str]) -> Value {
    serde_json::from_str(&command(address, &[arguments, &["--json"]].concat())).unwrap()
}

/// The reruns of each unused input, or the problem, by target.
fn findings(report: &Value) -> Value {
    let name = |value: &Value| value.as_str().unwrap().to_owned();
    let finding = |target: &Value| match &target["problem"] {
        Value::Null => {
            let inputs = target["inputs"].as_array().unwrap().iter();
            inputs.map(|input| (name(&input["path"]), input["reruns"].clone())).collect()
        }
        problem => problem.clone(),
    };
    let targets = report["targets"].as_array().unwrap().iter();
    targets.map(|target| (name(&target["target"]), finding(target))).collect()
}

/// Uses inputs in every way, in a root that is large enough for an overlay.
async fn check_uses(node: &Node) {
    let large = |fill: u8| vec![fill; 100_000];
    let inputs = InputTree::new()
        .file("appended", "1")
        .file("behind_symlink", "2")
        .file("copied", large(3))
        .file("linked", "4")
        .file("only_listed", "5")
        .file("output", "6")
        .executable("program", "#!/bin/sh\n")
        .file("read", "7")
        .file("renamed", "8")
        .file("same_as_read", "7")
        .file("untouched", large(9))
        .directory("deep", InputTree::new().file("read", "10").file("untouched", "11"))
        .directory("a.runfiles", InputTree::new().file("_repo_mapping", "12").file("copy", "7"))
        .symlink("symlink", "behind_symlink");
    let script = "echo >> appended; cat symlink read deep/read; cp copied /tmp; ./program
        ln linked link; cat link; rm link; mv renamed new; ls -lR; test -s only_listed";
    let client = node.client().await;
    // Later actions get cached trees, of which the first one has opened files.
    for target in ["//:first", "//:second", "//:third"] {
        let job = Job::shell(script).variable("TARGET", target).outputs(&["output"]);
        run(&client, target, &job.inputs(inputs.clone())).await;
        let unused =
            json!({"only_listed": 0, "same_as_read": 0, "untouched": 0, "deep/untouched": 0});
        assert_eq!(findings(&report(&node.address(), &[target])), json!({target: unused}));
    }
    let all = Job::shell("find . -type f -exec cat {} + > /dev/null").inputs(inputs);
    run(&client, "//:all", &all).await;
    assert_eq!(findings(&report(&node.address(), &["//:all"])), json!({}));
}

#[tokio::test]
async fn only_files_whose_content_is_never_used_are_reported_with_any_staging() {
    require_root!();
    check_uses(&own_node(&[SAMPLE_ALL]).await.process).await;
    let copies = ("EXECUTION__INPUT_OVERLAY", "false");
    check_uses(&own_node(&[SAMPLE_ALL, copies]).await.process).await;
    let (home, program) = rootless::create_home();
    check_uses(&rootless::start(home.path(), &program, &[SAMPLE_ALL])).await;
}

#[tokio::test]
async fn a_rerun_counts_if_only_unused_inputs_changed_and_survives_a_restart() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut node = Node::start_with(&store, &[SAMPLE_ALL]);
    let steps = [
        ("the first run", "cat c", "", ["1", "1", "1"], [0, 0]),
        ("an unused input changes", "cat c", "", ["2", "1", "1"], [1, 0]),
        ("a cache hit", "cat c", "", ["1", "1", "1"], [1, 0]),
        ("a used input changes too", "cat c", "", ["3", "1", "2"], [1, 0]),
        ("the salt changes too", "cat c", "salt", ["6", "1", "2"], [1, 0]),
        ("the command changes too", "cat ./c", "", ["4", "1", "2"], [1, 0]),
        ("both change after a restart", "cat ./c", "", ["5", "2", "2"], [2, 1]),
        ("they swap their contents", "cat ./c", "", ["2", "5", "2"], [3, 2]),
    ];
    for (step, script, salt, [a, b, c], [a_reruns, b_reruns]) in steps {
        if step.ends_with("restart") {
            assert!(node.stop().success());
            node = Node::start_with(&store, &[SAMPLE_ALL]);
        }
        let mut job = job(script, "out", &[("a", a), ("b", b), ("c", c)]);
        job.action.salt = salt.into();
        run(&node.client().await, "//:t", &job).await;
        let expected = json!({"//:t": {"a": a_reruns, "b": b_reruns}});
        assert_eq!(findings(&report(&node.address(), &[])), expected, "{step}");
    }
    let text = command(&node.address(), &[]);
    assert!(text.starts_with("//:t: unused inputs caused 3 of 7 sampled runs"), "{text}");
    // The target's author removes one input, and starts to use the other.
    let client = node.client().await;
    run(&client, "//:t", &job("cat b c", "out", &[("b", "1"), ("c", "1")])).await;
    assert_eq!(command(&node.address(), &[]), "No sampled target has unused inputs.\n");
}

#[tokio::test]
async fn runs_that_prove_nothing_report_no_inputs() {
    require_root!();
    let workers = ("EXECUTION__PERSISTENT_WORKERS_MAX", "1");
    let node = own_node(&[SAMPLE_ALL, workers, ("SANDBOX__NAMESPACES_ON_REQUEST", "true")]).await;
    let ignores = |name: &str| job(&format!(": {name}"), "other", &[("a", "1")]);
    assert_eq!(run_in(&node, "", "//:fails", &job("false", "out", &[("a", "1")])).await, 1);
    // What a failed run has opened is used.
    assert_eq!(run_in(&node, "", "//:reads", &job("cat a; false", "out", &[("a", "1")])).await, 1);
    run(&node, "//:reads", &ignores("reads")).await;
    run(&node, "//:worker", &worker_job(&["say hello"])).await;
    run(&node, "//:worker", &ignores("worker")).await;
    run(&node, "//:mounts", &ignores("mounts").platform(&[("namespaces", "true")])).await;
    let expected = json!({
        "//:worker": "an action ran in a persistent worker",
        "//:mounts": "an action may mount file systems of its own",
    });
    assert_eq!(findings(&report(&node.process.address(), &[])), expected);
}

#[tokio::test]
async fn only_the_configured_share_of_targets_is_sampled() {
    require_root!();
    for (percent, sampled) in [(None, 0..=0), (Some("25"), 4..=16)] {
        let setting = percent.map(|percent| (SAMPLE_ALL.0, percent));
        let node = own_node(setting.as_slice()).await;
        // The choice depends only on the names of the build and of the target.
        for target in (0..40).map(|number| format!("//:{number}")) {
            run(&node, &target, &job(&format!(": {target}"), "out", &[("a", "1")])).await;
        }
        let report = report(&node.process.address(), &[]);
        assert!(sampled.contains(&report["targets"].as_array().unwrap().len()), "{report}");
        let names_setting = report["notes"].to_string().contains("builds.input_sample_percent");
        assert_eq!(names_setting, percent.is_none(), "{report}");
    }
}

#[tokio::test]
async fn all_nodes_report_the_samples_of_all_within_the_callers_instances() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let tokens = directory.path().join("tokens");
    let [(reader, reader_line), (admin, admin_line)] = ["reader", "admin"].map(|name| {
        let (file, secret) = (directory.path().join(name), format!("secret-of-the-{name}"));
        fs::write(&file, &secret).unwrap();
        let line = format!("{name} {}\n", digest(secret.as_bytes()).hash);
        (format!("--token-file={}", file.display()), line)
    });
    fs::write(&tokens, reader_line + &admin_line).unwrap();
    let settings = [
        SAMPLE_ALL,
        ("CLUSTER__OFFLOAD", "false"),
        ("CLUSTER__SECRET", "a secret that nodes share"),
        ("AUTH__TOKENS", tokens.to_str().unwrap()),
        ("AUTH__GRANTS", "anonymous * write_cas+execute,reader main read,admin * admin"),
    ];
    let cluster = Cluster::start(2, &settings);
    cluster.wait_until_copied().await;
    let files = |notes| [("a", "1"), ("b", "1"), ("notes", notes)];
    for (node, instance, script, output, notes) in [
        (1, "main", "cat a", "one", "1"),
        (2, "main", "cat b", "two", "1"),
        (2, "main", "cat a", "one", "2"),
        (2, "private", "cat notes", "one", "1"),
    ] {
        let job = job(script, output, &files(notes));
        assert_eq!(run_in(&cluster.client(node), instance, "//:t", &job).await, 0);
    }
    for address in cluster.addresses() {
        let visible = report(&address, &[&reader]);
        assert_eq!(findings(&visible), json!({"//:t": {"notes": 1}}), "{visible}");
        assert_eq!(visible["targets"].as_array().unwrap().len(), 1, "{visible}");
        assert_eq!((&visible["sampling_nodes"], &visible["notes"]), (&json!(2), &json!([])));
        assert_eq!(report(&address, &[&admin])["targets"].as_array().unwrap().len(), 2);
    }
    let mut node = UnusedInputsClient::new(cluster.client(2).channel);
    for (instance, count) in [("main", 1), ("private", 0)] {
        let (instance_name, targets) = (instance.to_owned(), vec!["//:t".to_owned()]);
        let mut request = Request::new(GetInputSamplesRequest { instance_name, targets });
        request
            .metadata_mut()
            .insert("authorization", "Bearer secret-of-the-reader".parse().unwrap());
        assert_eq!(node.get_input_samples(request).await.unwrap().get_ref().targets.len(), count);
    }
}

#[tokio::test]
async fn the_page_and_the_command_show_names_as_text() {
    require_root!();
    let pages = free_address();
    let node = own_node(&[SAMPLE_ALL, ("METRICS__LISTEN", &pages)]).await;
    let names: Vec<String> = (10..40).map(|at| format!("<i>\u{1b}[2J{at}")).collect();
    let files: Vec<_> = names.iter().map(|name| (&**name, "1")).collect();
    run(&node, "//:<b>", &job("true", "out", &files)).await;
    for (query, present, absent) in [
        ("", &["//:&lt;b&gt;", "&lt;i&gt;\u{fffd}[2J19", "20 more"][..], "[2J20"),
        ("?prefix=//:%3Cb", &["[2J39"], "20 more"),
        ("?prefix=%22%3E", &["value=\"&quot;&gt;\"", "No sampled target"], "[2J"),
    ] {
        let page = http::request(&pages, &format!("GET /unused-inputs{query}"), &[], b"").await;
        let page = String::from_utf8(page.unwrap().success().unwrap().body).unwrap();
        assert!(present.iter().all(|text| page.contains(text)), "{query}: {page}");
        assert!(!["<b>", "<i>", absent].iter().any(|text| page.contains(text)), "{query}: {page}");
    }
    let text = command(&node.process.address(), &[]);
    assert!(!text.contains('\u{1b}') && text.contains("and 10 more"), "{text}");
}
