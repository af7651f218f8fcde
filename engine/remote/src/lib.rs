//! [`ResilientClient`]: retries, a circuit breaker, hedged calls and limits around any client of a
//! tier.
//!
//! 1. A call that the circuit breaker refuses fails at once. After some seconds one call probes the
//!    upstream first, and decides for all.
//! 2. A call waits for one of `concurrency_max` slots.
//! 3. A call that is slower than most is sent a second time, and the first good answer wins.
//! 4. A call that met an outage is repeated after a pause, as long as its deadline and the budget
//!    for retries allow it. Streamed writes are not repeated: their source can be read only once.
//!
//! A tier that is busy works: such answers cost a retry, and do not open the circuit.
//!
//! [`CallPolicy`](call_policy::CallPolicy) decides all of this without clock or randomness of its
//! own, so that tests can replay any history. [`CallGate`] and the files `call` and `streams`
//! perform it. They use tokio's timers, and run on the tier thread.
//!
//! Invariant: every future here ends within the configured times, whatever the tier does.

mod call;
mod call_gate;
mod call_policy;
mod circuit_breaker;
mod latency;
mod retry;
mod streams;

pub use self::{
    call_policy::{CallKind, CallLatency, UpstreamHealth},
    circuit_breaker::{BreakerConfig, BreakerState},
    latency::HedgeConfig,
    retry::RetryConfig,
};

use self::{
    call::{PermittedAnswer, call_once},
    call_gate::CallGate,
    streams::{StartedRead, WriteProgress},
};
use async_trait::async_trait;
use base::{
    digest::Digest,
    tier::{
        BlobStream, ShardedTier, Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream,
        results::InlineOutputs,
    },
};
use bytes::Bytes;
use proto::reapi::ActionResult;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

/// The limits and timeouts for the calls to one tier.
#[derive(Clone, Debug)]
pub struct ResilienceConfig {
    /// The seed for the jitter of pauses.
    pub seed: u64,
    /// The time for a whole call, with waiting and retries. For a stream it is the time until its
    /// first piece, and the time from its last piece to the acknowledgement. Calls that carry blobs
    /// get more, so that they succeed on a slow connection.
    pub timeout: Duration,
    /// The time until the next piece of a stream.
    pub idle_timeout: Duration,
    /// Calls in flight, streams included.
    pub concurrency_max: usize,
    /// Calls that may wait for a slot; further ones fail with `Busy`.
    pub waiting_max: usize,
    /// When the circuit breaker opens.
    pub breaker: BreakerConfig,
    /// How calls are retried.
    pub retry: RetryConfig,
    /// When slow calls are sent a second time.
    pub hedge: HedgeConfig,
}

/// A client that makes an unreliable tier usable. Cheap to clone; clones share their state.
#[derive(Clone)]
pub struct ResilientClient {
    gate: Arc<CallGate>,
}

impl ResilientClient {
    /// Wraps a client. `concurrency_max` counts as 1 where it is 0.
    #[must_use]
    pub fn new(client: Arc<dyn Tier>, config: ResilienceConfig) -> Self {
        Self { gate: Arc::new(CallGate::new(client, config)) }
    }

    /// The state of the tier and the counters, for metrics.
    #[must_use]
    pub fn health(&self) -> UpstreamHealth {
        let health = self.gate.policy().health(self.gate.now());
        let in_flight_max = self.gate.in_flight_max();
        let (in_flight, waiting) = (self.gate.in_flight(), self.gate.waiting());
        UpstreamHealth { in_flight, in_flight_max, waiting, ..health }
    }

    /// Makes a call to the same server that is none of [`Tier`], once and for `time` at
    /// most. It counts for the circuit breaker, which may refuse it.
    ///
    /// # Errors
    /// Those of `call`; `TimedOut`, `Busy` or `Unreachable` where it is not made or not answered.
    pub async fn call_once<T>(
        &self,
        (kind, time): (CallKind, Duration),
        call: impl Future<Output = TierResult<T>>,
    ) -> TierResult<T> {
        self.gate.policy().count_call();
        let permit = self.gate.admit(kind, Instant::now() + time).await?;
        let answer =
            async { tokio::time::timeout(time, call).await.unwrap_or(Err(TierError::TimedOut)) };
        call_once(permit, answer, std::future::pending()).await.map(finish_call)
    }

    async fn write_once(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        let gate = &self.gate;
        gate.policy().count_call();
        let permit = gate.admit(CallKind::Write, Instant::now() + gate.config.timeout).await?;
        let (bytes, progress) = WriteProgress::track(bytes, gate.clone());
        let writing = async {
            let written = gate.client.write(digest, bytes).await;
            written.map_err(|error| progress.source_error_or(error))
        };
        let stalled = async {
            if gate.client.properties().ends_stalled_writes {
                std::future::pending::<()>().await;
            }
            progress.wait_for_stall(gate, digest.size()).await
        };
        let written = call_once(permit, writing, stalled).await;
        written.map(finish_call)
    }
}

/// Reports the success of a call that returned no blobs, and frees its slot.
fn finish_call<T>((answer, mut permit): PermittedAnswer<T>) -> T {
    permit.report_success(0);
    answer
}

/// A call whose answers are all outages counts as one outage, and is retried as a whole.
fn fail_if_all_outages<T>(answers: Vec<TierResult<T>>) -> TierResult<Vec<TierResult<T>>> {
    let is_outage = |answer: &TierResult<T>| matches!(answer, Err(error) if error.is_outage());
    match answers.first() {
        Some(Err(first)) if answers.iter().all(is_outage) => Err(first.clone()),
        _ => Ok(answers),
    }
}

#[async_trait]
impl Tier for ResilientClient {
    /// Counts a blob that failed its hash check elsewhere. Errors of the wrapped client
    /// ([`TierError::Corrupt`]) are counted already.
    fn report_corrupt_blob(&self) {
        let opened = self.gate.policy().record_corrupt(self.gate.now());
        self.gate.report_opening(opened);
    }

    fn name(&self) -> &str {
        self.gate.client.name()
    }

    fn properties(&self) -> TierProperties {
        self.gate.client.properties()
    }

    fn sharded(&self) -> Option<&dyn ShardedTier> {
        self.gate.client.sharded()
    }

    async fn probe(&self) -> TierResult<()> {
        let call = self.gate.call((CallKind::Probe, 0), |client| client.probe());
        call.await.map(finish_call)
    }

    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        let call = self
            .gate
            .call((CallKind::FindMissing, 0), |client| client.find_missing(digests.clone()));
        call.await.map(finish_call)
    }

    async fn read(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        let call = self.gate.call((CallKind::Read, 0), |client| {
            Box::pin(async move {
                StartedRead::wait_for_first_piece(client.read(digest, offset).await?).await
            })
        });
        let (opened, permit) = call.await?;
        Ok(opened.track(permit, digest.size().saturating_sub(offset)))
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        let size = digests.iter().map(Digest::size).fold(0, u64::saturating_add);
        let call = self.gate.call((CallKind::ReadMany, size), |client| {
            let digests = digests.clone();
            Box::pin(async move { fail_if_all_outages(client.read_many(digests).await?) })
        });
        let (answers, mut permit) = call.await?;
        let bytes: usize = answers.iter().flatten().map(Bytes::len).sum();
        self.gate.policy().add_bytes_in(bytes as u64);
        permit.report_success(answers.iter().flatten().count());
        let is_corrupt = |answer: &&_| matches!(answer, Err(TierError::Corrupt(_)));
        answers.iter().filter(is_corrupt).for_each(|_| self.report_corrupt_blob());
        Ok(answers)
    }

    async fn write(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        self.write_once(digest, bytes).await
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        let bytes: usize = blobs.iter().map(|(_, bytes)| bytes.len()).sum();
        let call = self.gate.call((CallKind::WriteMany, bytes as u64), |client| {
            let blobs = blobs.clone();
            self.gate.policy().add_bytes_out(bytes as u64);
            Box::pin(async move { fail_if_all_outages(client.write_many(blobs).await?) })
        });
        call.await.map(finish_call)
    }

    async fn get_action_result(
        &self,
        instance: &str,
        action: Digest,
        inline: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        let call = self.gate.call((CallKind::GetActionResult, 0), |client| {
            client.get_action_result(instance, action, inline)
        });
        call.await.map(finish_call)
    }

    async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
    ) -> TierResult<()> {
        let call = self.gate.call((CallKind::PutActionResult, 0), |client| {
            client.put_action_result(instance, action, result.clone())
        });
        call.await.map(finish_call)
    }

    async fn put_delayed_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
        written_at: SystemTime,
    ) -> TierResult<()> {
        let call = self.gate.call((CallKind::PutActionResult, 0), |client| {
            client.put_delayed_result(instance, action, result.clone(), written_at)
        });
        call.await.map(finish_call)
    }
}

#[cfg(test)]
mod tests;
