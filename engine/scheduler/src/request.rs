//! Requests to the scheduler loop: from clients, and the reports of workers and peers.

use crate::{
    history::EndedActionCounts, node_scheduler::SchedulerCounts, scheduler_loop::SchedulerLoop,
};
use std::time::Duration;

/// The loop runs requests one at a time, in the order of their arrival.
pub(crate) type SchedulerRequest = Box<dyn FnOnce(&mut SchedulerLoop) + Send>;

/// Requests that may wait for the scheduler loop.
pub(crate) const REQUESTS_MAX: usize = 8192;

/// The counts of a node's executions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecutionCounts {
    /// Actions that wait and run.
    pub schedule: SchedulerCounts,
    /// Actions that ended since the start.
    pub ended: EndedActionCounts,
}

/// What the queue needs to know of an Execute call.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExecuteCall {
    /// Lower runs sooner.
    pub priority: i32,
    /// Whether a peer forwards it. It then starts on this node or is refused.
    pub forwarded: bool,
    /// How long ago the client called, this node or that peer.
    pub waited: Duration,
    /// For how long after its call the client would retry if this node stopped; `None` = always.
    pub retries_for: Option<Duration>,
}
