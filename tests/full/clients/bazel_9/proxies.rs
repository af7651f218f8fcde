//! Ways to a node besides a direct TCP connection: nginx and HAProxy as docs/reference/proxies.md
//! configures them, and a Unix socket.

use super::{BAZEL, PAGE, assert_built, create_workspace};
use crate::clients::Fixture;
use proto::bytestream::WriteRequest;
use ringforge_tests::{
    cache_servers::{find_installed_program, installed_program},
    client::{Client, digest},
    free_address,
    origin::{Origin, OriginResponse},
    random_bytes, require_root, skip, until,
};
use std::{
    net::TcpStream,
    process::{Child, Command, Stdio},
};
use tonic::Code;

/// Where the proxies of the docs listen.
const ADDRESS_IN_DOCS: &str = "127.0.0.1:8990";

/// A running proxy. It is killed when this is dropped.
pub(super) struct Proxy {
    name: &'static str,
    pub(super) address: String,
    child: Child,
}

impl Proxy {
    fn nginx(fixture: &Fixture) -> Self {
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};\n"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}\n\
             http {{\naccess_log off;\n{temporary}{}}}\n",
            fixture.snippet("reference/proxies.md", "nginx", "nginx")
        );
        let mut command = Command::new(installed_program("ccache", "nginx"));
        command.args(["-e", "stderr", "-p"]).arg(fixture.path("")).arg("-c");
        Self::start("nginx", fixture, command, &config)
    }

    fn haproxy(fixture: &Fixture) -> Self {
        Self::haproxy_before(fixture, &[fixture.node.address()])
    }

    /// HAProxy with the `server` line of the docs for each of these addresses.
    pub(super) fn haproxy_before(fixture: &Fixture, nodes: &[String]) -> Self {
        let snippet = fixture.snippet("reference/proxies.md", "HAProxy", "haproxy");
        let (config, server) = snippet.trim_end().rsplit_once('\n').unwrap();
        let original = format!("node1 {}", fixture.node.address());
        assert!(server.contains(&original), "{server}");
        let mut config = format!("{config}\n");
        for (number, address) in (1..).zip(nodes) {
            config += &server.replace(&original, &format!("node{number} {address}"));
            config.push('\n');
        }
        let mut command = Command::new(installed_program("haproxy", "haproxy"));
        command.args(["-db", "-f"]);
        Self::start("haproxy", fixture, command, &config)
    }

    /// `command` gets the file with `config` as its last argument.
    pub(super) fn start(
        name: &'static str,
        fixture: &Fixture,
        mut command: Command,
        config: &str,
    ) -> Self {
        assert!(config.contains(ADDRESS_IN_DOCS), "{config}");
        let (address, file) = (free_address(), format!("{name}.conf"));
        fixture.write(&file, &config.replace(ADDRESS_IN_DOCS, &address));
        let child = command.arg(fixture.path(&file)).stdin(Stdio::null()).spawn().unwrap();
        let proxy = Self { name, address, child };
        until("the proxy listens", || TcpStream::connect(&proxy.address).is_ok());
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A write of `blob` in messages of 64 KiB.
fn write_messages(instance: &str, blob: &bytes::Bytes) -> Vec<WriteRequest> {
    let resource_name = format!("{instance}/uploads/u/blobs/{}/{}", digest(blob).hash, blob.len());
    let message = |start: usize| {
        let end = blob.len().min(start + (64 << 10));
        WriteRequest {
            resource_name: resource_name.clone(),
            write_offset: i64::try_from(start).unwrap(),
            finish_write: end == blob.len(),
            data: blob.slice(start..end),
        }
    };
    (0..blob.len()).step_by(64 << 10).map(message).collect()
}

/// The node answers these writes at their first message, while the client is still sending.
#[tokio::test]
async fn early_answers_pass_through_proxies() {
    let settings = [("EXECUTION__ENABLED", "false"), ("SERVER__INSTANCES", "main")];
    let fixture = Fixture::with_settings(&settings);
    for proxy in [Proxy::nginx(&fixture), Proxy::haproxy(&fixture)] {
        let client = Client::connect(&proxy.address).await;
        for size in [200_000, 3_000_000, 20_000_000] {
            let blob = random_bytes(proxy.name, size);
            let (accepted, refused) = (write_messages("main", &blob), write_messages("no", &blob));
            for round in 0..10 {
                let what = format!("{}, {size} bytes, round {round}", proxy.name);
                let committed = client.write(accepted.clone()).await.expect(&what);
                assert_eq!(usize::try_from(committed), Ok(size), "{what}");
                let status = client.write(refused.clone()).await.expect_err(&what);
                assert_eq!(status.code(), Code::InvalidArgument, "{what}: {status:?}");
            }
        }
    }
}

#[test]
fn bazel_builds_through_proxies_and_a_unix_socket() {
    if find_installed_program(BAZEL.0, BAZEL.1).is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("node.sock");
    let socket = socket.to_str().unwrap();
    // Connections are renewed during the builds.
    let settings = [("SERVER__UNIX", socket), ("SERVER__CONNECTION_AGE_MAX", "1s")];
    let fixture = Fixture::with_settings(&settings);
    let origin = Origin::start(|_| OriginResponse::new(200, PAGE));
    create_workspace(&fixture, &origin);
    let proxies = [Proxy::nginx(&fixture), Proxy::haproxy(&fixture)];
    let targets = proxies.iter().map(|proxy| (proxy.name, format!("grpc://{}", proxy.address)));
    for (instance, target) in targets.chain([("unix", format!("unix:{socket}"))]) {
        let build = format!(
            "bazel clean; bazel build --remote_instance_name={instance} --remote_cache_compression"
        );
        assert_built(&fixture, &format!("{build} --remote_executor={target}"), "remote");
        assert_built(&fixture, &format!("{build} --remote_cache={target}"), "remote cache hit");
    }
    assert!(!fixture.node.log().contains("protocol error"), "{}", fixture.node.log());
}
