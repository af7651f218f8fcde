//! Negative cache: the blobs that a tier lacks, and those that are corrupt there.

use base::digest::Digest;
use std::{collections::HashMap, time::Duration};

/// At this limit expired entries are removed, or all entries if none has expired. A tier has 32
/// such caches.
const ENTRIES_MAX: usize = 4096;
/// How long a corrupt blob counts as missing upstream, so that a node that has the right bytes
/// writes it again.
pub(crate) const CORRUPT_TTL: Duration = Duration::from_secs(600);
/// A tier that claims to have a blob, and does not supply it within this time, counts as having
/// it corrupt: an honest cache does not evict a blob that it has just reported.
const REPORTED_PRESENT_TTL: Duration = Duration::from_secs(10);

/// What is known about one blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlobState {
    /// The tier did not supply it.
    Absent,
    /// The tier did not supply it, and has claimed to have it since.
    ReportedPresent,
    /// The tier gave the wrong bytes, or none although it claims to have the blob.
    Corrupt,
}

/// The entries for one range of hashes. Callers pass the time.
#[derive(Debug)]
pub(crate) struct AbsenceCache {
    states: HashMap<Digest, (BlobState, Duration)>,
    absent_kept: Duration,
}

impl AbsenceCache {
    /// An empty cache, which forgets an absent blob after `absent_kept`.
    pub(crate) fn new(absent_kept: Duration) -> Self {
        Self { states: HashMap::new(), absent_kept }
    }

    /// The tier answered a read with "not found".
    pub(crate) fn record_absent(&mut self, digest: Digest, now: Duration) {
        let state = match self.state(&digest, now) {
            Some(BlobState::ReportedPresent) => BlobState::Corrupt,
            _ => BlobState::Absent,
        };
        self.record(digest, state, now);
    }

    /// The tier sent the wrong bytes.
    pub(crate) fn record_corrupt(&mut self, digest: Digest, now: Duration) {
        self.record(digest, BlobState::Corrupt, now);
    }

    /// The tier claims to have a blob. That matters only where it did not supply the blob before.
    pub(crate) fn record_reported_present(&mut self, digest: Digest, now: Duration) {
        if self.was_absent(&digest) {
            self.record(digest, BlobState::ReportedPresent, now);
        }
    }

    /// The blob was written to the tier, over whatever was there.
    pub(crate) fn remove(&mut self, digest: &Digest) {
        self.states.remove(digest);
    }

    /// Whether the tier did not supply the blob at the last read, however long ago that was.
    pub(crate) fn was_absent(&self, digest: &Digest) -> bool {
        matches!(self.states.get(digest), Some((BlobState::Absent, _)))
    }

    /// Whether a read would fail: the blob was absent a moment ago, or is corrupt.
    pub(crate) fn is_absent(&self, digest: &Digest, now: Duration) -> bool {
        let state = self.state(digest, now);
        matches!(state, Some(BlobState::Absent | BlobState::Corrupt))
    }

    /// Whether the blob counts as missing, even where the tier claims to have it.
    pub(crate) fn is_corrupt(&self, digest: &Digest, now: Duration) -> bool {
        self.state(digest, now) == Some(BlobState::Corrupt)
    }

    fn state(&self, digest: &Digest, now: Duration) -> Option<BlobState> {
        let &(state, since) = self.states.get(digest)?;
        self.is_fresh(state, now.saturating_sub(since)).then_some(state)
    }

    fn is_fresh(&self, state: BlobState, age: Duration) -> bool {
        age < match state {
            BlobState::Absent => self.absent_kept,
            BlobState::ReportedPresent => REPORTED_PRESENT_TTL,
            BlobState::Corrupt => CORRUPT_TTL,
        }
    }

    fn record(&mut self, digest: Digest, state: BlobState, now: Duration) {
        if self.states.len() >= ENTRIES_MAX {
            let mut states = std::mem::take(&mut self.states);
            states.retain(|_, &mut (state, since)| self.is_fresh(state, now.saturating_sub(since)));
            if states.len() < ENTRIES_MAX {
                self.states = states;
            }
        }
        self.states.insert(digest, (state, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABSENT_KEPT: Duration = Duration::from_secs(2);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn cache_and_digest() -> (AbsenceCache, Digest) {
        (AbsenceCache::new(ABSENT_KEPT), Digest::of(b"a blob"))
    }

    #[test]
    fn an_absent_blob_is_remembered_for_a_while() {
        let (mut cache, digest) = cache_and_digest();
        cache.record_absent(digest, at(1));
        for (now, absent) in [(1, true), (2, true), (3, false), (100, false)] {
            assert_eq!(cache.is_absent(&digest, at(now)), absent, "{now}");
            assert!(!cache.is_corrupt(&digest, at(now)), "{now}");
        }
        assert!(!cache.is_absent(&Digest::of(b"another"), at(1)));
    }

    #[test]
    fn a_blob_stays_corrupt_until_it_is_written_or_ten_minutes_have_passed() {
        let (mut cache, digest) = cache_and_digest();
        cache.record_corrupt(digest, at(1));
        assert!(cache.is_corrupt(&digest, at(600)) && cache.is_absent(&digest, at(600)));
        assert!(!cache.is_corrupt(&digest, at(601)) && !cache.is_absent(&digest, at(601)));
        cache.record_corrupt(digest, at(700));
        cache.record_reported_present(digest, at(701));
        assert!(cache.is_corrupt(&digest, at(702)), "a report does not outweigh wrong bytes");
        cache.remove(&digest);
        assert!(!cache.is_absent(&digest, at(702)));
    }

    #[test]
    fn a_blob_that_the_upstream_now_reports_is_no_longer_absent() {
        let (mut cache, digest) = cache_and_digest();
        cache.record_absent(digest, at(1));
        cache.record_reported_present(digest, at(1));
        assert!(!cache.is_absent(&digest, at(1)) && !cache.is_corrupt(&digest, at(1)));
    }

    #[test]
    fn a_blob_that_is_reported_and_not_given_counts_as_corrupt() {
        for (reported_at, read_at, corrupt) in [(5, 6, true), (5, 14, true), (5, 15, false)] {
            let (mut cache, digest) = cache_and_digest();
            cache.record_absent(digest, at(1));
            cache.record_reported_present(digest, at(reported_at));
            cache.record_absent(digest, at(read_at));
            assert_eq!(cache.is_corrupt(&digest, at(read_at)), corrupt, "{reported_at} {read_at}");
        }
        // An honest tier may have evicted a blob that was not requested before.
        let (mut cache, digest) = cache_and_digest();
        cache.record_reported_present(digest, at(5));
        cache.record_absent(digest, at(6));
        assert!(!cache.is_corrupt(&digest, at(6)));
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_fresh_entries() {
        let digest = |number: usize| Digest::of(&number.to_le_bytes());
        let mut cache = AbsenceCache::new(ABSENT_KEPT);
        (0..ENTRIES_MAX).for_each(|number| cache.record_absent(digest(number), at(0)));
        cache.record_corrupt(digest(0), at(1));
        cache.record_absent(digest(ENTRIES_MAX), at(10));
        assert_eq!(cache.states.len(), 2, "expired entries are removed");
        assert!(cache.is_corrupt(&digest(0), at(10)));
        (0..ENTRIES_MAX).for_each(|number| cache.record_corrupt(digest(number), at(10)));
        assert!(cache.states.len() <= ENTRIES_MAX);
    }
}
