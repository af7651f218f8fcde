//! Streams of large blobs. A stream holds its slot to the end, its bytes are counted, and it fails
//! where the tier stalls. The tier is not blamed for a slow reader or a slow source.

use crate::call_gate::{AbandonReason, CallGate, CallPermit};
use base::{
    blob_error::BlobError,
    tier::{BlobStream, TierError, TierResult, UnverifiedBlobStream, completion_time},
};
use bytes::Bytes;
use futures_util::{
    future::{Either, select},
    stream::{self, Stream, StreamExt},
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout};

/// A blob from the tier whose first piece has arrived.
pub(crate) struct StartedRead {
    first: Option<Bytes>,
    rest: UnverifiedBlobStream,
}

impl StartedRead {
    /// Waits for the first piece. Only then the call counts as answered.
    pub(crate) async fn wait_for_first_piece(mut stream: UnverifiedBlobStream) -> TierResult<Self> {
        let first = stream.next().await.transpose()?;
        Ok(Self { first, rest: stream })
    }

    /// Streams the whole blob. The call succeeds with the last of `left` bytes: a reader that
    /// counts them does not wait for the end of the stream.
    pub(crate) fn track(self, permit: CallPermit, left: u64) -> UnverifiedBlobStream {
        let mut tracked = TrackedRead { rest: self.rest, permit, left };
        let Some(piece) = self.first else {
            tracked.permit.report_success(1);
            return stream::empty().boxed();
        };
        tracked.count_piece(&piece);
        let rest = stream::unfold(Some(tracked), |tracked| async { tracked?.next().await });
        stream::once(async { Ok(piece) }).chain(rest).boxed()
    }
}

struct TrackedRead {
    rest: UnverifiedBlobStream,
    permit: CallPermit,
    left: u64,
}

impl TrackedRead {
    /// The next piece, and the rest of the stream. There is no rest after an error.
    async fn next(mut self) -> Option<(TierResult<Bytes>, Option<Self>)> {
        let idle_timeout = self.permit.gate().config.idle_timeout;
        let error = match timeout(idle_timeout, self.rest.next()).await {
            Ok(Some(Ok(piece))) => {
                self.count_piece(&piece);
                return Some((Ok(piece), Some(self)));
            }
            Ok(None) => {
                self.permit.report_success(1);
                return None;
            }
            Ok(Some(Err(error))) => error,
            Err(_) => TierError::TimedOut,
        };
        self.permit.report_failure(&error);
        Some((Err(error), None))
    }

    fn count_piece(&mut self, piece: &Bytes) {
        let bytes = piece.len() as u64;
        self.permit.gate().policy().add_bytes_in(bytes);
        self.left = self.left.saturating_sub(bytes);
        if self.left == 0 {
            self.permit.report_success(1);
        }
    }
}

/// On whom a write waits.
enum WriteStage {
    /// On the tier, since this time: to read the next piece.
    UpstreamReads(Instant),
    /// On the tier, since this time: to acknowledge the blob. Also before the first piece.
    UpstreamAcknowledges(Instant),
    /// On the source, whose time is not limited here.
    SourceReads,
    /// On neither side: the source failed.
    SourceFailed(BlobError),
}

/// How far a write is.
#[derive(Clone)]
pub(crate) struct WriteProgress(Arc<Mutex<WriteStage>>);

impl WriteProgress {
    /// Returns the stream for the tier, and its progress.
    pub(crate) fn track(source: BlobStream, gate: Arc<CallGate>) -> (BlobStream, Self) {
        let progress = Self(Arc::new(Mutex::new(WriteStage::UpstreamAcknowledges(Instant::now()))));
        let tracked = TrackedWrite { source, progress: progress.clone(), gate };
        (tracked.boxed(), progress)
    }

    /// Waits until the tier has stalled for too long. After the circuit has opened, `open_for`
    /// is too long. A write that makes progress is never abandoned.
    pub(crate) async fn wait_for_stall(&self, gate: &CallGate, blob_bytes: u64) -> AbandonReason {
        let idle = gate.config.idle_timeout;
        let whole = gate.config.timeout + completion_time(blob_bytes);
        let open_for = gate.config.breaker.open_for;
        let opened = async {
            gate.wait_for_open_circuit().await;
            self.wait_for_timeout(idle.min(open_for), whole.min(open_for)).await;
        };
        match select(pin!(self.wait_for_timeout(idle, whole)), pin!(opened)).await {
            Either::Left(_) => AbandonReason::Stalled,
            Either::Right(_) => AbandonReason::CircuitOpened,
        }
    }

    async fn wait_for_timeout(&self, idle: Duration, whole: Duration) {
        loop {
            let due = match &*self.stage() {
                WriteStage::UpstreamReads(since) => *since + idle,
                WriteStage::UpstreamAcknowledges(since) => *since + whole,
                WriteStage::SourceReads | WriteStage::SourceFailed(_) => Instant::now() + idle,
            };
            if due <= Instant::now() {
                return;
            }
            sleep_until(due).await;
        }
    }

    /// The error of the source, if it has failed; otherwise this error of the tier.
    pub(crate) fn source_error_or(&self, error: TierError) -> TierError {
        match &*self.stage() {
            WriteStage::SourceFailed(failed) => TierError::LocalStore(failed.clone()),
            _ => error,
        }
    }

    fn stage(&self) -> MutexGuard<'_, WriteStage> {
        self.0.lock()
    }
}

struct TrackedWrite {
    source: BlobStream,
    progress: WriteProgress,
    gate: Arc<CallGate>,
}

impl Stream for TrackedWrite {
    type Item = Result<Bytes, BlobError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        *self.progress.stage() = WriteStage::SourceReads;
        let item = ready!(self.source.poll_next_unpin(context));
        *self.progress.stage() = match &item {
            Some(Ok(_)) => WriteStage::UpstreamReads(Instant::now()),
            Some(Err(error)) => WriteStage::SourceFailed(error.clone()),
            None => WriteStage::UpstreamAcknowledges(Instant::now()),
        };
        if let Some(Ok(piece)) = &item {
            self.gate.policy().add_bytes_out(piece.len() as u64);
        }
        Poll::Ready(item)
    }
}
