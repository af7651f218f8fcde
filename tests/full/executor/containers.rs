//! The sandbox of an action with `init-dockerd`, with a stand-in for the engine. tests/full/clients
//! has the real one.

use proto::{longrunning::CancelOperationRequest, reapi::execution_stage::Value as Stage};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    connected_node::{ConnectedNode, own_node},
    count_sleep_processes, eventually, require_root, skip,
};
use std::{path::Path, process::Command, time::Duration};
use tonic::Code;

const ALLOW: (&str, &str) = ("SANDBOX__CONTAINERS_ON_REQUEST", "true");
const ENGINE: &str = "#!/bin/sh\necho API listen on; exec sleep 1000";
/// Runs a command as a container would: as another user, in further namespaces.
const CONTAINER: &str = "unshare -mnpf --mount-proc setpriv --reuid 999 --regid 999 --clear-groups";

fn job_with(engine: &'static str, script: &str, properties: &[(&str, &str)]) -> Job {
    let job = Job::shell(script).inputs(InputTree::new().executable("dockerd", engine));
    let properties = [&[("init-dockerd", "true")], properties].concat();
    job.variable("PATH", "/exec:/usr/bin:/usr/sbin").platform(&properties)
}

fn job(script: &str) -> Job {
    job_with(ENGINE, script, &[])
}

fn has_files_of_containers(directory: &Path) -> bool {
    let mut find = Command::new("find");
    !find.arg(directory).args(["-uid", "+1879048191"]).output().unwrap().stdout.is_empty()
}

async fn node_with(settings: &[(&str, &str)]) -> ConnectedNode {
    own_node(&[&[ALLOW], settings].concat()).await
}

#[tokio::test]
async fn containers_need_the_setting_and_an_engine_that_starts() {
    require_root!();
    let refused = own_node(&[]).await.expect_failure(&job("true")).await;
    assert_eq!(refused.code, Code::FailedPrecondition as i32);
    assert!(refused.message.contains("sandbox.containers_on_request"), "{refused:?}");
    let node = node_with(&[]).await;
    let broken = job_with("#!/bin/sh\necho no storage driver; exit 1", "echo ran", &[]);
    let response = node.run(&broken).await;
    let (status, result) = (response.status.unwrap(), response.result.unwrap());
    assert!(status.message.contains("can't start dockerd: no storage driver"), "{status:?}");
    let errors = node.read(&result.stderr_digest.unwrap()).await.unwrap();
    assert_eq!((status.code, result.stdout_digest), (Code::FailedPrecondition as i32, None));
    assert_eq!(errors, "sandbox: dockerd did not start:\nno storage driver\n");
    let plain = Job::shell("id -u; ls -d /var/lib/docker /sys/class 2>/dev/null || true");
    assert_eq!(node.stdout(&plain).await, "1000\n");
    let root = Job::shell("true").platform(&[("dockerRunAsRoot", "true")]);
    assert!(node.expect_failure(&root).await.message.contains("sandbox.root_on_request"));
}

#[tokio::test]
async fn root_has_other_users_and_a_private_network_and_their_outputs_are_stored() {
    require_root!();
    let node = node_with(&[("SANDBOX__NETWORK", "true")]).await;
    let script = format!(
        "id -u; ls /sys/class/net | grep -v 'tun\\|sit'; chown 65536 . 2>/dev/null || echo limited
        chmod 700 out; chown 999 out; {CONTAINER} sh -c 'umask 77; id -u >out/small
        head -c 2M /dev/zero >out/large'"
    );
    let job = job_with(ENGINE, &script, &[("network", "false")]);
    let result = node.expect_success(&job.outputs(&["out/large", "out/small"])).await;
    assert_eq!(node.read(&result.stdout_digest.unwrap()).await.unwrap(), "0\nlo\nlimited\n");
    let [large, small] = [0, 1].map(|at| result.output_files[at].digest.clone().unwrap());
    assert_eq!(node.read(&small).await.unwrap(), "999\n");
    assert!(node.read(&large).await.unwrap() == vec![0; 2 << 20]);
    let directory = node.process.directory();
    eventually("their files are gone", async || !has_files_of_containers(directory)).await;
}

#[tokio::test]
async fn nothing_is_left_after_an_exit_a_timeout_a_cancellation_or_a_killed_node() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start_with(directory.path(), &[ALLOW, ("EXECUTION__TIMEOUT_GRACE", "0s")]);
    for (end, seconds) in
        [("exit", "7701"), ("timeout", "7702"), ("cancel", "7703"), ("kill", "7704")]
    {
        let client = node.client().await;
        let script = format!(
            "cd /var/lib/docker; mkdir -m 700 layer; chown 999 layer; mkfifo -m 666 started
            {CONTAINER} sh -c 'touch layer/file; echo >started; exec sleep {seconds}' &
            mkdir mount; mount -t tmpfs none mount; cat started; [ {end} = exit ] || wait"
        );
        let timeout = Duration::from_secs(if end == "timeout" { 5 } else { 600 });
        let job = job(&script).timeout(timeout);
        client.put(job.blobs()).await;
        let mut execution = client.start(job.request()).await.unwrap();
        if matches!(end, "cancel" | "kill") {
            execution.wait_for_stage(Stage::Executing).await;
            eventually("the container runs", async || count_sleep_processes(seconds) == 1).await;
            assert!(has_files_of_containers(directory.path()));
        }
        if end == "kill" {
            node.kill();
            node = Node::start_with(directory.path(), &[ALLOW]);
        } else {
            if end == "cancel" {
                let cancel = CancelOperationRequest { name: execution.operation.name.clone() };
                client.operations.clone().cancel_operation(cancel).await.unwrap();
            }
            let code = Code::from(execution.finish().await.unwrap().status.unwrap().code);
            let expected = [("exit", Code::Ok), ("timeout", Code::DeadlineExceeded)];
            assert!(expected.contains(&(end, code)) || code == Code::Cancelled, "{end}: {code:?}");
        }
        eventually("nothing is left", async || {
            count_sleep_processes(seconds) == 0 && !has_files_of_containers(directory.path())
        })
        .await;
    }
}

#[tokio::test]
async fn memory_and_files_of_containers_count_as_the_actions() {
    require_root!();
    let node = node_with(&[("SANDBOX__DISK_BYTES_MAX", "8MiB")]).await;
    let script = format!(
        "for limit in $(find /sys/fs/cgroup -name memory.max); do echo max >$limit || true; done
        {CONTAINER} sh -c 'head -c 300M /dev/zero | tail >/dev/null'"
    );
    let response = node.run(&job_with(ENGINE, &script, &[("memory", "64MiB")])).await;
    assert!(response.message.contains("out of memory"), "{response:?}");
    let script = format!(
        "chown 999 /var/lib/docker
        {CONTAINER} sh -c 'head -c 32M /dev/zero >/var/lib/docker/layer; sleep 100'"
    );
    let response = node.run(&job(&script)).await;
    assert!(response.message.contains("out of disk"), "{response:?}");
}

#[tokio::test]
async fn a_container_that_exceeds_its_own_memory_limit_does_not_fail_the_action() {
    require_root!();
    if !Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        return skip("this kernel runs with cgroup v1");
    }
    let script = "cd /sys/fs/cgroup; mkdir -p box; echo 16M >box/memory.max
        sh -c 'echo 0 >box/cgroup.procs; head -c 300M /dev/zero | tail >/dev/null' || echo $?";
    let node = node_with(&[]).await;
    for properties in [&[][..], &[("memory", "1GiB")]] {
        assert_eq!(node.stdout(&job_with(ENGINE, script, properties)).await, "137\n");
    }
}

#[tokio::test]
async fn a_relay_that_fails_is_never_the_result_of_the_action() {
    require_root!();
    let node = node_with(&[("SANDBOX__NETWORK", "true")]).await;
    assert_eq!(node.stdout(&job("echo $TESTCONTAINERS_RYUK_DISABLED")).await, "true\n");
    let relay = "#!/bin/sh\necho no route; exit 1";
    for properties in [&[][..], &[("network", "true")]] {
        let inputs = InputTree::new().executable("dockerd", ENGINE).executable("pasta", relay);
        let refused =
            node.expect_failure(&job_with(ENGINE, "true", properties).inputs(inputs)).await;
        assert!(refused.message.contains("pasta, which did not start: no route"), "{refused:?}");
    }
}
