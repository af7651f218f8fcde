//! Decides which calls are recorded, and keeps their spans until they are exported. Each core has a
//! buffer of fixed size without a lock.

use crate::{
    clock::Clock,
    random::SeededRandom,
    trace::{
        context::{CallTrace, SpanContext},
        span::{Span, SpanKind, SpanRecord},
        traceparent::TraceParent,
    },
};
use crossbeam_queue::ArrayQueue;
use crossbeam_utils::CachePadded;
use std::{
    borrow::Cow,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

/// Spans in each core's buffer: about as many as a busy core records between two exports.
const BUFFERED_SPANS_MAX: usize = 8192;
/// A longer `tracestate` is not forwarded (W3C Trace Context, 3.3.1.5).
const TRACESTATE_BYTES_MAX: usize = 512;
/// Bits of a trace's number that are compared with the threshold for recording it. OpenTelemetry
/// does the same (TraceState: probability sampling), so all programs record the same traces.
const RATIO_BITS: u32 = 56;
/// The odd number nearest to 2^64 divided by the golden ratio. Adding it changes about half of the
/// bits.
const SPAN_ID_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The spans that one core has recorded, and the numbers for new ones.
#[derive(Debug)]
pub(crate) struct SpanBuffer {
    records: ArrayQueue<SpanRecord>,
    recorded: CachePadded<AtomicU64>,
    dropped: CachePadded<AtomicU64>,
    next_id_seed: CachePadded<AtomicU64>,
    clock: Clock,
}

impl SpanBuffer {
    fn new(seed: u64, clock: Clock) -> Self {
        Self {
            records: ArrayQueue::new(BUFFERED_SPANS_MAX),
            recorded: CachePadded::default(),
            dropped: CachePadded::default(),
            next_id_seed: CachePadded::new(AtomicU64::new(seed)),
            clock,
        }
    }

    /// The clock for the core's spans.
    pub(crate) const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Adds a span, or counts it as dropped if the buffer is full.
    pub(crate) fn push(&self, record: SpanRecord) {
        let count = match self.records.push(record) {
            Ok(()) => &self.recorded,
            Err(_) => &self.dropped,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a span that was not started.
    pub(crate) fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// A random number for a new span; never 0.
    pub(crate) fn new_span_id(&self) -> u64 {
        let seed = self.next_id_seed.fetch_add(SPAN_ID_STEP, Ordering::Relaxed);
        SeededRandom::new(seed).next_u64().max(1)
    }
}

/// Spans so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TraceCounts {
    /// Recorded.
    pub recorded: u64,
    /// Dropped because a buffer was full.
    pub dropped: u64,
}

/// The buffers of all cores. Clones share them.
#[derive(Clone)]
pub struct Tracer {
    cores: Arc<[Arc<SpanBuffer>]>,
    threshold: u64,
}

/// Records the spans of one core.
#[derive(Clone)]
pub struct CoreTracer {
    buffer: Arc<SpanBuffer>,
    /// Traces whose bits are at least this are recorded.
    threshold: u64,
}

impl Tracer {
    /// Records the share `ratio` (0 to 1) of the calls that come without a trace. There is a seed
    /// for each core.
    #[must_use]
    pub fn new(ratio: f64, clock: Clock, seeds: impl IntoIterator<Item = u64>) -> Self {
        let cores = seeds.into_iter().map(|seed| Arc::new(SpanBuffer::new(seed, clock)));
        let whole = (1_u64 << RATIO_BITS) as f64;
        let threshold = ((1.0 - ratio.clamp(0.0, 1.0)) * whole) as u64;
        Self { cores: cores.collect(), threshold }
    }

    /// The tracer for one core.
    #[must_use]
    pub fn for_core(&self, core: u16) -> CoreTracer {
        CoreTracer { buffer: self.cores[usize::from(core)].clone(), threshold: self.threshold }
    }

    /// Takes up to `most` spans out of the buffers.
    pub fn drain(&self, most: usize, into: &mut impl Extend<SpanRecord>) {
        let mut left = most;
        for core in self.cores.iter() {
            let records = std::iter::from_fn(|| core.records.pop()).take(left);
            let mut taken = 0;
            into.extend(records.inspect(|_| taken += 1));
            left -= taken;
        }
    }

    /// Spans in the buffers.
    #[must_use]
    pub fn buffered_spans(&self) -> usize {
        self.cores.iter().map(|core| core.records.len()).sum()
    }

    /// Spans so far.
    #[must_use]
    pub fn counts(&self) -> TraceCounts {
        let sum = |of: fn(&SpanBuffer) -> &AtomicU64| {
            self.cores.iter().map(|core| of(core).load(Ordering::Relaxed)).sum()
        };
        TraceCounts { recorded: sum(|core| &core.recorded), dropped: sum(|core| &core.dropped) }
    }
}

impl CoreTracer {
    /// Starts the span of a call that this node serves. If the caller sent a trace, the span
    /// belongs to it, and the caller decides whether it is recorded.
    #[must_use]
    pub fn start_server_span(
        &self,
        name: impl Into<Cow<'static, str>>,
        parent: Option<TraceParent>,
        state: Option<&str>,
    ) -> Span {
        let (trace, sampled) = match parent {
            Some(parent) => (parent.trace_id, parent.sampled),
            None => self.new_trace(),
        };
        // Without a `traceparent`, the `tracestate` means nothing.
        let state = state.filter(|state| parent.is_some() && state.len() <= TRACESTATE_BYTES_MAX);
        let run = CallTrace {
            trace_id: trace,
            sampled,
            tracestate: state.map(Arc::from),
            buffer: self.buffer.clone(),
            instance: OnceLock::new(),
            span_count: AtomicU32::new(0),
        };
        let scope = SpanContext::new(Arc::new(run), self.buffer.new_span_id());
        Span::begin(scope, parent.map_or(0, |parent| parent.span_id), name.into(), SpanKind::Server)
    }

    /// A new trace, and whether it is recorded.
    fn new_trace(&self) -> (u128, bool) {
        let (high, low) = (self.buffer.new_span_id(), self.buffer.new_span_id());
        let trace = u128::from(high) << 64 | u128::from(low);
        (trace, low & ((1 << RATIO_BITS) - 1) >= self.threshold)
    }
}
