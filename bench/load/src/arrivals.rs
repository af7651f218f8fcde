//! A fixed arrival rate: request number `n` is due `n` intervals after the start, whether or not
//! the earlier ones have been answered. Latency counts from when a request was due, so that a
//! pause of the server is charged to every request that should have been sent in it.

use std::{
    io::ErrorKind,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::net::unix::pipe::Receiver;

/// When requests are due.
#[derive(Debug, Clone, Copy)]
pub struct ArrivalRate {
    /// Requests a second, on all connections together.
    pub per_second: f64,
}

impl ArrivalRate {
    /// When request `number` is due, after the start.
    pub(crate) fn due(self, number: u64) -> Duration {
        Duration::from_secs_f64(number as f64 / self.per_second)
    }
}

/// Waits to the microsecond; the timers of tokio have milliseconds. The kernel's timer is read like
/// the end of a pipe.
pub(crate) struct PreciseTimer(Receiver);

impl PreciseTimer {
    pub(crate) fn new() -> Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags).context("a timer")?;
        Ok(Self(Receiver::from_owned_fd_unchecked(timer).context("a timer")?))
    }

    /// Returns at `due`, or at once if it has passed.
    pub(crate) async fn wait_until(&self, due: Instant) -> Result<()> {
        let rest = due.saturating_duration_since(Instant::now());
        if rest.is_zero() {
            return Ok(());
        }
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        let rest = Timespec::try_from(rest).context("the wait is too long")?;
        let once = Itimerspec { it_interval: zero, it_value: rest };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once).context("setting a timer")?;
        // Ends when the timer has expired; readiness may be left from an earlier time.
        loop {
            self.0.readable().await.context("waiting for a timer")?;
            match self.0.try_read(&mut [0; 8]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return read.map(drop).context("reading a timer"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_due_at_equal_intervals() {
        let table = [
            (1.0, 0, Duration::ZERO),
            (1.0, 3, Duration::from_secs(3)),
            (1_000.0, 1, Duration::from_millis(1)),
            (0.5, 2, Duration::from_secs(4)),
            (250_000.0, 1_000_000, Duration::from_secs(4)),
        ];
        for (per_second, number, expect) in table {
            assert_eq!(ArrivalRate { per_second }.due(number), expect, "{number} at {per_second}");
        }
    }

    #[test]
    fn a_timer_never_ends_early_and_can_be_used_again() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let timer = PreciseTimer::new().unwrap();
            for micros in [0, 1, 300, 2_000, 0, 50] {
                let due = Instant::now() + Duration::from_micros(micros);
                timer.wait_until(due).await.unwrap();
                assert!(Instant::now() >= due, "{micros}");
            }
        });
    }
}
