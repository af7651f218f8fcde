//! Spans of requests to this node. Their names come from fixed lists, not from clients.

use crate::auth::RequestHead;
use base::trace::{CoreTracer, Span, TRACEPARENT, TRACESTATE, TraceParent};
use http::{Method, Request, StatusCode};
use prost::Message;
use proto::reapi::RequestMetadata;

/// Health checks and reflection. They come every few seconds.
const UNTRACED_SERVICES: &str = "/grpc.";
/// A longer RequestMetadata message is ignored.
const METADATA_BYTES_MAX: usize = 8 << 10;

/// `None` for calls that are not traced.
pub fn begin_grpc_span(
    tracer: &CoreTracer,
    (service, method): (&'static str, &'static str),
    path: &str,
    head: RequestHead<'_>,
) -> Option<Span> {
    if path.starts_with(UNTRACED_SERVICES) {
        return None;
    }
    let mut span = begin_span(tracer, format!("{service}/{method}"), head);
    span.set("rpc.system", "grpc");
    span.set("rpc.service", service);
    span.set("rpc.method", method);
    if span.context().is_sampled() {
        set_request_metadata(&mut span, head);
    }
    Some(span)
}

pub fn end_grpc_span(span: &mut Span, (code, name): (usize, &'static str), sent: u64) {
    span.set("rpc.grpc.status_code", code as u64);
    span.set("ringforge.sent_bytes", sent);
    // Only errors of the server mark a span as failed (OpenTelemetry, semantic conventions for
    // RPC).
    if matches!(
        name,
        "UNKNOWN"
            | "DEADLINE_EXCEEDED"
            | "UNIMPLEMENTED"
            | "INTERNAL"
            | "UNAVAILABLE"
            | "DATA_LOSS"
    ) {
        span.fail(name);
    }
}

/// `route`: the path without its variable part.
pub fn begin_http_span<B>(tracer: &CoreTracer, route: &'static str, request: &Request<B>) -> Span {
    let head = RequestHead::new(request.headers(), request.extensions());
    let method = match *request.method() {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::PUT => "PUT",
        _ => "other",
    };
    let mut span = begin_span(tracer, format!("{method} {route}"), head);
    span.set("http.request.method", method);
    span.set("http.route", route);
    span
}

#[derive(Clone, Copy, Debug, Default)]
pub struct HttpOutcome {
    /// `None` if the client disconnected before.
    pub status: Option<StatusCode>,
    pub sent_bytes: u64,
}

pub fn end_http_span(span: &mut Span, end: HttpOutcome) {
    span.set("ringforge.sent_bytes", end.sent_bytes);
    if let Some(status) = end.status {
        span.set("http.response.status_code", u64::from(status.as_u16()));
        if status.is_server_error() {
            span.fail(status.as_str());
        }
    }
}

fn begin_span(tracer: &CoreTracer, name: String, head: RequestHead<'_>) -> Span {
    let text = |name| head.header(name).and_then(|value| value.to_str().ok());
    let mut span = tracer.start_server_span(
        name,
        text(TRACEPARENT).and_then(TraceParent::parse),
        text(TRACESTATE),
    );
    if !span.context().is_sampled() {
        return span;
    }
    if let Some(address) = head.client_address() {
        span.set_text("network.peer.address", &address.ip().to_string());
        span.set("network.peer.port", u64::from(address.port()));
    }
    span
}

/// Adds what the build tool says about itself (REAPI, RequestMetadata).
fn set_request_metadata(span: &mut Span, head: RequestHead<'_>) {
    let metadata = head.request_metadata().filter(|bytes| bytes.len() <= METADATA_BYTES_MAX);
    let Some(metadata) = metadata else { return };
    let Ok(metadata) = RequestMetadata::decode(metadata) else { return };
    let tool = metadata.tool_details.unwrap_or_default();
    for (name, text) in [
        ("reapi.tool_name", &tool.tool_name),
        ("reapi.tool_version", &tool.tool_version),
        ("reapi.tool_invocation_id", &metadata.tool_invocation_id),
        ("reapi.correlated_invocations_id", &metadata.correlated_invocations_id),
        ("reapi.action_id", &metadata.action_id),
        ("reapi.action_mnemonic", &metadata.action_mnemonic),
        ("reapi.target_id", &metadata.target_id),
        ("reapi.configuration_id", &metadata.configuration_id),
    ] {
        span.set_text(name, text);
    }
}
