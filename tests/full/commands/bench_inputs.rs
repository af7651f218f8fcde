//! The staging benchmarks of `reapi-load`, at a small size.

use ringforge_tests::{Node, built_binary, require_root, status_and_output};
use std::process::Command;

const SETTINGS: [(&str, &str); 1] = [("STORE__SCRUB_BYTES_PER_SECOND", "0")];

fn reapi_load(node: &Node, command: &str, options: &str) -> (Option<i32>, String, String) {
    let output = Command::new(built_binary("reapi-load"))
        .args([command, &node.address(), "--shrink=100"])
        .args(options.split(' '))
        .current_dir(node.directory())
        .output();
    status_and_output(&output.unwrap())
}

/// The rows of the table that a command prints: the first cell, and the numbers after it.
fn table(node: &Node, command: &str, options: &str) -> Vec<(String, Vec<f64>)> {
    let (status, stdout, stderr) = reapi_load(node, command, options);
    assert_eq!(status, Some(0), "{stdout}{stderr}");
    let row = |line: &str| {
        let mut cells = line.trim_matches(['|', ' ']).split(" | ");
        let name = cells.next().unwrap().trim_matches('`').to_owned();
        (name, cells.map(|cell| cell.replace(',', "").parse().expect(line)).collect())
    };
    stdout.lines().skip(2).map(row).collect()
}

#[test]
fn every_shape_runs_and_is_compared_with_one_input() {
    require_root!();
    let rows = table(&Node::temporary(&SETTINGS), "inputs", "--actions=2 --seconds=600");
    let names: Vec<&str> = rows.iter().map(|(name, _)| name.as_str()).collect();
    let shapes = "one-input toolchain runfiles runfiles-varied node-modules jars many-outputs";
    assert_eq!(names.join(" "), shapes);
    let baseline = rows[0].1[2];
    for (name, figures) in &rows {
        let [files, actions, cpu, multiple, first, first_multiple, _, overhead, list, read] =
            figures[..]
        else {
            panic!("{name}: {figures:?}");
        };
        assert_eq!(actions, if name == "one-input" { 20.0 } else { 2.0 }, "{name}");
        assert!([files, cpu, first, overhead, list, read].iter().all(|&it| it > 0.0), "{name}");
        for (time, multiple) in [(cpu, multiple), (first, first_multiple)] {
            // All three figures are rounded to three digits.
            assert!((time / baseline / multiple - 1.0).abs() < 0.02, "{name}: {figures:?}");
        }
    }
}

#[test]
fn growth_has_a_row_for_the_first_the_last_and_every_nth_action() {
    require_root!();
    let node = Node::temporary(&SETTINGS);
    let rows = table(&node, "inputs-growth", "--data=store --actions=5 --every=3");
    assert_eq!(rows.iter().map(|(actions, _)| actions).collect::<Vec<_>>(), ["1", "3", "5"]);
    for (actions, figures) in &rows {
        let [_, inodes, resident, _, cpu] = figures[..] else { panic!("{figures:?}") };
        assert!(inodes > 1.0 && resident > 0.0 && cpu > 0.0, "{actions}: {figures:?}");
    }
    let (status, _, stderr) = reapi_load(&node, "inputs-growth", "--data=elsewhere");
    assert!(status == Some(2) && stderr.contains("reading elsewhere"), "{stderr}");
}

#[test]
fn a_failed_action_ends_the_benchmark_and_names_its_row() {
    require_root!();
    let node = Node::temporary(&[SETTINGS[0], ("EXECUTION__INPUT_FILES_MAX", "10")]);
    let (status, stdout, stderr) = reapi_load(&node, "inputs", "--actions=1 --shapes=jars");
    assert!(status == Some(2) && stderr.contains("row jars"), "{stderr}");
    assert!(stdout.contains("one-input") && !stdout.contains("jars"), "{stdout}");
}
