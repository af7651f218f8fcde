//! SIGHUP has a node read its settings again. Those that the docs mark as live take effect, the
//! others are reported as needing a restart, and a file with an error changes nothing.

use proto::reapi::{Digest, FindMissingBlobsRequest, GetCapabilitiesRequest};
use ringforge_tests::{
    Node, assert_contains, binary, eventually, free_port, metrics::scrape, random_bytes,
    repository_path, until,
};
use serde_json::Value;
use std::{collections::BTreeSet, fs, os::unix::fs::symlink, path::PathBuf, process::Command};
use tempfile::TempDir;
use tonic::Code;

/// The first two lines of every file of settings in these tests.
fn first_lines(name: &str) -> String {
    format!("execution: {{enabled: false, node_id: {name}}}\nmetrics: {{listen: 127.0.0.1:0}}\n")
}

/// A node with a file of settings.
struct Fixture {
    node: Node,
    file: PathBuf,
    /// How often the node has read the file again.
    reloads: usize,
    first_lines: String,
    _parent: TempDir,
}

impl Fixture {
    fn start(text: &str) -> Self {
        Self::start_as("n1", text)
    }

    fn start_as(name: &str, text: &str) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let (file, first_lines) = (parent.path().join("node.yaml"), first_lines(name));
        fs::write(&file, format!("{first_lines}{text}")).unwrap();
        let node = Node::start_with_config(&parent.path().join("store"), &file);
        Self { node, file, reloads: 0, first_lines, _parent: parent }
    }

    /// Replaces the settings and sends SIGHUP. Returns what the node logs about it.
    fn reload(&mut self, text: &str) -> String {
        fs::write(&self.file, format!("{}{text}", self.first_lines)).unwrap();
        let before = self.node.log().len();
        self.node.signal("HUP");
        self.reloads += 1;
        until("the node has read the file again", || self.reload_count() == self.reloads);
        self.node.log().split_off(before)
    }

    /// How often the node has read the file, whatever the result.
    fn reload_count(&self) -> usize {
        ["applied", "unchanged", "refused"].map(|result| self.reloads_with(result)).iter().sum()
    }

    fn reloads_with(&self, result: &str) -> usize {
        self.metric(&format!("ringforge_config_reloads_total{{result=\"{result}\"}}")) as usize
    }

    /// The sum of the series that begin with `name`.
    fn metric(&self, name: &str) -> f64 {
        let page = scrape(&self.node.listener("metrics"));
        let values = page.lines().filter(|line| line.starts_with(name));
        values.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

/// The keys that docs/reference/configuration.md marks as live.
fn live_keys() -> BTreeSet<String> {
    let path = repository_path("docs/reference/configuration.md");
    let text = fs::read_to_string(path).unwrap();
    let rows = text.lines().filter(|line| line.starts_with("| `") && line.contains("**Live.**"));
    rows.map(|row| row.split('`').nth(1).unwrap().to_owned()).collect()
}

#[test]
fn every_setting_that_is_documented_as_live_takes_effect() {
    let gossip = format!("listen: '127.0.0.1:{}'\n  secret: {}", free_port(), "s".repeat(32));
    let auth = "auth: {mode: required, grants: [anonymous * read]}";
    let mut fixture = Fixture::start(&format!("{auth}\ncluster:\n  {gossip}\n"));
    let table = [
        ("server.connections_max", "99"),
        ("server.batch_bytes_max", "1MiB"),
        ("server.find_missing_digests_max", "10"),
        ("server.instances", "[main]"),
        ("server.grace", "1s"),
        ("auth.grants", "[\"anonymous * all\"]"),
        ("auth.callers_max", "9"),
        ("auth.connections_max", "100"),
        ("auth.requests_max", "100"),
        ("auth.bytes_per_second", "1GiB"),
        ("auth.queued_max", "7"),
        ("store.disks", "[/missing-disk]"),
        ("store.bytes_max", "1TiB"),
        ("store.free_bytes_min", "0"),
        ("store.lease", "5m"),
        ("store.lease_goal", "2h"),
        ("store.scrub_bytes_per_second", "1MiB"),
        ("cluster.peers", "[127.0.0.1:1]"),
        ("cluster.pools", "[gpu]"),
        ("cluster.copy_bytes_per_second", "1GiB"),
        ("log.level", "debug"),
    ];
    let keys: BTreeSet<_> = table.iter().map(|(key, _)| (*key).to_owned()).collect();
    assert_eq!(keys, live_keys());
    let mut text = String::new();
    for section in ["server", "auth", "store", "cluster", "log"] {
        text.push_str(&format!("{section}:\n"));
        text.push_str(if section == "auth" { "  mode: required\n" } else { "" });
        text.extend((section == "cluster").then(|| format!("  {gossip}\n")));
        for (key, value) in table {
            if let Some(key) = key.strip_prefix(section).and_then(|key| key.strip_prefix('.')) {
                text.push_str(&format!("  {key}: {value}\n"));
            }
        }
    }
    let log = fixture.reload(&text);
    for (key, value) in table {
        assert_contains(&log, &[&format!("applied: {key}: "), &format!(" -> {value}  # ")]);
    }
    assert!(!log.contains("needs a restart"), "{log}");
    assert_eq!(fixture.metric("ringforge_connections_max"), 99.0);
    let metrics = fixture.node.listener("metrics");
    until("the pool has a demand", || scrape(&metrics).contains("pool_demand{pool=\"gpu\"} 0"));
    assert_eq!(
        (fixture.reloads_with("applied"), fixture.metric("ringforge_config_restart_needed")),
        (1, 0.0)
    );
    let log = fixture.reload(&text);
    assert_contains(&log, &["no change"]);
    assert_eq!(fixture.reloads_with("unchanged"), 1);
    let log = fixture.reload(&text.replace("level: debug", "level: error"));
    assert_eq!(
        (log.as_str(), fixture.reloads_with("applied")),
        ("", 2),
        "the new log level holds for the message about the reload too"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn new_limits_of_requests_hold_for_open_connections() {
    let mut fixture = Fixture::start("");
    let client = fixture.node.client().await;
    let capabilities = async |instance: &str| {
        let request = GetCapabilitiesRequest { instance_name: instance.to_owned() };
        let answer = client.capabilities.clone().get_capabilities(request).await;
        answer.map(|answer| answer.into_inner().cache_capabilities.unwrap())
    };
    let missing = async |count: i64| {
        let of = |n| Digest { hash: format!("{n:064x}"), size_bytes: n };
        let blob_digests = (1..=count).map(of).collect();
        let request = FindMissingBlobsRequest {
            instance_name: "main".to_owned(),
            blob_digests,
            ..FindMissingBlobsRequest::default()
        };
        client.cas.clone().find_missing_blobs(request).await.map(|_| ())
    };
    assert_eq!(capabilities("other").await.unwrap().max_batch_total_size_bytes, 3840 << 10);
    missing(11).await.unwrap();
    let text = "server: {instances: [main], batch_bytes_max: 1MiB, find_missing_digests_max: 10}\n";
    fixture.reload(text);
    assert_eq!(capabilities("other").await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(capabilities("main").await.unwrap().max_batch_total_size_bytes, 1 << 20);
    missing(10).await.unwrap();
    missing(11).await.unwrap_err();
    fixture.reload("");
    assert_eq!(capabilities("other").await.unwrap().max_batch_total_size_bytes, 3840 << 10);
    missing(11).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn new_grants_hold_for_open_connections() {
    let settings_with =
        |what: &str| format!("auth: {{mode: required, grants: [anonymous * {what}]}}\n");
    let mut fixture = Fixture::start(&settings_with("read"));
    let client = fixture.node.client().await;
    let may_write = async || {
        let request = GetCapabilitiesRequest::default();
        let answer = client.capabilities.clone().get_capabilities(request).await.unwrap();
        let cache = answer.into_inner().cache_capabilities.unwrap();
        cache.action_cache_update_capabilities.unwrap().update_enabled
    };
    assert!(!may_write().await);
    client.find_missing(vec![]).await.unwrap();
    assert_contains(&fixture.reload(&settings_with("write_ac")), &["applied: auth.grants"]);
    assert!(may_write().await);
    client.find_missing(vec![]).await.unwrap_err();
    assert_contains(
        &fixture.reload("auth: {mode: required}\n"),
        &["the new configuration is invalid"],
    );
    assert!(may_write().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_store_uses_the_new_limits_and_scrub_rate() {
    let fixed_settings =
        "store: {free_bytes_min: 0, segment_bytes: 1MiB, scrub_bytes_per_second: 0";
    let mut fixture = Fixture::start(&format!("{fixed_settings}}}\n"));
    let client = fixture.node.client().await;
    let put = async |seed: u8, length: usize| {
        let bytes = random_bytes(&seed.to_string(), length);
        let digest = ringforge_tests::client::digest(&bytes);
        let none_missing = |missing: Vec<Digest>| missing.is_empty();
        let upload = format!("uploads/00000000-0000-4000-8000-{seed:012}");
        let name = format!("{upload}/blobs/{}/{}", digest.hash, digest.size_bytes);
        let request = proto::bytestream::WriteRequest {
            resource_name: name,
            write_offset: 0,
            finish_write: true,
            data: bytes,
        };
        let result = client.write(vec![request]).await.map_err(|status| status.code());
        let is_stored = client.find_missing(vec![digest]).await.map(none_missing).unwrap();
        // The store may evict an accepted blob at once while a shard has not got the new limit yet.
        assert!(result.is_ok() || !is_stored);
        result.map(|_| is_stored)
    };
    assert_eq!(put(1, 5_000_000).await, Ok(true));
    fixture.reload(&format!("{fixed_settings}, bytes_max: 4MiB}}\n"));
    // It will never fit, so the client must not try again.
    assert_eq!(put(2, 5_000_000).await, Err(Code::InvalidArgument));
    fixture.reload(&format!("{fixed_settings}, bytes_max: 100MiB}}\n"));
    eventually("the store has room for the blob", async || put(2, 5_000_000).await == Ok(true))
        .await;
    fixture.reload(
        "store: {free_bytes_min: 1000TiB, segment_bytes: 1MiB, scrub_bytes_per_second: 0}\n",
    );
    assert_eq!(put(3, 1_000_000).await, Err(Code::ResourceExhausted));
    let scrubbed_bytes = "ringforge_store_scrubbed_bytes_total";
    assert_eq!(fixture.metric(scrubbed_bytes), 0.0);
    fixture
        .reload("store: {free_bytes_min: 0, segment_bytes: 1MiB, scrub_bytes_per_second: 1GiB}\n");
    eventually("the store has room for the blob", async || put(3, 1_000_000).await == Ok(true))
        .await;
    until("the store reads blobs in search of damage", || fixture.metric(scrubbed_bytes) > 0.0);
}

#[test]
fn invalid_settings_change_nothing_and_are_reported_with_their_line() {
    let mut fixture = Fixture::start("server: {grace: 7s}\n");
    for (text, words) in [
        ("server:\n  grace: soon\n", &["node.yaml:4", "server.grace", "found soon"][..]),
        ("server: {grace: 8s}\nlog:\n  levle: debug\n", &["node.yaml:5", "log.level"]),
        ("server: [\n", &["node.yaml", "YAML"]),
        ("store: {segment_bytes: 1}\n", &["node.yaml:3", "store.segment_bytes"]),
        // Valid as a whole, but only the size of the batch could change without a restart.
        (
            "server:\n  grace: 9s\n  batch_bytes_max: 12MiB\n  message_bytes_max: 16MiB\n",
            &["node.yaml:5", "server.batch_bytes_max", "server.message_bytes_max"],
        ),
        ("server: {grace: 8s}\ncluster: {peers: [node-without-port]}\n", &["cluster.peers"]),
        // The node was started without authentication.
        ("auth: {grants: [anonymous * read]}\n", &["auth.grants", "needs a restart"]),
    ] {
        let log = fixture.reload(text);
        assert_contains(&log, &["the new configuration is invalid"]);
        assert_contains(&log, words);
        assert!(!log.contains("applied: "), "{log}");
    }
    assert_eq!((fixture.reloads_with("refused"), fixture.reloads_with("applied")), (7, 0));
    fs::remove_file(&fixture.file).unwrap();
    fixture.node.signal("HUP");
    until("the node has logged that there is no file", || {
        fixture.node.log().contains("cannot be read")
    });
    fixture.reloads += 1;
    let log =
        fixture.reload("limits: {uploads_max: 7}\nserver: {grace: 7000ms, streams_max: 10}\n");
    assert_contains(&log, &["server.streams_max needs a restart: server.streams_max: 1024 -> 10"]);
    assert_contains(&log, &["limits.uploads_max needs a restart", "node.yaml:3"]);
    assert!(!log.contains("applied: "), "{log}");
    assert_eq!(fixture.metric("ringforge_config_restart_needed"), 2.0);
    fixture.reload("limits: {uploads_max: 7}\nserver: {grace: 3s}\n");
    assert_eq!(fixture.metric("ringforge_config_restart_needed"), 1.0);
    let log = fixture.reload("server: {grace: 3s}\ncluster: {pools: [gpu]}\n");
    assert_contains(&log, &["cluster.pools needs a restart"]);
    fixture.reload("server: {grace: 3s}\n");
    assert_eq!(fixture.metric("ringforge_config_restart_needed"), 0.0);
    fixture.node.signal("TERM");
    until("the node drains with the last grace", || {
        fixture.node.log().contains("draining grace=3s")
    });
}

#[test]
fn a_node_joins_peers_that_are_added_later() {
    let gossip = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let text = |index: usize, peers: &str| {
        format!("cluster: {{listen: '{}', peers: [{peers}], resolve_every: 1h}}\n", gossip[index])
    };
    let mut first = Fixture::start_as("n1", &text(0, ""));
    let second = Fixture::start_as("n2", &text(1, ""));
    first.reload(&text(0, &format!("'{}'", gossip[1])));
    until("the first node sees two members", || {
        let address = first.node.address();
        let output = Command::new(binary())
            .args(["cluster", "--json", "--address", &address])
            .output()
            .unwrap();
        let view: Value = serde_json::from_slice(&output.stdout).unwrap();
        view["members"].as_array().unwrap().len() == 2
    });
    drop(second);
}

#[test]
fn a_config_map_is_reloaded_without_a_signal_and_doctor_names_a_refused_one() {
    let parent = tempfile::tempdir().unwrap();
    let path = |name: &str| parent.path().join(name);
    // As the kubelet does it.
    let publish = |version: &str, text: &str| {
        fs::create_dir(path(version)).unwrap();
        fs::write(path(version).join("node.yaml"), first_lines("n1") + text).unwrap();
        symlink(version, path("..data_tmp")).unwrap();
        fs::rename(path("..data_tmp"), path("..data")).unwrap();
    };
    publish("..1", "");
    symlink("..data/node.yaml", path("node.yaml")).unwrap();
    let node = Node::start_with_config(&path("store"), &path("node.yaml"));
    let doctor = || Command::new(binary()).args(["doctor", "--node", &node.address()]).output();
    publish("..2", "server: {grace: soon}\n");
    until("the node refuses the file", || node.log().contains("configuration is invalid"));
    let refused = doctor().unwrap();
    let text = String::from_utf8_lossy(&refused.stdout);
    assert_contains(&text, &["n1 refused the new configuration", "server.grace"]);
    assert!(!refused.status.success());
    publish("..3", "server: {grace: 7s}\n");
    until("the node applies the file", || node.log().contains("applied: server.grace"));
    assert!(doctor().unwrap().status.success());
}

#[test]
fn the_chart_restarts_no_pod_for_a_live_setting() {
    let list = fs::read_to_string(repository_path("charts/ringforge/files/live-settings.txt"));
    assert_eq!(list.unwrap().lines().map(str::to_owned).collect::<BTreeSet<_>>(), live_keys());
}
