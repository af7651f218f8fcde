//! What each core runs besides its shard: its connections, gRPC and the HTTP cache.

use crate::{
    http::{HttpCacheConfig, HttpCacheService},
    metrics::RequestMetrics,
    services::{ServiceContext, health::NodeHealth, router::GrpcService},
};
use backends::peers::core_calls;
use base::trace::Tracer;
use cache::CoreServer;
use futures_util::future::select;
use net::transport::{
    ConnectionBalancer, ConnectionConfig, ConnectionTimers, ControlTimer, CoreListener,
    HandshakeConfig, ProtocolServices, SocketQueue, serve_connections,
};
use runtime::executor;
use std::{pin::pin, time::Duration};
use tokio::sync::watch;
use tonic_health::pb::health_server::HealthServer;

/// What the servers of all cores are made of.
pub struct CoreServerParts {
    pub context: ServiceContext,
    pub health: HealthServer<NodeHealth>,
    pub balancer: ConnectionBalancer,
    pub request_metrics: RequestMetrics,
    pub http_cache: HttpCacheConfig,
    /// `None` where calls are not traced.
    pub tracer: Option<Tracer>,
    /// One for each core.
    pub socket_queues: Vec<SocketQueue>,
    pub handshake: HandshakeConfig,
    pub config: ConnectionConfig,
    /// How long a core may poll before it sleeps.
    pub busy_poll: Duration,
    pub draining: watch::Receiver<bool>,
}

/// The server that each core starts on its own thread.
pub fn core_server(parts: CoreServerParts) -> CoreServer {
    Box::new(move |core, mut cache| {
        let id = core.id;
        executor::set_busy_poll(parts.busy_poll);
        let listener = CoreListener {
            core: id,
            sockets: parts.socket_queues[usize::from(id)].clone(),
            balancer: parts.balancer.clone(),
            handshake: parts.handshake.clone(),
        };
        let timers = ConnectionTimers {
            hyper: ControlTimer::new(parts.context.control_runtime.clone()),
            alarms: core.env.timers.clone(),
        };
        let metrics = &parts.request_metrics;
        if let (Some(network), Some(replicas)) = (&parts.context.peering, cache.replicas()) {
            let (replicas, queries) = replicas.for_core(cache.upstream().is_some());
            cache = cache.with_replicas(replicas);
            let timers = core.env.timers.clone();
            let answers = core_calls::answer_queries(network.clone(), queries, timers);
            let mut draining = parts.draining.clone();
            executor::spawn_task(async move {
                let drain = pin!(draining.wait_for(|draining| *draining));
                select(pin!(answers), drain).await;
            });
        }
        let context = ServiceContext {
            cache,
            authenticator: parts.context.authenticator.for_core(),
            lookups: metrics.lookups.on_core(id),
            ..parts.context.clone()
        };
        let tracer = parts.tracer.as_ref().map(|tracer| tracer.for_core(id));
        let http = HttpCacheService::new(
            context.clone(),
            core.clone(),
            metrics.http.on_core(id),
            parts.http_cache.clone(),
        );
        let http = http.with_tracer(tracer.clone());
        let calls = (metrics.grpc.on_core(id), metrics.builds.on_core(id));
        let grpc = GrpcService::new(context, core, parts.health.clone(), calls, tracer);
        // The descriptors for reflection are compiled into the binary.
        let grpc = grpc.expect("the descriptions of the services are valid");
        let services = ProtocolServices { grpc, http };
        let draining = parts.draining.clone();
        Box::pin(serve_connections(listener, parts.config, draining, timers, services))
    })
}
