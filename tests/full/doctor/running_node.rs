//! `ringforge doctor --node`, which checks a running node as a client of it.

use crate::doctor::Report;
use ringforge_tests::{
    Node, binary, cache_servers::CacheServer, certificates::Certificates, cluster::Cluster,
    free_address, require_root,
};
use std::process::Command;

fn doctor(address: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(["doctor", "--node", address]);
    command
}

#[test]
fn a_node_without_faults_passes_every_check() {
    require_root!();
    let node = Node::temporary(&[]);
    let report = Report::run(doctor(&node.address()).args(["--instance", "main"]));
    for topic in ["reach", "write", "look-up", "stream", "results", "actions"] {
        report.assert_finding(topic, "ok", &[]);
    }
    let flags = format!("--remote_executor=grpc://{} --remote_instance_name=main", node.address());
    report.assert_finding("bazel", "ok", &[&flags]);
    assert_eq!(report.json["warnings"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_of_a_cluster_are_checked_through_one() {
    let settings = [("EXECUTION__ENABLED", "false"), ("CLUSTER__SHARE", "true")];
    let cluster = Cluster::start(2, &settings);
    cluster.wait_until_copied().await;
    let report = Report::run(&mut doctor(&cluster.node(1).address()));
    report.assert_finding("cluster", "ok", &["2 nodes: n1, n2"]);
    for topic in ["links", "clocks", "versions"] {
        report.assert_finding(topic, "ok", &[]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_without_executors_is_reported_with_the_reason_of_the_queue() {
    let settings = [("EXECUTION__ENABLED", "false"), ("CLUSTER__POOLS", "default")];
    let cluster = Cluster::start(1, &settings);
    let report = Report::run(&mut doctor(&cluster.node(1).address()));
    report.assert_finding("actions", "warning", &["did not finish", "queued in the default pool"]);
    report.assert_finding("cluster", "ok", &[]);
}

#[test]
fn missing_nodes_instances_permissions_and_tokens_are_reported() {
    let parent = tempfile::tempdir().unwrap();
    let unused_address = free_address();
    Report::run(&mut doctor(&unused_address)).assert_finding(
        "reach",
        "error",
        &["refused", "start the node"],
    );
    let start = |name: &str, grants: &str, more: &[(&str, &str)]| {
        let settings = [("EXECUTION__ENABLED", "false"), ("AUTH__GRANTS", grants)];
        Node::start_with(&parent.path().join(name), &[&settings, more].concat())
    };
    let read_only = start("reader", "anonymous * read", &[("SERVER__INSTANCES", "main")]);
    let report = Report::run(&mut doctor(&read_only.address()));
    report.assert_finding("reach", "error", &["--instance NAME"]);
    let report = Report::run(doctor(&read_only.address()).args(["--instance", "main"]));
    report.assert_finding("write", "warning", &["write_cas", "--token-file"]);
    report.assert_finding("look-up", "ok", &[]);
    report.assert_finding("results", "warning", &["--noremote_upload_local_results"]);
    report.assert_finding("bazel", "ok", &["--remote_cache="]);
    let tokens = parent.path().join("tokens");
    let output = Command::new(binary()).args(["token", "ci"]).output().unwrap();
    std::fs::write(&tokens, output.stdout).unwrap();
    let with_tokens = start("known", "ci * all", &[("AUTH__TOKENS", tokens.to_str().unwrap())]);
    let report = Report::run(&mut doctor(&with_tokens.address()));
    report.assert_finding("reach", "error", &["--token-file"]);
    let token = parent.path().join("token");
    std::fs::write(&token, output.stderr).unwrap();
    let report = Report::run(doctor(&with_tokens.address()).arg("--token-file").arg(&token));
    report.assert_finding("results", "ok", &[]);
}

#[test]
fn mistakes_with_tls_and_ports_are_told_apart() {
    let parent = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(&parent.path().join("certificates"));
    let file = |name: &str| certificates.path(name).to_str().unwrap().to_owned();
    let [certificate, key, ca, other_ca] =
        ["server.pem", "server.key", "ca.pem", "other-ca.pem"].map(file);
    let tls = Node::start_with(
        &parent.path().join("tls"),
        &[
            ("EXECUTION__ENABLED", "false"),
            ("TLS__CERTIFICATE", &certificate),
            ("TLS__KEY", &key),
            ("TLS__CLIENT_CA", &ca),
            ("TLS__CLIENT_AUTH", "verify"),
        ],
    );
    let http = free_address();
    let settings = [("EXECUTION__ENABLED", "false"), ("HTTP__LISTEN", &*http)];
    let plain = Node::start_with(&parent.path().join("plain"), &settings);
    let (tls, plain) = (tls.address(), plain.address());
    for (address, authority, remedy) in [
        (&tls, None, format!("the server speaks TLS: use grpcs://{tls}")),
        (&format!("grpcs://{tls}"), Some(&other_ca), "--ca FILE".to_owned()),
        (&format!("grpcs://{tls}"), Some(&ca), "--cert FILE --key FILE".to_owned()),
        (&format!("grpcs://{plain}"), Some(&ca), "use grpc://".to_owned()),
        (&http, None, "gRPC is on port".to_owned()),
    ] {
        let mut doctor = doctor(address);
        doctor.args(authority.iter().flat_map(|ca| ["--ca", ca]));
        Report::run(&mut doctor).assert_finding("reach", "error", &[&remedy]);
    }
}

#[test]
fn a_cache_of_another_make_passes_too() {
    let cache = CacheServer::start_casd();
    let report = Report::run(&mut doctor(&cache.address()));
    for topic in ["reach", "write", "look-up", "stream", "results"] {
        report.assert_finding(topic, "ok", &[]);
    }
}

/// REAPI lets a server replace inline data by digests, as bazel-remote does.
#[test]
fn the_check_of_the_action_cache_relies_on_no_inline_data() {
    let cache = ringforge_tests::fake_cache::FakeCache::start();
    Report::run(&mut doctor(&cache.address().to_string())).assert_finding("results", "ok", &[]);
    let (_, result) = cache.results().pop_first().unwrap();
    assert!(result.stdout_raw.is_empty() && result.stderr_raw.is_empty(), "{result:?}");
    assert!(matches!(&result.output_files[..], [file] if file.contents.is_empty()), "{result:?}");
}

#[test]
fn a_cluster_of_caches_passes_right_after_its_start() {
    for number in [1, 2] {
        let cluster = Cluster::start(2, &[("EXECUTION__ENABLED", "false")]);
        let report = Report::run(&mut doctor(&cluster.node(number).address()));
        report.assert_finding("actions", "ok", &["not offered"]);
        report.assert_finding("bazel", "ok", &["--remote_cache="]);
    }
}
