//! The spans of calls: their attributes, their children, and which calls are sampled.

use crate::traces::collector::{Collector, TraceContext, TracedNode};
use bytes::Bytes;
use prost::Message;
use proto::{
    bytestream::{ReadRequest, WriteRequest},
    reapi::{FindMissingBlobsRequest, RequestMetadata, ToolDetails},
};
use ringforge_tests::{
    client::digest,
    free_address, free_port, random_bytes,
    raw_http2::{
        DATA, END_HEADERS, END_STREAM, HEADERS, RawConnection, call_headers, frame, grpc_message,
        header_block,
    },
};
use std::{
    io::{Read, Write},
    net::TcpStream,
};
use tonic::{Code, Request, metadata::MetadataValue};

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");
const READ: &str = "google.bytestream.ByteStream/Read";
const FIND: &str = "build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_has_child_spans_for_the_work_of_shards_and_disks() {
    let collector = Collector::start().await;
    let name = ("EXECUTION__NODE_ID", "the-node");
    let traced = TracedNode::start(&collector.url(), "1", &[CACHE_ONLY, name]).await;
    let small = Bytes::from_static(b"a blob in a segment");
    let large = random_bytes("a call", 3 << 20);
    traced.client.put([small.clone()]).await;
    let name = |blob: &Bytes| format!("{}/{}", digest(blob).hash, blob.len());
    // In two messages: the node stores an upload of one message like a blob of a batch.
    let resource_name = format!("main/uploads/one/blobs/{}", name(&large));
    let (first, second) = (large.slice(..1 << 20), large.slice(1 << 20..));
    let first_write = WriteRequest { resource_name, data: first, ..Default::default() };
    let last_write = WriteRequest {
        write_offset: 1 << 20,
        finish_write: true,
        data: second,
        ..Default::default()
    };
    assert_eq!(
        traced.client.write(vec![first_write, last_write]).await.unwrap(),
        large.len() as i64
    );
    for blob in [&small, &large] {
        let read = traced.client.read_range(&format!("main/blobs/{}", name(blob)), 0, 0).await;
        assert_eq!(read.unwrap(), blob);
    }

    let write =
        collector.wait_for_span("the write", |span| span.name.ends_with("ByteStream/Write"));
    let upload = collector.wait_for_child(&write, "shard.upload");
    let disk = collector.wait_for_child(&upload, "disk.write");
    assert_eq!(disk.attributes["ringforge.bytes"], large.len().to_string());
    assert_eq!((write.kind, upload.kind, disk.kind), (2, 1, 1));
    for span in [&upload, &disk] {
        assert!(
            write.start_nanos <= span.start_nanos && span.start_nanos <= span.end_nanos,
            "{span:?}"
        );
    }
    // The span of the read that sent a blob of this size, and its message's overhead.
    let read_span = |bytes: usize| {
        collector.wait_for_span("a read", |span| {
            let sent_bytes =
                span.attributes.get("ringforge.sent_bytes").and_then(|sent| sent.parse().ok());
            span.name == READ
                && sent_bytes.is_some_and(|sent: usize| (bytes..bytes + 400).contains(&sent))
        })
    };
    let read = read_span(small.len());
    assert_eq!(read.parent_span_id, "", "a call without a trace context is a root");
    assert_eq!(read.attributes["rpc.system"], "grpc");
    assert_eq!(read.attributes["rpc.method"], "Read");
    assert_eq!(read.attributes["rpc.grpc.status_code"], "0");
    assert_eq!(read.attributes["ringforge.instance"], "main");
    assert_eq!(read.attributes["network.peer.address"], "127.0.0.1");
    assert_eq!(read.node_id, "the-node");
    let get = collector.wait_for_child(&read, "shard.get");
    assert_eq!(get.attributes["ringforge.bytes"], small.len().to_string());
    assert!(read.start_nanos <= get.start_nanos && get.end_nanos <= read.end_nanos);
    // The shard reads a blob in a segment; the core of the connection reads a file.
    collector.wait_for_child(&get, "disk.read");
    let read = read_span(large.len());
    collector.wait_for_child(&read, "disk.read");
}

/// A request that arrives together with its headers is served whole, and any other is streamed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_and_streamed_requests_have_the_same_spans() {
    let collector = Collector::start().await;
    let traced = TracedNode::start(&collector.url(), "0", &[CACHE_ONLY]).await;
    let blob = Bytes::from_static(b"read in both ways");
    traced.client.put([blob.clone()]).await;
    let resource_name = format!("main/blobs/{}/{}", digest(&blob).hash, blob.len());
    let message = grpc_message(&ReadRequest { resource_name, ..Default::default() });
    let mut connection = RawConnection::http2(traced.node.port());
    let mut read = |stream, timeout, is_whole: bool| {
        let (context, path) = (TraceContext::new(stream), format!("/{READ}"));
        let parent = format!("00-{}-{}-01", context.trace_id, context.span_id);
        let further = [("traceparent", parent.as_str()), ("grpc-timeout", timeout)];
        let block = header_block(&[&call_headers(&path)[..], &further].concat());
        let headers = frame(HEADERS, END_HEADERS, stream, &block);
        let body = frame(DATA, END_STREAM, stream, &message);
        if is_whole {
            connection.send(&[headers, body].concat());
        } else {
            connection.send(&headers);
            connection.synchronize();
            connection.send(&body);
        }
        connection.reply(stream);
        collector.wait_for_span("a read", |span| span.parent_span_id == context.span_id)
    };
    for (stream, timeout, code) in [(1, "1H", "0"), (5, "malformed", "3")] {
        let spans = [read(stream, timeout, true), read(stream + 2, timeout, false)];
        assert_eq!(spans[0].attributes, spans[1].attributes);
        for span in &spans {
            assert_eq!((&*span.name, &*span.attributes["rpc.grpc.status_code"]), (READ, code));
            if code == "0" {
                collector.wait_for_child(span, "shard.get");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_metadata_of_a_build_tool_becomes_attributes() {
    let collector = Collector::start().await;
    let traced = TracedNode::start(&collector.url(), "1.0", &[CACHE_ONLY]).await;
    let metadata = RequestMetadata {
        tool_details: Some(ToolDetails {
            tool_name: "bazel".to_owned(),
            tool_version: "4.2.3".to_owned(),
        }),
        tool_invocation_id: "invocation".to_owned(),
        correlated_invocations_id: "all of them".to_owned(),
        action_id: "x".repeat(1000),
        action_mnemonic: "CppCompile".to_owned(),
        target_id: "//a:b".to_owned(),
        ..Default::default()
    };
    let mut request = Request::new(FindMissingBlobsRequest::default());
    request.metadata_mut().insert_bin(
        "build.bazel.remote.execution.v2.requestmetadata-bin",
        MetadataValue::from_bytes(&metadata.encode_to_vec()),
    );
    traced.client.cas.clone().find_missing_blobs(request).await.unwrap();
    let span = collector.wait_for_span("the call", |span| span.name == FIND);
    for (name, text) in [
        ("reapi.tool_name", "bazel"),
        ("reapi.tool_version", "4.2.3"),
        ("reapi.tool_invocation_id", "invocation"),
        ("reapi.correlated_invocations_id", "all of them"),
        ("reapi.action_mnemonic", "CppCompile"),
        ("reapi.target_id", "//a:b"),
    ] {
        assert_eq!(span.attributes[name], text);
    }
    assert_eq!(span.attributes["reapi.action_id"].len(), 200, "long values are cut");
    assert!(
        !span.attributes.contains_key("reapi.configuration_id"),
        "an empty field is no attribute"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_callers_sampled_flag_wins_over_the_setting() {
    let collector = Collector::start().await;
    let without_sampling = TracedNode::start(&collector.url(), "0", &[CACHE_ONLY]).await;
    let with_sampling = TracedNode::start(&collector.url(), "1", &[CACHE_ONLY]).await;
    let absent = digest(b"never written");
    let name = format!("blobs/{}/{}", absent.hash, absent.size_bytes);
    let read_absent = async |traced: &TracedNode, number, sampled| {
        let request = ReadRequest { resource_name: name.clone(), ..Default::default() };
        let request = TraceContext::new(number).request(request, sampled);
        let error = traced.client.byte_stream.clone().read(request).await.unwrap_err();
        assert_eq!(error.code(), Code::NotFound);
    };
    read_absent(&with_sampling, 1, false).await;
    read_absent(&without_sampling, 2, true).await;
    without_sampling.client.find_missing(vec![absent]).await.unwrap();
    read_absent(&without_sampling, 3, false).await;
    read_absent(&with_sampling, 4, true).await;
    for number in [2, 4] {
        let context = TraceContext::new(number);
        let span = collector
            .wait_for_span("a call", |span| span.trace_id == context.trace_id && span.kind == 2);
        assert_eq!((&span.parent_span_id, span.trace_state.as_str()), (&context.span_id, "test=1"));
        assert_eq!(span.attributes["rpc.grpc.status_code"], "5");
        assert!(!span.is_error, "NOT_FOUND is no error of the server");
    }
    // Spans arrive in order: one of an earlier call would have come before this one.
    read_absent(&without_sampling, 5, true).await;
    collector.wait_for_span("the last call", |span| span.trace_id == TraceContext::new(5).trace_id);
    let not_sampled = [1, 3].map(|number| TraceContext::new(number).trace_id);
    let spans = collector.spans();
    assert!(spans.iter().all(|span| !not_sampled.contains(&span.trace_id)));
    assert!(spans.iter().all(|span| span.name != FIND), "traces.sample is 0 there");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_over_plain_http_have_spans_too() {
    let collector = Collector::start().await;
    let listen = free_address();
    let traced =
        TracedNode::start(&collector.url(), "0", &[CACHE_ONLY, ("HTTP__LISTEN", listen.as_str())])
            .await;
    let blob = random_bytes("http", 100_000);
    traced.client.put([blob.clone()]).await;
    let context = TraceContext::new(20);
    let mut stream = TcpStream::connect(&listen).unwrap();
    let (hash, trace, span) = (digest(&blob).hash, &context.trace_id, &context.span_id);
    let lines =
        format!("Host: x\r\nConnection: close\r\ntraceparent: 00-{trace}-{span}-01\r\n\r\n");
    write!(stream, "GET /cas/{hash} HTTP/1.1\r\n{lines}").unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    assert!(answer.starts_with(b"HTTP/1.1 200") && answer.ends_with(&blob));
    let span = collector
        .wait_for_span("the request", |span| span.trace_id == context.trace_id && span.kind == 2);
    assert_eq!((span.name.as_str(), &span.parent_span_id), ("GET /cas/{hash}", &context.span_id));
    assert_eq!(span.attributes["http.response.status_code"], "200");
    assert_eq!(span.attributes["ringforge.sent_bytes"], blob.len().to_string());
    collector.wait_for_span("its shard", |part| {
        part.parent_span_id == span.span_id && part.name.starts_with("shard.")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_sends_the_headers_of_a_file_and_refuses_invalid_settings() {
    let collector = Collector::start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "# who this is\nx-token: a secret\n").unwrap();
    let headers = ("TRACES__HEADERS_FILE", file.path().to_str().unwrap());
    let traced = TracedNode::start(&collector.url(), "1", &[CACHE_ONLY, headers]).await;
    traced.client.find_missing(Vec::new()).await.unwrap();
    collector.wait_for_span("the call", |span| span.name == FIND);
    assert!(collector.tokens().iter().all(|token| token == "a secret"));
    assert!(!traced.node.log().contains("a secret"));
    for (setting, message) in [
        (("TRACES__ENDPOINT", "http://localhost:4317"), "traces.endpoint"),
        (("TRACES__SAMPLE", "1.5"), "traces.sample"),
        (("TRACES__HEADERS_FILE", "/nowhere"), "traces.headers_file"),
    ] {
        let settings = [("TRACES__ENDPOINT", "grpc://127.0.0.1:1"), CACHE_ONLY, setting];
        let directory = traced.parent.path().join("other");
        let mut command = ringforge_tests::command(&directory, free_port(), &settings);
        let output = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(message), "{setting:?}: {stderr}");
    }
}
