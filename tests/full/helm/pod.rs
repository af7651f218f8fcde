//! The rendered pod as a container of crun on this machine, with the pod's configuration,
//! arguments, environment, user namespace, capabilities and seccomp profile.

use crate::helm::render::{self, RenderedChart};
use ringforge_tests::{
    action::{InputTree, Job},
    client::Client,
    container::Container,
    free_port, require_root, until,
};
use serde_json::{Value, json};
use std::{
    fs,
    net::TcpStream,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
};

/// The user of the host that is root in the pod. The kubelet chooses one for each pod.
const POD_ROOT: u32 = 1_000_000_000;
/// The number of users in the user namespace.
const POD_USERS: u32 = 65_536;
/// Directories of the host that the container sees: a toolchain for actions, and /sys, from which
/// the node reads the CPUs.
const HOST_DIRECTORIES: [&str; 7] = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/sys"];

/// The configuration of the OCI runtime for this pod, as a kubelet would write it.
fn runtime_config(pod: &Value, bundle: &Path, port: u16) -> Value {
    let container = &pod["containers"][0];
    let context = &container["securityContext"];
    assert_eq!(context["procMount"], "Unmasked");
    let added = context["capabilities"]["add"].as_array().unwrap().iter();
    let added: Vec<_> = added.map(|name| format!("CAP_{}", name.as_str().unwrap())).collect();
    let profile: Value = serde_json::from_str(&render::chart_file("files/seccomp.json")).unwrap();
    let kinds = ["pid", "ipc", "uts", "mount", "user"];
    let namespaces: Vec<_> = kinds.iter().map(|kind| json!({"type": kind})).collect();
    json!({
        "ociVersion": "1.0.2",
        "root": {"path": "root", "readonly": context["readOnlyRootFilesystem"]},
        "process": {
            "user": {"uid": context["runAsUser"], "gid": context["runAsGroup"]},
            "args": arguments(container, port),
            "env": environment(container),
            "cwd": "/",
            "noNewPrivileges": context["allowPrivilegeEscalation"] == false,
            "capabilities": {"bounding": added, "effective": added, "permitted": added},
        },
        "mounts": mounts(bundle),
        "linux": {
            "namespaces": namespaces,
            "uidMappings": [{"containerID": 0, "hostID": POD_ROOT, "size": POD_USERS}],
            "gidMappings": [{"containerID": 0, "hostID": POD_ROOT, "size": POD_USERS}],
            "seccomp": profile,
        },
    })
}

/// The pod's arguments. The port is the test's, and so is the path of the configuration: /etc is
/// the host's here.
fn arguments(container: &Value, port: u16) -> Vec<String> {
    let values = container["args"].as_array().unwrap().iter().filter_map(Value::as_str);
    let values = values.map(|value| match value.split_once('=') {
        Some(("--listen", _)) => format!("--listen=127.0.0.1:{port}"),
        Some(("--config", _)) => "--config=/etc-of-pod/config.yaml".to_owned(),
        _ => value.to_owned(),
    });
    std::iter::once("/node/ringforge".to_owned()).chain(values).collect()
}

/// The pod's environment without the port of the metrics, which another test may use.
fn environment(container: &Value) -> Vec<String> {
    let values = container["env"].as_array().unwrap().iter();
    let values = values.filter(|variable| variable["name"] != "RINGFORGE__METRICS__LISTEN");
    let name_and_value =
        |variable: &Value| ["name", "value"].map(|key| variable[key].as_str().unwrap()).join("=");
    let values = values.map(name_and_value);
    values.chain(["PATH=/usr/local/bin:/usr/bin:/bin".to_owned()]).collect()
}

fn mounts(bundle: &Path) -> Vec<Value> {
    let bind = |source: &Path, destination: &str, mode: &str| {
        json!({"source": source, "destination": destination, "type": "bind",
               "options": ["rbind", "nosuid", mode]})
    };
    let mut mounts = vec![
        json!({"source": "proc", "destination": "/proc", "type": "proc"}),
        json!({"source": "tmpfs", "destination": "/dev", "type": "tmpfs", "options": ["nosuid"]}),
        bind(&bundle.join("node"), "/node", "ro"),
        bind(&bundle.join("config"), "/etc-of-pod", "ro"),
        bind(&bundle.join("data"), "/var/lib/ringforge", "rw"),
    ];
    let host_directories = HOST_DIRECTORIES.iter().filter(|path| Path::new(path).exists());
    mounts.extend(host_directories.map(|path| bind(Path::new(path), path, "ro")));
    mounts
}

fn start(port: u16) -> Container {
    let values = ["access=userns", "config.execution.enabled=true"];
    let rendered = RenderedChart::from_text(render::template("", &values).unwrap());
    let pod = rendered.pod();
    let bundle = tempfile::tempdir().unwrap();
    let path_in_bundle = |name: &str| bundle.path().join(name);
    fs::set_permissions(bundle.path(), fs::Permissions::from_mode(0o755)).unwrap();
    for name in ["root", "config", "data", "node"] {
        fs::create_dir(path_in_bundle(name)).unwrap();
    }
    // The pod's users may neither create the mount points nor reach the directory of the build.
    for mount in mounts(bundle.path()) {
        let mount_point = mount["destination"].as_str().unwrap().trim_start_matches('/');
        fs::create_dir_all(path_in_bundle("root").join(mount_point)).unwrap();
    }
    fs::copy(ringforge_tests::binary(), path_in_bundle("node/ringforge")).unwrap();
    chown(path_in_bundle("data"), Some(POD_ROOT), Some(POD_ROOT)).unwrap();
    fs::write(path_in_bundle("config/config.yaml"), rendered.configuration()).unwrap();
    let config = runtime_config(&pod, bundle.path(), port);
    fs::write(path_in_bundle("config.json"), config.to_string()).unwrap();
    Container::start(bundle)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unprivileged_pod_runs_actions_with_every_sandbox_layer() {
    require_root!();
    let port = free_port();
    let mut container = start(port);
    until("the node of the pod serves", || {
        assert!(!container.has_exited(), "the container has ended");
        container.log().contains("serving") && TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    let log = container.log();
    assert!(log.contains("all isolation layers are active"), "{log}");
    assert!(log.contains("inputs are pooled copies"), "{log}");
    let client = Client::connect(&format!("127.0.0.1:{port}")).await;
    let job = Job::shell("echo built; mkdir out; echo content >out/file").outputs(&["out"]);
    assert_eq!(client.stdout(&job).await, "built\n");
    let result = client.expect_success(&job).await;
    assert_eq!(result.output_directories.len(), 1);
    // Actions with different input roots share a cached directory, and can't change it.
    let library = (0..600).fold(InputTree::new(), |tree, n| tree.file(&format!("f{n}"), "kept"));
    let mut printed = Vec::new();
    for own in ["one", "other"] {
        let inputs = InputTree::new().directory(own, library.clone());
        let job = Job::shell("cd o*; stat -c %i f8; cat f7; echo changed >f7").inputs(inputs);
        printed.push(client.stdout(&job).await);
    }
    assert!(printed[0] == printed[1] && printed[1].ends_with("\nkept"), "{printed:?}");
    // Each one leaves a file, so the next one gets a new sandbox, with the namespaces of the last.
    for number in 0..5 {
        let job = Job::shell(&format!("echo {number} | tee /tmp/left"));
        assert_eq!(client.stdout(&job).await, format!("{number}\n"));
    }
}
