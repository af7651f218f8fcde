//! Chooses the disk for new blobs.
//!
//! Disks that respond, have room and have a short queue come first. These share the bytes in
//! proportion to their weights, by start-time fair queuing. A disk keeps its turn for a while, so
//! that small records are still written together.

use crate::shard_set::{DiskShard, ShardSet, TriedDisks};
use base::digest::Digest;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
    time::Duration,
};

/// A disk is congested if operations wait for it, and none has ended for so long.
pub(crate) const CONGESTED_AFTER: Duration = Duration::from_millis(100);
/// Queues whose lengths differ by less count as equal.
const QUEUE_STEP: usize = 32;
const TURN_BYTES_MAX: u64 = 256 << 10;
/// The core's part of a small disk is filled in so many turns.
const TURNS_PER_DISK: u64 = 64;
/// The most virtual time that one write costs, so that a disk without capacity recovers.
const COST_MAX: f64 = 1.0 / 16.0;
/// Large blobs whose disks are remembered, for simultaneous uploads of the same blob.
const RECENT_BLOBS_MAX: usize = 64;

/// The state of one core's choices.
#[derive(Default)]
pub(super) struct Placement {
    virtual_time: Cell<f64>,
    /// The number of the disk whose turn it is, and the bytes left in that turn.
    turn: Cell<(usize, u64)>,
    recent: RefCell<VecDeque<(Digest, usize)>>,
}

/// What one core has given to one disk.
#[derive(Default)]
pub(super) struct DiskLoad {
    /// The virtual time at which its last write ends.
    busy_until: Cell<f64>,
    /// The number of ended operations, and since when it has not changed although some wait.
    progress: Cell<Option<(u64, Duration)>>,
}

/// The reasons against a disk, the most serious first.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    /// Those that count for any use of the disk.
    general: [bool; 3],
    stays_full: bool,
    is_full: bool,
    is_congested: bool,
    queue_steps: usize,
}

impl DiskShard {
    /// Whether the disk does not respond.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_congested() || self.disk.device.is_slow()
    }

    fn is_congested(&self) -> bool {
        let (env, progress) = (&self.shard.env, &self.load.progress);
        let queue = env.disk.queue();
        match progress.get() {
            _ if queue.pending == 0 => progress.set(None),
            Some((ended, since)) if ended == queue.ended => {
                return env.clock.now().saturating_sub(since) >= CONGESTED_AFTER;
            }
            _ => progress.set(Some((queue.ended, env.clock.now()))),
        }
        false
    }

    fn drawbacks(&self, bytes: u64) -> Drawbacks {
        let is_slow = self.disk.device.is_slow();
        let is_full = is_slow || self.shard.check_room(bytes).is_err();
        Drawbacks {
            general: self.disk.drawbacks(),
            stays_full: is_full
                && (self.shard.is_eviction_futile() || bytes > self.disk.capacity()),
            is_full,
            is_congested: self.is_congested(),
            queue_steps: self.shard.env.disk.queue().pending / QUEUE_STEP,
        }
    }
}

impl ShardSet {
    /// The disk on which an upload of this blob is a duplicate.
    pub(super) fn preferred_holder(&self, digest: &Digest) -> Option<Rc<DiskShard>> {
        self.holder(digest, TriedDisks::default()).filter(|disk| disk.disk.is_preferred())
    }

    /// The disk for an upload of one blob.
    pub(super) fn destination(&self, digest: &Digest) -> Option<Rc<DiskShard>> {
        if let Some(holder) = self.preferred_holder(digest) {
            return Some(holder);
        }
        let (disks, mut recent) = (self.disks(), self.placement.recent.borrow_mut());
        if disks.first()?.shard.is_small(digest) {
            return self.place(digest.size(), TriedDisks::default());
        }
        let number = recent.iter().rfind(|(other, _)| other == digest).map(|(_, number)| *number);
        let earlier = disks.iter().find(|disk| Some(disk.disk.number) == number);
        let is_usable = |disk: &&Rc<DiskShard>| {
            let drawbacks = disk.drawbacks(digest.size());
            !drawbacks.general.contains(&true) && !drawbacks.stays_full
        };
        if let Some(earlier) = earlier.filter(is_usable) {
            return Some(earlier.clone());
        }
        let disk = self.place(digest.size(), TriedDisks::default())?;
        if recent.len() == RECENT_BLOBS_MAX {
            recent.pop_front();
        }
        recent.push_back((*digest, disk.disk.number));
        Some(disk)
    }

    /// The disk for `bytes` of new blobs.
    pub(super) fn place(&self, bytes: u64, tried: TriedDisks) -> Option<Rc<DiskShard>> {
        let (disks, placement) = (self.disks.borrow(), &self.placement);
        let mut untried = disks.iter().filter(|disk| !tried.contains(disk));
        if disks.len() == 1 {
            return untried.next().cloned();
        }
        let (number, bytes_left) = placement.turn.get();
        let current = untried.clone().find(|disk| disk.disk.number == number && bytes_left > 0);
        let disk = match current.filter(|disk| disk.drawbacks(bytes) == Drawbacks::default()) {
            Some(current) => current,
            None => {
                // Times are never negative, so their bits have the same order.
                let order = |disk: &&Rc<DiskShard>| {
                    (disk.drawbacks(bytes), self.start_time(disk).to_bits())
                };
                let next = untried.min_by_key(order)?;
                let turn_bytes =
                    next.disk.capacity() / next.disk.usage.shards() as u64 / TURNS_PER_DISK;
                placement.virtual_time.set(self.start_time(next));
                placement.turn.set((next.disk.number, turn_bytes.min(TURN_BYTES_MAX)));
                next
            }
        };
        placement.turn.update(|(number, left)| (number, left.saturating_sub(bytes)));
        self.charge(disk, bytes);
        Some(disk.clone())
    }

    fn start_time(&self, disk: &DiskShard) -> f64 {
        disk.load.busy_until.get().max(self.placement.virtual_time.get())
    }

    /// Counts bytes toward a disk's share.
    pub(super) fn charge(&self, disk: &DiskShard, bytes: u64) {
        let cost = bytes as f64 / disk.disk.weight() as f64;
        disk.load.busy_until.set(self.start_time(disk) + cost.min(COST_MAX));
    }
}
