//! Builds and the backlog of a node whose first disk fails, hangs, fills up, moves or is drained.

use crate::build_events::{Builds, CACHE_ONLY, build, start_cache};
use proto::reapi::Digest;
use ringforge_tests::{
    Node, binary, eventually, ext4_mount::Ext4Mount, free_port, random_bytes, require_root,
};
use std::{fs, path::Path, process::Command};

/// A node with three disks, and an upstream that is down.
struct Edge {
    disks: [Ext4Mount; 3],
    upstream_port: u16,
}

impl Edge {
    fn new() -> Self {
        Self { disks: [(); 3].map(|()| Ext4Mount::new("64M", "4096")), upstream_port: free_port() }
    }

    /// `suffix` belongs to the last disk.
    fn start(&self, order: [usize; 3], suffix: &str) -> (Node, Builds) {
        let [first, second, third] = order.map(|at| self.disks[at].path());
        let settings = [
            ("STORE__DISKS", &*format!("{second},{third}{suffix}")),
            ("STORE__FREE_BYTES_MIN", "0"),
            ("STORE__SEGMENT_BYTES", "1MiB"),
            ("SERVER__STALL_TIMEOUT", "3s"),
            ("BACKING__URL", &format!("grpc://127.0.0.1:{}", self.upstream_port)),
            ("BACKING__WRITE", "async"),
        ];
        start_cache(Path::new(&first), &settings)
    }

    /// Restarts with an upstream, which has to get the blobs.
    async fn assert_delivered(&self, node: Node, blobs: Vec<Digest>) {
        node.kill();
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let address = format!("127.0.0.1:{}", self.upstream_port);
        let serve = Command::new(binary());
        let upstream =
            Node::start_with_command(serve, &data, address.parse().unwrap(), &[CACHE_ONLY]);
        let _node = self.start([0, 1, 2], "");
        let client = upstream.client().await;
        let has_all = async || client.find_missing(blobs.clone()).await.unwrap().is_empty();
        eventually("the upstream has the blobs", has_all).await;
    }
}

async fn upload(node: &Node, name: &str) -> Vec<Digest> {
    node.client().await.put((0..20).map(|at| random_bytes(&format!("{name} {at}"), 1000))).await
}

async fn wait_until_vacated(disk: &Ext4Mount) {
    let is_gone = |name: &&str| !disk.directory.join(name).exists();
    let names = ["builds", "invocations", "backlog"];
    eventually("the files have left the disk", async || names.iter().all(is_gone)).await;
}

#[tokio::test]
async fn builds_and_backlog_are_found_in_any_order_and_move_with_a_drain() {
    require_root!();
    let edge = Edge::new();
    let (node, builds) = edge.start([0, 1, 2], "");
    builds.send(build("early").requests()).await.unwrap();
    let blobs = upload(&node, "early").await;
    node.kill();
    let (node, builds) = edge.start([2, 0, 1], "");
    assert_eq!(builds.ids(Default::default()).await, ["early"]);
    node.kill();
    let set_aside = |disk: &Ext4Mount| disk.directory.join("backlog/1.unreadable-1");
    fs::write(set_aside(&edge.disks[0]), "for an operator").unwrap();
    let (node, builds) = edge.start([1, 2, 0], "=drain");
    eventually("the disk is drained", async || node.log().contains("the disk is drained")).await;
    builds.send(build("later").requests()).await.unwrap();
    builds.assert_same("early", "later").await;
    assert!(edge.disks[1..].iter().any(|disk| set_aside(disk).exists()));
    let since = |disk: &Ext4Mount| fs::read(disk.directory.join("UPSTREAM")).unwrap();
    assert_eq!(since(&edge.disks[0]), since(&edge.disks[1]));
    edge.disks[0].unmount();
    edge.disks[0].mount_new_disk();
    edge.assert_delivered(node, blobs).await;
}

#[tokio::test]
async fn a_stream_and_the_backlog_outlast_a_disk_that_hangs_or_fills_up() {
    require_root!();
    for hangs in [true, false] {
        let edge = Edge::new();
        let (node, builds) = edge.start([0, 1, 2], "");
        builds.send(build("whole").requests()).await.unwrap();
        let requests: Vec<_> = build("split").requests().collect();
        builds.send(requests[..10].to_vec()).await.unwrap();
        let mut blobs = upload(&node, "before").await;
        if hangs {
            edge.disks[0].set_frozen(true);
        } else {
            edge.disks[0].fill();
        }
        let (sent, more) =
            tokio::join!(builds.send(requests[10..].to_vec()), upload(&node, "then"));
        sent.unwrap();
        blobs.extend(more);
        if hangs {
            edge.disks[0].set_frozen(false);
        }
        wait_until_vacated(&edge.disks[0]).await;
        builds.assert_same("split", "whole").await;
        edge.assert_delivered(node, blobs).await;
    }
}

#[tokio::test]
async fn the_builds_on_a_disk_of_another_store_are_set_aside() {
    require_root!();
    for (had_several_disks, lost_label) in [(true, false), (true, true), (false, false)] {
        let [mut own, mut other] = [Edge::new(), Edge::new()];
        let (node, builds) = own.start([0, 1, 2], "");
        builds.send(build("own").requests()).await.unwrap();
        let format = || fs::read_to_string(own.disks[0].directory.join("FORMAT")).unwrap();
        eventually("the store has a manifest", async || format().contains("store 5")).await;
        node.kill();
        let (node, builds) = match had_several_disks {
            true => other.start([0, 1, 2], ""),
            false => start_cache(&other.disks[0].directory, &[]),
        };
        builds.send(build("foreign").requests()).await.unwrap();
        node.kill();
        if lost_label {
            fs::write(other.disks[0].directory.join("DISK"), [0; 64 << 10]).unwrap();
        }
        std::mem::swap(&mut own.disks[2], &mut other.disks[0]);
        let (node, builds) = own.start([0, 1, 2], "");
        assert!(node.log().contains("invocations.foreign-"), "{}", node.log());
        assert_eq!(builds.ids(Default::default()).await, ["own"]);
    }
}
