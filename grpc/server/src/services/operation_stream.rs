//! Sends the states of an operation to a client, and records its end for the client's build.

use crate::services::{
    ServiceContext, action_cache::inline_outputs, operation_heartbeat::OperationStream,
};
use action::{ExecError, ExecuteOutcome, PreparedAction, resource_limits::ComputeResources};
use backends::execution_status::exec_status;
use base::{digest::DigestFunction, tier::results::InlineOutputs};
use builds::{
    calls::{ActionEnd, BuildCall},
    findings::queries::flakiness_note,
};
use cache::{Access, action_cache::reused_run};
use futures_util::stream::{self, StreamExt};
use net::auth::{CallerPermit, ClientConnection, RequestHead};
use proto::{
    any::any,
    longrunning::{Operation, operation},
    node::build_action::Lookup,
    reapi::{ActionResult, ExecuteOperationMetadata, ExecuteResponse, execution_stage},
};
use protocol::{
    error_status::{MESSAGE_SEPARATOR, retryable_status, status_to_proto},
    reapi::{digest_function_to_proto, digest_to_proto},
    resource_name::ActionOutputName,
};
use scheduler::{Executions, OperationName, OperationStage, OperationState, OperationWatch};
use std::sync::Arc;
use tonic::Status;

/// Who follows an operation.
pub(super) struct StreamClient {
    /// A node that forwarded the action. It takes the action back at once if this node drains.
    pub(super) is_peer: bool,
    /// The caller's place in the queue; released when the action starts.
    pub(super) permit: Option<CallerPermit>,
    pub(super) build: Option<WaitingBuild>,
    pub(super) connection: Option<Arc<ClientConnection>>,
}

/// The build that waits for an action, if the client names one.
pub(super) struct WaitingBuild {
    pub(super) call: Arc<BuildCall>,
    lookup: Option<Lookup>,
    /// The first output where the client names no target.
    output: String,
    is_cacheable: bool,
    has_secret_variables: bool,
    declared: ComputeResources,
}

impl WaitingBuild {
    /// `lookup`: `None` if the build has counted the action before.
    pub(super) fn of(head: RequestHead<'_>, lookup: Option<Lookup>) -> Option<Self> {
        let call = head.extension::<Arc<BuildCall>>()?.clone();
        Some(Self {
            call,
            lookup,
            output: String::new(),
            is_cacheable: true,
            has_secret_variables: false,
            declared: ComputeResources::default(),
        })
    }

    pub(super) fn for_action(self, action: &PreparedAction) -> Self {
        self.call.begin_wait(action.digest, action.pool());
        let output = action.requester.target.clone();
        Self { output, is_cacheable: action.cacheable, declared: action.reservation, ..self }
    }

    pub(super) fn end_action(self, state: &OperationState) {
        let Some(outcome) = &state.outcome else { return };
        let nothing = ActionResult::default();
        let result = outcome.result.as_ref().unwrap_or(&nothing);
        let end = ActionEnd::with_result(state.action, result);
        let has_succeeded = outcome.error.is_none() && result.exit_code == 0;
        let is_late_hit = outcome.cached && self.lookup != Some(Lookup::Hit);
        let reused = is_late_hit.then(|| reused_run(result)).flatten();
        let declared_or = |declared: u64, used: u64| if declared > 0 { declared } else { used };
        self.call.end_action(ActionEnd {
            cpu_millis: declared_or(self.declared.cpu_millis, end.cpu_millis),
            memory_bytes: declared_or(self.declared.memory_bytes, end.memory_bytes),
            output: self.output,
            lookup: if is_late_hit { Some(Lookup::Hit) } else { self.lookup },
            saved_ms: reused.map_or(0, |run| (run.saved_microseconds / 1000).max(1)),
            is_remote: true,
            has_secret_variables: self.has_secret_variables,
            is_stored: has_succeeded && self.is_cacheable,
            error: outcome.error.as_ref().map(ToString::to_string).unwrap_or_default(),
            ..end
        });
    }
}

/// A client's watch of an operation. If the client goes while the action is queued, the scheduler
/// learns of it before the action would start. It also learns whether the client has cancelled.
struct Listener {
    /// Declared first: it has to be dropped before the scheduler counts the listeners.
    watch: OperationWatch,
    departure: Departure,
}

struct Departure {
    context: ServiceContext,
    /// `None` once it is done.
    operation: Option<OperationName>,
    /// `None` for a peer, which cancels the operation itself if no client wants it.
    connection: Option<Arc<ClientConnection>>,
}

impl Drop for Departure {
    fn drop(&mut self) {
        if let (Some(executions), Some(name)) = (&self.context.executions, self.operation.take()) {
            let has_cancelled = self.connection.iter().any(|it| it.ended.get().is_none());
            executions.note_listener_left(name, has_cancelled);
        }
    }
}

/// Sends the operation now and at each change, until it is done.
pub(super) fn stream_operation(
    context: ServiceContext,
    watch: OperationWatch,
    inline: InlineOutputs,
    mut client: StreamClient,
) -> OperationStream {
    let connection = client.connection.take().filter(|_| !client.is_peer);
    let listener =
        Listener { watch, departure: Departure { context, operation: None, connection } };
    let start = Some((listener, inline, client, true));
    stream::unfold(start, async |state| {
        let (mut listener, inline, mut client, first) = state?;
        let Listener { watch, departure: Departure { context, operation: live, .. } } =
            &mut listener;
        if !first && watch.changed().await.is_err() {
            let message = "the operation has expired; execute the action again".to_owned();
            return Some((Err(retryable_status(tonic::Code::Unavailable, message)), None));
        }
        let mut state = watch.borrow_and_update().clone();
        *live = (state.stage != OperationStage::Completed).then(|| state.name.clone());
        if !client.is_peer && is_ended_by_drain(&state) {
            return Some((Err(status_after_drain(context).await), None));
        }
        if !client.is_peer {
            note_flakiness(context, &mut state).await;
            context
                .delay_missing_inputs(state.outcome.as_ref().and_then(|it| it.error.as_ref()))
                .await;
        }
        let operation = make_operation(context, &state, &inline).await;
        client.permit = client.permit.filter(|_| state.stage == OperationStage::Queued);
        if operation.done
            && let Some(mut build) = client.build.take()
        {
            if let Some(outcome) = &state.outcome
                && let Some(result) = &outcome.result
                && (result.exit_code != 0 || matches!(outcome.error, Some(ExecError::TimedOut)))
            {
                let read = context.builds.has_secret_variables(&state.instance, state.action);
                build.has_secret_variables = Box::pin(read).await;
            }
            build.end_action(&state);
        }
        let next = (!operation.done).then_some((listener, inline, client, false));
        Some((Ok(operation), next))
    })
    .boxed()
}

/// Whether an action was not started because the node drains.
fn is_ended_by_drain(state: &OperationState) -> bool {
    let error = state.outcome.as_ref().and_then(|outcome| outcome.error.as_ref());
    matches!(error, Some(ExecError::Draining))
}

/// The status for a client whose action a draining node does not start. It comes when the node
/// closes its connections: clients try again for a few seconds only, and a drain can take minutes.
/// It ends the call, because Buck2 does not try again after a status in an ExecuteResponse.
pub(super) async fn status_after_drain(context: &ServiceContext) -> Status {
    let mut closing = context.closing.clone();
    // After an error the node has ended.
    let _ = closing.wait_for(|closing| *closing).await;
    exec_status(ExecError::Draining)
}

/// The operation without inlined outputs, for the Operations service.
pub(crate) async fn operation_without_outputs(
    context: &ServiceContext,
    state: &OperationState,
) -> Operation {
    make_operation(context, state, &InlineOutputs::default()).await
}

pub(super) async fn make_operation(
    context: &ServiceContext,
    state: &OperationState,
    inline: &InlineOutputs,
) -> Operation {
    let stage = match state.stage {
        OperationStage::Queued => execution_stage::Value::Queued,
        OperationStage::Executing => execution_stage::Value::Executing,
        OperationStage::Completed => execution_stage::Value::Completed,
    };
    let node_id = context.executions.as_ref().map_or("", Executions::node_id);
    let worker = state.peer.as_deref().unwrap_or(node_id);
    let partial = match &state.outcome {
        Some(outcome) => outcome.result.as_ref().and_then(|done| done.execution_metadata.clone()),
        None => Some(state.times.metadata(worker)),
    };
    let [stdout_stream_name, stderr_stream_name] = output_stream_names(state);
    let metadata = ExecuteOperationMetadata {
        stage: stage as i32,
        stdout_stream_name,
        stderr_stream_name,
        action_digest: Some(digest_to_proto(&state.action)),
        digest_function: digest_function_to_proto(state.action.function()),
        partial_execution_metadata: partial,
    };
    let result = match &state.outcome {
        Some(outcome) => {
            let function = state.action.function();
            let response = make_execute_response(context, function, outcome, inline).await;
            Some(operation::Result::Response(any(&response)))
        }
        None => None,
    };
    Operation {
        name: state.name.to_string(),
        metadata: Some(any(&metadata)),
        done: result.is_some(),
        result,
    }
}

/// ByteStream names to read standard output and error of a running action. Empty before it runs,
/// after it has ended, and where a peer runs it that does not offer them.
fn output_stream_names(state: &OperationState) -> [String; 2] {
    let output_operation =
        state.output_operation.as_ref().filter(|_| state.stage == OperationStage::Executing);
    [
        base::reapi::output_stream::OutputStream::Stdout,
        base::reapi::output_stream::OutputStream::Stderr,
    ]
    .map(|stream| {
        output_operation.map_or_else(String::new, |operation| {
            let (instance, operation) = (state.instance.to_string(), operation.to_string());
            ActionOutputName { instance, operation, stream }.to_string()
        })
    })
}

async fn make_execute_response(
    context: &ServiceContext,
    function: DigestFunction,
    outcome: &ExecuteOutcome,
    inline: &InlineOutputs,
) -> ExecuteResponse {
    outcome.cache_write.wait().await;
    let mut result = outcome.result.clone();
    if let Some(result) = &mut result {
        inline_outputs(&context.cache.cas("", Access::Operator), function, result, inline).await;
    }
    let status = match &outcome.error {
        Some(error) => status_to_proto(&exec_status(error)),
        None => proto::rpc::Status::default(),
    };
    let texts = [status.message.as_str(), &outcome.note];
    let texts: Vec<&str> = texts.into_iter().filter(|text| !text.is_empty()).collect();
    let message = texts.join(MESSAGE_SEPARATOR);
    ExecuteResponse {
        result,
        cached_result: outcome.cached,
        message,
        status: Some(status),
        ..ExecuteResponse::default()
    }
}

/// Adds a note to the outcome of a failed action whose digest has also passed.
async fn note_flakiness(context: &ServiceContext, state: &mut OperationState) {
    let Some(outcome) = state.outcome.as_mut() else { return };
    let has_failed = match &outcome.error {
        Some(error) => matches!(error, ExecError::TimedOut),
        None => !outcome.cached && outcome.result.as_ref().is_some_and(|one| one.exit_code != 0),
    };
    if has_failed
        && let Some(note) = flakiness_note(&context.builds, &state.instance, state.action).await
    {
        let known = &mut Arc::make_mut(outcome).note;
        *known = if known.is_empty() { note } else { [known, MESSAGE_SEPARATOR, &note].concat() };
    }
}
