//! The loop of an executor, and its clock tick.

use crate::env::{
    clock::Clock,
    executor::{
        IoBackend,
        blocking::BlockingPool,
        busy_poll::BusyPoll,
        reactor::{Interest, Reactor, Registration},
        run_queue::SchedulingClass,
        tasks::Tasks,
    },
    timers::TIMER_TICK,
};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

/// How long a task may run before it should yield.
pub(super) const TIME_SLICE: Duration = Duration::from_micros(100);
/// While tasks are ready, I/O events are collected after this much work.
const EVENT_INTERVAL: Duration = Duration::from_micros(25);

/// The state of one executor.
pub(super) struct EventLoop {
    pub(super) tasks: Rc<Tasks>,
    pub(super) reactor: Rc<Reactor>,
    pub(super) blocking: BlockingPool,
    pub(super) busy_poll: Cell<BusyPoll>,
    clock: Clock,
    /// An eventfd, by which other threads end the executor's sleep.
    wakeups: Registration,
    /// A timerfd. A timeout for each sleep would start and cancel a kernel timer every time.
    ticker: Registration,
    ticks: Cell<u64>,
    tick_waiters: RefCell<Vec<Waker>>,
    polls: Cell<u64>,
    poll_started: Cell<Duration>,
    busy_time: Cell<Duration>,
    busy_poll_time: Cell<Duration>,
}

impl EventLoop {
    pub(super) fn new(backend: IoBackend) -> io::Result<Self> {
        let (tasks, reactor) = (Tasks::new()?, Reactor::new(backend)?);
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let ticker = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let tick = Timespec::try_from(TIMER_TICK).map_err(io::Error::other)?;
        let every_tick = Itimerspec { it_interval: tick, it_value: tick };
        timerfd_settime(&ticker, TimerfdTimerFlags::empty(), &every_tick)?;
        Ok(Self {
            wakeups: reactor.register(tasks.wakeup_descriptor()?, Interest::Read)?,
            ticker: reactor.register(ticker, Interest::Read)?,
            blocking: BlockingPool::start(backend)?,
            tasks,
            reactor,
            busy_poll: Cell::default(),
            clock: Clock::start(),
            ticks: Cell::new(0),
            tick_waiters: RefCell::default(),
            polls: Cell::new(0),
            poll_started: Cell::default(),
            busy_time: Cell::default(),
            busy_poll_time: Cell::default(),
        })
    }

    /// Runs tasks until `main` ends, and then drops the others.
    pub(super) fn run<T: 'static>(&self, main: impl Future<Output = T> + 'static) -> T {
        let output = Rc::new(Cell::new(None));
        let main_output = output.clone();
        let main = async move { main_output.set(Some(main.await)) };
        self.tasks.spawn(SchedulingClass::Requests, Box::pin(main));
        let mut now = self.clock.now();
        let (mut collected, mut idle_since) = (now, None);
        loop {
            let task = self.tasks.next_ready();
            let is_idle = task.is_none();
            if let Some(task) = task {
                if let Some(since) = idle_since.take() {
                    self.busy_poll.update(|policy| policy.after_idle_period(now - since));
                }
                self.polls.set(self.polls.get() + 1);
                self.poll_started.set(now);
                let polled = self.tasks.poll(task);
                let took = self.clock.now().saturating_sub(now);
                now += took;
                self.busy_time.set(self.busy_time.get() + took);
                self.tasks.charge(polled, took);
                self.tasks.notify_other_executors();
            }
            if let Some(output) = output.take() {
                self.tasks.drop_all();
                return output;
            }
            if is_idle || now - collected >= EVENT_INTERVAL && self.tasks.has_ready() {
                let is_polling = is_idle
                    && self.busy_poll.get().should_poll(now - *idle_since.get_or_insert(now));
                self.collect_events(is_idle && !is_polling);
                collected = self.clock.now().max(now);
                if is_polling {
                    self.busy_poll_time.update(|time| time + (collected - now));
                }
                now = collected;
            }
        }
    }

    fn collect_events(&self, may_sleep: bool) {
        // Also asks the reactor to watch both descriptors.
        let has_fired = |counter: &Registration| {
            let mut has_fired = false;
            while counter.poll_ready(Interest::Read, Waker::noop()).is_ready() {
                has_fired |= rustix::io::read(counter, &mut [0; 8]).is_ok();
                counter.clear_ready(Interest::Read);
            }
            has_fired
        };
        has_fired(&self.wakeups);
        if has_fired(&self.ticker) {
            self.ticks.set(self.ticks.get() + 1);
            self.tick_waiters.take().into_iter().for_each(Waker::wake);
        }
        self.tasks.notify_other_executors();
        let may_sleep = may_sleep && self.tasks.begin_sleep();
        self.reactor.collect(may_sleep).expect("the executor's own ring or epoll instance works");
        if may_sleep {
            self.tasks.end_sleep();
        }
    }

    pub(super) async fn next_tick(&self) {
        let tick = self.ticks.get();
        poll_fn(|cx| {
            if self.ticks.get() != tick {
                return Poll::Ready(());
            }
            let mut waiters = self.tick_waiters.borrow_mut();
            if !waiters.iter().any(|waiter| waiter.will_wake(cx.waker())) {
                waiters.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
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
