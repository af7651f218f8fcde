//! The node's clock. Decisions use only monotonic time: wall time jumps and is for display.

use std::time::{Duration, Instant, SystemTime};
#[cfg(any(test, feature = "simulation"))]
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::UNIX_EPOCH,
};

/// The whole milliseconds of a duration, at most `u64::MAX`.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The time from 1970 to `time`; zero if that is earlier.
#[must_use]
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Milliseconds from 1970 to this time; 0 if it is earlier.
#[must_use]
pub fn unix_millis(time: SystemTime) -> u64 {
    millis(since_epoch(time))
}

/// [`unix_millis`] as protobuf messages have it.
#[must_use]
pub fn unix_ms(time: SystemTime) -> i64 {
    i64::try_from(unix_millis(time)).unwrap_or(i64::MAX)
}

/// Seconds from 1970 to this time; 0 if it is earlier.
pub fn unix_seconds(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_secs()).unwrap_or(i64::MAX)
}

/// The value of [`Clock::seconds`] at the start, so that earlier uses have a time, too.
const SECONDS_AT_START: u32 = 1 << 30;

/// Monotonic time since the start, and wall time.
#[derive(Clone, Copy, Debug)]
pub struct Clock(TimeSource);

#[derive(Clone, Copy, Debug)]
enum TimeSource {
    /// The kernel's clock, since this moment.
    Machine(Instant),
    /// The clock of a simulation, since it showed this.
    #[cfg(any(test, feature = "simulation"))]
    Simulated(&'static SimulatedTime, Duration),
}

impl Clock {
    /// A clock that starts at zero.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the one legal place")]
    pub fn start() -> Self {
        Self(TimeSource::Machine(Instant::now()))
    }

    /// The same in a simulation.
    #[cfg(any(test, feature = "simulation"))]
    pub fn simulated(time: &'static SimulatedTime) -> Self {
        Self(TimeSource::Simulated(time, time.elapsed()))
    }

    /// Monotonic time since the start.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the one legal place")]
    pub fn now(&self) -> Duration {
        match self.0 {
            TimeSource::Machine(start) => Instant::now().duration_since(start),
            #[cfg(any(test, feature = "simulation"))]
            TimeSource::Simulated(time, start) => time.elapsed() - start,
        }
    }

    /// Monotonic time in whole seconds; never 0, which can mean "never".
    #[must_use]
    pub fn seconds(&self) -> u32 {
        let since = u32::try_from(self.now().as_secs()).unwrap_or(u32::MAX);
        SECONDS_AT_START.saturating_add(since)
    }

    /// The value of [`Self::seconds`] this long before the start; at least 1.
    #[must_use]
    pub fn seconds_before_start(age: Duration) -> u32 {
        let age = u32::try_from(age.as_secs()).unwrap_or(u32::MAX);
        SECONDS_AT_START.saturating_sub(age).max(1)
    }

    /// Wall time.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the one legal place")]
    pub fn wall_time(&self) -> SystemTime {
        match self.0 {
            TimeSource::Machine(_) => SystemTime::now(),
            #[cfg(any(test, feature = "simulation"))]
            TimeSource::Simulated(time, _) => time.wall_time(),
        }
    }
}

/// Wall time at the start of a simulation, in seconds since 1970.
#[cfg(any(test, feature = "simulation"))]
const WALL_SECONDS_AT_START: u64 = 1_700_000_000;

/// The simulated time.
#[cfg(any(test, feature = "simulation"))]
#[derive(Debug, Default)]
pub struct SimulatedTime(AtomicU64);

#[cfg(any(test, feature = "simulation"))]
impl SimulatedTime {
    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }

    pub fn set(&self, passed: Duration) {
        let nanos = u64::try_from(passed.as_nanos()).expect("a simulation takes less than a year");
        self.0.store(nanos, Ordering::Relaxed);
    }

    pub fn wall_time(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(WALL_SECONDS_AT_START) + self.elapsed()
    }

    /// The wall time in seconds since 1970.
    pub fn seconds(&self) -> i64 {
        let since = WALL_SECONDS_AT_START + self.elapsed().as_secs();
        i64::try_from(since).expect("seconds fit")
    }
}
