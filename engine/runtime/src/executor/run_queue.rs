//! Chooses the next task: weighted fair queueing between scheduling classes, and first in, first
//! out within a class.
//!
//! Each class has a virtual time, which advances by its tasks' run time divided by its shares. The
//! class with the lowest one runs next. A class that was idle resumes at the current virtual time,
//! so it runs soon but has saved up no credit.

use std::{collections::VecDeque, time::Duration};

/// A kind of work with its own share of a busy core. An idle class leaves its share to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchedulingClass {
    /// Connections and the shard, while their polls are short.
    Requests,
    /// The same tasks while their polls are long: large blobs, or many requests in one turn.
    Transfers,
    /// Hashing and storing large blobs.
    Uploads,
    /// Eviction and compaction, for which writes may wait.
    Eviction,
    /// Compression of stored blobs.
    Compression,
    /// Scrubbing, and checks of linked files.
    Scrubbing,
}

pub(super) const CLASSES: [SchedulingClass; 6] = {
    use SchedulingClass::*;
    [Requests, Transfers, Uploads, Eviction, Compression, Scrubbing]
};

/// A longer poll is charged only this much: the thread has probably lost its CPU.
const CHARGE_MAX: Duration = Duration::from_millis(2);

impl SchedulingClass {
    /// Whether the class works without a request, and so keeps the core from sleeping.
    pub(super) const fn is_background(self) -> bool {
        matches!(self, Self::Eviction | Self::Compression | Self::Scrubbing)
    }

    pub(super) const fn shares(self) -> u64 {
        match self {
            Self::Requests => 32,
            Self::Transfers | Self::Uploads => 8,
            Self::Eviction => 4,
            Self::Compression | Self::Scrubbing => 1,
        }
    }
}

struct ClassQueue<T> {
    ready: VecDeque<T>,
    virtual_time: u64,
}

/// The tasks that are ready to run.
pub(super) struct RunQueue<T> {
    classes: [ClassQueue<T>; CLASSES.len()],
    /// The virtual time at which the last task started.
    virtual_time: u64,
}

impl<T> RunQueue<T> {
    pub(super) fn new() -> Self {
        let classes = CLASSES.map(|_| ClassQueue { ready: VecDeque::new(), virtual_time: 0 });
        Self { classes, virtual_time: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.classes.iter().all(|class| class.ready.is_empty())
    }

    pub(super) fn push(&mut self, class: SchedulingClass, task: T) {
        let class = &mut self.classes[class as usize];
        class.virtual_time = class.virtual_time.max(self.virtual_time);
        class.ready.push_back(task);
    }

    pub(super) fn pop(&mut self) -> Option<(SchedulingClass, T)> {
        let waiting = self.classes.iter_mut().zip(CLASSES).filter(|(one, _)| !one.ready.is_empty());
        let (queue, class) = waiting.min_by_key(|(queue, _)| queue.virtual_time)?;
        self.virtual_time = queue.virtual_time;
        Some((class, queue.ready.pop_front()?))
    }

    /// Records that a task of this class has run for `time`.
    pub(super) fn charge(&mut self, class: SchedulingClass, time: Duration) {
        let nanoseconds = u64::from(time.min(CHARGE_MAX).subsec_nanos());
        self.classes[class as usize].virtual_time += 1 + nanoseconds / class.shares();
    }
}

#[cfg(test)]
mod tests {
    use super::{SchedulingClass::*, *};

    /// Runs tasks that are always ready, each with polls of its own length, and returns the
    /// microseconds that each got.
    fn run(queue: &mut RunQueue<usize>, polls: &[u64], total: u64) -> Vec<u64> {
        let mut used = vec![0; polls.len()];
        while used.iter().sum::<u64>() < total {
            let (class, task) = queue.pop().unwrap();
            used[task] += polls[task];
            queue.charge(class, Duration::from_micros(polls[task]));
            queue.push(class, task);
        }
        used
    }

    #[test]
    fn busy_classes_get_their_shares_whatever_the_length_of_their_polls() {
        let mut queue = RunQueue::new();
        CLASSES.into_iter().enumerate().for_each(|(task, class)| queue.push(class, task));
        let used = run(&mut queue, &[7, 100, 30, 500, 250, 11], 5_400_000);
        for (class, used) in CLASSES.into_iter().zip(used) {
            assert!(used.abs_diff(class.shares() * 100_000) < 2_000, "{class:?}: {used}");
        }
    }

    #[test]
    fn a_request_overtakes_all_waiting_transfers() {
        let mut queue = RunQueue::new();
        (0..8).for_each(|task| queue.push(Transfers, task));
        for _ in 0..100 {
            run(&mut queue, &[100; 8], 1);
            queue.push(Requests, 8);
            assert_eq!(queue.pop(), Some((Requests, 8)));
            queue.charge(Requests, Duration::from_micros(20));
        }
    }

    #[test]
    fn an_idle_class_saves_up_no_credit() {
        let mut queue = RunQueue::new();
        queue.push(Transfers, 0);
        run(&mut queue, &[100], 1_000_000);
        queue.push(Scrubbing, 1);
        // Its share is a ninth, and it runs first.
        assert_eq!(run(&mut queue, &[100, 100], 9_000)[1], 1_000 + 100);
    }
}
