//! The series: that they change with what clients do, and that docs/metrics.md describes each of
//! them.

use crate::{Fixture, exposition::Family, tls::TlsFixture};
use bytes::Bytes;
use proto::{
    logstream::{CreateLogStreamRequest, log_stream_service_client::LogStreamServiceClient},
    reapi::GetCapabilitiesRequest,
};
use ringforge_tests::{Node, client::digest, eventually, free_port, is_root, until};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};
use tonic::Code;

/// The document that describes every series.
const DOCUMENT: &str = "docs/metrics.md";

const CAS: &str = "build.bazel.remote.execution.v2.ContentAddressableStorage";

fn requests_series(service: &str, method: &str, code: &str) -> String {
    let labels = format!("service=\"{service}\",method=\"{method}\",code=\"{code}\"");
    format!("ringforge_requests_total{{{labels}}}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_core_polls_only_if_configured_and_only_under_load() {
    let cache = ("EXECUTION__ENABLED", "false");
    let sleeping = Fixture::start(&[cache]).await;
    let polling = Fixture::start(&[cache, ("SERVER__BUSY_POLL", "5ms")]).await;
    let polled = |node: &Fixture| node.metrics().sum("ringforge_core_busy_poll_seconds_total");
    eventually("the core polls", async || {
        for node in [&sleeping, &polling] {
            for number in 0..50 {
                let absent = vec![digest(&[number])];
                assert_eq!(node.client.find_missing(absent.clone()).await.unwrap(), absent);
            }
        }
        polled(&polling) > 0.0
    })
    .await;
    assert_eq!(polled(&sleeping), 0.0);
    let mut before = 0.0;
    until("the idle core sleeps", || {
        let now = polled(&polling);
        std::mem::replace(&mut before, now) == now
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn metrics_change_with_what_clients_do() {
    let fixture = Fixture::start(&[("EXECUTION__ENABLED", "false"), ("CPUS__SHARDS", "2")]).await;
    fixture.wait_for_value("ringforge_core_answering{core=\"1\"}", 1.0);
    let before = fixture.metrics();
    assert_eq!(before.sum("ringforge_core_blobs"), 0.0);
    assert_eq!(before.value("ringforge_core_inbox_max{core=\"0\"}"), Some(16384.0));
    assert_eq!(before.value("ringforge_connections_max"), Some(4096.0));
    assert!(!before.families.contains_key("ringforge_executions_slots"));

    let blobs: Vec<Bytes> = (0..8_u8).map(|seed| Bytes::from(vec![seed; 1000])).collect();
    let digests = fixture.client.put(blobs).await;
    assert!(fixture.client.find_missing(digests).await.unwrap().is_empty());
    let absent = digest(b"never written");
    assert_eq!(fixture.client.read(&absent).await.unwrap_err().code(), Code::NotFound);
    let capabilities = fixture.client.capabilities.clone();
    capabilities.clone().get_capabilities(GetCapabilitiesRequest::default()).await.unwrap();

    for series in [
        requests_series(CAS, "BatchUpdateBlobs", "OK"),
        requests_series(CAS, "FindMissingBlobs", "OK"),
        requests_series("google.bytestream.ByteStream", "Read", "NOT_FOUND"),
        requests_series("build.bazel.remote.execution.v2.Capabilities", "GetCapabilities", "OK"),
        format!("ringforge_request_seconds_count{{service=\"{CAS}\",method=\"FindMissingBlobs\"}}"),
        "ringforge_connections".to_owned(),
        "ringforge_connections_accepted_total".to_owned(),
    ] {
        fixture.wait_for_value(&series, 1.0);
    }
    // A page may have older numbers of a core that is busy.
    until("the cores count the blobs", || fixture.metrics().sum("ringforge_core_blobs") >= 8.0);
    let in_flight = || fixture.metrics().value("ringforge_requests_in_flight");
    until("all requests have ended", || in_flight() == Some(0.0));
    let after = fixture.metrics();
    assert_eq!(after.sum("ringforge_core_blobs"), 8.0);
    let labels = format!("{{service=\"{CAS}\",method=\"BatchUpdateBlobs\"}}");
    let received = after.value(&format!("ringforge_received_bytes_total{labels}")).unwrap();
    assert!((8000.0..12_000.0).contains(&received), "{received}");
    assert!(after.value("ringforge_store_used_bytes").unwrap() >= 8000.0);
    assert!(after.value("ringforge_process_open_fds").unwrap() > 3.0);
    assert!(after.value("ringforge_process_resident_memory_bytes").unwrap() > 1e6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unknown_methods_share_one_series() {
    let fixture = Fixture::start(&[("EXECUTION__ENABLED", "false"), ("CPUS__SHARDS", "1")]).await;
    fixture.wait_for_value("ringforge_core_answering{core=\"0\"}", 1.0);
    let before: BTreeSet<String> = fixture.metrics().series.into_keys().collect();
    let mut unknown = LogStreamServiceClient::new(fixture.client.channel.clone());
    for _ in 0..2 {
        let created = unknown.create_log_stream(CreateLogStreamRequest::default()).await;
        assert_eq!(created.unwrap_err().code(), Code::Unimplemented);
    }
    fixture.wait_for_value(&requests_series("other", "other", "UNIMPLEMENTED"), 2.0);
    let after: BTreeSet<String> = fixture.metrics().series.into_keys().collect();
    let added: Vec<_> = after.difference(&before).collect();
    assert_eq!(added, [&requests_series("other", "other", "UNIMPLEMENTED")]);
}

fn document() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(DOCUMENT)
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
    if !std::env::var("RINGFORGE_BLESS").is_ok_and(|value| value == "1") {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_document_describes_every_metric_and_no_other() {
    if !is_root("the_document_describes_every_metric_and_no_other") {
        return;
    }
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
    let fixture = Fixture::start(&[&settings(0)[..], &more_settings].concat()).await;
    fixture.wait_for_value("ringforge_cluster_nodes{state=\"serving\"}", 1.0);
    // The series of pools appear with the first summary from the queue's owner.
    fixture.wait_for_value("ringforge_pool_nodes{pool=\"default\"}", 1.0);
    // The series of response times appear with the first request for a blob. The other node gets
    // those for blobs that this one lacks.
    fixture.wait_for_value("ringforge_peer_cache_bytes_max{peer=\"other\"}", 1.0);
    let mut number = 0_u64;
    eventually("the other node is asked", async || {
        number += 1;
        let absent = digest(&number.to_be_bytes());
        assert_eq!(fixture.client.read(&absent).await.unwrap_err().code(), Code::NotFound);
        let calls = fixture.metrics().value("ringforge_peer_calls_total{peer=\"other\"}");
        calls.is_some_and(|calls| calls >= 1.0)
    })
    .await;
    let mut page = fixture.metrics().families;
    for (name, family) in TlsFixture::start("none").metrics().families {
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
