//! Fair share: which caller, and which of its builds, gets the next slot of a pool.
//!
//! The one that holds the fewest slots goes first, so that all hold equally many, whatever the
//! length of their actions. Among equals, the one with the least slot time goes first, which
//! divides a single slot fairly too. A newcomer starts with the least slot time of its siblings, so
//! that no credit builds up while it is away.

use std::{collections::BTreeMap, time::Duration};

/// A build of a caller in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShareKey {
    pub(super) pool: u64,
    pub(super) caller: u64,
    pub(super) build: u64,
}

/// The lower one goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShareRank {
    running: u32,
    slot_time: Duration,
    turn: u64,
}

/// A caller or a build with waiting or running actions.
struct Share {
    waiting: u32,
    running: u32,
    /// The slot time up to `updated`.
    slot_time: Duration,
    updated: Duration,
    /// When it last got a slot, or appeared.
    turn: u64,
}

impl Share {
    fn rank(&self, now: Duration) -> ShareRank {
        let since = now.saturating_sub(self.updated).saturating_mul(self.running);
        let slot_time = self.slot_time.saturating_add(since);
        ShareRank { running: self.running, slot_time, turn: self.turn }
    }
}

/// The shares of one level, by their parent and their own name.
struct Level<Parent>(BTreeMap<(Parent, u64), Share>);

impl<Parent> Default for Level<Parent> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Parent: Copy + Ord> Level<Parent> {
    fn add(&mut self, key: (Parent, u64), change: ShareChange, turn: u64, now: Duration) {
        if !self.0.contains_key(&key) {
            let siblings = self.0.range((key.0, 0)..=(key.0, u64::MAX));
            let least = siblings.map(|(_, share)| share.rank(now).slot_time).min();
            let slot_time = least.unwrap_or_default();
            self.0.insert(key, Share { waiting: 0, running: 0, slot_time, updated: now, turn });
        }
        let Some(share) = self.0.get_mut(&key) else { return };
        (share.slot_time, share.updated) = (share.rank(now).slot_time, now);
        match change {
            ShareChange::Queued => share.waiting += 1,
            ShareChange::Dequeued => share.waiting -= 1,
            ShareChange::Started => (share.running, share.turn) = (share.running + 1, turn),
            ShareChange::Ended => share.running -= 1,
        }
        if share.waiting == 0 && share.running == 0 {
            self.0.remove(&key);
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum ShareChange {
    Queued,
    Dequeued,
    Started,
    Ended,
}

#[derive(Default)]
pub(super) struct Shares {
    callers: Level<u64>,
    builds: Level<(u64, u64)>,
    turn: u64,
}

impl Shares {
    pub(super) fn add(&mut self, key: ShareKey, change: ShareChange, now: Duration) {
        let ShareKey { pool, caller, build } = key;
        self.turn += 1;
        self.callers.add((pool, caller), change, self.turn, now);
        self.builds.add(((pool, caller), build), change, self.turn, now);
    }

    /// The ranks of the caller and of the build, which must have an action.
    pub(super) fn rank(&self, key: ShareKey, now: Duration) -> [ShareRank; 2] {
        let ShareKey { pool, caller, build } = key;
        let caller_share = &self.callers.0[&(pool, caller)];
        [caller_share.rank(now), self.builds.0[&((pool, caller), build)].rank(now)]
    }
}
