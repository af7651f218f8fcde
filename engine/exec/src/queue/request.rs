//! Requests to the scheduler loop: from clients, and the reports of workers and peers.

use crate::{
    ExecError, ExecuteOutcome,
    action::prepare::PreparedAction,
    queue::{
        history::{Activity, EndedActionCounts, RefusedAction},
        operation::{OperationName, OperationState, OperationWatch},
        peer::PeerInfo,
        remote_workers::SyncReply,
        scheduler::SchedulerCounts,
        session::SessionId,
    },
    run::{
        attempt::{AttemptId, AttemptProgress},
        live_output::{OperationOutput, OutputRange, OutputStream},
    },
};
use proto::node::{
    QueueEvent, QueueSummary, QueueUpdate, WorkerAssignment, WorkerCall, WorkerListener,
    WorkerProgress,
};
use std::{sync::Arc, time::Duration};
use tokio::sync::{mpsc, oneshot, watch};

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

/// Which part of which operation's output a client wants to read.
pub(crate) struct OutputRequest {
    pub(crate) operation: String,
    /// Has to be the operation's instance.
    pub(crate) instance: String,
    pub(crate) stream: OutputStream,
    pub(crate) range: OutputRange,
}

pub(crate) enum SchedulerRequest {
    Execute {
        name: OperationName,
        action: Arc<PreparedAction>,
        call: ExecuteCall,
        reply: oneshot::Sender<Result<OperationWatch, ExecError>>,
    },
    /// An action was refused before it got here.
    Refused(Box<RefusedAction>),
    UpdatePeers {
        peers: Vec<PeerInfo>,
        /// Whether this node's disk hangs.
        is_stalled: bool,
    },
    DiskLost,
    AttachToOwner {
        reports: mpsc::Sender<Vec<QueueEvent>>,
        reply: oneshot::Sender<SessionId>,
    },
    AttachMember {
        node_id: Arc<str>,
        updates: mpsc::Sender<QueueUpdate>,
        reply: oneshot::Sender<SessionId>,
    },
    OwnerUpdate {
        session: SessionId,
        update: Box<QueueUpdate>,
    },
    MemberReport {
        session: SessionId,
        events: Vec<QueueEvent>,
    },
    SessionEnded {
        session: SessionId,
    },
    SyncWorker {
        call: Box<WorkerCall>,
        reply: SyncReply,
    },
    RunOnWorker {
        assignment: Box<WorkerAssignment>,
        reply: oneshot::Sender<Option<watch::Receiver<WorkerProgress>>>,
    },
    CancelOnWorker(WorkerListener),
    /// This node can't follow an attempt at a remote worker any more.
    AttemptOrphaned {
        attempt: AttemptId,
    },
    Summary {
        reply: oneshot::Sender<QueueSummary>,
    },
    /// An operator drains or resumes the node.
    Pause {
        is_paused: bool,
        reply: oneshot::Sender<SchedulerCounts>,
    },
    /// The peer failed an attempt.
    AttemptFailed {
        attempt: AttemptId,
        why: String,
        peer: Arc<str>,
    },
    /// The peer could not get the action's image.
    PeerUnfit {
        attempt: AttemptId,
        error: ExecError,
    },
    /// The peer had no room for an attempt.
    PeerDeclined {
        attempt: AttemptId,
    },
    /// The peer could not be called, or accepts nothing from this node.
    PeerUnreachable {
        attempt: AttemptId,
        why: String,
        peer: Arc<str>,
    },
    /// A client has stopped following an operation.
    ListenerLeft {
        name: OperationName,
    },
    Wait {
        name: String,
        reply: oneshot::Sender<Option<OperationWatch>>,
    },
    Output {
        output: OutputRequest,
        reply: oneshot::Sender<Result<OperationOutput, ExecError>>,
    },
    List {
        reply: oneshot::Sender<Vec<OperationState>>,
    },
    /// The reply says whether there is such an operation.
    Cancel {
        name: String,
        reply: oneshot::Sender<bool>,
    },
    Counts {
        reply: oneshot::Sender<ExecutionCounts>,
    },
    Activity {
        reply: oneshot::Sender<Activity>,
    },
    Tick,
    /// Shut down; `idle` is signalled once no action runs.
    Drain {
        idle: oneshot::Sender<()>,
    },
    AttemptProgress {
        attempt: AttemptId,
        progress: AttemptProgress,
    },
    /// A worker or a peer has an outcome.
    AttemptFinished {
        attempt: AttemptId,
        outcome: Box<ExecuteOutcome>,
    },
}
