//! The steps that every gRPC call takes, whether its request arrived whole or is streamed:
//!
//! 1. start its metrics, and its span if traces are on,
//! 2. start its deadline,
//! 3. authenticate the caller,
//! 4. check the caller's limits, and that it has the method's permission in some instance,
//! 5. call the service, which checks the instance,
//! 6. encode the reply, which ends at the deadline.
//!
//! [`prepare`] evaluates the headers once for all calls that repeat them. The last two steps depend
//! on the [`CallRequest`]: see `whole_calls` and `router`.

use crate::{
    metrics::GrpcCall,
    services::{fast_path::FastPathCall, router::GrpcRouter},
};
use base::trace;
use builds::calls::HeadBuildCalls;
use futures_util::future::LocalBoxFuture;
use http::{HeaderValue, header::AUTHORIZATION};
use http2::{Head, WholeRequests};
use net::{
    auth::{self, Caller, RequestHead, RequiredPermission, methods::method_index},
    protocol::{
        deadline::{Deadline, parse_grpc_timeout, within_deadline},
        grpc_compression::ENCODING_HEADER,
    },
    traces,
    transport::grpc_connection::PeerMark,
};
use std::{pin::pin, rc::Rc, sync::Arc};
use tonic::Status;

/// Longer requests are read, and longer uploads hashed, while they arrive.
const WHOLE_BYTES_MAX: usize = 64 << 10;
pub(super) const BUILD_EVENTS_PATH: &str = "/google.devtools.build.v1.PublishBuildEvent/";

/// What all calls with the same headers have in common.
#[derive(Clone, Copy)]
pub(super) struct Route {
    /// `None` for methods that tonic serves, and for unknown ones.
    pub(super) fast_path: Option<FastPathCall>,
    pub(super) has_rare_headers: bool,
    required: RequiredPermission,
}

/// What [`prepare`] adds to the extensions of the headers.
struct PreparedCall {
    route: Route,
    /// The index of the method in metrics.
    method: usize,
    builds: Option<HeadBuildCalls>,
}

/// A request in one of the forms in which the HTTP/2 server delivers it.
pub(super) trait CallRequest: 'static {
    /// What a service returns.
    type Served;
    /// What the HTTP/2 server sends.
    type Reply;

    fn head(&self) -> RequestHead<'_>;

    fn path(&self) -> &str;

    /// The header `grpc-timeout`.
    fn timeout(&self) -> Option<&HeaderValue>;

    /// Counts the bytes that arrived with the headers.
    fn count_received(&self, _call: &mut GrpcCall) {}

    /// Calls the service. `caller` is `None` for public methods.
    async fn serve(
        self,
        router: &GrpcRouter,
        route: Route,
        caller: Option<Caller>,
        call: &GrpcCall,
    ) -> Result<Self::Served, Status>;

    /// Encodes the outcome. `call` ends with the last frame of the reply.
    fn reply(
        router: &GrpcRouter,
        outcome: Result<Self::Served, Status>,
        deadline: Option<Deadline>,
        call: GrpcCall,
    ) -> Self::Reply;
}

/// Evaluates new headers, and returns which of their requests are served as whole calls.
pub(super) fn prepare(router: &GrpcRouter, head: &mut Head) -> WholeRequests {
    if RequestHead::new(&head.headers, &head.extensions).claims_to_be_peer()
        && let Some(mark) = head.extensions.get::<PeerMark>()
    {
        mark.set();
    }
    let path = head.uri.path();
    let route = Route {
        fast_path: FastPathCall::of_path(path),
        has_rare_headers: auth::has_rare_headers(&head.headers),
        required: auth::required_permission(path),
    };
    let builds = HeadBuildCalls::new(&router.builds, head);
    head.extensions.insert(Arc::new(PreparedCall { route, method: method_index(path), builds }));
    head.extensions.insert(auth::VerdictMemo::default());
    auth::mark_upload(&mut head.extensions, route.required, &head.uri);
    if let Some(authorization) = auth::authorization_of_authority(&head.uri) {
        head.headers.entry(AUTHORIZATION).or_insert(authorization);
    }
    match route.fast_path.is_some() && !head.headers.contains_key(ENCODING_HEADER) {
        true => WholeRequests::UpTo(WHOLE_BYTES_MAX),
        false => WholeRequests::Never,
    }
}

/// Serves a call. Most are answered when the future is polled for the first time.
pub(super) fn serve_call<R: CallRequest>(
    router: Rc<GrpcRouter>,
    request: R,
) -> LocalBoxFuture<'static, R::Reply> {
    let head = request.head();
    let prepared: &Arc<PreparedCall> = head.extension().expect("`prepare` has seen the headers");
    let build = prepared.builds.as_ref().and_then(|builds| builds.begin(head));
    let (route, mut call) = (prepared.route, router.calls.begin(prepared.method, build));
    request.count_received(&mut call);
    let span = router.tracer.as_ref().and_then(|tracer| {
        traces::begin_grpc_span(tracer, call.names(), request.path(), request.head())
    });
    let span_context = span.as_ref().map(|span| span.context().clone());
    call.set_span(span);
    let reply = async move {
        let mut deadline = match request.timeout().map(parse_grpc_timeout).transpose() {
            Ok(timeout) => timeout.map(|timeout| router.start_deadline(timeout)),
            Err(status) => return R::reply(&router, Err(status), None, call),
        };
        let outcome = {
            let served = pin!(admit_and_serve(&router, route, request, &mut call));
            within_deadline(served, &mut deadline).await
        };
        R::reply(&router, outcome, deadline, call)
    };
    match span_context {
        None => Box::pin(reply),
        traced => Box::pin(trace::in_context(traced, reply)),
    }
}

async fn admit_and_serve<R: CallRequest>(
    router: &GrpcRouter,
    route: Route,
    request: R,
    call: &mut GrpcCall,
) -> Result<R::Served, Status> {
    let caller = if route.required == RequiredPermission::Public {
        None
    } else {
        let context = &router.byte_stream.context;
        let head = request.head().with_rare_headers(route.has_rare_headers);
        let caller = context.authenticate(head).verdict().await;
        if let (Some(build), Ok(caller)) = (call.build(), &caller) {
            build.set_caller(caller);
        }
        let admitted =
            context.authenticator.authorize_call(caller, route.required, head, request.path());
        let (caller, permit) = admitted.map_err(|denied| {
            let is_event = request.path().starts_with(BUILD_EVENTS_PATH);
            context.denial_status(&if is_event { denied.for_build_events() } else { denied })
        })?;
        call.hold_permit(permit);
        Some(caller)
    };
    let is_peer = request.head().claims_to_be_peer();
    let outcome = request.serve(router, route, caller, call).await;
    if let Err(status) = &outcome
        && let Some(delay) = router.byte_stream.context.failover_delay(is_peer, status)
    {
        router.start_deadline(delay).await;
    }
    outcome
}
