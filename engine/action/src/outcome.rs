//! How an execution ends: its result, or the error that a client is told.

use crate::size::ActionSize;
use base::{blob_error::BlobError, digest::Digest, reapi::message::MessageError};
use futures_util::future::Shared;
use proto::reapi::ActionResult;
use std::{io, sync::Arc};
use tokio::sync::oneshot;

/// Why an action has no result, or was not accepted.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ExecError {
    /// The action, its command or its inputs are malformed, or ask for something unsupported.
    #[error("{0}")]
    Invalid(String),
    /// A limit of [`ExecLimits`](crate::ExecLimits) is exceeded.
    #[error("{0}")]
    TooLarge(String),
    /// These blobs are missing. The client may upload them and call again.
    #[error("{} blobs are missing, including {}", .0.len(), format_digests(.0))]
    MissingBlobs(Vec<Digest>),
    /// No worker can run this action, now or later.
    #[error("{0}")]
    NoWorker(String),
    /// The action's container image can't be fetched now. The client may retry.
    #[error("{0}")]
    ImageUnavailable(String),
    /// An output of the action can't be stored as what the command declared.
    #[error("{0}")]
    InvalidOutput(String),
    /// The action ran longer than its timeout. siso knows a timeout by exactly these words, and
    /// starts the action again after any others.
    #[error("execution timeout exceeded")]
    TimedOut,
    /// The kernel killed a process of the action because the machine ran out of memory. The action
    /// was within its own limit, if it had one, and may succeed with a larger reservation.
    #[error("{message}")]
    OutOfMemory {
        /// The most memory that the action was seen to use.
        peak_bytes: u64,
        /// For people.
        message: String,
    },
    /// A client cancelled the execution.
    #[error("the execution was cancelled")]
    Cancelled,
    /// No client was left that waited for the execution.
    #[error("the execution was cancelled: no client was waiting for it (execution.abandon_after)")]
    Abandoned,
    /// The queue is full. The client may retry.
    #[error("too many actions are queued (execution.queue_max, execution.operations_max)")]
    Overloaded,
    /// No known node can run this action, but not all nodes were heard. The client may retry.
    #[error("{0}")]
    Unsettled(String),
    /// The node shuts down. The client may retry at another node.
    #[error("the node is draining")]
    Draining,
    /// This node knows no operation of this name.
    #[error("operation {0:?} was not found")]
    UnknownOperation(String),
    /// The node failed, not the action. The client may retry.
    #[error("worker: {0}")]
    WorkerFailed(String),
    /// The node could not build the action's sandbox. The client may retry.
    #[error("worker: sandbox: {0}")]
    Sandbox(sandbox::StepFailure),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] BlobError),
    /// A file operation outside the store failed.
    #[error("disk: {0}")]
    Disk(Arc<io::Error>),
}

/// The first two digests; an error message has no room for thousands.
fn format_digests(digests: &[Digest]) -> String {
    let first: Vec<String> = digests.iter().take(2).map(Digest::to_string).collect();
    first.join(", ")
}

impl ExecError {
    /// A blob that was evicted after it had been found is reported as a missing input.
    pub fn from_blob_error(error: BlobError) -> Self {
        match error {
            BlobError::NotFound(digest) => Self::MissingBlobs(vec![digest]),
            other => Self::Store(other),
        }
    }
}

impl From<MessageError> for ExecError {
    fn from(error: MessageError) -> Self {
        match error {
            MessageError::Invalid(text) => Self::Invalid(text),
            MessageError::TooLarge(text) => Self::TooLarge(text),
        }
    }
}

impl From<io::Error> for ExecError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull => Self::Store(BlobError::Full),
            _ => Self::Disk(Arc::new(error)),
        }
    }
}

impl From<rustix::io::Errno> for ExecError {
    fn from(error: rustix::io::Errno) -> Self {
        io::Error::from(error).into()
    }
}

/// How an execution ended.
#[derive(Clone, Debug, Default)]
pub struct ExecuteOutcome {
    /// The result. Beside an error it holds what there is, such as stdout and stderr, for people.
    pub result: Option<ActionResult>,
    /// Why the execution failed. A command that exits with 1 is a result, not an error.
    pub error: Option<ExecError>,
    /// Whether the result came from the action cache.
    pub cached: bool,
    /// Whether the result must not be cached, because a shortage of space may have affected it.
    pub is_doubtful: bool,
    /// A message for people, such as which limit the action hit; may be empty.
    pub note: String,
    /// What the command used, if a worker of this node ran it to its exit or its timeout.
    pub measured: Option<ActionSize>,
    /// The write of the result to the action cache, to be awaited before the client is answered.
    pub cache_write: CacheWrite,
}

/// A write of a result to the action cache that may still be going on. A client may look for the
/// result as soon as it is answered, so whoever answers waits for this first.
#[derive(Clone, Debug, Default)]
pub struct CacheWrite(pub Option<Shared<oneshot::Receiver<()>>>);

impl CacheWrite {
    /// Waits until the result is stored, or the write has failed. Returns at once where no write
    /// was started.
    pub async fn wait(&self) {
        if let Some(done) = &self.0 {
            // An error means that the worker which wrote the result has ended.
            let _ = done.clone().await;
        }
    }
}
