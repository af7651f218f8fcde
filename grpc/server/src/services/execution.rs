//! Execution: executes an action and reports its progress as a stream of operations.
//!
//! Errors of the action are in the ExecuteResponse, because REAPI forbids `Operation.error`. A
//! stream ends only with a finished operation.

use crate::{
    metrics::LookupKind,
    services::{
        ServiceContext,
        action_cache::{inline_outputs, is_valid_result},
        legacy_symlinks::with_legacy_symlinks,
        operation_heartbeat::{
            OperationStream, WITHHOLD_TIME_MAX, start_with_heartbeat, start_withheld,
            with_heartbeat,
        },
    },
};
use backends::peers::{
    forwarding::{SECRETS_GRANTED_HEADER, WAITED_HEADER, WORKER_OWNER_HEADER, WRITER_HEADER},
    input_hints::{INPUT_HINTS_HEADER, decode_input_hints},
};
use base::{
    digest::{Digest, DigestFunction, digest_from_proto},
    trace,
};
use builds::{
    calls::{ActionEnd, BuildCall},
    findings::queries::flakiness_note,
};
use cache::{
    Access, Cas,
    action_cache::{CompleteResult, InlineOutputs},
};
use config::grants::NamedPermission;
use exec::{
    ExecError, ExecuteCall, ExecuteOutcome, Executions, OperationName, OperationStage,
    OperationState, OperationWatch, PreparedAction, RefusedAction, Requester,
};
use futures_util::{
    future::select,
    stream::{self, StreamExt},
};
use net::{
    auth::{CallerPermit, Permission, RequestHead},
    protocol::{
        call_order::{CallOrder, Turn},
        error_status::{
            MESSAGE_SEPARATOR, blob_status, exec_status, retryable_status, shorten_message,
            status_to_proto,
        },
        reapi::{
            decode_binary_header, digest_function_to_proto, digest_to_proto, parse_digest,
            parse_digest_function,
        },
        resource_name::ActionOutputName,
    },
};
use proto::{
    any::any,
    longrunning::{Operation, operation},
    node::build_action::Lookup,
    reapi::{
        ActionResult, ExecuteOperationMetadata, ExecuteRequest, ExecuteResponse, ExecutionPolicy,
        WaitExecutionRequest, execution_server::Execution, execution_stage,
    },
};
use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Code, Request, Response, Status};

/// BuildBuddy changes the action by these headers. Ignoring one would cache a wrong result.
const PLATFORM_HEADERS: [&str; 7] = [
    "x-buildbuddy-platform.container-image",
    "x-buildbuddy-platform.env-overrides",
    "x-buildbuddy-platform.env-overrides-base64",
    "x-buildbuddy-platform.extra-args",
    "x-buildbuddy-platform.run-under",
    "x-buildbuddy-platform.secret-env-overrides",
    "x-buildbuddy-platform.secret-env-overrides-base64",
];

/// How long an action waits for the cache lookups of those that its client sent earlier.
const ORDER_WAIT_MAX: Duration = Duration::from_millis(50);
/// Buck2 repeats Execute only if it fails before the response headers, and has no WaitExecution.
const TOOL_WITHOUT_RESUMPTION: &str = "buck2";
/// Covers the time between the scheduler's start of a drain and this service's knowing of it.
const DRAIN_NOTICE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct ExecutionService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Execution for ExecutionService {
    async fn execute(
        &self,
        request: Request<ExecuteRequest>,
    ) -> Result<Response<OperationStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let is_peer = RequestHead::of(&metadata, &extensions).claims_to_be_peer();
        let requester = requester(RequestHead::of(&metadata, &extensions));
        let is_withheld = requester.tool == TOOL_WITHOUT_RESUMPTION;
        // `start` refuses the call on a node without executions.
        let executions = self.context.executions.as_ref();
        let name = executions.map(Executions::new_operation_name).unwrap_or_default();
        let (action_digest, function) = (request.action_digest.clone(), request.digest_function);
        let (service, operation) = (self.clone(), name.clone());
        // A peer's actions have passed the queue already.
        let turn = extensions.get().filter(|_| !is_peer).map(CallOrder::take_turn);
        let start = async move {
            let head = RequestHead::of(&metadata, &extensions);
            let started = service.start(head, &request, requester, operation, turn).await;
            started.inspect_err(|status| service.record_refusal(head, &request, status))
        };
        if is_peer {
            // A forwarding node takes the first operation to mean that the action is accepted. It
            // sends heartbeats to its client itself.
            return start.await.map(Response::new);
        }
        let start = trace::in_context(trace::current_context(), start);
        let placeholder = || {
            let metadata = ExecuteOperationMetadata {
                stage: execution_stage::Value::Queued as i32,
                action_digest,
                digest_function: function,
                ..ExecuteOperationMetadata::default()
            };
            Operation {
                name: name.to_string(),
                metadata: Some(any(&metadata)),
                ..Default::default()
            }
        };
        if is_withheld {
            let is_stopping = || executions.is_some_and(|all| all.load().borrow().draining);
            let started = start_withheld(start, placeholder, is_stopping, self.timer());
            return started.await.map(Response::new);
        }
        start_with_heartbeat(start, placeholder, self.timer()).await.map(Response::new)
    }

    async fn wait_execution(
        &self,
        request: Request<WaitExecutionRequest>,
    ) -> Result<Response<OperationStream>, Status> {
        let (metadata, extensions, WaitExecutionRequest { name }) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        if let Some((peers, connection)) = self.context.operation_node(&name, head)? {
            let operations = peers.wait_execution_on_peer(&connection, name);
            return Ok(Response::new(with_heartbeat(operations, self.timer())));
        }
        let watch = self.context.executions()?.watch_operation(&name).await;
        let watch = watch.map_err(exec_status)?;
        if is_abandoned(&watch) {
            // A client that comes back too late executes again after NOT_FOUND, as REAPI wants it.
            // Some give up after CANCELLED.
            return Err(exec_status(ExecError::UnknownOperation(name)));
        }
        let is_peer = self.context.requesting_peer(head)?.is_some();
        head.report_instance(&watch.borrow().instance);
        let build = WaitingBuild::of(head, None);
        build.iter().for_each(|build| build.call.begin_wait(watch.borrow().action, ""));
        let client = StreamClient { is_peer, permit: None, build };
        let inline = InlineOutputs::default();
        let operations = stream_operation(self.context.clone(), watch, inline, client);
        Ok(Response::new(with_heartbeat(operations, self.timer())))
    }
}

impl ExecutionService {
    /// Timers of the control runtime: those of a data core are not `Send`.
    fn timer(&self) -> impl Fn(Duration) -> tokio::time::Sleep + Send + use<> {
        let control = self.context.control_runtime.clone();
        move |duration| {
            let _control = control.enter();
            tokio::time::sleep(duration)
        }
    }

    /// Answers from the action cache, or queues the action, as the operation `name`.
    async fn start(
        &self,
        head: RequestHead<'_>,
        request: &ExecuteRequest,
        requester: Requester,
        name: OperationName,
        turn: Option<Turn>,
    ) -> Result<OperationStream, Status> {
        let called = Instant::now();
        let blobs = self.context.cas_for(head, &request.instance_name, Permission::Execute)?;
        let function = parse_digest_function(request.digest_function)?;
        let action = parse_digest(request.action_digest.as_ref(), function)?;
        let inline = InlineOutputs {
            stdout: request.inline_stdout,
            stderr: request.inline_stderr,
            files: request.inline_output_files.clone(),
        };
        let executions = self.context.executions()?;
        // A node that forwards an action has its inputs, or knows where they are. If it shares the
        // cache it is queried last, so that it does not carry its client's whole build.
        let peer = self.context.requesting_peer(head)?;
        let blobs = match (&peer, &self.context.peering) {
            (Some(peer), Some(peers)) => {
                blobs.with_peer(peer.upstream.clone(), peers.keeps_cache_apart(head))
            }
            _ => blobs,
        }
        .without_absence_cache();
        let cached = match request.skip_cache_lookup {
            true => None,
            false => self.cached_operation(&name, &blobs, action).await?,
        };
        let lookup = self.count_lookup(head, request, action, cached.is_some());
        if let Some(state) = cached {
            drop(turn);
            let operation = make_operation(&self.context, &state, &inline).await;
            if let Some(build) = WaitingBuild::of(head, Some(lookup)) {
                build.end_action(&state);
            }
            return Ok(stream::iter([Ok(operation)]).boxed());
        }
        let permit = head
            .caller()?
            .reserve_queue_place()
            .map_err(|denied| self.context.denial_status(&denied))?;
        prefetch_hinted(head, &blobs, action).await;
        let instance = &request.instance_name;
        let prepared = executions.prepare(&blobs, instance, action, peer.is_some()).await;
        let mut prepared = match prepared {
            Err(error) => return Err(self.refusal_status(error, peer.is_some()).await),
            Ok(prepared) => prepared,
        };
        self.authorize_action(head, &prepared, peer.is_some())?;
        prepared.set_requester(requester);
        prepared.set_caller_name(&head.caller()?.to_string());
        prepared.written_by = client_name(head, peer.is_some())?;
        prepared.skips_cache = request.skip_cache_lookup;
        prepared.caller = self.persistent_worker_owner(head, instance, peer.is_some());
        // A forwarding node has to know quickly whether the action is accepted. A limited caller
        // gets its place in the queue back when the action starts.
        prepared.immediate_updates = peer.is_some() || permit.is_some();
        let build = WaitingBuild::of(head, Some(lookup)).map(|build| build.for_action(&prepared));
        self.wait_for_turn(turn).await;
        let call = describe_call(head, request, &prepared, called, peer.is_some());
        let watch = match executions.execute(name, prepared, call).await {
            Err(error) => return Err(self.refusal_status(error, peer.is_some()).await),
            Ok(watch) => watch,
        };
        let client = StreamClient { is_peer: peer.is_some(), permit, build };
        Ok(stream_operation(self.context.clone(), watch, inline, client))
    }

    /// Checks the grants for an action's pool and secrets, before its caller starts or joins a run.
    fn authorize_action(
        &self,
        head: RequestHead<'_>,
        action: &PreparedAction,
        is_peer: bool,
    ) -> Result<(), Status> {
        if is_peer && !action.secrets.is_empty() && head.header(SECRETS_GRANTED_HEADER).is_none() {
            return Err(Status::failed_precondition(
                "the client's node has not checked the grants for the action's secrets: update it, \
                 and remove env-secrets from its execution.platform",
            ));
        }
        if !is_peer && self.context.authenticator.is_pool_restricted(action.pool()) {
            (head.caller()?)
                .check_named_permission(NamedPermission::Pool, action.pool(), &action.instance)
                .map_err(|denied| self.context.denial_status(&denied))?;
        }
        if let Some(name) = PLATFORM_HEADERS.iter().find(|name| head.header(name).is_some()) {
            return Err(Status::failed_precondition(format!(
                "the header {name} is not supported: use platform properties, and \"env-secrets\" \
                 for secrets (execution.secrets)"
            )));
        }
        for secret in action.secrets.iter().filter(|_| !is_peer) {
            let digest = action.digest.to_string();
            (self.context.authenticator)
                .authorize_secret(head, secret, &action.instance, &digest)
                .map_err(|denied| self.context.denial_status(&denied))?;
        }
        Ok(())
    }

    /// Counts the cache lookup of an Execute call, unless GetActionResult or the forwarding node
    /// has counted it already. Returns its outcome.
    fn count_lookup(
        &self,
        head: RequestHead<'_>,
        request: &ExecuteRequest,
        action: Digest,
        is_hit: bool,
    ) -> Lookup {
        let (lookups, instance) = (&self.context.lookups, &request.instance_name);
        // In a cluster, GetActionResult may have gone to another node.
        let may_have_looked_up = self.context.peering.is_some()
            && !request.skip_cache_lookup
            && head.connection().is_some_and(|client| client.looks_up_results.get().is_some());
        let earlier = match head.claims_to_be_peer() {
            true => Some(true),
            false => lookups.recent_misses().take(instance, &action),
        };
        let is_counted = earlier.is_some() || may_have_looked_up;
        // siso names its build only in Execute.
        if let Some(build) = head.extension::<Arc<BuildCall>>()
            && (!is_counted || earlier == Some(false))
        {
            build.count_lookup(action, is_hit);
        }
        if !is_counted {
            if request.skip_cache_lookup {
                return Lookup::Skipped;
            }
            lookups.add(LookupKind::Result, instance, is_hit.into(), (!is_hit).into());
        }
        if is_hit { Lookup::Hit } else { Lookup::Miss }
    }

    /// Build tools send their most urgent actions first, so the queue has to see that order.
    async fn wait_for_turn(&self, turn: Option<Turn>) {
        if let Some(turn) = turn {
            let limit = async { self.timer()(ORDER_WAIT_MAX).await };
            select(pin!(turn.wait()), pin!(limit)).await;
        }
    }

    /// The status for an action that was not queued.
    async fn refusal_status(&self, error: ExecError, is_peer: bool) -> Status {
        match error {
            ExecError::Draining if !is_peer => status_after_drain(&self.context).await,
            error => exec_status(error),
        }
    }

    /// Shows a refused action in the log, on the status page and in its build: its client may not
    /// show the reason.
    fn record_refusal(&self, head: RequestHead<'_>, request: &ExecuteRequest, status: &Status) {
        // A peer that forwards an action tries other nodes, and clients retry what is unavailable.
        let is_ordinary = head.claims_to_be_peer() || status.code() == Code::Unavailable;
        let function = parse_digest_function(request.digest_function).unwrap_or_default();
        let action = digest_from_proto(function, request.action_digest.as_ref());
        if let Some(action) = action.filter(|_| !head.claims_to_be_peer()) {
            if matches!(status.code(), Code::FailedPrecondition | Code::Unavailable) {
                // The client may upload missing inputs and retry, which is the same miss.
                self.context.lookups.recent_misses().insert(&request.instance_name, &action, true);
            }
            if let Some(build) = head.extension::<Arc<BuildCall>>().filter(|_| !is_ordinary) {
                build.end_action(ActionEnd::refused(action, status.message().to_owned()));
            }
        }
        if let (Some(executions), Some(action), false) =
            (&self.context.executions, action, is_ordinary)
        {
            executions.record_refusal(RefusedAction {
                action,
                instance: shorten_message(&*request.instance_name),
                requester: requester(head).into(),
                why: format!("{:?}: {}", status.code(), status.message()),
            });
        }
    }

    /// Whose persistent workers may run an action; `None` to run it without one. A worker keeps
    /// state that can get into later results. Callers that may not write results therefore get no
    /// worker.
    fn persistent_worker_owner(
        &self,
        head: RequestHead<'_>,
        instance: &str,
        is_peer: bool,
    ) -> Option<Arc<str>> {
        if !self.context.authenticator.is_enforced() {
            return Some("".into());
        }
        if is_peer {
            // The peer has authenticated the caller. Earlier versions name none.
            let owner = decode_binary_header(head.header(WORKER_OWNER_HEADER)?)?;
            return str::from_utf8(&owner).ok().map(Arc::from);
        }
        let caller = head.caller().ok()?;
        caller.has_permission(Permission::WriteAc, instance).then(|| caller.to_string().into())
    }

    /// A finished operation with the cached result, if there is one.
    async fn cached_operation(
        &self,
        name: &OperationName,
        blobs: &Cas,
        action: Digest,
    ) -> Result<Option<OperationState>, Status> {
        let found = blobs.action_cache().get(action, is_valid_result).await.map_err(blob_status)?;
        let found = found.and_then(with_legacy_symlinks).and_then(CompleteResult::into_message);
        Ok(found.map(|result| OperationState {
            name: name.clone(),
            action,
            stage: OperationStage::Completed,
            times: Default::default(),
            peer: None,
            instance: blobs.instance().into(),
            output_operation: None,
            outcome: Some(Arc::new(ExecuteOutcome {
                result: Some(result),
                cached: true,
                ..ExecuteOutcome::default()
            })),
        }))
    }
}

/// What the queue needs to know of a call that arrived at `called`.
fn describe_call(
    head: RequestHead<'_>,
    request: &ExecuteRequest,
    action: &PreparedAction,
    called: Instant,
    forwarded: bool,
) -> ExecuteCall {
    let at_peer = head.header(WAITED_HEADER).filter(|_| forwarded);
    let at_peer = at_peer.and_then(|micros| micros.to_str().ok()?.parse().ok());
    let is_withheld = !forwarded && action.requester.tool == TOOL_WITHOUT_RESUMPTION;
    ExecuteCall {
        priority: request.execution_policy.map_or(0, |ExecutionPolicy { priority }| priority),
        forwarded,
        waited: called.elapsed() + Duration::from_micros(at_peer.unwrap_or(0)),
        retries_for: is_withheld.then(|| WITHHOLD_TIME_MAX - DRAIN_NOTICE_TIME),
    }
}

fn is_abandoned(watch: &OperationWatch) -> bool {
    let state = watch.borrow();
    let error = state.outcome.as_ref().and_then(|outcome| outcome.error.as_ref());
    matches!(error, Some(ExecError::Abandoned))
}

/// Fetches a forwarded action together with the blobs that its sender has named.
async fn prefetch_hinted(head: RequestHead<'_>, blobs: &Cas, action: Digest) {
    // `requesting_peer` has verified that claim.
    if head.claims_to_be_peer()
        && let Some(header) = head.header(INPUT_HINTS_HEADER).and_then(decode_binary_header)
    {
        blobs
            .prefetch(decode_input_hints(action.function(), &header).into_iter().chain([action]))
            .await;
    }
}

/// The authenticated client of an action. A peer has authenticated it, and passes its name on;
/// earlier versions name none.
fn client_name(head: RequestHead<'_>, is_peer: bool) -> Result<Box<str>, Status> {
    if !is_peer {
        return Ok(head.caller()?.to_string().into());
    }
    let name = head.header(WRITER_HEADER).and_then(decode_binary_header).unwrap_or_default();
    Ok(String::from_utf8_lossy(&name).into())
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

/// What the client says about itself.
fn requester(head: RequestHead<'_>) -> Requester {
    let metadata = head.request_metadata();
    metadata.map(|bytes| Requester::decode(&bytes)).unwrap_or_default()
}

/// Who follows an operation.
struct StreamClient {
    /// A node that forwarded the action. It takes the action back at once if this node drains.
    is_peer: bool,
    /// The caller's place in the queue; released when the action starts.
    permit: Option<CallerPermit>,
    build: Option<WaitingBuild>,
}

/// The build that waits for an action, if the client names one.
struct WaitingBuild {
    call: Arc<BuildCall>,
    lookup: Option<Lookup>,
    /// The first output where the client names no target.
    output: String,
    is_cacheable: bool,
    has_secret_variables: bool,
}

impl WaitingBuild {
    /// `lookup`: `None` if the build has counted the action before.
    fn of(head: RequestHead<'_>, lookup: Option<Lookup>) -> Option<Self> {
        let call = head.extension::<Arc<BuildCall>>()?.clone();
        Some(Self {
            call,
            lookup,
            output: String::new(),
            is_cacheable: true,
            has_secret_variables: false,
        })
    }

    fn for_action(self, action: &PreparedAction) -> Self {
        self.call.begin_wait(action.digest, action.pool());
        let output = action.requester.target.clone();
        Self { output, is_cacheable: action.cacheable, ..self }
    }

    fn end_action(self, state: &OperationState) {
        let Some(outcome) = &state.outcome else { return };
        let nothing = ActionResult::default();
        let result = outcome.result.as_ref().unwrap_or(&nothing);
        let end = ActionEnd::with_result(state.action, result);
        let has_succeeded = outcome.error.is_none() && result.exit_code == 0;
        self.call.end_action(ActionEnd {
            output: self.output,
            lookup: self.lookup,
            is_remote: true,
            has_secret_variables: self.has_secret_variables,
            is_stored: has_succeeded && self.is_cacheable,
            error: outcome.error.as_ref().map(ToString::to_string).unwrap_or_default(),
            ..end
        });
    }
}

/// A client's watch of an operation. If the client goes while the action is queued, the scheduler
/// learns of it before the action would start.
struct Listener {
    /// Declared first: it has to be dropped before the scheduler counts the listeners.
    watch: OperationWatch,
    departure: Departure,
}

struct Departure {
    context: ServiceContext,
    /// The operation, while it is queued.
    queued: Option<OperationName>,
}

impl Drop for Departure {
    fn drop(&mut self) {
        if let (Some(executions), Some(name)) = (&self.context.executions, self.queued.take()) {
            executions.note_listener_left(name);
        }
    }
}

/// Sends the operation now and at each change, until it is done.
fn stream_operation(
    context: ServiceContext,
    watch: OperationWatch,
    inline: InlineOutputs,
    client: StreamClient,
) -> OperationStream {
    let listener = Listener { watch, departure: Departure { context, queued: None } };
    let start = Some((listener, inline, client, true));
    stream::unfold(start, async |state| {
        let (mut listener, inline, mut client, first) = state?;
        let Listener { watch, departure: Departure { context, queued } } = &mut listener;
        if !first && watch.changed().await.is_err() {
            let message = "the operation has expired; execute the action again".to_owned();
            return Some((Err(retryable_status(tonic::Code::Unavailable, message)), None));
        }
        let mut state = watch.borrow_and_update().clone();
        *queued = (state.stage == OperationStage::Queued).then(|| state.name.clone());
        if !client.is_peer && is_ended_by_drain(&state) {
            return Some((Err(status_after_drain(context).await), None));
        }
        if !client.is_peer {
            note_flakiness(context, &mut state).await;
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
async fn status_after_drain(context: &ServiceContext) -> Status {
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

async fn make_operation(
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
    [exec::OutputStream::Stdout, exec::OutputStream::Stderr].map(|stream| {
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
