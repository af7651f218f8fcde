//! Remembers workers that fail before their first successful action, so that a tool which cannot
//! work as one is not started again for each action.

use base::digest::Digest;
use std::{collections::HashMap, time::Duration};

/// Consecutive failed starts after which a key is suspended. A single one may be the fault of an
/// action.
const FAILURES_MAX: u32 = 2;
/// How long actions with a suspended key run without a worker. Then one more start is tried.
pub(crate) const SUSPENSION: Duration = Duration::from_secs(600);
const KEYS_MAX: usize = 1000;

/// By worker key. Times are those of the node's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct FailedStarts(HashMap<Digest, Failures>);

#[derive(Debug)]
struct Failures {
    count: u32,
    last: Duration,
}

impl FailedStarts {
    /// Records a failed start. Returns whether the key is suspended now.
    pub(crate) fn record(&mut self, key: Digest, now: Duration) -> bool {
        if self.0.len() >= KEYS_MAX
            && !self.0.contains_key(&key)
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, failures)| failures.last)
        {
            self.0.remove(&oldest);
        }
        let count = self.0.get(&key).map_or(0, |failures| failures.count).saturating_add(1);
        self.0.insert(key, Failures { count, last: now });
        self.is_suspended(&key, now)
    }

    /// Call it when a worker has run its first action successfully.
    pub(crate) fn clear(&mut self, key: &Digest) {
        self.0.remove(key);
    }

    pub(crate) fn is_suspended(&self, key: &Digest, now: Duration) -> bool {
        let failures = self.0.get(key);
        failures.is_some_and(|one| one.count >= FAILURES_MAX && now < one.last + SUSPENSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_suspended_for_a_while_after_consecutive_failures() {
        let (mut starts, key, now) = (FailedStarts::default(), Digest::of(b"a"), Duration::ZERO);
        assert!(!starts.record(key, now));
        starts.clear(&key);
        assert!(!starts.record(key, now) && starts.record(key, now));
        assert!(!starts.is_suspended(&Digest::of(b"b"), now));
        assert!(!starts.is_suspended(&key, SUSPENSION));
        assert!(starts.record(key, SUSPENSION));
        for number in 0..2 * KEYS_MAX {
            starts.record(Digest::of(&number.to_le_bytes()), 2 * SUSPENSION);
        }
        assert_eq!(starts.0.len(), KEYS_MAX);
    }
}
