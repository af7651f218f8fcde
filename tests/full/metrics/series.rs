//! The series: that they change with what clients do.

use crate::metrics::Fixture;
use bytes::Bytes;
use proto::{
    logstream::{CreateLogStreamRequest, log_stream_service_client::LogStreamServiceClient},
    reapi::GetCapabilitiesRequest,
};
use ringforge_tests::{client::digest, eventually, until};
use std::collections::BTreeSet;
use tonic::Code;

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
    let polled = |node: &Fixture| node.node.metrics().sum("ringforge_core_busy_poll_seconds_total");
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
    fixture.node.wait_for_metric("ringforge_core_answering{core=\"1\"}", 1.0);
    let before = fixture.node.metrics();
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
        fixture.node.wait_for_metric(&series, 1.0);
    }
    // A page may have older numbers of a core that is busy.
    until("the cores count the blobs", || {
        fixture.node.metrics().sum("ringforge_core_blobs") >= 8.0
    });
    let in_flight = || fixture.node.metrics().value("ringforge_requests_in_flight");
    until("all requests have ended", || in_flight() == Some(0.0));
    let after = fixture.node.metrics();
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
    fixture.node.wait_for_metric("ringforge_core_answering{core=\"0\"}", 1.0);
    let before: BTreeSet<String> = fixture.node.metrics().series.into_keys().collect();
    let mut unknown = LogStreamServiceClient::new(fixture.client.channel.clone());
    for _ in 0..2 {
        let created = unknown.create_log_stream(CreateLogStreamRequest::default()).await;
        assert_eq!(created.unwrap_err().code(), Code::Unimplemented);
    }
    fixture.node.wait_for_metric(&requests_series("other", "other", "UNIMPLEMENTED"), 2.0);
    let after: BTreeSet<String> = fixture.node.metrics().series.into_keys().collect();
    let added: Vec<_> = after.difference(&before).collect();
    assert_eq!(added, [&requests_series("other", "other", "UNIMPLEMENTED")]);
}
