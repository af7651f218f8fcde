//! The loop of an executor.

use crate::env::{
    clock::Clock,
    executor::{
        IoBackend,
        blocking::BlockingPool,
        busy_poll::BusyPoll,
        reactor::{Interest, Reactor, Registration},
        run_queue::SchedulingClass,
        tasks::Tasks,
        ticker::Ticker,
    },
    timers::TIMER_TICK,
};
use std::{cell::Cell, io, rc::Rc, thread, time::Duration};

/// How long a task may run before it should yield.
pub(super) const TIME_SLICE: Duration = Duration::from_micros(100);
/// While tasks are ready, I/O events are collected after this much work.
const EVENT_INTERVAL: Duration = Duration::from_micros(25);
/// The longest pause of the ticks.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The state of one executor.
pub(super) struct EventLoop {
    pub(super) tasks: Rc<Tasks>,
    pub(super) reactor: Rc<Reactor>,
    pub(super) blocking: BlockingPool,
    pub(super) busy_poll: Cell<BusyPoll>,
    /// What the current poll has received and sent.
    pub(super) socket_bytes: Cell<usize>,
    clock: Clock,
    /// An eventfd, by which other threads end the executor's sleep.
    wakeups: Registration,
    ticker: Ticker,
    polls: Cell<u64>,
    poll_started: Cell<Duration>,
    busy_time: Cell<Duration>,
    busy_poll_time: Cell<Duration>,
}

impl EventLoop {
    pub(super) fn new(backend: IoBackend) -> io::Result<Self> {
        let (tasks, reactor) = (Tasks::new()?, Reactor::new(backend)?);
        let clock = Clock::start();
        Ok(Self {
            wakeups: reactor.register(tasks.wakeup_descriptor()?, Interest::Read)?,
            ticker: Ticker::start(&reactor, clock.now())?,
            blocking: BlockingPool::start(backend)?,
            tasks,
            reactor,
            busy_poll: Cell::default(),
            socket_bytes: Cell::new(0),
            clock,
            polls: Cell::new(0),
            poll_started: Cell::default(),
            busy_time: Cell::default(),
            busy_poll_time: Cell::default(),
        })
    }

    /// Runs tasks until `main` ends, and then drops the others.
    pub(super) fn run<T: 'static>(&self, main: impl Future<Output = T> + 'static) -> T {
        let _cache = allocator::ThreadCache::start();
        let output = Rc::new(Cell::new(None));
        let main_output = output.clone();
        let main = async move { main_output.set(Some(main.await)) };
        self.tasks.spawn(SchedulingClass::Requests, Box::pin(main));
        let mut now = self.clock.now();
        let (mut collected, mut idle_since) = (now, None);
        loop {
            let task = self.tasks.next_ready();
            let is_idle = task.is_none();
            let is_background = task.as_ref().is_some_and(|task| task.class.is_background());
            if let Some(task) = task {
                if let Some(since) = idle_since.take() {
                    self.busy_poll.update(|policy| policy.after_idle_period(now - since));
                }
                self.polls.set(self.polls.get() + 1);
                self.poll_started.set(now);
                let was_paused = self.ticker.is_paused();
                let polled = self.tasks.poll(task);
                let took = self.clock.now().saturating_sub(now);
                now += took;
                self.busy_time.set(self.busy_time.get() + took);
                self.tasks.charge(polled, took, self.socket_bytes.take());
                self.tasks.notify_other_executors();
                if was_paused {
                    self.ticker.resume(self.poll_started.get(), now);
                }
            }
            if let Some(output) = output.take() {
                self.tasks.drop_all();
                return output;
            }
            if is_idle || now - collected >= EVENT_INTERVAL && self.tasks.has_ready() {
                let is_polling = is_idle
                    && self.busy_poll.get().should_poll(now - *idle_since.get_or_insert(now));
                self.collect_events(is_idle && !is_polling, now);
                if is_background && self.reactor.has_writes() {
                    // The kernel's worker that does the write may wait for this CPU, which it
                    // would otherwise get only at the scheduler's next tick.
                    thread::yield_now();
                }
                collected = self.clock.now().max(now);
                if is_polling {
                    self.busy_poll_time.update(|time| time + (collected - now));
                }
                now = collected;
            }
        }
    }

    fn collect_events(&self, may_sleep: bool, now: Duration) {
        self.wakeups.take_count();
        self.ticker.collect(now);
        self.tasks.notify_other_executors();
        let may_sleep = may_sleep && self.tasks.begin_sleep();
        self.reactor.collect(may_sleep).expect("the executor's own ring or epoll instance works");
        if may_sleep {
            self.tasks.end_sleep();
        }
    }

    pub(super) async fn next_tick(&self) -> Duration {
        let due = self.ticker.next_tick().await;
        self.clock.now().saturating_sub(due)
    }

    pub(super) fn pause_ticks(&self, length: Duration) {
        if length > TIMER_TICK && !self.tasks.has_ready() {
            self.ticker.pause(length.min(PAUSE_MAX), self.clock.now());
        }
    }

    pub(super) fn is_slice_over(&self) -> bool {
        self.clock.now().saturating_sub(self.poll_started.get()) >= TIME_SLICE
    }

    pub(super) fn polls(&self) -> u64 {
        self.polls.get()
    }

    pub(super) fn busy_time(&self) -> Duration {
        self.busy_time.get()
    }

    pub(super) fn busy_poll_time(&self) -> Duration {
        self.busy_poll_time.get()
    }
}
