//! Tests with a real registry and a real client: buildah builds images and pushes them to Debian's
//! docker-registry, which uses TLS and passwords. The node reaches it through a proxy.

use ringforge_tests::{
    Node, action::Job, binary, certificates::Certificates, free_port, image, require_root, until,
};
use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};
use tempfile::TempDir;

const DOCS: &str = include_str!("../../../docs/reference/images.md");

/// Builds two images with a common layer, and pushes them in several formats.
const PUSH: &str = r#"
    b() { buildah --storage-driver vfs --root "$PWD/storage" --runroot "$PWD/run" "$@"; }
    push() { b push --quiet --cert-dir trusted --authfile registries.json "$@"; }
    mkdir -p root/home/ci; echo old > root/etc/old; echo settings > root/home/ci/.rc
    echo ci:x:1234:1234::/home/ci:/bin/sh > root/etc/passwd
    c=$(b from scratch); b add --quiet $c root /
    b config --env NAME=base --user ci $c; b commit --quiet $c base
    c=$(b from --pull-never base); m=$(b mount $c); rm $m/etc/old; mkfifo $m/etc/pipe
    b config --env NAME=child $c; b commit --quiet $c child
    b config --arch s390x $c; b commit --quiet $c foreign
    push --format v2s2 base docker://$REPOSITORY:docker
    push --format oci child docker://$REPOSITORY:oci
    push --compression-format zstd child docker://$REPOSITORY-zstd:1
    push foreign docker://$REPOSITORY:foreign
    b manifest create list; b manifest add list foreign; b manifest add list child
    b manifest push --quiet --all --cert-dir trusted --authfile registries.json \
        list docker://$REPOSITORY:index"#;

/// A running docker-registry. It stops when this is dropped.
pub(crate) struct RealRegistry {
    process: Child,
    pub(crate) address: SocketAddr,
}

impl RealRegistry {
    fn start(directory: &Path) -> Self {
        drop(Certificates::new(&directory.join("tls")));
        shell(
            directory,
            "htpasswd -Bbc users me secret; mkdir trusted; cp tls/ca.pem trusted/ca.crt",
        );
        let auth = "auth: {htpasswd: {realm: test, path: users}}";
        Self::serve(directory, auth, "tls: {certificate: tls/server.pem, key: tls/server.key}")
    }

    /// Takes these two entries of its configuration, which may be empty.
    pub(crate) fn serve(directory: &Path, auth: &str, tls: &str) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let config = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: registry}}}}\n{auth}\n\
             http: {{addr: '{address}', {tls}}}\n"
        );
        fs::write(directory.join("registry.yml"), config).unwrap();
        let home = PathBuf::from(std::env::var_os("HOME").unwrap());
        let mut command =
            Command::new(home.join(".local/share/ringforge/registry/bin/docker-registry"));
        let log = File::create(directory.join("registry.log")).unwrap();
        command.args(["serve", "registry.yml"]).current_dir(directory);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let registry =
            Self { process: command.spawn().expect("run scripts/install registry"), address };
        until("the registry listens", || TcpStream::connect(address).is_ok());
        registry
    }
}

impl Drop for RealRegistry {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
}

/// Starts a proxy that opens tunnels to `target` alone. Returns its URL and counts its tunnels.
fn start_proxy(target: SocketAddr) -> (String, Arc<AtomicUsize>) {
    let (listener, tunnels) =
        (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::<AtomicUsize>::default());
    let (url, count) = (format!("http://{}", listener.local_addr().unwrap()), tunnels.clone());
    let tunnel = move |client: TcpStream| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        assert_eq!(head[0], format!("CONNECT {target} HTTP/1.1"));
        let Ok(server) = TcpStream::connect(target) else {
            return (&client).write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n");
        };
        count.fetch_add(1, Ordering::Relaxed);
        (&client).write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            drop(io::copy(&mut from, &mut to));
            to.shutdown(Shutdown::Both)
        };
        thread::scope(|scope| {
            scope.spawn(|| copy(&client, &server));
            copy(&server, &client)
        })
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let tunnel = tunnel.clone();
            thread::spawn(move || tunnel(client));
        }
    });
    (url, tunnels)
}

#[tokio::test]
async fn images_that_buildah_pushed_to_a_real_registry_run() {
    require_root!();
    let directory = TempDir::new().unwrap();
    let (place, registry) = (directory.path(), RealRegistry::start(directory.path()));
    let host = registry.address.to_string();
    image::create(&place.join("root"));
    let login = DOCS.lines().find(|line| line.starts_with("buildah login ")).unwrap();
    let login =
        login.replace("registry.example", &host).replace("login", "login --cert-dir trusted");
    shell(place, &format!("NAME=me; echo secret > password; {login}"));
    shell(place, &format!("REPOSITORY={host}/team/tools; {PUSH}"));
    let (proxy, tunnels) = start_proxy(registry.address);
    let start = || {
        let mut command = Command::new(binary());
        command.env("SSL_CERT_FILE", place.join("tls/ca.pem")).env("https_proxy", &proxy);
        command.env_remove("no_proxy").env_remove("NO_PROXY");
        let credentials = place.join("registries.json");
        let settings = [
            ("SANDBOX__IMAGE_REGISTRIES", &*host),
            ("SANDBOX__IMAGE_CREDENTIALS", credentials.to_str().unwrap()),
        ];
        let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
        Node::start_with_command(command, &place.join("store"), listen, &settings)
    };
    let job = |name: &str| {
        Job::shell("echo $NAME $(id -un) $(cat ~/.rc) /etc/[o]ld; touch ~/.rc /run/lock")
            .platform(&[("container-image", &format!("docker://{host}/{name}"))])
    };
    let (node, child) = (start(), "child ci settings /etc/[o]ld\n");
    let client = node.client().await;
    assert_eq!(client.stdout(&job("team/tools:docker")).await, "base ci settings /etc/old\n");
    for name in ["team/tools:oci", "team/tools-zstd:1", "team/tools:index"] {
        assert_eq!(client.stdout(&job(name)).await, child, "{name}");
    }
    for (name, said) in [
        ("team/tools:foreign", "it is built for linux/s390x"),
        ("team/tools:absent", "404 Not Found through the proxy http://127.0.0.1:"),
        ("team/tools:absent", "manifest unknown"),
        ("other/tools:1", "sandbox.image_credentials has no login"),
    ] {
        let status = client.expect_failure(&job(name)).await;
        assert!(status.message.contains(said), "{status:?}");
    }
    assert!(tunnels.load(Ordering::Relaxed) > 0);
    assert!(node.stop().success());
    drop(registry);
    let node = start();
    assert_eq!(node.client().await.stdout(&job("team/tools:index")).await, child);
}
