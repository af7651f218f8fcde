//! Timers of one core, exact to 20 ms. All sleeping tasks are in one table, which is checked at
//! each tick of the executor. Starting and dropping a timer needs no system call. An idle executor
//! has no ticks until the next timer is due.

use crate::executor::{self, SchedulingClass};
use base::clock::Clock;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

/// Time between two checks of the table: how late a sleep may end.
pub const TIMER_TICK: Duration = Duration::from_millis(20);

/// A tick that is this late counts as a stall: one task kept the core for too long.
pub const STALL_MIN: Duration = Duration::from_millis(50);

/// How often one task kept a core for too long, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallCounts {
    /// Ticks that were late by [`STALL_MIN`] or more.
    pub count: u64,
    /// The delay of all those ticks together.
    pub total_delay: Duration,
}

/// The timers of one core. Cheap to clone.
#[derive(Clone)]
pub struct Timers(Rc<TimerTable>);

struct TimerTable {
    clock: Clock,
    sleepers: RefCell<BTreeMap<TimerKey, Waker>>,
    next_id: Cell<u64>,
    stalls: Cell<StallCounts>,
}

/// The deadline, and a number that makes the key unique.
type TimerKey = (Duration, u64);

impl StallCounts {
    /// Counts a tick that was this late.
    fn add_delay(self, late: Duration) -> Self {
        match late < STALL_MIN {
            true => self,
            false => Self { count: self.count + 1, total_delay: self.total_delay + late },
        }
    }
}

impl Timers {
    pub(crate) fn new(clock: Clock) -> Self {
        let (waiting, next, stalls) = Default::default();
        Self(Rc::new(TimerTable { clock, sleepers: waiting, next_id: next, stalls }))
    }

    /// Ends after `duration`, at most one tick late.
    #[must_use]
    pub fn sleep(&self, duration: Duration) -> Sleep {
        let number = self.0.next_id.get();
        self.0.next_id.set(number + 1);
        let until = self.0.clock.now().saturating_add(duration);
        Sleep { timers: self.clone(), key: (until, number) }
    }

    /// Ends at the clock's next multiple of `interval`, so that periodic jobs share one wakeup.
    #[must_use]
    pub fn next_period(&self, interval: Duration) -> Sleep {
        let elapsed = self.0.clock.now().as_nanos() % interval.as_nanos();
        self.sleep(interval - Duration::from_nanos(elapsed as u64))
    }

    /// Wakes the tasks whose time has come; never returns. An executor runs only one table.
    pub async fn run(&self) {
        let timers = self.clone();
        // In a task of its own, so that every new timer comes with a poll that ends the pause.
        executor::in_class(SchedulingClass::Requests, async move {
            loop {
                let late = executor::next_tick().await;
                timers.0.stalls.update(|stalls| stalls.add_delay(late));
                timers.wake_due();
                let next = timers.next_deadline().unwrap_or(Duration::MAX);
                executor::pause_ticks(next.saturating_sub(timers.0.clock.now()));
            }
        })
        .await
    }

    /// The stalls of this core.
    #[must_use]
    pub fn stalls(&self) -> StallCounts {
        self.0.stalls.get()
    }

    /// The deadline of the next sleep.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        self.0.sleepers.borrow().keys().next().map(|key| key.0)
    }

    /// Wakes the tasks whose time has come.
    pub fn wake_due(&self) {
        // Removed from the table first, because a woken task may sleep again.
        let later = self.0.sleepers.borrow_mut().split_off(&(self.0.clock.now(), u64::MAX));
        let due = self.0.sleepers.replace(later);
        due.into_values().for_each(Waker::wake);
    }
}

/// See [`Timers::sleep`].
pub struct Sleep {
    timers: Timers,
    key: TimerKey,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.timers.0.clock.now() >= self.key.0 {
            return Poll::Ready(());
        }
        self.timers.0.sleepers.borrow_mut().insert(self.key, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.timers.0.sleepers.borrow_mut().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::{Either, select};
    use std::pin::pin;

    const SOON: Duration = Duration::from_millis(30);
    const NEVER: Duration = Duration::from_secs(3600);

    fn on_a_core(test: impl AsyncFnOnce(Timers) + Copy + Send + 'static) {
        on_backends(&executor::IoBackend::ALL, test);
    }

    fn on_backends(
        backends: &[executor::IoBackend],
        test: impl AsyncFnOnce(Timers) + Copy + Send + 'static,
    ) {
        for &backend in backends {
            let thread = executor::spawn_executor("core", backend, None, async move || {
                let timers = Timers::new(Clock::start());
                let beating = timers.clone();
                select(pin!(beating.run()), pin!(test(timers))).await;
            });
            thread.unwrap().join().unwrap();
        }
    }

    #[test]
    fn a_sleep_ends_and_an_earlier_one_before_it() {
        on_a_core(async |timers| {
            let (early, late) = (pin!(timers.sleep(SOON)), pin!(timers.sleep(NEVER)));
            assert!(matches!(select(late, early).await, Either::Right(_)));
            assert!(timers.0.sleepers.borrow().len() <= 1);
        });
    }

    #[test]
    fn our_own_idle_loop_is_not_woken_between_timers() {
        on_backends(&[executor::IoBackend::IoUring, executor::IoBackend::Epoll], async |timers| {
            let first_poll = executor::current_poll().unwrap();
            timers.sleep(25 * TIMER_TICK).await;
            // The table's start, a tick or two on each side of the pause, and this task.
            assert!(executor::current_poll().unwrap() - first_poll <= 6);
        });
    }

    #[test]
    fn work_ends_the_pause_so_that_its_timer_expires_and_its_stall_is_counted() {
        on_a_core(async |timers| {
            timers.sleep(SOON).await;
            executor::pause_ticks(NEVER);
            futures_lite::future::yield_now().await;
            let before = timers.stalls();
            std::thread::sleep(STALL_MIN + TIMER_TICK);
            timers.sleep(SOON).await;
            assert!(timers.stalls().total_delay >= before.total_delay + STALL_MIN);
        });
    }

    #[test]
    fn only_a_late_tick_is_a_stall() {
        let stalls = StallCounts::default().add_delay(STALL_MIN - Duration::from_nanos(1));
        assert_eq!(stalls, StallCounts::default());
        let stalls = stalls.add_delay(STALL_MIN).add_delay(2 * STALL_MIN);
        assert_eq!(stalls, StallCounts { count: 2, total_delay: 3 * STALL_MIN });
    }

    #[test]
    fn a_sleep_that_is_dropped_or_polled_often_leaves_nothing() {
        on_a_core(async |timers| {
            let mut sleep = pin!(timers.sleep(NEVER));
            for _ in 0..1000 {
                let polled = futures_lite::future::poll_once(sleep.as_mut()).await;
                assert_eq!(polled, None);
            }
            assert_eq!(timers.0.sleepers.borrow().len(), 1);
            for _ in 0..1000 {
                let mut other = pin!(timers.sleep(NEVER));
                assert_eq!(futures_lite::future::poll_once(other.as_mut()).await, None);
            }
            assert_eq!(timers.0.sleepers.borrow().len(), 1);
        });
    }
}
