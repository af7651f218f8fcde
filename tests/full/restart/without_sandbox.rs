//! Machines on which actions can't run. By default the node serves as a cache and reports the
//! cause; with `execution.enabled: true` it refuses to start.

use crate::restart::blob;
use proto::reapi::GetCapabilitiesRequest;
use ringforge_tests::{Node, action::Job, binary, free_port, image, require_root, seccomp};
use rustix::io::Errno;
use seccompiler::SeccompAction;
use serde_json::Value;
use std::{net::SocketAddr, process::Command};
use tonic::Code;

/// Numbers of system calls, which are the same on every architecture.
const CLONE3: i64 = 435;
const LANDLOCK_CREATE_RULESET: i64 = 444;

/// What keeps a machine from running actions.
enum Obstacle {
    /// A seccomp filter answers this system call with ENOSYS.
    MissingCall(i64),
    /// A script runs first, in the new namespaces of these options of unshare(1).
    Namespaces(&'static [&'static str], &'static str),
    /// A variable with a setting.
    Setting(&'static str, &'static str),
}

impl Obstacle {
    /// Passes a command for the binary to `run`, which must start it on the calling thread.
    fn with_command<T: Send>(&self, run: impl FnOnce(Command) -> T + Send) -> T {
        let mut command = Command::new(binary());
        match *self {
            Self::MissingCall(_) => {}
            Self::Namespaces(options, script) => {
                command = Command::new("unshare");
                let script = format!("{script} && exec \"$@\"");
                command.args(options).args(["sh", "-c", &script, "sh"]).arg(binary());
            }
            Self::Setting(name, value) => drop(command.env(name, value)),
        }
        match *self {
            Self::MissingCall(call) => {
                let missing = SeccompAction::Errno(Errno::NOSYS.raw_os_error().unsigned_abs());
                seccomp::with_filter(&[call], missing, || run(command))
            }
            _ => run(command),
        }
    }
}

/// Asserts that the node is a cache and nothing more. Returns the error message of Execute.
async fn use_as_cache(node: &Node) -> String {
    let client = node.client().await;
    let stored = client.put([blob("cached", 1000)]).await.remove(0);
    assert_eq!(client.read(&stored).await.unwrap(), blob("cached", 1000));
    let request = GetCapabilitiesRequest::default();
    let offered = client.capabilities.clone().get_capabilities(request).await.unwrap();
    assert!(!offered.into_inner().execution_capabilities.is_some_and(|all| all.exec_enabled));
    let refusal = client.execute_status(Job::new(&["true"]).request()).await;
    assert_eq!(refusal.code, Code::Unimplemented as i32);
    refusal.message
}

#[tokio::test]
async fn a_node_without_a_sandbox_is_a_cache_unless_execution_is_required() {
    require_root!();
    let no_namespaces = "echo 0 >/proc/sys/user/max_user_namespaces";
    for (obstacle, fix, blames_namespaces) in [
        (Obstacle::MissingCall(LANDLOCK_CREATE_RULESET), "landlock in the boot option", false),
        (Obstacle::MissingCall(CLONE3), "the container's seccomp", true),
        (Obstacle::Setting("RINGFORGE__SANDBOX__TOOLCHAIN", "/lib"), "sandbox.toolchain", false),
        (
            Obstacle::Namespaces(&["--mount"], "mount --bind /dev/null /proc/uptime"),
            "systempaths=unconfined",
            false,
        ),
        (
            Obstacle::Namespaces(
                &["--map-user=1000", "--map-group=1000", "--keep-caps"],
                no_namespaces,
            ),
            "user.max_user_namespaces",
            true,
        ),
    ] {
        let assert_explains = |text: &str| {
            assert!(text.contains(fix), "{fix}: {text}");
            assert_eq!(text.contains("allow user namespaces"), blames_namespaces, "{text}");
        };
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let node = obstacle
            .with_command(|command| Node::start_with_command(command, &store, address, &[]));
        assert!(node.log().contains("only a cache"), "{}", node.log());
        assert_explains(&node.log());
        assert_explains(&use_as_cache(&node).await);
        assert!(node.stop().success());

        let run = |arguments: &[&str], enabled: &str| {
            obstacle.with_command(|mut command| {
                command.args(arguments).args(["--listen", "127.0.0.1:0", "--data"]).arg(&store);
                command.env("RINGFORGE__EXECUTION__ENABLED", enabled).output().unwrap()
            })
        };
        let refused = run(&["serve"], "true");
        assert_eq!(refused.status.code(), Some(1));
        assert_explains(&String::from_utf8(refused.stderr).unwrap());
        for (enabled, state) in [("auto", "warning"), ("true", "error")] {
            let report = run(&["doctor", "--json"], enabled).stdout;
            let report: Value = serde_json::from_slice(&report).unwrap();
            let mut findings = report["findings"].as_array().unwrap().iter();
            let finding = findings.find(|finding| finding["topic"] == "sandbox").unwrap();
            assert_eq!(finding["state"], state, "{finding}");
            assert_explains(&finding.to_string());
        }
    }
}

#[tokio::test]
async fn an_executor_without_a_toolchain_runs_actions_in_images() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    image::create(&parent.path().join("image"));
    let images = format!("tools={}", parent.path().join("image").display());
    let settings =
        [("EXECUTION__ENABLED", "true"), ("SANDBOX__TOOLCHAIN", ""), ("SANDBOX__IMAGES", &images)];
    let node = Node::start_with(&parent.path().join("store"), &settings);
    assert!(node.log().contains("actions need the platform property"), "{}", node.log());
    let client = node.client().await;
    let job = Job::shell("echo from the image").platform(&[("container-image", "tools")]);
    assert_eq!(client.stdout(&job).await, "from the image\n");

    // `helm test` runs this.
    let doctor =
        Command::new(binary()).args(["doctor", "--node", &node.address()]).output().unwrap();
    let report = String::from_utf8(doctor.stdout).unwrap();
    assert!(doctor.status.success() && report.contains("container-image"), "{report}");
}
