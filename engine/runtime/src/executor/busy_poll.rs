//! Decides how long an executor without ready tasks looks for events before it sleeps.
//!
//! Polling saves the wakeup of a sleeping CPU, but only if the next task arrives in time. So an
//! executor polls while most of its recent idle periods were that short, and otherwise sleeps
//! immediately.

use std::time::Duration;

/// Each short idle period raises the score by one, and each long one lowers it.
const SCORE_MAX: u8 = 8;
/// The executor polls at a higher score. Four long periods in a row always end the polling.
const SCORE_THRESHOLD: u8 = SCORE_MAX / 2;

/// The polling policy of one executor. The default never polls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BusyPoll {
    time_max: Duration,
    score: u8,
}

impl BusyPoll {
    pub(super) const fn new(time_max: Duration) -> Self {
        Self { time_max, score: 0 }
    }

    pub(super) const fn is_enabled(self) -> bool {
        !self.time_max.is_zero()
    }

    /// Whether an executor that has been idle for this long keeps polling.
    pub(super) fn should_poll(self, idle_time: Duration) -> bool {
        self.score > SCORE_THRESHOLD && idle_time < self.time_max
    }

    /// The policy after an idle period of this length, whether the executor polled or slept.
    pub(super) fn after_idle_period(self, length: Duration) -> Self {
        let score = match length < self.time_max {
            true => SCORE_MAX.min(self.score + 1),
            false => self.score.saturating_sub(1),
        };
        Self { score, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_polls_only_while_most_idle_periods_are_short() {
        // The limit and a repeating pattern of idle periods, in microseconds, and in how many of
        // 100 periods it polls.
        let cases: [(u64, &[u64], usize); 6] = [
            (0, &[0, 1], 0),
            (200, &[100], 95),
            (200, &[200], 0),
            (200, &[100, 100, 100, 900], 92),
            // An idle node: a timer starts a task, which waits for a thread.
            (200, &[20_000, 50], 0),
            (200, &[20_000, 20_000, 20_000, 50, 50, 50], 0),
        ];
        for (time_max, periods, expected) in cases {
            let (mut policy, mut polled) = (BusyPoll::new(Duration::from_micros(time_max)), 0);
            for &period in periods.iter().cycle().take(100) {
                polled += usize::from(policy.should_poll(Duration::ZERO));
                assert!(!policy.should_poll(Duration::from_micros(time_max)));
                policy = policy.after_idle_period(Duration::from_micros(period));
            }
            assert_eq!(polled, expected, "{time_max} {periods:?}");
        }
    }

    #[test]
    fn four_long_idle_periods_end_the_polling() {
        let (short, long) = (Duration::ZERO, Duration::from_secs(1));
        let repeat = |policy: BusyPoll, length, count| {
            (0..count).fold(policy, |policy, _| policy.after_idle_period(length))
        };
        let busy = repeat(BusyPoll::new(Duration::from_millis(1)), short, 1000);
        assert!(repeat(busy, long, 3).should_poll(Duration::ZERO));
        assert!(!repeat(busy, long, 4).should_poll(Duration::ZERO));
    }
}
