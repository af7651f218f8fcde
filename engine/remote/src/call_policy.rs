//! Everything that is known about one tier, and the decisions that follow: whether a call may
//! start, whether it is retried, when it is sent a second time. Calls report here with the time.

use crate::{
    ResilienceConfig,
    circuit_breaker::{BreakerDecision, BreakerEpoch, BreakerEvent, BreakerState, CircuitBreaker},
    latency::LatencySamples,
    retry::{CallBudget, retry_delay},
};
use base::{random::SeededRandom, tier::TierError};
use std::time::Duration;

/// Bytes of the last error that are kept, for the calls that an open circuit refuses.
const OUTAGE_TEXT_BYTES_MAX: usize = 200;

/// The kinds of calls. Each has latencies of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Read a blob. The latency is the time to its first piece.
    Read,
    /// Read small blobs.
    ReadMany,
    /// Find missing blobs.
    FindMissing,
    /// Read the result of an action.
    GetActionResult,
    /// Write a blob. The latency includes the time of its source.
    Write,
    /// Write small blobs.
    WriteMany,
    /// Store the result of an action.
    PutActionResult,
    /// The probe of a half-open circuit.
    Probe,
}

impl CallKind {
    /// All kinds, in the order of [`UpstreamHealth::latencies`].
    pub const ALL: [Self; 8] = [
        Self::Read,
        Self::ReadMany,
        Self::FindMissing,
        Self::GetActionResult,
        Self::Write,
        Self::WriteMany,
        Self::PutActionResult,
        Self::Probe,
    ];

    /// Whether a slow call of this kind is sent a second time.
    const fn may_be_hedged(self) -> bool {
        matches!(self, Self::Read | Self::ReadMany | Self::FindMissing | Self::GetActionResult)
    }
}

/// The latencies of recent calls of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallLatency {
    /// The kind.
    pub kind: CallKind,
    /// The median; `None` before the first answer.
    pub p50: Option<Duration>,
    /// The 95th percentile.
    pub p95: Option<Duration>,
}

/// The state of one tier, and counters since the start of the node.
#[derive(Clone, Debug)]
pub struct UpstreamHealth {
    /// The state of the circuit breaker.
    pub breaker_state: BreakerState,
    /// How long it has been in that state.
    pub breaker_for: Duration,
    /// How often the circuit opened.
    pub opened: u64,
    /// Probes sent.
    pub probes: u64,
    /// Calls, refused ones included. Retries and hedges are not counted here.
    pub calls: u64,
    /// Attempts that failed because the tier was unreachable, too slow or busy.
    pub outages: u64,
    /// Attempts that an open circuit refused.
    pub refused: u64,
    /// Attempts that got no slot: too many were waiting, or they waited too long.
    pub shed: u64,
    /// Attempts after the first.
    pub retries: u64,
    /// Second attempts of slow calls.
    pub hedges: u64,
    /// Second attempts that were answered first.
    pub hedges_won: u64,
    /// Blobs that failed their hash check.
    pub corrupt: u64,
    /// Bytes of blobs received.
    pub bytes_in: u64,
    /// Bytes of blobs sent.
    pub bytes_out: u64,
    /// Attempts in flight, streams included.
    pub in_flight: usize,
    /// Attempts that may be in flight.
    pub in_flight_max: usize,
    /// Attempts that wait for a slot.
    pub waiting: usize,
    /// Attempts that may wait for a slot.
    pub waiting_max: usize,
    /// Latencies, in the order of [`CallKind::ALL`].
    pub latencies: [CallLatency; 8],
}

#[derive(Debug, Default)]
struct CallCounters {
    opened: u64,
    probes: u64,
    calls: u64,
    outages: u64,
    refused: u64,
    shed: u64,
    retries: u64,
    hedges: u64,
    hedges_won: u64,
    corrupt: u64,
    bytes_in: u64,
    bytes_out: u64,
}

/// The state behind all calls to one tier.
#[derive(Debug)]
pub(crate) struct CallPolicy {
    config: ResilienceConfig,
    breaker: CircuitBreaker,
    retry_budget: CallBudget,
    hedge_budget: CallBudget,
    latencies: [LatencySamples; 8],
    random: SeededRandom,
    counters: CallCounters,
    last_outage: String,
}

impl CallPolicy {
    pub(crate) fn new(config: ResilienceConfig) -> Self {
        Self {
            breaker: CircuitBreaker::new(config.breaker.clone()),
            retry_budget: CallBudget::new(config.retry.calls_percent, config.retry.burst),
            hedge_budget: CallBudget::new(config.hedge.calls_percent, config.hedge.burst),
            latencies: [const { LatencySamples::new() }; 8],
            random: SeededRandom::new(config.seed),
            counters: CallCounters::default(),
            last_outage: String::new(),
            config,
        }
    }

    /// A call has started.
    pub(crate) fn count_call(&mut self) {
        self.counters.calls += 1;
        self.retry_budget.refill();
        self.hedge_budget.refill();
    }

    /// Whether an attempt may wait for a slot, is refused, or has to send the probe.
    pub(crate) fn admit_call(&mut self, now: Duration) -> BreakerDecision {
        let decision = self.breaker.handle_event(BreakerEvent::CallRequested, now);
        self.counters.refused += u64::from(matches!(decision, BreakerDecision::Refuse(_)));
        self.counters.probes += u64::from(matches!(decision, BreakerDecision::Probe(_)));
        decision
    }

    /// The epoch for an attempt that has got its slot; `None` where the circuit has opened.
    pub(crate) fn closed_epoch(&self) -> Option<BreakerEpoch> {
        self.breaker.closed_epoch()
    }

    /// The circuit opened while an attempt waited for a slot.
    pub(crate) const fn count_refused(&mut self) {
        self.counters.refused += 1;
    }

    /// An attempt got no slot.
    pub(crate) const fn count_shed(&mut self) {
        self.counters.shed += 1;
    }

    /// The probe has ended. Returns whether the circuit is open again.
    pub(crate) fn finish_probe(
        &mut self,
        epoch: BreakerEpoch,
        answer: Result<(), &TierError>,
        now: Duration,
    ) -> bool {
        match answer {
            Err(error) if error.is_outage() && !is_busy(error) => {
                self.counters.outages += 1;
                self.remember_outage(error);
                self.update_breaker(BreakerEvent::ProbeFailed(epoch), now)
            }
            _ => self.update_breaker(BreakerEvent::ProbeAnswered(epoch), now),
        }
    }

    /// The probe was dropped before its end.
    pub(crate) fn abandon_probe(&mut self, epoch: BreakerEpoch, now: Duration) {
        self.update_breaker(BreakerEvent::ProbeLost(epoch), now);
    }

    /// The tier started to answer after this time.
    pub(crate) fn record_latency(&mut self, kind: CallKind, took: Duration) {
        self.latencies[kind as usize].record(took);
    }

    /// An attempt succeeded, and returned this number of blobs.
    pub(crate) fn finish_success(&mut self, epoch: BreakerEpoch, blobs: u32, now: Duration) {
        self.update_breaker(BreakerEvent::Answered(epoch, blobs), now);
    }

    /// An attempt failed. Returns whether that opened the circuit.
    pub(crate) fn finish_failure(
        &mut self,
        epoch: BreakerEpoch,
        error: &TierError,
        now: Duration,
    ) -> bool {
        if error.is_outage() {
            self.counters.outages += 1;
            self.remember_outage(error);
            let event = match is_busy(error) {
                true => BreakerEvent::Answered(epoch, 0),
                false => BreakerEvent::Outage(epoch),
            };
            return self.update_breaker(event, now);
        }
        match error {
            TierError::LocalStore(_) => false, // not the tier's fault
            TierError::Corrupt(_) => {
                self.update_breaker(BreakerEvent::Answered(epoch, 0), now);
                self.record_corrupt(now)
            }
            _ => self.update_breaker(BreakerEvent::Answered(epoch, 0), now),
        }
    }

    /// The caller went away after this time without an answer. Returns whether that opened the
    /// circuit: callers with a short deadline would otherwise hide a tier that hangs. A write
    /// does not count, because it may have waited for its source.
    pub(crate) fn finish_abandoned(
        &mut self,
        epoch: BreakerEpoch,
        (kind, waited): (CallKind, Duration),
        now: Duration,
    ) -> bool {
        if kind == CallKind::Write {
            return false;
        }
        self.latencies[kind as usize].record_at_least(waited);
        self.counts_as_outage(waited) && self.finish_failure(epoch, &TierError::TimedOut, now)
    }

    /// Whether an attempt without an answer counts as an outage. One that started shortly before
    /// the deadline of its call does not.
    pub(crate) fn counts_as_outage(&self, waited: Duration) -> bool {
        waited >= self.config.timeout / 2
    }

    /// A blob failed its hash check. Returns whether that opened the circuit.
    pub(crate) fn record_corrupt(&mut self, now: Duration) -> bool {
        self.counters.corrupt += 1;
        self.update_breaker(BreakerEvent::CorruptBlob, now)
    }

    /// The pause before the next attempt, if there may be one. Takes it from the budget.
    pub(crate) fn spend_retry(
        &mut self,
        error: &TierError,
        attempts: u32,
        left: Duration,
    ) -> Option<Duration> {
        let random = self.random.next_u64();
        let pause = retry_delay(&self.config.retry, error, attempts, left, random)?;
        self.breaker.closed_epoch()?;
        self.retry_budget.spend().then(|| {
            self.counters.retries += 1;
            pause
        })
    }

    /// How long to wait for an answer before a second attempt starts, if at all.
    pub(crate) fn hedge_delay(&self, kind: CallKind) -> Option<Duration> {
        let latency = kind.may_be_hedged().then_some(&self.latencies[kind as usize])?;
        latency.hedge_delay(&self.config.hedge)
    }

    /// The epoch for a second attempt, if there may be one. Takes it from the budget.
    pub(crate) fn spend_hedge(&mut self) -> Option<BreakerEpoch> {
        let epoch = self.breaker.closed_epoch()?;
        self.hedge_budget.spend().then(|| {
            self.counters.hedges += 1;
            epoch
        })
    }

    /// The second attempt was answered first.
    pub(crate) const fn count_hedge_won(&mut self) {
        self.counters.hedges_won += 1;
    }

    /// Counts bytes received.
    pub(crate) const fn add_bytes_in(&mut self, bytes: u64) {
        self.counters.bytes_in += bytes;
    }

    /// Counts bytes sent.
    pub(crate) const fn add_bytes_out(&mut self, bytes: u64) {
        self.counters.bytes_out += bytes;
    }

    /// The error of the last outage.
    pub(crate) fn last_outage(&self) -> &str {
        &self.last_outage
    }

    /// The state and the counters. The gate adds what is in flight and what waits.
    pub(crate) fn health(&mut self, now: Duration) -> UpstreamHealth {
        let (breaker_state, breaker_for) = self.breaker.state(now);
        let counters = &self.counters;
        UpstreamHealth {
            breaker_state,
            breaker_for,
            opened: counters.opened,
            probes: counters.probes,
            calls: counters.calls,
            outages: counters.outages,
            refused: counters.refused,
            shed: counters.shed,
            retries: counters.retries,
            hedges: counters.hedges,
            hedges_won: counters.hedges_won,
            corrupt: counters.corrupt,
            bytes_in: counters.bytes_in,
            bytes_out: counters.bytes_out,
            in_flight: 0,
            in_flight_max: 0,
            waiting: 0,
            waiting_max: self.config.waiting_max,
            latencies: CallKind::ALL.map(|kind| {
                let latency = &self.latencies[kind as usize];
                let (p50, p95) = (latency.percentile(50), latency.percentile(95));
                CallLatency { kind, p50, p95 }
            }),
        }
    }

    fn update_breaker(&mut self, event: BreakerEvent, now: Duration) -> bool {
        let opened = self.breaker.handle_event(event, now) == BreakerDecision::Opened;
        if opened {
            self.counters.opened += 1;
            if matches!(event, BreakerEvent::CorruptBlob) {
                self.last_outage = "it sends corrupt blobs".into();
            }
        }
        opened
    }

    fn remember_outage(&mut self, error: &TierError) {
        self.last_outage = error.to_string();
        self.last_outage.truncate(self.last_outage.floor_char_boundary(OUTAGE_TEXT_BYTES_MAX));
    }
}

/// Whether the tier works, and only asks for fewer calls or has no capacity. Without the calls that
/// it still answers, everything would fail.
const fn is_busy(error: &TierError) -> bool {
    matches!(error, TierError::Busy { .. } | TierError::Full(_))
}
