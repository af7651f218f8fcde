//! What recent reads from a tier have shown: which small blobs were read, and which were missing.
//! All threads use it without a lock.

use crate::{recent_set::RecentSet, tier::absence_cache::CORRUPT_TTL};
use base::{clock::Clock, digest::Digest};
use std::sync::atomic::{
    AtomicU32, AtomicU64,
    Ordering::{Acquire, Release},
};

/// How long a read is remembered.
const READ_SECONDS: u32 = 2 * 3600;
/// How long a failed one is.
const FAILURE_SECONDS: u32 = CORRUPT_TTL.as_secs() as u32;

pub(crate) struct ReadHistory {
    clock: Clock,
    reads: RecentSet,
    failed_reads: RecentSet,
    failures: AtomicU64,
    /// From this second on, `failed_reads` is empty.
    failed_until: AtomicU32,
}

impl ReadHistory {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            reads: RecentSet::new(clock, READ_SECONDS),
            failed_reads: RecentSet::new(clock, FAILURE_SECONDS),
            failures: AtomicU64::new(0),
            failed_until: AtomicU32::new(0),
        }
    }

    pub(crate) fn was_read(&self, digest: &Digest) -> bool {
        self.reads.contains(digest.hash())
    }

    pub(crate) fn note_read(&self, digest: &Digest) {
        self.reads.insert(digest.hash());
    }

    /// Notes that a blob was missing or corrupt.
    pub(crate) fn note_failure(&self, digest: &Digest) {
        self.failed_reads.insert(digest.hash());
        self.failed_until.fetch_max(self.clock.seconds() + FAILURE_SECONDS, Release);
        self.failures.fetch_add(1, Release);
    }

    /// The reads that have failed since the start.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Acquire)
    }

    /// Whether a read of one of these blobs has failed within [`CORRUPT_TTL`].
    pub(crate) fn has_failed(&self, digests: &[Digest]) -> bool {
        self.failures() > 0
            && self.clock.seconds() < self.failed_until.load(Acquire)
            && digests.iter().any(|blob| self.failed_reads.contains(blob.hash()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::SimulatedTime;
    use std::time::Duration;

    #[test]
    fn reads_are_known_for_a_while() {
        let time: &'static SimulatedTime = Box::leak(Box::default());
        let history = ReadHistory::new(Clock::simulated(time));
        let blobs: Vec<Digest> =
            (0..1000_u32).map(|number| Digest::of(&number.to_le_bytes())).collect();
        let (read, other) = blobs.split_at(500);
        assert!(!history.was_read(&read[0]));
        read.iter().for_each(|digest| history.note_read(digest));
        assert!(read.iter().all(|digest| history.was_read(digest)));
        assert!(!other.iter().any(|digest| history.was_read(digest)));
        history.note_failure(&other[7]);
        assert_eq!([read, other].map(|digests| history.has_failed(digests)), [false, true]);
        time.set(Duration::from_secs(3600));
        assert!(history.was_read(&read[0]));
        assert_eq!((history.has_failed(other), history.failures()), (false, 1));
        time.set(Duration::from_secs(3 * 3600));
        assert!(!history.was_read(&read[0]));
    }
}
