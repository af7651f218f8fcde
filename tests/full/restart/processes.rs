//! Tests of what a node inherits from the process that starts it, and of its spawner process.

use crate::restart::eventually;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::Client,
    command, free_port, require_root,
};
use std::{
    fs,
    net::TcpStream,
    process::{Child, Command, Stdio},
};

/// A process that is killed when it is dropped.
struct ChildProcess(Child);

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn file_modes_do_not_depend_on_the_umask() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let port = free_port();
    let plain = command(&parent.path().join("store"), port, &[]);
    let mut with_umask = Command::new("/bin/sh");
    with_umask.args(["-c", "umask 077; exec \"$0\" \"$@\""]);
    with_umask.arg(plain.get_program()).args(plain.get_args());
    with_umask.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
    with_umask.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let node = ChildProcess(with_umask.spawn().unwrap());
    eventually("the node listens", || TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
    let client = Client::connect(&format!("127.0.0.1:{port}")).await;
    let inputs = InputTree::new()
        .file("empty", "")
        .file("file", "some")
        .executable("tool", "#!/bin/sh\n")
        .directory("d", InputTree::new().file("large", vec![7; 300_000]));
    let job = Job::new(&["/usr/bin/stat", "-c", "%a", "empty", "file", "tool", "d", "d/large"])
        .inputs(inputs);
    assert_eq!(client.stdout(&job).await, "644\n644\n755\n755\n644\n");
    drop((client, node));
}

/// README.md starts a node like this, with its data in `./data`.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_runs_actions_with_a_relative_data_directory() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut node = Command::new(binary());
    node.args(["serve", "--listen", &format!("127.0.0.1:{port}")]).current_dir(directory.path());
    node.env("RINGFORGE__STORE__FREE_BYTES_MIN", "0");
    let node = ChildProcess(node.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap());
    eventually("the node listens", || TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
    let client = Client::connect(&format!("127.0.0.1:{port}")).await;
    assert_eq!(client.stdout(&Job::shell("echo built")).await, "built\n");
    assert!(directory.path().join("data").is_dir());
    drop((client, node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_killed_spawner_is_replaced() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    assert_eq!(client.stdout(&Job::shell("echo before")).await, "before\n");
    let pid = node.pid();
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let spawner = children.split_whitespace().next().expect("the spawner").to_owned();
    assert!(Command::new("kill").args(["-s", "KILL", &spawner]).status().unwrap().success());
    assert_eq!(client.stdout(&Job::shell("echo after")).await, "after\n");
    drop((client, node));
}
