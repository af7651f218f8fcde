//! Thousands of random events, with the invariants checked after each. The model is slow and simple
//! on purpose: it searches where the scheduler keeps order.

use crate::{
    dispatcher::jobs::ActionKey,
    node_scheduler::{
        ComputeResources, ForwardingCounts, Scheduler, SchedulerConfig, SchedulerCounts,
        event::{
            AttemptId, Effect, Event,
            ExecutionStage::{self, Executing, Queued},
            FailReason, OperationId, RefuseReason, RunRequest,
        },
        retry::{FAILED_ATTEMPTS_MAX, Failure},
        tests::{ALONE, SHARED, config, request},
    },
};
use base::random::SeededRandom;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const SEEDS: u64 = 50;
const EVENTS: u64 = 2000;

/// What the model knows of a live operation.
struct Known {
    group: usize,
    priority: i32,
    stage: ExecutionStage,
    has_client: bool,
}

/// Operations that share a run, in order of arrival of the run.
struct Group {
    action: ActionKey,
    joinable: bool,
    attempt: Option<AttemptId>,
    returns: u32,
    killed: bool,
}

struct Model {
    scheduler: Scheduler,
    config: SchedulerConfig,
    rng: SeededRandom,
    now: Duration,
    draining: bool,
    submitted: u64,
    groups: Vec<Group>,
    live: BTreeMap<OperationId, Known>,
    ended: BTreeSet<OperationId>,
    refused: BTreeSet<OperationId>,
    forgotten: BTreeSet<OperationId>,
    /// The newest attempt.
    newest: AttemptId,
    /// Attempts that hold a slot, and their groups.
    slots: BTreeMap<AttemptId, usize>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut rng = SeededRandom::new(seed);
        let config = SchedulerConfig {
            slots: 1 + usize::try_from(rng.below(4)).unwrap(),
            queue_max: usize::try_from(rng.below(8)).unwrap(),
            operations_max: 1 + usize::try_from(rng.below(24)).unwrap(),
            ended_max: usize::try_from(rng.below(12)).unwrap(),
            ..config()
        };
        Self {
            scheduler: Scheduler::new(config.clone()),
            config,
            rng,
            now: Duration::ZERO,
            draining: false,
            submitted: 0,
            groups: Vec::new(),
            live: BTreeMap::new(),
            ended: BTreeSet::new(),
            refused: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            newest: AttemptId(0),
            slots: BTreeMap::new(),
        }
    }

    fn some_operation(&mut self) -> OperationId {
        OperationId(self.submitted.saturating_sub(self.rng.below(30)))
    }

    fn some_run(&mut self) -> AttemptId {
        AttemptId(self.newest.0.saturating_sub(self.rng.below(6)))
    }

    fn submit(&mut self) -> Event {
        self.submitted += 1;
        let operation = OperationId(self.submitted);
        let action = self.rng.below(10);
        let priority = i32::try_from(self.rng.below(5)).unwrap() - 2;
        let joinable = if self.rng.below(4) == 0 { ALONE } else { SHARED };
        Event::Submit { operation, request: RunRequest { priority, joinable, ..request(action) } }
    }

    fn next_event(&mut self) -> Event {
        self.now += Duration::from_millis(self.rng.below(5000));
        match self.rng.below(100) {
            0..40 => self.submit(),
            40..50 => Event::Stage { attempt: self.some_run(), stage: Executing },
            50..52 => Event::Stage { attempt: self.some_run(), stage: Queued },
            52..68 => Event::Finished { attempt: self.some_run(), measured: None },
            68..76 => Event::Failed { attempt: self.some_run(), failure: Failure::Worker },
            76..83 => Event::Cancel { operation: self.some_operation() },
            83..93 => {
                let count = usize::try_from(self.rng.below(2)).unwrap();
                Event::Listeners { operation: self.some_operation(), count }
            }
            _ => Event::Tick,
        }
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        let before = self.scheduler.counts();
        self.draining |= matches!(event, Event::Drain);
        if let Event::Listeners { operation, count } = event {
            self.live.entry(operation).and_modify(|known| known.has_client = count > 0);
        }
        // A slot that is given up is free for what the same event starts.
        let ending = match event {
            Event::Finished { attempt, .. } | Event::Failed { attempt, .. } => {
                self.release(attempt)
            }
            _ => None,
        };
        if let (Event::Failed { .. }, Some(group)) = (&event, ending) {
            self.groups[group].returns += 1;
        }
        let effects = self.scheduler.handle(event.clone(), self.now);
        for effect in effects.clone() {
            self.check(&event, effect, ending, before);
        }
        if let (Event::Finished { .. }, Some(group)) = (&event, ending) {
            assert_eq!(self.urgency(group), None, "a finished run leaves nobody waiting");
        }
        self.check_counts();
        effects
    }

    fn release(&mut self, run: AttemptId) -> Option<usize> {
        let group = self.slots.remove(&run)?;
        self.groups[group].attempt = None;
        Some(group)
    }

    fn check(
        &mut self,
        event: &Event,
        effect: Effect,
        ending: Option<usize>,
        before: SchedulerCounts,
    ) {
        match effect {
            Effect::Refuse { operation, reason } => {
                assert!(self.refused.insert(operation), "refused twice");
                self.check_refuse(event, reason, before);
            }
            Effect::Publish { operation, stage } => self.check_publish(event, operation, stage),
            Effect::Start { attempt: run, operation, action } => {
                self.check_run(run, operation, action)
            }
            Effect::Forward { .. }
            | Effect::Assign { .. }
            | Effect::Reject { .. }
            | Effect::RetryWithMoreMemory { .. } => {
                panic!("{effect:?}")
            }
            Effect::Kill { attempt: run } => {
                let group = self.slots[&run];
                assert!(!self.groups[group].killed, "killed twice");
                self.groups[group].killed = true;
            }
            Effect::Complete { operation } => {
                assert!(matches!(event, Event::Finished { .. }));
                assert_eq!(Some(self.end(operation)), ending, "completed by a run not its own");
            }
            Effect::Fail { operation, reason } => {
                let group = self.end(operation);
                self.check_fail(event, group, reason);
            }
            Effect::Forget { operation } => {
                assert!(self.ended.contains(&operation), "forgotten before its end");
                assert!(self.forgotten.insert(operation), "forgotten twice");
            }
        }
    }

    fn check_refuse(&self, event: &Event, reason: RefuseReason, before: SchedulerCounts) {
        let &Event::Submit { request: RunRequest { action, joinable, .. }, .. } = event else {
            panic!("refused without being submitted");
        };
        let is_busy = before.executing >= self.config.slots || before.queued > 0;
        let waits = self.joined(action, joinable).is_none() && is_busy;
        let full = (waits && before.queued >= self.config.queue_max)
            || before.operations >= self.config.operations_max;
        match reason {
            RefuseReason::Draining => assert!(self.draining),
            RefuseReason::Overloaded => assert!(full && !self.draining, "refused with room left"),
        }
    }

    fn check_fail(&self, event: &Event, group: usize, reason: FailReason) {
        let returns = self.groups[group].returns;
        assert!(match reason {
            FailReason::Cancelled => matches!(event, Event::Cancel { .. }),
            FailReason::Abandoned => matches!(event, Event::Tick),
            FailReason::Draining => self.draining,
            FailReason::WorkerFailed => returns == FAILED_ATTEMPTS_MAX + 1,
        });
    }

    /// The group that such an operation joins.
    fn joined(&self, action: ActionKey, joinable: bool) -> Option<usize> {
        let mut groups = self.live.values().map(|known| known.group);
        groups.find(|&group| {
            let other = &self.groups[group];
            joinable && other.joinable && other.action == action
        })
    }

    fn check_publish(&mut self, event: &Event, operation: OperationId, stage: ExecutionStage) {
        if let Some(known) = self.live.get_mut(&operation) {
            assert_ne!(known.stage, stage, "published what was known");
            known.stage = stage;
            return;
        }
        let &Event::Submit {
            operation: submitted,
            request: RunRequest { action, priority, joinable, .. },
        } = event
        else {
            panic!("{operation:?} is published though it is not live");
        };
        assert_eq!(submitted, operation);
        assert!(!self.draining);
        let group = self.joined(action, joinable).unwrap_or_else(|| {
            self.groups.push(Group { action, joinable, attempt: None, returns: 0, killed: false });
            self.groups.len() - 1
        });
        self.live.insert(operation, Known { group, priority, stage, has_client: true });
    }

    fn check_run(&mut self, run: AttemptId, operation: OperationId, action: ActionKey) {
        assert!(!self.draining);
        let group = self.live[&operation].group;
        assert!(self.groups[group].returns <= FAILED_ATTEMPTS_MAX, "tried once too often");
        let mut operations = self.live.values().filter(|known| known.group == group);
        assert!(operations.all(|known| known.stage == Queued), "started from another stage");
        assert_eq!(self.groups[group].action, action);
        let waiting = self.live.iter().filter(|(_, one)| self.groups[one.group].attempt.is_none());
        let waiting = waiting.filter(|(_, one)| one.has_client);
        let first = waiting.min_by_key(|(id, one)| (one.priority, **id)).map(|(_, one)| one.group);
        assert_eq!(first, Some(group), "started before one that is more urgent");
        assert!(run > self.newest, "an attempt's id is its own");
        self.newest = run;
        self.slots.insert(run, group);
        self.groups[group].attempt = Some(run);
    }

    /// The operation ends here and nowhere else; its group.
    fn end(&mut self, operation: OperationId) -> usize {
        let known = self.live.remove(&operation).expect("only what is live ends");
        assert!(self.ended.insert(operation), "ended twice");
        known.group
    }

    /// The priority of a group's most urgent operation.
    fn urgency(&self, group: usize) -> Option<i32> {
        let operations = self.live.values().filter(|known| known.group == group);
        operations.map(|known| known.priority).min()
    }

    /// Groups that wait for a slot, most urgent first.
    fn waiting(&self) -> BTreeSet<(i32, usize)> {
        let groups = self.live.values().map(|known| known.group);
        let waiting = groups.filter(|&group| self.groups[group].attempt.is_none());
        waiting.filter_map(|group| Some((self.urgency(group)?, group))).collect()
    }

    fn check_counts(&self) {
        let executing = self.slots.len();
        let counted = SchedulerCounts {
            slots: self.config.slots,
            queue_max: self.config.queue_max,
            queued: self.waiting().len(),
            executing,
            capacity: self.config.capacity,
            used: ComputeResources::default(),
            forwarded: 0,
            operations: self.live.len(),
            remembered: self.ended.len() - self.forgotten.len(),
            draining: self.draining,
            paused: false,
            joined: (self.live.len() + self.ended.len() - self.groups.len()) as u64,
            forwarding: ForwardingCounts::default(),
        };
        assert_eq!(self.scheduler.counts(), counted);
        assert!(executing <= self.config.slots, "more runs than slots");
        let waits = |one: &Known| one.has_client && self.groups[one.group].attempt.is_none();
        assert!(!self.live.values().any(waits) || executing == self.config.slots, "a slot is idle");
        // A failed run without a client returns to the queue, and leaves its slot empty.
        let places = self.config.queue_max + self.config.slots;
        assert!(counted.queued + executing <= places, "the queue is too long");
        assert!(counted.operations <= self.config.operations_max, "too many operations");
        assert!(counted.remembered <= self.config.ended_max, "too many are remembered");
        for &group in self.slots.values() {
            assert_eq!(self.groups[group].killed, self.urgency(group).is_none());
        }
    }

    fn drain_and_forget(&mut self, politely: bool) {
        if politely {
            self.step(Event::Drain);
            for _ in 0..50 {
                let event = self.next_event();
                self.step(event);
            }
        }
        while let Some((&run, _)) = self.slots.first_key_value() {
            self.step(Event::Finished { attempt: run, measured: None });
        }
        // The runs that are still queued have no clients.
        self.now += self.config.abandon_after;
        self.step(Event::Tick);
        assert!(self.scheduler.is_idle());
        self.now += self.config.remember_ended;
        self.step(Event::Tick);
    }

    fn check_nothing_is_left(&self) {
        let answered = self.ended.len() + self.refused.len();
        assert_eq!(answered as u64, self.submitted, "every Submit is answered and ends");
        assert_eq!(self.forgotten, self.ended, "every operation is forgotten");
        let Scheduler { operations, runs, joinable, queued, slots, ended, .. } = &self.scheduler;
        assert!(operations.is_empty() && runs.is_empty() && joinable.is_empty());
        assert!(queued.is_empty() && slots.len() == 0 && ended.is_empty());
        assert!(self.scheduler.dispatcher.is_empty());
    }
}

#[test]
fn random_events_keep_order_limits_and_one_end_per_operation() {
    for seed in 1..=SEEDS {
        // Captured by the test harness, and shown with the assertion that fails.
        println!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..EVENTS {
            let event = model.next_event();
            model.step(event);
        }
        model.drain_and_forget(seed % 2 == 0);
        model.check_nothing_is_left();
    }
}

#[test]
fn the_same_events_have_the_same_effects() {
    let effects = |seed| {
        let mut model = Model::new(seed);
        let steps = (0..EVENTS).flat_map(|_| {
            let event = model.next_event();
            model.step(event)
        });
        steps.collect::<Vec<_>>()
    };
    assert_eq!(effects(7), effects(7));
}
