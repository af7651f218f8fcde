//! `ringforge explain`.

use proto::reapi::{Digest, Platform, platform::Property};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::digest,
    status_and_output,
};
use serde_json::{Value, json};
use std::{process::Command, time::Duration};

fn start_cache() -> Node {
    Node::temporary(&[("EXECUTION__ENABLED", "false")])
}

fn digest_text(digest: &Digest) -> String {
    format!("{}/{}", digest.hash, digest.size_bytes)
}

/// Without a salt, so that two jobs differ only in what a test changes.
fn job() -> Job {
    let deep = InputTree::new().file("f", "deep");
    let inputs = InputTree::new()
        .directory("d", InputTree::new().directory("e", deep))
        .file("a", "one")
        .directory("same", InputTree::new().file("s", "same"))
        .symlink("z", "a");
    let mut job = Job::new(&["cc", "-O2", "-c", "a.c"])
        .inputs(inputs)
        .variable("LANG", "C")
        .variable("PATH", "/bin")
        .outputs(&["o"]);
    job.action.salt.clear();
    job
}

fn file(name: &str, contents: &str) -> String {
    format!("{name} {}", digest_text(&digest(contents.as_bytes())))
}

fn with_platform(mut job: Job, name: &str, value: &str) -> Job {
    let property = Property { name: name.to_owned(), value: value.to_owned() };
    job.action.platform = Some(Platform { properties: vec![property] });
    job
}

/// Each changed job, with the kind, the name and both sides of the difference to [`job`].
fn changed_jobs() -> Vec<(Job, &'static str, &'static str, Value, Value)> {
    let inputs = |folder: InputTree| Job { inputs: folder, ..job() };
    let with_file_a = |a: &str| {
        let deep = InputTree::new().file("f", "deep");
        InputTree::new()
            .directory("d", InputTree::new().directory("e", deep))
            .file("a", a.to_owned())
            .directory("same", InputTree::new().file("s", "same"))
            .symlink("z", "a")
    };
    let with_deep_file = |contents: &str| {
        let deep = InputTree::new().file("f", contents.to_owned());
        InputTree::new()
            .directory("d", InputTree::new().directory("e", deep))
            .file("a", "one")
            .directory("same", InputTree::new().file("s", "same"))
            .symlink("z", "a")
    };
    let mut executable = with_file_a("one");
    executable.directory.files[0].is_executable = true;
    let mut other_symlink = with_file_a("one");
    other_symlink.directory.symlinks[0].target = "b".to_owned();
    let mut other_argument = job();
    other_argument.command.arguments[1] = "-O3".to_owned();
    let mut more_arguments = job();
    more_arguments.command.arguments.insert(1, "-g".to_owned());
    let mut other_value = job();
    other_value.command.environment_variables[0].value = "de".to_owned();
    let mut salted = job();
    salted.action.salt = b"s\x01".to_vec();
    let original = file("file", "one");
    vec![
        (inputs(with_file_a("two")), "input", "a", json!(original), json!(file("file", "two"))),
        (inputs(executable), "input", "a", json!(original), json!(file("executable", "one"))),
        (
            inputs(with_deep_file("deeper")),
            "input",
            "d/e/f",
            json!(file("file", "deep")),
            json!(file("file", "deeper")),
        ),
        (inputs(other_symlink), "input", "z", json!("symlink to \"a\""), json!("symlink to \"b\"")),
        (
            inputs(with_file_a("one").file("b", "")),
            "input",
            "b",
            json!(null),
            json!(file("file", "")),
        ),
        (other_argument, "argument", "1", json!("\"-O2\""), json!("\"-O3\"")),
        (more_arguments, "argument", "1", json!(null), json!("\"-g\"")),
        (other_value, "variable", "LANG", json!("\"C\""), json!("\"de\"")),
        (job().variable("HOME", ""), "variable", "HOME", json!(null), json!("\"\"")),
        (job().outputs(&["o", "p"]), "output", "p", json!(null), json!("promised")),
        (job().working_directory("d"), "working_directory", "", json!("\"\""), json!("\"d\"")),
        (job().timeout(Duration::from_secs(5)), "timeout", "", json!(null), json!("5s")),
        (job().do_not_cache(), "do_not_cache", "", json!("false"), json!("true")),
        (with_platform(job(), "OS", "x"), "platform", "OS", json!(null), json!("\"x\"")),
        (salted, "salt", "", json!(null), json!("s\\x01")),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_difference_is_reported_and_no_other() {
    let node = start_cache();
    let client = node.client().await;
    let first = job();
    client.put(first.blobs()).await;
    let a = digest_text(&first.digest());
    for (second, kind, name, first_side, second_side) in changed_jobs() {
        client.put(second.blobs()).await;
        let b = digest_text(&second.digest());
        let (status, stdout, stderr) = node.run("explain", &[&a, &b, "--json"]);
        assert_eq!(status, Some(1), "{kind} {name}: {stderr}");
        let report: Value = serde_json::from_str(&stdout).unwrap();
        let expected = json!([{ "kind": kind, "name": name, "a": first_side, "b": second_side }]);
        assert_eq!(report["differences"], expected, "{kind} {name}");
        assert_eq!((&report["same"], &report["left_out"]), (&json!(false), &json!(0)));
        let (status, stdout, _) = node.run("explain", &[&b, &a]);
        assert_eq!(status, Some(1));
        assert!(stdout.starts_with(&format!("{kind} {name}").trim_end().to_owned()), "{stdout}");
    }
    let (status, stdout, _) = node.run("explain", &[&a, &a]);
    assert_eq!((status, &*stdout), (Some(0), "They are the same action.\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_blobs_are_reported_and_a_missing_action_is_an_error() {
    let node = start_cache();
    let client = node.client().await;
    let (first, second) = (job(), job().inputs(InputTree::new().file("a", "one")));
    client.put(first.blobs()).await;
    // Of the second action only the input root is missing.
    let mut blobs = second.blobs();
    blobs.retain(|blob| *blob != second.inputs.encoded());
    client.put(blobs).await;
    let (a, b) = (digest_text(&first.digest()), digest_text(&second.digest()));
    let (status, stdout, stderr) = node.run("explain", &[&a, &b]);
    assert_eq!(status, Some(1), "{stderr}");
    assert!(stdout.contains("which the node does not have"), "{stdout}");
    let absent = digest_text(&digest(b"absent"));
    let unreachable_node = ["--node", "127.0.0.1:1"];
    for (arguments, expected, message) in [
        (&[&*a, &*absent][..], 2, "does not have the action"),
        (&[&*absent, &*absent], 2, "does not have the action"),
        (&[&*a, "nonsense"], 2, "HASH/SIZE"),
        // A blob that is not an action.
        (&[&*a, &*digest_text(&digest(b"one"))], 2, "blob "),
        (&[&*a], 2, "required"),
        (&["//app:main"], 2, "use --target //app:main"),
    ] {
        let (status, _, stderr) = node.run("explain", arguments);
        assert_eq!(status, Some(expected), "{arguments:?}: {stderr}");
        assert!(stderr.contains(message), "{arguments:?}: {stderr}");
    }
    let output = Command::new(binary())
        .arg("explain")
        .args(unreachable_node)
        .args([&a, &b])
        .output()
        .unwrap();
    let (status, _, stderr) = status_and_output(&output);
    assert_eq!(status, Some(2), "{stderr}");
    assert!(stderr.contains("refused"), "{stderr}");
}
