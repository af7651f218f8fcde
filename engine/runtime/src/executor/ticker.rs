//! The clock tick of an executor. It is periodic while there is work, so that timers need no system
//! call. An idle executor pauses it until the next timer is due.

use crate::{
    executor::reactor::{Interest, Reactor, Registration},
    timers::TIMER_TICK,
};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};
use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

/// A timerfd takes a delay of zero for "never".
const DELAY_MIN: Duration = Duration::from_nanos(1);

/// All times are those of the executor's clock.
pub(super) struct Ticker {
    /// A timerfd. A timeout for each sleep would start and cancel a kernel timer every time.
    timer: Registration,
    is_paused: Cell<bool>,
    /// When the next tick is due at the latest.
    next_due: Cell<Duration>,
    /// The number of ticks, and when the last one was due.
    ticks: Cell<u64>,
    last_due: Cell<Duration>,
    waiters: RefCell<Vec<Waker>>,
}

impl Ticker {
    pub(super) fn start(reactor: &Rc<Reactor>, now: Duration) -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let timer = reactor.register(timer, Interest::Read)?;
        let (is_paused, next_due, ticks, last_due, waiters) = Default::default();
        let ticker = Self { timer, is_paused, next_due, ticks, last_due, waiters };
        ticker.schedule(now + TIMER_TICK, now);
        Ok(ticker)
    }

    /// Moves the next tick to `due`. The ticks after it are periodic.
    fn schedule(&self, due: Duration, now: Duration) {
        let timespec = |time: Duration| time.try_into().expect("a pause is limited");
        let delay = due.saturating_sub(now).max(DELAY_MIN);
        let times = Itimerspec { it_value: timespec(delay), it_interval: timespec(TIMER_TICK) };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &times)
            .expect("the descriptor and the times are valid");
        self.next_due.set(due);
    }

    /// Skips the ticks of the next `length`.
    pub(super) fn pause(&self, length: Duration, now: Duration) {
        self.is_paused.set(true);
        self.schedule(now + length, now);
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.is_paused.get()
    }

    /// Ends a pause because of work that began at `busy_since`.
    pub(super) fn resume(&self, busy_since: Duration, now: Duration) {
        self.is_paused.set(false);
        self.schedule(self.next_due.get().min(busy_since + TIMER_TICK), now);
    }

    /// Wakes the waiting tasks if there was a tick.
    pub(super) fn collect(&self, now: Duration) {
        if self.timer.take_count() {
            self.is_paused.set(false);
            self.ticks.set(self.ticks.get() + 1);
            self.last_due.set(self.next_due.replace(now + TIMER_TICK));
            self.waiters.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Waits for the next tick, and returns when it was due.
    pub(super) async fn next_tick(&self) -> Duration {
        let ticks = self.ticks.get();
        poll_fn(|cx| {
            if self.ticks.get() != ticks {
                return Poll::Ready(self.last_due.get());
            }
            let mut waiters = self.waiters.borrow_mut();
            if !waiters.iter().any(|waiter| waiter.will_wake(cx.waker())) {
                waiters.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await
    }
}
