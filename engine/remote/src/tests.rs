//! The resilient client around an upstream that follows a script, in virtual time.

use crate::{call_policy::CallPolicy, *};
use async_trait::async_trait;
use base::{
    blob_error::BlobError,
    random::SeededRandom,
    tier::{TierProperties, results::InlineOutputs},
};
use futures_util::{FutureExt as _, StreamExt as _, future::join_all, stream};
use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn config() -> ResilienceConfig {
    ResilienceConfig {
        seed: 1,
        timeout: SECOND * 10,
        idle_timeout: SECOND * 3,
        concurrency_max: 8,
        waiting_max: 4,
        breaker: BreakerConfig {
            outages_max: 5,
            outages_percent: 50,
            window_calls_min: 20,
            window: SECOND * 10,
            corrupt_max: 6,
            open_for: SECOND * 5,
            open_for_max: SECOND * 8,
            probe_timeout: SECOND * 2,
        },
        retry: RetryConfig {
            attempts_max: 3,
            backoff_first: MS * 50,
            backoff_max: SECOND,
            calls_percent: 10,
            burst: 4,
        },
        hedge: HedgeConfig {
            samples_min: 20,
            delay_min: MS * 5,
            delay_max: SECOND,
            calls_percent: 5,
            burst: 2,
        },
    }
}

/// One attempt for each call, so that each call uses one step of the script.
fn without_retries() -> ResilienceConfig {
    let config = config();
    ResilienceConfig { retry: RetryConfig { attempts_max: 1, ..config.retry }, ..config }
}

/// How the upstream handles one call. The durations are its delays.
#[derive(Clone)]
enum ScriptStep {
    Answer(Duration),
    Fail(TierError),
    Hang,
    Pieces(Vec<(Duration, TierResult<&'static [u8]>)>),
}

#[derive(Default)]
struct ScriptedUpstream {
    steps: Mutex<VecDeque<ScriptStep>>,
    calls: AtomicUsize,
    in_flight: Arc<AtomicUsize>,
    in_flight_max: AtomicUsize,
    dead: AtomicBool,
    probes: AtomicUsize,
    probing: Arc<AtomicUsize>,
    probe_takes: Mutex<Duration>,
    takes_no_second_piece: AtomicBool,
    ends_stalled_writes: AtomicBool,
}

/// Adds one to a count until it is dropped.
struct InFlightCount(Arc<AtomicUsize>);

impl InFlightCount {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Relaxed);
        Self(count.clone())
    }
}

impl Drop for InFlightCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

fn reset() -> TierError {
    TierError::Unreachable("reset".into())
}

impl ScriptedUpstream {
    /// An upstream that follows these steps, and then answers every call at once.
    fn of(steps: impl IntoIterator<Item = ScriptStep>) -> Arc<Self> {
        let steps = Mutex::new(steps.into_iter().collect());
        Arc::new(Self { steps, ..Self::default() })
    }

    fn then(&self, steps: impl IntoIterator<Item = ScriptStep>) {
        self.steps.lock().unwrap().extend(steps);
    }

    fn calls(&self) -> usize {
        self.calls.load(Relaxed)
    }

    async fn step(
        &self,
    ) -> TierResult<(Vec<(Duration, TierResult<&'static [u8]>)>, InFlightCount)> {
        self.calls.fetch_add(1, Relaxed);
        let counted = InFlightCount::new(&self.in_flight);
        self.in_flight_max.fetch_max(self.in_flight.load(Relaxed), Relaxed);
        if self.dead.load(Relaxed) {
            return Err(reset());
        }
        let step = self.steps.lock().unwrap().pop_front();
        let whole = |after| vec![(after, Ok(&b"blob"[..]))];
        match step.unwrap_or(ScriptStep::Answer(Duration::ZERO)) {
            ScriptStep::Answer(after) => {
                sleep(after).await;
                Ok((whole(Duration::ZERO), counted))
            }
            ScriptStep::Fail(error) => Err(error),
            ScriptStep::Hang => std::future::pending().await,
            ScriptStep::Pieces(pieces) => Ok((pieces, counted)),
        }
    }
}

#[async_trait]
impl Tier for ScriptedUpstream {
    fn name(&self) -> &str {
        "grpc://scripted"
    }

    fn properties(&self) -> TierProperties {
        TierProperties {
            ends_stalled_writes: self.ends_stalled_writes.load(Relaxed),
            ..TierProperties::new(4096)
        }
    }

    async fn probe(&self) -> TierResult<()> {
        let _counted = InFlightCount::new(&self.probing);
        assert_eq!(self.probing.load(Relaxed), 1, "two probes at once");
        self.probes.fetch_add(1, Relaxed);
        let takes = *self.probe_takes.lock().unwrap();
        sleep(takes).await;
        if self.dead.load(Relaxed) { Err(reset()) } else { Ok(()) }
    }

    async fn find_missing(&self, _: Vec<Digest>) -> TierResult<Vec<Digest>> {
        self.step().await.map(|_| Vec::new())
    }

    async fn read(&self, _: Digest, _: u64) -> TierResult<UnverifiedBlobStream> {
        let (pieces, counted) = self.step().await?;
        let pieces = stream::iter(pieces).then(move |(after, piece)| {
            let _held = &counted;
            async move {
                sleep(after).await;
                piece.map(Bytes::from_static)
            }
        });
        Ok(pieces.boxed())
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        let (pieces, _counted) = self.step().await?;
        let piece = |at: usize| pieces[at % pieces.len()].1.clone().map(Bytes::from_static);
        Ok((0..digests.len()).map(piece).collect())
    }

    async fn write(&self, _: Digest, bytes: BlobStream) -> TierResult<()> {
        let mut bytes = bytes;
        while let Some(piece) = bytes.next().await {
            piece.map_err(|_| reset())?; // a client library hides whose error it is
            if self.takes_no_second_piece.load(Relaxed) {
                std::future::pending::<()>().await;
            }
        }
        self.step().await.map(|_| ())
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        self.step().await.map(|_| blobs.iter().map(|_| Ok(())).collect())
    }

    async fn get_action_result(
        &self,
        _: &str,
        _: Digest,
        _: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        self.step().await.map(|_| None)
    }

    async fn put_action_result(&self, _: &str, _: Digest, _: ActionResult) -> TierResult<()> {
        self.step().await.map(|_| ())
    }
}

fn blob() -> Digest {
    Digest::of(b"blob")
}

async fn call(client: &ResilientClient) -> TierResult<()> {
    client.find_missing(vec![blob()]).await.map(|_| ())
}

async fn read(client: &ResilientClient) -> TierResult<Vec<u8>> {
    let mut pieces = client.read(blob(), 0).await?;
    let mut whole = Vec::new();
    while let Some(piece) = pieces.next().await {
        whole.extend_from_slice(&piece?);
    }
    Ok(whole)
}

fn times(count: usize, step: &ScriptStep) -> Vec<ScriptStep> {
    vec![step.clone(); count]
}

/// Runs all tasks until they wait.
async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_to_an_upstream_that_hangs_ends_with_its_timeout() {
    let upstream = ScriptedUpstream::of([ScriptStep::Hang]);
    let client = ResilientClient::new(upstream.clone(), config());
    let started = Instant::now();
    assert!(matches!(call(&client).await, Err(TierError::TimedOut)));
    assert_eq!(started.elapsed().as_secs(), 10);
    let health = client.health();
    assert_eq!((upstream.calls(), health.outages, health.in_flight), (1, 1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_busy_upstream_is_called_again_when_it_asks_for_that() {
    let retry_after = Some(SECOND * 2);
    let upstream = ScriptedUpstream::of([ScriptStep::Fail(TierError::Busy {
        why: "full".into(),
        retry_after,
    })]);
    let client = ResilientClient::new(upstream.clone(), config());
    let started = Instant::now();
    call(&client).await.unwrap();
    assert!(started.elapsed() >= SECOND * 2);
    assert_eq!((upstream.calls(), client.health().retries), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_call_fails_at_once_where_a_busy_upstream_asks_for_a_pause_beyond_the_deadline() {
    let retry_after = Some(SECOND * 60);
    let upstream = ScriptedUpstream::of([ScriptStep::Fail(TierError::Busy {
        why: "full".into(),
        retry_after,
    })]);
    let client = ResilientClient::new(upstream.clone(), config());
    let started = Instant::now();
    assert!(matches!(call(&client).await, Err(TierError::Busy { .. })));
    assert_eq!((started.elapsed(), upstream.calls()), (Duration::ZERO, 1));
}

#[tokio::test(start_paused = true)]
async fn a_busy_upstream_stays_in_use() {
    let busy = TierError::Busy { why: "slow down".into(), retry_after: None };
    let upstream = ScriptedUpstream::of(times(50, &ScriptStep::Fail(busy)));
    let client = ResilientClient::new(upstream.clone(), without_retries());
    for _ in 0..50 {
        assert!(matches!(call(&client).await, Err(TierError::Busy { .. })));
    }
    call(&client).await.unwrap();
    let health = client.health();
    assert_eq!((health.outages, health.breaker_state), (50, BreakerState::Closed));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_an_answer_and_not_retried() {
    let refused = TierError::Refused("no".into());
    for error in [TierError::NotFound, refused, TierError::Corrupt(blob())] {
        let upstream = ScriptedUpstream::of(times(50, &ScriptStep::Fail(error.clone())));
        let client = ResilientClient::new(upstream.clone(), config());
        call(&client).await.unwrap_err();
        let is_corrupt = matches!(error, TierError::Corrupt(_));
        let health = client.health();
        assert_eq!(
            (upstream.calls(), health.outages, health.corrupt),
            (1, 0, u64::from(is_corrupt))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn all_calls_but_streamed_writes_are_retried() {
    let outage = || ScriptedUpstream::of([ScriptStep::Fail(reset())]);
    let client_of =
        |upstream: &Arc<ScriptedUpstream>| ResilientClient::new(upstream.clone(), config());
    let upstream = outage();
    assert_eq!(read(&client_of(&upstream)).await.unwrap(), b"blob");
    let upstream = outage();
    client_of(&upstream).read_many(vec![blob()]).await.unwrap();
    let upstream = outage();
    client_of(&upstream).get_action_result("", blob(), None).await.unwrap();
    let upstream = outage();
    client_of(&upstream).put_action_result("", blob(), ActionResult::default()).await.unwrap();
    let upstream = outage();
    client_of(&upstream).write_many(vec![(blob(), Bytes::from_static(b"blob"))]).await.unwrap();
    let upstream = outage();
    let bytes = stream::iter([Ok(Bytes::from_static(b"blob"))]).boxed();
    client_of(&upstream).write(blob(), bytes).await.unwrap_err();
    assert_eq!(upstream.calls(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_an_outage_only_if_all_of_its_answers_are() {
    let failed = ScriptStep::Pieces(vec![(Duration::ZERO, Err(reset()))]);
    let mixed =
        ScriptStep::Pieces(vec![(Duration::ZERO, Err(reset())), (Duration::ZERO, Ok(b"blob"))]);
    for (step, calls) in [(failed, 2), (mixed, 1)] {
        let upstream = ScriptedUpstream::of([step]);
        let client = ResilientClient::new(upstream.clone(), config());
        assert_eq!(client.read_many(vec![blob(); 4]).await.unwrap().len(), 4);
        assert_eq!(upstream.calls(), calls);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_upstream_is_called_again_after_one_successful_probe() {
    let upstream = ScriptedUpstream::of([]);
    upstream.dead.store(true, Relaxed);
    let client = ResilientClient::new(upstream.clone(), without_retries());
    for _ in 0..5 {
        call(&client).await.unwrap_err();
    }
    let refused = call(&client).await.unwrap_err().to_string();
    assert!(refused.contains("grpc://scripted: circuit open"), "{refused}");
    assert!(refused.contains("reset"), "{refused}");
    let health = client.health();
    assert_eq!(
        (upstream.calls(), health.refused, health.breaker_state),
        (5, 1, BreakerState::Open)
    );

    sleep(SECOND * 5).await;
    *upstream.probe_takes.lock().unwrap() = SECOND;
    upstream.dead.store(false, Relaxed);
    let answers = join_all((0..50).map(|_| call(&client))).await;
    // Only the call that sent the probe passed. The others did not wait for it.
    assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 1);
    assert_eq!(
        (upstream.probes.load(Relaxed), client.health().breaker_state),
        (1, BreakerState::Closed)
    );
    call(&client).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_probe_decides_even_if_its_caller_goes_away() {
    let upstream = ScriptedUpstream::of(times(5, &ScriptStep::Fail(reset())));
    let client = ResilientClient::new(upstream.clone(), without_retries());
    for _ in 0..5 {
        call(&client).await.unwrap_err();
    }
    sleep(SECOND * 5).await;
    *upstream.probe_takes.lock().unwrap() = SECOND;
    assert!(call(&client).now_or_never().is_none());
    sleep(SECOND + MS).await;
    assert_eq!(client.health().breaker_state, BreakerState::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_hangs_opens_the_circuit_again() {
    let upstream = ScriptedUpstream::of(times(5, &ScriptStep::Fail(reset())));
    let client = ResilientClient::new(upstream.clone(), without_retries());
    for _ in 0..5 {
        call(&client).await.unwrap_err();
    }
    sleep(SECOND * 5).await;
    *upstream.probe_takes.lock().unwrap() = SECOND * 1000;
    call(&client).await.unwrap_err();
    let health = client.health();
    assert_eq!((health.breaker_state, health.opened), (BreakerState::Open, 2));
}

#[tokio::test(start_paused = true)]
async fn streams_that_break_or_stall_are_outages() {
    let broken = vec![(Duration::ZERO, Ok(&b"bl"[..])), (Duration::ZERO, Err(reset()))];
    let stalled = vec![(SECOND, Ok(&b"bl"[..])), (SECOND * 1000, Ok(&b"ob"[..]))];
    for pieces in [broken, stalled] {
        let upstream = ScriptedUpstream::of(times(9, &ScriptStep::Pieces(pieces)));
        let client = ResilientClient::new(upstream.clone(), without_retries());
        for _ in 0..5 {
            read(&client).await.unwrap_err();
        }
        let health = client.health();
        assert_eq!((health.outages, health.breaker_state), (5, BreakerState::Open));
        assert_eq!((health.bytes_in, health.in_flight), (10, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_stream_that_makes_progress_may_take_longer_than_the_timeout() {
    let pieces = (0..40).map(|_| (SECOND * 2, Ok(&b"piece"[..]))).collect();
    let client = ResilientClient::new(ScriptedUpstream::of([ScriptStep::Pieces(pieces)]), config());
    assert_eq!(read(&client).await.unwrap().len(), 200);
    assert_eq!(client.health().outages, 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_read_gets_a_second_attempt_and_the_faster_one_wins() {
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Answer(MS * 10)));
    let client = ResilientClient::new(upstream.clone(), config());
    for _ in 0..20 {
        read(&client).await.unwrap();
    }
    let slow = ScriptStep::Pieces(vec![(SECOND * 9, Ok(b"late"))]);
    upstream.then([slow, ScriptStep::Answer(MS * 10)]);
    let started = Instant::now();
    let mut pieces = client.read(blob(), 0).await.unwrap();
    assert!(started.elapsed() < SECOND);
    // The slow attempt is cancelled. The other one holds its slot until the end of the stream.
    assert_eq!((client.health().in_flight, upstream.in_flight.load(Relaxed)), (1, 1));
    assert_eq!(pieces.next().await.unwrap().unwrap(), &b"blob"[..]);
    drop(pieces);
    let health = client.health();
    assert_eq!((health.hedges, health.hedges_won, health.in_flight), (1, 1, 0));
    assert_eq!((health.retries, health.outages), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_first_attempt_waits_for_the_second() {
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Answer(MS * 10)));
    let client = ResilientClient::new(upstream.clone(), without_retries());
    for _ in 0..20 {
        read(&client).await.unwrap();
    }
    let breaks = ScriptStep::Pieces(vec![(MS * 50, Err(reset()))]);
    upstream.then([breaks, ScriptStep::Answer(MS * 500)]);
    assert_eq!(read(&client).await.unwrap(), b"blob");
    assert_eq!(client.health().hedges_won, 1);
}

#[tokio::test(start_paused = true)]
async fn there_is_no_second_attempt_for_writes_or_without_a_free_slot() {
    let slow = ScriptStep::Answer(SECOND * 5);
    let one = ResilienceConfig { concurrency_max: 1, ..config() };
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Answer(MS * 10)));
    let client = ResilientClient::new(upstream.clone(), one);
    for _ in 0..20 {
        call(&client).await.unwrap();
    }
    upstream.then([slow.clone()]);
    call(&client).await.unwrap();
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Answer(MS * 10)));
    let writing = ResilientClient::new(upstream.clone(), config());
    for _ in 0..21 {
        writing.put_action_result("", blob(), ActionResult::default()).await.unwrap();
        upstream.then([slow.clone()]);
    }
    assert_eq!((client.health().hedges, writing.health().hedges), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn slots_are_freed_when_futures_and_streams_are_dropped() {
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Hang));
    let client = ResilientClient::new(upstream.clone(), config());
    let mut calls: Vec<_> = (0..12).map(|_| Box::pin(call(&client))).collect();
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    let health = client.health();
    assert_eq!((health.in_flight, health.waiting, upstream.calls()), (8, 4, 8));
    drop(calls);
    let health = client.health();
    assert_eq!((health.in_flight, health.waiting, health.outages), (0, 0, 0));
    assert_eq!(upstream.in_flight.load(Relaxed), 0);

    upstream.steps.lock().unwrap().clear();
    let streams = join_all((0..8).map(|_| client.read(blob(), 0))).await;
    assert_eq!(client.health().in_flight, 8);
    drop(streams);
    assert_eq!(client.health().in_flight, 0);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_waiting_calls_is_bounded() {
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Hang));
    let client = ResilientClient::new(upstream.clone(), config());
    let mut calls: Vec<_> = (0..12).map(|_| Box::pin(call(&client))).collect();
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    let busy = call(&client).now_or_never().unwrap().unwrap_err();
    assert!(matches!(busy, TierError::Busy { .. }), "{busy}");
    let health = client.health();
    // That is not the upstream's fault, and is not retried.
    assert_eq!((health.shed, health.outages, health.retries), (1, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_fail_when_the_circuit_opens() {
    let upstream = ScriptedUpstream::of(times(8, &ScriptStep::Hang));
    let client = ResilientClient::new(upstream.clone(), config());
    let hanging: Vec<_> = (0..8).map(|_| tokio::spawn(owned(&client))).collect();
    settle().await;
    let waiting = tokio::spawn(owned(&client));
    settle().await;
    assert_eq!(client.health().waiting, 1);
    for _ in 0..7 {
        client.report_corrupt_blob();
    }
    settle().await;
    assert!(waiting.is_finished() && !hanging[0].is_finished());
    assert!(waiting.await.unwrap().unwrap_err().to_string().contains("circuit open"));
    assert_eq!((client.health().corrupt, client.health().breaker_state), (7, BreakerState::Open));
}

async fn owned_call(client: ResilientClient) -> TierResult<()> {
    call(&client).await
}

fn owned(client: &ResilientClient) -> impl Future<Output = TierResult<()>> + Send + 'static {
    owned_call(client.clone())
}

#[tokio::test(start_paused = true)]
async fn calls_that_hang_free_their_slots_before_the_next_probe() {
    let config = ResilienceConfig { timeout: SECOND * 3600, ..without_retries() };
    let upstream = ScriptedUpstream::of(times(8, &ScriptStep::Hang));
    let client = ResilientClient::new(upstream.clone(), config);
    let hanging: Vec<_> = (0..8).map(|_| tokio::spawn(owned(&client))).collect();
    settle().await;
    for _ in 0..7 {
        client.report_corrupt_blob();
    }
    sleep(SECOND * 5 + MS).await;
    call(&client).await.unwrap();
    for call in hanging {
        assert!(matches!(call.await.unwrap(), Err(TierError::TimedOut)));
    }
}

#[tokio::test(start_paused = true)]
async fn callers_with_short_deadlines_do_not_hide_an_upstream_that_hangs() {
    let upstream = ScriptedUpstream::of(times(20, &ScriptStep::Hang));
    let client = ResilientClient::new(upstream.clone(), config());
    for _ in 0..5 {
        tokio::time::timeout(SECOND * 6, call(&client)).await.unwrap_err();
    }
    assert_eq!(client.health().breaker_state, BreakerState::Open);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_fails_or_is_slow_is_no_outage_of_the_upstream() {
    let upstream = ScriptedUpstream::of([]);
    let client = ResilientClient::new(upstream.clone(), config());
    let failing = stream::iter([Ok(Bytes::from_static(b"bl")), Err(BlobError::Full)]).boxed();
    let error = client.write(blob(), failing).await.unwrap_err();
    assert!(matches!(error, TierError::LocalStore(BlobError::Full)), "{error}");
    let slow = stream::iter(0..3).then(|_| async {
        sleep(SECOND * 100).await;
        Ok(Bytes::from_static(b"bl"))
    });
    client.write(blob(), slow.boxed()).await.unwrap();
    let health = client.health();
    assert_eq!((health.outages, health.bytes_out, health.in_flight), (0, 8, 0));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_never_acknowledged_times_out() {
    let client = ResilientClient::new(ScriptedUpstream::of([ScriptStep::Hang]), config());
    let started = Instant::now();
    let bytes = stream::iter([Ok(Bytes::from_static(b"blob"))]).boxed();
    let error = client.write(blob(), bytes).await.unwrap_err();
    assert!(matches!(error, TierError::TimedOut), "{error}");
    assert_eq!((started.elapsed().as_secs(), client.health().outages), (10, 1));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_stalls_is_abandoned_after_the_idle_timeout() {
    let upstream = ScriptedUpstream::of([]);
    upstream.takes_no_second_piece.store(true, Relaxed);
    let client = ResilientClient::new(upstream, config());
    let started = Instant::now();
    let bytes = stream::iter((0..3).map(|_| Ok(Bytes::from_static(b"blob")))).boxed();
    let error = client.write(blob(), bytes).await.unwrap_err();
    assert!(matches!(error, TierError::TimedOut), "{error}");
    assert_eq!((started.elapsed().as_secs(), client.health().outages), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_ends_stalled_writes_itself_is_left_alone() {
    let upstream = ScriptedUpstream::of([]);
    upstream.takes_no_second_piece.store(true, Relaxed);
    upstream.ends_stalled_writes.store(true, Relaxed);
    let client = ResilientClient::new(upstream, config());
    let bytes = stream::iter((0..3).map(|_| Ok(Bytes::from_static(b"blob")))).boxed();
    tokio::time::timeout(SECOND * 3600, client.write(blob(), bytes)).await.unwrap_err();
    assert_eq!((client.health().outages, client.health().in_flight), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_call_has_the_time_that_its_bytes_need_on_a_slow_connection() {
    let client = ResilientClient::new(
        ScriptedUpstream::of([ScriptStep::Answer(SECOND * 60)]),
        without_retries(),
    );
    client.write_many(vec![(blob(), vec![0; 4 << 20].into())]).await.unwrap();
    let acknowledged_late = ScriptedUpstream::of([ScriptStep::Answer(SECOND * 60)]);
    let client = ResilientClient::new(acknowledged_late, config());
    let large = Digest::from_parts(blob().function(), *blob().hash(), 4 << 20);
    client.write(large, stream::iter([Ok(Bytes::from_static(b"blob"))]).boxed()).await.unwrap();
    assert_eq!(client.health().outages, 0);
}

/// A blob of twenty pieces, one each second.
fn slow_blob() -> BlobStream {
    let pieces = stream::iter(0..20).then(|_| async {
        sleep(SECOND).await;
        Ok(Bytes::from_static(b"piece"))
    });
    pieces.boxed()
}

#[tokio::test(start_paused = true)]
async fn a_write_that_makes_progress_survives_that_the_circuit_opens() {
    let client = ResilientClient::new(ScriptedUpstream::of([]), config());
    let writing = tokio::spawn({
        let client = client.clone();
        async move { client.write(blob(), slow_blob()).await }
    });
    sleep(SECOND).await;
    for _ in 0..7 {
        client.report_corrupt_blob();
    }
    assert_eq!(client.health().breaker_state, BreakerState::Open);
    writing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_write_cancelled_because_of_a_slow_source_is_no_outage() {
    let client = ResilientClient::new(ScriptedUpstream::of([]), config());
    for _ in 0..6 {
        let writing = client.write(blob(), slow_blob());
        tokio::time::timeout(SECOND * 8, writing).await.unwrap_err();
    }
    assert_eq!((client.health().outages, client.health().in_flight), (0, 0));
}

#[test]
fn extra_attempts_are_limited_and_need_a_closed_circuit() {
    let mut ledger = CallPolicy::new(config());
    let epoch = ledger.closed_epoch().unwrap();
    let retry = |ledger: &mut CallPolicy| ledger.spend_retry(&reset(), 1, SECOND * 10).is_some();
    let spend = |ledger: &mut CallPolicy| {
        let hedges = (0..50).filter(|_| ledger.spend_hedge().is_some()).count();
        (hedges, (0..50).filter(|_| retry(ledger)).count())
    };
    // First the bursts. After enough calls the bursts are full again.
    assert_eq!(spend(&mut ledger), (2, 4));
    (0..20).for_each(|_| ledger.count_call());
    assert_eq!(spend(&mut ledger), (1, 2));
    (0..1000).for_each(|_| ledger.count_call());
    assert_eq!(spend(&mut ledger), (2, 4));
    (0..1000).for_each(|_| ledger.count_call());
    for _ in 0..5 {
        ledger.finish_failure(epoch, &reset(), SECOND);
    }
    assert_eq!(spend(&mut ledger), (0, 0));
}

#[test]
fn a_probe_that_is_dropped_with_its_runtime_is_repeated() {
    let new = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let upstream = ScriptedUpstream::of(times(5, &ScriptStep::Fail(reset())));
    let open_for = Duration::ZERO;
    let breaker = BreakerConfig { open_for, open_for_max: open_for, ..config().breaker };
    let config = ResilienceConfig { breaker, ..without_retries() };
    let runtime = new();
    let client = runtime.block_on(async { ResilientClient::new(upstream.clone(), config) });
    runtime.block_on(async {
        for _ in 0..5 {
            call(&client).await.unwrap_err();
        }
        *upstream.probe_takes.lock().unwrap() = SECOND * 1000;
        assert!(call(&client).now_or_never().is_none());
    });
    assert_eq!(client.health().breaker_state, BreakerState::HalfOpen);
    drop(runtime);
    assert_eq!(client.health().breaker_state, BreakerState::Open);
    *upstream.probe_takes.lock().unwrap() = Duration::ZERO;
    new().block_on(async { call(&client).await.unwrap() });
}

/// A random step of an upstream that is mostly healthy, or mostly not.
fn random_step(random: &mut SeededRandom, unhealthy: bool) -> ScriptStep {
    let after = MS * (random.next_u64() % 100) as u32;
    match random.next_u64() % 100 {
        0..2 => ScriptStep::Answer(SECOND * 4),
        2..4 => ScriptStep::Fail(TierError::NotFound),
        roll if roll > 60 && unhealthy => ScriptStep::Fail(reset()),
        roll if roll > 45 && unhealthy => ScriptStep::Hang,
        4..20 => ScriptStep::Pieces(vec![(after, Ok(b"bl")), (after, Ok(b"ob"))]),
        20..22 => ScriptStep::Pieces(vec![(after, Ok(b"bl")), (after, Err(reset()))]),
        _ => ScriptStep::Answer(after),
    }
}

async fn any_call(client: ResilientClient, mut random: SeededRandom) {
    sleep(MS * (random.next_u64() % 60_000) as u32).await;
    let patience = SECOND * (random.next_u64() % 20) as u32;
    let _outcome = tokio::time::timeout(patience, async {
        match random.next_u64() % 4 {
            0 => drop(read(&client).await),
            1 => drop(call(&client).await),
            2 => drop(client.put_action_result("", blob(), ActionResult::default()).await),
            _ => drop(client.read_many(vec![blob(); 3]).await),
        }
    })
    .await;
}

async fn history(seed: u64) -> UpstreamHealth {
    let mut random = SeededRandom::new(seed);
    let config = ResilienceConfig { seed, ..config() };
    let upstream = ScriptedUpstream::of([]);
    let client = ResilientClient::new(upstream.clone(), config.clone());
    let steps: Vec<ScriptStep> =
        (0..2000).map(|at| random_step(&mut random, at % 400 > 200)).collect();
    upstream.then(steps);
    let calls = 2000;
    let run = (0..calls).map(|_| any_call(client.clone(), SeededRandom::new(random.next_u64())));
    join_all(run).await;
    let health = client.health();
    let budget = |percent: u32, burst: u32| u64::from(burst) + calls * u64::from(percent) / 100;
    assert!(health.calls <= calls);
    assert!(health.retries <= budget(config.retry.calls_percent, config.retry.burst));
    assert!(health.hedges <= budget(config.hedge.calls_percent, config.hedge.burst));
    assert!(health.hedges_won <= health.hedges);
    assert!(upstream.in_flight_max.load(Relaxed) <= config.concurrency_max);
    assert_eq!((health.in_flight, health.waiting), (0, 0));
    assert_eq!(upstream.in_flight.load(Relaxed), 0);
    // The upstream is healthy from now on: within ten seconds it is used again.
    upstream.steps.lock().unwrap().clear();
    sleep(config.breaker.open_for_max).await;
    call(&client).await.unwrap();
    call(&client).await.unwrap();
    health
}

#[test]
fn no_history_exceeds_a_limit_or_leaves_a_healthy_upstream_unused() {
    let mut seen = [0; 7];
    for seed in 0..300 {
        println!("seed {seed}");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let health = runtime.block_on(history(seed));
        let happened = [
            health.opened,
            health.probes,
            health.refused,
            health.shed,
            health.retries,
            health.hedges,
            health.hedges_won,
        ];
        seen.iter_mut().zip(happened).for_each(|(seen, new)| *seen += new);
    }
    println!("{seen:?}");
    assert!(seen.iter().all(|&times| times > 300), "something happened too seldom: {seen:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_of_other_kinds_open_the_circuit_too() {
    let client = ResilientClient::new(ScriptedUpstream::of([]), config());
    let terms = (CallKind::FindMissing, SECOND);
    for _ in 0..5 {
        let hanging = std::future::pending::<TierResult<()>>();
        assert!(matches!(client.call_once(terms, hanging).await, Err(TierError::TimedOut)));
    }
    let refused = client.call_once(terms, async { Ok(()) }).await;
    assert!(matches!(refused, Err(TierError::Unreachable(_))));
    assert_eq!(client.health().breaker_state, BreakerState::Open);
}
