//! Counts requests to the HTTP cache by kind and method: status, duration, bytes.

use crate::metrics::{
    Collector, RefusedRequests, RequestTotals,
    counters::{DurationCounters, SingleWriterCounter},
    exposition::MetricsPage,
};
use base::trace::{self, Span};
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body::Body;
use hyper::body::{Frame, SizeHint};
use net::{
    auth::CallerPermit,
    traces::{self, HttpOutcome},
};
use std::{
    array,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

/// All other statuses are counted together.
const STATUSES: [u16; 20] = [
    200, 204, 206, 304, 400, 401, 403, 404, 405, 408, 409, 413, 415, 416, 431, 429, 500, 501, 503,
    507,
];
const OTHER_STATUS: usize = STATUSES.len();
const CANCELLED_STATUS: usize = OTHER_STATUS + 1;
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "DELETE", "other"];
const KINDS: [&str; 4] = ["cas", "ac", "raw", "other"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpKind {
    Blob,
    Action,
    Raw,
    /// The path is invalid.
    Other,
}

/// Requests of one kind and method on one core.
#[derive(Default)]
struct RouteCounters {
    statuses: [SingleWriterCounter; CANCELLED_STATUS + 1],
    durations: DurationCounters,
}

struct CoreHttpCounters {
    routes: [[RouteCounters; METHODS.len()]; KINDS.len()],
    received: SingleWriterCounter,
    sent: SingleWriterCounter,
}

/// Readable on any thread. Clones share the counts.
#[derive(Clone)]
pub struct HttpRequestMetrics {
    cores: Arc<[Arc<CoreHttpCounters>]>,
}

/// In an `Rc`, so that each request can share it without an atomic operation.
struct OwnHttpCounters(Arc<CoreHttpCounters>);

/// Counts the requests of one core. Not `Send`, because counters have a single writer.
#[derive(Clone)]
pub struct CoreHttpRequestMetrics {
    counters: Rc<OwnHttpCounters>,
}

impl HttpRequestMetrics {
    pub fn new(cores: u16) -> Self {
        let counters = || CoreHttpCounters {
            routes: array::from_fn(|_| array::from_fn(|_| RouteCounters::default())),
            received: SingleWriterCounter::default(),
            sent: SingleWriterCounter::default(),
        };
        Self { cores: (0..cores).map(|_| Arc::new(counters())).collect() }
    }

    /// Call it once for each core, on the thread of the core.
    pub fn on_core(&self, core: u16) -> CoreHttpRequestMetrics {
        CoreHttpRequestMetrics {
            counters: Rc::new(OwnHttpCounters(self.cores[usize::from(core)].clone())),
        }
    }

    /// All requests that have ended.
    pub fn totals(&self) -> RequestTotals {
        let mut totals = RequestTotals::default();
        for core in self.cores.iter() {
            let statuses = core.routes.iter().flatten().flat_map(|route| &route.statuses);
            totals.ended += statuses.map(SingleWriterCounter::get).sum::<u64>();
            totals.received_bytes += core.received.get();
            totals.sent_bytes += core.sent.get();
        }
        totals
    }

    /// Requests that the node refused, by kind, method and status.
    pub fn refused(&self) -> Vec<RefusedRequests> {
        let mut refused = Vec::new();
        for (at_kind, kind) in KINDS.into_iter().enumerate() {
            for (at_method, method) in METHODS.into_iter().enumerate() {
                let statuses = STATUSES.iter().enumerate();
                for (at, status) in
                    statuses.filter(|(_, status)| **status >= 400 && **status != 404)
                {
                    let route = |core: &Arc<CoreHttpCounters>| {
                        core.routes[at_kind][at_method].statuses[at].get()
                    };
                    refused.push(RefusedRequests {
                        request: format!("{method} {kind}"),
                        status: status.to_string(),
                        count: self.cores.iter().map(route).sum(),
                    });
                }
            }
        }
        refused.retain(|row| row.count > 0);
        refused
    }
}

impl Collector for HttpRequestMetrics {
    fn collect(&self, page: &mut MetricsPage) {
        let sum = |of: fn(&CoreHttpCounters) -> &SingleWriterCounter| {
            self.cores.iter().map(|core| of(core).get()).sum::<u64>()
        };
        page.counter("ringforge_http_received_bytes_total", sum(|core| &core.received))
            .help("HTTP request bytes, excluding headers.");
        page.counter("ringforge_http_sent_bytes_total", sum(|core| &core.sent))
            .help("HTTP response bytes, excluding headers.");
        for (at_kind, kind) in KINDS.into_iter().enumerate() {
            for (at_method, method) in METHODS.into_iter().enumerate() {
                let all = self.cores.iter().map(|core| &core.routes[at_kind][at_method]);
                // One series is always there, so that the metric exists before the first request.
                let mut shown = (at_kind, at_method) == (0, 0);
                for at in 0..=CANCELLED_STATUS {
                    let ended: u64 = all.clone().map(|core| core.statuses[at].get()).sum();
                    if ended == 0 && !(shown && at == 0) {
                        continue;
                    }
                    shown = true;
                    let status = match STATUSES.get(at) {
                        Some(status) => status.to_string(),
                        None if at == OTHER_STATUS => "other".to_owned(),
                        None => "cancelled".to_owned(),
                    };
                    let labels = [("kind", kind), ("method", method), ("status", &*status)];
                    page.counter("ringforge_http_requests_total", ended).labels(&labels).help(
                        "Finished HTTP requests by status; cancelled if the client disconnected.",
                    );
                }
                if shown {
                    let durations = DurationCounters::histogram(all.map(|core| &core.durations));
                    let labels = [("kind", kind), ("method", method)];
                    page.histogram("ringforge_http_request_seconds", durations)
                        .labels(&labels)
                        .help("Time from HTTP request headers to the end of the response.");
                }
            }
        }
    }
}

impl CoreHttpRequestMetrics {
    pub(crate) fn begin(&self, method: &Method, kind: HttpKind) -> HttpCall {
        let method = METHODS.iter().position(|known| *known == method.as_str());
        HttpCall {
            metrics: self.clone(),
            method: method.unwrap_or(METHODS.len() - 1),
            kind,
            started: Instant::now(),
            status: CANCELLED_STATUS,
            _permit: None,
            span: None,
            outcome: HttpOutcome::default(),
        }
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        self.counters.0.received.add(bytes as u64);
    }
}

/// A request. It is counted when it is dropped.
pub(crate) struct HttpCall {
    metrics: CoreHttpRequestMetrics,
    kind: HttpKind,
    method: usize,
    started: Instant,
    /// The status if the request ended now.
    status: usize,
    /// Released when the request ends.
    _permit: Option<CallerPermit>,
    span: Option<Span>,
    outcome: HttpOutcome,
}

impl HttpCall {
    /// The span ends with the request.
    pub(crate) fn set_span(&mut self, span: Span) {
        self.span = Some(span);
    }

    pub(crate) fn hold_permit(&mut self, permit: Option<CallerPermit>) {
        self._permit = permit;
    }

    /// The request ends when the body of the reply is dropped.
    pub(crate) fn count_reply<B: Body>(
        mut self,
        reply: Response<B>,
    ) -> Response<HttpReplyCounter<B>> {
        let status_told = status_index(reply.status());
        self.outcome.status = Some(reply.status());
        if reply.body().is_end_stream() {
            self.status = status_told;
        }
        reply.map(|body| HttpReplyCounter { body, call: self, status: status_told })
    }
}

fn status_index(status: StatusCode) -> usize {
    STATUSES.iter().position(|known| *known == status.as_u16()).unwrap_or(OTHER_STATUS)
}

impl Drop for HttpCall {
    fn drop(&mut self) {
        let counters = &self.metrics.counters.0.routes[self.kind as usize][self.method];
        counters.statuses[self.status].add(1);
        counters.durations.add(self.started.elapsed());
        if let Some(span) = &mut self.span {
            traces::end_http_span(span, self.outcome);
        }
    }
}

/// Counts the bytes of a reply, and ends its request.
pub struct HttpReplyCounter<B> {
    body: B,
    call: HttpCall,
    /// The status that counts if the client receives the whole reply.
    status: usize,
}

impl<B: Body<Data = Bytes> + Unpin> Body for HttpReplyCounter<B> {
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
            let length = frame.data_ref().map_or(0, Bytes::len);
            this.call.outcome.sent_bytes += length as u64;
            this.call.metrics.counters.0.sent.add(length as u64);
        }
        if matches!(frame, Poll::Ready(None)) || this.body.is_end_stream() {
            this.call.status = this.status;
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
    use http_body_util::{BodyExt, Full};

    fn statuses_counted(calls: &HttpRequestMetrics) -> Vec<usize> {
        let routes = &calls.cores[0].routes;
        let all = routes.iter().flatten();
        (0..=CANCELLED_STATUS)
            .filter(|&at| all.clone().any(|route| route.statuses[at].get() > 0))
            .collect()
    }

    #[test]
    fn requests_are_counted_by_status_or_as_cancelled() {
        let reply = |status: u16, text: &'static str| {
            let mut reply = Response::new(Full::new(Bytes::from_static(text.as_bytes())));
            *reply.status_mut() = StatusCode::from_u16(status).unwrap();
            reply
        };
        for (status, text, read, expect) in [
            (200, "bytes", true, 0),
            (200, "bytes", false, CANCELLED_STATUS),
            (200, "", false, 0),
            (404, "absent", true, status_index(StatusCode::NOT_FOUND)),
            (418, "teapot", true, OTHER_STATUS),
        ] {
            let calls = HttpRequestMetrics::new(1);
            let call = calls.on_core(0).begin(&Method::GET, HttpKind::Blob);
            let reply = call.count_reply(reply(status, text)).into_body();
            if read {
                block_on(reply.collect()).unwrap();
            } else {
                drop(reply);
            }
            assert_eq!(statuses_counted(&calls), [expect], "{status} {text} {read}");
        }
        let calls = HttpRequestMetrics::new(1);
        drop(calls.on_core(0).begin(&Method::DELETE, HttpKind::Other));
        assert_eq!(statuses_counted(&calls), [CANCELLED_STATUS]);
    }
}
