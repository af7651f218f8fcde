//! The current span of a thread ([`SpanContext`]). Functions start child spans without being handed
//! their parent.

use crate::{
    clock::Clock,
    trace::{
        span::{Attribute, Span, SpanKind, SpanRecord},
        traceparent::TraceParent,
        tracer::SpanBuffer,
    },
};
use std::{
    borrow::Cow,
    cell::RefCell,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::SystemTime,
};

/// Spans of one call. An action may have thousands of files.
const SPANS_MAX: u32 = 1000;

thread_local! {
    /// The context of the task that this thread polls.
    static CURRENT: RefCell<Option<SpanContext>> = const { RefCell::new(None) };
}

/// What all spans of one call share.
#[derive(Debug)]
pub(crate) struct CallTrace {
    pub(crate) trace_id: u128,
    pub(crate) sampled: bool,
    pub(crate) tracestate: Option<Arc<str>>,
    pub(crate) buffer: Arc<SpanBuffer>,
    /// Set when the message of the call was read.
    pub(crate) instance: OnceLock<Box<str>>,
    /// Spans that were started.
    pub(crate) span_count: AtomicU32,
}

/// A span that can have children. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SpanContext {
    call: Arc<CallTrace>,
    span_id: u64,
}

impl SpanContext {
    pub(crate) const fn new(run: Arc<CallTrace>, span: u64) -> Self {
        Self { call: run, span_id: span }
    }

    /// The `traceparent` header for calls that belong to this span.
    #[must_use]
    pub fn traceparent(&self) -> TraceParent {
        TraceParent {
            trace_id: self.call.trace_id,
            span_id: self.span_id,
            sampled: self.call.sampled,
        }
    }

    /// The `tracestate` header for those calls.
    #[must_use]
    pub fn tracestate(&self) -> Option<&Arc<str>> {
        self.call.tracestate.as_ref()
    }

    /// Whether the trace is recorded.
    #[must_use]
    pub fn is_sampled(&self) -> bool {
        self.call.sampled
    }

    pub(crate) fn clock(&self) -> &Clock {
        self.call.buffer.clock()
    }

    pub(crate) fn instance(&self) -> Option<&str> {
        self.call.instance.get().map(|name| &**name)
    }

    /// Starts a child span; `None` if the trace is not recorded.
    #[must_use]
    pub fn start_child(&self, name: impl Into<Cow<'static, str>>, kind: SpanKind) -> Option<Span> {
        if !self.call.sampled {
            return None;
        }
        if self.call.span_count.fetch_add(1, Ordering::Relaxed) >= SPANS_MAX {
            self.call.buffer.count_dropped();
            return None;
        }
        let context = Self { call: self.call.clone(), span_id: self.call.buffer.new_span_id() };
        Some(Span::begin(context, self.span_id, name.into(), kind))
    }

    /// Starts a child span whose end is reported later, with its times.
    #[must_use]
    pub fn start_remote_child(&self) -> RemoteSpan {
        let span = self.call.buffer.new_span_id();
        RemoteSpan {
            context: Self { call: self.call.clone(), span_id: span },
            parent_id: self.span_id,
        }
    }

    pub(crate) fn record(&self, record: SpanRecord) {
        self.call.buffer.push(record);
    }
}

/// A span of work in another thread or process. It can have children before it is recorded.
#[derive(Clone, Debug)]
pub struct RemoteSpan {
    context: SpanContext,
    parent_id: u64,
}

impl RemoteSpan {
    /// The context for its children.
    #[must_use]
    pub const fn context(&self) -> &SpanContext {
        &self.context
    }

    /// The child with this number, which always is the same span.
    #[must_use]
    pub fn numbered_child(&self, number: usize) -> Self {
        let span = self.context.span_id.wrapping_add(number as u64 + 1).max(1);
        Self {
            context: SpanContext { call: self.context.call.clone(), span_id: span },
            parent_id: self.context.span_id,
        }
    }

    /// Records the span after its end.
    pub fn record(
        &self,
        name: &'static str,
        (began, ended): (SystemTime, SystemTime),
        attributes: Vec<Attribute>,
        failure: Option<String>,
    ) {
        let TraceParent { trace_id: trace, span_id: span, sampled } = self.context.traceparent();
        if !sampled {
            return;
        }
        self.context.record(SpanRecord {
            trace_id: trace,
            span_id: span,
            parent_id: self.parent_id,
            tracestate: self.context.tracestate().cloned(),
            name: Cow::Borrowed(name),
            kind: SpanKind::Internal,
            start_time: began,
            end_time: ended.max(began),
            attributes,
            failure,
        });
    }
}

/// The context of the task that this thread polls, if there is one.
#[must_use]
pub fn current_context() -> Option<SpanContext> {
    CURRENT.with_borrow(Clone::clone)
}

/// Whether the trace of the current task is recorded.
#[must_use]
pub fn is_recorded() -> bool {
    CURRENT.with_borrow(|current| current.as_ref().is_some_and(SpanContext::is_sampled))
}

/// The current context, if its trace is recorded.
#[must_use]
pub fn sampled_context() -> Option<SpanContext> {
    CURRENT.with_borrow(|current| current.as_ref().filter(|context| context.is_sampled()).cloned())
}

/// The context for the children of `span`. Without a span it is the current one, so that calls to
/// other services still carry the trace.
#[must_use]
pub fn context_of(span: Option<&Span>) -> Option<SpanContext> {
    span.map(|span| span.context().clone()).or_else(current_context)
}

/// Starts a child of the current span.
#[must_use]
pub fn start_span(name: &'static str) -> Option<Span> {
    CURRENT.with_borrow(|current| current.as_ref()?.start_child(name, SpanKind::Internal))
}

/// Starts a span for a call to an upstream cache.
#[must_use]
pub fn start_upstream_span(name: &'static str, upstream: &str, blobs: usize) -> Option<Span> {
    let mut span =
        CURRENT.with_borrow(|current| current.as_ref()?.start_child(name, SpanKind::Client))?;
    span.set("ringforge.tier", upstream);
    span.set("ringforge.blobs", blobs as u64);
    Some(span)
}

/// Sets the instance name of the current call.
pub fn set_instance(instance: &str) {
    CURRENT.with_borrow(|current| {
        if let Some(context) = current
            && context.call.sampled
        {
            // The first name counts: calls that this call makes do not change it.
            context.call.instance.get_or_init(|| instance.into());
        }
    });
}

/// Starts a child of the current span that handles this many bytes.
#[must_use]
pub fn start_span_with_bytes(name: &'static str, bytes: u64) -> Option<Span> {
    let mut span = start_span(name)?;
    span.set("ringforge.bytes", bytes);
    Some(span)
}

/// Restores the previous context of the thread when it is dropped.
pub struct ContextGuard {
    before: Option<SpanContext>,
    /// Not `Send`: it belongs to this thread.
    _here: std::marker::PhantomData<*const ()>,
}

/// Makes `context` the current one of this thread. Drop the guard before the next await.
#[must_use]
pub fn enter_context(context: Option<SpanContext>) -> ContextGuard {
    ContextGuard { before: CURRENT.replace(context), _here: std::marker::PhantomData }
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        CURRENT.set(self.before.take());
    }
}

/// Runs a future in this context, whichever thread polls it.
pub async fn in_context<F: Future>(context: Option<SpanContext>, future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let _entered = enter_context(context.clone());
        future.as_mut().poll(cx)
    })
    .await
}
