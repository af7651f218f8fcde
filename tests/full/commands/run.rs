//! `ringforge run`.

use ringforge_tests::{
    Node, action::Job, binary, pause_point::PausePoint, random_bytes, require_root,
    status_and_output, until, watchdog::Watchdog,
};
use std::{
    fs,
    io::{BufRead, BufReader, Read},
    os::unix::fs::PermissionsExt,
    process::{Child, ChildStdout, Command, Stdio},
};

#[test]
fn a_command_gets_its_inputs_and_its_outputs_are_downloaded() {
    require_root!();
    let node = Node::temporary(&[]);
    let path = |name: &str| node.directory().join(name);
    fs::create_dir_all(path("in/sub")).unwrap();
    fs::write(path("in/sub/text"), "inside\n").unwrap();
    // Too large for a batch.
    fs::write(path("in/large"), random_bytes("large input", 3 << 20)).unwrap();
    fs::write(path("in/tool"), "#!/bin/sh\ncat sub/text; echo $GREETING >&2\n").unwrap();
    fs::set_permissions(path("in/tool"), fs::Permissions::from_mode(0o755)).unwrap();
    std::os::unix::fs::symlink("sub/text", path("in/link")).unwrap();
    let script = "./tool; cp large copy; chmod +x copy; mkdir -p d/e; echo deep > d/e/f; \
                  ln -s e/f d/l; readlink link; exit 3";
    let arguments = [
        "--input",
        "in",
        "--output",
        "copy",
        "--output",
        "d",
        "--env",
        "GREETING=hello",
        "--platform",
        "OSFamily=linux",
        "--timeout",
        "1m",
        "--download",
        "out",
        "--",
        "/bin/sh",
        "-c",
        script,
    ];
    // The download replaces a file that exists.
    fs::create_dir(path("out")).unwrap();
    fs::write(path("out/copy"), "before").unwrap();
    let (status, stdout, stderr) = node.run("run", &arguments);
    assert_eq!((status, &*stdout), (Some(3), "inside\nsub/text\n"), "{stderr}");
    assert!(stderr.contains("hello\n"), "{stderr}");
    let last = stderr.lines().last().unwrap();
    for part in ["exit status 3, ran on ", "upload ", "queue ", "inputs ", "run ", " total"] {
        assert!(last.contains(part), "{part}: {stderr}");
    }
    assert!(fs::read(path("out/copy")).unwrap() == fs::read(path("in/large")).unwrap());
    let mode = fs::metadata(path("out/copy")).unwrap().permissions().mode();
    assert_eq!(mode & 0o111, 0o111, "{mode:o}");
    assert_eq!(fs::read_to_string(path("out/d/e/f")).unwrap(), "deep\n");
    assert_eq!(fs::read_link(path("out/d/l")).unwrap().to_str(), Some("e/f"));
}

#[test]
fn a_cached_result_is_shown_like_a_new_one() {
    require_root!();
    let node = Node::temporary(&[]);
    let run = |options: &[&str]| {
        let command = ["--", "cat", "/proc/sys/kernel/random/uuid"];
        let (status, stdout, stderr) = node.run("run", &[options, &command].concat());
        assert_eq!(status, Some(0), "{stderr}");
        (stdout, stderr)
    };
    let (first, stderr) = run(&[]);
    assert!(stderr.contains("ran on ") && first.len() == 37, "{stderr}");
    let (second, stderr) = run(&[]);
    assert_eq!(second, first);
    assert!(stderr.contains("cached, originally ran on "), "{stderr}");
    let (third, _) = run(&["--again"]);
    assert_ne!(third, first);
    assert_eq!(run(&[]).0, third);
    let (stdout, stderr) = run(&["--quiet"]);
    assert_eq!((stdout, &*stderr), (third.clone(), ""));
    assert_ne!(run(&["--do-not-cache"]).0, run(&["--do-not-cache"]).0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_is_executed_by_its_digest() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let job = Job::shell("echo by digest; exit 7");
    client.put(job.blobs()).await;
    let digest = format!("{}/{}", job.digest().hash, job.digest().size_bytes);
    let (status, stdout, stderr) = node.run("run", &["--action", &digest]);
    assert_eq!((status, &*stdout), (Some(7), "by digest\n"), "{stderr}");
    let absent = Job::shell("echo absent").digest();
    let absent = format!("{}/{}", absent.hash, absent.size_bytes);
    let (status, stdout, stderr) = node.run("run", &["--action", &absent]);
    assert_eq!((status, &*stdout), (Some(125), ""), "{stderr}");
    assert!(stderr.contains(&absent), "{stderr}");
}

#[test]
fn exit_statuses_tell_failures_of_the_command_from_failures_of_ringforge() {
    require_root!();
    let node = Node::temporary(&[]);
    let absent = format!("{:064}/1", 1);
    for (arguments, expected, message) in [
        (&["--", "true"][..], 0, "exit status 0"),
        (&["--", "false"], 1, "exit status 1"),
        (&["--", "/bin/sh", "-c", "kill -9 $$"], 137, "exit status 137"),
        (&["--", "/no/such/program"], 127, "No such file or directory"),
        (&["--directory", "absent", "--", "true"], 125, "working directory"),
        (&["--platform", "OSFamily=other", "--", "true"], 125, "OSFamily"),
        (&["--platform", "memory=lots", "--", "true"], 125, "is not a size"),
        (&["--input", "absent", "--", "true"], 125, "--input: absent: No such file"),
        (&["--output", "../out", "--", "true"], 2, "../out"),
        (&["--output", "/out", "--", "true"], 2, "/out"),
        (&["--env", "A=1", "--env", "A=2", "--", "true"], 2, "--env A is given twice"),
        (&["--env", "nonsense", "--", "true"], 2, "KEY=VALUE"),
        (&["--action", "nonsense"], 2, "HASH/SIZE"),
        (&["--action", &absent, "--", "true"], 2, "cannot be used with"),
        (&["--input", "absent"], 2, "a command after --, or --action"),
        (&[], 2, "a command after --, or --action"),
    ] {
        let (status, _, stderr) = node.run("run", arguments);
        assert_eq!(status, Some(expected), "{arguments:?}: {stderr}");
        assert!(stderr.contains(message), "{arguments:?}: {stderr}");
    }
    // On a busy machine the time may be over before the action prints.
    assert!(["1s", "10s", "60s"].into_iter().any(|timeout| {
        let script = "echo begun; sleep 1000";
        let arguments = ["--timeout", timeout, "--", "/bin/sh", "-c", script];
        let (status, stdout, stderr) = node.run("run", &arguments);
        assert_eq!(status, Some(124), "{stderr}");
        assert!(stderr.contains("timeout"), "{stderr}");
        stdout == "begun\n"
    }));
    let tls = format!("grpcs://{}", node.address());
    for (node, expected, message) in [
        ("127.0.0.1:1", 125, "refused"),
        (&*tls, 125, "there is no TLS on that port"),
        ("host", 2, "the port is missing"),
    ] {
        let output = Command::new(binary()).args(["run", "--node", node, "--", "true"]).output();
        let (status, _, stderr) = status_and_output(&output.unwrap());
        assert_eq!(status, Some(expected), "{stderr}");
        assert!(stderr.contains(message) && stderr.lines().count() == 1, "{stderr}");
    }
}

#[test]
fn an_output_that_the_command_did_not_create_is_an_error() {
    require_root!();
    let node = Node::temporary(&[]);
    fs::write(node.directory().join("file"), "").unwrap();
    for (arguments, expected, message) in [
        (
            &["--output", "o", "--output", "*.o", "--", "touch", "o"][..],
            123,
            "missing output: *.o\n",
        ),
        // The exit status of the command takes precedence.
        (&["--output", "o", "--", "false"], 1, "missing output: o\n"),
        // Other spellings of the same path.
        (&["--output", "./d/", "--output", "d//e", "--", "mkdir", "-p", "d/e"], 0, ""),
        (&["--download", "out", "--", "true"], 0, "nothing to download"),
        (&["--output", "o", "--download", "file", "--", "touch", "o"], 125, "exit status 0, ran"),
    ] {
        let (status, _, stderr) = node.run("run", arguments);
        assert_eq!(status, Some(expected), "{arguments:?}: {stderr}");
        assert!(stderr.contains(message), "{arguments:?}: {stderr}");
        assert_eq!(
            stderr.matches("missing output").count(),
            message.matches("missing output").count()
        );
    }
}

#[test]
fn a_command_killed_at_its_memory_limit_says_so() {
    require_root!();
    let node = Node::temporary(&[("SANDBOX__CGROUPS", "required")]);
    let options = ["--quiet", "--platform", "memory=16MiB"];
    let allocate = ["--", "/usr/bin/perl", "-e", "my $x = 'x' x (64 << 20)"];
    let (status, _, stderr) = node.run("run", &[&options[..], &allocate].concat());
    assert_eq!(status, Some(137), "{stderr}");
    assert!(stderr.contains("out of memory") && stderr.contains("16MiB"), "{stderr}");
}

#[test]
fn output_is_shown_while_the_action_runs() {
    require_root!();
    let node = Node::temporary(&[("SANDBOX__NETWORK", "true")]);
    let pause = PausePoint::new();
    let mut child = node
        .command("run")
        .args(["--quiet", "--"])
        .args(pause.command("begun\n", "ended\n"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let _watchdog = Watchdog::of_reads("ringforge run", &child);
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    // The action still runs: it waits at the pause point.
    assert_eq!(line, "begun\n");
    pause.resume();
    let mut rest = String::new();
    stdout.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "ended\n");
    let (status, _, stderr) = status_and_output(&child.wait_with_output().unwrap());
    assert_eq!((status, &*stderr), (Some(0), "to stderr\n"));
}

/// Starts `ringforge run` with a script and waits for its first line, `begun`. Returns the process
/// and its stdout.
fn start_and_wait_for_output(node: &Node, script: &str) -> (Child, BufReader<ChildStdout>) {
    let mut child = node
        .command("run")
        .args(["--", "/bin/sh", "-c", script])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let _watchdog = Watchdog::of_reads("ringforge run", &child);
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    assert_eq!(line, "begun\n");
    (child, stdout)
}

fn wait_for_exit(mut child: Child) -> Option<i32> {
    let mut status = None;
    until("the command exits", || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    status.unwrap().code()
}

#[test]
fn a_signal_or_a_closed_pipe_cancels_the_action() {
    require_root!();
    let node = Node::temporary(&[("EXECUTION__SLOTS", "1")]);
    let assert_slot_is_free = || {
        let (status, _, stderr) = node.run("run", &["--again", "--", "true"]);
        assert_eq!(status, Some(0), "{stderr}");
    };
    for (signal, status) in [("INT", 130), ("TERM", 143), ("HUP", 129)] {
        // The pipe stays open: the signal alone has to cancel the action.
        let (child, _stdout) = start_and_wait_for_output(&node, "echo begun; sleep 100000");
        let killed = Command::new("kill").args(["-s", signal, &child.id().to_string()]).status();
        assert!(killed.unwrap().success());
        assert_eq!(wait_for_exit(child), Some(status), "{signal}");
        assert_slot_is_free();
    }
    // A signal before the node has reported that the action runs.
    let mut child = node.command("run");
    let mut child = child.args(["--", "sleep", "100000"]).stderr(Stdio::piped()).spawn().unwrap();
    let _watchdog = Watchdog::of_reads("ringforge run", &child);
    BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    let killed = Command::new("kill").args(["-s", "INT", &child.id().to_string()]).status();
    assert!(killed.unwrap().success());
    wait_for_exit(child);
    assert_slot_is_free();
    let (child, stdout) =
        start_and_wait_for_output(&node, "echo begun; while sleep 0.1; do echo more; done");
    drop(stdout);
    assert_eq!(wait_for_exit(child), Some(141));
    assert_slot_is_free();
}

#[test]
fn a_command_that_waits_for_a_slot_says_so() {
    require_root!();
    let node = Node::temporary(&[("EXECUTION__SLOTS", "1")]);
    let (mut holder, _stdout) = start_and_wait_for_output(&node, "echo begun; sleep 100000");
    let mut waiting =
        node.command("run").args(["--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    let _watchdog = Watchdog::of_reads("ringforge run", &waiting);
    let mut stderr = BufReader::new(waiting.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(stderr.any(|line| line.contains("queued")));
    for process in [&mut waiting, &mut holder] {
        process.kill().unwrap();
        process.wait().unwrap();
    }
}

#[test]
fn the_output_of_a_discarded_run_is_not_mixed_with_that_of_the_result() {
    require_root!();
    let node = Node::temporary(&[]);
    // The warm run ends once the client has printed its line.
    let script = "if [ -e /tmp/f ]; then echo warm; echo warm >&2; exec sleep 600.97; fi
        touch /tmp/f; echo the cold run; echo the cold run >&2";
    let mut command = Command::new(binary());
    command.args(["run", "--node", &node.address(), "--again", "--quiet"]);
    command.args(["--platform", "recycle-runner=true", "--", "sh", "-c", script]);
    assert!(command.output().unwrap().status.success());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(stderr.any(|line| line == "warm"));
    let end_warm_run = || {
        until("the warm run is ended", || {
            Command::new("pkill").args(["-xf", "sleep 600.97"]).status().unwrap().success()
        });
    };
    end_warm_run();
    let rest = Vec::from_iter(stderr);
    assert!(
        rest.len() == 2 && rest[0].contains("restarts") && rest[1] == "the cold run",
        "{rest:?}"
    );
    assert_eq!(child.wait_with_output().unwrap().stdout, b"the cold run\n");

    // The second run prints nothing.
    let script = "if [ -e /tmp/g ]; then echo warm >&2; exec sleep 600.97; fi; touch /tmp/g";
    let mut command = node.command("run");
    command.args([
        "--again",
        "--quiet",
        "--platform=recycle-runner=true",
        "--",
        "sh",
        "-c",
        script,
    ]);
    assert!(command.output().unwrap().status.success());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(stderr.any(|line| line == "warm"));
    end_warm_run();
    assert!(stderr.any(|line| line.contains("restarts")) && child.wait().unwrap().success());
}
