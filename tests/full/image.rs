//! The OCI image that `scripts/build-image` builds: its layout and configuration, and the node in
//! it, which crun runs as the image's configuration says.

use ringforge_tests::{
    client::Client, container::Container, free_port, random_bytes, repository_path, require_root,
    stripped_binary, until,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::{
    fs,
    net::TcpStream,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// The user of the image's process.
const USER: u32 = 65_532;

/// An unpacked image.
struct Image {
    directory: TempDir,
    /// The digest of the manifest, which identifies the image in a registry.
    digest: Value,
    config: Value,
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).unwrap()
}

impl Image {
    fn build(program: &Path) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let mut build = Command::new("scripts/build-image");
        build.arg(program).arg(directory.path()).env("SOURCE_DATE_EPOCH", "1767225600");
        let printed = run(build.current_dir(env!("CARGO_MANIFEST_DIR")));
        let archive = PathBuf::from(printed.trim());
        let mut image = Self { digest: Value::Null, directory, config: Value::Null };
        image.unpack(&archive);
        image
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The file of the blob that a descriptor refers to. Asserts that its hash is right.
    fn blob(&self, descriptor: &Value) -> PathBuf {
        let hash = descriptor["digest"].as_str().unwrap().strip_prefix("sha256:").unwrap();
        let file = self.path("layout/blobs/sha256").join(hash);
        let actual_hash: String = Sha256::digest(fs::read(&file).unwrap())
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        assert_eq!(actual_hash, hash);
        file
    }

    fn unpack(&mut self, archive: &Path) {
        for name in ["layout", "root"] {
            fs::create_dir(self.path(name)).unwrap();
        }
        run(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(self.path("layout")));
        let read = |file: PathBuf| serde_json::from_slice::<Value>(&fs::read(file).unwrap());
        let index = read(self.path("layout/index.json")).unwrap();
        let named = &index["manifests"][0]["annotations"]["org.opencontainers.image.ref.name"];
        assert_eq!(named, &format!("ringforge:{}", env!("CARGO_PKG_VERSION")));
        self.digest = index["manifests"][0]["digest"].clone();
        let manifest = read(self.blob(&index["manifests"][0])).unwrap();
        self.config = read(self.blob(&manifest["config"])).unwrap();
        let layers = manifest["layers"].as_array().unwrap();
        assert_eq!(layers.len(), 1);
        let mut unpack = Command::new("tar");
        unpack.args(["--numeric-owner", "-xzpf"]).arg(self.blob(&layers[0]));
        run(unpack.arg("-C").arg(self.path("root")));
    }

    /// The configuration of the OCI runtime for this image, with more arguments after the image's
    /// own.
    fn runtime_config(&self, more_arguments: &[String]) -> Value {
        let config = &self.config["config"];
        let texts = |key: &str| config[key].as_array().unwrap().clone();
        let mut arguments = [texts("Entrypoint"), texts("Cmd")].concat();
        arguments.extend(more_arguments.iter().map(|text| json!(text)));
        // The file system of a test may be small.
        let settings = [json!("RINGFORGE__STORE__FREE_BYTES_MIN=0")];
        // The calls of the node that Docker's default profile refuses, with EPERM and with ENOSYS.
        let refused = ["io_uring_setup", "io_uring_enter", "io_uring_register", "mount", "unshare"];
        let seccomp = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"action": "SCMP_ACT_ERRNO", "names": refused},
            {"action": "SCMP_ACT_ERRNO", "errnoRet": 38, "names": ["clone3"]},
        ]});
        let kinds = ["pid", "ipc", "uts", "mount"].iter().map(|kind| json!({"type": kind}));
        json!({
            "ociVersion": "1.0.2",
            "root": {"path": "root"},
            "process": {
                "user": {"uid": USER, "gid": USER},
                "args": arguments,
                "env": texts("Env").into_iter().chain(settings).collect::<Vec<_>>(),
                "cwd": "/",
                "noNewPrivileges": true,
                "capabilities": {},
            },
            "mounts": [
                {"source": "proc", "destination": "/proc", "type": "proc"},
                {"source": "tmpfs", "destination": "/dev", "type": "tmpfs"},
                {"source": "/sys", "destination": "/sys", "type": "bind",
                 "options": ["rbind", "ro"]},
            ],
            "linux": {"namespaces": kinds.collect::<Vec<_>>(), "seccomp": seccomp},
        })
    }
}

/// Asserts what the image's configuration and its file system have.
fn check_image(image: &Image) {
    let config = &image.config["config"];
    assert_eq!(image.config["os"], "linux");
    assert_eq!(image.config["created"], "2026-01-01T00:00:00Z");
    assert_eq!(config["User"], format!("{USER}:{USER}"));
    assert_eq!(config["Entrypoint"], json!(["/usr/bin/ringforge"]));
    assert_eq!(config["Cmd"], json!(["serve"]));
    assert_eq!(config["ExposedPorts"], json!({"8980/tcp": {}}));
    assert_eq!(config["Volumes"], json!({"/var/lib/ringforge": {}}));
    let label = |name: &str| &config["Labels"][format!("org.opencontainers.image.{name}")];
    assert_eq!(label("title"), "ringforge");
    assert_eq!(label("version"), env!("CARGO_PKG_VERSION"));
    assert_eq!(label("licenses"), "Apache-2.0");
    assert!(label("revision").as_str().is_some_and(|revision| !revision.is_empty()));

    let root = image.path("root");
    let data = fs::metadata(root.join("var/lib/ringforge")).unwrap();
    assert_eq!((data.uid(), data.gid()), (USER, USER));
    let programs: Vec<_> = fs::read_dir(root.join("usr/bin")).unwrap().collect();
    assert_eq!(programs.len(), 1, "{programs:?}");
    let authorities = fs::read_to_string(root.join("etc/ssl/certs/ca-certificates.crt")).unwrap();
    assert!(authorities.matches("BEGIN CERTIFICATE").count() > 50);
    let users = fs::read_to_string(root.join("etc/passwd")).unwrap();
    assert!(users.contains(&format!("ringforge:x:{USER}:{USER}:")));
    assert!(fs::metadata(root.join("tmp")).unwrap().mode() & 0o1777 == 0o1777);
}

/// Asserts that the chart uses this image, and starts a cache, since the image has no programs for
/// actions.
fn check_chart() {
    let path = |name: &str| repository_path("charts/ringforge").join(name);
    let read = |name: &str| fs::read_to_string(path(name)).unwrap();
    let values: Value = serde_saphyr::from_str(&read("values.yaml")).unwrap();
    let chart: Value = serde_saphyr::from_str(&read("Chart.yaml")).unwrap();
    assert_eq!(values["image"]["repository"], "ringforge");
    assert_eq!(values["image"]["tag"], "");
    assert_eq!(values["config"]["execution"]["enabled"], false);
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_image_is_reproducible_and_its_node_stores_blobs() {
    require_root!();
    check_chart();
    let directory = tempfile::tempdir().unwrap();
    let program = stripped_binary(directory.path());
    let image = Image::build(&program);
    check_image(&image);
    assert_eq!(image.digest, Image::build(&program).digest);

    let port = free_port();
    let arguments = [format!("--listen=127.0.0.1:{port}")];
    let config = image.runtime_config(&arguments).to_string();
    fs::write(image.path("config.json"), config).unwrap();
    let mut container = Container::start(image.directory);
    until("the node of the image serves", || {
        assert!(!container.has_exited(), "the container has ended");
        container.log().contains("serving ") && TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    for fallback in ["uses epoll", "only a cache"] {
        assert!(container.log().contains(fallback), "{}", container.log());
    }
    let client = Client::connect(&format!("127.0.0.1:{port}")).await;
    let blob = random_bytes("image", 100_000);
    let digest = client.put([blob.clone()]).await;
    assert_eq!(client.read(&digest[0]).await.unwrap(), blob);
    let stored = container.path("root/var/lib/ringforge/cas");
    assert_eq!(fs::metadata(stored).unwrap().uid(), USER);
}
