//! A build goes on while its node is killed and started again. Bazel has to find its uploads and
//! its actions forgotten, and neither may be the end of the build.

use crate::bazel::{execute_on, runs::Bazel};
use ringforge_tests::{Node, TOOLCHAIN_LINKS, binary, build_tools::has_bazel, free_port, until};
use std::{fs, net::SocketAddr, process::Command, thread};
use tempfile::TempDir;

const KILLS: usize = 2;

#[test]
#[ignore = "full tier: slow"]
fn a_build_survives_a_node_that_is_killed_and_started_again() {
    if !has_bazel() {
        return;
    }
    let store = TempDir::new().unwrap();
    let bazel = Bazel::new();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let settings = [TOOLCHAIN_LINKS];
    let start =
        || Node::start_with_command(Command::new(binary()), store.path(), address, &settings);
    let mut node = start();
    let target = execute_on(&node);
    bazel.clean();
    thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            for _ in 0..KILLS {
                let exec = store.path().join("exec");
                until("an action runs", || fs::read_dir(&exec).unwrap().next().is_some());
                node.kill();
                node = start();
            }
            node
        });
        let targets = ["//grid/...", "--remote_retries=20"];
        bazel.test("execute, node killed", &target, &targets);
        assert!(restarts.join().unwrap().stop().success());
    });
}
