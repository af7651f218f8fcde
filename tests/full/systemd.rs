//! The systemd unit in `packaging/`. The machine's own systemd is not needed: a test starts the
//! node with the environment and the capabilities of the unit, and plays the supervisor itself.
//! Where `systemd-analyze` is installed, it checks the unit too.

use ringforge_tests::{
    Node, action::Job, binary, free_port, repository_path, require_root, skip, until,
};
use std::{
    fs,
    net::SocketAddr,
    os::unix::{fs::MetadataExt, net::UnixDatagram},
    path::PathBuf,
    process::Command,
    time::Duration,
};

fn unit() -> String {
    fs::read_to_string(unit_path()).unwrap()
}

fn unit_path() -> PathBuf {
    repository_path("packaging/ringforge.service")
}

/// All values of a key, in the order of the unit.
fn values<'a>(unit: &'a str, key: &str) -> Vec<&'a str> {
    let lines = unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    lines.collect()
}

/// The only value of a key.
fn value<'a>(unit: &'a str, key: &str) -> &'a str {
    let [value] = values(unit, key)[..] else { panic!("the unit has {key} other than once") };
    value
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_started_as_in_the_unit_runs_an_action_and_notifies_systemd() {
    require_root!();
    let unit = unit();
    let parent = tempfile::tempdir().unwrap();
    let notify_path = parent.path().join("notify");
    let socket = UnixDatagram::bind(&notify_path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(180))).unwrap();
    let bounding = value(&unit, "CapabilityBoundingSet").to_lowercase();
    let bounding: Vec<String> =
        bounding.split(' ').map(|name| format!("+{}", name.trim_start_matches("cap_"))).collect();
    assert!(!bounding.is_empty() && value(&unit, "NoNewPrivileges") == "yes");
    let start = value(&unit, "ExecStart");
    assert_eq!(start, "/usr/bin/ringforge serve --config /etc/ringforge/config.yaml");
    let mut command = Command::new("setpriv");
    command
        .args(["--no-new-privs", "--inh-caps=-all", "--bounding-set"])
        .arg(format!("-all,{}", bounding.join(",")))
        .arg(binary())
        .env("NOTIFY_SOCKET", &notify_path)
        .env("RINGFORGE__SERVER__GRACE", "5s");
    let watchdog_seconds: u64 = value(&unit, "WatchdogSec").parse().unwrap();
    command.env("WATCHDOG_USEC", (watchdog_seconds * 1_000_000).to_string());
    // systemd connects the log to the journal, and names its socket.
    let log = fs::File::create(parent.path().join("store.log")).unwrap().metadata().unwrap();
    command.env("JOURNAL_STREAM", format!("{}:{}", log.dev(), log.ino()));
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut node = Node::start_with_command(command, &parent.path().join("store"), address, &[]);
    let next_notification = || {
        let mut text = [0; 4096];
        let length = socket.recv(&mut text).unwrap();
        String::from_utf8_lossy(&text[..length]).into_owned()
    };
    let starting = next_notification();
    assert!(starting.ends_with("\nEXTEND_TIMEOUT_USEC=60000000\n"), "{starting}");
    until("the node notifies that it is ready", || next_notification().starts_with("READY=1\n"));
    assert_eq!(value(&unit, "Type"), "notify");
    let client = node.client().await;
    let stdout = client.stdout(&Job::shell("echo from within")).await;
    assert_eq!(stdout, "from within\n");
    assert!(node.log().contains("an overlay captures changes"), "{}", node.log());
    node.signal("TERM");
    until("the log has a line with journald's priority 6 (info)", || node.log().contains("<6>"));
    assert!(node.wait().success());
}

/// One action may have 4096 processes, which is nearly all of systemd's default for a whole unit.
#[test]
fn the_unit_leaves_the_limit_on_processes_to_the_node() {
    assert_eq!(value(&unit(), "TasksMax"), "infinity");
}

#[test]
fn systemd_analyze_accepts_the_unit() {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        skip("systemd-analyze is not installed");
        return;
    }
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("ringforge.service");
    // systemd-analyze checks that the program of ExecStart exists. The link has no spaces in its
    // path, which the path of the build may have.
    let program = parent.path().join("ringforge");
    std::os::unix::fs::symlink(binary(), &program).unwrap();
    let unit = unit().replace("/usr/bin/ringforge", program.to_str().unwrap());
    fs::write(&path, unit).unwrap();
    let verified = Command::new("systemd-analyze").arg("verify").arg(&path).output().unwrap();
    let stderr = String::from_utf8_lossy(&verified.stderr).into_owned();
    assert!(verified.status.success(), "{stderr}");
    assert!(!stderr.contains("ringforge.service:"), "{stderr}");
}
