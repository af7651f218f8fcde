//! Remembers what clients were told, and checks later answers:
//!
//! * No result is older than the last acknowledged one, and none follows its deletion. With
//!   durability `epoch`, a power failure may undo what was not synced.
//! * Whatever was acknowledged stays until a disk has trouble.

use base::settings::store::Durability;
use std::time::Duration;

pub(super) const ACTIONS: usize = 8;

/// The faults of one seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    None,
    /// Disks fail, become read-only, hang, return and are replaced.
    Failures,
    BadBlocks,
    /// Single system calls fail.
    Errors,
}

/// The numbered results and deletions of one action.
#[derive(Clone, Copy, Debug, Default)]
struct ActionHistory {
    sent: u64,
    deleted: u64,
    acknowledged: u64,
    durable: u64,
    /// When the request began that has stored the acknowledged result.
    stored_at: Option<Duration>,
}

pub(super) struct History {
    durability: Durability,
    pub(super) may_lose_anything: bool,
    /// Since when each blob is stored.
    blobs: Vec<Option<Duration>>,
    actions: [ActionHistory; ACTIONS],
    /// What was stored until then may be lost.
    risk_at: Option<Duration>,
    /// Whether a disk may have lost unsynced writes since all were last durable.
    may_have_lost_writes: bool,
    synced_at: Duration,
    pub(super) faulty_disks: usize,
}

impl History {
    pub(super) fn new(blobs: usize, durability: Durability, may_lose_anything: bool) -> Self {
        Self {
            durability,
            may_lose_anything,
            blobs: vec![None; blobs],
            actions: Default::default(),
            risk_at: None,
            may_have_lost_writes: false,
            synced_at: Duration::ZERO,
            faulty_disks: 0,
        }
    }

    /// A disk without a manifest returns as after a power failure.
    pub(super) fn note_risk(&mut self, now: Duration, has_manifest: bool) {
        (self.risk_at, self.may_have_lost_writes) = (Some(now), true);
        if !has_manifest {
            self.forget_unsynced();
        }
    }

    /// All writes are durable, and the manifest knows of all failures.
    pub(super) fn note_synced(&mut self, now: Duration) {
        self.actions.iter_mut().for_each(|action| action.durable = action.acknowledged);
        (self.synced_at, self.may_have_lost_writes) = (now, false);
    }

    pub(super) fn restart(&mut self, power_failed: bool) {
        if self.durability == Durability::Epoch && (power_failed || self.may_have_lost_writes) {
            self.forget_unsynced();
        }
    }

    fn forget_unsynced(&mut self) {
        if self.durability == Durability::Sync {
            return;
        }
        let synced_at = self.synced_at;
        self.blobs
            .iter_mut()
            .for_each(|stored_at| *stored_at = stored_at.filter(|at| *at < synced_at));
        for action in self.actions.iter_mut().filter(|it| it.acknowledged != it.durable) {
            (action.acknowledged, action.stored_at) = (action.durable, None);
        }
    }

    fn must_have(&self, stored_at: Option<Duration>) -> bool {
        let is_safe = !self.may_lose_anything && self.faulty_disks == 0;
        is_safe && stored_at.is_some() && stored_at > self.risk_at
    }

    pub(super) fn blob_stored(&mut self, blob: usize, requested_at: Duration, now: Duration) {
        let is_after_risk = Some(requested_at) > self.risk_at;
        if !self.must_have(self.blobs[blob]) && is_after_risk {
            self.blobs[blob] = Some(now);
        }
    }

    pub(super) fn blob_absent(&self, blob: usize, requested_at: Duration) {
        let stored_at = self.blobs[blob].filter(|at| *at < requested_at);
        assert!(!self.must_have(stored_at), "blob {blob} is lost");
    }

    /// The number of the next result or deletion.
    pub(super) fn next_number(&mut self, action: usize, is_deletion: bool) -> u64 {
        let action = &mut self.actions[action];
        action.sent += 1;
        if is_deletion {
            action.deleted = action.sent;
        }
        action.sent
    }

    pub(super) fn result_acknowledged(
        &mut self,
        action: usize,
        number: u64,
        requested_at: Duration,
    ) {
        let action = &mut self.actions[action];
        (action.acknowledged, action.stored_at) = (number, Some(requested_at));
    }

    pub(super) fn result_read(&self, action: usize, number: Option<u64>) {
        let known = self.actions[action];
        let is_right = match number {
            Some(number) => (known.acknowledged..=known.sent).contains(&number),
            None => known.deleted >= known.acknowledged || !self.must_have(known.stored_at),
        };
        assert!(is_right, "action {action} has the result {number:?}: {known:?}");
    }
}
