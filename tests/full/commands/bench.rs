//! `ringforge bench`.

use ringforge_tests::{Node, binary, built_binary, is_root, status_and_output};
use serde_json::Value;
use std::{fs, process::Command};

/// The shortest measurement.
const SHORTEST: [&str; 4] = ["--seconds", "1", "--clients", "2"];

fn rows(node: &Node) -> Vec<Value> {
    let (status, stdout, stderr) = node.run("bench", &[&SHORTEST[..], &["--json"]].concat());
    assert_eq!(status, Some(0), "{stdout}{stderr}");
    let summary: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(summary["node"], node.address());
    assert!(summary["left_blobs"].as_u64().unwrap() > 0, "{summary}");
    assert!(summary["left_bytes"].as_u64().unwrap() > 64 << 20, "{summary}");
    summary["rows"].as_array().unwrap().clone()
}

#[test]
fn each_row_has_figures_that_are_consistent() {
    let is_root = is_root();
    let node = Node::temporary(&[("EXECUTION__ENABLED", if is_root { "true" } else { "false" })]);
    let rows = rows(&node);
    assert_eq!(rows.len(), 5 + usize::from(is_root));
    for row in &rows {
        let number = |key: &str| row[key].as_f64().unwrap_or_else(|| panic!("{key}: {row}"));
        for key in ["requests", "items", "items_per_second", "seconds", "p50_us"] {
            assert!(number(key) > 0.0, "{key}: {row}");
        }
        assert!(number("items") >= number("requests"), "{row}");
        assert!(number("p50_us") <= number("p99_us"), "{row}");
        assert!(number("p99_us") <= number("max_us"), "{row}");
        assert!(row["failure"].is_null(), "{row}");
    }
    let transfers_bytes = |row: &&Value| row["bytes"].as_u64().unwrap() > 0;
    assert_eq!(rows.iter().filter(transfers_bytes).count(), 4);
}

#[test]
fn the_table_names_the_node_and_what_the_benchmark_leaves_there() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let (status, stdout, stderr) = node.run("bench", &SHORTEST);
    assert_eq!(status, Some(0), "{stderr}");
    assert!(stdout.starts_with(&node.address()), "{stdout}");
    for part in ["P99", "batch upload", "download, 64 MiB", "does not execute actions", "stay in"] {
        assert!(stdout.contains(part), "{part}: {stdout}");
    }
}

/// Compares the node with itself, in a few short rows.
fn compare(node: &Node, arguments: &[&str]) -> (Option<i32>, String, String) {
    let address = node.address();
    let mut command = Command::new(binary());
    command.args(["bench", &format!("one={address}"), &format!("two={address}")]);
    command.args(["--seconds", "1", "--rounds", "1"]).args(arguments);
    status_and_output(&command.current_dir(node.directory()).output().unwrap())
}

#[test]
fn a_comparison_has_figures_of_every_server_in_a_table_and_in_files() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let files = ["--histogram", "latencies", "--svg", "picture.svg"];
    let rows = ["--rows", "capab,action_hit_1,stream_write_4k,true_1_input"];
    let (status, stdout, stderr) = compare(&node, &[&rows[..], &files].concat());
    assert_eq!(status, Some(0), "{stdout}{stderr}");
    for row in ["capabilities", "action_hit_10", "stream_write_4k"] {
        for server in ["one", "two"] {
            let start = format!("| {row} | {server} |");
            let line = stdout.lines().find(|line| line.starts_with(&start)).expect(&stdout);
            assert!(line.contains("/s |") && line.ends_with(" % |"), "{line}");
            let file = node.directory().join(format!("latencies/{row}-{server}.hgrm"));
            assert!(fs::read_to_string(file).unwrap().contains("Percentile TotalCount"));
        }
    }
    let process = format!("| one | `ringforge`, {} |", node.pid());
    for part in ["| true_1_input | one | not served |", &process, "MiB | refused |", "| SHA-256 |"]
    {
        assert!(stdout.contains(part), "{part}: {stdout}");
    }
    let picture = fs::read_to_string(node.directory().join("picture.svg")).unwrap();
    assert!(picture.contains("stream_write_4k"), "{picture}");
}

#[test]
fn the_rows_of_builds_run_with_each_client_and_only_bare_calls_count_for_no_build() {
    for (client, names_builds) in
        [("--seed=1", true), ("--library-client", true), ("--bare-calls", false)]
    {
        let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
        let mut command = Command::new(built_binary("reapi-load"));
        command.args(["table", &node.address(), "--rounds=1", "--seconds=0.1", client]);
        let output = command.arg("--rows=action_miss,find_missing_20,build").output();
        let (status, stdout, stderr) = status_and_output(&output.unwrap());
        assert_eq!(status, Some(0), "{stdout}{stderr}");
        for row in ["action_miss", "find_missing_20", "build_cached", "build_cold"] {
            assert!(stdout.contains(&format!("| {row} |")), "{row}: {stdout}");
        }
        let (_, listed, _) = node.run("builds", &["--json", "--count=0"]);
        let listed: Value = serde_json::from_str(&listed).unwrap();
        let has_missed = |build: &Value| build["misses"].as_u64() > Some(0);
        assert_eq!(listed["builds"].as_array().unwrap().iter().any(has_missed), names_builds);
    }
}

#[test]
fn latency_has_a_figure_for_each_load() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    // The second time limit is over before the first request.
    for seconds in ["--seconds=0.05", "--seconds=0.000001"] {
        let mut command = Command::new(built_binary("reapi-load"));
        command.args(["latency", &node.address(), "--rounds=1", "--rates=100,200,400", seconds]);
        let (status, stdout, stderr) = status_and_output(&command.output().unwrap());
        assert_eq!(status, Some(0), "{stdout}{stderr}");
        let line =
            stdout.lines().find(|line| line.starts_with("| `action_hit_10` |")).expect(&stdout);
        assert_eq!(line.matches("s / ").count(), 3, "{line}");
    }
}

#[test]
fn several_rates_give_a_curve_for_each_server() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let arguments = ["--rows", "capab", "--rates", "200,100", "--svg", "curve.svg"];
    let (status, stdout, stderr) = compare(&node, &arguments);
    assert_eq!(status, Some(0), "{stdout}{stderr}");
    assert!(stdout.contains("| server | 100/s | 200/s |"), "{stdout}");
    let picture = fs::read_to_string(node.directory().join("curve.svg")).unwrap();
    assert_eq!(picture.matches("<circle").count(), 8, "{picture}");
}

#[test]
fn a_comparison_at_a_fixed_rate_is_json_too() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let arguments = ["--rows", "capab", "--rate", "100", "--json"];
    let (status, stdout, stderr) = compare(&node, &arguments);
    assert_eq!(status, Some(0), "{stdout}{stderr}");
    let report: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((&report["rate"], &report["servers"][1]["name"]), (&100.into(), &"two".into()));
    assert_eq!(report["servers"][0]["wrong_bytes"], "refused");
    for cell in report["cells"].as_array().unwrap() {
        // One request each 10 ms, and fewer if the machine was too busy to send them.
        let requests = cell["median"]["ops"].as_f64().unwrap();
        assert!(requests > 0.0 && requests <= 100.0, "{cell}");
        assert!(cell["median"]["server_cpu_us_per_op"].is_number(), "{cell}");
        assert!(cell["score"].as_f64().unwrap() > 0.0, "{cell}");
    }
}

#[test]
fn a_server_that_cannot_be_reached_fails_in_every_row() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let (node, lost) = (format!("node={}", node.address()), "lost=127.0.0.1:1");
    let mut command = Command::new(binary());
    command.args(["bench", &node, lost, "--rounds=1", "--seconds=1", "--rows=capab"]);
    let (status, stdout, _) = status_and_output(&command.output().unwrap());
    assert_eq!(status, Some(1), "{stdout}");
    assert!(stdout.contains("| capabilities | lost | failed |"), "{stdout}");
    assert!(stdout.contains("on lost failed: cannot connect to 127.0.0.1:1"), "{stdout}");
    for (arguments, expect) in
        [(&["h:1", "--rows", "fund"][..], 1), (&["h:1", "--node", "h:2"], 2), (&["--rate", "5"], 2)]
    {
        let output = Command::new(binary()).arg("bench").args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(expect), "{arguments:?}");
    }
}

#[test]
fn a_row_that_fails_says_so() {
    // The node refuses the blob of 64 MiB.
    let node =
        Node::temporary(&[("EXECUTION__ENABLED", "false"), ("STORE__BLOB_BYTES_MAX", "8MiB")]);
    let (status, stdout, _) = node.run("bench", &SHORTEST);
    assert_eq!(status, Some(1), "{stdout}");
    assert!(stdout.contains("upload, 64 MiB               failed: "), "{stdout}");
    assert!(stdout.contains("download, 64 MiB             failed: "), "{stdout}");
    for (arguments, expect) in
        [(&["--seconds", "0"][..], 2), (&["--clients", "1000"], 2), (&["--node", "127.0.0.1:1"], 1)]
    {
        let output = Command::new(binary()).arg("bench").args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(expect), "{arguments:?}");
    }
}
