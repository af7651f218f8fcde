//! Counts gRPC calls by method: status, duration, bytes.

use crate::metrics::{
    Collector, RefusedRequests, RequestTotals,
    counters::{DurationCounters, SingleWriterCounter},
    exposition::MetricsPage,
};
use base::{
    text::decode_percent,
    trace::{self, Span},
};
use builds::calls::{BuildCall, BuildCallEnd};
use bytes::Bytes;
use crossbeam_utils::CachePadded;
use http::{HeaderMap, Response, StatusCode};
use http_body::Body;
use http2::RequestBody;
use hyper::body::{Frame, SizeHint};
use net::{
    auth::{
        CallerPermit, InstanceObserver,
        methods::{self, METHOD_COUNT},
    },
    traces,
};
use proto::node::RefusedCalls;
use std::{
    array,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Instant,
};
use tonic::Status;

/// In the order of their numbers.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];
/// Statuses of calls that were not refused: the client went away, or a blob or a result is absent.
const ORDINARY_CODES: [&str; 4] = ["OK", "CANCELLED", "NOT_FOUND", "OUT_OF_RANGE"];
const OK: usize = 0;
const CANCELLED: usize = 1;
const UNKNOWN: usize = 2;
const STATUS: &str = "grpc-status";
const MESSAGE: &str = "grpc-message";

#[derive(Default)]
struct MethodCounters {
    codes: [SingleWriterCounter; CODES.len()],
    durations: DurationCounters,
    sent_bytes: SingleWriterCounter,
    /// Services that use tonic's codec receive their requests on another thread.
    received_bytes: AtomicU64,
}

pub(crate) struct CoreCallCounters {
    started: CachePadded<SingleWriterCounter>,
    methods: [CachePadded<MethodCounters>; METHOD_COUNT],
}

/// Readable on any thread. Clones share the counts.
#[derive(Clone)]
pub struct GrpcCallMetrics {
    cores: Arc<[Arc<CoreCallCounters>]>,
}

/// In an `Rc`, so that each call can share it without an atomic operation.
struct OwnCallCounters(Arc<CoreCallCounters>);

/// Counts the calls of one core. Not `Send`, because counters have a single writer.
#[derive(Clone)]
pub struct CoreGrpcCallMetrics {
    counters: Rc<OwnCallCounters>,
}

impl GrpcCallMetrics {
    pub fn new(cores: u16) -> Self {
        let counters = || CoreCallCounters {
            started: CachePadded::default(),
            methods: array::from_fn(|_| CachePadded::default()),
        };
        Self { cores: (0..cores).map(|_| Arc::new(counters())).collect() }
    }

    /// Call it once for each core, on the thread of the core.
    pub fn on_core(&self, core: u16) -> CoreGrpcCallMetrics {
        CoreGrpcCallMetrics {
            counters: Rc::new(OwnCallCounters(self.cores[usize::from(core)].clone())),
        }
    }

    /// The calls of all methods that have ended.
    pub fn totals(&self) -> RequestTotals {
        let mut totals = RequestTotals::default();
        for method in self.cores.iter().flat_map(|core| &core.methods) {
            totals.ended += method.codes.iter().map(SingleWriterCounter::get).sum::<u64>();
            totals.received_bytes += method.received_bytes.load(Ordering::Relaxed);
            totals.sent_bytes += method.sent_bytes.get();
        }
        totals
    }

    /// Calls that the node refused, by method and status.
    pub fn refused(&self) -> Vec<RefusedRequests> {
        let mut refused = Vec::new();
        for method in 0..METHOD_COUNT {
            let codes = CODES.iter().enumerate().filter(|(_, code)| !ORDINARY_CODES.contains(code));
            for (at, code) in codes {
                let count =
                    self.cores.iter().map(|core| core.methods[method].codes[at].get()).sum();
                let request = methods::method_names(method).1.to_owned();
                refused.push(RefusedRequests { request, status: (*code).to_owned(), count });
            }
        }
        refused.retain(|row| row.count > 0);
        refused
    }
}

impl Collector for GrpcCallMetrics {
    fn collect(&self, page: &mut MetricsPage) {
        let mut in_flight = 0_u64;
        for method in 0..METHOD_COUNT {
            let (service, name) = methods::method_names(method);
            let cores = self.cores.iter().map(|core| &core.methods[method]);
            for (at, code) in CODES.iter().enumerate() {
                let ended: u64 = cores.clone().map(|core| core.codes[at].get()).sum();
                in_flight = in_flight.wrapping_sub(ended);
                // A status that never occurred has no series. That keeps the page short.
                if ended > 0 || at == OK {
                    let labels = [("service", service), ("method", name), ("code", code)];
                    page.counter("ringforge_requests_total", ended)
                        .labels(&labels)
                        .help("Finished calls by status; CANCELLED if the client disconnected.");
                }
            }
            let labels = [("service", service), ("method", name)];
            let sent: u64 = cores.clone().map(|core| core.sent_bytes.get()).sum();
            page.counter("ringforge_sent_bytes_total", sent)
                .labels(&labels)
                .help("Response bytes, excluding headers.");
            let received = cores.clone().map(|core| core.received_bytes.load(Ordering::Relaxed));
            page.counter("ringforge_received_bytes_total", received.sum::<u64>())
                .labels(&labels)
                .help("Request bytes, excluding headers.");
            let durations = DurationCounters::histogram(cores.map(|core| &core.durations));
            page.histogram("ringforge_request_seconds", durations)
                .labels(&labels)
                .help("Time from request headers to the end of the response.");
        }
        // Read last. Calls that begin meanwhile count as in flight, and no call ends before it
        // begins.
        let started: u64 = self.cores.iter().map(|core| core.started.get()).sum();
        page.gauge("ringforge_requests_in_flight", in_flight.wrapping_add(started))
            .help("Calls in flight.");
    }
}

impl CoreGrpcCallMetrics {
    /// `method`: as [`methods::method_index`] returns it. The call also counts for `build`.
    pub(crate) fn begin(&self, method: usize, build: Option<Arc<BuildCall>>) -> GrpcCall {
        self.counters.0.started.add(1);
        let counters = self.counters.clone();
        GrpcCall {
            counters,
            method,
            started: Instant::now(),
            code: CANCELLED,
            received_bytes: 0,
            sent_bytes: 0,
            permit: None,
            span: None,
            build,
            refusal: String::new(),
        }
    }
}

/// A call. It is counted when it is dropped.
pub(crate) struct GrpcCall {
    counters: Rc<OwnCallCounters>,
    method: usize,
    started: Instant,
    /// The status if the call ended now.
    code: usize,
    /// Of a request that has arrived whole.
    received_bytes: u64,
    sent_bytes: u64,
    /// Released when the call ends.
    permit: Option<CallerPermit>,
    span: Option<Span>,
    /// The counters of its build.
    build: Option<Arc<BuildCall>>,
    /// What the client is told where the call is refused. Empty without a build.
    refusal: String,
}

impl GrpcCall {
    /// Service and method, or `other`.
    pub(crate) fn names(&self) -> (&'static str, &'static str) {
        methods::method_names(self.method)
    }

    /// The counters of the call's build.
    pub(crate) const fn build(&self) -> Option<&Arc<BuildCall>> {
        self.build.as_ref()
    }

    /// Learns the instance of the call, for its build.
    pub(crate) fn observer(&self) -> Option<&dyn InstanceObserver> {
        self.build.as_ref().map(|build| &**build as _)
    }

    pub(crate) fn count_request_body<B>(&self, body: B) -> GrpcRequestBody<B> {
        let counters = self.counters.0.clone();
        let build = self.build.clone();
        GrpcRequestBody { body, counters, method: self.method, build }
    }

    /// Counts a request that has arrived whole.
    pub(crate) fn count_received(&mut self, bytes: usize) {
        let received_bytes = &self.counters.0.methods[self.method].received_bytes;
        received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.received_bytes = bytes as u64;
    }

    /// Ends the call with a reply that is complete.
    pub(crate) fn end(mut self, code: tonic::Code, sent_bytes: usize) {
        (self.code, self.sent_bytes) = (code as usize, sent_bytes as u64);
    }

    /// Ends the call with a reply that is only a status.
    pub(crate) fn end_with_status(mut self, status: &Status) {
        self.code = status.code() as usize;
        if self.build.is_some() && is_refusal(self.code) {
            status.message().clone_into(&mut self.refusal);
        }
    }

    /// The span ends with the call.
    pub(crate) fn set_span(&mut self, span: Option<Span>) {
        self.span = span;
    }

    pub(crate) fn hold_permit(&mut self, place: Option<CallerPermit>) {
        self.permit = place;
    }

    /// The call ends when the body of the reply is dropped.
    pub(crate) fn count_reply<B>(mut self, reply: Response<B>) -> Response<GrpcReplyCounter<B>> {
        if reply.status() != StatusCode::OK {
            self.code = UNKNOWN;
        }
        self.read_status(reply.headers());
        reply.map(|body| GrpcReplyCounter { body, call: self })
    }

    /// Reads the status from headers or trailers.
    fn read_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(STATUS) {
            let code = status.to_str().ok().and_then(|digits| digits.parse().ok());
            self.code = code.filter(|&code| code < CODES.len()).unwrap_or(UNKNOWN);
        }
        if self.build.is_some()
            && is_refusal(self.code)
            && let Some(message) = headers.get(MESSAGE).and_then(|text| text.to_str().ok())
        {
            self.refusal = String::from_utf8_lossy(&decode_percent(message)).into_owned();
        }
    }
}

impl Drop for GrpcCall {
    fn drop(&mut self) {
        let counters = &self.counters.0.methods[self.method];
        let now = Instant::now();
        counters.codes[self.code].add(1);
        counters.durations.add(now - self.started);
        counters.sent_bytes.add(self.sent_bytes);
        if let Some(build) = &self.build {
            let end = match self.code {
                CANCELLED => BuildCallEnd::Cancelled,
                code if is_refusal(code) => BuildCallEnd::Refused(RefusedCalls {
                    method: methods::method_names(self.method).1.to_owned(),
                    status: CODES[code].to_owned(),
                    message: std::mem::take(&mut self.refusal),
                    count: 1,
                }),
                _ => BuildCallEnd::Accepted,
            };
            build.end(now, (self.received_bytes, self.sent_bytes), end);
        }
        if let Some(span) = &mut self.span {
            traces::end_grpc_span(span, (self.code, CODES[self.code]), self.sent_bytes);
        }
    }
}

/// Whether a call with this status was refused.
fn is_refusal(code: usize) -> bool {
    code != OK && !ORDINARY_CODES.contains(&CODES[code])
}

/// Counts the bytes of a request.
pub(crate) struct GrpcRequestBody<B = RequestBody> {
    body: B,
    counters: Arc<CoreCallCounters>,
    method: usize,
    build: Option<Arc<BuildCall>>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for GrpcRequestBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        let frame = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &frame
            && let Some(part) = frame.data_ref()
        {
            let received_bytes = &this.counters.methods[this.method].received_bytes;
            received_bytes.fetch_add(part.len() as u64, Ordering::Relaxed);
            if let Some(build) = &this.build {
                build.count_received(part.len() as u64);
            }
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Counts the bytes of a reply, and ends its call.
pub struct GrpcReplyCounter<B> {
    body: B,
    call: GrpcCall,
}

impl<B: Body<Data = Bytes> + Unpin> Body for GrpcReplyCounter<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        let span = this.call.span.as_ref();
        let entered = span.map(|span| trace::enter_context(Some(span.context().clone())));
        let frame = Pin::new(&mut this.body).poll_frame(cx);
        drop(entered);
        if let Poll::Ready(Some(Ok(frame))) = &frame {
            if let Some(part) = frame.data_ref() {
                this.call.sent_bytes += part.len() as u64;
            } else if let Some(trailers) = frame.trailers_ref() {
                this.call.read_status(trailers);
            }
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use futures_util::stream;
    use http::HeaderValue;
    use http_body_util::{BodyExt, StreamBody};
    use std::convert::Infallible;

    const READ: &str = "/google.bytestream.ByteStream/Read";

    fn counts_by_code(calls: &GrpcCallMetrics) -> Vec<(&'static str, u64)> {
        let cores = calls.cores.iter().flat_map(|core| core.methods.iter());
        let counted = |at: usize| cores.clone().map(|method| method.codes[at].get()).sum::<u64>();
        let codes = CODES.iter().enumerate().map(|(at, code)| (*code, counted(at)));
        codes.filter(|(_, count)| *count > 0).collect()
    }

    fn status_headers(code: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(STATUS.parse().unwrap(), HeaderValue::from_static(code))])
    }

    type Frames = Vec<Result<Frame<Bytes>, Infallible>>;
    type FrameStream = stream::Iter<std::vec::IntoIter<Result<Frame<Bytes>, Infallible>>>;

    fn reply(headers: HeaderMap, frames: Frames) -> Response<StreamBody<FrameStream>> {
        let mut reply = Response::new(StreamBody::new(stream::iter(frames)));
        *reply.headers_mut() = headers;
        reply
    }

    #[test]
    fn calls_are_counted_by_the_status_that_the_client_received() {
        let bytes = || Ok(Frame::data(Bytes::from_static(b"bytes")));
        let trailers = |code| Ok(Frame::trailers(status_headers(code)));
        for (headers, frames, expected) in [
            (HeaderMap::new(), vec![bytes(), trailers("0")], "OK"),
            (HeaderMap::new(), vec![bytes(), trailers("14")], "UNAVAILABLE"),
            (HeaderMap::new(), vec![bytes()], "CANCELLED"),
            (HeaderMap::new(), vec![], "CANCELLED"),
            (status_headers("5"), vec![], "NOT_FOUND"),
            (status_headers("17"), vec![], "UNKNOWN"),
            (status_headers("-1"), vec![], "UNKNOWN"),
            (status_headers("five"), vec![], "UNKNOWN"),
        ] {
            let calls = GrpcCallMetrics::new(1);
            let call = calls.on_core(0).begin(methods::method_index(READ), None);
            let whole = call.count_reply(reply(headers, frames)).into_body().collect();
            block_on(whole).unwrap();
            assert_eq!(counts_by_code(&calls), [(expected, 1)]);
        }
        let calls = GrpcCallMetrics::new(1);
        drop(calls.on_core(0).begin(methods::method_index(READ), None));
        assert_eq!(counts_by_code(&calls), [("CANCELLED", 1)]);
        let mut refused = reply(HeaderMap::new(), vec![]);
        *refused.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        drop(calls.on_core(0).begin(methods::method_index(READ), None).count_reply(refused));
        assert_eq!(counts_by_code(&calls), [("CANCELLED", 1), ("UNKNOWN", 1)]);
    }

    #[test]
    fn calls_are_in_flight_until_they_end() {
        let calls = GrpcCallMetrics::new(2);
        let text = || {
            let mut page = MetricsPage::default();
            calls.collect(&mut page);
            page.into_prometheus_text().unwrap()
        };
        let (first, second) = (
            calls.on_core(0).begin(methods::method_index(READ), None),
            calls.on_core(1).begin(methods::method_index("/nobody/knows"), None),
        );
        assert!(text().contains("\nringforge_requests_in_flight 2\n"));
        drop(first.count_reply(reply(status_headers("0"), vec![])));
        drop(
            calls
                .on_core(1)
                .begin(methods::method_index(READ), None)
                .count_reply(reply(status_headers("0"), vec![])),
        );
        let text = text();
        for line in [
            "ringforge_requests_in_flight 1",
            "ringforge_requests_total{service=\"google.bytestream.ByteStream\",method=\"Read\",\
             code=\"OK\"} 2",
            "ringforge_request_seconds_count{service=\"google.bytestream.ByteStream\",\
             method=\"Read\"} 2",
            "ringforge_requests_total{service=\"other\",method=\"other\",code=\"OK\"} 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        drop(second);
    }

    #[test]
    fn received_bytes_are_counted_by_method() {
        let calls = GrpcCallMetrics::new(1);
        let call = calls.on_core(0).begin(methods::method_index(READ), None);
        let frames =
            ["four", "and six"].map(|text| Ok(Frame::data(Bytes::from_static(text.as_bytes()))));
        let body = call.count_request_body(reply(HeaderMap::new(), frames.into()).into_body());
        block_on(body.collect()).unwrap();
        let cores = calls.cores.iter().flat_map(|core| core.methods.iter());
        let received =
            |method: &CachePadded<MethodCounters>| method.received_bytes.load(Ordering::Relaxed);
        let received: Vec<u64> = cores.map(received).filter(|sum| *sum > 0).collect();
        assert_eq!(received, [11]);
    }
}
