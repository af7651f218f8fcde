//! The HTTP/2 of the gRPC port, tried from outside: with clients of other projects, with unusual,
//! invalid and hostile frames, and with many connections. Whatever one client does, the others are
//! served, and the node's memory stays bounded.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on ends there")]

mod backpressure;
mod broken_connections;
mod calls;
mod clients;
mod connection_age;
mod drain;
mod floods;
mod framing;
mod h2spec;
mod invalid_frames;
mod many_connections;
mod protocol_errors;
mod random_calls;
mod windows;

use ringforge_tests::{Node, client::Client, random_bytes};
use std::fs;
use tempfile::TempDir;

/// A node without execution, which needs no root.
const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

/// A node with an empty store, for one test.
struct Fixture {
    node: Node,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self::with_settings(&[])
    }

    fn with_settings(settings: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let settings = [&[CACHE_ONLY], settings].concat();
        let node = Node::start_with(&directory.path().join("store"), &settings);
        Self { node, directory }
    }

    fn port(&self) -> u16 {
        self.node.port()
    }

    /// The most memory that the node has had, in bytes.
    fn peak_memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.node.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    /// How many sockets and blobs the node has open. It opens other files at any time, such as the
    /// index of builds.
    fn open_files(&self) -> usize {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.node.pid())).unwrap();
        let targets = descriptors.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
        let targets = targets.map(|target| target.to_string_lossy().into_owned());
        targets.filter(|target| target.starts_with("socket:") || target.contains("/cas/")).count()
    }

    /// Asserts that a new client can write a blob and read it back.
    async fn assert_serves(&self, what: &str) {
        assert_serves(&Client::connect(&self.node.address()).await, what).await;
    }
}

/// Asserts that a client can write a blob and read it back.
async fn assert_serves(client: &Client, what: &str) {
    let blob = random_bytes(what, 200_000);
    let digest = client.put([blob.clone()]).await.remove(0);
    assert!(client.read(&digest).await.unwrap() == blob, "{what}");
}
