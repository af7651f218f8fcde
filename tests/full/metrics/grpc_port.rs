//! The pages on `server.listen`, over HTTP/1 and HTTP/2.

use crate::metrics::login::{self, token};
use ringforge_tests::{
    Node, binary, client::digest, free_port, network::Network, random_bytes, require_root, until,
};
use std::{net::SocketAddr, process::Command};

const VERSIONS: [&str; 2] = ["--http1.1", "--http2-prior-knowledge"];
const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

fn curl(node: &Node, path: &str, arguments: &[&str]) -> Vec<u8> {
    let url = format!("http://{}{path}", node.address());
    let output = Command::new("curl")
        .args(["-sS", "--noproxy", "*", &url])
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{path}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// The status, and the whole response.
fn request(node: &Node, path: &str, arguments: &[&str]) -> (u16, String) {
    let response = String::from_utf8(curl(node, path, &[&["-i"], arguments].concat())).unwrap();
    (response.split(' ').nth(1).unwrap().parse().unwrap(), response)
}

#[test]
fn server_pages_decides_who_gets_pages_on_the_grpc_port() {
    for (setting, by_address, by_name) in [
        (("SERVER__PAGES", "auto"), 200, 403),
        (("SERVER__PAGES", "true"), 200, 200),
        (("SERVER__PAGES", "false"), 400, 400),
        (("METRICS__PAGES", "none"), 400, 400),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::start_with(&directory.path().join("store"), &[CACHE_ONLY, setting]);
        let has_pages = by_address == 200;
        let line = format!("build --bes_results_url=http://{}/build/\n", node.address());
        assert_eq!(node.log().contains(&line), has_pages, "{}", node.log());
        for version in &VERSIONS[..=usize::from(has_pages)] {
            for path in ["/", "/builds", "/metrics"] {
                assert_eq!(request(&node, path, &[version]).0, by_address, "{setting:?} {path}");
                let rebound = request(&node, path, &[version, "-H", "Host: rebound.example"]);
                assert_eq!(rebound.0, by_name, "{setting:?} {path} {version}");
            }
        }
    }
}

#[test]
fn a_node_suggests_execution_only_if_it_expects_an_executor() {
    const NOTE: &str = "knows no executor yet";
    for (pools, flag) in [("[]", "build --remote_cache="), ("large", "build --remote_executor=")] {
        let gossip = format!("127.0.0.1:{}", free_port());
        let node =
            Node::temporary(&[CACHE_ONLY, ("CLUSTER__LISTEN", &gossip), ("CLUSTER__POOLS", pools)]);
        let log = node.log();
        assert!(log.contains(flag) && log.contains(NOTE) == (pools == "[]"), "{log}");
        for path in ["/", "/setup"] {
            until("the node knows whether its cluster executes", || {
                let page = request(&node, path, &[]).1;
                assert!(page.contains(flag), "{page}");
                !page.contains(NOTE)
            });
        }
    }
}

#[test]
fn a_node_beyond_loopback_serves_no_pages_by_default() {
    require_root!();
    let (network, directory) = (Network::new(1), tempfile::tempdir().unwrap());
    network.host(1).enter(|| {
        let all = SocketAddr::from(([0, 0, 0, 0], free_port()));
        let node = Node::start_with_command(
            Command::new(binary()),
            &directory.path().join("store"),
            all,
            &[CACHE_ONLY],
        );
        for path in ["/", "/metrics", "/healthz"] {
            assert_eq!(request(&node, path, &[]).0, 400, "{path}");
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_grpc_port_has_the_login_and_its_guards() {
    let (fixture, _files) = login::start(&[]).await;
    let node = &fixture.node;
    let bearer = |name: &str| format!("Authorization: Bearer {}", token(name));
    let form = format!("password={}", token("red"));
    let large = "x".repeat(40_000);
    for version in VERSIONS {
        for (path, arguments, status) in [
            ("/builds", &[][..], 401),
            ("/builds", &["-H", "Accept: text/html"], 303),
            ("/builds", &["-H", &bearer("nobody")], 403),
            ("/builds", &["-H", &bearer("red"), "--head"], 200),
            ("/metrics", &[], 401),
            ("/metrics", &["-H", &bearer("red")], 403),
            ("/metrics", &["-H", &bearer("boss")], 200),
            ("/debug/profile", &["-H", &bearer("red")], 403),
            ("/readyz", &[], 200),
            ("/absent", &["-H", "Upgrade-Insecure-Requests: 1"], 404),
            ("/login", &["-d", &form, "-H", "Origin: http://elsewhere"], 403),
            ("/login", &["-d", &large], 413),
        ] {
            let (found, response) = request(node, path, &[&[version], arguments].concat());
            assert_eq!(found, status, "{version} {path}: {response}");
        }
        let origin = format!("Origin: http://{}", node.address());
        let (_, response) = request(node, "/login", &[version, "-d", &form, "-H", &origin]);
        let cookie = response.split("set-cookie: ").nth(1).unwrap().split(';').next().unwrap();
        let (status, page) = request(node, "/builds?search=%3Cb%3E%22", &[version, "-b", cookie]);
        assert!(
            status == 200 && page.contains("content-security-policy") && !page.contains("<b>\"")
        );
        let (_, builds) = request(node, "/builds?format=json", &[version, "-b", cookie]);
        assert!(builds.contains("\"red\"") && !builds.contains("blue"), "{builds}");
        assert_eq!(request(node, "/logout", &[version, "-d", "", "-b", cookie]).0, 303);
        assert_eq!(request(node, "/builds", &[version, "-b", cookie]).0, 401);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_large_file_is_downloaded_whole() {
    let node = Node::temporary(&[CACHE_ONLY]);
    let content = random_bytes("file", 3 << 20);
    node.client().await.put([content.clone()]).await;
    let path = format!("/blob/{}/{}", digest(&content).hash, content.len());
    for version in VERSIONS {
        assert!(curl(&node, &path, &[version]) == content, "{version}");
    }
}
