//! A collector of traces: an OTLP server that keeps the spans as they come.

use proto::otlp::{
    ExportTraceServiceRequest, ExportTraceServiceResponse, KeyValue, any_value,
    trace_service_server::{TraceService, TraceServiceServer},
};
use ringforge_tests::{Node, client::Client, until};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    net::SocketAddr,
    sync::{Arc, Mutex},
};
use tempfile::TempDir;
use tokio::{net::TcpListener, task::JoinHandle};
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    transport::{Server, server::TcpIncoming},
};

/// A span as the collector received it.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedSpan {
    pub(crate) trace_id: String,
    pub(crate) span_id: String,
    /// Empty for the root of a trace.
    pub(crate) parent_span_id: String,
    pub(crate) name: String,
    /// OTLP's `SpanKind`: 1 = internal, 2 = server, 3 = client.
    pub(crate) kind: i32,
    pub(crate) start_nanos: u64,
    pub(crate) end_nanos: u64,
    pub(crate) is_error: bool,
    pub(crate) trace_state: String,
    /// The id of the node that exported it.
    pub(crate) node_id: String,
    pub(crate) attributes: BTreeMap<String, String>,
}

/// The service behind the server, with what it has received.
#[derive(Clone, Default)]
struct ReceivedTraces {
    spans: Arc<Mutex<Vec<ReceivedSpan>>>,
    tokens: Arc<Mutex<Vec<String>>>,
}

/// The server. It stops when it is dropped.
pub(crate) struct Collector {
    received: ReceivedTraces,
    address: SocketAddr,
    server: JoinHandle<()>,
}

impl Collector {
    pub(crate) async fn start() -> Self {
        Self::start_at(0).await
    }

    pub(crate) async fn start_at(port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let (address, received) = (listener.local_addr().unwrap(), ReceivedTraces::default());
        let service = TraceServiceServer::new(received.clone());
        let server = tokio::spawn(async move {
            let incoming = TcpIncoming::from(listener);
            Server::builder().add_service(service).serve_with_incoming(incoming).await.unwrap();
        });
        Self { received, address, server }
    }

    /// The value of `traces.endpoint` for this collector.
    pub(crate) fn url(&self) -> String {
        format!("grpc://{}", self.address)
    }

    pub(crate) fn spans(&self) -> Vec<ReceivedSpan> {
        self.received.spans.lock().unwrap().clone()
    }

    /// The values of the header `x-token`, one for each request that had it.
    pub(crate) fn tokens(&self) -> Vec<String> {
        self.received.tokens.lock().unwrap().clone()
    }

    /// Waits for a span for which `is_expected` holds, and returns the first; `what` describes it.
    pub(crate) fn wait_for_span(
        &self,
        what: &str,
        is_expected: impl Fn(&ReceivedSpan) -> bool,
    ) -> ReceivedSpan {
        let mut found = None;
        until(what, || {
            found = self.spans().into_iter().find(|span| is_expected(span));
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits for the child of a span with this name.
    pub(crate) fn wait_for_child(&self, parent: &ReceivedSpan, name: &str) -> ReceivedSpan {
        let child = self.wait_for_span(&format!("{name} of {parent:?}"), |span| {
            span.parent_span_id == parent.span_id && span.name == name
        });
        assert_eq!((&child.trace_id, &child.trace_state), (&parent.trace_id, &parent.trace_state));
        child
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.server.abort();
    }
}

#[tonic::async_trait]
impl TraceService for ReceivedTraces {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        if let Some(token) = request.metadata().get("x-token") {
            self.tokens.lock().unwrap().push(token.to_str().unwrap().to_owned());
        }
        for resource_spans in request.into_inner().resource_spans {
            let resource = attributes(&resource_spans.resource.unwrap().attributes);
            assert_eq!(resource["service.name"], "ringforge");
            assert!(!resource["service.version"].is_empty());
            let spans = resource_spans.scope_spans.into_iter().flat_map(|scope| scope.spans);
            let received = spans.map(|span| ReceivedSpan {
                trace_id: hex(&span.trace_id, 16),
                span_id: hex(&span.span_id, 8),
                parent_span_id: match span.parent_span_id.len() {
                    0 => String::new(),
                    _ => hex(&span.parent_span_id, 8),
                },
                name: span.name,
                kind: span.kind,
                start_nanos: span.start_time_unix_nano,
                end_nanos: span.end_time_unix_nano,
                is_error: span.status.is_some_and(|status| status.code == 2),
                trace_state: span.trace_state,
                node_id: resource["service.instance.id"].clone(),
                attributes: attributes(&span.attributes),
            });
            self.spans.lock().unwrap().extend(received);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn attributes(pairs: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |pair: &KeyValue| match pair.value.as_ref().and_then(|one| one.value.clone()) {
        Some(any_value::Value::StringValue(text)) => text,
        Some(any_value::Value::IntValue(number)) => number.to_string(),
        other => panic!("{}: {other:?}", pair.key),
    };
    let attributes: BTreeMap<_, _> =
        pairs.iter().map(|pair| (pair.key.clone(), text(pair))).collect();
    assert_eq!(attributes.len(), pairs.len(), "a key twice: {pairs:?}");
    attributes
}

fn hex(bytes: &[u8], length: usize) -> String {
    assert_eq!(bytes.len(), length);
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

/// A node that exports its traces, and a client of it.
pub(crate) struct TracedNode {
    pub(crate) node: Node,
    pub(crate) client: Client,
    pub(crate) parent: TempDir,
}

impl TracedNode {
    pub(crate) async fn start(url: &str, sample: &str, settings: &[(&str, &str)]) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let own = [("TRACES__ENDPOINT", url), ("TRACES__SAMPLE", sample)];
        let node = Node::start_with(&parent.path().join("store"), &[&own, settings].concat());
        let client = node.client().await;
        Self { node, client, parent }
    }
}

/// The trace context that a client sends with a request (W3C Trace Context). Each number gives
/// another trace.
pub(crate) struct TraceContext {
    pub(crate) trace_id: String,
    pub(crate) span_id: String,
}

impl TraceContext {
    pub(crate) fn new(number: u32) -> Self {
        let trace_id = format!("{:032x}", 0xfeed_0000_0000_u64 + u64::from(number));
        Self { trace_id, span_id: format!("{:016x}", 0xabc0_0000 + u64::from(number)) }
    }

    /// A request with this context in its headers; `sampled` is the flag of that name.
    pub(crate) fn request<T>(&self, message: T, sampled: bool) -> Request<T> {
        let mut request = Request::new(message);
        let header = format!("00-{}-{}-0{}", self.trace_id, self.span_id, u8::from(sampled));
        let header: MetadataValue<Ascii> = header.parse().unwrap();
        request.metadata_mut().insert("traceparent", header);
        request.metadata_mut().insert("tracestate", "test=1".parse().unwrap());
        request
    }
}
