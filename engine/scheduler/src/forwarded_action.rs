//! Actions that peers and remote workers run for this node, and the load that this node announces.

use crate::{
    attempt::{Attempt, AttemptProgress},
    live_output::LiveOutput,
    request::SchedulerRequest,
};
use action::{ExecError, ExecuteOutcome};
use base::reapi::stages::Timestamps;
use proto::{node::ActionProfile, reapi::ExecutedActionMetadata};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Forwarded actions that may wait to be sent. Beyond that, actions stay here.
pub(crate) const FORWARDED_ACTIONS_MAX: usize = 16_384;

/// An action that a peer has to run. Whoever sends it reports its end, exactly once.
pub struct ForwardedAction {
    /// The node or remote worker that runs it.
    pub peer: Arc<str>,
    /// Set for a remote worker: its ID, and what the queue knows of the action.
    pub worker: Option<(u64, Box<ActionProfile>)>,
    /// What it runs.
    pub attempt: Arc<Attempt>,
    pub(crate) requests: async_channel::Sender<SchedulerRequest>,
    pub(crate) cancelled: oneshot::Receiver<Cancellation>,
}

/// How a forwarded action ended.
#[derive(Debug)]
pub enum ForwardedActionEnd {
    /// The peer ran the action, and this node has the outputs.
    Finished(Box<ExecuteOutcome>),
    /// The peer accepted the action and failed, or can't be reached any more.
    Failed(String),
    /// The peer could not get the action's image, and did not accept the action.
    Unfit(ExecError),
    /// The peer had no room, and did not accept the action.
    Declined,
    /// The peer could not be called, or accepts nothing from this node.
    Unreachable(String),
    /// The remote worker has the action, but the queue's owner has changed or can't be reached.
    Orphaned,
}

/// Why the scheduler no longer waits for a forwarded action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cancellation {
    /// The run is not needed any more.
    Unwanted,
    /// The peer seems to be gone. If it has only stalled, the next attempt may join its run.
    PeerLost,
}

impl ForwardedAction {
    /// Reports that the peer has accepted the action.
    pub async fn report_accepted(&self) {
        self.report_progress(AttemptProgress::Accepted).await;
    }

    /// Reports that the command runs at the peer. `operation` is the peer's operation that has the
    /// live output, if there is any.
    pub async fn report_executing(
        &self,
        metadata: Option<&ExecutedActionMetadata>,
        operation: Option<&str>,
    ) {
        let times = metadata.map(Timestamps::from_metadata).unwrap_or_default();
        let live_output =
            operation.map_or(LiveOutput::Unavailable, |name| LiveOutput::Peer(name.into()));
        self.report_progress(AttemptProgress::Executing(times, live_output)).await;
    }

    /// Waits until the action is cancelled, or the scheduler has taken it back.
    pub async fn wait_for_cancel(&mut self) -> Cancellation {
        (&mut self.cancelled).await.unwrap_or(Cancellation::Unwanted)
    }

    /// Reports how the action ended.
    pub async fn report_end(self, end: ForwardedActionEnd) {
        let (attempt, peer) = (self.attempt.id, self.peer);
        let request: SchedulerRequest =
            Box::new(move |queue| queue.end_forwarded(attempt, &peer, end));
        // A closed inbox means that the node stops.
        drop(self.requests.send(request).await);
    }

    async fn report_progress(&self, progress: AttemptProgress) {
        let attempt = self.attempt.id;
        let request: SchedulerRequest =
            Box::new(move |queue| queue.update_attempt(attempt, progress));
        drop(self.requests.send(request).await);
    }
}

/// The load of this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// Actions that it can run at the same time; 0 while it is drained or its store is full.
    pub slots: usize,
    /// Actions that it runs.
    pub running: usize,
    /// Actions of its clients that wait for a slot.
    pub queued: usize,
    /// Actions that peers run for it.
    pub forwarded: usize,
    /// Whether it shuts down.
    pub draining: bool,
    /// Whether an operator has drained it.
    pub paused: bool,
    /// Whether no node can run the actions of its clients, if that is known.
    pub is_cache_only: Option<bool>,
    /// Whether the actions of its clients may run on other executors.
    pub forwards: bool,
    /// Whether any peer takes actions.
    pub has_executing_peers: bool,
    /// Whether any executor has persistent workers.
    pub has_persistent_workers: bool,
}
