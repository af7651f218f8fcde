//! Limits log lines that clients or other nodes can cause at any rate.

use crate::clock::millis;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// The interval of a warning that repeats.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Admits a number of lines per interval, and a few more if threads race at its start.
#[derive(Debug)]
pub struct LogLimiter {
    lines_max: u64,
    interval_ms: u64,
    interval_end_ms: AtomicU64,
    lines: AtomicU64,
    omitted: AtomicU64,
}

impl Default for LogLimiter {
    fn default() -> Self {
        Self::new(1, REPEAT_INTERVAL)
    }
}

impl LogLimiter {
    /// For lines that differ from each other, such as those about failed actions.
    #[must_use]
    pub fn for_bursts() -> Self {
        Self::new(20, Duration::from_secs(10))
    }

    /// An interval begins with its first line.
    #[must_use]
    pub fn new(lines_max: u64, interval: Duration) -> Self {
        let [interval_end_ms, lines, omitted] = [0; 3].map(AtomicU64::new);
        Self { lines_max, interval_ms: millis(interval), interval_end_ms, lines, omitted }
    }

    /// `None` if the line is to be omitted; otherwise the number omitted since the last admitted
    /// one. `now` is monotonic, and counts from any fixed time.
    pub fn admit(&self, now: Duration) -> Option<u64> {
        let start_next = |end| (millis(now) >= end).then(|| millis(now) + self.interval_ms);
        if self.interval_end_ms.try_update(Relaxed, Relaxed, start_next).is_ok() {
            self.lines.store(0, Relaxed);
        }
        if self.lines.fetch_add(1, Relaxed) < self.lines_max {
            return Some(self.omitted.swap(0, Relaxed));
        }
        self.omitted.fetch_add(1, Relaxed);
        None
    }

    /// As [`Self::admit`], for callers that report omitted lines by [`Self::take_omitted`]. The
    /// next interval begins only after that report.
    pub fn admit_unless_omitting(&self, now: Duration) -> bool {
        let count = |omitted| (omitted > 0).then_some(omitted + 1);
        self.omitted.try_update(Relaxed, Relaxed, count).is_err() && self.admit(now).is_some()
    }

    /// The number of omitted lines, if there are any and their interval has ended.
    pub fn take_omitted(&self, now: Duration) -> Option<u64> {
        let has_ended = millis(now) >= self.interval_end_ms.load(Relaxed);
        has_ended.then(|| self.omitted.swap(0, Relaxed)).filter(|omitted| *omitted > 0)
    }
}

/// The default [`LogLimiter`] for each subject, such as a node.
#[derive(Debug)]
pub struct LogLimiters<K> {
    by_subject: BTreeMap<K, LogLimiter>,
    subjects_max: usize,
}

impl<K: Ord + Clone> LogLimiters<K> {
    /// While `subjects_max` subjects are within their interval, no other one is admitted.
    #[must_use]
    pub const fn new(subjects_max: usize) -> Self {
        Self { by_subject: BTreeMap::new(), subjects_max }
    }

    /// Whether to log a line about `subject`.
    pub fn admit(&mut self, subject: &K, now: Duration) -> bool {
        self.by_subject.retain(|_, limiter| *limiter.interval_end_ms.get_mut() > millis(now));
        self.by_subject.len() < self.subjects_max
            && self.by_subject.entry(subject.clone()).or_default().admit(now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_above_the_limit_are_counted_and_reported() {
        let limit = LogLimiter::for_bursts();
        let at = Duration::from_secs;
        (0..27).for_each(|number| assert_eq!(limit.admit_unless_omitting(at(100)), number < 20));
        assert_eq!(limit.take_omitted(at(105)), None);
        assert!(!limit.admit_unless_omitting(at(111)));
        assert_eq!(limit.take_omitted(at(111)), Some(8));
        assert_eq!(limit.take_omitted(at(200)), None);
        assert!(limit.admit_unless_omitting(at(112)));
    }

    #[test]
    fn lines_above_the_limit_are_counted_in_the_next_interval() {
        let limiter = LogLimiter::new(2, Duration::from_secs(10));
        let admitted = [5, 5, 6, 14, 15, 15, 24].map(|at| limiter.admit(Duration::from_secs(at)));
        assert_eq!(admitted, [Some(0), Some(0), None, None, Some(2), Some(0), None]);
    }

    #[test]
    fn each_subject_is_logged_once_a_minute_and_their_number_is_limited() {
        let mut limiters = LogLimiters::new(3);
        let lines = [('a', 0), ('a', 1), ('b', 1), ('c', 2), ('d', 3), ('a', 60), ('d', 61)];
        let admitted = lines.map(|(subject, at)| limiters.admit(&subject, Duration::from_secs(at)));
        assert_eq!(admitted, [true, false, true, true, false, true, true]);
        assert_eq!(limiters.by_subject.len(), 3);
    }
}
