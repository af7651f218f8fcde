//! The gRPC services of one core. Calls take the steps of `pipeline`; this file routes those whose
//! request is streamed to `fast_path` or to a service with tonic's codec.

use crate::{
    metrics::{CoreGrpcCallMetrics, GrpcCall, GrpcReplyCounter},
    services::{
        ServiceContext,
        action_cache::ActionCacheService,
        asset::AssetService,
        build_calls::BuildsService,
        build_events::BuildEventService,
        byte_stream::ByteStreamService,
        cas::CasService,
        cluster::ClusterService,
        execution::ExecutionService,
        fast_path,
        health::NodeHealth,
        invocations::InvocationsService,
        node_cache::NodeCacheService,
        operations::OperationsService,
        pipeline::{self, CallRequest, Route},
        queue::QueueService,
        remote_workers::RemoteWorkerService,
        results::ResultsService,
        unused_inputs::UnusedInputsService,
        whole_calls::CommonBlocks,
    },
};
use backends::peers::node_caches;
use base::trace::CoreTracer;
use builds::{calls::CoreBuildLog, unused_inputs::InputUsage};
use cache::CoreContext;
use futures_util::future::LocalBoxFuture;
use http::{HeaderValue, Request, Response};
use http_body_util::Either;
use http2::{Head, Reply, RequestBody, WholeRequest, WholeRequests};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use net::{
    auth::{
        Caller, InstanceObserver, RequestHead,
        methods::{GRPC_SERVICES, METHODS, method_index},
    },
    protocol::{
        deadline::{Deadline, DeadlineBody, TIMEOUT_HEADER},
        grpc_compression::{ENCODING_HEADER, MessageEncoding},
        grpc_messages::{GrpcMessageReader, MessageLimit},
        grpc_reply::{GrpcReplyBody, reply_response, status_reply},
        status_headers::fit_reply_status,
    },
    transport::page_gateway::PageBody,
};
use proto::{
    asset::{fetch_server::FetchServer, push_server::PushServer},
    bes::publish_build_event_server::PublishBuildEventServer,
    longrunning::operations_server::OperationsServer,
    node::{
        builds_server::BuildsServer, cluster_server::ClusterServer,
        invocations_server::InvocationsServer, node_cache_server::NodeCacheServer,
        queue_server::QueueServer, results_server::ResultsServer,
        unused_inputs_server::UnusedInputsServer,
    },
    reapi::{
        action_cache_server::ActionCacheServer,
        content_addressable_storage_server::ContentAddressableStorageServer,
        execution_server::ExecutionServer,
    },
    remote_worker::operation_queue_server::OperationQueueServer,
};
use protocol::error_status::shorten_message;
use std::{future::poll_fn, rc::Rc, sync::Arc, time::Duration};
use tonic::{Status, body::Body, service::Routes};
use tonic_health::pb::health_server::HealthServer;

/// The path of every method with which nodes copy results.
const NODE_CACHE_PATH: &str = "/ringforge.v1.NodeCache/";
/// The path of the sessions of the queue.
const QUEUE_PATH: &str = "/ringforge.v1.Queue/";
/// The methods whose messages are build events or records.
const BUILD_EVENT_PATHS: [&str; 3] = [
    "/ringforge.v1.Builds/PutBuildRecord",
    "/google.devtools.build.v1.PublishBuildEvent/PublishBuildToolEventStream",
    "/ringforge.v1.Invocations/AppendEvents",
];
/// The router checks the size of a message before tonic does, with an error that names the limit.
const ANY_SIZE: usize = usize::MAX;

/// The services that use tonic's codec. ByteStream and the calls of [`fast_path`] do not.
fn tonic_routes(
    context: &ServiceContext,
    health: HealthServer<NodeHealth>,
) -> Result<Routes, tonic_reflection::server::Error> {
    let descriptors = [proto::FILE_DESCRIPTOR_SET, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let reflection = |builder: tonic_reflection::server::Builder<'static>| {
        let builder = descriptors
            .iter()
            .fold(builder, |builder, set| builder.register_encoded_file_descriptor_set(set));
        GRPC_SERVICES.iter().fold(builder, |builder, service| builder.with_service_name(*service))
    };
    let v1 = reflection(tonic_reflection::server::Builder::configure()).build_v1()?;
    let v1alpha = reflection(tonic_reflection::server::Builder::configure()).build_v1alpha()?;
    let cas = ContentAddressableStorageServer::new(CasService { context: context.clone() });
    let actions = ActionCacheServer::new(ActionCacheService { context: context.clone() });
    let execution = ExecutionServer::new(ExecutionService { context: context.clone() });
    let operations = OperationsServer::new(OperationsService { context: context.clone() });
    let assets = AssetService { context: context.clone() };
    let builds = BuildsServer::new(BuildsService { context: context.clone() });
    let events = PublishBuildEventServer::new(BuildEventService { context: context.clone() });
    let invocations = InvocationsServer::new(InvocationsService { context: context.clone() });
    let cluster = ClusterServer::new(ClusterService { context: context.clone() });
    let node_cache = NodeCacheServer::new(NodeCacheService { context: context.clone() });
    let queue = QueueServer::new(QueueService { context: context.clone() });
    let workers = OperationQueueServer::new(RemoteWorkerService { context: context.clone() });
    let results = ResultsServer::new(ResultsService { context: context.clone() });
    let input_usage = InputUsage { context: context.builds.clone() };
    let routes = Routes::new(cas.max_decoding_message_size(ANY_SIZE))
        .add_service(actions.max_decoding_message_size(ANY_SIZE))
        .add_service(execution.max_decoding_message_size(ANY_SIZE))
        .add_service(operations)
        .add_service(workers.max_decoding_message_size(ANY_SIZE))
        .add_service(FetchServer::new(assets.clone()).max_decoding_message_size(ANY_SIZE))
        .add_service(PushServer::new(assets).max_decoding_message_size(ANY_SIZE))
        .add_service(builds.max_decoding_message_size(ANY_SIZE))
        .add_service(events.max_decoding_message_size(ANY_SIZE))
        .add_service(invocations.max_decoding_message_size(ANY_SIZE))
        .add_service(cluster)
        .add_service(results)
        .add_service(UnusedInputsServer::new(UnusedInputsService(input_usage)))
        .add_service(queue.max_decoding_message_size(ANY_SIZE))
        .add_service(node_cache.max_decoding_message_size(ANY_SIZE))
        .add_service(health)
        .add_service(v1)
        .add_service(v1alpha);
    Ok(routes.prepare())
}

/// The gRPC services of one core, shared by its connections.
#[derive(Clone)]
pub struct GrpcService(Rc<GrpcRouter>);

/// The gRPC services of one core.
pub(crate) struct GrpcRouter {
    routes: TowerToHyperService<Routes>,
    pub(super) byte_stream: Rc<ByteStreamService>,
    pub(super) calls: CoreGrpcCallMetrics,
    pub(super) builds: CoreBuildLog,
    pub(super) tracer: Option<CoreTracer>,
    pub(super) blocks: CommonBlocks,
}

impl http2::Service for GrpcService {
    type Body = RouterBody;

    fn call(&self, request: Request<RequestBody>) -> LocalBoxFuture<'static, RouterReply> {
        let ByteStreamService { context, core, .. } = &*self.0.byte_stream;
        match &context.pages {
            Some(pages) if pages.takes(&request) => {
                let pages = pages.clone();
                let timers = core.env.timers.clone();
                Box::pin(async move { pages.forward(request, &timers).await.map(Either::Right) })
            }
            _ => pipeline::serve_call(self.0.clone(), request),
        }
    }

    fn prepare(&self, head: &mut Head) -> WholeRequests {
        pipeline::prepare(&self.0, head)
    }

    fn call_whole(&self, request: WholeRequest) -> LocalBoxFuture<'static, Reply<RouterBody>> {
        pipeline::serve_call(self.0.clone(), request)
    }
}

impl GrpcService {
    /// # Errors
    /// Where the descriptors for reflection are invalid.
    pub fn new(
        context: ServiceContext,
        core: CoreContext,
        health: HealthServer<NodeHealth>,
        (calls, builds): (CoreGrpcCallMetrics, CoreBuildLog),
        tracer: Option<CoreTracer>,
    ) -> Result<Self, tonic_reflection::server::Error> {
        Ok(Self(Rc::new(GrpcRouter {
            routes: TowerToHyperService::new(tonic_routes(&context, health)?),
            byte_stream: Rc::new(ByteStreamService::new(context, core)),
            calls,
            builds,
            tracer,
            blocks: CommonBlocks::new(),
        })))
    }
}

impl CallRequest for Request<RequestBody> {
    type Served = ServiceReply;
    type Reply = RouterReply;

    fn head(&self) -> RequestHead<'_> {
        RequestHead::new(self.headers(), self.extensions())
    }

    fn path(&self) -> &str {
        self.uri().path()
    }

    fn timeout(&self) -> Option<&HeaderValue> {
        self.headers().get(TIMEOUT_HEADER)
    }

    async fn serve(
        self,
        router: &GrpcRouter,
        route: Route,
        caller: Option<Caller>,
        call: &GrpcCall,
    ) -> Result<ServiceReply, Status> {
        let (mut parts, body) = self.into_parts();
        if parts.uri.path().starts_with(pipeline::BUILD_EVENTS_PATH) {
            parts.extensions.insert(body.low_watermark());
        }
        let body = Either::Left(call.count_request_body(body));
        if let Some(encoding) = MessageEncoding::of_request(&parts.headers)? {
            // The message reader decompresses, so tonic must not try it.
            parts.headers.remove(ENCODING_HEADER);
            parts.extensions.insert(encoding);
        }
        if let Some(method) = route.fast_path {
            let head = RequestHead::new(&parts.headers, &parts.extensions)
                .with_caller(caller.as_ref())
                .with_observer(call.observer());
            let reply = fast_path::serve_messages(
                &router.byte_stream,
                head,
                method,
                call.build().map(Arc::as_ref),
                body,
            )
            .await?;
            return Ok(reply_response(reply).map(Either::Left));
        }
        if let Some(status) = unknown_method_status(parts.uri.path()) {
            return Err(status);
        }
        if let Some(caller) = caller {
            parts.extensions.insert(caller);
        }
        if let Some(build) = call.build() {
            parts.extensions.insert(build.clone());
            parts.extensions.insert::<Arc<dyn InstanceObserver>>(build.clone());
        }
        let limit = router.message_limit(parts.uri.path());
        let body = GrpcMessageReader::new(body, limit, &parts.extensions).into_body();
        let mut reply = Box::pin(router.routes.call(Request::from_parts(parts, body)));
        // Reflection spawns a task, which needs a tokio runtime.
        let reply = poll_fn(|cx| {
            let _control = router.byte_stream.context.control_runtime.enter();
            reply.as_mut().poll(cx)
        });
        let Ok(reply) = reply.await;
        Ok(fit_reply_status(reply).map(Either::Right))
    }

    fn reply(
        _: &GrpcRouter,
        outcome: Result<ServiceReply, Status>,
        deadline: Option<Deadline>,
        call: GrpcCall,
    ) -> RouterReply {
        match outcome {
            Ok(reply) => streamed_reply(reply, deadline, call),
            Err(status) => streamed_reply(status_reply(&status).map(Either::Left), None, call),
        }
    }
}

impl GrpcRouter {
    /// The largest message of a method that tonic serves.
    fn message_limit(&self, path: &str) -> MessageLimit {
        let configured = self.byte_stream.context.request_limits.message_bytes_max;
        // A result is larger as a copy than in the message of the client who stored it.
        let is_between_nodes = path.starts_with(NODE_CACHE_PATH) || path.starts_with(QUEUE_PATH);
        if is_between_nodes && configured < node_caches::MESSAGE_BYTES_MAX {
            return MessageLimit::Fixed(node_caches::MESSAGE_BYTES_MAX);
        }
        if BUILD_EVENT_PATHS.contains(&path) && configured < builds::MESSAGE_BYTES_MAX {
            return MessageLimit::Fixed(builds::MESSAGE_BYTES_MAX);
        }
        MessageLimit::Configured(configured)
    }

    pub(super) fn start_deadline(&self, wait: Duration) -> Deadline {
        Box::pin(self.byte_stream.core.env.timers.sleep(wait))
    }
}

pub(super) type ServiceReply = Response<Either<GrpcReplyBody, Body>>;
pub(super) type RouterBody =
    Either<GrpcReplyCounter<DeadlineBody<Either<GrpcReplyBody, Body>>>, PageBody>;
pub(super) type RouterReply = Response<RouterBody>;

/// `None` for the methods that are served.
fn unknown_method_status(path: &str) -> Option<Status> {
    if method_index(path) < METHODS.len() {
        return None;
    }
    Some(Status::unimplemented(shorten_message(format!("this node does not implement {path}"))))
}

/// A reply that is counted while it is sent, and that ends at the deadline.
pub(super) fn streamed_reply(
    reply: ServiceReply,
    deadline: Option<Deadline>,
    call: GrpcCall,
) -> RouterReply {
    call.count_reply(reply.map(|body| DeadlineBody::new(body, deadline))).map(Either::Left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_of_an_unknown_method_is_told_so() {
        let message = |path: &str| unknown_method_status(path).map(|one| one.message().to_owned());
        assert_eq!(message("/a.B/C").unwrap(), "this node does not implement /a.B/C");
        assert!(METHODS.iter().all(|(path, _)| message(path).is_none()));
    }
}
