//! What a node says of a build: `ringforge build` counts as Bazel does, and `ringforge explain`
//! names the source that was edited, although a build that only uses the cache uploads no inputs.
//! After remote execution, it traces all misses to an edited header.

use crate::bazel::{EDIT, EDITED, HIT, LOCAL, REMOTE, cache_of, execute_on, runs::Bazel};
use ringforge_tests::{Node, TOOLCHAIN_LINKS, binary, build_tools::has_bazel};
use serde_json::Value;
use std::process::Command;

#[test]
#[ignore = "full tier: slow"]
fn an_edited_source_explains_why_a_target_was_not_cached() {
    if !has_bazel() {
        return;
    }
    let bazel = Bazel::new();
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let cache = cache_of(&node);
    let ringforge = |arguments: &[&str]| {
        let mut command = Command::new(binary());
        let output = command.args(arguments).args(["--node", &node.address()]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
        (output.status.code(), text)
    };
    bazel.clean();
    let first = bazel.test("explain, empty", &cache, &["//text:split_test"]);
    bazel.edit(EDITED, EDIT.0, EDIT.1);
    bazel.clean();
    let second = bazel.test("explain, source edited", &cache, &["//text:split_test"]);
    bazel.edit(EDITED, EDIT.1, EDIT.0);
    let missed = second.ran(LOCAL).len();
    second.expect(&[(LOCAL, missed), (HIT, first.spawns.len() - missed)]);

    let (_, listed) = ringforge(&["build", "--json"]);
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let counts = |build: usize| {
        let build = &listed["builds"][build];
        ["hits", "misses"].map(|key| build[key].as_u64().unwrap() as usize)
    };
    assert_eq!(counts(0), [second.spawns.len() - missed, missed], "{listed}");
    assert_eq!(counts(1), [0, first.spawns.len()], "{listed}");

    let (status, text) = ringforge(&["explain", "--target", "//text:split"]);
    assert!(status == Some(1) && text.contains("--execution_log_json_file"), "{text}");
    let [old, new] = [&first, &second].map(|build| build.log.to_str().unwrap());
    let (status, text) = ringforge(&["explain", "--target", "//text:split", "--logs", old, new]);
    assert!(status == Some(1) && text.contains(&format!("input {EDITED}")), "{text}");
    assert!(node.stop().success());
}

#[test]
#[ignore = "full tier: slow"]
fn an_edited_header_is_the_root_cause_of_all_misses() {
    const HEADER: &str = "text/split.h";
    const PLANTED: (&str, &str) =
        ("Texts Split(", "static int planted __attribute__((used)) = 1;\nTexts Split(");
    if !has_bazel() {
        return;
    }
    let bazel = Bazel::new();
    let node = Node::temporary(&[TOOLCHAIN_LINKS]);
    let json = |arguments: &[&str]| -> Value {
        let mut command = Command::new(binary());
        let output = command.args(arguments).args(["--json", "--node", &node.address()]).output();
        serde_json::from_slice(&output.unwrap().stdout).unwrap()
    };
    let build = |phase| {
        bazel.clean();
        bazel.test(phase, &execute_on(&node), &["//text:split_test", "//text:fold"])
    };
    let first = build("root cause, empty");
    bazel.edit(HEADER, PLANTED.0, PLANTED.1);
    let second = build("root cause, header edited");
    bazel.edit(HEADER, PLANTED.1, PLANTED.0);
    let (hits, misses) = (second.ran(HIT).len(), second.ran(REMOTE).len());
    let summary = &json(&["build"])["builds"][0];
    assert_eq!([&summary["hits"], &summary["misses"]], [hits, misses], "{summary}");

    let [old, new] = [&first, &second].map(|build| build.log.to_str().unwrap());
    let id = summary["id"].as_str().unwrap();
    for arguments in [&["explain", "--build", id][..], &["explain", "--logs", old, new]] {
        let report = json(arguments);
        let [cause] = &report["causes"].as_array().unwrap()[..] else { panic!("{report:#}") };
        assert_eq!(cause["summary"], format!("input {HEADER} changed"), "{report:#}");
        // The library and the test include the header. Links and the test's run follow.
        assert_eq!([&cause["direct"], &cause["followed"]], [2, misses - 2], "{report:#}");
    }
    assert!(node.stop().success());
}
