//! The events that the scheduler takes, the effects that it returns, and the IDs in both.

pub(crate) use crate::attempt::AttemptId;
pub(crate) use action::resource_limits::ComputeResources;

use crate::{
    dispatcher::{jobs::ActionKey, remote_workers::WorkerEvent},
    node_scheduler::retry::Failure,
    peer::{PeerId, PeerInfo},
};
use action::size::{ActionSize, SizeKeys};
use proto::{
    node::{ActionProfile, QueueEvent, QueueUpdate, TicketRefusal},
    reapi::Platform,
};
use std::{sync::Arc, time::Duration};

/// Names an operation. The caller chooses each ID once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OperationId(pub(crate) u64);

/// What an Execute call asks for.
#[derive(Clone, Debug)]
pub(crate) struct RunRequest {
    pub(crate) action: ActionKey,
    pub(crate) instance: String,
    /// The first bytes of the action's own hash.
    pub(crate) hash_prefix: u64,
    /// Lower runs sooner.
    pub(crate) priority: i32,
    /// Hashes of the caller and the build, which share the slots.
    pub(crate) caller: u64,
    pub(crate) build: u64,
    /// Whether it may share a run; false for `do_not_cache`.
    pub(crate) joinable: bool,
    /// Whether a peer has forwarded it.
    pub(crate) is_from_peer: bool,
    /// For how long its client would call again if this node stopped; `None` = always.
    pub(crate) retries_for: Option<Duration>,
    pub(crate) platform: Arc<Platform>,
    pub(crate) size_keys: SizeKeys,
    /// What it reserves on this node, apart from learned sizes; `None` if it can't run here.
    pub(crate) declared: Option<ComputeResources>,
}

/// The stage of a live operation, as REAPI names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExecutionStage {
    /// It waits for a worker, or the worker lays out its inputs.
    Queued,
    /// Its command runs.
    Executing,
}

/// An event. One for an unknown or ended operation or attempt has no effect.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// An Execute call without a cached result. It counts as having a listener until `Listeners`
    /// says otherwise.
    Submit {
        /// Its ID. A repeated `Submit` has no effect.
        operation: OperationId,
        request: RunRequest,
    },
    /// An attempt has reached a stage. `Queued` from a peer means that it has accepted the run.
    Stage {
        /// The attempt.
        attempt: AttemptId,
        /// The stage.
        stage: ExecutionStage,
    },
    /// A worker or a peer has ended an attempt, with any result. Also sent after [`Effect::Kill`].
    Finished {
        /// The attempt.
        attempt: AttemptId,
        /// What the command used, if a worker of this node ran it.
        measured: Option<ActionSize>,
    },
    /// An attempt has ended without a result that the action is responsible for.
    Failed {
        /// The attempt.
        attempt: AttemptId,
        failure: Failure,
    },
    /// All peers, in the order in which they would own the queue. Attempts at any other fail
    /// after `lost_after`. To be sent a few times a second, even without a change.
    Peers { peers: Vec<PeerInfo> },
    /// A client has cancelled an operation.
    Cancel {
        /// The operation.
        operation: OperationId,
    },
    /// The number of clients that follow an operation.
    Listeners {
        /// The operation.
        operation: OperationId,
        /// Open Execute and WaitExecution streams.
        count: usize,
    },
    /// A client has cancelled its call. Unlike one that has lost its connection, it rarely returns.
    CallCancelled { operation: OperationId },
    /// A client has requested the state of an operation, and may do so again instead of listening.
    Polled { operation: OperationId },
    /// Has the scheduler check its time limits. To be sent about once a second.
    Tick,
    /// The node shuts down: it accepts and starts nothing more. Queued runs go to peers that have a
    /// free slot; the others fail, unless their clients would not call again.
    Drain,
    /// An operator has drained or resumed the node. While paused, it starts no run.
    Pause { is_paused: bool },
    /// `cluster.pools` has changed.
    Pools(Vec<String>),
    /// The node's disk has stopped or resumed responding.
    Stall { is_stalled: bool },
    /// A disk that this attempt uses has left service.
    DiskLost { attempt: AttemptId },
    /// From now on this node reports to a peer, or to its own dispatcher.
    OwnerChanged { is_remote: bool },
    /// A message from that peer.
    Update(QueueUpdate),
    /// A peer has opened a session to this node's dispatcher.
    MemberAttached { node: PeerId },
    /// A message from that peer.
    MemberReport { node: PeerId, events: Vec<QueueEvent> },
    /// Its session has ended.
    MemberDetached { node: PeerId },
    /// Changes of the remote workers that are connected to this node's dispatcher.
    Workers(Vec<(PeerId, WorkerEvent)>),
}

/// What the caller has to do. The order of effects matters.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Effect {
    /// Answer the call with an error, and forget the operation.
    Refuse {
        /// The operation.
        operation: OperationId,
        /// The reason.
        reason: RefuseReason,
    },
    /// Tell the listeners of an accepted operation its stage.
    Publish {
        /// The operation.
        operation: OperationId,
        /// Its stage.
        stage: ExecutionStage,
    },
    /// Give a run to a worker.
    Start {
        /// The attempt. `Finished` or `Failed` has to follow.
        attempt: AttemptId,
        /// An operation of the run; all have the same action.
        operation: OperationId,
        /// The action.
        action: ActionKey,
    },
    /// Give a run to a peer.
    Forward {
        /// The attempt. `Finished`, `Failed`, or `Peers` without the peer has to follow.
        attempt: AttemptId,
        /// An operation of the run; all have the same action.
        operation: OperationId,
        /// The action.
        action: ActionKey,
        /// The peer.
        peer: PeerId,
        /// Whether the peer has the action already.
        joins: bool,
    },
    /// Give a run to a remote worker. `Finished` or `Failed` has to follow.
    Assign {
        attempt: AttemptId,
        /// An operation of the run; all have the same action.
        operation: OperationId,
        worker: PeerId,
        name: Arc<str>,
        profile: Box<ActionProfile>,
        /// Whether the worker has the action already.
        joins: bool,
    },
    /// Have the worker or the peer end the attempt at once. Its end still has to be reported: until
    /// then it keeps its slot.
    Kill {
        /// The attempt.
        attempt: AttemptId,
    },
    /// End the operation with the result of the attempt that has just finished.
    Complete {
        /// The operation.
        operation: OperationId,
    },
    /// End the operation with an error.
    Fail {
        /// The operation.
        operation: OperationId,
        /// The reason.
        reason: FailReason,
    },
    /// End the operation, because the queue has no node for it.
    Reject { operation: OperationId, refusal: TicketRefusal },
    /// The operation's action was killed for lack of memory, and runs again.
    RetryWithMoreMemory { operation: OperationId },
    /// Drop the state of an ended operation.
    Forget {
        /// The operation.
        operation: OperationId,
    },
}

/// Why an operation was refused. The client may retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefuseReason {
    /// The queue or the table of operations is full.
    Overloaded,
    /// The node shuts down.
    Draining,
}

/// Why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailReason {
    /// A client has cancelled it.
    Cancelled,
    /// It was without listeners for too long.
    Abandoned,
    /// It still waited when the node shut down, or its disk hangs. The client may retry elsewhere.
    Draining,
    /// Too many attempts have failed.
    WorkerFailed,
}
