//! Tests of a node without root. It executes actions as its own user and logs that this is less
//! safe.

use crate::executor::devices::TestDevices;
use proto::reapi::execution_stage::Value as Stage;
use ringforge_tests::{
    action::{InputTree, Job},
    require_root,
    rootless::{as_nobody, create_home, start},
    until,
};
use std::fs;

#[tokio::test]
async fn a_node_without_root_runs_actions_and_restarts_after_a_kill() {
    require_root!();
    let (home, program) = create_home();
    let devices = TestDevices::create("rootless", &["0"]);
    let device = format!("{}-0", devices.prefix());
    let setting = format!("disk={device}");
    let node = start(home.path(), &program, &[("SANDBOX__DEVICES", &setting)]);
    until("the log says so", || node.log().contains("the node's own user"));
    let client = node.client().await;
    let inputs =
        || InputTree::new().file("in", "kept").directory("d", InputTree::new().file("in", "kept"));
    let overwrite = "chmod -R u+w .; echo bad > in; echo bad > d/in; echo done";
    assert_eq!(client.stdout(&Job::shell(overwrite).inputs(inputs())).await, "done\n");
    assert_eq!(client.stdout(&Job::shell("cat in d/in").inputs(inputs())).await, "keptkept");
    let full = Job::shell(&format!("dd if=/dev/zero of={device} count=1 2>&1 || true"));
    let said = client.stdout(&full.platform(&[("disk", "1")])).await;
    assert!(said.contains("No space left on device"), "{said}");
    // Read-only directories, as Go's module cache has them.
    let script = "mkdir -p m/n; echo x > m/n/f; chmod -R a-w m; echo left; sleep 1000";
    let job = Job::shell(script);
    client.put(job.blobs()).await;
    let mut running = client.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let action_directories = || fs::read_dir(home.path().join("store/exec")).unwrap().flatten();
    let files_exist = || action_directories().any(|root| root.path().join("m/n/f").exists());
    until("the action has created its files", files_exist);
    node.kill();
    assert!(files_exist());
    let node = start(home.path(), &program, &[]);
    assert!(!files_exist(), "{}", node.log());
    let client = node.client().await;
    assert_eq!(client.stdout(&Job::shell("echo again")).await, "again\n");
    assert!(node.stop().success());
}

#[test]
fn a_node_without_root_refuses_separate_users_for_actions() {
    require_root!();
    let (home, program) = create_home();
    let started = as_nobody(&program)
        .args(["serve", "--listen", "127.0.0.1:0", "--data"])
        .arg(home.path().join("store"))
        .env("RINGFORGE__SANDBOX__USERS", "required")
        .output()
        .unwrap();
    let stderr = String::from_utf8(started.stderr).unwrap();
    assert!(!started.status.success() && stderr.contains("sandbox.users: auto"), "{stderr}");
}
