//! Decides which blobs and action results to evict: their ages ([`ShardAges`]) determine the cutoff
//! age ([`EvictionPlan`]).

use crate::shard::{
    index::{action_result_index::RESULT_ENTRY_MEMORY_BYTES, blob_entry::BlobEntry},
    settings::LeaseSeconds,
    space::quotas::QuotaOwner,
};
use std::cmp::Ordering;

/// Steps into which each doubling of an age is divided.
const STEPS_PER_DOUBLING: u32 = 16;
/// Number of steps: ages below 32 seconds are exact, larger ones within a sixteenth.
const AGE_STEPS: usize = 464;

/// What a shard stores without a lease, by age.
pub(crate) struct ShardAges {
    now: u32,
    leases: LeaseSeconds,
    bytes: AgeHistogram,
    files: AgeHistogram,
    /// Of the index.
    memory: AgeHistogram,
}

struct AgeHistogram(Box<[u64; AGE_STEPS]>);

/// Bytes of records by age.
pub(crate) struct RecordAges(AgeHistogram);

impl RecordAges {
    pub(crate) fn new() -> Self {
        Self(AgeHistogram::new())
    }

    pub(crate) fn add(&mut self, age: u32, bytes: u64) {
        self.0.add(age, bytes);
    }

    /// The step from which on all records together have `wanted` bytes.
    pub(crate) fn oldest(&self, wanted: u64) -> usize {
        self.0.oldest(wanted)
    }

    /// Selects the youngest records that fit into `room`.
    pub(crate) fn youngest(&self, room: u64) -> impl Fn(u32) -> bool + use<> {
        let end = self.0.youngest(room);
        move |age| step_of(age) < end
    }
}

/// What is evicted: never what has a lease. Ages are steps of [`step_of`]; `AGE_STEPS` evicts
/// nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EvictionPlan {
    now: u32,
    leases: LeaseSeconds,
    /// Blobs and results from this age on.
    age_step: usize,
    /// Files of blobs from this age on.
    file_age_step: usize,
    /// Blobs and results that nobody used for this many seconds.
    unused_seconds: u32,
    /// Blobs that only this instance uses, from this age on.
    owner_age_step: (QuotaOwner, usize),
    /// Whether everything stays, as if it had a lease.
    copies_all: bool,
}

impl AgeHistogram {
    fn new() -> Self {
        Self(Box::new([0; AGE_STEPS]))
    }

    fn add(&mut self, value: u32, weight: u64) {
        self.0[step_of(value)] += weight;
    }

    /// The lowest step from which on all have `wanted` together; `AGE_STEPS` if nothing is wanted.
    fn oldest(&self, wanted: u64) -> usize {
        let mut found = 0;
        for (at, &weight) in self.0.iter().enumerate().rev() {
            if found >= wanted {
                return at + 1;
            }
            found += weight;
        }
        if found == 0 { AGE_STEPS } else { 0 }
    }

    /// The step below which all fit into `room`.
    fn youngest(&self, room: u64) -> usize {
        let mut found = 0;
        for (at, &weight) in self.0.iter().enumerate() {
            found += weight;
            if found > room {
                return at;
            }
        }
        AGE_STEPS
    }
}

impl ShardAges {
    pub(crate) fn new(now: u32, leases: LeaseSeconds) -> Self {
        Self {
            now,
            leases,
            bytes: AgeHistogram::new(),
            files: AgeHistogram::new(),
            memory: AgeHistogram::new(),
        }
    }

    pub(crate) fn add_blob(&mut self, entry: &BlobEntry) {
        if entry.lease_left(self.now) > 0 {
            return;
        }
        let (files, file_bytes) = entry.files_and_bytes();
        let age = entry.eviction_age(self.now, self.leases.goal);
        self.bytes.add(age, file_bytes + entry.record_bytes());
        self.files.add(age, files);
        self.memory.add(age, entry.memory_bytes());
    }

    pub(crate) fn add_result(&mut self, used: u32, bytes: u64) {
        let age = self.now.saturating_sub(used);
        if age >= self.leases.lease {
            self.bytes.add(age, bytes);
            self.memory.add(age, RESULT_ENTRY_MEMORY_BYTES);
        }
    }

    /// The plan that evicts `bytes` and `files`, as far as they have no lease.
    pub(crate) fn plan_eviction(&self, bytes: u64, files: u64) -> EvictionPlan {
        EvictionPlan {
            age_step: self.bytes.oldest(bytes),
            file_age_step: self.files.oldest(files),
            ..EvictionPlan::evict_nothing(self.now, self.leases)
        }
    }

    /// Extends a plan so that it also frees this much memory of the index.
    pub(crate) fn freeing_memory(&self, plan: EvictionPlan, bytes: u64) -> EvictionPlan {
        EvictionPlan { age_step: plan.age_step.min(self.memory.oldest(bytes)), ..plan }
    }

    /// Whether any file is old enough for `plan` to evict it.
    pub(crate) fn has_evictable_files(&self, plan: &EvictionPlan) -> bool {
        self.files.0[plan.cutoff_step()..].iter().any(|files| *files > 0)
    }

    /// The bytes that are old enough for `plan` to evict them.
    pub(crate) fn evictable_bytes(&self, plan: &EvictionPlan) -> u64 {
        self.bytes.0[plan.cutoff_step()..].iter().sum()
    }
}

impl EvictionPlan {
    const fn evict_nothing(now: u32, leases: LeaseSeconds) -> Self {
        let (unused, of_one) = (u32::MAX, (QuotaOwner::SHARED, AGE_STEPS));
        Self {
            now,
            leases,
            age_step: AGE_STEPS,
            file_age_step: AGE_STEPS,
            unused_seconds: unused,
            owner_age_step: of_one,
            copies_all: false,
        }
    }

    /// The plan that evicts nothing, and copies all of a segment.
    pub(crate) const fn for_copying_all(now: u32, leases: LeaseSeconds) -> Self {
        Self { copies_all: true, ..Self::evict_nothing(now, leases) }
    }

    /// Whether everything stays.
    pub(crate) const fn copies_all(&self) -> bool {
        self.copies_all
    }

    /// Whether the plan enforces an age or a quota, and so must not evict anything else to save
    /// work.
    pub(crate) const fn is_selective(&self) -> bool {
        self.unused_seconds != u32::MAX || self.owner_age_step.0.0 != QuotaOwner::SHARED.0
    }

    /// The plan that evicts what nobody used for `unused` seconds.
    pub(crate) const fn for_unused(now: u32, leases: LeaseSeconds, unused: u32) -> Self {
        Self { unused_seconds: unused, ..Self::evict_nothing(now, leases) }
    }

    /// The plan that evicts what only one instance uses, from the age step `from` on.
    pub(crate) const fn for_quota_owner(
        now: u32,
        leases: LeaseSeconds,
        (owner, from): (QuotaOwner, usize),
    ) -> Self {
        Self { owner_age_step: (owner, from), ..Self::evict_nothing(now, leases) }
    }

    /// How long blobs stay after their last use, if the plan evicts any for lack of space.
    pub(crate) fn retention_seconds(&self) -> Option<u32> {
        (self.age_step < AGE_STEPS).then(|| first_value(self.age_step).max(self.leases.lease))
    }

    fn cutoff_step(&self) -> usize {
        self.age_step.min(self.file_age_step)
    }

    /// Compares the age of a blob with the lowest age that is evicted for lack of space.
    pub(crate) fn compare_with_cutoff(&self, entry: &BlobEntry) -> Ordering {
        step_of(entry.eviction_age(self.now, self.leases.goal)).cmp(&self.cutoff_step())
    }

    /// Whether a blob is evicted.
    pub(crate) fn evicts(&self, entry: &BlobEntry) -> bool {
        let age_step = step_of(entry.eviction_age(self.now, self.leases.goal));
        !self.keeps_lease(entry)
            && (age_step >= self.age_step
                || self.is_unused(entry.last_use)
                || entry.quota_owner() == self.owner_age_step.0
                    && age_step >= self.owner_age_step.1)
    }

    /// Whether the files of a blob are evicted.
    pub(crate) fn evicts_files(&self, entry: &BlobEntry) -> bool {
        let age_step = step_of(entry.eviction_age(self.now, self.leases.goal));
        self.evicts(entry) || !self.keeps_lease(entry) && age_step >= self.file_age_step
    }

    /// Whether an action result is evicted that was last used at `used`.
    pub(crate) fn evicts_result(&self, used: u32) -> bool {
        let age_step = step_of(self.now.saturating_sub(used));
        !self.keeps_result(used) && (age_step >= self.age_step || self.is_unused(used))
    }

    fn is_unused(&self, used: u32) -> bool {
        self.now.saturating_sub(used) >= self.unused_seconds
    }

    /// Whether a blob stays for sure, because it has a lease.
    pub(crate) fn keeps_lease(&self, entry: &BlobEntry) -> bool {
        self.copies_all || entry.lease_left(self.now) > 0
    }

    /// Whether an action result stays for sure that was last used at `used`.
    pub(crate) fn keeps_result(&self, used: u32) -> bool {
        self.copies_all || self.now.saturating_sub(used) < self.leases.lease
    }
}

/// The step of a value: exact at first, then [`STEPS_PER_DOUBLING`] steps for each doubling.
fn step_of(value: u32) -> usize {
    if value < 2 * STEPS_PER_DOUBLING {
        return value as usize;
    }
    let doublings = value.ilog2() - STEPS_PER_DOUBLING.ilog2();
    (doublings * STEPS_PER_DOUBLING + (value >> doublings)) as usize
}

/// The lowest value in a step.
fn first_value(step: usize) -> u32 {
    let step = u32::try_from(step).unwrap_or(u32::MAX);
    match (step / STEPS_PER_DOUBLING).checked_sub(1) {
        None | Some(0) => step,
        Some(doublings) => (step - doublings * STEPS_PER_DOUBLING) << doublings,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blob::BlobLocation;
    use base::digest::Digest;

    const NO_LEASES: LeaseSeconds = LeaseSeconds { lease: 0, goal: 0 };

    #[test]
    fn age_steps_grow_with_the_age() {
        let mut last = step_of(0);
        for value in (0..100_000).chain((17..32).map(|bit| 1 << bit)) {
            let now = step_of(value);
            assert!(now >= last, "{value}");
            assert!(first_value(now) <= value && step_of(first_value(now)) == now, "{value}");
            last = now;
        }
        assert_eq!(step_of(u32::MAX), AGE_STEPS - 1);
        assert_eq!((step_of(31), step_of(32), step_of(33), step_of(34)), (31, 32, 32, 33));
    }

    fn used(size: u64, age: u32, lease_left: u32) -> BlobEntry {
        let digest = Digest::from_parts(base::digest::DigestFunction::Sha256, [7; 32], size);
        let mut entry = BlobEntry::in_location(&digest, BlobLocation::PlainFile, true)
            .with_last_use(1_000_000 - age);
        entry.extend_lease(if lease_left > 0 { 1_000_000 + lease_left } else { 0 });
        entry
    }

    #[test]
    fn the_oldest_blobs_are_evicted_first_and_leased_ones_never() {
        let entries = [used(4096, 10, 0), used(4096, 20, 0), used(4096, 30, 5), used(4096, 0, 9)];
        let mut ages = ShardAges::new(1_000_000, NO_LEASES);
        entries.iter().for_each(|entry| ages.add_blob(entry));
        let table = [
            (0, [false, false, false, false], None),
            (1, [false, true, false, false], Some(20)),
            (4096, [false, true, false, false], Some(20)),
            (4097, [true, true, false, false], Some(10)),
            (8192, [true, true, false, false], Some(10)),
            (1 << 20, [true, true, false, false], Some(0)),
        ];
        for (bytes, expect, retention) in table {
            let cutoff = ages.plan_eviction(bytes, 0);
            let taken: Vec<bool> = entries.iter().map(|entry| cutoff.evicts(entry)).collect();
            assert_eq!((taken, cutoff.retention_seconds()), (expect.into(), retention), "{bytes}");
        }
        let files = ages.plan_eviction(0, 1);
        assert!(files.evicts_files(&entries[1]) && !files.evicts(&entries[1]));
        assert!(!files.evicts_files(&entries[0]) && !files.evicts_files(&entries[2]));
    }

    #[test]
    fn unused_blobs_are_evicted_unless_they_have_a_lease() {
        let cutoff = EvictionPlan::for_unused(1_000_000, NO_LEASES, 30);
        let mut again = used(1, 31, 0);
        again.last_use -= 100;
        again.note_use(1_000_000 - 31, 0);
        for (entry, goes) in [
            (used(4096, 29, 0), false),
            (used(4096, 30, 0), true),
            (used(4096, 31, 0), true),
            (used(4096, 500_000, 1), false),
            (again, true),
        ] {
            assert_eq!((cutoff.evicts(&entry), cutoff.evicts_files(&entry)), (goes, goes));
        }
        assert!(cutoff.evicts_result(1_000_000 - 30) && !cutoff.evicts_result(1_000_000 - 29));
    }

    #[test]
    fn results_that_were_used_within_a_lease_stay() {
        let leases = LeaseSeconds { lease: 60, goal: 600 };
        let mut ages = ShardAges::new(1_000_000, leases);
        [59, 60, 100].into_iter().for_each(|age| ages.add_result(1_000_000 - age, 10));
        let cutoff = ages.plan_eviction(1 << 20, 0);
        let evicts = [59, 60, 100].map(|age| cutoff.evicts_result(1_000_000 - age));
        assert_eq!(evicts, [false, true, true]);
        assert_eq!(cutoff.retention_seconds(), Some(60), "leases stay");
    }

    #[test]
    fn the_youngest_records_that_fit_are_selected() {
        let mut ages = RecordAges::new();
        for (age, bytes) in [(1, 10), (5, 10), (5, 10), (9, 10)] {
            ages.add(age, bytes);
        }
        for (room, expect) in [
            (0, [false; 3]),
            (9, [false; 3]),
            (10, [true, false, false]),
            (29, [true, false, false]),
            (30, [true, true, false]),
            (40, [true; 3]),
        ] {
            let fits = ages.youngest(room);
            assert_eq!([1, 5, 9].map(&fits), expect, "{room}");
        }
    }

    #[test]
    fn a_reused_blob_stays_four_times_as_long() {
        let mut again = used(1, 0, 0);
        again.last_use = 100;
        again.note_use(1_000_000 - 400, 0);
        assert_eq!(again.eviction_age(1_000_000, 0), 100);
        // Within the goal the order is that of the last use.
        assert_eq!(
            [399, 400, 200].map(|goal| again.eviction_age(1_000_000, goal)),
            [399, 400, 250]
        );
        let mut at_once = used(1, 0, 0);
        at_once.last_use = 1_000_000 - 410;
        at_once.note_use(1_000_000 - 400, 0);
        assert_eq!(at_once.eviction_age(1_000_000, 0), 400);
        assert!(again.is_in(BlobLocation::PlainFile));
    }
}
