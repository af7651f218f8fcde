//! Counts and times the polls of an executor's tasks.

use base::clock::Clock;
use rustix::time::{ClockId, clock_gettime};
use std::{cell::Cell, time::Duration};

/// How long a task may run before it should yield.
pub(super) const TIME_SLICE: Duration = Duration::from_micros(100);
/// Reading the thread's CPU time is a system call, so it happens only this often. The longest poll
/// may include as much of the work before it.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_micros(250);
/// A core sets itself up in its first polls, before it has requests to delay.
const STARTUP_TIME: Duration = Duration::from_secs(1);

/// The polls of the calling thread.
pub(super) struct PollTimes {
    pub(super) clock: Clock,
    count: Cell<u64>,
    started: Cell<Duration>,
    busy_time: Cell<Duration>,
    longest: Cell<Duration>,
    /// When the CPU time was read last, and its value.
    cpu_sample: Cell<(Duration, Duration)>,
}

impl PollTimes {
    pub(super) fn new() -> Self {
        let (count, started, busy_time, longest) = Default::default();
        let cpu_sample = Cell::new((Duration::ZERO, thread_cpu_time()));
        Self { clock: Clock::start(), count, started, busy_time, longest, cpu_sample }
    }

    pub(super) fn begin(&self, now: Duration) {
        self.count.update(|count| count + 1);
        self.started.set(now);
    }

    /// Returns how long the poll took.
    pub(super) fn end(&self) -> Duration {
        let now = self.clock.now();
        let took = now.saturating_sub(self.started.get());
        self.busy_time.update(|time| time + took);
        let (sampled_at, cpu_before) = self.cpu_sample.get();
        if now.saturating_sub(sampled_at) >= CPU_SAMPLE_INTERVAL {
            let cpu = thread_cpu_time();
            self.cpu_sample.set((now, cpu));
            if self.started.get() >= STARTUP_TIME {
                let used = took.min(cpu.saturating_sub(cpu_before));
                self.longest.update(|longest| longest.max(used));
            }
        }
        took
    }

    pub(super) fn is_slice_over(&self) -> bool {
        self.clock.now().saturating_sub(self.started.get()) >= TIME_SLICE
    }

    pub(super) fn count(&self) -> u64 {
        self.count.get()
    }

    pub(super) fn busy_time(&self) -> Duration {
        self.busy_time.get()
    }

    /// In CPU time, so that waiting for the CPU does not count.
    pub(super) fn longest(&self) -> Duration {
        self.longest.get()
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::SimulatedTime;

    #[test]
    fn the_longest_poll_is_cpu_time_after_the_startup() {
        let time: &SimulatedTime = Box::leak(Box::default());
        let times = PollTimes { clock: Clock::simulated(time), ..PollTimes::new() };
        let (work, wait) = (Duration::from_millis(3), Duration::from_secs(3600));
        for is_counted in [false, true] {
            times.begin(times.clock.now());
            let end = thread_cpu_time() + work;
            while thread_cpu_time() < end {}
            time.set(times.clock.now() + wait);
            assert_eq!(times.end(), wait);
            assert_eq!((work..wait).contains(&times.longest()), is_counted);
        }
        assert_eq!((times.count(), times.busy_time()), (2, 2 * wait));
    }
}
