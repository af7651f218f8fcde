//! Admits calls to a tier: a call is refused while the circuit is open, waits for a free slot,
//! or sends the probe that closes the circuit again. Each admitted call reports how it ended.

use crate::{
    ResilienceConfig,
    call_policy::{CallKind, CallPolicy},
    circuit_breaker::{BreakerDecision, BreakerEpoch},
};
use base::{
    shared_lock::{SharedLock, SharedLockGuard},
    tier::{Tier, TierError, TierResult},
};
use futures_util::future::{Either, select};
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

/// The longest wait. Added to a time, it does not overflow.
const WAIT_MAX: Duration = Duration::from_hours(24 * 365);

/// Why a call is abandoned.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AbandonReason {
    /// The deadline of the call has passed. An attempt that started late may not be to blame.
    Deadline,
    /// The circuit has opened since the call started.
    CircuitOpened,
    /// The tier stopped reading, or did not acknowledge, within its time.
    Stalled,
}

/// What all calls to one tier share.
pub(crate) struct CallGate {
    pub(crate) client: Arc<dyn Tier>,
    pub(crate) config: ResilienceConfig,
    policy: SharedLock<CallPolicy>,
    free_slots: Arc<Semaphore>,
    waiting: AtomicUsize,
    /// Notified when the circuit opens, so that waiting calls fail at once.
    circuit_opened: Notify,
    start: Instant,
}

impl CallGate {
    pub(crate) fn new(client: Arc<dyn Tier>, mut config: ResilienceConfig) -> Self {
        config.timeout = config.timeout.min(WAIT_MAX);
        config.idle_timeout = config.idle_timeout.min(WAIT_MAX);
        config.breaker.open_for = config.breaker.open_for.min(WAIT_MAX);
        let slots = config.concurrency_max.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            client,
            policy: SharedLock::new(CallPolicy::new(config.clone())),
            free_slots: Arc::new(Semaphore::new(slots)),
            waiting: AtomicUsize::new(0),
            circuit_opened: Notify::new(),
            start: Instant::now(),
            config,
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn policy(&self) -> SharedLockGuard<'_, CallPolicy> {
        self.policy.lock()
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight_max().saturating_sub(self.free_slots.available_permits())
    }

    pub(crate) fn in_flight_max(&self) -> usize {
        self.config.concurrency_max.clamp(1, Semaphore::MAX_PERMITS)
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Waits until a call may start. Sends the probe first, where one is due.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        kind: CallKind,
        deadline: Instant,
    ) -> TierResult<CallPermit> {
        let decision = self.policy().admit_call(self.now());
        match decision {
            BreakerDecision::Probe(epoch) => self.probe_circuit(epoch, deadline).await?,
            BreakerDecision::Refuse(retry_in) => return Err(self.circuit_open_error(retry_in)),
            _ => {}
        }
        let permit = self.wait_for_slot(deadline).await?;
        let epoch = self.policy().closed_epoch();
        let Some(epoch) = epoch else {
            return Err(self.refuse_after_wait());
        };
        Ok(CallPermit::new(self.clone(), kind, epoch, permit))
    }

    /// Admits the second attempt of a slow call, if there is a free slot and budget.
    pub(crate) fn admit_hedge(self: &Arc<Self>, kind: CallKind) -> Option<CallPermit> {
        let permit = self.free_slots.clone().try_acquire_owned().ok()?;
        let epoch = self.policy().spend_hedge()?;
        Some(CallPermit::new(self.clone(), kind, epoch, permit))
    }

    /// Waits until a call has to be abandoned: until its deadline, or `open_for` after the circuit
    /// opened. So calls that hang free their slots before the next probe, however long the timeout.
    pub(crate) async fn wait_for_abandon(&self, deadline: Instant) -> AbandonReason {
        let circuit_opened = async {
            self.wait_for_open_circuit().await;
            sleep(self.config.breaker.open_for).await;
        };
        match select(pin!(sleep_until(deadline)), pin!(circuit_opened)).await {
            Either::Left(_) => AbandonReason::Deadline,
            Either::Right(_) => AbandonReason::CircuitOpened,
        }
    }

    pub(crate) async fn wait_for_open_circuit(&self) {
        self.circuit_opened.notified().await;
    }

    /// Tells the log and the waiting calls, if the circuit has `opened`.
    pub(crate) fn report_opening(&self, opened: bool) {
        if opened {
            let why = self.policy().last_outage().to_owned();
            tracing::warn!(tier = self.client.name(), why, "circuit open");
            self.circuit_opened.notify_waiters();
        }
    }

    async fn wait_for_slot(&self, deadline: Instant) -> TierResult<OwnedSemaphorePermit> {
        if let Ok(permit) = self.free_slots.clone().try_acquire_owned() {
            return Ok(permit);
        }
        // Created before the first await, so that it misses no opening.
        let opened = pin!(self.circuit_opened.notified());
        let Some(_waiter) = WaitingCall::new(&self.waiting, self.config.waiting_max) else {
            return Err(self.busy_error("too many calls are waiting (backing.waiting_max)"));
        };
        let acquire = pin!(self.free_slots.clone().acquire_owned());
        match select(acquire, select(opened, pin!(sleep_until(deadline)))).await {
            Either::Left((Ok(permit), _)) => Ok(permit),
            Either::Right((Either::Left(_), _)) => Err(self.refuse_after_wait()),
            Either::Left((Err(_), _)) | Either::Right((Either::Right(_), _)) => {
                Err(self.busy_error("no slot became free in time"))
            }
        }
    }

    /// Sends the probe from its own task, so that it decides even where the caller goes away.
    async fn probe_circuit(
        self: &Arc<Self>,
        epoch: BreakerEpoch,
        deadline: Instant,
    ) -> TierResult<()> {
        let probe = CircuitProbe { gate: self.clone(), epoch, ended: false };
        let task = tokio::spawn(probe.send());
        match timeout_at(deadline, task).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err(self.refuse_after_wait()),
        }
    }

    fn refuse_after_wait(&self) -> TierError {
        self.policy().count_refused();
        self.circuit_open_error(Duration::ZERO)
    }

    fn circuit_open_error(&self, retry_in: Duration) -> TierError {
        let (name, policy) = (self.client.name(), self.policy());
        let (seconds, why) = (retry_in.as_secs_f32(), policy.last_outage());
        let text = format!("{name}: circuit open, next probe in {seconds:.1} s; last error: {why}");
        TierError::Unreachable(text)
    }

    fn busy_error(&self, why: &str) -> TierError {
        self.policy().count_shed();
        TierError::Busy { why: format!("{}: {why}", self.client.name()), retry_after: None }
    }
}

/// Counts a waiting call until it is dropped.
struct WaitingCall<'a>(&'a AtomicUsize);

impl<'a> WaitingCall<'a> {
    fn new(waiting: &'a AtomicUsize, waiting_max: usize) -> Option<Self> {
        let increment = |count: usize| (count < waiting_max).then_some(count + 1);
        waiting.try_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok()?;
        Some(Self(waiting))
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The probe of a half-open circuit. It always reports to the policy, also when it is dropped.
struct CircuitProbe {
    gate: Arc<CallGate>,
    epoch: BreakerEpoch,
    ended: bool,
}

impl CircuitProbe {
    async fn send(mut self) -> bool {
        let started = self.gate.now();
        let answer = timeout(self.gate.config.breaker.probe_timeout, self.gate.client.probe());
        let answer = answer.await.unwrap_or(Err(TierError::TimedOut));
        let now = self.gate.now();
        let opened = {
            let mut policy = self.gate.policy();
            policy.record_latency(CallKind::Probe, now.saturating_sub(started));
            policy.finish_probe(self.epoch, answer.as_ref().copied(), now)
        };
        self.ended = true;
        self.gate.report_opening(opened);
        if !opened {
            tracing::info!(tier = self.gate.client.name(), "circuit closed");
        }
        !opened
    }
}

impl Drop for CircuitProbe {
    fn drop(&mut self) {
        if !self.ended {
            self.gate.policy().abandon_probe(self.epoch, self.gate.now());
        }
    }
}

/// The slot of one call. Its holder reports how the call ended. Where it is dropped without a
/// report, the caller has gone.
pub(crate) struct CallPermit {
    gate: Arc<CallGate>,
    kind: CallKind,
    epoch: BreakerEpoch,
    started: Duration,
    answer_started: bool,
    reported: bool,
    _permit: OwnedSemaphorePermit,
}

impl CallPermit {
    fn new(
        gate: Arc<CallGate>,
        kind: CallKind,
        epoch: BreakerEpoch,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let started = gate.now();
        Self { gate, kind, epoch, started, answer_started: false, reported: false, _permit: permit }
    }

    pub(crate) fn gate(&self) -> &CallGate {
        &self.gate
    }

    /// The answer has started.
    pub(crate) fn record_first_answer(&mut self) {
        self.answer_started = true;
        self.gate.policy().record_latency(self.kind, self.elapsed());
    }

    /// The call succeeded, and returned this number of blobs.
    pub(crate) fn report_success(&mut self, blobs: usize) {
        if std::mem::replace(&mut self.reported, true) {
            return;
        }
        let blobs = u32::try_from(blobs).unwrap_or(u32::MAX);
        self.gate.policy().finish_success(self.epoch, blobs, self.gate.now());
    }

    /// The call failed.
    pub(crate) fn report_failure(&mut self, error: &TierError) {
        if std::mem::replace(&mut self.reported, true) {
            return;
        }
        let opened = self.gate.policy().finish_failure(self.epoch, error, self.gate.now());
        self.gate.report_opening(opened);
    }

    /// The call was abandoned.
    pub(crate) fn report_timeout(&mut self, reason: AbandonReason) -> TierError {
        let is_outage = match reason {
            AbandonReason::Deadline => self.gate.policy().counts_as_outage(self.elapsed()),
            AbandonReason::CircuitOpened => false,
            AbandonReason::Stalled => true,
        };
        if is_outage {
            self.report_failure(&TierError::TimedOut);
        }
        self.reported = true;
        TierError::TimedOut
    }

    fn elapsed(&self) -> Duration {
        self.gate.now().saturating_sub(self.started)
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        if self.reported || self.answer_started {
            return;
        }
        let call = (self.kind, self.elapsed());
        let opened = self.gate.policy().finish_abandoned(self.epoch, call, self.gate.now());
        self.gate.report_opening(opened);
    }
}
