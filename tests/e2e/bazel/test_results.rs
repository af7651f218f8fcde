//! What Bazel reports of tests that ran on a node: flaky ones, one that hangs, and one in an image.

use crate::bazel::{execute_on, runs::Bazel};
use ringforge_tests::{Node, TOOLCHAIN_LINKS, answers::Answers, build_tools::has_bazel, image};
use std::{fmt::Write as _, fs, os::unix::fs::PermissionsExt};
use tempfile::TempDir;

/// What the image needs to run a test of Bazel.
const TEST_PROGRAMS: [&str; 21] = [
    "bash", "basename", "cat", "cut", "date", "dirname", "env", "expr", "grep", "kill", "ln", "ls",
    "mkdir", "mktemp", "rm", "sed", "sh", "sleep", "tee", "touch", "tr",
];

/// Names, further attributes, and scripts. ASK is how the flaky test learns its exit code.
const TESTS: [(&str, &str, &str); 4] = [
    ("flaky", "flaky = True,", "ASK; exit $answer"),
    ("endless", "timeout = \"short\",", "trap '' TERM; sleep 1000"),
    (
        "imaged",
        "exec_properties = {\"container-image\": \"docker://tools\"},",
        "test -e /etc/image",
    ),
    ("plain", "", "test ! -e /etc/image"),
];

#[test]
#[ignore = "full tier: slow"]
fn bazel_reports_tests_that_are_flaky_hang_or_have_an_image() {
    if !has_bazel() {
        return;
    }
    let directory = TempDir::new().unwrap();
    let root = directory.path().join("image");
    image::create_with_programs(&root, &TEST_PROGRAMS);
    fs::write(root.join("etc/image"), "").unwrap();
    let exit_codes = Answers::start(&["1", "0"]);
    let bazel = Bazel::new();
    let package = bazel.workspace().join("rough");
    fs::create_dir(&package).unwrap();
    let mut rules = String::new();
    for (name, more, script) in TESTS {
        let path = package.join(format!("{name}.sh"));
        fs::write(&path, format!("#!/bin/bash\n{}\n", script.replace("ASK", &exit_codes.script)))
            .unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        writeln!(rules, "sh_test(name = {name:?}, srcs = [\"{name}.sh\"], {more})").unwrap();
    }
    fs::write(package.join("BUILD"), rules).unwrap();
    let images = format!("tools={}", root.display());
    let settings = [("SANDBOX__NETWORK", "true"), ("SANDBOX__IMAGES", &images), TOOLCHAIN_LINKS];
    let node = Node::start_with(&directory.path().join("store"), &settings);
    // Five seconds for the endless test alone, whose timeout is short.
    let timeouts = "--test_timeout=5,300,900,3600";
    let flag = execute_on(&node).flag;
    let output = bazel.run(&["test", "--config=execute", &flag, timeouts, "//rough/..."]);
    fs::remove_dir_all(&package).unwrap();
    let output_text = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    let output_text = output_text.concat();
    for (name, result) in
        [("flaky", "FLAKY"), ("endless", "TIMEOUT"), ("imaged", "PASSED"), ("plain", "PASSED")]
    {
        let result = output_text
            .lines()
            .any(|line| line.contains(&format!("rough:{name} ")) && line.contains(result));
        assert!(result, "{name}\n{output_text}\n{}", node.log());
    }
}
