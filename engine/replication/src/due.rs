//! [`DueWork`]: what rebalancing has to check in each partition, after a change of the members.
//!
//! | Change | Checked |
//! |---|---|
//! | A partition has a new owner, or one with a new store | all of that partition |
//! | An owner returns with its store | what was written or used in its absence |
//! | A node crashes | the last minute of all partitions: it may have written only one replica |
//! | A node is out, or has lost its store | all partitions since the last renewal, likewise |
//! | This node stops | all of each partition that has no other owner up |
//!
//! A node without replicas only delivers what it wrote while an owner was absent, or shortly
//! before it learned of a new one.

use crate::placement::Placement;
use cluster::{Availability, StorageMember};
use std::{cmp::Reverse, time::Duration};
use tokio::time::Instant;

/// How much earlier than this node another may have learned that an owner is stopping.
const GOSSIP_LAG: Duration = Duration::from_secs(1);
/// How long before its failure is detected a node may have missed or lost writes.
const CRASH_LAG: Duration = Duration::from_secs(60);
/// How much later than others this node may learn of a new owner: gossip can miss a node until the
/// next state exchange.
const JOIN_LAG: Duration = Duration::from_secs(30);

/// What of a partition has to be checked. A greater value includes the lesser ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    Nothing,
    /// What was written or used since then.
    Since(Reverse<Instant>),
    All,
}

impl Due {
    /// What was written or used within this time before now, or later.
    pub(super) fn last(time: Duration) -> Self {
        Instant::now().checked_sub(time).map_or(Self::All, |since| Self::Since(Reverse(since)))
    }
}

/// The work that is left, by partition.
pub(super) struct DueWork {
    due: Vec<Due>,
    /// What becomes due when an absent owner returns.
    owed: Vec<Due>,
    /// This node began to stop with work left. A stopping node ensures only one replica.
    was_cut_short: bool,
}

impl DueWork {
    /// `is_handed_off`: the previous process left nothing to replicate.
    pub(super) fn new(placement: &Placement, is_handed_off: bool) -> Self {
        let is_unknown = placement.config().holds_replicas && !is_handed_off;
        let due = vec![if is_unknown { Due::All } else { Due::Nothing }; placement.partitions()];
        let owed = vec![Due::last(Duration::ZERO); placement.partitions()];
        Self { due, owed, was_cut_short: false }
    }

    pub(super) fn partitions(&self) -> &[Due] {
        &self.due
    }

    pub(super) fn is_empty(&self) -> bool {
        self.due.iter().all(|due| *due == Due::Nothing)
    }

    /// Whether the next process need not check anything.
    pub(super) fn is_handed_off(&self) -> bool {
        !self.was_cut_short && self.is_empty() && self.owed.iter().all(|due| *due == Due::Nothing)
    }

    pub(super) fn add_everything(&mut self, placement: &Placement) {
        self.was_cut_short |= placement.is_stopping();
        self.due.fill(Due::All);
    }

    /// Notes that the owners that are up have everything that was due.
    pub(super) fn finish(&mut self, placement: &Placement) {
        for (partition, (due, owed)) in self.due.iter_mut().zip(&mut self.owed).enumerate() {
            if has_absent_owner(placement, partition) {
                *owed = (*owed).max(*due);
            }
            *due = Due::Nothing;
        }
    }

    /// Adds the work for a change of the members. `recent` is the time since the last renewal.
    pub(super) fn add_change(&mut self, before: &Placement, now: &Placement, recent: Duration) {
        let (stopped, crashed) = (Due::last(GOSSIP_LAG), Due::last(CRASH_LAG));
        let unnoticed = Due::last(JOIN_LAG);
        let holds_replicas = now.config().holds_replicas;
        let lost = others(before, before.view().members.iter()).map(|was| {
            match now.member(&was.weight.node_id).filter(|is| is.store_id == was.store_id) {
                None => Due::last(recent),
                Some(is) if is_up(was) && !is_same_process(was, is) => crashed,
                Some(_) => Due::Nothing,
            }
        });
        let everywhere = lost.max().filter(|_| holds_replicas).unwrap_or(Due::Nothing);
        self.was_cut_short |= now.is_stopping() && !before.is_stopping() && !self.is_empty();
        for (partition, (due, owed)) in self.due.iter_mut().zip(&mut self.owed).enumerate() {
            for was in others(before, before.owners(partition)).filter(|was| is_up(was)) {
                match now.member(&was.weight.node_id).filter(|is| is_same_process(was, is)) {
                    Some(is) if is_up(is) => {}
                    Some(_) => *owed = stopped.max(*owed),
                    None => *owed = crashed.max(*owed),
                }
            }
            let mut added = everywhere;
            for is in others(now, now.owners(partition)) {
                let is_same_store =
                    |was: &&StorageMember| was.weight == is.weight && was.store_id == is.store_id;
                match before.owners(partition).find(is_same_store) {
                    None if holds_replicas => added = Due::All,
                    // The storage nodes may have learned of this owner earlier, and have finished
                    // their passes before this node's last writes, which passed it over.
                    None => added = added.max(*owed).max(unnoticed),
                    Some(was) if is_up(was) && was.started == is.started => {}
                    _ if is_up(is) => added = added.max(*owed),
                    _ => {}
                }
            }
            if !has_absent_owner(now, partition) {
                *owed = Due::Nothing;
            }
            if now.is_stopping() {
                self.was_cut_short |= added > Due::Nothing;
                added = added.max(due_before_stop(before, now, partition));
            }
            *due = added.max(*due);
        }
    }
}

/// What a stopping node checks, so that the partition stays readable without it.
fn due_before_stop(before: &Placement, now: &Placement, partition: usize) -> Due {
    let is_orphan = |placement: &Placement| !placement.owners(partition).any(is_up);
    let keeps_replica =
        || now.replicas(partition).any(|is| before.replicas(partition).any(|was| was == is));
    let is_covered = before.is_stopping() && is_orphan(before) && keeps_replica();
    // Any value has the pass check the recent blobs.
    if is_orphan(now) && !is_covered { Due::All } else { Due::last(Duration::ZERO) }
}

fn others<'a>(
    placement: &'a Placement,
    members: impl Iterator<Item = &'a StorageMember>,
) -> impl Iterator<Item = &'a StorageMember> {
    members.filter(|member| member.weight.node_id != placement.config().node_id)
}

fn is_up(member: &StorageMember) -> bool {
    member.availability == Availability::Up
}

/// Whether the process is known to be still running.
fn is_same_process(was: &StorageMember, is: &StorageMember) -> bool {
    was.started == is.started && is.is_readable()
}

/// Whether rebalancing can't reach an owner now. A cluster without storage nodes has none at all.
fn has_absent_owner(placement: &Placement, partition: usize) -> bool {
    placement.owners(partition).next().is_none()
        || !others(placement, placement.owners(partition)).all(is_up)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{members, small_placement};
    use std::collections::BTreeSet;

    const RECENT: Duration = Duration::from_secs(3600);

    /// Each letter is a node: upper case if it is down, followed by `-` if it is stopping, and by
    /// `'` if it has a new store.
    fn placement(own: &str, nodes: &str) -> Placement {
        let mut all: Vec<StorageMember> = Vec::new();
        for letter in nodes.chars() {
            match (letter, all.last_mut()) {
                ('-', Some(last)) => last.availability = Availability::Stopping,
                ('\'', Some(last)) => (last.store_id, last.started) = (2, 2),
                _ => all.extend(members(&[&letter.to_lowercase().to_string()])),
            }
            if letter.is_uppercase() {
                all.last_mut().unwrap().availability = Availability::Down;
            }
        }
        small_placement(own, all)
    }

    #[tokio::test(start_paused = true)]
    async fn each_change_checks_only_what_it_may_have_affected() {
        let [nothing, all] = [Due::Nothing, Due::All];
        let [now, stopped, unnoticed, crashed, recent] =
            [Duration::ZERO, GOSSIP_LAG, JOIN_LAG, CRASH_LAG, RECENT].map(Due::last);
        for (own, history, expected) in [
            ("a", "abc abcd", vec![nothing, all]),
            ("a", "abc abc-", vec![nothing]),
            ("a", "abc abc- abC", vec![nothing]),
            ("a", "abc abc- abC abc", vec![nothing, stopped]),
            ("a", "abc abc- abC abc'", vec![recent, all]),
            ("a", "abc abC", vec![crashed]),
            ("a", "abc abC ab", vec![recent, all]),
            // The owner that is down has missed the pass for the new node.
            ("a", "abc abc- abC abCd abcd", vec![nothing, stopped, all]),
            ("a", "abc a-bc", vec![now]),
            ("a", "abc a-bc a-b-c", vec![now, all]),
            ("executor", "abc abcd", vec![nothing, unnoticed]),
            ("executor", "abc abC abc'", vec![nothing, crashed]),
            ("executor", "abc abC", vec![nothing]),
            ("executor", "abc abC abc", vec![nothing, crashed]),
        ] {
            let placements: Vec<_> =
                history.split(' ').map(|nodes| placement(own, nodes)).collect();
            let mut work = DueWork::new(&placements[0], true);
            work.add_change(&placements[0], &placements[0], RECENT);
            for change in placements.windows(2) {
                work.finish(&change[0]);
                work.add_change(&change[0], &change[1], RECENT);
            }
            let found: BTreeSet<Due> = work.partitions().iter().copied().collect();
            assert_eq!(Vec::from_iter(found), expected, "{own}: {history}");
        }
    }
}
