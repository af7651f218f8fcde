//! [`FetchTable`]: the running fetches of one tier, and what earlier ones have shown about blobs.
//!
//! The tier thread and the transfer threads share it. It is divided by hash like the transfers, so
//! two transfer threads rarely take the same lock. A job records its result before it replies, so
//! that the caller's next request sees that result on any thread.

use crate::{
    tier::{
        absence_cache::AbsenceCache,
        context::TierConfig,
        handle::{FetchOptions, FetchPhase, FetchSubscription},
        read_history::ReadHistory,
    },
    transfer::STREAMED_BLOB_BYTES_MIN,
};
use base::{
    blob_error::BlobError,
    clock::Clock,
    digest::{Digest, owner_of_hash},
    tier::threads::THREADS_MAX,
};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};
use store::blob::Result;
use tokio::sync::watch;

/// The content of a small blob, once its fetch has ended.
pub(crate) type SmallResponse = Option<Result<Bytes>>;

/// How the fetch of one blob ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchResult {
    /// The blob was received and verified.
    Fetched,
    /// The tier does not have it.
    Absent,
    /// The tier sent bytes that do not match the digest.
    Corrupt,
    /// The call failed, or was cancelled.
    Unknown,
}

/// What a request for a blob has to do.
pub(crate) enum Admission<Sender, Receiver> {
    /// Run the fetch, and end it with [`FetchTable::finish`].
    Start(Sender, Receiver),
    /// Wait for a running fetch.
    Join(Receiver),
    /// Nothing: the tier is known to lack the blob.
    KnownAbsent,
    /// Fail with this error.
    Refused(BlobError),
}

/// A fetch that other requests can join.
enum SharedFetch {
    Large(Arc<watch::Sender<FetchPhase>>),
    Small(watch::Receiver<SmallResponse>),
}

/// The state of one range of hashes.
struct Stripe {
    fetches: HashMap<Digest, SharedFetch>,
    absence_cache: AbsenceCache,
}

pub(crate) struct FetchTable {
    stripes: [Mutex<Stripe>; THREADS_MAX],
    pub(crate) history: ReadHistory,
    clock: Clock,
    blob_bytes_max: u64,
}

impl FetchTable {
    pub(crate) fn new(config: &TierConfig, clock: Clock) -> Self {
        let stripes = std::array::from_fn(|_| {
            let absence_cache = AbsenceCache::new(config.absent_kept);
            Mutex::new(Stripe { fetches: HashMap::new(), absence_cache })
        });
        let history = ReadHistory::new(clock);
        Self { stripes, history, clock, blob_bytes_max: config.blob_bytes_max }
    }

    fn stripe(&self, digest: &Digest) -> MutexGuard<'_, Stripe> {
        let index = usize::from(owner_of_hash(digest.hash(), THREADS_MAX as u16).0);
        self.stripes[index].lock()
    }

    fn is_known_absent(&self, stripe: &Stripe, digest: &Digest, options: FetchOptions) -> bool {
        match options.bypass_absence_cache {
            true => stripe.absence_cache.is_corrupt(digest, self.clock.now()),
            false => stripe.absence_cache.is_absent(digest, self.clock.now()),
        }
    }

    /// Admits a request for a blob that is streamed.
    pub(crate) fn admit_large(
        &self,
        digest: Digest,
        options: FetchOptions,
    ) -> Admission<Arc<watch::Sender<FetchPhase>>, FetchSubscription> {
        let mut stripe = self.stripe(&digest);
        if let Some(SharedFetch::Large(phase)) = stripe.fetches.get(&digest) {
            return Admission::Join(phase.subscribe());
        }
        if digest.size() > self.blob_bytes_max {
            let size_max = self.blob_bytes_max;
            return Admission::Refused(BlobError::TooLarge { size: digest.size(), size_max });
        }
        if self.is_known_absent(&stripe, &digest, options) {
            return Admission::KnownAbsent;
        }
        let (phase, subscription) = watch::channel(FetchPhase::Requested);
        let phase = Arc::new(phase);
        stripe.fetches.insert(digest, SharedFetch::Large(phase.clone()));
        Admission::Start(phase, subscription)
    }

    /// Admits a request for a blob that is read in a batch.
    pub(crate) fn admit_small(
        &self,
        digest: Digest,
        options: FetchOptions,
    ) -> Admission<watch::Sender<SmallResponse>, watch::Receiver<SmallResponse>> {
        let mut stripe = self.stripe(&digest);
        if let Some(SharedFetch::Small(response)) = stripe.fetches.get(&digest) {
            return Admission::Join(response.clone());
        }
        if self.is_known_absent(&stripe, &digest, options) {
            return Admission::KnownAbsent;
        }
        if digest.size() > STREAMED_BLOB_BYTES_MIN {
            return Admission::Refused(BlobError::NotFound(digest));
        }
        let (sender, response) = watch::channel(None);
        stripe.fetches.entry(digest).or_insert_with(|| SharedFetch::Small(response.clone()));
        Admission::Start(sender, response)
    }

    /// Subscribes to the running fetch of a large blob.
    pub(crate) fn subscribe(&self, digest: &Digest) -> Option<FetchSubscription> {
        match self.stripe(digest).fetches.get(digest)? {
            SharedFetch::Large(phase) => Some(phase.subscribe()),
            SharedFetch::Small(_) => None,
        }
    }

    /// Ends a large fetch unless a request has joined it meanwhile. Returns whether it has ended.
    pub(crate) fn abandon(&self, digest: &Digest, phase: &watch::Sender<FetchPhase>) -> bool {
        let mut stripe = self.stripe(digest);
        let is_unwanted = phase.is_closed();
        if is_unwanted {
            stripe.fetches.remove(digest);
        }
        is_unwanted
    }

    pub(crate) fn finish(&self, digest: Digest, result: FetchResult) {
        if matches!(result, FetchResult::Absent | FetchResult::Corrupt) {
            self.history.note_failure(&digest);
        }
        let mut stripe = self.stripe(&digest);
        stripe.fetches.remove(&digest);
        match result {
            FetchResult::Absent => stripe.absence_cache.record_absent(digest, self.clock.now()),
            FetchResult::Corrupt => stripe.absence_cache.record_corrupt(digest, self.clock.now()),
            FetchResult::Fetched | FetchResult::Unknown => {}
        }
    }

    /// Selects among blobs by their absence entries. Takes no lock until a read has failed.
    fn select<C: FromIterator<Digest>>(
        &self,
        digests: &[Digest],
        is_selected: impl Fn(&Stripe, &Digest) -> bool,
    ) -> C {
        let digests = if self.history.failures() == 0 { &[] } else { digests };
        digests.iter().filter(|digest| is_selected(&self.stripe(digest), digest)).copied().collect()
    }

    /// The blobs that count as missing, even if the tier reports them.
    pub(crate) fn find_corrupt(&self, digests: &[Digest]) -> Vec<Digest> {
        let now = self.clock.now();
        self.select(digests, |stripe, digest| stripe.absence_cache.is_corrupt(digest, now))
    }

    /// The blobs that the tier did not supply at their last read. A blob with a running fetch is
    /// left out: the end of that fetch proves nothing about a query that is sent after it.
    pub(crate) fn find_absent(&self, digests: &[Digest]) -> HashSet<Digest> {
        self.select(digests, |stripe, digest| {
            stripe.absence_cache.was_absent(digest) && !stripe.fetches.contains_key(digest)
        })
    }

    /// The tier has reported a blob from [`Self::find_absent`] as present.
    pub(crate) fn mark_reported(&self, digest: Digest) {
        self.stripe(&digest).absence_cache.record_reported_present(digest, self.clock.now());
    }

    /// Clears the corrupt mark, which must happen only after the write has succeeded.
    pub(crate) fn mark_written(&self, digest: &Digest) {
        if self.history.failures() > 0 {
            self.stripe(digest).absence_cache.remove(digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use store::shard::StoreUser;

    fn table_and_options() -> (FetchTable, FetchOptions) {
        let absent_kept = Duration::from_secs(3600);
        let config = TierConfig { jobs_max: 1, absent_kept, blob_bytes_max: 1 << 30 };
        let options = FetchOptions { user: StoreUser::default(), bypass_absence_cache: false };
        (FetchTable::new(&config, Clock::start()), options)
    }

    #[test]
    fn a_fetch_continues_if_a_request_joins_just_after_the_last_one_has_left() {
        let (table, options) = table_and_options();
        let digest = Digest::of(b"a blob");
        let Admission::Start(phase, first) = table.admit_large(digest, options) else { panic!() };
        drop(first);
        let Admission::Join(second) = table.admit_large(digest, options) else { panic!() };
        assert!(!table.abandon(&digest, &phase));
        drop(second);
        assert!(table.abandon(&digest, &phase));
        assert!(matches!(table.admit_large(digest, options), Admission::Start(..)));
    }

    #[test]
    fn the_result_of_a_fetch_decides_whether_the_next_one_starts() {
        for (result, bypass_absence_cache, starts) in [
            (FetchResult::Fetched, false, true),
            (FetchResult::Unknown, false, true),
            (FetchResult::Absent, false, false),
            (FetchResult::Absent, true, true),
            (FetchResult::Corrupt, true, false),
        ] {
            let (table, options) = table_and_options();
            let digest = Digest::of(b"a blob");
            assert!(matches!(table.admit_small(digest, options), Admission::Start(..)));
            assert!(matches!(table.admit_small(digest, options), Admission::Join(_)));
            table.finish(digest, result);
            let next = table.admit_small(digest, FetchOptions { bypass_absence_cache, ..options });
            assert_eq!(matches!(next, Admission::Start(..)), starts, "{result:?}");
            assert_eq!(table.find_corrupt(&[digest]).len() == 1, result == FetchResult::Corrupt);
            table.mark_written(&digest);
            assert_eq!(table.find_corrupt(&[digest]), []);
        }
    }
}
