//! Execution: executes an action and reports its progress as a stream of operations.
//!
//! Errors of the action are in the ExecuteResponse, because REAPI forbids `Operation.error`. A
//! stream ends only with a finished operation.

use crate::{
    metrics::LookupKind,
    services::{
        ServiceContext,
        action_cache::is_valid_result,
        execution_caller::set_client,
        legacy_symlinks::with_legacy_symlinks,
        operation_heartbeat::{
            OperationStream, WITHHOLD_TIME_MAX, start_with_heartbeat, start_withheld,
            with_heartbeat,
        },
        operation_stream::{
            StreamClient, WaitingBuild, make_operation, status_after_drain, stream_operation,
        },
    },
};
use action::{ExecError, ExecuteOutcome, PreparedAction};
use backends::{
    execution_status::exec_status,
    peers::{
        forwarding::WAITED_HEADER,
        input_hints::{INPUT_HINTS_HEADER, decode_input_hints},
    },
};
use base::{
    digest::{Digest, digest_from_proto},
    reapi::requester::Requester,
    tier::results::InlineOutputs,
    trace,
};
use builds::calls::{ActionEnd, BuildCall};
use cache::{Cas, action_cache::CompleteResult};
use futures_util::{
    future::{OptionFuture, select},
    stream::{self, StreamExt},
};
use net::{
    auth::{CallerPermit, Permission, RequestHead},
    protocol::call_order::{CallOrder, Turn},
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
use protocol::{
    error_status::{blob_status, shorten_message, status_to_proto},
    reapi::{decode_binary_header, parse_digest, parse_digest_function},
};
use scheduler::{
    ExecuteCall, Executions, OperationName, OperationStage, OperationState, OperationWatch,
    RefusedAction,
};
use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Code, Request, Response, Status};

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

/// What the action cache has for a call.
enum Found {
    Hit(Box<ActionResult>),
    /// The action, and its caller's place in the queue.
    Miss(Box<PreparedAction>, Option<CallerPermit>),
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
            if let Err(status) = &started {
                service.record_refusal(head, &request, status);
                let delay = service.context.failover_delay(is_peer, status);
                OptionFuture::from(delay.map(|delay| service.context.sleep(delay))).await;
            }
            started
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
        let requester = head.request_metadata().map(|bytes| Requester::decode(&bytes));
        let operations = self.wait(head, name.clone()).await;
        if requester.is_none_or(|requester| requester.tool != "pants") {
            return operations.map(Response::new);
        }
        let operations = operations.unwrap_or_else(|status| stream::iter([Err(status)]).boxed());
        let operations = operations.map(move |operation| match operation {
            Err(status) if status.code() == Code::NotFound => Ok(lost_operation(&name, &status)),
            other => other,
        });
        Ok(Response::new(operations.boxed()))
    }
}

/// Pants fails at the NOT_FOUND that REAPI prescribes, and executes again after this.
fn lost_operation(name: &str, status: &Status) -> Operation {
    let status = Some(status_to_proto(&Status::unavailable(status.message())));
    let response = any(&ExecuteResponse { status, ..ExecuteResponse::default() });
    let result = Some(operation::Result::Response(response));
    let stage = execution_stage::Value::Completed.into();
    let metadata = Some(any(&ExecuteOperationMetadata { stage, ..Default::default() }));
    Operation { name: name.to_owned(), done: true, result, metadata }
}

impl ExecutionService {
    async fn wait(&self, head: RequestHead<'_>, name: String) -> Result<OperationStream, Status> {
        if let Some((peers, connection)) = self.context.operation_node(&name, head)? {
            let operations = peers.wait_execution_on_peer(&connection, name);
            return Ok(with_heartbeat(operations, self.timer()));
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
        let client =
            StreamClient { is_peer, permit: None, build, connection: head.extension().cloned() };
        let inline = InlineOutputs::default();
        let operations = stream_operation(self.context.clone(), watch, inline, client);
        Ok(with_heartbeat(operations, self.timer()))
    }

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
        let earlier = match head.claims_to_be_peer() {
            true => Some(true),
            false => self.context.lookups.recent_misses().take(&request.instance_name, &action),
        };
        let found = self.find_or_prepare(head, request, &blobs, action, peer.is_some()).await;
        let is_hit = matches!(found, Ok(Found::Hit(_)));
        let lookup = self.count_lookup(head, request, action, is_hit, earlier);
        let build = WaitingBuild::of(head, Some(lookup));
        let (mut prepared, permit) = match found? {
            Found::Miss(prepared, permit) => (*prepared, permit),
            Found::Hit(result) => {
                drop(turn);
                let state = cached_state(&name, &blobs, action, *result);
                return Ok(self.stream_hit(&state, &inline, build).await);
            }
        };
        prepared.set_requester(requester);
        // A forwarding node has to know quickly whether the action is accepted. A limited caller
        // gets its place in the queue back when the action starts.
        prepared.immediate_updates = peer.is_some() || permit.is_some();
        let build = build.map(|build| build.for_action(&prepared));
        self.wait_for_turn(turn).await;
        let call = describe_call(head, request, &prepared, called, peer.is_some());
        let watch = match executions.execute(name, prepared, call).await {
            Err(error) => return Err(self.refusal_status(error, peer.is_some()).await),
            Ok(watch) => watch,
        };
        let connection = head.extension().cloned();
        let client = StreamClient { is_peer: peer.is_some(), permit, build, connection };
        Ok(stream_operation(self.context.clone(), watch, inline, client))
    }

    /// Looks up the shared result, and then the caller's private one.
    async fn find_or_prepare(
        &self,
        head: RequestHead<'_>,
        request: &ExecuteRequest,
        blobs: &Cas,
        action: Digest,
        is_peer: bool,
    ) -> Result<Found, Status> {
        let cache = blobs.action_cache();
        if !request.skip_cache_lookup
            && let Some(found) = cache.get(action, is_valid_result).await.map_err(blob_status)?
            && let Some(result) = with_legacy_symlinks(found).and_then(CompleteResult::into_message)
        {
            return Ok(Found::Hit(result.into()));
        }
        // The place also limits the actions that a caller prepares, which may pull images.
        let permit = head.caller()?.reserve_queue_place();
        let permit = permit.map_err(|denied| self.context.denial_status(&denied))?;
        let prepared = Box::new(self.prepare(head, request, blobs, action, is_peer).await?);
        if let Some(owner) = prepared.private_owner().filter(|_| !request.skip_cache_lookup)
            && let Some(result) =
                Box::pin(cache.get_private(action, owner)).await.map_err(blob_status)?
        {
            return Ok(Found::Hit(result.into()));
        }
        Ok(Found::Miss(prepared, permit))
    }

    /// Reads an action, checks that its caller may run it, and records who that is.
    async fn prepare(
        &self,
        head: RequestHead<'_>,
        request: &ExecuteRequest,
        blobs: &Cas,
        action: Digest,
        is_peer: bool,
    ) -> Result<PreparedAction, Status> {
        prefetch_hinted(head, blobs, action).await;
        let (executions, instance) = (self.context.executions()?, &request.instance_name);
        let mut prepared = match executions.prepare(blobs, instance, action, is_peer).await {
            Err(error) => return Err(self.refusal_status(error, is_peer).await),
            Ok(prepared) => prepared,
        };
        self.authorize_action(head, &prepared, is_peer)?;
        set_client(&mut prepared, head, request, is_peer)?;
        if prepared.asks_for_worker || prepared.recycles_runner {
            prepared.worker_owner = self.worker_owner(head, instance, is_peer);
        }
        Ok(prepared)
    }

    /// Counts the cache lookup of an Execute call, unless GetActionResult or the forwarding node
    /// has counted it already. `earlier` is that count: whether it was also for the build.
    fn count_lookup(
        &self,
        head: RequestHead<'_>,
        request: &ExecuteRequest,
        action: Digest,
        is_hit: bool,
        earlier: Option<bool>,
    ) -> Lookup {
        let (lookups, instance) = (&self.context.lookups, &request.instance_name);
        // In a cluster, GetActionResult may have gone to another node.
        let may_have_looked_up = self.context.peering.is_some()
            && !request.skip_cache_lookup
            && head.connection().is_some_and(|client| client.looks_up_results.get().is_some());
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
            error => {
                self.context.delay_missing_inputs((!is_peer).then_some(&error)).await;
                exec_status(error)
            }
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

    /// The only response to a call whose action has a cached result.
    async fn stream_hit(
        &self,
        state: &OperationState,
        inline: &InlineOutputs,
        build: Option<WaitingBuild>,
    ) -> OperationStream {
        let operation = make_operation(&self.context, state, inline).await;
        build.into_iter().for_each(|build| build.end_action(state));
        stream::iter([Ok(operation)]).boxed()
    }
}

fn cached_state(
    name: &OperationName,
    blobs: &Cas,
    action: Digest,
    result: ActionResult,
) -> OperationState {
    let outcome = ExecuteOutcome { result: Some(result), cached: true, ..Default::default() };
    OperationState {
        name: name.clone(),
        action,
        stage: OperationStage::Completed,
        times: Default::default(),
        peer: None,
        instance: blobs.instance().into(),
        output_operation: None,
        outcome: Some(Arc::new(outcome)),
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

/// What the client says about itself.
fn requester(head: RequestHead<'_>) -> Requester {
    let metadata = head.request_metadata();
    metadata.map(|bytes| Requester::decode(&bytes)).unwrap_or_default()
}
