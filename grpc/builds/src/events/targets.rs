//! The targets of one invocation, as a pass over its log finds them.
//!
//! Each view of a page builds this table, and a monorepo has up to millions of targets. It consists
//! of a few arrays, with no allocation for a target.

use crate::events::log::{DataSpan, EventLog};
use foldhash::fast::RandomState;
use hashbrown::{HashTable, hash_table::Entry};
use proto::node::{
    HistoryEntry, InvocationTarget, TestAttempt, invocation_target::Status as TargetStatus,
};
use std::{cmp::Reverse, collections::BinaryHeap, hash::BuildHasher, io, ops::Range};

/// Targets that are told apart, besides failed ones.
const TARGETS_MAX: usize = 2_000_000;
/// The memory of a target with a label of 100 bytes, while the arrays grow.
pub(crate) const TARGET_BYTES: u64 = 250;

/// Distinct strings, numbered from 0 in the order of their arrival.
#[derive(Default)]
struct Names {
    text: String,
    ends: Vec<usize>,
    numbers: HashTable<u32>,
    hasher: RandomState,
}

fn span(ends: &[usize], number: u32) -> Range<usize> {
    number.checked_sub(1).map_or(0, |previous| ends[previous as usize])..ends[number as usize]
}

impl Names {
    fn get(&self, number: u32) -> &str {
        &self.text[span(&self.ends, number)]
    }

    /// `None` if the name is new and may not be added.
    fn number(&mut self, name: &str, may_add: bool) -> Option<u32> {
        let Self { text, ends, numbers, hasher } = self;
        let get = |number: &u32| &text[span(ends, *number)];
        let hash = |number: &u32| hasher.hash_one(get(number));
        match numbers.entry(hasher.hash_one(name), |number| get(number) == name, hash) {
            Entry::Occupied(known) => Some(*known.get()),
            Entry::Vacant(place) => {
                let number = u32::try_from(ends.len()).ok().filter(|_| may_add)?;
                place.insert(number);
                text.push_str(name);
                ends.push(text.len());
                Some(number)
            }
        }
    }
}

#[derive(Default)]
struct Target {
    duration_ms: u64,
    kind: Option<u32>,
    status: TargetStatus,
    is_test: bool,
    is_cached: bool,
}

#[derive(Clone, Copy)]
struct Attempt {
    target: u32,
    status: TargetStatus,
    data: DataSpan,
}

#[derive(Default)]
pub(crate) struct Targets {
    labels: Names,
    kinds: Names,
    /// By the number of the label.
    targets: Vec<Target>,
    attempts: Vec<Attempt>,
}

impl Targets {
    pub(crate) fn add(&mut self, event: &InvocationTarget, data: DataSpan) {
        let status = event.status();
        let may_add = self.targets.len() < TARGETS_MAX || status > TargetStatus::Passed;
        let Some(number) = self.labels.number(&event.label, may_add) else { return };
        self.targets.resize_with(self.labels.ends.len(), Target::default);
        let target = &mut self.targets[number as usize];
        target.is_test |= event.is_test;
        if event.attempt_count > 0 {
            return self.attempts.push(Attempt { target: number, status, data });
        }
        target.status = target.status.max(status);
        target.duration_ms += event.duration_ms;
        target.is_cached |= event.is_cached;
        if !event.kind.is_empty() {
            target.kind = self.kinds.number(&event.kind, true);
        }
    }

    pub(crate) fn results(&self) -> impl Iterator<Item = (&str, HistoryEntry)> {
        (0..).zip(&self.targets).map(|(number, target)| {
            let Target { status, duration_ms, is_cached, .. } = *target;
            let entry =
                HistoryEntry { invocation: None, status: status.into(), duration_ms, is_cached };
            (self.labels.get(number), entry)
        })
    }

    /// A page of the list, in which failures come first and then the other tests, and the length of
    /// the whole list.
    pub(crate) fn read_page(
        mut self,
        log: &EventLog,
        page: Range<usize>,
        only_tests: bool,
        attempts_max: usize,
    ) -> io::Result<(Vec<InvocationTarget>, u64)> {
        // The sort is stable, so equal attempts stay in the order of the log.
        self.attempts.sort_by_key(|attempt| (attempt.target, Reverse(attempt.status)));
        let (mut first, mut count) = (BinaryHeap::new(), 0);
        // A test that fails to build has no event as a test.
        let is_unbuilt_test = |target: &Target| {
            target.status == TargetStatus::FailedToBuild
                && target.kind.is_some_and(|kind| self.kinds.get(kind).ends_with("_test"))
        };
        let is_listed = |target: &Target| !only_tests || target.is_test || is_unbuilt_test(target);
        let listed = (0..).zip(&self.targets).filter(|(_, target)| is_listed(target));
        for (number, target) in listed {
            let rank = Reverse((target.status.max(TargetStatus::Passed), target.is_test));
            let order = (rank, self.labels.get(number), number);
            count += 1;
            if first.len() < page.end {
                first.push(order);
            } else if let Some(mut last) = first.peek_mut().filter(|last| order < **last) {
                *last = order;
            }
        }
        let listed = first.into_sorted_vec().into_iter().skip(page.start);
        let listed = listed.map(|(_, _, number)| self.read(log, number, attempts_max));
        Ok((listed.collect::<io::Result<_>>()?, count))
    }

    /// The attempts must be sorted.
    fn read(
        &self,
        log: &EventLog,
        number: u32,
        attempts_max: usize,
    ) -> io::Result<InvocationTarget> {
        let later = &self.attempts[self.attempts.partition_point(|one| one.target < number)..];
        let own = &later[..later.partition_point(|one| one.target == number)];
        let attempts = own.iter().take(attempts_max).map(|one| log.read_message(one.data));
        let mut attempts: Vec<TestAttempt> = attempts.collect::<io::Result<_>>()?;
        attempts.sort_by_key(|one| (Reverse(one.status), one.run, one.shard, one.attempt));
        let Target { duration_ms, kind, status, is_test, is_cached } =
            self.targets[number as usize];
        Ok(InvocationTarget {
            label: self.labels.get(number).to_owned(),
            kind: kind.map_or("", |kind| self.kinds.get(kind)).to_owned(),
            status: status.into(),
            is_test,
            duration_ms,
            is_cached,
            attempts,
            attempt_count: own.len() as u32,
            output_sets: Vec::new(),
        })
    }
}
