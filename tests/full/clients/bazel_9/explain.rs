//! `ringforge explain` after builds of a recent Bazel: from the node, and from compact logs.

use super::{BAZEL, write_offline_workspace};
use crate::clients::Fixture;
use ringforge_tests::{binary, cache_servers::find_installed_program, require_root, skip};
use serde_json::{Value, json};
use std::process::Command;

/// A source becomes a directory, and that a file. `stamp` differs in each run.
const BUILD: &str = r#"
load(":rules.bzl", "shell")
shell(name = "tree", src = "in.txt", command = "cp $2 $1/copy", is_directory = True)
shell(name = "end", src = ":tree", command = "cat $2/* >$1")
shell(name = "stamp", src = "BUILD", command = "date +%s%N >$1")
shell(name = "stamped", src = ":stamp", command = "cp $2 $1")
"#;

/// The kind, the first origin, and the direct and followed misses of each cause, sorted.
fn causes(fixture: &Fixture, arguments: &[&str]) -> Value {
    let mut command = Command::new(binary());
    command.args(["explain", "--json", "--node", &fixture.node.address()]).args(arguments);
    let output = command.current_dir(fixture.path("")).output().unwrap();
    assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let row = |cause: &Value| {
        json!([cause["kind"], cause["origins"][0]["target"], cause["direct"], cause["followed"]])
    };
    let mut rows: Vec<Value> = report["causes"].as_array().unwrap().iter().map(row).collect();
    rows.sort_by_key(Value::to_string);
    rows.into()
}

#[test]
fn the_node_and_compact_logs_name_the_same_root_causes() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::new();
    write_offline_workspace(|name, text| fixture.write(name, text));
    fixture.write("MODULE.bazel", "");
    fixture.write("BUILD", BUILD);
    let node = fixture.node.address();
    let mut number = 0;
    let mut build = |source: &str| {
        number += 1;
        fixture.write("in.txt", source);
        let id = format!("00000000-0000-0000-0000-00000000000{number}");
        let log = format!("--invocation_id={id} --execution_log_compact_file={number}.log");
        let remote = format!("--remote_executor=grpc://{node}");
        fixture.run(BAZEL, &format!("bazel clean; bazel build {remote} {log} //:all"));
        let from_node = causes(&fixture, &["--build", &id]);
        if number > 1 {
            let [old, new] = [number - 1, number].map(|number| format!("{number}.log"));
            assert_eq!(causes(&fixture, &["--logs", &old, &new]), from_node, "build {number}");
        }
        from_node
    };
    assert_eq!(build("one")[0][2], 4);
    assert_eq!(build("one"), json!([]));
    assert_eq!(build("two"), json!([["input", "//:tree", 1, 1]]));
    let stamp = std::fs::read(fixture.path("bazel-bin/stamp.out")).unwrap();
    let stamp = ringforge_tests::client::digest(&stamp);
    let output = format!("{}/{}", stamp.hash, stamp.size_bytes);
    let delete = ["delete", "--node", &node, "--output", &output];
    assert!(Command::new(binary()).args(delete).output().unwrap().status.success());
    let expected = json!([["evicted", "//:stamp", 1, 0], ["non_reproducible", "//:stamp", 0, 1]]);
    assert_eq!(build("two"), expected);
}

#[test]
fn uploaded_logs_explain_what_ran_on_the_client() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::new();
    write_offline_workspace(|name, text| fixture.write(name, text));
    fixture.write("MODULE.bazel", "");
    let node = fixture.node.address();
    fixture.write("events.bazelrc", &fixture.snippet("builds.md", "Build events", "bazelrc"));
    fixture
        .write("logs.bazelrc", &fixture.snippet("reference/builds.md", "Local actions", "bazelrc"));
    let local = BUILD.replace("src = \"in", "tags = ['no-remote'], src = \"in");
    let stamped = BUILD.replace("src = \"BUILD", "tags = ['no-remote'], src = \"BUILD");
    let [cache, executor] =
        ["cache", "executor"].map(|one| format!("--remote_{one}=grpc://{node}"));
    let edited = json!([["input", "//:tree", 1, 1]]);
    // The workspace, the flags of both builds, those of the second, and its causes.
    let cases = [
        (BUILD, &cache, "//:end", edited.clone()),
        (BUILD, &cache, "//:end --noremote_upload_local_results", edited),
        (BUILD, &cache, "//:tree --bes_backend=", json!([["unknown", "//:tree", 1, 0]])),
        (&local, &executor, "//:end", json!([["input", "//:tree", 0, 1]])),
        (&stamped, &executor, "//:stamped", json!([["non_reproducible", "//:stamp", 0, 1]])),
    ];
    for (case, (rules, remote, second, expected)) in cases.into_iter().enumerate() {
        fixture.write("BUILD", rules);
        let ids = [0, 1].map(|run| format!("00000000-0000-0000-0000-0000000000{case}{run}"));
        for (id, flags) in ids.iter().zip(["//:all", second]) {
            fixture.write("in.txt", id);
            let bazel = "bazel --bazelrc=events.bazelrc --bazelrc=logs.bazelrc";
            let flags =
                format!("{remote} --remote_instance_name=i{case} --invocation_id={id} {flags}");
            fixture.run(BAZEL, &format!("bazel clean; {bazel} build {flags}"));
        }
        assert_eq!(causes(&fixture, &["--build", &ids[1]]), expected, "case {case}");
    }
}
