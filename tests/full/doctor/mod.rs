//! `ringforge doctor`, with each fault that it looks for. A fault is made for one process only, by
//! its limits, seccomp filter or namespaces, so that the machine stays as it is.

mod running_node;

use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use ringforge_tests::{
    Node, binary,
    certificates::Certificates,
    require_root,
    seccomp::{IO_URING_CALLS, REFUSE, with_filter},
};
use serde_json::Value;
use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Output},
    time::{Duration, SystemTime},
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// `ringforge doctor` for a node with its data in `directory`, with these settings and no others.
fn doctor(directory: &Path, settings: &[(&str, &str)]) -> Command {
    let mut command = Command::new(binary());
    command.arg("doctor").arg("--data").arg(directory).args(["--listen", "127.0.0.1:0"]);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RINGFORGE_") {
            command.env_remove(name);
        }
    }
    command.env("RINGFORGE__STORE__FREE_BYTES_MIN", "0");
    for (key, value) in settings {
        command.env(format!("RINGFORGE__{key}"), value);
    }
    command
}

/// `doctor`, started by another program, as `prlimit` or `unshare`.
fn start_by(program: &str, arguments: &[&str], doctor: &Command) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).arg(doctor.get_program()).args(doctor.get_args());
    for (name, value) in doctor.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// The report of `ringforge doctor --json`, and its exit status.
struct Report {
    json: Value,
    exit_status: Option<i32>,
}

impl Report {
    fn run(command: &mut Command) -> Self {
        Self::from_output(&command.arg("--json").output().unwrap())
    }

    fn from_output(output: &Output) -> Self {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let json = serde_json::from_slice(&output.stdout);
        let json = json.unwrap_or_else(|error| panic!("{error}: {stderr}"));
        Self { json, exit_status: output.status.code() }
    }

    fn findings(&self) -> &[Value] {
        self.json["findings"].as_array().unwrap()
    }

    /// Asserts that a finding of this topic has this state, and that its text or its remedy has
    /// these words. Asserts too that the report as a whole is consistent.
    fn assert_finding(&self, topic: &str, state: &str, words: &[&str]) {
        let is_expected = |finding: &&Value| {
            let text = format!("{} {}", finding["found"], finding["remedy"]);
            finding["topic"] == topic
                && finding["state"] == state
                && words.iter().all(|word| text.contains(word))
        };
        assert!(
            self.findings().iter().any(|finding| is_expected(&finding)),
            "{topic} {words:?}: {:#}",
            self.json
        );
        let has_remedy_unless_ok =
            |finding: &Value| (finding["state"] == "ok") == finding["remedy"].is_null();
        assert!(self.findings().iter().all(has_remedy_unless_ok), "{:#}", self.json);
        let errors = self.findings().iter().filter(|finding| finding["state"] == "error").count();
        assert_eq!(self.json["errors"], errors);
        assert_eq!(self.exit_status, Some(i32::from(errors > 0)));
    }
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).unwrap().next().is_none()
}

#[test]
fn a_machine_without_faults_has_no_errors_and_is_left_unchanged() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    for store in [parent.path().to_owned(), parent.path().join("not/there/yet")] {
        let report = Report::run(&mut doctor(&store, &[]));
        report.assert_finding("sandbox", "ok", &["all isolation layers are active"]);
        for topic in ["kernel", "io_uring", "memlock", "nofile", "cpus", "tmpfile", "room"] {
            report.assert_finding(topic, "ok", &[]);
        }
        assert!(is_empty(parent.path()), "doctor leaves no files");
    }
    let info = fs::read_to_string("/proc/cpuinfo").unwrap();
    let has_sha_instructions =
        info.split_whitespace().any(|flag| matches!(flag, "sha_ni" | "sha2"));
    Report::run(&mut doctor(parent.path(), &[])).assert_finding(
        "hashing",
        if has_sha_instructions { "ok" } else { "warning" },
        &["SHA-256"],
    );
    let output = doctor(parent.path(), &[]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    assert!(text.contains("ok       io_uring"), "{text}");
    assert!(text.lines().last().unwrap().starts_with("0 errors, "), "{text}");
}

#[test]
fn low_limits_of_locked_memory_and_open_files_are_errors() {
    let parent = tempfile::tempdir().unwrap();
    for (limit, topic, words) in [
        ("--memlock=0:0", "memlock", ["limited to 0", "ulimit -l 8192"]),
        ("--nofile=200:200", "nofile", ["limited to 200", "ulimit -n 65536"]),
    ] {
        let settings = [("EXECUTION__ENABLED", "false"), ("SERVER__IO_BACKEND", "io_uring")];
        let plain = doctor(parent.path(), &settings);
        Report::run(&mut start_by("prlimit", &[limit], &plain))
            .assert_finding(topic, "error", &words);
    }
}

#[test]
fn a_seccomp_filter_that_forbids_io_uring_is_an_error_only_without_the_fallback() {
    let parent = tempfile::tempdir().unwrap();
    let cause = ["not permitted", "this process has a seccomp filter", "allow io_uring_setup"];
    for (backend, state, words) in [
        ("io_uring", "error", [&cause[..], &["server.io_backend"]].concat()),
        ("auto", "warning", [&cause[..], &["uses epoll"]].concat()),
        ("epoll", "ok", vec!["not used"]),
    ] {
        let settings = [("EXECUTION__ENABLED", "false"), ("SERVER__IO_BACKEND", backend)];
        let mut command = doctor(parent.path(), &settings);
        let report = with_filter(&IO_URING_CALLS, REFUSE, || Report::run(&mut command));
        report.assert_finding("io_uring", state, &words);
    }
}

#[test]
fn forbidden_user_namespaces_are_an_error_only_with_execution() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    // Sets the limit of a new user namespace: the limit of the machine stays.
    let script = "echo 0 > /proc/sys/user/max_user_namespaces && exec \"$@\"";
    let arguments = ["--map-user=1", "--map-group=1", "--keep-caps", "sh", "-c", script, "sh"];
    let executor = doctor(parent.path(), &[("EXECUTION__ENABLED", "true")]);
    let report = Report::run(&mut start_by("unshare", &arguments, &executor));
    report.assert_finding(
        "namespaces",
        "error",
        &["user.max_user_namespaces = 65536", "execution.enabled"],
    );
    report.assert_finding("sandbox", "error", &["allow user namespaces"]);
    let cache_only = doctor(parent.path(), &[("EXECUTION__ENABLED", "false")]);
    let report = Report::run(&mut start_by("unshare", &arguments, &cache_only));
    report.assert_finding("sandbox", "ok", &["not needed"]);
}

/// The paths of a new certificate, which expires in `days` days, and of its key.
fn certificate(directory: &Path, days: u32) -> [String; 2] {
    let today = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.not_after = date_time_ymd(1970, 1, 1) + today + DAY * days + DAY / 2;
    let key = KeyPair::generate().unwrap();
    let pem = params.self_signed(&key).unwrap().pem();
    [("own.pem", pem), ("own.key", key.serialize_pem())].map(|(name, text)| {
        let path = directory.join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    })
}

#[test]
fn certificates_that_expire_soon_are_a_warning_and_expired_ones_an_error() {
    let parent = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(&parent.path().join("made"));
    let path = |name: &str| certificates.path(name).to_str().unwrap().to_owned();
    let cases = [
        (certificate(parent.path(), 29), "warning", &["in 29 days", "renew it"][..]),
        (
            [path("expired.pem"), path("expired.key")],
            "error",
            &["expired at 2020", "valid certificate"],
        ),
        ([path("server.key"), path("server.key")], "error", &["no PEM certificate"]),
        ([path("server.pem"), path("server.key")], "ok", &["expires at"]),
    ];
    for ([certificate, key], state, words) in cases {
        let settings = [
            ("TLS__CERTIFICATE", certificate.as_str()),
            ("TLS__KEY", &key),
            ("EXECUTION__ENABLED", "false"),
        ];
        let report = Report::run(&mut doctor(&parent.path().join("store"), &settings));
        report.assert_finding("tls.certificate", state, words);
    }
}

#[test]
fn an_unreachable_upstream_and_unreachable_peers_are_reported() {
    let parent = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let reachable_peer = listener.local_addr().unwrap().to_string();
    let peers = format!("nobody.invalid:7946,127.0.0.1:1,{reachable_peer},node-without-port");
    let report = Report::run(&mut doctor(
        parent.path(),
        &[
            ("EXECUTION__ENABLED", "false"),
            ("BACKING__URL", "grpc://127.0.0.1:1"),
            ("CLUSTER__LISTEN", "127.0.0.1:0"),
            ("CLUSTER__PEERS", &peers),
        ],
    ));
    report.assert_finding("backing", "error", &["127.0.0.1:1", "can't be reached", "backing.url"]);
    report.assert_finding("peer", "error", &["nobody.invalid:7946", "resolved", "cluster.peers"]);
    report.assert_finding("peer", "error", &["node-without-port", "no port", "cluster.peers"]);
    report.assert_finding("peer", "warning", &["127.0.0.1:1", "can't be reached", "gossip port"]);
    report.assert_finding("peer", "ok", &[&reachable_peer]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_store_of_a_running_node_is_checked_and_left_unchanged() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start_with(&store, &[("EXECUTION__ENABLED", "false")]);
    let client = node.client().await;
    let kept = client.put([ringforge_tests::random_bytes("kept", 1000)]).await.remove(0);
    let listen = node.address();
    let settings = [
        ("EXECUTION__ENABLED", "false"),
        ("BACKING__URL", &format!("grpc://{listen}")),
        ("METRICS__LISTEN", &listen),
    ];
    let report = Report::run(&mut doctor(&store, &settings));
    report.assert_finding("data", "ok", &["in use by a node"]);
    report.assert_finding("metrics.listen", "ok", &["is in use, most likely by the node"]);
    report.assert_finding("backing", "ok", &["responds"]);
    assert_eq!(client.read(&kept).await.unwrap(), ringforge_tests::random_bytes("kept", 1000));
    assert!(node.stop().success());
    let report = Report::run(&mut doctor(&store, &[("EXECUTION__ENABLED", "false")]));
    report.assert_finding("data", "ok", &["a store that is not in use"]);
    // The next start would find anything that doctor left.
    Node::start(&store).kill();
}

#[test]
fn a_port_in_use_is_an_error() {
    let parent = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let port = address.port().to_string();
    for (key, setting) in [
        ("HTTP__LISTEN", "http.listen"),
        ("METRICS__LISTEN", "metrics.listen"),
        ("CLUSTER__LISTEN", "cluster.listen"),
    ] {
        let settings = [("EXECUTION__ENABLED", "false"), (key, &address.to_string())];
        let report = Report::run(&mut doctor(parent.path(), &settings));
        report.assert_finding(
            setting,
            "error",
            &["is in use by another process", "ss -tulpn", &port],
        );
    }
    let settings = [("EXECUTION__ENABLED", "false"), ("METRICS__LISTEN", "192.0.2.1:9090")];
    let report = Report::run(&mut doctor(parent.path(), &settings));
    report.assert_finding(
        "metrics.listen",
        "error",
        &["not an address of this machine", "ip address"],
    );
}

#[test]
fn an_unsuitable_data_directory_is_reported() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let settings = [("EXECUTION__ENABLED", "false")];
    let doctor_of = |directory: &Path| doctor(directory, &settings);
    // In a mount namespace of its own, so that the machine does not see the mount.
    let on_tmpfs = |options: &str| {
        let path = parent.path().to_str().unwrap();
        let script = format!("mount -t tmpfs -o {options} none {path} && exec \"$@\"");
        let plain = doctor_of(parent.path());
        Report::run(&mut start_by("unshare", &["--mount", "sh", "-c", &script, "sh"], &plain))
    };
    on_tmpfs("ro").assert_finding("write", "error", &["Read-only", "mounted read-write"]);
    let small = on_tmpfs("size=16m");
    small.assert_finding("filesystem", "warning", &["tmpfs", "set store.directory to a disk"]);
    small.assert_finding("tmpfile", "ok", &[]);
    small.assert_finding("links", "ok", &["hard links", "2048 hard links"]);
    on_tmpfs("nr_inodes=5000").assert_finding("inodes", "warning", &["more inodes"]);
    Report::run(&mut doctor_of(Path::new("/proc/ringforge"))).assert_finding(
        "write",
        "error",
        &["/proc", "chown"],
    );
    fs::write(parent.path().join("thesis.txt"), "somebody's own").unwrap();
    let report = Report::run(&mut doctor_of(parent.path()));
    report.assert_finding(
        "data",
        "error",
        &["thesis.txt", "set store.directory to an empty directory"],
    );
    let too_much_free_space =
        [("EXECUTION__ENABLED", "false"), ("STORE__FREE_BYTES_MIN", "1000TiB")];
    let report = Report::run(&mut doctor(parent.path(), &too_much_free_space));
    report.assert_finding("room", "error", &["store.free_bytes_min", "free disk space"]);
}

#[test]
fn missing_toolchains_and_incomplete_images_are_reported() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    fs::create_dir_all(parent.path().join("image/blobs")).unwrap();
    let images = format!("a={}", parent.path().join("image").display());
    let store = parent.path().join("store");
    let settings = [("SANDBOX__TOOLCHAIN", "/lib,/lib64"), ("EXECUTION__ENABLED", "true")];
    let report = Report::run(&mut doctor(&store, &settings));
    report.assert_finding(
        "sandbox",
        "error",
        &["`true` was not found in sandbox.toolchain", "/usr"],
    );
    let report = Report::run(&mut doctor(&store, &[settings[0], ("SANDBOX__IMAGES", &images)]));
    report.assert_finding("toolchain", "ok", &["container-image"]);
    report.assert_finding(
        "images",
        "warning",
        &["a has neither bin nor usr", "docs/reference/images.md"],
    );
}

/// As where root tries the node in the home directory of another user.
#[test]
fn a_parent_directory_closed_to_actions_is_an_error() {
    require_root!();
    let home = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(home.path(), Some(65534), Some(65534)).unwrap();
    fs::set_permissions(home.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
    let report =
        Report::run(&mut doctor(&home.path().join("a/store"), &[("EXECUTION__ENABLED", "true")]));
    let remedy = format!("chmod o+x {}", home.path().display());
    report.assert_finding("sandbox", "error", &["Permission denied", &remedy]);
}

#[test]
fn invalid_settings_are_reported_and_the_machine_is_checked_all_the_same() {
    let parent = tempfile::tempdir().unwrap();
    let file = parent.path().join("bad.yaml");
    fs::write(&file, "server:\n  grace: soon\n").unwrap();
    let mut command = doctor(parent.path(), &[]);
    let report = Report::run(command.arg("--config").arg(&file));
    report.assert_finding("settings", "error", &["bad.yaml:2", "server.grace", "config reference"]);
    report.assert_finding("io_uring", "ok", &["usable"]);
    let report = Report::run(&mut doctor(parent.path(), &[("CPUS__DATA", "1000")]));
    report.assert_finding("cpus", "error", &["CPU 1000", "auto"]);
}

#[test]
fn the_engine_for_containers_is_started_once() {
    use std::os::unix::fs::PermissionsExt;
    require_root!();
    let (directory, tools) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/opt").unwrap());
    let toolchain = format!("{},/usr,/bin,/lib,/lib64", tools.path().display());
    let settings =
        [("SANDBOX__CONTAINERS_ON_REQUEST", "true"), ("SANDBOX__TOOLCHAIN", &*toolchain)];
    for (script, state, words) in [
        ("echo API listen on; exec sleep 1000", "ok", "dockerd starts"),
        ("echo no storage driver", "error", "no storage driver"),
    ] {
        let engine = tools.path().join("dockerd");
        fs::write(&engine, format!("#!/bin/sh\n{script}")).unwrap();
        fs::set_permissions(engine, fs::Permissions::from_mode(0o755)).unwrap();
        Report::run(&mut doctor(directory.path(), &settings)).assert_finding(
            "containers",
            state,
            &[words],
        );
    }
}
