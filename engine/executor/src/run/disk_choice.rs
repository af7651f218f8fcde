//! Chooses the disk on which a slot runs its next action, and which thus gets its outputs.
//!
//! 1. Take the disks that have the least against them.
//! 2. Leave out those on which the store may use much less than on the largest. Otherwise the slot
//!    would decide whether an action fits, and how long its outputs stay.
//! 3. Leave out those on which an action has recently lacked space, if others remain.
//! 4. Divide the slots among the rest, in proportion to their limits.

use crate::run::context::WorkerContext;
use cache::best_disks;
use std::{sync::Arc, time::Duration};

/// The size of the largest disk, in the unit to which sizes are rounded. The rounding keeps a slot
/// on its disk, and with its cached inputs, while the free space varies.
const SHARES_MAX: u64 = 4;
/// A disk with fewer shares runs no actions.
const SHARES_MIN: u64 = 2;
/// How long actions prefer the other disks after a shortage.
const AVOIDED_AFTER_SHORTAGE: Duration = Duration::from_secs(30);

impl WorkerContext {
    /// Notes that an action has lacked space on this disk.
    pub(crate) fn note_shortage(&self) {
        *self.short_until.lock() = self.clock.now() + AVOIDED_AFTER_SHORTAGE;
    }
}

/// `contexts` has one entry for each disk, and is not empty.
pub(super) fn choose(contexts: &[Arc<WorkerContext>], slot: usize) -> &Arc<WorkerContext> {
    let best = best_disks(contexts, |it| {
        (it.has_failed_probe(), it.disk().drawbacks_for_node_files(true))
    });
    let large = with_shares(best, |it| it.disk().limit());
    let chosen = best_disks(large, |(it, _)| it.clock.now() < *it.short_until.lock());
    // Among equal disks, a slot stays where it is if others are left out.
    let are_equal = chosen.iter().all(|(_, shares)| *shares == SHARES_MAX);
    let turns = turns(&chosen);
    if !are_equal {
        return turns[slot % turns.len()];
    }
    let usual = turns.iter().find(|it| it.disk_index == slot % contexts.len());
    usual.unwrap_or(&turns[slot / contexts.len() % turns.len()])
}

/// The disks that are large enough, and their shares.
fn with_shares<T>(disks: Vec<T>, size: impl Fn(&T) -> u64) -> Vec<(T, u64)> {
    let sizes: Vec<_> = disks.iter().map(|disk| u128::from(size(disk).max(1))).collect();
    let largest = sizes.iter().copied().max().unwrap_or(1);
    let shares = sizes.iter().map(|size| (size * u128::from(SHARES_MAX) + largest / 2) / largest);
    let shares = shares.map(|shares| shares as u64);
    disks.into_iter().zip(shares).filter(|(_, shares)| *shares >= SHARES_MIN).collect()
}

/// Each disk once for each of its shares, in rounds, so that few slots are spread too.
fn turns<T: Copy>(disks: &[(T, u64)]) -> Vec<T> {
    let round = |number| disks.iter().filter(move |(_, shares)| *shares > number);
    (0..SHARES_MAX).flat_map(round).map(|(disk, _)| *disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_divided_by_size_and_leave_small_disks_out() {
        for (sizes, expected) in [
            (&[0][..], &[0, 0, 0, 0][..]),
            (&[100, 95], &[100, 95, 100, 95, 100, 95, 100, 95]),
            (&[50, 100], &[50, 100, 50, 100, 100, 100]),
            (&[30, u64::MAX], &[u64::MAX; 4]),
            (&[100, 30], &[100; 4]),
        ] {
            assert_eq!(turns(&with_shares(sizes.to_vec(), |size| *size)), expected);
        }
    }
}
