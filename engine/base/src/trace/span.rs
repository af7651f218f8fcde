//! Spans: work with a beginning and an end, which is recorded when the span is dropped. Texts and
//! attributes have limits, so that clients can't make a span large.

use crate::trace::SpanContext;
use std::{
    borrow::Cow,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// Characters that are kept of a text.
const TEXT_CHARS_MAX: usize = 200;
/// Attributes that are kept of a span.
const ATTRIBUTES_MAX: usize = 24;

/// The side of a call that a span describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// Work within a call.
    Internal,
    /// The server of a call.
    Server,
    /// The client of a call.
    Client,
}

/// The value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
pub enum AttributeValue {
    /// A text, cut to the limit.
    Text(String),
    /// A number.
    #[from]
    Number(i64),
}

impl From<&str> for AttributeValue {
    fn from(text: &str) -> Self {
        Self::Text(text.chars().take(TEXT_CHARS_MAX).collect())
    }
}

impl From<u64> for AttributeValue {
    fn from(number: u64) -> Self {
        Self::Number(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

/// The name and value of an attribute.
pub type Attribute = (&'static str, AttributeValue);

/// A span that has ended.
#[derive(Clone, Debug)]
pub struct SpanRecord {
    /// The trace to which it belongs.
    pub trace_id: u128,
    /// Its own number.
    pub span_id: u64,
    /// The parent span; 0 = none.
    pub parent_id: u64,
    /// The `tracestate` header of the call.
    pub tracestate: Option<Arc<str>>,
    /// The name of the work.
    pub name: Cow<'static, str>,
    /// The side of the call.
    pub kind: SpanKind,
    /// Wall time of the beginning.
    pub start_time: SystemTime,
    /// Wall time of the end.
    pub end_time: SystemTime,
    /// The attributes.
    pub attributes: Vec<Attribute>,
    /// The error, if the work failed.
    pub failure: Option<String>,
}

/// A span that has not ended. It is recorded when it is dropped.
#[derive(Debug)]
pub struct Span(Box<OpenSpan>);

#[derive(Debug)]
struct OpenSpan {
    context: SpanContext,
    record: SpanRecord,
    /// Monotonic time, because the wall clock may be set meanwhile.
    started_at: Duration,
}

impl Span {
    /// Starts a span.
    pub(crate) fn begin(
        scope: SpanContext,
        parent: u64,
        name: Cow<'static, str>,
        kind: SpanKind,
    ) -> Self {
        let (now, began) = (scope.clock().wall_time(), scope.clock().now());
        let record = SpanRecord {
            trace_id: scope.traceparent().trace_id,
            span_id: scope.traceparent().span_id,
            parent_id: parent,
            tracestate: scope.tracestate().cloned(),
            name,
            kind,
            start_time: now,
            end_time: now,
            attributes: Vec::new(),
            failure: None,
        };
        Self(Box::new(OpenSpan { context: scope, record, started_at: began }))
    }

    /// The context for its children.
    #[must_use]
    pub const fn context(&self) -> &SpanContext {
        &self.0.context
    }

    /// Sets an attribute.
    pub fn set(&mut self, name: &'static str, value: impl Into<AttributeValue>) {
        if self.0.context.is_sampled() && self.0.record.attributes.len() < ATTRIBUTES_MAX {
            self.0.record.attributes.push((name, value.into()));
        }
    }

    /// Sets an attribute unless the text is empty.
    pub fn set_text(&mut self, name: &'static str, text: &str) {
        if !text.is_empty() {
            self.set(name, text);
        }
    }

    /// Records that the work failed.
    pub fn fail(&mut self, why: &str) {
        self.0.record.failure = Some(why.chars().take(TEXT_CHARS_MAX).collect());
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        if !self.context.is_sampled() {
            return;
        }
        let took = self.context.clock().now().saturating_sub(self.started_at);
        let record = &mut self.record;
        record.end_time = record.start_time + took;
        if let Some(instance) = self.context.instance().filter(|name| !name.is_empty())
            && record.kind == SpanKind::Server
        {
            record.attributes.push(("ringforge.instance", instance.into()));
        }
        let ended = SpanRecord {
            name: std::mem::take(&mut record.name),
            attributes: std::mem::take(&mut record.attributes),
            tracestate: record.tracestate.take(),
            failure: record.failure.take(),
            ..*record
        };
        self.context.record(ended);
    }
}
