//! Collectors that are down, silent or wrong: calls are served all the same, and spans are retried
//! or counted as dropped.

use crate::traces::collector::{Collector, TracedNode};
use ringforge_tests::{
    free_address, free_port,
    metrics::{MetricsPage, scrape},
    until,
};

/// The value of a series on the node's metrics page.
fn metric(address: &str, series: &str) -> Option<f64> {
    MetricsPage::parse(&scrape(address)).value(series)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_wait_for_a_collector_that_is_down_and_each_is_sent_once() {
    let (port, metrics) = (free_port(), free_address());
    let url = format!("grpc://127.0.0.1:{port}");
    let settings = [("EXECUTION__ENABLED", "false"), ("METRICS__LISTEN", metrics.as_str())];
    let traced = TracedNode::start(&url, "1", &settings).await;
    for _ in 0..100 {
        traced.client.find_missing(Vec::new()).await.unwrap();
    }
    let wait_until_at_least = |series: &str, least: f64| {
        until(series, || metric(&metrics, series).is_some_and(|metric| metric >= least));
    };
    wait_until_at_least("ringforge_trace_spans_total", 100.0);
    wait_until_at_least("ringforge_trace_export_retries_total", 2.0);
    assert_eq!(metric(&metrics, "ringforge_trace_spans_exported_total"), Some(0.0));
    let collector = Collector::start_at(port).await;
    wait_until_at_least("ringforge_trace_spans_exported_total", 100.0);
    let mut names: Vec<String> = collector.spans().into_iter().map(|span| span.span_id).collect();
    let count = names.len();
    names.sort();
    names.dedup();
    assert_eq!((names.len(), count >= 100), (count, true));
    for reason in ["buffer", "queue", "refused"] {
        let series = format!("ringforge_trace_spans_dropped_total{{reason=\"{reason}\"}}");
        assert_eq!(metric(&metrics, &series), Some(0.0));
    }
    assert!(traced.node.log().contains("the trace collector is unavailable"));
    // A node that stops sends its last spans first.
    traced.client.find_missing(Vec::new()).await.unwrap();
    assert!(traced.node.stop().success());
    assert!(collector.spans().len() > count);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_in_time_without_its_collector() {
    let url = format!("grpc://127.0.0.1:{}", free_port());
    let mut traced = TracedNode::start(&url, "1", &[("EXECUTION__ENABLED", "false")]).await;
    traced.client.find_missing(Vec::new()).await.unwrap();
    traced.node.signal("TERM");
    assert!(traced.node.wait().success());
    let log = traced.node.log();
    assert!(log.contains("dropped spans") && log.contains("count=1"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_waits_for_a_collector_that_never_answers() {
    // The kernel accepts connections here, and nothing reads from them.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("grpc://{}", listener.local_addr().unwrap());
    let metrics = free_address();
    let settings = [("EXECUTION__ENABLED", "false"), ("METRICS__LISTEN", metrics.as_str())];
    let traced = TracedNode::start(&url, "1", &settings).await;
    let calls = async || {
        for _ in 0..100 {
            traced.client.find_missing(Vec::new()).await.unwrap();
        }
    };
    calls().await;
    let waiting = "ringforge_trace_spans_waiting";
    until(waiting, || metric(&metrics, waiting).is_some_and(|metric| metric >= 100.0));
    calls().await;
    assert_eq!(metric(&metrics, "ringforge_trace_spans_exported_total"), Some(0.0));
    assert!(traced.node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_that_a_server_refuses_are_counted_and_not_sent_again() {
    // A gRPC server that has no collector service.
    let other = TracedNode::start("", "1", &[("EXECUTION__ENABLED", "false")]).await;
    let (url, metrics) = (format!("grpc://{}", other.node.address()), free_address());
    let settings = [("EXECUTION__ENABLED", "false"), ("METRICS__LISTEN", metrics.as_str())];
    let traced = TracedNode::start(&url, "1", &settings).await;
    traced.client.find_missing(Vec::new()).await.unwrap();
    let refused = "ringforge_trace_spans_dropped_total{reason=\"refused\"}";
    until(refused, || metric(&metrics, refused).is_some_and(|metric| metric >= 1.0));
    assert_eq!(metric(&metrics, "ringforge_trace_export_retries_total"), Some(0.0));
    assert_eq!(metric(&metrics, "ringforge_trace_spans_exported_total"), Some(0.0));
}
