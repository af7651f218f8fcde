//! `ringforge cluster`, for one node, for a cluster of three, and for addresses without a node.

use ringforge_tests::{Node, binary, free_address, until};
use serde_json::Value;
use std::{
    path::Path,
    process::{Command, Output},
};

fn run_cluster(arguments: &[&str]) -> Output {
    Command::new(binary()).arg("cluster").args(arguments).output().expect("the program runs")
}

/// Stdout of a command that succeeds.
fn stdout_of(arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } = run_cluster(arguments);
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

fn view_of(node: &Node) -> Value {
    serde_json::from_str(&stdout_of(&["--json", "--node", &node.address()])).unwrap()
}

fn members(view: &Value) -> &[Value] {
    view["members"].as_array().unwrap()
}

/// The ids of the members whose status has arrived, in the order of the view.
fn members_with_status(view: &Value) -> Vec<&str> {
    let members = members(view).iter().filter(|member| !member["slots"].is_null());
    members.map(|member| member["node_id"].as_str().unwrap()).collect()
}

/// Three nodes that have each other's addresses as peers, and those addresses.
fn start_cluster(directory: &Path) -> (Vec<Node>, Vec<String>) {
    let gossip_addresses: Vec<String> = (0..3).map(|_| free_address()).collect();
    let peers = gossip_addresses.join(",");
    let start = |index: usize| {
        let name = format!("n{}", index + 1);
        let settings = [
            ("EXECUTION__NODE_ID", name.as_str()),
            ("CLUSTER__LISTEN", &gossip_addresses[index]),
            ("CLUSTER__PEERS", &peers),
        ];
        Node::start_with(&directory.join(&name), &settings)
    };
    ((0..3).map(start).collect(), gossip_addresses)
}

#[test]
fn a_node_without_a_cluster_shows_itself() {
    let settings = [("EXECUTION__NODE_ID", "alone"), ("EXECUTION__SLOTS", "3")];
    let node = Node::temporary(&settings);
    let view = view_of(&node);
    assert_eq!(view["node_id"], "alone");
    assert_eq!(view["clustered"], false);
    assert_eq!(members_with_status(&view), ["alone"]);
    let own = &members(&view)[0];
    assert_eq!((&own["own"], &own["slots"]), (&true.into(), &3.into()), "{own}");
    let table = stdout_of(&["--address", &node.address()]);
    assert!(table.lines().nth(1).unwrap().starts_with("* alone "), "{table}");
    assert!(table.ends_with("(cluster.listen is empty)\n"), "{table}");
}

#[test]
fn three_nodes_list_each_other_until_one_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let (mut nodes, gossip_addresses) = start_cluster(directory.path());
    for (index, node) in nodes.iter().enumerate() {
        let name = format!("n{}", index + 1);
        until("the node has the status of all three", || {
            members_with_status(&view_of(node)).len() == 3
        });
        let view = view_of(node);
        assert_eq!(view["clustered"], true);
        assert_eq!(
            (view["node_id"].as_str(), members_with_status(&view)[0]),
            (Some(&*name), &*name)
        );
        let table = stdout_of(&["--address", &node.address()]);
        let (table, pools) = table.split_once("\n\n").unwrap();
        assert!(pools.starts_with("POOL "), "{pools}");
        assert_eq!(table.lines().count(), 4, "{table}");
        for (other, address) in nodes.iter().zip(&gossip_addresses) {
            let line = table.lines().find(|line| line.contains(address)).unwrap();
            assert!(line.contains(&other.address()), "{table}");
            assert_eq!(line.starts_with("* "), other.pid() == node.pid(), "{table}");
        }
        for member in members(&view) {
            assert_eq!(member["own"], member["node_id"] == name.as_str());
            assert_eq!(member["draining"], false);
            assert_eq!(member["version"], env!("CARGO_PKG_VERSION"));
        }
    }
    nodes.pop().unwrap().kill();
    for node in &nodes {
        until("the killed node is no longer a member", || members(&view_of(node)).len() == 2);
        // The two that still run stay members.
        let view = view_of(node);
        let mut names = members_with_status(&view);
        names.sort_unstable();
        assert_eq!(names, ["n1", "n2"]);
        let log = node.log();
        assert!(log.contains("a node left the cluster or failed"), "{log}");
        assert!(!log.contains("memberlist"), "{log}");
    }
}

#[test]
fn an_address_without_a_node_is_an_error_of_one_line() {
    for (address, cause) in [
        // A reserved port: no other test listens there.
        ("127.0.0.1:1", "refused"),
        ("nonsense", "the port is missing"),
        ("127.0.0.1:0", "the port is not a number from 1 to 65535"),
        ("", "the port is missing"),
    ] {
        let Output { status, stdout, stderr } = run_cluster(&["--address", address]);
        let message = String::from_utf8(stderr).unwrap();
        assert_eq!(status.code(), Some(1), "{address}: {message}");
        assert!(stdout.is_empty(), "{address}");
        assert_eq!(message.lines().count(), 1, "{address}: {message}");
        assert!(
            message.starts_with("ringforge: ") && message.contains(cause),
            "{address}: {message}"
        );
    }
}
