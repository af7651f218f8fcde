//! Exports spans to an OTLP collector: moves them from the buffers of the cores to a queue, and
//! sends them in batches. If the collector is slow or down, spans are dropped and counted.

use crate::traces::otlp;
use base::{
    backoff::Backoff,
    trace::{SpanRecord, Tracer},
};
use proto::otlp::trace_service_client::TraceServiceClient;
use protocol::{
    connection::{
        GrpcConnection, GrpcTarget,
        status_details::{details_of, retry_delay},
    },
    error_status,
};
use std::{
    cell::RefCell,
    collections::VecDeque,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

/// The buffer of a busy core is nearly full after this time.
const COLLECT_INTERVAL: Duration = Duration::from_millis(100);
/// Of all cores together.
const QUEUE_LEN_MAX: usize = 32_768;
/// Spans of one request.
const BATCH_LEN: usize = 512;
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// At its end, the node waits this long for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Pauses before a failed batch is sent again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// What happened to exported spans.
#[derive(Debug, Default)]
pub struct ExportCounts {
    /// Accepted by the collector.
    pub sent: AtomicU64,
    /// Did not fit into the queue, or were left when the node ended.
    pub dropped: AtomicU64,
    /// Refused by the collector.
    pub refused: AtomicU64,
    /// Requests that were repeated.
    pub retries: AtomicU64,
    /// In the queue or on their way.
    pub waiting: AtomicUsize,
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct SpanExporter {
    tracer: Tracer,
    target: GrpcTarget,
    node_id: Arc<str>,
    counts: Arc<ExportCounts>,
}

/// Only the control core uses it.
type SpanQueue = Rc<RefCell<VecDeque<SpanRecord>>>;

impl SpanExporter {
    pub(crate) fn new(
        tracer: Tracer,
        target: GrpcTarget,
        node_id: &str,
        exported: Arc<ExportCounts>,
    ) -> Self {
        Self { tracer, target, node_id: node_id.into(), counts: exported }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let queue = SpanQueue::default();
        let client = TraceServiceClient::new(self.target.open());
        tokio::join!(self.collect_forever(&queue), self.send_forever(&client, &queue));
    }

    async fn collect_forever(&self, queue: &SpanQueue) {
        loop {
            sleep(COLLECT_INTERVAL).await;
            self.collect_spans(&mut queue.borrow_mut());
        }
    }

    async fn send_forever(&self, client: &TraceServiceClient<GrpcConnection>, queue: &SpanQueue) {
        loop {
            let batch = take_batch(&mut queue.borrow_mut());
            match batch.is_empty() {
                true => sleep(COLLECT_INTERVAL).await,
                false => {
                    self.send_batch(client, &batch).await;
                    self.counts.waiting.fetch_sub(batch.len(), Ordering::Relaxed);
                }
            }
        }
    }

    /// Waits until all spans are sent, and drops the rest after [`FLUSH_TIMEOUT`].
    pub(crate) async fn flush(&self) {
        let left = || self.tracer.buffered_spans() + self.counts.waiting.load(Ordering::Relaxed);
        let sent = async {
            while left() > 0 {
                sleep(FLUSH_CHECK_INTERVAL).await;
            }
        };
        if timeout(FLUSH_TIMEOUT, sent).await.is_err() {
            self.drop_remaining(left());
        }
    }

    fn drop_remaining(&self, count: usize) {
        tracing::warn!(count, "dropped spans that the collector did not accept before shutdown");
        self.counts.dropped.fetch_add(count as u64, Ordering::Relaxed);
        self.counts.waiting.store(0, Ordering::Relaxed);
    }

    fn collect_spans(&self, queue: &mut VecDeque<SpanRecord>) {
        let before = queue.len();
        self.tracer.drain(usize::MAX, queue);
        self.counts.waiting.fetch_add(queue.len() - before, Ordering::Relaxed);
        // Drops the oldest spans.
        let excess = queue.len().saturating_sub(QUEUE_LEN_MAX);
        queue.drain(..excess);
        self.counts.dropped.fetch_add(excess as u64, Ordering::Relaxed);
        self.counts.waiting.fetch_sub(excess, Ordering::Relaxed);
    }

    /// Sends a batch until the collector accepts or refuses it.
    async fn send_batch(&self, client: &TraceServiceClient<GrpcConnection>, batch: &[SpanRecord]) {
        for (retries, pause) in BACKOFF.pauses().enumerate() {
            let status = match self.try_send(client, batch).await {
                Ok(()) if retries > 0 => {
                    return tracing::info!("the trace collector accepts spans again");
                }
                Ok(()) => return,
                Err(status) => status,
            };
            let why =
                error_status::shorten_message(format!("{:?}: {}", status.code(), status.message()));
            if !is_retryable(&status) {
                tracing::warn!(why, count = batch.len(), "the collector rejected spans");
                self.counts.refused.fetch_add(batch.len() as u64, Ordering::Relaxed);
                // So that a collector that refuses everything does not get requests all the time.
                return sleep(pause).await;
            }
            if retries == 0 {
                tracing::warn!(why, "the trace collector is unavailable: buffering spans");
            }
            self.counts.retries.fetch_add(1, Ordering::Relaxed);
            sleep(pause.max(retry_delay(&details_of(&status)).unwrap_or_default())).await;
        }
    }

    async fn try_send(
        &self,
        client: &TraceServiceClient<GrpcConnection>,
        batch: &[SpanRecord],
    ) -> Result<(), Status> {
        let request = otlp::export_request(&self.node_id, batch);
        let mut client = client.clone();
        let response = timeout(SEND_TIMEOUT, client.export(request)).await;
        let response =
            response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))?;
        let partial = response.into_inner().partial_success.unwrap_or_default();
        let count = batch.len() as u64;
        let refused = u64::try_from(partial.rejected_spans).unwrap_or(0).min(count);
        if refused > 0 {
            let why = error_status::shorten_message(partial.error_message);
            tracing::warn!(why, count = refused, "the collector rejected spans");
        }
        self.counts.refused.fetch_add(refused, Ordering::Relaxed);
        self.counts.sent.fetch_add(count - refused, Ordering::Relaxed);
        Ok(())
    }
}

fn take_batch(queue: &mut VecDeque<SpanRecord>) -> Vec<SpanRecord> {
    let length = queue.len().min(BATCH_LEN);
    queue.drain(..length).collect()
}

/// Whether the collector may accept the same request later (OTLP specification, Failures). One that
/// has run out of a resource says so by RetryInfo. Without that the request is too large for it,
/// and would stand in the way of all others for ever.
fn is_retryable(status: &Status) -> bool {
    match status.code() {
        Code::ResourceExhausted => retry_delay(&details_of(status)).is_some(),
        code => matches!(
            code,
            Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Aborted
                | Code::OutOfRange
                | Code::Unavailable
                | Code::DataLoss
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::Clock;
    use protocol::connection::ConnectSettings;

    fn test_exporter() -> SpanExporter {
        let connect = ConnectSettings {
            url: "grpc://127.0.0.1:1".to_owned(),
            ca: None,
            certificate: None,
            key: None,
            headers: Vec::new(),
            connect_timeout: Duration::from_secs(1),
        };
        let tracer = Tracer::new(1.0, Clock::start(), [1]);
        SpanExporter::new(tracer, GrpcTarget::new(&connect).unwrap(), "node", Arc::default())
    }

    #[test]
    fn the_queue_drops_the_oldest_spans() {
        let exporter = test_exporter();
        let (core, mut queue) = (exporter.tracer.for_core(0), VecDeque::new());
        let mut first = None;
        for _ in 0..10 {
            for number in 0..5000 {
                drop(core.start_server_span(format!("{number}"), None, None));
            }
            exporter.collect_spans(&mut queue);
            first.get_or_insert_with(|| queue[0].span_id);
            assert!(queue.len() <= QUEUE_LEN_MAX);
        }
        assert_eq!(queue.len(), QUEUE_LEN_MAX);
        assert!(queue.iter().all(|record| Some(record.span_id) != first));
        let counts = exporter.tracer.counts();
        let dropped = exporter.counts.dropped.load(Ordering::Relaxed);
        assert_eq!((counts.recorded, counts.dropped), (50_000, 0));
        assert_eq!(dropped, 50_000 - QUEUE_LEN_MAX as u64);
        assert_eq!(take_batch(&mut queue).len(), BATCH_LEN);
        let waiting = exporter.counts.waiting.load(Ordering::Relaxed);
        assert_eq!(waiting, QUEUE_LEN_MAX, "what is on its way is not yet there");
    }

    #[tokio::test]
    async fn spans_left_at_the_end_are_counted_as_dropped() {
        let exporter = test_exporter();
        let (core, mut queue) = (exporter.tracer.for_core(0), VecDeque::new());
        for part in 0..3 {
            drop(core.start_server_span("call", None, None));
            // The last span is still in the buffer of the core.
            (part < 2).then(|| exporter.collect_spans(&mut queue));
        }
        exporter.flush().await;
        let ExportCounts { dropped, waiting, .. } = &*exporter.counts;
        assert_eq!((dropped.load(Ordering::Relaxed), waiting.load(Ordering::Relaxed)), (3, 0));
    }

    #[test]
    fn only_temporary_errors_are_retried() {
        for code in [Code::Unavailable, Code::DeadlineExceeded] {
            assert!(is_retryable(&Status::new(code, "")));
        }
        let refusals = [Code::InvalidArgument, Code::Unauthenticated, Code::Unimplemented];
        for code in refusals.into_iter().chain([Code::ResourceExhausted]) {
            assert!(!is_retryable(&Status::new(code, "")));
        }
        let later = error_status::retryable_status(Code::ResourceExhausted, "later".to_owned());
        assert!(is_retryable(&later));
    }
}
