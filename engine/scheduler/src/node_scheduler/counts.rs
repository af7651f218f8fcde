//! Counts of the scheduler, for metrics and for shutdown.

use crate::node_scheduler::{ComputeResources, Scheduler};

/// The state of the scheduler in numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulerCounts {
    /// Runs that may execute at the same time.
    pub slots: usize,
    /// Runs that may wait for a slot.
    pub queue_max: usize,
    /// Runs that wait for a slot.
    pub queued: usize,
    /// Taken slots, including those of runs that are being killed.
    pub executing: usize,
    /// What running actions may reserve together.
    pub capacity: ComputeResources,
    /// What running actions declare.
    pub used: ComputeResources,
    /// Runs at peers, including those that are being killed.
    pub forwarded: usize,
    /// Operations that have not ended.
    pub operations: usize,
    /// Ended operations that are remembered.
    pub remembered: usize,
    /// Whether the node shuts down.
    pub draining: bool,
    /// Whether an operator has drained it.
    pub paused: bool,
    /// Operations that joined the run of another since the start.
    pub joined: u64,
    /// Runs that were forwarded between this node and its peers.
    pub forwarding: ForwardingCounts,
}

/// Runs that were forwarded between this node and its peers since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForwardingCounts {
    /// Runs given to peers; each attempt counts.
    pub sent: u64,
    /// Runs that came back from peers which failed, shut down or were gone.
    pub taken_back: u64,
    /// Runs for which a peer had no room.
    pub declined: u64,
    /// Runs for peers that could not be called, or accept nothing from this node.
    pub unreachable: u64,
    /// Operations accepted from peers.
    pub received: u64,
}

impl Scheduler {
    /// The current counts.
    pub(crate) fn counts(&self) -> SchedulerCounts {
        SchedulerCounts {
            slots: self.config.slots,
            queue_max: self.config.queue_max,
            queued: self.queued.len(),
            executing: self.slots.len(),
            capacity: self.config.capacity,
            used: self.slots.reserved,
            forwarded: self.forwarded.len(),
            operations: self.operations.len(),
            remembered: self.ended.len(),
            draining: self.is_draining(),
            paused: self.slots.is_paused,
            joined: self.joined,
            forwarding: self.counters,
        }
    }

    /// Whether any peer takes actions.
    pub(crate) const fn has_executing_peers(&self) -> bool {
        self.has_executing_peers
    }

    /// Whether no operation is live, no worker is busy, and no peer has a run of this node.
    pub(crate) fn is_idle(&self) -> bool {
        self.operations.is_empty() && self.slots.len() == 0 && self.forwarded.len() == 0
    }
}
