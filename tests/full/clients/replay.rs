//! `ringforge bench record` and `replay`, with a build of real Bazel.

use crate::clients::bazel_9;
use ringforge_tests::{
    assert_contains,
    cache_servers::find_installed_program,
    docs::{Page, Shell},
    require_root, skip,
};
use serde_json::{Value, json};
use std::fs;

/// A chain through a large file and a directory, whose last output is never the same.
const BUILD: &str = r#"
load(":rules.bzl", "shell")
shell(name = "large", src = "in.txt", command = "(seq 1000000; cat $2) >$1")
shell(name = "tree", src = ":large", command = "split -n 5 $2 $1/", is_directory = True)
shell(name = "end", src = ":tree", command = "cat $2/* | tail -n 1 - /proc/uptime >$1")
shell(name = "renamed", src = "in.txt", is_directory = True,
    command = "touch $1/$(cat /proc/sys/kernel/random/uuid)")
shell(name = "online", src = "in.txt", command = "tac $2 $2 >$1",
    exec_properties = {"network": "if-allowed"})
shell(name = "failing", src = "in.txt", command = "exit 3", tags = ["manual"])
"#;
const SERVERS: &str = r#"
trap 'echo "failed: $BASH_COMMAND"' ERR
serve() {
  RINGFORGE__SERVER__LISTEN=127.0.0.1:$1 RINGFORGE__METRICS__LISTEN=127.0.0.1:1$1 \
    RINGFORGE__EXECUTION__ENABLED=$2 RINGFORGE__STORE__DIRECTORY=~/data-$1 \
    RINGFORGE__EXECUTION__SLOTS=2 RINGFORGE__SANDBOX__UID_FIRST=9${1}00 \
    ringforge serve >log-$1 2>&1 &
  wait_for log-$1
}
serve 8980 true; serve 9092 true; serve 9093 false; cd work
echo build --remote_executor=grpc://127.0.0.1:8980 >>.bazelrc
"#;
const MORE: &str = r#"
replay() { ringforge bench replay ~/$1 127.0.0.1:$2 --json "${@:4}" >~/$3.json; }
replay recording 9093 cache; replay recording 9092 all --all-actions
bazel clean; bazel build //... --remote_executor=grpc://127.0.0.1:9092 2>&1 | grep ', 5 remote\.'
id=00000000-0000-4000-8000-000000000001
bazel clean; ! bazel build -k //... //:failing --noremote_accept_cached --invocation_id=$id
ringforge bench record ~/by-id --build $id; replay by-id 9092 failing
ringforge bench replay ~/by-id 127.0.0.1:9093
fails() { if "$@"; then false; fi; }
fails ringforge bench record ~/recording --log build.log
fails ringforge bench record ~/evicted --log build.log --node 127.0.0.1:9093; test ! -e ~/evicted
fails replay recording 9092 none --server-pid 4194305
bazel clean; bazel build //:online --noremote_accept_cached --execution_log_json_file=online.log
ringforge bench record ~/online --log online.log; fails replay online 9092 none
truncate -s -1 ~/by-id/blobs; fails replay by-id 9092 damaged
"#;

#[test]
fn a_recorded_build_replays_on_other_servers_and_leaves_no_result_for_a_real_one() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let shell = Shell::with_programs(&[bazel]);
    let write = |name: &str, text: &str| shell.write(&format!("work/{name}"), text);
    bazel_9::write_offline_workspace(write);
    for (name, text) in [("MODULE.bazel", ""), ("BUILD", BUILD), ("in.txt", "a\nb\n")] {
        write(name, text);
    }
    write(".bazelignore", "modules");
    let guide = Page::read("docs/benchmark.md").code("Record and replay", "sh").concat();
    let output = shell.run_in_own_network(&format!("{SERVERS}{guide}{MORE}"));
    assert_contains(
        &output,
        &[
            "Recorded 5 actions",
            "It has your source code",
            "| new | 4 | cached |",
            "old, 1 ×, cold: it already had 100 % of the inputs",
            "new, 1 ×, cold: actions with another exit code: 0; with other outputs: 2",
            "//:end: bazel-out/k8-fastbuild/bin/end.out",
            "secrets or network: 1 more",
            "new: server CPU counts only ringforge (",
            "later actions: 1",
            "**In the recording:** Failed, so the build may lack later actions: 1",
            "need --all-actions",
            "process 4194305 is gone",
            "Recorded 6 actions",
            "File exists",
            "If it was evicted",
            "is damaged: blob",
        ],
    );
    assert!(!output.contains("new, 1 ×, cold: it already had"), "{output}");
    let read = |name: &str| fs::read_to_string(shell.home().join(name)).unwrap();
    assert_eq!(read("work/load.svg").matches("<circle").count(), 2 * 2 * 3);
    // Hits and executions of the cold run, and of a cached one.
    for (name, expected) in [
        ("cache", [[0.0, 0.0], [4.0, 0.0]]),
        ("all", [[0.0, 5.0], [5.0, 0.0]]),
        ("failing", [[0.0, 5.0], [4.0, 1.0]]),
    ] {
        let report: Value = serde_json::from_str(&read(&format!("{name}.json"))).unwrap();
        let counts = [0, 1].map(|at| ["hits", "executions"].map(|it| &report["runs"][at][it]));
        assert_eq!(json!(counts), json!(expected), "{name}: {report}");
        let uploaded = report["runs"][0]["uploaded_bytes"].as_u64().unwrap();
        // Each large output is made on the server before an action needs it.
        assert_eq!(uploaded > 1 << 20, name == "cache", "{name}: {report}");
    }
}

const CHAINS: &str = r#"
load(":order.bzl", "chain", "failing_test", "step")
chain("empty", [{"command": "touch $1"}] * 3)
chain("equal", [{"command": "echo ok >$1"}] * 3)
chain("copied", [{}, {"command": "cp $2 $1", "kind": "directory"}, {}])
chain("bare", [{"command": "ln -s a $1", "kind": "symlink"},
    {"command": "mkdir -p $1", "kind": "directory"}, {}])
chain("uncached", [{"tags": ["no-cache"]}, {}])
chain("linked", [{}, {"kind": "link_by_bazel"}, {}])
chain("local", [{}, {"tags": ["no-remote"]}, {}])
step(name = "left", srcs = ["a.txt"], command = "echo b >$1")
step(name = "right", srcs = ["b.txt"], command = "echo a >$1")
step(name = "data")
failing_test(name = "retried", srcs = ["data"], flaky = True)
"#;
/// Prints the targets, and the longest chain from the log and from the node's records.
const RECORD_BOTH: &str = r#"
chain() { rm -rf ~/r; ringforge bench record ~/r "$@" | sed -n 's/.*longest chain: //p'; }
both() {
  id=$(cat /proc/sys/kernel/random/uuid)
  bazel "$@" --execution_log_compact_file=$HOME/b.log --invocation_id=$id || test $1 = test
  echo "${*:2}: $(chain --log ~/b.log) $(chain --build $id)"
}
"#;

#[test]
fn a_recording_has_the_dependencies_of_the_build_whatever_the_files_contain() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let shell = Shell::with_programs(&[bazel]);
    let write = |name: &str, text: &str| shell.write(&format!("work/{name}"), text);
    bazel_9::write_workspace_with_tests(write);
    let rules = include_str!("replay_order.bzl");
    for (name, text) in
        [("BUILD", CHAINS), ("order.bzl", rules), ("a.txt", "a\n"), ("b.txt", "b\n")]
    {
        write(name, text);
    }
    // A node's records lack local actions, and have one of each repeated action.
    let rows = [
        ("build", "empty", "3 3"),
        ("build", "equal", "3 3"),
        ("build", "copied", "3 3"),
        ("build", "bare", "3 3"),
        ("build", "uncached", "2 2"),
        ("build", "linked", "2 2"),
        ("build", "local", "2 1"),
        // Each writes the content of the other's source.
        ("build", "left right", "1 1"),
        ("test", "retried", "4 2"),
    ];
    // Bazel sorts this log by outputs, and does not see that the first action needs the second.
    let json = "bazel clean
        bazel build linked --noremote_accept_cached --execution_log_json_file=$HOME/b.json
        echo json: $(chain --log ~/b.json)";
    let builds = rows.map(|(command, targets, _)| format!("both {command} {targets}\n")).concat();
    let output = shell.run_in_own_network(&format!("{SERVERS}{RECORD_BOTH}{builds}{json}"));
    assert_contains(&output, &["json: 2\n"]);
    for (_, targets, chains) in rows {
        assert_contains(&output, &[&format!("{targets}: {chains}\n")]);
    }
}
