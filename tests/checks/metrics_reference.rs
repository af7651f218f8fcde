//! docs/reference/metrics.md describes every metric of a node, and no other.

use ringforge_tests::{
    Node, certificates::Certificates, client::digest, eventually, free_port, is_generating,
    metrics::Family, repository_path, require_root,
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};
use tonic::Code;

const DOCUMENT: &str = "docs/reference/metrics.md";
const METRICS: (&str, &str) = ("METRICS__LISTEN", "127.0.0.1:0");

fn document() -> PathBuf {
    repository_path(DOCUMENT)
}

/// The name of the metric in a row of the document's tables.
fn metric_of_row(line: &str) -> Option<&str> {
    let name = line.strip_prefix("| `")?.split(['`', '{']).next()?;
    name.starts_with("ringforge_").then_some(name)
}

/// The row that describes a family.
fn row(name: &str, family: &Family) -> String {
    let labels: Vec<&str> = family.labels.iter().map(String::as_str).collect();
    let mut labels = labels.join(", ");
    if !labels.is_empty() {
        labels = format!("{{{labels}}}");
    }
    format!("| `{name}{labels}` | {} |", family.help)
}

/// With `RINGFORGE_BLESS=1` (`scripts/reference`): updates the rows of metrics that have changed,
/// and removes those of metrics that no longer exist. New rows are added by hand, each to its
/// table; the name is enough.
fn update_document(page: &BTreeMap<String, Family>) {
    if !is_generating() {
        return;
    }
    let text = fs::read_to_string(document()).unwrap();
    let updated_row = |line: &str| match metric_of_row(line) {
        None => Some(line.to_owned()),
        Some(name) => page.get(name).map(|family| row(name, family)),
    };
    let lines: Vec<_> = text.lines().filter_map(updated_row).collect();
    fs::write(document(), lines.join("\n") + "\n").unwrap();
}

/// The rows of the document's tables, by metric.
fn documented_rows() -> BTreeMap<String, String> {
    let text = fs::read_to_string(document()).unwrap();
    let mut rows = BTreeMap::new();
    let mut previous = "";
    for row in text.lines() {
        let above = std::mem::replace(&mut previous, row);
        let Some(name) = metric_of_row(row) else { continue };
        assert!(above.starts_with('|'), "a row outside a table: {row}");
        let earlier = rows.insert(name.to_owned(), row.to_owned());
        assert!(earlier.is_none(), "a second row for the same metric: {row}");
    }
    rows
}

fn start_with_tls(directory: &Path) -> Node {
    let certificates = Certificates::new(&directory.join("certificates"));
    let file = |name: &str| certificates.path(name).display().to_string();
    Node::temporary(&[
        METRICS,
        ("METRICS__TLS", "none"),
        ("EXECUTION__ENABLED", "false"),
        ("TLS__CERTIFICATE", &file("server.pem")),
        ("TLS__KEY", &file("server.key")),
        ("TLS__CLIENT_CA", &file("ca.pem")),
        ("TLS__CLIENT_AUTH", "request"),
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_document_describes_every_metric_and_no_other() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let upstream =
        Node::start_with(&parent.path().join("back"), &[("EXECUTION__ENABLED", "false")]);
    let url = format!("grpc://{}", upstream.address());
    let gossip = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let peers = gossip.join(",");
    let settings = |i: usize| {
        let id = ["one", "other"][i];
        [
            ("EXECUTION__NODE_ID", id),
            ("CLUSTER__LISTEN", &gossip[i]),
            ("CLUSTER__PEERS", &peers),
            ("CLUSTER__SHARE", "true"),
        ]
    };
    let _other = Node::start_with(&parent.path().join("other"), &settings(1));
    let http = ("HTTP__LISTEN", "127.0.0.1:0");
    let traces = ("TRACES__ENDPOINT", url.as_str());
    let quota = ("STORE__BYTES_MAX_BY_INSTANCE", "main=1GiB");
    let downloads = ("ASSETS__HOSTS", "*");
    let more_settings = [("BACKING__URL", url.as_str()), http, traces, quota, downloads];
    let node = Node::temporary(&[&settings(0)[..], &more_settings, &[METRICS]].concat());
    let client = node.client().await;
    node.wait_for_metric("ringforge_cluster_nodes{state=\"serving\"}", 1.0);
    // The series of pools appear with the first summary from the queue's owner.
    node.wait_for_metric("ringforge_pool_nodes{pool=\"default\"}", 1.0);
    // The series of response times appear with the first request for a blob. The other node gets
    // those for blobs that this one lacks.
    node.wait_for_metric("ringforge_peer_cache_bytes_max{peer=\"other\"}", 1.0);
    let mut number = 0_u64;
    eventually("the other node is asked", async || {
        number += 1;
        let absent = digest(&number.to_be_bytes());
        assert_eq!(client.read(&absent).await.unwrap_err().code(), Code::NotFound);
        let calls = node.metrics().value("ringforge_peer_calls_total{peer=\"other\"}");
        calls.is_some_and(|calls| calls >= 1.0)
    })
    .await;
    let mut page = node.metrics().families;
    for (name, family) in start_with_tls(parent.path()).metrics().families {
        page.entry(name).or_insert(family);
    }
    update_document(&page);
    let documented = documented_rows();
    let undocumented = page.iter().filter(|(name, _)| !documented.contains_key(*name));
    let missing_rows: Vec<_> = undocumented.map(|(name, family)| row(name, family)).collect();
    assert!(
        missing_rows.is_empty(),
        "{DOCUMENT} lacks, each in its table:\n{}",
        missing_rows.join("\n")
    );
    for (name, documented) in &documented {
        let current = page.get(name).map(|family| row(name, family));
        assert_eq!(current.as_ref(), Some(documented), "{DOCUMENT}: run scripts/reference");
    }
}
