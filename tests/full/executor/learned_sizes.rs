//! Tests of actions that declare no size: the node learns what they need, and retries those that
//! the kernel kills because the machine is out of memory.

use proto::{longrunning::GetOperationRequest, reapi::execution_stage::Value as Stage};
use ringforge_tests::{
    Node,
    action::Job,
    binary,
    client::{Client, ExecutionStream, get_request, operation_metadata},
    eventually, free_port,
    pause_point::{NETWORK, PausePoint},
    require_root,
};
use std::{fs, net::SocketAddr, path::PathBuf, process::Command, thread};
use tempfile::TempDir;
use tonic::Code;

/// A node in a memory cgroup of 400 MiB, as in a small pod.
struct SmallMachine {
    node: Option<Node>,
    cgroup: PathBuf,
    directory: TempDir,
}

impl SmallMachine {
    async fn start(cgroups: &str) -> (Self, Client) {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let v1 = own.lines().find_map(|line| line.split_once(":memory:"));
        let (parent, limits) = match v1 {
            Some((_, own)) => (
                format!("/sys/fs/cgroup/memory{own}"),
                [("memory.limit_in_bytes", "400M"), ("memory.swappiness", "0")],
            ),
            // In version 2 a cgroup with processes can't give controllers to its children.
            None => {
                ("/sys/fs/cgroup".to_owned(), [("memory.max", "400M"), ("memory.swap.max", "0")])
            }
        };
        let port = free_port();
        let cgroup = PathBuf::from(parent).join(format!("small-machine-{port}"));
        fs::create_dir_all(&cgroup).unwrap();
        let mut machine = Self { node: None, cgroup, directory: tempfile::tempdir().unwrap() };
        for (file, value) in limits.map(|(name, value)| (machine.cgroup.join(name), value)) {
            // A kernel without swap has no file for it.
            if file.exists() {
                fs::write(file, value).unwrap();
            }
        }
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#]);
        command.arg(&machine.cgroup).arg(binary());
        let settings = [("EXECUTION__SLOTS", "2"), ("SANDBOX__CGROUPS", cgroups), NETWORK];
        let (store, address) =
            (machine.directory.path().join("store"), SocketAddr::from(([127, 0, 0, 1], port)));
        let node = Node::start_with_command(command, &store, address, &settings);
        let client = node.client().await;
        machine.node = Some(node);
        (machine, client)
    }

    async fn stop(mut self) {
        assert!(self.node.take().unwrap().stop().success());
        eventually("the cgroup is removed", async || self.remove_cgroup()).await;
    }

    fn remove_cgroup(&self) -> bool {
        let mut find = Command::new("find");
        find.arg(&self.cgroup).args(["-type", "d", "-delete"]).output().unwrap();
        !self.cgroup.exists()
    }
}

impl Drop for SmallMachine {
    fn drop(&mut self) {
        if thread::panicking() {
            self.node = None;
            self.remove_cgroup();
        }
    }
}

/// A command that fills this many MiB, and holds them while it runs the rest of its arguments.
/// Without cgroups, the node must see it in a sample before it is killed.
fn fill(mebibytes: u32) -> String {
    format!("perl -e '$x = 1; $x x= {mebibytes} << 20; select $n, $n, $n, 0.2; system @ARGV'")
}

async fn start(client: &Client, job: &Job) -> ExecutionStream {
    client.put(job.blobs()).await;
    client.start(job.request()).await.unwrap()
}

async fn stage(client: &Client, execution: &ExecutionStream) -> Stage {
    let request = GetOperationRequest { name: execution.operation.name.clone() };
    let operation = client.operations.clone().get_operation(request).await.unwrap();
    operation_metadata(operation.get_ref()).stage()
}

#[tokio::test]
async fn actions_that_do_not_fit_together_run_one_by_one_once_known_also_after_a_restart() {
    require_root!();
    let (directory, pause) = (tempfile::tempdir().unwrap(), PausePoint::new());
    let store = directory.path().join("store");
    let settings = [("EXECUTION__SLOTS", "3"), ("EXECUTION__MEMORY_BYTES_MAX", "160MiB"), NETWORK];
    let jobs = [1, 2].map(|number| {
        let script = format!("dd if=/dev/zero of=/dev/null bs=100M count=1 # {number}");
        pause.shell(&script).do_not_cache()
    });
    let mut node = Node::start_with(&store, &settings);
    for (is_known, restarts) in [(false, false), (true, false), (true, true)] {
        if restarts {
            assert!(node.stop().success());
            node = Node::start_with(&store, &settings);
        }
        let client = node.client().await;
        let first = start(&client, &jobs[0]).await;
        let paused = pause.wait();
        let second = start(&client, &jobs[1]).await;
        if is_known {
            client.expect_success(&Job::new(&["true"]).do_not_cache()).await;
            assert_eq!(stage(&client, &second).await, Stage::Queued, "restarted: {restarts}");
        } else {
            pause.resume();
        }
        drop(paused);
        if is_known {
            pause.resume();
        }
        for execution in [first, second] {
            assert_eq!(execution.finish().await.unwrap().result.unwrap().exit_code, 0);
        }
    }
}

#[tokio::test]
async fn an_action_that_lost_a_child_to_a_neighbour_runs_again_whatever_its_exit_code() {
    require_root!();
    for (cgroups, on_failure) in
        [("required", "echo half"), ("required", "exit 1"), ("off", "echo half"), ("off", "exit 1")]
    {
        let (machine, client) = SmallMachine::start(cgroups).await;
        let pause = PausePoint::new();
        let script = format!("{} \"$@\" || {on_failure}", fill(270));
        let command = pause.command("", "whole\n");
        let arguments =
            ["sh", "-c", &script, "sh"].into_iter().chain(command.iter().map(String::as_str));
        let victim = start(&client, &Job::new(&arguments.collect::<Vec<_>>())).await;
        let _killed = pause.wait();
        // The kernel kills the larger process when this one has about 100 MiB.
        let neighbour = start(&client, &Job::shell(&format!("{} true", fill(200)))).await;
        pause.resume();
        assert_eq!(neighbour.finish().await.unwrap().result.unwrap().exit_code, 0);
        let response = victim.finish().await.unwrap();
        assert!(response.message.contains("memory"), "{cgroups}, {on_failure}: {response:?}");
        let result = response.result.unwrap();
        let stdout = client.read(&result.stdout_digest.unwrap()).await.unwrap();
        assert_eq!((result.exit_code, &*stdout), (0, &b"whole\n"[..]), "{cgroups}, {on_failure}");
        machine.stop().await;
    }
}

#[tokio::test]
async fn an_action_that_is_larger_than_the_machine_is_told_so_and_not_cached() {
    require_root!();
    let (machine, client) = SmallMachine::start("required").await;
    let job = Job::shell(&format!("echo started; {} true || true", fill(600)));
    let response = client.run(&job).await;
    let status = response.status.unwrap();
    assert_eq!(status.code, Code::ResourceExhausted as i32, "{status:?}");
    assert!(status.message.contains("the machine ran out of memory"), "{status:?}");
    let stdout = response.result.unwrap().stdout_digest.unwrap();
    assert_eq!(client.read(&stdout).await.unwrap(), "started\n");
    let request = get_request(job.digest());
    let found = client.action_cache.clone().get_action_result(request).await;
    assert_eq!(found.unwrap_err().code(), Code::NotFound);
    client.expect_success(&Job::new(&["true"])).await;
    machine.stop().await;
}
