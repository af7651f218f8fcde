//! `ringforge explain` after builds of a recent Bazel: from the node, and from compact logs.

use super::{BAZEL, write_offline_workspace};
use crate::Fixture;
use ringforge_tests::{binary, cache_servers::find_installed_program, is_root};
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
    const TEST: &str = "the_node_and_compact_logs_name_the_same_root_causes";
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return println!("SKIPPED {TEST}: run scripts/install bazel-9");
    }
    if !is_root(TEST) {
        return;
    }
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
