//! Tests of starts that fail: the node prints one line with the cause and changes nothing. Also
//! what a successful start logs.

use crate::restart::blob;
use ringforge_tests::{Node, assert_contains, command, free_port};
use std::{
    ffi::OsStr,
    fs,
    io::{BufRead, BufReader},
    net::TcpListener,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Runs a command that has to fail with one line on stderr, and returns that line.
pub(crate) fn expect_error(mut command: Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("it can be started");
    let stderr = String::from_utf8(stderr).unwrap();
    assert_eq!(status.code(), Some(1), "{status} {stderr}");
    assert_eq!(String::from_utf8(stdout).unwrap(), "", "stdout is empty");
    assert_eq!(stderr.trim_end().lines().count(), 1, "stderr has one line:\n{stderr}");
    assert!(stderr.starts_with("ringforge: "), "{stderr}");
    stderr
}

/// The command that starts a node under a limit of prlimit(1).
pub(crate) fn command_with_limit(limit: &str, directory: &Path) -> Command {
    let plain = command(directory, 0, &[]);
    let mut prlimit = Command::new("prlimit");
    prlimit.arg(limit).arg(plain.get_program()).args(plain.get_args());
    for (name, value) in plain.get_envs() {
        match value {
            Some(value) => prlimit.env(name, value),
            None => prlimit.env_remove(name),
        };
    }
    prlimit
}

#[test]
fn the_startup_log_describes_the_machine() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start(&store);
    let address = node.address();
    let at = store.display().to_string();
    let words = [
        "ringforge",
        "placement",
        "shard",
        "memlock",
        "nofile",
        "io_uring",
        "landlock",
        "namespaces",
        "cgroups",
        "links",
        "data",
        &at,
        "serving",
        &address,
    ];
    assert_contains(&node.log(), &words);
}

#[test]
fn too_few_open_files_are_reported_with_the_remedy() {
    let parent = tempfile::tempdir().unwrap();
    let error = expect_error(command_with_limit("--nofile=200:200", parent.path()));
    assert_contains(&error, &["open files", "200", "ulimit -n"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_nodes_cannot_share_a_data_directory() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start(&store);
    let client = node.client().await;
    let stored = client.put([blob("of the first", 1000)]).await.remove(0);
    let error = expect_error(command(&store, 0, &[]));
    assert_contains(&error, &[&store.display().to_string(), "in use"]);
    assert_eq!(client.read(&stored).await.unwrap(), blob("of the first", 1000));
    node.kill();
    // The lock on the directory ends with its process.
    Node::start(&store).kill();
}

#[test]
fn an_address_in_use_is_reported() {
    let parent = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let error = expect_error(command(&parent.path().join("store"), port, &[]));
    assert_contains(&error, &[&format!("127.0.0.1:{port}")]);
}

#[test]
fn an_unusable_data_directory_is_reported() {
    let parent = tempfile::tempdir().unwrap();
    let file = parent.path().join("file");
    fs::write(&file, "kept").unwrap();
    for directory in [file.clone(), file.join("below"), "/proc/ringforge".into()] {
        let error = expect_error(command(&directory, 0, &[]));
        assert_contains(&error, &[&directory.display().to_string()]);
    }
    assert_eq!(fs::read_to_string(file).unwrap(), "kept");
}

#[test]
fn files_of_others_in_the_data_directory_are_kept() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    fs::create_dir_all(store.join("exec")).unwrap();
    fs::write(store.join("exec/thesis.txt"), "a file of somebody else").unwrap();
    // The node may refuse the directory or use it, but has to keep the file.
    let mut child = command(&store, 0, &[]).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.map_while(Result::ok).find(|line| line.contains("serving"));
    let _ = child.kill();
    child.wait().unwrap();
    assert!(store.join("exec/thesis.txt").exists(), "the file of somebody else is kept");
}

#[test]
fn invalid_settings_are_reported_with_their_place_and_what_was_expected() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let file = parent.path().join("bad.yaml");
    for (text, words) in [
        ("server:\n  lisen: 127.0.0.1:1\n", &["bad.yaml:2", "lisen", "listen"][..]),
        ("server:\n  grace: soon\n", &["bad.yaml:2", "server.grace", "soon"]),
        ("store:\n  segment_bytes: 3\n", &["bad.yaml:2", "store.segment_bytes", "1MiB"]),
        ("server: [\n", &["bad.yaml"]),
        ("nothing:\n  like: this\n", &["bad.yaml:1", "nothing"]),
    ] {
        fs::write(&file, text).unwrap();
        let mut command = command(&store, 0, &[]);
        command.arg("--config").arg(&file);
        assert_contains(&expect_error(command), words);
    }
    for (key, value, words) in [
        ("SERVER__GRACE", "x", &["RINGFORGE__SERVER__GRACE", "server.grace"][..]),
        ("SERVER__NOPE", "x", &["RINGFORGE__SERVER__NOPE"]),
        ("CPUS__DATA", "9999", &["9999"]),
        ("CPUS__SHARDS", "65", &["cpus.shards", "64"]),
        ("SANDBOX__TOOLCHAIN", "usr", &["sandbox.toolchain"]),
    ] {
        assert_contains(&expect_error(command(&store, 0, &[(key, value)])), words);
    }
    let mut absent = command(&store, 0, &[]);
    absent.arg("--config").arg(parent.path().join("absent.yaml"));
    assert_contains(&expect_error(absent), &["absent.yaml"]);
    assert!(!store.exists(), "a failed start does not create the directory");
}

#[test]
fn help_and_version_are_printed() {
    for arguments in [&["--help"][..], &["serve", "--help"], &["--version"]] {
        let output = Command::new(ringforge_tests::binary())
            .args(arguments.iter().map(OsStr::new))
            .output()
            .unwrap();
        assert!(output.status.success(), "{arguments:?}");
        assert!(!output.stdout.is_empty());
    }
    let unknown = Command::new(ringforge_tests::binary()).arg("--nonsense").output().unwrap();
    assert_eq!(unknown.status.code(), Some(2));
}

/// The levels and messages of a log in JSON. Each line has to be an event.
fn json_events(log: &str) -> Vec<(String, String)> {
    let event = |line: &str| {
        let event: serde_json::Value = serde_json::from_str(line).expect(line);
        let fields = event["fields"].as_object().unwrap();
        assert!(fields.values().all(|value| value != "" && !value.is_null()), "{line}");
        let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
        (text(&event["level"]), text(&fields["message"]))
    };
    log.lines().map(event).collect()
}

#[test]
fn a_log_in_json_is_json_from_the_first_line() {
    let parent = tempfile::tempdir().unwrap();
    let settings = [("LOG__FORMAT", "json"), ("EXECUTION__ENABLED", "false")];
    let node = Node::start_with(&parent.path().join("store"), &settings);
    let address = node.address();
    let log = parent.path().join("store.log");
    assert!(node.stop().success());
    let events = json_events(&fs::read_to_string(log).unwrap());
    for start in ["ringforge ", &format!("serving grpc://{address}")] {
        assert!(events.iter().any(|(_, message)| message.starts_with(start)), "{events:?}");
    }

    let port = free_port();
    for (wrong, messages) in [
        (&[("LOG__LEVEL", "loud"), ("STORE__LEASE", "long")][..], 2),
        (&[("TLS__CERTIFICATE", "absent.pem"), ("TLS__KEY", "absent.key")], 1),
    ] {
        let settings = [&settings[..1], wrong].concat();
        let output = command(&parent.path().join("other"), port, &settings).output().unwrap();
        let events = json_events(&String::from_utf8(output.stderr).unwrap());
        assert!(events.iter().all(|(level, _)| level == "ERROR"), "{events:?}");
        assert_eq!((events.len(), output.stdout.len()), (messages, 0), "{events:?}");
        assert_eq!(output.status.code(), Some(1));
    }
}
