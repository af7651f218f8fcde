//! Tests of single rules of the scheduler and its dispatcher. `random_events` and the simulation of
//! the queue test them together.

mod backfilling;
mod capacity;
mod faults;
mod forwarding;
mod order;
mod pools;
mod random_events;

use crate::{
    dispatcher::{QueueConfig, jobs::ActionKey},
    node_scheduler::{
        ComputeResources, POLL_INTERVAL_MAX, Scheduler, SchedulerConfig,
        event::{
            AttemptId, Effect, Event,
            ExecutionStage::{self, Executing, Queued},
            FailReason::{self, Abandoned, Cancelled, WorkerFailed},
            OperationId, RefuseReason, RunRequest,
        },
        retry::{FAILED_ATTEMPTS_MAX, Failure},
    },
};
use action::{for_tests::platform_of, offer::Offer, size::SizeKeys};
use base::digest::HASH_BYTES;
use proto::node::{ExecutorOffer, Resources};
use std::{sync::Arc, time::Duration};

const A: u8 = 1;
const B: u8 = 2;
const C: u8 = 3;
const D: u8 = 4;
const SHARED: bool = true;
const ALONE: bool = false;

/// Of the operations that start.
const NOBODY: [u64; 0] = [];

const SECOND: Duration = Duration::from_secs(1);
const GIB: u64 = 1 << 30;
const POOL_WAIT: Duration = Duration::from_secs(600);

/// An x86-64 node with 100 GiB, 4 CPUs and these entries of `execution.platform`.
pub(crate) fn offer(properties: &[&str]) -> ExecutorOffer {
    let capacity = Resources { memory_bytes: 100 * GIB, cpu_millis: 4000, devices: Vec::new() };
    ExecutorOffer {
        os: "linux".to_owned(),
        isa: "x86-64".to_owned(),
        properties: properties.iter().map(ToString::to_string).collect(),
        capacity: Some(capacity),
        ..ExecutorOffer::default()
    }
}

/// A node with one slot.
pub(crate) fn config() -> SchedulerConfig {
    SchedulerConfig {
        node_id: "own".into(),
        offer: None,
        slots: 1,
        capacity: ComputeResources::default(),
        forwards: true,
        queue: QueueConfig { pool_wait: POOL_WAIT, ..QueueConfig::default() },
        lost_after: Duration::ZERO,
        queue_max: 8,
        operations_max: 16,
        abandon_after: Duration::from_secs(60),
        finish_abandoned: true,
        remember_ended: Duration::from_secs(600),
        ended_max: 8,
    }
    .offering(offer(&[]))
}

/// With limits that no test reaches.
fn roomy(slots: usize) -> SchedulerConfig {
    SchedulerConfig { slots, queue_max: 5000, operations_max: 5000, ended_max: 5000, ..config() }
}

impl SchedulerConfig {
    pub(crate) fn offering(self, offer: ExecutorOffer) -> Self {
        let capacity = Offer::decode(&offer).unwrap().capacity();
        Self { offer: Some(offer), capacity, ..self }
    }
}

/// A client's request for the action with this number.
pub(crate) fn request(action: u64) -> RunRequest {
    let mut bytes = [0; HASH_BYTES];
    bytes[..8].copy_from_slice(&action.to_le_bytes());
    RunRequest {
        action: ActionKey(bytes),
        instance: String::new(),
        hash_prefix: action,
        priority: 0,
        caller: 0,
        build: 0,
        joinable: SHARED,
        is_from_peer: false,
        retries_for: None,
        platform: Arc::default(),
        size_keys: SizeKeys::default(),
        declared: Some(ComputeResources::default()),
    }
}

/// The operations that start.
fn started(effects: &[Effect]) -> Vec<u64> {
    let started = effects.iter().filter_map(|effect| match effect {
        Effect::Start { operation, .. } => Some(operation.0),
        _ => None,
    });
    started.collect()
}

/// A scheduler with a clock that the test controls.
struct Bench {
    scheduler: Scheduler,
    now: Duration,
}

impl Bench {
    fn new(config: SchedulerConfig) -> Self {
        Self { scheduler: Scheduler::new(config), now: Duration::from_secs(1000) }
    }

    fn tell(&mut self, event: Event) -> Vec<Effect> {
        self.scheduler.handle(event, self.now)
    }

    /// Submits an operation of priority 0 that may share its run.
    fn submit(&mut self, operation: u64, action: u8) -> Vec<Effect> {
        self.submit_as(operation, action, 0, SHARED)
    }

    fn submit_as(&mut self, operation: u64, action: u8, prio: i32, joinable: bool) -> Vec<Effect> {
        self.send(operation, RunRequest { priority: prio, joinable, ..request(action.into()) })
    }

    fn send(&mut self, operation: u64, request: RunRequest) -> Vec<Effect> {
        self.tell(Event::Submit { operation: OperationId(operation), request })
    }

    /// A request with these platform properties, as this node prepares it.
    fn request_with(&self, action: u64, properties: &[(&str, &str)]) -> RunRequest {
        let platform = platform_of(properties);
        let offer = self.scheduler.config.offer.as_ref().and_then(Offer::decode);
        let declared = offer.and_then(|offer| offer.admit(&platform).ok()).map(|one| one.declared);
        RunRequest { platform: platform.into(), declared, ..request(action) }
    }

    /// Submits the action with the operation's number.
    fn submit_with(&mut self, operation: u64, properties: &[(&str, &str)]) -> Vec<Effect> {
        self.send(operation, self.request_with(operation, properties))
    }

    fn stage(&mut self, run: u64, stage: ExecutionStage) -> Vec<Effect> {
        self.tell(Event::Stage { attempt: AttemptId(run), stage })
    }

    fn finished(&mut self, run: u64) -> Vec<Effect> {
        self.tell(Event::Finished { attempt: AttemptId(run), measured: None })
    }

    fn failed(&mut self, run: u64) -> Vec<Effect> {
        self.failed_by(run, Failure::Worker)
    }

    fn failed_by(&mut self, run: u64, failure: Failure) -> Vec<Effect> {
        self.tell(Event::Failed { attempt: AttemptId(run), failure })
    }

    fn cancel(&mut self, operation: u64) -> Vec<Effect> {
        self.tell(Event::Cancel { operation: OperationId(operation) })
    }

    fn listeners(&mut self, operation: u64, count: usize) {
        let effects = self.tell(Event::Listeners { operation: OperationId(operation), count });
        assert_eq!(effects, []);
    }

    fn tick_after(&mut self, passed: Duration) -> Vec<Effect> {
        self.now += passed;
        self.tell(Event::Tick)
    }

    /// Finishes the first attempts in order. Returns the operations that this completes.
    fn completed_in_order(&mut self, runs: u64) -> Vec<u64> {
        self.completed(1..=runs)
    }

    fn completed(&mut self, runs: std::ops::RangeInclusive<u64>) -> Vec<u64> {
        let effects = runs.flat_map(|run| self.finished(run));
        effects
            .filter_map(|effect| match effect {
                Effect::Complete { operation } => Some(operation.0),
                _ => None,
            })
            .collect()
    }
}

fn key(action: u8) -> ActionKey {
    request(action.into()).action
}

fn publish(operation: u64, stage: ExecutionStage) -> Effect {
    Effect::Publish { operation: OperationId(operation), stage }
}

fn run(run: u64, operation: u64, action: u8) -> Effect {
    Effect::Start {
        attempt: AttemptId(run),
        operation: OperationId(operation),
        action: key(action),
    }
}

fn kill(run: u64) -> Effect {
    Effect::Kill { attempt: AttemptId(run) }
}

fn complete(operation: u64) -> Effect {
    Effect::Complete { operation: OperationId(operation) }
}

fn fail(operation: u64, reason: FailReason) -> Effect {
    Effect::Fail { operation: OperationId(operation), reason }
}

fn refuse(operation: u64, reason: RefuseReason) -> Effect {
    Effect::Refuse { operation: OperationId(operation), reason }
}

fn forget(operation: u64) -> Effect {
    Effect::Forget { operation: OperationId(operation) }
}

#[test]
fn an_operation_is_queued_then_executing_then_complete() {
    let mut bench = Bench::new(config());
    assert_eq!(bench.submit(1, A), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.stage(1, Executing), [publish(1, Executing)]);
    assert!(!bench.scheduler.is_idle());
    assert_eq!(bench.finished(1), [complete(1)]);
    assert!(bench.scheduler.is_idle());
}

#[test]
fn a_stage_is_published_once() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    assert_eq!(bench.stage(1, Queued), []);
    bench.stage(1, Executing);
    assert_eq!(bench.stage(1, Executing), []);
}

#[test]
fn the_queue_goes_by_priority_then_arrival() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    for (operation, priority) in [(2, 5), (3, 0), (4, -7), (5, 0), (6, i32::MIN), (7, i32::MAX)] {
        bench.submit_as(operation, u8::try_from(operation).unwrap(), priority, SHARED);
    }
    assert_eq!(bench.completed_in_order(7), [1, 6, 4, 3, 5, 2, 7]);
}

#[test]
fn no_more_runs_than_slots_are_started() {
    let mut bench = Bench::new(SchedulerConfig { slots: 2, ..config() });
    assert_eq!(bench.submit(1, A), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued), run(2, 2, B)]);
    assert_eq!(bench.submit(3, C), [publish(3, Queued)]);
    assert_eq!(bench.finished(2), [complete(2), run(3, 3, C)]);
}

#[test]
fn operations_of_the_same_action_share_a_run() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    assert_eq!(bench.submit(2, A), [publish(2, Queued)]);
    assert_eq!(bench.stage(1, Executing), [publish(1, Executing), publish(2, Executing)]);
    assert_eq!(bench.submit(3, A), [publish(3, Executing)]);
    assert_eq!(bench.finished(1), [complete(1), complete(2), complete(3)]);
}

#[test]
fn a_finished_run_is_not_joined() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.finished(1);
    assert_eq!(bench.submit(2, A), [publish(2, Queued), run(2, 2, A)]);
}

#[test]
fn an_uncacheable_operation_shares_no_run() {
    let mut bench = Bench::new(SchedulerConfig { slots: 4, ..config() });
    assert_eq!(bench.submit_as(1, A, 0, ALONE), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.submit_as(2, A, 0, SHARED), [publish(2, Queued), run(2, 2, A)]);
    assert_eq!(bench.submit_as(3, A, 0, ALONE), [publish(3, Queued), run(3, 3, A)]);
    bench.finished(1);
    assert_eq!(bench.submit_as(4, A, 0, SHARED), [publish(4, Queued)]);
    assert_eq!(bench.finished(2), [complete(2), complete(4)]);
}

#[test]
fn a_waiting_run_is_as_urgent_as_its_most_urgent_operation() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit_as(2, B, 5, SHARED);
    bench.submit_as(3, C, 1, SHARED);
    bench.submit_as(4, B, 0, SHARED);
    assert_eq!(bench.finished(1), [complete(1), run(2, 4, B)]);
    assert_eq!(bench.finished(2), [complete(4), complete(2), run(3, 3, C)]);
}

#[test]
fn a_cancelled_operation_takes_its_priority_with_it() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit_as(2, B, 5, SHARED);
    bench.submit_as(3, C, 1, SHARED);
    bench.submit_as(4, B, 0, SHARED);
    assert_eq!(bench.cancel(4), [fail(4, Cancelled)]);
    assert_eq!(bench.finished(1), [complete(1), run(2, 3, C)]);
}

#[test]
fn a_full_queue_refuses_new_runs_but_not_joining_operations() {
    let mut bench = Bench::new(SchedulerConfig { queue_max: 1, ..config() });
    bench.submit(1, A);
    bench.submit(2, B);
    assert_eq!(bench.submit(3, C), [refuse(3, RefuseReason::Overloaded)]);
    assert_eq!(bench.submit(4, B), [publish(4, Queued)]);
    assert_eq!(bench.submit(5, A), [publish(5, Queued)]);
    bench.finished(1);
    assert_eq!(bench.submit(6, C), [publish(6, Queued)]);
}

#[test]
fn without_a_queue_a_free_slot_is_still_used() {
    let mut bench = Bench::new(SchedulerConfig { queue_max: 0, ..config() });
    assert_eq!(bench.submit(1, A), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.submit(2, B), [refuse(2, RefuseReason::Overloaded)]);
}

#[test]
fn too_many_live_operations_are_refused_even_if_they_could_join() {
    let mut bench = Bench::new(SchedulerConfig { operations_max: 2, ..config() });
    bench.submit(1, A);
    bench.submit(2, A);
    assert_eq!(bench.submit(3, A), [refuse(3, RefuseReason::Overloaded)]);
    bench.cancel(2);
    assert_eq!(bench.submit(4, A), [publish(4, Queued)]);
}

#[test]
fn a_repeated_submit_of_a_live_operation_has_no_effect() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    assert_eq!(bench.submit(1, A), []);
    assert_eq!(bench.submit(1, B), []);
    assert_eq!(bench.finished(1), [complete(1)]);
}

#[test]
fn a_run_that_is_handed_back_keeps_its_place_and_gets_a_new_attempt() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, B);
    bench.stage(1, Executing);
    assert_eq!(bench.failed(1), [publish(1, Queued), run(2, 1, A)]);
    assert_eq!(bench.finished(1), [], "the first attempt is over");
    bench.submit_as(3, C, -1, SHARED);
    assert_eq!(bench.failed(2), [run(3, 3, C)], "a more urgent run starts first");
    assert_eq!(bench.submit(4, A), [publish(4, Queued)], "a queued run can be joined");
    assert_eq!(bench.finished(3), [complete(3), run(4, 1, A)]);
    assert_eq!(bench.finished(4), [complete(1), complete(4), run(5, 2, B)]);
}

#[test]
fn a_run_that_is_handed_back_too_often_fails() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, A);
    bench.submit(3, B);
    for attempt in 1..=u64::from(FAILED_ATTEMPTS_MAX) {
        assert_eq!(bench.failed(attempt), [run(attempt + 1, 1, A)]);
    }
    let last = u64::from(FAILED_ATTEMPTS_MAX) + 1;
    let failures = [fail(1, WorkerFailed), fail(2, WorkerFailed), run(last + 1, 3, B)];
    assert_eq!(bench.failed(last), failures);
    assert_eq!(bench.submit(4, A), [publish(4, Queued)], "a new run may be tried again");
}

#[test]
fn a_queued_run_ends_with_its_last_operation() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, B);
    bench.submit(3, B);
    assert_eq!(bench.cancel(2), [fail(2, Cancelled)]);
    assert_eq!(bench.scheduler.counts().queued, 1);
    assert_eq!(bench.cancel(3), [fail(3, Cancelled)]);
    assert_eq!(bench.scheduler.counts().queued, 0);
    assert_eq!(bench.finished(1), [complete(1)]);
}

#[test]
fn a_run_is_killed_with_its_last_operation_and_keeps_its_slot_until_it_ends() {
    for let_go in [Bench::finished, Bench::failed] {
        let mut bench = Bench::new(config());
        bench.submit(1, A);
        bench.submit(2, A);
        assert_eq!(bench.cancel(1), [fail(1, Cancelled)]);
        assert_eq!(bench.cancel(2), [kill(1), fail(2, Cancelled)]);
        assert_eq!(bench.submit(3, A), [publish(3, Queued)], "a dying run is not joined");
        assert_eq!(bench.stage(1, Executing), []);
        assert_eq!(bench.scheduler.counts().executing, 1);
        assert_eq!(let_go(&mut bench, 1), [run(2, 3, A)]);
        assert_eq!(bench.finished(2), [complete(3)]);
    }
}

#[test]
fn a_node_with_a_dying_run_is_not_idle() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.cancel(1);
    assert!(!bench.scheduler.is_idle());
    assert_eq!(bench.finished(1), []);
    assert!(bench.scheduler.is_idle());
}

#[test]
fn events_for_unknown_or_ended_ids_have_no_effect() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.finished(1);
    for id in [0, 1, 2, u64::MAX] {
        assert_eq!(bench.cancel(id), []);
        assert_eq!(bench.finished(id), []);
        assert_eq!(bench.failed(id), []);
        assert_eq!(bench.stage(id, Executing), []);
        bench.listeners(id, 0);
    }
    assert_eq!(bench.tick_after(config().abandon_after), []);
}

#[test]
fn a_queued_operation_without_listeners_is_cancelled() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, B);
    bench.submit(3, B);
    bench.listeners(2, 0);
    let almost = config().abandon_after - Duration::from_nanos(1);
    assert_eq!(bench.tick_after(almost), []);
    bench.listeners(2, 0);
    assert_eq!(bench.tick_after(Duration::from_nanos(1)), [fail(2, Abandoned)]);
    assert_eq!(bench.finished(1), [complete(1), run(2, 3, B)]);
}

#[test]
fn nothing_starts_for_a_client_that_has_gone_and_it_keeps_its_place() {
    let mut bench = Bench::new(config());
    (1..=4).for_each(|number| _ = bench.submit(number.into(), number));
    bench.listeners(2, 0);
    assert_eq!(bench.finished(1), [complete(1), run(2, 3, C)]);
    bench.listeners(2, 1);
    bench.listeners(4, 0);
    assert_eq!(bench.finished(2), [complete(3), run(3, 2, B)]);
    assert_eq!(bench.finished(3), [complete(2)]);
    assert_eq!(bench.tell(Event::Drain), [fail(4, FailReason::Draining)]);
}

#[test]
fn a_client_that_polls_counts_as_present_for_a_while() {
    for (silence, starts) in [(POLL_INTERVAL_MAX / 2, vec![2]), (POLL_INTERVAL_MAX, vec![])] {
        let mut bench = Bench::new(config());
        bench.submit(1, A);
        bench.submit(2, B);
        bench.listeners(2, 0);
        bench.tell(Event::Polled { operation: OperationId(2) });
        bench.now += silence;
        bench.listeners(2, 0);
        assert_eq!(started(&bench.finished(1)), starts);
    }
}

#[test]
fn a_draining_node_runs_what_its_client_would_not_send_again() {
    let mut bench = Bench::new(config());
    let brief = |action: u8| RunRequest { retries_for: Some(SECOND), ..request(action.into()) };
    bench.submit(1, A);
    bench.send(2, brief(B));
    bench.now += SECOND;
    bench.send(3, brief(C));
    assert_eq!(bench.tell(Event::Drain), [fail(3, FailReason::Draining)]);
    assert_eq!(bench.finished(1), [complete(1), run(2, 2, B)]);
    assert_eq!(bench.finished(2), [complete(2)]);
    assert!(bench.scheduler.is_idle());
}

#[test]
fn a_listener_that_comes_back_in_time_keeps_its_operation() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, B);
    bench.listeners(2, 0);
    bench.now += config().abandon_after;
    bench.listeners(2, 1);
    assert_eq!(bench.tick_after(Duration::ZERO), []);
    bench.listeners(2, 0);
    assert_eq!(bench.tick_after(config().abandon_after), [fail(2, Abandoned)]);
}

#[test]
fn a_running_action_goes_on_without_listeners_only_if_its_result_can_be_cached() {
    for (joinable, finish_abandoned, goes_on) in
        [(SHARED, true, true), (ALONE, true, false), (SHARED, false, false), (ALONE, false, false)]
    {
        let mut bench = Bench::new(SchedulerConfig { finish_abandoned, ..config() });
        bench.submit_as(1, A, 0, joinable);
        bench.stage(1, Executing);
        bench.listeners(1, 0);
        assert_eq!(bench.tick_after(config().abandon_after / 2), [], "the client may come back");
        let (then, ends) = match goes_on {
            true => (vec![], vec![complete(1)]),
            false => (vec![kill(1), fail(1, Abandoned)], vec![]),
        };
        assert_eq!(bench.tick_after(config().abandon_after / 2), then);
        assert_eq!(bench.finished(1), ends);
    }
}

#[test]
fn a_run_whose_call_was_cancelled_ends_as_soon_as_another_waits() {
    // Whether the client has cancelled, whether it has returned since, and whether another waits.
    for case @ (has_cancelled, has_returned, is_needed) in
        [(true, false, true), (true, false, false), (false, false, true), (true, true, true)]
    {
        let mut bench = Bench::new(SchedulerConfig { finish_abandoned: false, ..config() });
        bench.submit(1, A);
        if has_cancelled {
            bench.tell(Event::CallCancelled { operation: OperationId(1) });
        }
        bench.listeners(1, 0);
        if has_returned {
            bench.listeners(1, 1);
            bench.listeners(1, 0);
        }
        if is_needed {
            bench.submit(2, B);
        }
        assert_eq!(bench.tick_after(Duration::ZERO), [], "it may call WaitExecution");
        let ends = case == (true, false, true);
        let expected = if ends { vec![kill(1), fail(1, Abandoned)] } else { vec![] };
        assert_eq!(bench.tick_after(SECOND), expected, "{case:?}");
    }
}

#[test]
fn a_run_with_one_listener_left_goes_on() {
    let mut bench = Bench::new(SchedulerConfig { finish_abandoned: false, ..config() });
    bench.submit(1, A);
    bench.submit(2, A);
    bench.listeners(1, 0);
    assert_eq!(bench.tick_after(config().abandon_after), [fail(1, Abandoned)]);
    assert_eq!(bench.finished(1), [complete(2)]);
}

#[test]
fn an_ended_operation_is_forgotten_after_some_time() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.finished(1);
    assert_eq!(bench.tick_after(config().remember_ended / 2), []);
    bench.submit(2, B);
    bench.cancel(2);
    assert_eq!(bench.tick_after(config().remember_ended / 2), [forget(1)]);
    assert_eq!(bench.tick_after(config().remember_ended / 2), [forget(2)]);
    assert_eq!(bench.tick_after(config().remember_ended), []);
}

#[test]
fn the_oldest_of_too_many_ended_operations_is_forgotten() {
    let mut bench = Bench::new(SchedulerConfig { ended_max: 1, ..config() });
    bench.submit(1, A);
    assert_eq!(bench.finished(1), [complete(1)]);
    bench.submit(2, B);
    assert_eq!(bench.finished(2), [complete(2), forget(1)]);

    let mut bench = Bench::new(SchedulerConfig { ended_max: 0, ..config() });
    bench.submit(1, A);
    assert_eq!(bench.finished(1), [complete(1), forget(1)]);
}

#[test]
fn a_draining_node_ends_queued_runs_and_finishes_running_ones() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, B);
    bench.submit_as(3, C, -1, ALONE);
    let handed_back = [fail(2, FailReason::Draining), fail(3, FailReason::Draining)];
    assert_eq!(bench.tell(Event::Drain), handed_back);
    assert_eq!(bench.tell(Event::Drain), []);
    for action in [A, D] {
        assert_eq!(bench.submit(9, action), [refuse(9, RefuseReason::Draining)]);
    }
    assert!(bench.scheduler.counts().draining);
    assert_eq!(bench.finished(1), [complete(1)]);
    assert!(bench.scheduler.is_idle());
}

#[test]
fn a_draining_node_does_not_restart_a_failed_run() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.tell(Event::Drain);
    assert_eq!(bench.failed(1), [fail(1, FailReason::Draining)]);
    assert!(bench.scheduler.is_idle());
}

#[test]
fn a_clock_that_steps_back_does_no_harm() {
    let mut bench = Bench::new(config());
    bench.submit(1, A);
    bench.submit(2, B);
    bench.listeners(2, 0);
    bench.finished(1);
    bench.now = Duration::ZERO;
    assert_eq!(bench.tick_after(Duration::ZERO), []);
}
