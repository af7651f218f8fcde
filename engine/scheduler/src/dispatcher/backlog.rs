//! The waiting tickets of one build in one class.
//!
//! The matcher tries only the first tickets of a backlog. So that any number of large or long
//! actions hide no small one, a second index finds the smallest ticket of each lane. A lane holds
//! the tickets with about the same expected duration and CPUs.

use crate::dispatcher::tickets::Place;
use action::size::ActionSize;
use std::collections::BTreeSet;

/// A ticket's position in the index by size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SizeRank {
    lane: u32,
    memory_bytes: u64,
}

impl SizeRank {
    pub(super) fn of(size: ActionSize) -> Self {
        // An unknown duration has a lane of its own. The others differ by a factor of four.
        let duration = size.duration.as_millis().checked_ilog(4).map_or(0, |log| log + 1);
        let cpus = size.cpu_millis.checked_ilog2().map_or(0, |log| log + 1);
        Self { lane: (duration << 8) | cpus, memory_bytes: size.memory_bytes }
    }
}

#[derive(Default)]
pub(super) struct Backlog {
    order: BTreeSet<Place>,
    by_size: BTreeSet<(SizeRank, Place)>,
}

impl Backlog {
    pub(super) fn insert(&mut self, place: Place, size: SizeRank) {
        self.order.insert(place);
        self.by_size.insert((size, place));
    }

    pub(super) fn remove(&mut self, place: Place, size: SizeRank) {
        self.order.remove(&place);
        self.by_size.remove(&(size, place));
    }

    /// The most urgent ticket.
    pub(super) fn first(&self) -> Option<Place> {
        self.order.first().copied()
    }

    /// All tickets, most urgent first.
    pub(super) fn iter(&self) -> impl Iterator<Item = Place> {
        self.order.iter().copied()
    }

    /// The ticket of each lane that needs the least memory.
    pub(super) fn smallest(&self) -> impl Iterator<Item = Place> {
        let next_lane = |(size, _): &&(SizeRank, Place)| {
            let start = SizeRank { lane: size.lane + 1, memory_bytes: 0 };
            self.by_size.range((start, Place::MIN)..).next()
        };
        std::iter::successors(self.by_size.first(), next_lane).map(|(_, place)| *place)
    }
}
