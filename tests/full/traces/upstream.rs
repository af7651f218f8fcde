//! Traces that go on from a node to its upstream.

use crate::traces::collector::{Collector, TraceContext, TracedNode};
use proto::{
    bytestream::ReadRequest,
    reapi::{BatchReadBlobsRequest, FindMissingBlobsRequest},
};
use ringforge_tests::{client::digest, random_bytes};

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_the_upstream_is_a_child_of_the_call_that_needs_it() {
    let collector = Collector::start().await;
    let named = ("EXECUTION__NODE_ID", "back");
    let upstream = TracedNode::start(&collector.url(), "0", &[CACHE_ONLY, named]).await;
    let upstream_url = format!("grpc://{}", upstream.node.address());
    let settings =
        [CACHE_ONLY, ("EXECUTION__NODE_ID", "front"), ("BACKING__URL", upstream_url.as_str())];
    let node = TracedNode::start(&collector.url(), "0", &settings).await;
    let (small, large) = (random_bytes("small", 3000), random_bytes("large", 5 << 20));
    let digests = upstream.client.put([small.clone()]).await;
    let large_digest = digest(&large);
    let name = format!("blobs/{}/{}", large_digest.hash, large.len());
    let write = proto::bytestream::WriteRequest {
        resource_name: format!("uploads/one/{name}"),
        finish_write: true,
        data: large.clone(),
        ..Default::default()
    };
    upstream.client.write(vec![write]).await.unwrap();

    let context = TraceContext::new(30);
    let request = BatchReadBlobsRequest { digests, ..Default::default() };
    let read = node.client.cas.clone().batch_read_blobs(context.request(request, true)).await;
    assert_eq!(read.unwrap().into_inner().responses[0].data, small);
    let request = ReadRequest { resource_name: name, ..Default::default() };
    let mut stream =
        node.client.byte_stream.clone().read(context.request(request, true)).await.unwrap();
    let mut received = 0;
    while let Some(message) = stream.get_mut().message().await.unwrap() {
        received += message.data.len();
    }
    assert_eq!(received, large.len());

    for (method, upstream_request, upstream_method, shard) in [
        ("BatchReadBlobs", "tier.read_many", "BatchReadBlobs", "shard.get_many"),
        ("ByteStream/Read", "tier.read", "ByteStream/Read", "shard.get"),
    ] {
        let call = collector.wait_for_span(method, |span| {
            span.parent_span_id == context.span_id && span.name.ends_with(method)
        });
        assert_eq!((call.node_id.as_str(), &call.trace_id), ("front", &context.trace_id));
        let upstream_request = collector.wait_for_child(&call, upstream_request);
        assert_eq!(
            (upstream_request.kind, &upstream_request.attributes["ringforge.tier"]),
            (3, &upstream_url)
        );
        let upstream_call = collector.wait_for_span(upstream_method, |span| {
            span.parent_span_id == upstream_request.span_id && span.name.ends_with(upstream_method)
        });
        assert_eq!((upstream_call.kind, upstream_call.node_id.as_str()), (2, "back"));
        assert_eq!(
            (&upstream_call.trace_id, upstream_call.trace_state.as_str()),
            (&context.trace_id, "test=1")
        );
        collector.wait_for_child(&upstream_call, shard);
    }
    let disk_write = collector.wait_for_span("the write to the node's own disk", |span| {
        span.node_id == "front" && span.trace_id == context.trace_id && span.name == "disk.write"
    });
    assert_ne!(disk_write.parent_span_id, context.span_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_is_not_sampled_is_not_sampled_at_the_upstream() {
    let collector = Collector::start().await;
    let upstream = TracedNode::start(&collector.url(), "1", &[CACHE_ONLY]).await;
    let upstream_url = format!("grpc://{}", upstream.node.address());
    let settings = [CACHE_ONLY, ("BACKING__URL", upstream_url.as_str())];
    let node = TracedNode::start(&collector.url(), "0", &settings).await;
    let request = |seed: &str| FindMissingBlobsRequest {
        blob_digests: vec![digest(&random_bytes(seed, 100))],
        ..Default::default()
    };
    let (not_sampled, sampled) = (TraceContext::new(40), TraceContext::new(41));
    let find_missing = async |request| {
        let answer = node.client.cas.clone().find_missing_blobs(request).await.unwrap();
        assert_eq!(answer.into_inner().missing_blob_digests.len(), 1);
    };
    find_missing(not_sampled.request(request("one"), false)).await;
    find_missing(tonic::Request::new(request("two"))).await;
    find_missing(sampled.request(request("three"), true)).await;
    // The upstream saw the calls in this order: spans of the first two would have come before.
    let upstream_request = collector.wait_for_span("the request to the upstream", |span| {
        span.trace_id == sampled.trace_id && span.name == "tier.find_missing"
    });
    let upstream_call = collector.wait_for_span("the call at the upstream", |span| {
        span.parent_span_id == upstream_request.span_id
    });
    let is_of_another_call = |span: &&crate::traces::collector::ReceivedSpan| {
        span.kind == 2 && span.name == upstream_call.name && span.trace_id != sampled.trace_id
    };
    assert_eq!(collector.spans().iter().filter(is_of_another_call).count(), 0);
}
