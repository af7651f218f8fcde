//! Converts spans to messages of OTLP.

use base::{
    clock::since_epoch,
    trace::{Attribute, AttributeValue, SpanKind, SpanRecord},
};
use proto::otlp::{
    self, AnyValue, ExportTraceServiceRequest, InstrumentationScope, KeyValue, Resource,
    ResourceSpans, ScopeSpans, Span, Status, StatusCode, any_value,
};
use std::time::SystemTime;

/// From W3C Trace Context.
const SAMPLED_FLAG: u32 = 1;

pub(crate) fn export_request(node_id: &str, records: &[SpanRecord]) -> ExportTraceServiceRequest {
    let version = env!("CARGO_PKG_VERSION");
    let attributes = [
        ("service.name", "ringforge"),
        ("service.instance.id", node_id),
        ("service.version", version),
    ];
    let attributes = attributes.map(|(name, text)| attribute_to_otlp(&(name, text.into()))).into();
    let scope = InstrumentationScope { name: "ringforge".to_owned(), version: version.to_owned() };
    let spans = records.iter().map(span_to_otlp).collect();
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(Resource { attributes }),
            scope_spans: vec![ScopeSpans { scope: Some(scope), spans }],
        }],
    }
}

fn span_to_otlp(record: &SpanRecord) -> Span {
    let parent = match record.parent_id {
        0 => Vec::new(),
        parent => parent.to_be_bytes().to_vec(),
    };
    let kind = match record.kind {
        SpanKind::Internal => otlp::SpanKind::Internal,
        SpanKind::Server => otlp::SpanKind::Server,
        SpanKind::Client => otlp::SpanKind::Client,
    };
    Span {
        trace_id: record.trace_id.to_be_bytes().to_vec(),
        span_id: record.span_id.to_be_bytes().to_vec(),
        trace_state: record.tracestate.as_deref().unwrap_or_default().to_owned(),
        parent_span_id: parent,
        name: record.name.clone().into_owned(),
        kind: kind as i32,
        start_time_unix_nano: unix_nanoseconds(record.start_time),
        end_time_unix_nano: unix_nanoseconds(record.end_time),
        attributes: record.attributes.iter().map(attribute_to_otlp).collect(),
        dropped_attributes_count: 0,
        status: record
            .failure
            .as_ref()
            .map(|why| Status { message: why.clone(), code: StatusCode::Error as i32 }),
        flags: SAMPLED_FLAG,
    }
}

fn attribute_to_otlp((name, value): &Attribute) -> KeyValue {
    let value = match value {
        AttributeValue::Text(text) => any_value::Value::StringValue(text.clone()),
        AttributeValue::Number(number) => any_value::Value::IntValue(*number),
    };
    KeyValue { key: (*name).to_owned(), value: Some(AnyValue { value: Some(value) }) }
}

fn unix_nanoseconds(at: SystemTime) -> u64 {
    u64::try_from(since_epoch(at).as_nanos()).unwrap_or(u64::MAX)
}
