//! An operation: one Execute call, as clients see it.

use action::{ExecuteOutcome, PreparedAction};
use base::{digest::Digest, reapi::stages::Timestamps};
use std::{sync::Arc, time::SystemTime};
use tokio::sync::watch;

/// An operation's name on the wire: `node:uuid`.
pub type OperationName = Arc<str>;

/// REAPI's execution stages, without `CACHE_CHECK`: that one ends before an operation is queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationStage {
    /// It waits for a worker, or the worker lays out its inputs.
    Queued,
    /// Its command runs.
    Executing,
    /// It has ended.
    Completed,
}

/// The state of an operation at one moment.
#[derive(Clone, Debug)]
pub struct OperationState {
    /// The operation's name.
    pub name: OperationName,
    /// The digest of its action.
    pub action: Digest,
    /// How far it is.
    pub stage: OperationStage,
    /// When it went through each step so far.
    pub times: Timestamps,
    /// The peer that runs the action; `None` for this node.
    pub peer: Option<Arc<str>>,
    /// The instance that it belongs to.
    pub instance: Arc<str>,
    /// The operation whose name finds the action's live output: this one, or the peer's. `None`
    /// where there is no live output.
    pub output_operation: Option<Arc<str>>,
    /// How it ended, once its stage is `Completed`.
    pub outcome: Option<Arc<ExecuteOutcome>>,
}

/// Follows the state of an operation. As long as somebody holds one, the operation has a listener.
pub type OperationWatch = watch::Receiver<OperationState>;

impl OperationState {
    pub(crate) fn new_queued(
        name: OperationName,
        action: &PreparedAction,
        queued: SystemTime,
    ) -> Self {
        Self {
            name,
            action: action.digest,
            instance: action.instance.as_str().into(),
            output_operation: None,
            stage: OperationStage::Queued,
            times: Timestamps::queued_at(queued),
            peer: None,
            outcome: None,
        }
    }
}
