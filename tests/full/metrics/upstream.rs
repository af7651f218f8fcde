//! The metrics of the upstream (their label is `tier`): calls, the backlog, outages and wrong
//! answers.

use crate::metrics::Fixture;
use ringforge_tests::{
    Node,
    client::digest,
    fake_cache::{FakeCache, WrongBytes},
    random_bytes, until,
};
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn calls_to_the_upstream_its_backlog_and_its_circuit_breaker_have_metrics() {
    let cache_only = [("EXECUTION__ENABLED", "false")];
    let upstream = Node::temporary(&cache_only);
    let url = format!("grpc://{}", upstream.address());
    let settings = [
        ("BACKING__URL", url.as_str()),
        ("BACKING__FAILURES_MAX", "2"),
        ("BACKING__OPEN_FOR", "1s"),
        ("BACKING__WRITE", "async"),
        ("BACKING__HEADERS", "[\"authorization: Bearer of-secrets\"]"),
    ];
    let fixture = Fixture::start(&[&cache_only[..], &settings].concat()).await;
    let series = |name: &str| format!("ringforge_{name}{{tier=\"{url}\"}}");
    assert_eq!(fixture.node.metrics().value(&series("tier_breaker_state")), Some(0.0));
    assert_eq!(fixture.node.metrics().value(&series("backlog_written_total")), Some(0.0));

    let blob = bytes::Bytes::from_static(b"to be written below in its own time");
    fixture.client.put([blob]).await;
    fixture.node.wait_for_metric(&series("backlog_written_total"), 1.0);
    fixture.node.wait_for_metric(&series("tier_sent_bytes_total"), 35.0);
    fixture.client.find_missing(vec![digest(b"absent everywhere")]).await.unwrap();
    fixture.node.wait_for_metric(&series("tier_calls_total"), 2.0);
    let page = fixture.node.metrics();
    assert_eq!(page.value(&series("tier_breaker_state")), Some(0.0));
    let median =
        format!("ringforge_tier_answer_p50_seconds{{tier=\"{url}\",question=\"find_missing\"}}");
    assert!(page.value(&median).is_some(), "{median}");

    upstream.kill();
    let mut number = 0_u32;
    let mut read_absent = async || {
        number += 1;
        // NOT_FOUND or UNAVAILABLE: either will do here.
        let _ = fixture.client.read(&digest(&number.to_be_bytes())).await;
    };
    for _ in 0..3 {
        read_absent().await;
    }
    fixture.node.wait_for_metric(&series("tier_breaker_opened_total"), 1.0);
    fixture.node.wait_for_metric(&series("tier_outages_total"), 2.0);
    until("the circuit breaker is open or half open", || {
        fixture.node.metrics().value(&series("tier_breaker_state")).is_some_and(|state| state > 0.0)
    });
    let metrics = fixture.get("/metrics").body;
    assert!(!metrics.contains("secret"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_wrong_answer_is_counted_once() {
    let upstream = FakeCache::start();
    let url = format!("grpc://{}", upstream.address());
    // A hedged read could get the wrong answer twice.
    let settings = [("BACKING__URL", url.as_str()), ("BACKING__HEDGE", "false")];
    let fixture =
        Fixture::start(&[&[("EXECUTION__ENABLED", "false")], &settings[..]].concat()).await;
    let series = |name: &str| format!("ringforge_tier_{name}{{tier=\"{url}\"}}");
    let mut count = 0.0;
    for wrong in
        [WrongBytes::SameLength, WrongBytes::Shorter, WrongBytes::Longer, WrongBytes::LastByte]
    {
        for size in [1000, 3 << 20] {
            let what = format!("{wrong:?} {size}");
            let blob_digest = upstream.put(random_bytes(&what, size));
            // One answer in ten is wrong, which is not enough to open the circuit breaker.
            for right in 0..9 {
                let right = upstream.put(random_bytes(&format!("{what} {right}"), 100));
                fixture.client.read(&right).await.unwrap();
            }
            upstream.set_faults(|faults| faults.all_wrong_bytes = Some(wrong));
            let error = fixture.client.read(&blob_digest).await.unwrap_err();
            assert_eq!(error.code(), Code::NotFound, "{what}");
            upstream.clear_faults();
            count += 1.0;
            // The client may get the error a moment before the node counts it.
            fixture.node.wait_for_metric(&series("wrong_blobs_total"), count);
            let page = fixture.node.metrics();
            assert_eq!(page.value(&series("wrong_answers_total")), Some(count), "{what}");
            assert_eq!(page.value(&series("wrong_blobs_total")), Some(count), "{what}");
        }
    }
}
