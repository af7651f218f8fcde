//! Runs actions on other nodes. The scheduler decides which action goes to which node.
//!
//! 1. Call Execute on the peer, which reads the inputs from this node.
//! 2. Pass the stages of the operation on to the scheduler.
//! 3. Fetch all outputs that the result refers to, and store the result.
//! 4. Report the end. An action that failed because of the peer returns to the queue. So does one
//!    whose inputs the peer did not find, if this node finds them: another node may have been slow.
//!
//! When the client cancels the action, the peer is told to cancel its operation. A peer that seems
//! to be gone is not: if it has only stalled, the next attempt joins its run.

use crate::peers::{
    PeerConnection, PeerNetwork, forwarding_result,
    input_hints::INPUT_HINTS_HEADER,
    remote_workers::{QueueOwner, run_on_worker},
};
use action::{ExecError, ExecuteOutcome, PreparedAction};
use base::{digest::Digest, trace};
use futures_util::future::{Either, select};
use proto::{
    execution::next_update,
    longrunning::{CancelOperationRequest, Operation, operations_client::OperationsClient},
    reapi::{
        ActionResult, ExecuteRequest, ExecuteResponse, ExecutionPolicy,
        execution_client::ExecutionClient, execution_stage::Value as Stage,
    },
};
use protocol::{
    error_status,
    reapi::{REQUEST_METADATA_HEADER, digest_function_to_proto, digest_to_proto},
};
use scheduler::{Cancellation, Executions, ForwardedAction, ForwardedActionEnd};
use std::{pin::pin, sync::Arc, time::Duration};
use tonic::{Streaming, metadata::MetadataValue};

/// Names the caller whose persistent workers may run a forwarded action.
pub const WORKER_OWNER_HEADER: &str = "ringforge-worker-owner-bin";
/// The same for a caller who may not store results. Earlier versions give it no worker.
pub const PRIVATE_WORKER_OWNER_HEADER: &str = "ringforge-private-worker-owner-bin";
/// Names the authenticated client of a forwarded action, for the provenance of its result.
pub const WRITER_HEADER: &str = "ringforge-writer-bin";
/// Microseconds from the client's call until the action was forwarded. The executor counts them as
/// time in the queue. Unlike a timestamp, they do not depend on the clocks of the two nodes.
pub const WAITED_HEADER: &str = "ringforge-waited-micros";
/// Says that the client has a grant for each secret of a forwarded action. Earlier versions forward
/// actions without that check, and lack this header.
pub const SECRETS_GRANTED_HEADER: &str = "ringforge-secrets-granted";
/// Says that no client of a forwarded action demands a real run, whatever `skip_cache_lookup` is.
pub const ACCEPTS_REUSE_HEADER: &str = "ringforge-accepts-reuse";
/// The time for a peer to answer a cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
/// A slow disk of this node must not delay an action that runs elsewhere.
const HINTS_TIMEOUT: Duration = Duration::from_millis(100);
/// Bytes of the largest response: a result with all its outputs.
pub(super) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Runs the actions that the scheduler forwards, until the scheduler stops. A standalone node has
/// no `peers`, but may have remote workers.
pub async fn run_forwarded_actions(
    actions: async_channel::Receiver<ForwardedAction>,
    executions: Executions,
    peers: Option<Arc<PeerNetwork>>,
) {
    // The scheduler limits their number.
    while let Ok(mut action) = actions.recv().await {
        let (executions, peers) = (executions.clone(), peers.clone());
        let context = action.attempt.trace.as_ref().map(|trace| trace.context().clone());
        let run = async move {
            let unknown = || ForwardedActionEnd::Unreachable("its address is not known".to_owned());
            let end = match action.worker.take() {
                Some((worker, profile)) => match QueueOwner::find(&executions, peers.as_ref()) {
                    Ok(owner) => run_on_worker(&owner, &mut action, worker, *profile).await,
                    Err(_) => unknown(),
                },
                None => match peers.and_then(|peers| peers.connection_to(&action.peer)) {
                    Some(peer) => forward_action(&peer, &mut action).await,
                    None => unknown(),
                },
            };
            action.report_end(end).await;
        };
        tokio::spawn(trace::in_context(context, run));
    }
}

async fn forward_action(peer: &PeerConnection, action: &mut ForwardedAction) -> ForwardedActionEnd {
    let mut client =
        ExecutionClient::new(peer.connection.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = request_with_headers(peer, action).await;
    let call = client.execute(request);
    let answer = match select(pin!(call), pin!(action.wait_for_cancel())).await {
        Either::Left((answer, _)) => answer,
        // Dropping the call cancels it.
        Either::Right(_) => return cancelled_end(),
    };
    let mut stream = match answer {
        Ok(response) => response.into_inner(),
        Err(status) => {
            let runs_here = action.attempt.action.runs_here;
            return forwarding_result::end_of_refused_call(&status, runs_here);
        }
    };
    let response = match follow_execution(peer, action, &mut stream).await {
        Ok(response) => response,
        Err(end) => return end,
    };
    match forwarding_result::end_of_response(response) {
        ForwardedActionEnd::Finished(outcome) => {
            if let Some(ExecError::MissingBlobs(missing)) = &outcome.error
                && fetch_inputs(action, missing.clone()).await
            {
                let why = "it did not find inputs that this node has now".to_owned();
                return ForwardedActionEnd::Failed(why);
            }
            fetch_outputs(peer, action, outcome).await
        }
        other => other,
    }
}

async fn request_with_headers(
    peer: &PeerConnection,
    action: &ForwardedAction,
) -> tonic::Request<ExecuteRequest> {
    let mut request = tonic::Request::new(execute_request(action));
    if let Some(metadata) = action.attempt.action.requester.encode() {
        request
            .metadata_mut()
            .insert_bin(REQUEST_METADATA_HEADER, MetadataValue::from_bytes(&metadata));
    }
    if let Some(owner) = &action.attempt.action.worker_owner {
        let header =
            if owner.is_private { PRIVATE_WORKER_OWNER_HEADER } else { WORKER_OWNER_HEADER };
        request.metadata_mut().insert_bin(header, MetadataValue::from_bytes(owner.name.as_bytes()));
    }
    let writer = MetadataValue::from_bytes(action.attempt.action.written_by.as_bytes());
    request.metadata_mut().insert_bin(WRITER_HEADER, writer);
    let waited = u64::try_from(action.attempt.waited().as_micros()).unwrap_or(u64::MAX);
    request.metadata_mut().insert(WAITED_HEADER, waited.into());
    if action.attempt.accepts_reuse {
        request.metadata_mut().insert(ACCEPTS_REUSE_HEADER, MetadataValue::from_static("true"));
    }
    if !action.attempt.action.secrets.is_empty() {
        request.metadata_mut().insert(SECRETS_GRANTED_HEADER, MetadataValue::from_static("true"));
    }
    let prepared = &action.attempt.action;
    let local = prepared.blobs().local();
    let hints = peer.input_hints.encode(&local, prepared.command_digest, prepared.input_root);
    if let Ok(hints) = tokio::time::timeout(HINTS_TIMEOUT, hints).await {
        request.metadata_mut().insert_bin(INPUT_HINTS_HEADER, MetadataValue::from_bytes(&hints));
    }
    request
}

fn execute_request(action: &ForwardedAction) -> ExecuteRequest {
    let prepared = &action.attempt.action;
    ExecuteRequest {
        instance_name: prepared.instance.clone(),
        skip_cache_lookup: !action.attempt.checks_cache,
        action_digest: Some(digest_to_proto(&prepared.digest)),
        execution_policy: Some(ExecutionPolicy { priority: action.attempt.priority }),
        digest_function: digest_function_to_proto(prepared.digest.function()),
        ..ExecuteRequest::default()
    }
}

/// Reports the stages of the operation, and returns its response.
async fn follow_execution(
    peer: &PeerConnection,
    action: &mut ForwardedAction,
    stream: &mut Streaming<Operation>,
) -> Result<ExecuteResponse, ForwardedActionEnd> {
    let is_joinable = action.attempt.action.cacheable;
    let mut name = None;
    loop {
        let update = match select(pin!(next_update(stream)), pin!(action.wait_for_cancel())).await {
            Either::Left((update, _)) => update,
            Either::Right((cancellation, _)) => {
                if cancellation == Cancellation::Unwanted || !is_joinable {
                    cancel_operation(peer, name).await;
                }
                return Err(cancelled_end());
            }
        };
        let update = update.map_err(|error| {
            let message = error_status::shorten_message(error.to_string());
            ForwardedActionEnd::Failed(message)
        })?;
        if name.is_none() {
            action.report_accepted().await;
            name = Some(update.operation);
        }
        if let Some(response) = update.response {
            return Ok(response);
        }
        let metadata = update.metadata;
        if metadata.stage == Stage::Executing as i32 {
            let followed_by = name.as_deref().filter(|_| !metadata.stdout_stream_name.is_empty());
            let times = metadata.partial_execution_metadata.as_ref();
            action.report_executing(times, followed_by).await;
        }
    }
}

/// Cancels the operation on the peer, which would otherwise notice much later.
async fn cancel_operation(peer: &PeerConnection, name: Option<String>) {
    let Some(name) = name else { return };
    let mut client = OperationsClient::new(peer.connection.clone());
    let cancel = client.cancel_operation(CancelOperationRequest { name });
    // Where this fails, the action only wastes some time of the peer.
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, cancel).await;
}

pub(super) fn cancelled_end() -> ForwardedActionEnd {
    let error = Some(ExecError::Cancelled);
    ForwardedActionEnd::Finished(Box::new(ExecuteOutcome { error, ..ExecuteOutcome::default() }))
}

/// Fetches inputs that a peer did not find. Returns whether all are available: the client would not
/// upload them again.
pub(super) async fn fetch_inputs(action: &mut ForwardedAction, missing: Vec<Digest>) -> bool {
    let blobs = action.attempt.action.blobs().clone();
    match select(pin!(blobs.make_available(missing)), pin!(action.wait_for_cancel())).await {
        Either::Left((missing, _)) => missing.is_ok_and(|missing| missing.is_empty()),
        Either::Right(_) => false,
    }
}

/// Makes sure that clients can read the outputs of the result, and that the result is stored.
async fn fetch_outputs(
    peer: &PeerConnection,
    action: &mut ForwardedAction,
    mut outcome: Box<ExecuteOutcome>,
) -> ForwardedActionEnd {
    let Some(result) = outcome.result.take() else {
        return ForwardedActionEnd::Finished(outcome);
    };
    let prepared = action.attempt.action.clone();
    let fetch = fetch_result_blobs(peer, &prepared, &result);
    let is_published = match select(pin!(fetch), pin!(action.wait_for_cancel())).await {
        // The peer may have another upstream, or none.
        Either::Left((Ok(is_replicated), _)) => {
            is_replicated && !prepared.blobs().writes_upstream()
        }
        Either::Left((Err(why), _)) if outcome.error.is_none() => {
            return ForwardedActionEnd::Failed(why);
        }
        // The outputs of an action that was stopped are only for people.
        Either::Left((Err(_), _)) => return ForwardedActionEnd::Finished(outcome),
        Either::Right(_) => return cancelled_end(),
    };
    if !is_published {
        let cache = prepared.cache_for(&result, &action.peer);
        if let Err(error) = prepared.publish(&cache, &result, outcome.error.is_none()).await {
            let action = &prepared.digest;
            tracing::warn!(%action, %error, "can't store the result of a forwarded action");
        }
    }
    outcome.result = Some(result);
    ForwardedActionEnd::Finished(outcome)
}

/// Fetches the outputs from the peer, unless it has replicated them. Returns whether it has.
async fn fetch_result_blobs(
    peer: &PeerConnection,
    prepared: &PreparedAction,
    result: &ActionResult,
) -> Result<bool, String> {
    let (blobs, function) = (prepared.blobs(), prepared.digest.function());
    if peer.shares_cache
        && let Ok(Some(outputs)) = blobs.action_cache().outputs(function, result).await
        && blobs.find_missing(outputs).await.is_ok_and(|missing| missing.is_empty())
    {
        return Ok(true);
    }
    let blobs = blobs.clone().with_peer(peer.upstream.clone(), true);
    let blobs_of_result = blobs.action_cache().outputs(function, result).await;
    let blobs_of_result = blobs_of_result.map_err(|error| error.to_string())?;
    let blobs_of_result =
        blobs_of_result.ok_or_else(|| "its result refers to a tree that is missing".to_owned())?;
    let missing = blobs.make_available(blobs_of_result).await;
    let missing = missing.map_err(|error| error.to_string())?;
    match missing.first() {
        None => Ok(false),
        Some(digest) => Err(format!("its result refers to {digest}, which is missing")),
    }
}
