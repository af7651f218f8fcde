//! The loop of an executor.

use crate::{
    executor::{
        IoBackend,
        blocking::BlockingPools,
        busy_poll::BusyPoll,
        poll_times::PollTimes,
        reactor::{Interest, Reactor, Registration},
        run_queue::SchedulingClass,
        tasks::Tasks,
        ticker::Ticker,
    },
    timers::TIMER_TICK,
};
use std::{cell::Cell, io, rc::Rc, thread, time::Duration};

/// While tasks are ready, I/O events are collected after this much work.
const EVENT_INTERVAL: Duration = Duration::from_micros(25);
/// The longest pause of the ticks.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The state of one executor.
pub(super) struct EventLoop {
    pub(super) tasks: Rc<Tasks>,
    pub(super) reactor: Rc<Reactor>,
    pub(super) blocking: BlockingPools,
    pub(super) busy_poll: Cell<BusyPoll>,
    /// What the current poll has received and sent.
    pub(super) socket_bytes: Cell<usize>,
    pub(super) polls: PollTimes,
    /// An eventfd, by which other threads end the executor's sleep.
    wakeups: Registration,
    ticker: Ticker,
    busy_poll_time: Cell<Duration>,
}

impl EventLoop {
    pub(super) fn new(backend: IoBackend) -> io::Result<Self> {
        let (tasks, reactor) = (Tasks::new()?, Reactor::new(backend)?);
        let polls = PollTimes::new();
        Ok(Self {
            wakeups: reactor.register(tasks.wakeup_descriptor()?, Interest::Read)?,
            ticker: Ticker::start(&reactor, polls.clock.now())?,
            blocking: BlockingPools::start(backend)?,
            tasks,
            reactor,
            busy_poll: Cell::default(),
            socket_bytes: Cell::new(0),
            polls,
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
        let mut now = self.polls.clock.now();
        let (mut collected, mut idle_since) = (now, None);
        loop {
            let task = self.tasks.next_ready();
            let is_idle = task.is_none();
            let is_background = task.as_ref().is_some_and(|task| task.class.is_background());
            if let Some(task) = task {
                if let Some(since) = idle_since.take() {
                    self.busy_poll.update(|policy| policy.after_idle_period(now - since));
                }
                self.polls.begin(now);
                let was_paused = self.ticker.is_paused();
                let polled = self.tasks.poll(task);
                let took = self.polls.end();
                now += took;
                self.tasks.charge(polled, took, self.socket_bytes.take());
                self.tasks.notify_other_executors();
                if was_paused {
                    self.ticker.resume(now - took, now);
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
                collected = self.polls.clock.now().max(now);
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
        self.polls.clock.now().saturating_sub(due)
    }

    pub(super) fn pause_ticks(&self, length: Duration) {
        if length > TIMER_TICK && !self.tasks.has_ready() {
            self.ticker.pause(length.min(PAUSE_MAX), self.polls.clock.now());
        }
    }

    pub(super) fn busy_poll_time(&self) -> Duration {
        self.busy_poll_time.get()
    }
}
