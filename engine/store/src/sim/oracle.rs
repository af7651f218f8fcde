//! Remembers what the store told its clients, and checks that later answers agree with it. It knows
//! the store only by its answers.

use crate::sim::settings::{FaultKind, LEASE, SimulationSettings, TestBlob};
use base::{
    blob_error::BlobError, clock::SimulatedTime, digest::owner_of_hash, settings::store::Durability,
};
use std::time::Duration;

/// A power failure may lose the writes of this time, and of the sync after it.
const SYNC_TIME_MAX: Duration = Duration::from_secs(1);
/// How long a result stays after a use. The store counts whole seconds.
const RESULT_LEASE: Duration = LEASE.saturating_sub(Duration::from_secs(1));

/// What clients know about a blob.
#[derive(Clone, Copy, Debug, Default)]
struct BlobExpectation {
    /// When it was first acknowledged. It has not been absent since.
    acknowledged_at: Option<Duration>,
    durable: bool,
    /// A fault of the disk may have destroyed it.
    may_be_lost: bool,
    /// The beginning and the end of its lease.
    leased: Option<(Duration, Duration)>,
    /// When a client last heard that it is absent.
    absent_at: Option<Duration>,
}

/// What is known about the results of one action. They are numbered, and one client writes them.
#[derive(Clone, Copy, Debug, Default)]
struct ResultExpectation {
    /// The number of results sent, deletions among them.
    sent: u64,
    /// The number of the last deletion.
    deleted: u64,
    acknowledged: u64,
    durable: u64,
    /// Until then the latest one stays.
    leased_until: Duration,
}

#[derive(Debug)]
pub(crate) struct Oracle {
    settings: SimulationSettings,
    pub blobs: Vec<TestBlob>,
    blob_expectations: Vec<BlobExpectation>,
    result_expectations: Vec<ResultExpectation>,
    /// Failed syncs that each shard has reported.
    failed_syncs: Vec<u64>,
    /// Failed syncs of the disk that the oracle has heard of.
    failed_syncs_seen: u64,
    /// When each shard last lost unsynced writes.
    sync_failed_at: Vec<Option<Duration>>,
    time: &'static SimulatedTime,
    /// Shards with acknowledged writes that are not durable.
    has_unsynced: Vec<bool>,
    /// Whether system calls may fail.
    pub(crate) calls_fail: bool,
}

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Read,
    Write,
    Upload,
}

impl Oracle {
    pub(crate) fn new(
        setting: SimulationSettings,
        contents: Vec<TestBlob>,
        actions: usize,
        time: &'static SimulatedTime,
    ) -> Self {
        let shards = usize::from(setting.shards);
        Self {
            blob_expectations: vec![BlobExpectation::default(); contents.len()],
            result_expectations: vec![ResultExpectation::default(); actions],
            blobs: contents,
            failed_syncs: vec![0; shards],
            failed_syncs_seen: 0,
            sync_failed_at: vec![None; shards],
            time,
            has_unsynced: vec![false; shards],
            calls_fail: false,
            settings: setting,
        }
    }

    /// Whether acknowledged blobs may be evicted.
    pub(crate) fn may_evict(&self) -> bool {
        self.settings.is_overfull || self.settings.fault == FaultKind::FullDisk
    }

    /// Whether the disk may return wrong bytes.
    pub(crate) fn may_damage(&self) -> bool {
        matches!(self.settings.fault, FaultKind::BitFlips | FaultKind::FailedSyncs)
            || self.damages_at_any_time()
    }

    /// Whether bits flip while the node works.
    pub(crate) fn damages_at_any_time(&self) -> bool {
        self.settings.fault == FaultKind::Damage
    }

    fn shard(&self, hash: &[u8; 32]) -> usize {
        usize::from(owner_of_hash(hash, self.settings.shards).0)
    }

    /// The store acknowledged a blob, in answer to a request sent at `asked`.
    pub(crate) fn blob_acknowledged(&mut self, blob: usize, requested_at: Duration, now: Duration) {
        let shard = self.shard(self.blobs[blob].digest.hash());
        let (may_evict, damages) = (self.may_evict(), self.damages_at_any_time());
        let expected = &mut self.blob_expectations[blob];
        if expected.acknowledged_at.is_none() || expected.may_be_lost {
            // The blob was written again, or found intact.
            *expected = BlobExpectation {
                leased: expected.leased,
                absent_at: expected.absent_at,
                may_be_lost: damages,
                ..BlobExpectation::default()
            };
            expected.acknowledged_at = Some(now);
        }
        // The earlier copy may have been evicted, and the new one is not durable yet.
        expected.durable &= !may_evict;
        expected.durable |= self.settings.durability == Durability::Sync;
        self.has_unsynced[shard] = true;
        if self.sync_failed_since(shard, requested_at) {
            self.blob_expectations[blob].may_be_lost = true;
            return;
        }
        if self.blob_expectations[blob].absent_at.is_none_or(|heard| heard < requested_at) {
            // The answers of a batch arrive with the last one, and leases begin before.
            self.blob_reported_present(blob, requested_at, now);
        }
        // Otherwise the blob may have been stored, lost and reported as absent before the answer
        // arrived.
    }

    /// The store reported a blob as present, in answer to a request sent at `asked`.
    pub(crate) fn blob_reported_present(
        &mut self,
        blob: usize,
        requested_at: Duration,
        now: Duration,
    ) {
        let shard = self.shard(self.blobs[blob].digest.hash());
        self.has_unsynced[shard] = true;
        let synced = self.settings.durability == Durability::Sync;
        let expected = &mut self.blob_expectations[blob];
        if expected.absent_at.is_some_and(|heard| heard >= requested_at) {
            // The blob was evicted before the answer arrived.
            return;
        }
        if expected.acknowledged_at.is_none() {
            expected.acknowledged_at = Some(now);
        }
        // A client that hears this does not upload the blob.
        expected.durable |= synced && !expected.may_be_lost;
        let since = match expected.leased {
            Some((since, until)) if until > now => since,
            _ => now,
        };
        expected.leased = Some((since, requested_at + LEASE));
    }

    /// The store returned these bytes.
    pub(crate) fn blob_read(&mut self, blob: usize, start: usize, bytes: &[u8], now: Duration) {
        let right = self.blobs[blob].bytes.get(start..start + bytes.len());
        assert!(right == Some(bytes), "wrong bytes of blob {blob} from {start} on");
        if self.blob_expectations[blob].acknowledged_at.is_none() {
            self.blob_expectations[blob].acknowledged_at = Some(now);
            let shard = self.shard(self.blobs[blob].digest.hash());
            self.has_unsynced[shard] = true;
        }
    }

    /// The store reported a blob as absent, in answer to a request sent at `asked`.
    pub(crate) fn blob_reported_absent(
        &mut self,
        blob: usize,
        requested_at: Duration,
        now: Duration,
    ) {
        let (may_evict, may_damage) = (self.may_evict(), self.may_damage());
        let expected = &mut self.blob_expectations[blob];
        expected.absent_at = Some(now);
        let Some(acked) = expected.acknowledged_at else { return };
        if acked >= requested_at {
            // It was stored meanwhile.
            return;
        }
        if !expected.may_be_lost {
            assert!(may_evict, "blob {blob} was acknowledged and is lost: {expected:?}");
            let is_leased = |(since, until)| since < requested_at && now < until;
            assert!(!expected.leased.is_some_and(is_leased), "{blob} is leased: {expected:?}");
        }
        // If one file of a blob was damaged, the other may be, too, until the blob is written
        // again.
        let uncertain =
            expected.may_be_lost && may_damage && self.settings.fault != FaultKind::FailedSyncs;
        *expected = BlobExpectation {
            absent_at: expected.absent_at,
            may_be_lost: uncertain,
            ..BlobExpectation::default()
        };
    }

    /// The number of the next result of an action.
    pub(crate) fn next_result_number(&mut self, action: usize) -> u64 {
        self.result_expectations[action].sent += 1;
        self.result_expectations[action].sent
    }

    /// A client deletes an action's result, which counts as a result that is never found. Returns
    /// the number of the deletion before.
    pub(crate) fn result_deletion_sent(&mut self, action: usize, number: u64) -> u64 {
        std::mem::replace(&mut self.result_expectations[action].deleted, number)
    }

    /// The store had no result to delete.
    pub(crate) fn no_result_deleted(&mut self, action: usize, deleted_before: u64) {
        self.result_expectations[action].deleted = deleted_before;
        self.result_read(action, None, self.time.elapsed());
    }

    pub(crate) fn result_acknowledged(
        &mut self,
        action: usize,
        number: u64,
        requested_at: Duration,
    ) {
        if self.sync_failed_since(self.shard(&action_key(action)), requested_at) {
            return;
        }
        let results = &mut self.result_expectations[action];
        results.acknowledged = number;
        results.leased_until = requested_at + RESULT_LEASE;
        if self.settings.durability == Durability::Sync {
            results.durable = number;
        }
        let shard = self.shard(&action_key(action));
        self.has_unsynced[shard] = true;
    }

    /// The store returned a result of an action, in answer to a request sent at `requested_at`.
    pub(crate) fn result_read(
        &mut self,
        action: usize,
        number: Option<u64>,
        requested_at: Duration,
    ) {
        let (damages, syncs_fail) =
            (self.damages_at_any_time(), self.settings.fault == FaultKind::FailedSyncs);
        let may_evict = self.may_evict();
        let results = &mut self.result_expectations[action];
        let may_evict = may_evict && self.time.elapsed() >= results.leased_until;
        match number {
            Some(number) => {
                assert!(number <= results.sent, "a result that nobody sent: {number}");
                assert!(
                    number >= results.acknowledged || damages,
                    "result {number} of {action}: {results:?}"
                );
                results.leased_until = requested_at + RESULT_LEASE;
            }
            // A result whose sync failed was not acknowledged. It may be found and prove damaged.
            None => assert!(
                results.acknowledged <= results.deleted
                    || may_evict
                    || damages
                    || syncs_fail && results.sent > results.acknowledged,
                "the result of {action} is lost: {results:?}"
            ),
        }
    }

    /// Checks that this error is documented for such a request.
    pub(crate) fn check_error(&self, requested_at: RequestKind, error: &BlobError) {
        let documented = match error {
            // A read may fail on a full disk, too, if system calls fail.
            BlobError::Full => {
                self.calls_fail || requested_at != RequestKind::Read && self.may_evict()
            }
            BlobError::TooLarge { .. } => requested_at != RequestKind::Read && self.may_evict(),
            BlobError::Overloaded => requested_at == RequestKind::Upload,
            BlobError::Disk(_) => self.calls_fail || self.damages_at_any_time(),
            BlobError::Incomplete(_) => requested_at == RequestKind::Upload,
            _ => false,
        };
        assert!(documented, "{requested_at:?} was answered by {error:?}");
    }

    /// Notes what a shard reports about its syncs, after each step.
    pub(crate) fn observe_shard(&mut self, shard: usize, unsynced: u64, failed_syncs: u64) {
        if failed_syncs > self.failed_syncs[shard] {
            self.failed_syncs[shard] = failed_syncs;
            self.lose_unsynced(shard);
        } else if unsynced == 0 && std::mem::take(&mut self.has_unsynced[shard]) {
            self.mark_durable(shard, Duration::MAX);
        }
    }

    /// Notes how many syncs have failed so far, even if the process did not live to see it.
    pub(crate) fn syncs_failed(&mut self, count: u64) {
        if count > std::mem::replace(&mut self.failed_syncs_seen, count) {
            (0..usize::from(self.settings.shards)).for_each(|shard| self.lose_unsynced(shard));
        }
    }

    /// Whether a request of that time may have been served and its effect lost before the answer
    /// arrived, because the answers of a batch arrive together.
    fn sync_failed_since(&self, shard: usize, requested_at: Duration) -> bool {
        self.sync_failed_at[shard].is_some_and(|lost| lost >= requested_at)
    }

    /// Everything that was acknowledged until `then` survives a power failure.
    fn mark_durable(&mut self, shard: usize, then: Duration) {
        for at in 0..self.blob_expectations.len() {
            if self.shard(self.blobs[at].digest.hash()) == shard {
                let expected = &mut self.blob_expectations[at];
                expected.durable |= expected.acknowledged_at.is_some_and(|acked| acked <= then);
            }
        }
        if then == Duration::MAX {
            for at in 0..self.result_expectations.len() {
                if self.shard(&action_key(at)) == shard {
                    self.result_expectations[at].durable =
                        self.result_expectations[at].acknowledged;
                }
            }
        }
    }

    /// A sync failed: unsynced writes may be lost.
    fn lose_unsynced(&mut self, shard: usize) {
        self.sync_failed_at[shard] = Some(self.time.elapsed());
        for at in 0..self.blob_expectations.len() {
            if self.shard(self.blobs[at].digest.hash()) == shard
                && !self.blob_expectations[at].durable
            {
                self.blob_expectations[at].may_be_lost = true;
            }
        }
        for at in 0..self.result_expectations.len() {
            if self.shard(&action_key(at)) == shard {
                self.result_expectations[at].acknowledged = self.result_expectations[at].durable;
            }
        }
    }

    /// The node that started at `since` has ended and will be started again.
    pub(crate) fn node_ended(&mut self, power_failed: bool, since: Duration, now: Duration) {
        self.failed_syncs.iter_mut().for_each(|count| *count = 0);
        if self.settings.fault == FaultKind::None && now - since > SYNC_TIME_MAX * 2 {
            // Without faults a sync takes less than a second.
            for shard in 0..usize::from(self.settings.shards) {
                self.mark_durable(shard, now - SYNC_TIME_MAX * 2);
            }
        }
        for expected in &mut self.blob_expectations {
            // Leases end with the process.
            expected.leased = None;
            expected.may_be_lost |= power_failed && !expected.durable;
        }
        for results in &mut self.result_expectations {
            results.leased_until = Duration::ZERO;
            if power_failed {
                results.acknowledged = results.durable;
            }
        }
    }

    /// A random bit was flipped.
    pub(crate) fn bit_flipped(&mut self) {
        self.blob_expectations.iter_mut().for_each(|expected| expected.may_be_lost = true);
        for results in &mut self.result_expectations {
            (results.acknowledged, results.durable) = (0, 0);
        }
    }
}

/// The key of an action's results.
pub(crate) fn action_key(action: usize) -> [u8; 32] {
    *base::digest::Digest::of(format!("action {action}").as_bytes()).hash()
}
