//! Tests of `cluster.secret` and `cluster.keys`: nodes accept only peers that know them.

use ringforge_tests::{
    action::Job,
    binary,
    cluster::{Cluster, expect_workers, wait_for_workers, workers_of},
    command, eventually, require_root,
};
use std::{
    collections::BTreeSet,
    process::Command,
    time::{Instant, SystemTime},
};
use tonic::{Code, Request};

const SECRET: &str = "the secret of these nodes";
/// Base64 of 32 bytes.
const KEYS: [&str; 2] = [
    "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=",
    "ZmVkY2JhOTg3NjU0MzIxMGZlZGNiYTk4NzY1NDMyMTA=",
];

fn jobs() -> Vec<Job> {
    (0..9).map(|_| Job::shell("sleep 0.2")).collect()
}

fn set(of: &[&str]) -> BTreeSet<String> {
    of.iter().map(ToString::to_string).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_different_secrets_forward_nothing_to_each_other() {
    require_root!();
    let started = Instant::now();
    let cluster = Cluster::start_each(3, |i| {
        let secret = if i == 3 { "another secret of these nodes" } else { SECRET };
        // Without a common gossip key the third node would not even become a member.
        vec![
            ("CLUSTER__SECRET".to_owned(), secret.to_owned()),
            ("CLUSTER__KEYS".to_owned(), "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=".to_owned()),
        ]
    });
    wait_for_workers(&cluster.client(1), 2).await;
    eventually("both sides have logged the cause", async || {
        assert_eq!(workers_of(&cluster.client(3), &jobs()).await, set(&["n3"]));
        let workers = workers_of(&cluster.client(1), &jobs()).await;
        assert!(!workers.contains("n3"), "{workers:?}");
        [1, 3].iter().all(|&i| cluster.node(i).log().contains("cluster.secret"))
    })
    .await;
    for i in 1..=3 {
        // Each warning comes once, and the refusals do not count as failures of an action.
        let (warning, returned) = ("report to", "returned an action");
        let log = cluster.node(i).log();
        let minutes = 2 + started.elapsed().as_secs() / 60;
        let warnings = log.matches(warning).count() as u64;
        assert!(warnings <= 2 * minutes, "n{i} logs too many warnings:\n{log}");
        assert!(!log.contains(returned), "n{i} does not log a returned action:\n{log}");
        assert!(!log.contains(SECRET), "n{i} does not log the secret");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_claims_to_be_a_peer_is_refused() {
    let cluster = Cluster::start(2, &[("CLUSTER__SECRET", SECRET)]);
    let client = cluster.client(1);
    let job = Job::new(&["true"]);
    client.put(job.blobs()).await;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let code = "00".repeat(32);
    for header in [
        format!("v1 n2 {now} {code}"),
        format!("v1 n2 {now} -"),
        format!("v1 n1 {now} -"),
        "v1".to_owned(),
        "v2 n2".to_owned(),
        String::new(),
    ] {
        let mut request = Request::new(job.request());
        request.metadata_mut().insert("ringforge-peer", header.parse().unwrap());
        let refused = client.execution.clone().execute(request).await.err().unwrap();
        assert_eq!(refused.code(), Code::PermissionDenied, "{header:?} {refused:?}");
        assert!(!refused.message().contains(SECRET));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_another_gossip_key_is_no_member() {
    require_root!();
    let cluster = Cluster::start_each(3, |i| {
        let keys = KEYS[usize::from(i == 3)];
        vec![("CLUSTER__KEYS".to_owned(), keys.to_owned())]
    });
    wait_for_workers(&cluster.client(2), 2).await;
    for i in 1..=3 {
        let nodes = if i == 3 { &["n3"][..] } else { &["n1", "n2"] };
        expect_workers(&cluster.client(i), nodes, || Job::shell("sleep 0.2")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_keys_can_be_replaced_node_by_node() {
    require_root!();
    let [old, new] = KEYS;
    let both = [format!("{old},{new}"), format!("{new},{old}")];
    // The new key is added, then used, then the old one is removed. In each pair the second node is
    // one step ahead.
    for step in [[old, &*both[0]], [&both[0], &both[1]], [&both[1], new]] {
        let cluster = Cluster::start_each(2, |i| {
            let keys = step[usize::from(i) - 1];
            vec![("CLUSTER__KEYS".to_owned(), keys.to_owned())]
        });
        cluster.wait_for_all_workers().await;
    }
}

#[test]
fn a_cluster_beyond_loopback_needs_a_secret() {
    let parent = tempfile::tempdir().unwrap();
    for settings in [
        [("CLUSTER__LISTEN", "0.0.0.0:0"), ("EXECUTION__NODE_ID", "n1")],
        [("CLUSTER__LISTEN", "127.0.0.1:0"), ("CLUSTER__ADVERTISE", "10.77.0.1:7946")],
        [("CLUSTER__LISTEN", "127.0.0.1:0"), ("CLUSTER__ENDPOINT", "10.77.0.1:8980")],
    ] {
        let output = command(&parent.path().join("store"), 0, &settings).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("ringforge: cluster.secret is required"), "{stderr}");
    }
}

#[test]
fn a_node_that_listens_on_all_addresses_needs_cluster_endpoint() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Command::new(binary());
    node.args(["serve", "--auth", "none", "--listen", "0.0.0.0:0", "--data"])
        .arg(parent.path().join("store"));
    node.env("RINGFORGE__CLUSTER__LISTEN", "0.0.0.0:0").env("RINGFORGE__CLUSTER__SECRET", SECRET);
    let output = node.output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("ringforge: cluster.endpoint is required"), "{stderr}");
}
