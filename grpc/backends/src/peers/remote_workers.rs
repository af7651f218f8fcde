//! Reaches the remote workers, which the queue's owner tracks. That may be this node.
//!
//! An action that is granted a worker takes these steps on its client's node:
//!
//! 1. Assign it at the owner, and pass its progress on to the scheduler.
//! 2. Check the worker's result: it is not trusted to have uploaded its outputs.
//! 3. Store the result, with the worker in its provenance.
//!
//! If the owner changes or fails meanwhile, the action is not cancelled. It returns to the queue,
//! and the next owner lets it adopt its own run.

use crate::{
    execution_status::exec_status,
    peers::{
        PeerConnection, PeerNetwork,
        forwarding::{MESSAGE_BYTES_MAX, cancelled_end, fetch_inputs},
        forwarding_result::{end_of_response, unfit_end},
    },
};
use action::{ExecError, ExecuteOutcome};
use futures_util::stream::{self, BoxStream, StreamExt};
use proto::{
    node::{
        ActionProfile, ResultWriter, WorkerAssignment, WorkerCall, WorkerListener, WorkerProgress,
        queue_client::QueueClient, worker_progress::End,
    },
    reapi::{ActionResult, ExecuteResponse},
    remote_worker::SynchronizeResponse,
};
use protocol::{
    error_status::{retryable_status, shorten_message},
    reapi::digest_function_to_proto,
};
use scheduler::{Executions, ForwardedAction, ForwardedActionEnd};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::sync::watch;
use tonic::{Code, Status};

/// How much longer than its timeout a worker may have an action, for its inputs and outputs.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(30 * 60);
/// The time for the owner to answer a cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The progress of an action at a worker, up to its end.
pub type ProgressStream = BoxStream<'static, Result<WorkerProgress, Status>>;

/// The node that owns the queue now.
pub struct QueueOwner {
    executions: Executions,
    /// `None` if it is this node.
    remote: Option<(Arc<PeerNetwork>, Arc<PeerConnection>)>,
    /// `None` outside of a cluster.
    changes: Option<watch::Receiver<Option<String>>>,
}

impl QueueOwner {
    /// # Errors
    /// UNAVAILABLE while the owner's address is not known.
    pub fn find(executions: &Executions, peers: Option<&Arc<PeerNetwork>>) -> Result<Self, Status> {
        let mut changes = peers.map(|peers| peers.queue_owner.subscribe());
        let owner = changes.as_mut().and_then(|changes| changes.borrow_and_update().clone());
        let connect = |(peers, owner): (&Arc<PeerNetwork>, String)| {
            let unknown = || retryable_status(Code::Unavailable, format!("{owner} has left"));
            Ok::<_, Status>((peers.clone(), peers.connection_to(&owner).ok_or_else(unknown)?))
        };
        let remote = peers.zip(owner).map(connect).transpose()?;
        Ok(Self { executions: executions.clone(), remote, changes })
    }

    /// Waits until another node owns the queue.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let changes = self.changes.clone();
        async move {
            match changes {
                // After an error this node has ended.
                Some(mut changes) => drop(changes.changed().await),
                None => std::future::pending().await,
            }
        }
    }

    /// Passes on the call of a worker's thread.
    pub async fn synchronize(&self, call: WorkerCall) -> Result<SynchronizeResponse, Status> {
        let Some((peers, owner)) = &self.remote else {
            return self.executions.synchronize_worker(call).await.map_err(exec_status);
        };
        let mut client = QueueClient::new(owner.connection.clone());
        // The relayed call ends with this one, so that the owner sends no action to a dead worker.
        let (_alive, ended) = tokio::sync::oneshot::channel::<()>();
        let relay = async move {
            tokio::select! {
                response = client.sync_worker(call) => response,
                _ = ended => Err(Status::cancelled("the worker has gone")),
            }
        };
        Ok(peers.call_peer(relay).await?.into_inner())
    }

    async fn assign(&self, assignment: WorkerAssignment) -> Result<ProgressStream, Status> {
        let Some((_, owner)) = &self.remote else {
            return run_locally(&self.executions, assignment).await;
        };
        let client = QueueClient::new(owner.connection.clone());
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(client.run_on_worker(assignment).await?.into_inner().boxed())
    }

    async fn cancel(&self, listener: WorkerListener) {
        let Some((_, owner)) = &self.remote else {
            return self.executions.cancel_on_worker(listener).await;
        };
        let mut client = QueueClient::new(owner.connection.clone());
        // Where this fails, the action becomes an orphan, and is cancelled later.
        let _ = tokio::time::timeout(CANCEL_TIMEOUT, client.cancel_on_worker(listener)).await;
    }
}

/// Assigns an action to a worker that this node tracks.
pub async fn run_locally(
    executions: &Executions,
    assignment: WorkerAssignment,
) -> Result<ProgressStream, Status> {
    let mut progress = executions.run_on_worker(assignment).await.map_err(exec_status)?;
    progress.mark_changed();
    let updates = stream::unfold(progress, async |mut progress| {
        progress.changed().await.ok()?;
        let update = progress.borrow_and_update().clone();
        Some((Ok(update), progress))
    });
    Ok(updates.boxed())
}

/// Runs an action on the worker with this ID.
pub(super) async fn run_on_worker(
    owner: &QueueOwner,
    action: &mut ForwardedAction,
    worker: u64,
    profile: ActionProfile,
) -> ForwardedActionEnd {
    let attempt = action.attempt.clone();
    if let Some(outcome) = attempt.find_cached().await {
        return ForwardedActionEnd::Finished(Box::new(outcome));
    }
    let function = digest_function_to_proto(attempt.action.digest.function());
    let work = match attempt.action.work_for_worker(attempt.queued, function).await {
        Ok(work) => Some(work),
        Err(error) => {
            let outcome = ExecuteOutcome { error: Some(error), ..ExecuteOutcome::default() };
            return ForwardedActionEnd::Finished(Box::new(outcome));
        }
    };
    let listener = WorkerListener { worker, id: uuid::Uuid::new_v4().as_u64_pair().1 };
    let assignment = WorkerAssignment { listener: Some(listener), profile: Some(profile), work };
    let assigned = tokio::select! {
        assigned = owner.assign(assignment) => assigned,
        () = owner.changed() => return ForwardedActionEnd::Declined,
    };
    let mut updates = match assigned {
        Ok(updates) => updates,
        Err(status) if status.code() == Code::ResourceExhausted => {
            return ForwardedActionEnd::Declined;
        }
        Err(status) => return ForwardedActionEnd::Unreachable(shorten_message(status.to_string())),
    };
    let last = match follow(owner, action, listener, &mut updates).await {
        Ok(last) => last,
        Err(end) => return end,
    };
    match last.end {
        Some(End::Response(response)) => {
            finish(action, response, last.caller, last.records_run).await
        }
        Some(End::Failure(why)) => ForwardedActionEnd::Failed(why),
        Some(End::Declined(())) | None => ForwardedActionEnd::Declined,
    }
}

/// Reports the progress of an assigned action, and returns the update with its end.
async fn follow(
    owner: &QueueOwner,
    action: &mut ForwardedAction,
    listener: WorkerListener,
    updates: &mut ProgressStream,
) -> Result<WorkerProgress, ForwardedActionEnd> {
    let mut overdue = pin!(tokio::time::sleep(action.attempt.action.timeout() + TRANSFER_TIME_MAX));
    let mut moved = pin!(owner.changed());
    let end = loop {
        let update = tokio::select! {
            biased;
            update = updates.next() => update,
            _ = action.wait_for_cancel() => break cancelled_end(),
            () = &mut moved => None,
            () = &mut overdue => {
                let why = format!("it is not done {TRANSFER_TIME_MAX:?} after the timeout");
                break ForwardedActionEnd::Failed(why);
            }
        };
        match update {
            Some(Ok(update)) if update.end.is_some() => return Ok(update),
            Some(Ok(update)) if update.is_running => action.report_executing(None, None).await,
            Some(Ok(_)) => action.report_accepted().await,
            Some(Err(_)) | None => return Err(ForwardedActionEnd::Orphaned),
        }
    };
    owner.cancel(listener).await;
    Err(end)
}

/// Checks and stores the response of a worker that has authenticated as `caller`.
async fn finish(
    action: &mut ForwardedAction,
    response: ExecuteResponse,
    caller: String,
    records_run: bool,
) -> ForwardedActionEnd {
    // A thread that has not called since the queue moved may still run the action there.
    let why = response.status.as_ref().map_or("", |status| &status.message);
    if why.contains("Failed to create build directory") && why.contains("exists") {
        return ForwardedActionEnd::Orphaned;
    }
    // The message is a link to a service that does not exist here.
    let response = ExecuteResponse { message: String::new(), cached_result: false, ..response };
    let mut outcome = match end_of_response(response) {
        ForwardedActionEnd::Finished(outcome) => outcome,
        other => return other,
    };
    // From Buildbarn, FAILED_PRECONDITION means that its runner could not start the command.
    if let Some(ExecError::InvalidOutput(why)) = &outcome.error {
        return unfit_end(why);
    }
    if let Some(ExecError::MissingBlobs(missing)) = &outcome.error
        && fetch_inputs(action, missing.clone()).await
    {
        return ForwardedActionEnd::Failed("it did not find inputs that this node has".to_owned());
    }
    let prepared = &action.attempt.action;
    let mut result: ActionResult = outcome.result.take().unwrap_or_default();
    result.execution_metadata.get_or_insert_default().worker = action.peer.to_string();
    match prepared.check_worker_result(&mut result).await {
        Ok(()) => {}
        Err(why) if outcome.error.is_none() => {
            return ForwardedActionEnd::Failed(shorten_message(why));
        }
        // The outputs of an action that was stopped are only for people.
        Err(_) => return ForwardedActionEnd::Finished(outcome),
    }
    let writer =
        ResultWriter { worker_caller: caller, ..prepared.writer_of(&result, &action.peer) };
    let cache = prepared.blobs().clone().with_writer(writer);
    let is_complete = outcome.error.is_none();
    if let Err(error) = prepared.publish(&cache, &result, is_complete).await {
        tracing::warn!(action = %prepared.digest, %error, "can't store a remote worker's result");
    }
    let timed_out = matches!(outcome.error, Some(ExecError::TimedOut));
    if records_run && (is_complete || timed_out) {
        let is_cached = is_complete && prepared.cacheable && result.exit_code == 0;
        cache.action_cache().report_run(prepared.digest, &result, timed_out, is_cached);
    }
    outcome.result = Some(result);
    ForwardedActionEnd::Finished(outcome)
}
