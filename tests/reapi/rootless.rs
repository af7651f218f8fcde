//! Tests of a node without root. It executes actions as its own user and logs that this is less
//! safe.

use crate::{devices::TestDevices, nodes::can_execute};
use proto::reapi::execution_stage::Value as Stage;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::Client,
    free_port, until,
};
use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// The user id of nobody.
const NOBODY: u32 = 65534;

/// A directory of that user with a copy of the program, which the user could not read elsewhere.
pub(crate) fn create_home() -> (TempDir, PathBuf) {
    let home = tempfile::tempdir().unwrap();
    chown(home.path(), Some(NOBODY), Some(NOBODY)).unwrap();
    let program = home.path().join("ringforge");
    fs::copy(binary(), &program).unwrap();
    (home, program)
}

fn as_nobody(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    let user = NOBODY.to_string();
    command.args(["--reuid", &user, "--regid", &user, "--clear-groups", "--inh-caps=-all"]);
    command.arg(program);
    command
}

pub(crate) fn start(home: &Path, program: &Path, settings: &[(&str, &str)]) -> Node {
    let at = SocketAddr::from(([127, 0, 0, 1], free_port()));
    Node::start_with_command(as_nobody(program), &home.join("store"), at, settings)
}

/// Starts a node as root that can't mount anything on the host, as in an unprivileged container.
pub(crate) fn start_without_cap_sys_admin(store: &Path, settings: &[(&str, &str)]) -> Node {
    let mut command = Command::new("setpriv");
    command.args(["--inh-caps=-all", "--bounding-set=-sys_admin"]).arg(binary());
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    Node::start_with_command(command, store, address, settings)
}

#[tokio::test]
async fn a_node_without_root_runs_actions_and_restarts_after_a_kill() {
    if !can_execute() {
        return;
    }
    let (home, program) = create_home();
    let devices = TestDevices::create("rootless", &["0"]);
    let device = format!("{}-0", devices.prefix());
    let setting = format!("disk={device}");
    let node = start(home.path(), &program, &[("SANDBOX__DEVICES", &setting)]);
    until("the log says so", || node.log().contains("the node's own user"));
    let client = Client::connect(&node.address()).await;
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
    let client = Client::connect(&node.address()).await;
    assert_eq!(client.stdout(&Job::shell("echo again")).await, "again\n");
    assert!(node.stop().success());
}

#[test]
fn a_node_without_root_refuses_separate_users_for_actions() {
    if !can_execute() {
        return;
    }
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
