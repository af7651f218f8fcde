//! Tests of the limits on memory, CPUs, processes and disk: how an action requests them, waits for
//! them, and learns that it exceeded them, while other actions are not affected.

use crate::executor::usage::usage_of;
use proto::reapi::{ExecuteResponse, execution_stage::Value as Stage};
use ringforge_tests::{
    Node,
    action::Job,
    client::{get_request, operation_metadata},
    cluster::execute_all,
    connected_node::{ConnectedNode, own_node},
    eventually,
    pause_point::{NETWORK, PausePoint},
    require_root,
};
use std::{fs, path::PathBuf, process::Command};
use tonic::Code;

/// An action that allocates this many MiB at once.
fn use_memory(mib: u32) -> Job {
    Job::new(&["dd", "if=/dev/zero", "of=/dev/null", &format!("bs={mib}M"), "count=1"])
}

async fn assert_not_cached(node: &ConnectedNode, job: &Job) {
    let request = get_request(job.digest());
    let found = node.action_cache.clone().get_action_result(request).await;
    assert_eq!(found.unwrap_err().code(), Code::NotFound);
}

fn assert_out_of_memory(response: &ExecuteResponse) {
    assert_eq!(response.status.clone().unwrap_or_default().code, 0, "{response:?}");
    assert_eq!(response.result.as_ref().unwrap().exit_code, 137, "{response:?}");
    assert!(response.message.contains("out of memory"), "{response:?}");
    let bounds = usage_of(response).bounds.unwrap();
    assert!(bounds.out_of_memory && bounds.oom_kills > 0, "{bounds:?}");
}

/// The cgroup directories of the node with this process id.
pub(crate) fn cgroups(pid: u32) -> Vec<PathBuf> {
    let name = format!("ringforge-{pid}-*");
    let find = ["/sys/fs/cgroup", "-type", "d", "-name", &name];
    let found = Command::new("find").args(find).output().unwrap();
    String::from_utf8(found.stdout).unwrap().lines().map(PathBuf::from).collect()
}

#[tokio::test]
async fn an_action_that_runs_out_of_memory_is_told_so_and_not_cached() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "2"), ("SANDBOX__CGROUPS", "required")]).await;
    let bomb = use_memory(256).platform(&[("memory", "64MiB")]);
    // One of its processes is killed, and the script continues with an incomplete result.
    let half = Job::shell("dd if=/dev/zero of=/dev/null bs=256M count=1 || true; echo half > o");
    let half = half.outputs(&["o"]).platform(&[("memory", "64MiB")]);
    let beside = use_memory(64).platform(&[("memory", "256MiB")]);
    let (bombed, besides) = tokio::join!(node.run(&bomb), node.run(&beside));
    assert_out_of_memory(&bombed);
    let usage = usage_of(&besides);
    assert_eq!(besides.result.unwrap().exit_code, 0);
    assert!(usage.memory_bytes_max > 64 << 20 && !usage.bounds.unwrap().out_of_memory, "{usage:?}");
    assert_out_of_memory(&node.run(&half).await);
    for job in [&bomb, &half] {
        assert_not_cached(&node, job).await;
    }
    // The slot can be used again.
    let enough = use_memory(64).platform(&[("memory", "256MiB")]);
    assert_eq!(node.expect_success(&enough).await.exit_code, 0);
}

/// The machine counts all processes that were killed for lack of memory, also those that exceeded
/// the limit of their action.
#[tokio::test]
async fn a_killed_action_is_not_blamed_on_the_memory_of_the_machine() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "2"), ("SANDBOX__CGROUPS", "required")]).await;
    for number in 0..3 {
        let bomb = use_memory(256 + number).platform(&[("memory", "64MiB")]);
        assert_out_of_memory(&node.run(&bomb).await);
        let killed = Job::shell(&format!("echo {number}; kill -9 $$"));
        assert_eq!(node.run(&killed).await.result.unwrap().exit_code, 137);
    }
    let log = node.process.log();
    assert!(!log.contains("the machine ran out of memory"), "{log}");
}

#[tokio::test]
async fn an_action_with_too_many_processes_is_limited_and_told_so() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "2"), ("SANDBOX__CGROUPS", "required")]).await;
    let script = "set +e; for i in 1 2 3 4 5 6 7 8 9 10 11 12; do sleep 1000 & done; exit 3";
    let bomb = Job::shell(script).platform(&[("processes", "8")]);
    let (bombed, beside) = tokio::join!(node.run(&bomb), async {
        node.expect_success(&Job::shell("for i in 1 2 3 4 5 6 7 8; do true & done; wait")).await
    });
    assert_eq!(beside.exit_code, 0);
    assert!(bombed.message.contains("forks were refused"), "{bombed:?}");
    let bounds = usage_of(&bombed).bounds.unwrap();
    assert!(bounds.forks_refused > 0 && bounds.processes == 8, "{bounds:?}");
    assert_ne!(bombed.result.unwrap().exit_code, 0);
}

/// Runs jobs back to back in one slot, so that the node has no idle time to clean up in.
async fn assert_all_succeed_in_one_slot(jobs: Vec<Job>) {
    let node = own_node(&[("EXECUTION__SLOTS", "1"), ("SANDBOX__CGROUPS", "required")]).await;
    for (job, response) in jobs.iter().zip(execute_all(&node, &jobs).await) {
        let response = response.unwrap();
        let code = response.status.as_ref().map_or(0, |status| status.code);
        let exit_code = response.result.as_ref().map(|result| result.exit_code);
        assert_eq!((code, exit_code), (0, Some(0)), "{:?}: {response:?}", job.command.arguments);
    }
}

#[tokio::test]
async fn memory_that_an_action_leaves_does_not_count_against_the_next() {
    require_root!();
    let scripts = [
        "head -c ${MIB}M /dev/zero > /tmp/left",
        "perl -e 'shmwrite(shmget(0, 1 << 20, 01600), q(), 0, 1 << 20) or die for 1 .. $ENV{MIB}'",
        "head -c ${MIB}M /dev/zero > left",
    ];
    // The limit falls, rises and stays the same.
    let sizes = [("128MiB", "80"), ("32MiB", "20"), ("32MiB", "20")];
    let jobs = scripts.iter().flat_map(|script| {
        sizes.map(|(limit, mib)| {
            Job::shell(script).variable("MIB", mib).platform(&[("memory", limit)])
        })
    });
    assert_all_succeed_in_one_slot(jobs.collect()).await;
}

#[tokio::test]
async fn the_previous_sandbox_does_not_count_against_the_limit_on_processes() {
    require_root!();
    // The init, the shell and six children. The file prevents the reuse of the sandbox.
    let script = "for i in 1 2 3 4 5 6; do sleep 1000 & done; : > /tmp/left";
    let job = |_| Job::shell(script).platform(&[("processes", "8")]);
    assert_all_succeed_in_one_slot((0..30).map(job).collect()).await;
}

/// Many files, a deleted file that is still open, and more empty files than allowed.
#[tokio::test]
async fn an_action_that_fills_the_disk_is_killed_and_told_so() {
    require_root!();
    let settings = [
        ("EXECUTION__SLOTS", "4"),
        ("SANDBOX__DISK_BYTES_MAX", "64MiB"),
        ("SANDBOX__DISK_FILES_MAX", "5000"),
    ];
    let node = own_node(&settings).await;
    let fillers = [
        ("i=0; while :; do head -c 4M /dev/zero > f$i; i=$((i+1)); done", "64MiB"),
        ("exec 9> f; rm f; head -c 1G /dev/zero >&9; sleep 1000", "64MiB"),
        ("mkdir d; cd d; i=0; while :; do : > f$i; i=$((i+1)); done", "5000"),
    ];
    let fill = async |(script, limit): (&str, &str)| {
        let job = Job::shell(script);
        let response = node.run(&job).await;
        assert_eq!(response.result.as_ref().unwrap().exit_code, 137, "{script}: {response:?}");
        let message = &response.message;
        assert!(message.contains("out of disk") && message.contains(limit), "{script}: {message}");
        assert_not_cached(&node, &job).await;
    };
    let beside = Job::shell("head -c 30M /dev/zero > o; sleep 3; wc -c < o").outputs(&["o"]);
    let (beside, ..) =
        tokio::join!(node.stdout(&beside), fill(fillers[0]), fill(fillers[1]), fill(fillers[2]));
    assert_eq!(beside.trim(), "31457280");
}

#[tokio::test]
async fn default_limits_apply_to_actions_without_their_own() {
    require_root!();
    let settings = [("SANDBOX__MEMORY_BYTES_DEFAULT", "64MiB"), ("SANDBOX__CPUS_DEFAULT", "1")];
    let node = own_node(&settings).await;
    assert_out_of_memory(&node.run(&use_memory(256)).await);
    let more = use_memory(100).platform(&[("memory", "256MiB")]);
    let response = node.run(&more).await;
    assert_eq!(response.result.as_ref().unwrap().exit_code, 0);
    let bounds = usage_of(&response).bounds.unwrap();
    assert_eq!((bounds.memory_bytes, bounds.cpu_millis), (256 << 20, 1000));
}

#[tokio::test]
async fn an_action_waits_for_free_resources_and_is_refused_beyond_the_total() {
    require_root!();
    let settings = [
        ("EXECUTION__SLOTS", "4"),
        ("EXECUTION__MEMORY_BYTES_MAX", "1GiB"),
        ("EXECUTION__CPUS_MAX", "2"),
    ];
    let node = own_node(&settings).await;
    let long_action = Job::shell("sleep 1000").platform(&[("memory", "700MiB"), ("cpus", "0.5")]);
    let waiting = Job::new(&["true"]).platform(&[("memory", "400MiB")]);
    let fitting = Job::new(&["true"]).platform(&[("memory", "300MiB"), ("cpus", "1.5")]);
    for job in [&long_action, &waiting, &fitting] {
        node.put(job.blobs()).await;
    }
    let mut running = node.start(long_action.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let queued = node.start(waiting.request()).await.unwrap();
    assert_eq!(operation_metadata(&queued.operation).stage, Stage::Queued as i32);
    // This one fits into the free resources and overtakes the other.
    assert_eq!(node.expect_success(&fitting).await.exit_code, 0);
    let request =
        proto::longrunning::CancelOperationRequest { name: running.operation.name.clone() };
    node.operations.clone().cancel_operation(request).await.unwrap();
    assert_eq!(queued.finish().await.unwrap().result.unwrap().exit_code, 0);
    for (name, value, code) in [
        ("memory", "2GiB", Code::FailedPrecondition),
        ("cpus", "2.5", Code::FailedPrecondition),
        ("processes", "1000000", Code::FailedPrecondition),
        ("memory", "much", Code::InvalidArgument),
        ("cpus", "-1", Code::InvalidArgument),
        ("processes", "0", Code::InvalidArgument),
    ] {
        let job = Job::new(&["true"]).platform(&[(name, value)]);
        node.put(job.blobs()).await;
        let refusal = node.execute(job.request()).await.expect_err(value);
        assert_eq!(refusal.code(), code, "{refusal}");
        let message = refusal.message();
        assert!(message.contains(name) && message.contains(value), "{refusal}");
    }
}

#[tokio::test]
async fn cgroups_are_removed_after_each_action_and_after_a_killed_node() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let settings = [("SANDBOX__MEMORY_BYTES_DEFAULT", "256MiB"), ("EXECUTION__SLOTS", "2")];
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    for number in 0..30 {
        let job = Job::shell(&format!("(setsid sleep 100 &) ; echo {number}"));
        assert_eq!(client.expect_success(&job).await.exit_code, 0);
    }
    let pid = node.pid();
    let parents = cgroups(pid);
    assert!(!parents.is_empty(), "{}", node.log());
    let is_slot = |entry: &fs::DirEntry| entry.path().is_dir();
    let slots = |parent_cgroup: &PathBuf| {
        fs::read_dir(parent_cgroup)
            .unwrap()
            .filter(|entry| is_slot(entry.as_ref().unwrap()))
            .count()
    };
    assert!(parents.iter().all(|parent_cgroup| slots(parent_cgroup) <= 2));
    let job = Job::shell("sleep 1000");
    client.put(job.blobs()).await;
    let mut running = client.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    node.kill();
    let node = Node::start_with(&store, &settings);
    // Another node that starts may be about to remove them.
    eventually("they are removed", async || cgroups(pid).is_empty()).await;
    let pid = node.pid();
    assert!(node.stop().success());
    assert_eq!(cgroups(pid), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn an_action_runs_again_after_its_spawner_was_killed() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "1"), NETWORK]).await;
    let pause = PausePoint::new();
    let job = pause.shell("date +%s%N > o").outputs(&["o"]);
    node.put(job.blobs()).await;
    let running = node.start(job.request()).await.unwrap();
    let _killed_with_its_spawner = pause.wait();
    let pid = node.process.pid().to_string();
    let spawner = ["-KILL", "-f", "-P", &pid, "sandbox-spawner"];
    assert!(Command::new("pkill").args(spawner).status().unwrap().success());
    pause.resume();
    let response = running.finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0);
    let result = response.result.unwrap();
    assert_eq!((result.exit_code, result.output_files.len()), (0, 1));
    // Later actions have a new spawner.
    assert_eq!(node.stdout(&Job::shell("echo after")).await, "after\n");
    eventually("it is cached", async || {
        node.execute(job.request()).await.is_ok_and(|again| again.cached_result)
    })
    .await;
}
