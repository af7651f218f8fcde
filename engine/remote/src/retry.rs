//! Whether and when a failed call is repeated, and the budget for that.

use base::{backoff::Backoff, random::SeededRandom, tier::TierError};
use std::time::Duration;

/// How failed calls are retried.
#[derive(Clone, Debug)]
pub struct RetryConfig {
    /// Attempts for one call, the first included.
    pub attempts_max: u32,
    /// The longest pause before the second attempt. It doubles for each further one.
    pub backoff_first: Duration,
    /// The longest pause, unless the tier asks for a longer one.
    pub backoff_max: Duration,
    /// Retries, in percent of calls, so that an outage does not multiply the load.
    pub calls_percent: u32,
    /// Retries that are allowed in addition, all at once.
    pub burst: u32,
}

impl Default for RetryConfig {
    fn default() -> Self {
        Self {
            attempts_max: 3,
            backoff_first: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            calls_percent: 10,
            burst: 20,
        }
    }
}

/// The pause before the next attempt, or `None` to give up. `attempts` is the number of attempts
/// made, `left` the rest of the call's time, and `seed` determines the jitter.
pub(crate) fn retry_delay(
    config: &RetryConfig,
    error: &TierError,
    attempts: u32,
    left: Duration,
    seed: u64,
) -> Option<Duration> {
    if !error.is_retryable() || attempts >= config.attempts_max {
        return None;
    }
    let backoff = Backoff::new(config.backoff_first, config.backoff_max);
    let jitter = backoff.jittered_pause(attempts, &mut SeededRandom::new(seed));
    let retry_after = match error {
        TierError::Busy { retry_after: Some(after), .. } => *after,
        _ => Duration::ZERO,
    };
    // The jitter is added to it, or all clients would return at the same moment.
    let pause = retry_after.saturating_add(jitter);
    (pause < left).then_some(pause)
}

/// A budget for extra attempts: `burst`, and a percentage of all calls. It is a token bucket,
/// filled by each call.
#[derive(Debug)]
pub(crate) struct CallBudget {
    hundredths: u64,
    percent: u64,
    hundredths_max: u64,
}

impl CallBudget {
    pub(crate) fn new(calls_percent: u32, burst: u32) -> Self {
        let full = u64::from(burst) * 100;
        // A bucket must hold one token.
        Self { hundredths: full, percent: calls_percent.into(), hundredths_max: full.max(100) }
    }

    /// Adds the part of one call.
    pub(crate) fn refill(&mut self) {
        self.hundredths = self.hundredths_max.min(self.hundredths.saturating_add(self.percent));
    }

    /// Takes one attempt from the budget, if there is one.
    pub(crate) fn spend(&mut self) -> bool {
        let left = self.hundredths.checked_sub(100);
        self.hundredths = left.unwrap_or(self.hundredths);
        left.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::{blob_error::BlobError, digest::Digest};

    const CONFIG: RetryConfig = RetryConfig {
        attempts_max: 3,
        backoff_first: Duration::from_millis(100),
        backoff_max: Duration::from_millis(150),
        calls_percent: 10,
        burst: 5,
    };
    const LONG: Duration = Duration::from_secs(60);

    fn busy(seconds: u64) -> TierError {
        let retry_after = Some(Duration::from_secs(seconds));
        TierError::Busy { why: "full".into(), retry_after }
    }

    #[test]
    fn only_outages_are_retried() {
        let cases = [
            (TierError::NotFound, false),
            (TierError::Refused("no".into()), false),
            (TierError::Corrupt(Digest::of(b"a")), false),
            (TierError::LocalStore(BlobError::Full), false),
            (TierError::TimedOut, true),
            (TierError::Unreachable("reset".into()), true),
            (busy(0), true),
        ];
        for (error, again) in cases {
            assert_eq!(retry_delay(&CONFIG, &error, 1, LONG, 7).is_some(), again, "{error}");
        }
    }

    #[test]
    fn attempts_are_counted() {
        let made =
            |attempts| retry_delay(&CONFIG, &TierError::TimedOut, attempts, LONG, 0).is_some();
        assert_eq!([1, 2, 3, 4].map(made), [true, true, false, false]);
    }

    #[test]
    fn the_longest_pause_doubles_up_to_its_maximum() {
        let longest = |attempts| {
            let at = |random| retry_delay(&CONFIG, &TierError::TimedOut, attempts, LONG, random);
            (0..1000).filter_map(|step| at(step * 1009)).max().unwrap()
        };
        let config = RetryConfig { attempts_max: 99, ..CONFIG };
        let first = |seed| retry_delay(&config, &TierError::TimedOut, 1, LONG, seed).unwrap();
        assert!((0..1000).map(first).min().unwrap() < config.backoff_first / 100);
        assert!(longest(1) <= config.backoff_first && longest(1) > config.backoff_first / 2);
        assert!(longest(2) <= config.backoff_max && longest(2) > config.backoff_first);
        for attempts in [31, 64, 98] {
            let pause =
                retry_delay(&config, &TierError::TimedOut, attempts, LONG, u64::MAX).unwrap();
            assert!(pause <= config.backoff_max);
        }
    }

    #[test]
    fn a_pause_is_as_long_as_the_upstream_asks_but_never_beyond_the_deadline() {
        let second = Duration::from_secs(1);
        assert!(retry_delay(&CONFIG, &busy(1), 1, LONG, 5).unwrap() >= second);
        assert_eq!(retry_delay(&CONFIG, &busy(1), 1, second, 0), None);
        assert_eq!(retry_delay(&CONFIG, &busy(u64::MAX), 1, LONG, u64::MAX), None);
        assert_eq!(retry_delay(&CONFIG, &TierError::TimedOut, 1, Duration::ZERO, 0), None);
    }

    #[test]
    fn pauses_may_be_configured_as_zero_and_as_endless() {
        let none = RetryConfig { backoff_first: Duration::ZERO, ..CONFIG };
        assert_eq!(retry_delay(&none, &TierError::TimedOut, 1, LONG, 99), Some(Duration::ZERO));
        let far = Duration::MAX;
        let ever = RetryConfig { backoff_first: far, backoff_max: far, ..CONFIG };
        assert_eq!(retry_delay(&ever, &TierError::TimedOut, 2, LONG, u64::MAX - 7), None);
    }

    #[test]
    fn a_budget_is_never_exceeded() {
        for seed in 0..300 {
            let mut random = SeededRandom::new(seed);
            let (percent, burst) = (random.next_u64() % 30, random.next_u64() % 12);
            let mut budget = CallBudget::new(percent as u32, burst as u32);
            let (mut calls, mut spent) = (0, 0);
            for _ in 0..2000 {
                if random.next_u64().is_multiple_of(3) {
                    spent += u64::from(budget.spend());
                } else {
                    budget.refill();
                    calls += 1;
                }
                assert!(spent * 100 <= burst * 100 + calls * percent, "seed {seed}");
            }
            assert!(percent == 0 || spent > 0, "seed {seed}: never spent");
        }
    }
}
