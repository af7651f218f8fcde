//! The HTTP server of one core: HTTP/2 for gRPC, HTTP/1 and HTTP/2 for the HTTP cache.

use crate::transport::{
    accept::{ConnectionBalancer, SocketQueue},
    connection_config::{
        CONNECTION_WINDOW_BYTES, ConnectionConfig, FRAME_BYTES_MAX, RESET_STREAMS_MAX,
        STREAM_WINDOW_BYTES,
    },
    control_timer::ControlTimer,
    failure_log::ConnectionFailure,
    grpc_connection::{CoreBuffers, CoreResources, serve_grpc_connection},
    handshake::{CoreHandshakes, EstablishedConnection, HandshakeConfig},
    http_connection::{
        LocalExecutor, RequestService, StreamCount, StreamCountingService, protocol_violation,
        run_connection,
    },
    listener::{AcceptedSocket, ListenerProtocol},
    page_gateway::PageGateway,
    socket::ConnectionSocket,
    wrong_port::{GrpcRefusal, Opening, read_opening},
};
use futures_util::future::{Either, select};
use hyper_util::server::conn::auto;
use protocol::pinned_ca::ALPN_GRPC;
use runtime::{executor, timers::Timers};
use std::{cell::Cell, pin::pin, rc::Rc};
use tokio::sync::{Notify, watch};

/// Bytes of one stream that wait for a slow client.
const SEND_BUFFER_BYTES_MAX: usize = 1 << 20;
/// Read buffer of an HTTP/1 connection, in bytes.
const READ_BUFFER_BYTES_MAX: usize = 256 << 10;
/// Headers of one HTTP/1 request.
const HEADERS_MAX: usize = 100;

#[derive(Clone)]
pub struct ConnectionTimers {
    /// hyper needs timers that are `Send`.
    pub hyper: ControlTimer,
    /// For everything else.
    pub alarms: Timers,
}

/// The connections of one core.
pub struct CoreListener {
    pub core: u16,
    pub sockets: SocketQueue,
    pub balancer: ConnectionBalancer,
    pub handshake: HandshakeConfig,
}

#[derive(Clone)]
pub struct ProtocolServices<G, H> {
    /// The Remote Execution API.
    pub grpc: G,
    /// The cache over plain HTTP.
    pub http: H,
}

struct ConnectionTerms {
    config: ConnectionConfig,
    draining: watch::Receiver<bool>,
    timers: ConnectionTimers,
    balancer: ConnectionBalancer,
    buffers: CoreBuffers,
    pages: Option<PageGateway>,
}

/// Serves connections until the queue ends and all of them are closed, or until the grace period
/// ends.
pub async fn serve_connections<G: http2::Service + Clone, H: RequestService>(
    listener: CoreListener,
    config: ConnectionConfig,
    draining: watch::Receiver<bool>,
    timers: ConnectionTimers,
    services: ProtocolServices<G, H>,
) {
    let CoreListener { core, sockets: queue, balancer: connections, handshake: opening } = listener;
    let timers_of_core = timers.alarms.clone();
    let pages = opening.pages.clone();
    let handshakes =
        Rc::new(CoreHandshakes::new(opening, connections.clone(), timers_of_core.clone()));
    let open = Rc::new(OpenConnections::default());
    let buffers = CoreBuffers::new(&config);
    while let Ok(socket) = queue.recv().await {
        open.count.set(open.count.get() + 1);
        let (services, draining, timers) = (services.clone(), draining.clone(), timers.clone());
        let (open, connections) = (open.clone(), connections.clone());
        let (handshakes, buffers) = (handshakes.clone(), buffers.clone());
        let pages = pages.clone();
        let connection = async move {
            let (client, protocol) = (socket.peer_address(), socket.protocol);
            if let Some(connection) =
                establish_before_drain(&handshakes, socket, config, draining.clone()).await
            {
                let first = connection.first_byte.clone();
                let balancer = connections.clone();
                let terms = ConnectionTerms { config, draining, timers, balancer, buffers, pages };
                match protocol {
                    ListenerProtocol::Grpc => serve_grpc(connection, terms, services.grpc).await,
                    ListenerProtocol::Http => serve_http(connection, terms, services.http).await,
                }
                handshakes.log_tls_on_plaintext(&first, client);
            }
            connections.release(core);
            open.count.set(open.count.get() - 1);
            open.ended.notify_waiters();
        };
        executor::spawn_task(connection);
    }
    let all_ended = pin!(async {
        while open.count.get() > 0 {
            open.ended.notified().await;
        }
    });
    select(all_ended, pin!(timers_of_core.sleep(config.drain_grace))).await;
}

/// `None` if the handshake fails, or if the node drains before it ends.
async fn establish_before_drain(
    handshakes: &CoreHandshakes,
    socket: AcceptedSocket,
    config: ConnectionConfig,
    mut draining: watch::Receiver<bool>,
) -> Option<EstablishedConnection> {
    let drain = pin!(draining.wait_for(|draining| *draining));
    let connection = pin!(handshakes.establish(socket, config.timeouts.handshake));
    match select(connection, drain).await {
        Either::Left((connection, _)) => connection,
        Either::Right(_) => None,
    }
}

#[derive(Default)]
struct OpenConnections {
    count: Cell<usize>,
    ended: Notify,
}

async fn serve_grpc<S: http2::Service>(
    mut connection: EstablishedConnection,
    terms: ConnectionTerms,
    service: S,
) {
    let opening = wait_for_opening(&mut connection, &terms).await;
    let ConnectionTerms { config, mut draining, timers, buffers, balancer, pages } = terms;
    let shedding = balancer.shedding();
    let log_failure = failure_logger(&connection, balancer);
    match (opening, pages) {
        (Opening::Http2, _) => {
            let resources = CoreResources { timers: timers.alarms, buffers, shedding, log_failure };
            serve_grpc_connection(connection, service, config, draining, resources).await;
        }
        (Opening::Http1, Some(pages)) => {
            let refused = || log_failure(ConnectionFailure::Http1OnGrpc, "");
            // Boxed, so that the task of a gRPC connection does not grow.
            let served = Box::pin(pages.serve_http1(connection, &config, &timers, refused));
            select(served, pin!(draining.wait_for(|draining| *draining))).await;
        }
        _ => {}
    }
}

/// Logs the protocol errors of a connection.
fn failure_logger(
    connection: &EstablishedConnection,
    balancer: ConnectionBalancer,
) -> impl Fn(ConnectionFailure, &str) + use<> {
    let (client, first_byte) = (connection.client_address, connection.first_byte.clone());
    move |failure, why| {
        // TLS on a plaintext port gets a line of its own, which names the fix.
        if !first_byte.is_tls.get() {
            balancer.failure_log().log(failure, client, why);
        }
    }
}

/// The protocol of a connection to the port of gRPC. One that sends nothing is refused when it
/// times out or the node drains.
async fn wait_for_opening(
    connection: &mut EstablishedConnection,
    terms: &ConnectionTerms,
) -> Opening {
    let client = connection.client_address;
    let socket = match &mut connection.socket {
        ConnectionSocket::Plaintext(socket) => socket,
        ConnectionSocket::Tls(socket) if socket.session().alpn_protocol() != Some(ALPN_GRPC) => {
            return Opening::Http1;
        }
        ConnectionSocket::Tls(_) => return Opening::Http2,
    };
    let ConnectionTerms { config, draining, timers, balancer, pages, .. } = terms;
    let log = |failure| balancer.failure_log().log(failure, client, "");
    let opening = pin!(read_opening(socket, config.ports, pages.is_some(), &timers.alarms, log));
    let mut draining = draining.clone();
    let drain = pin!(draining.wait_for(|draining| *draining));
    let timeout = pin!(timers.alarms.sleep(config.timeouts.first_request));
    match select(opening, select(drain, timeout)).await {
        Either::Left((opening, _)) => opening,
        Either::Right(_) => Opening::Refused,
    }
}

/// The first bytes tell the HTTP version.
async fn serve_http<S: RequestService>(
    connection: EstablishedConnection,
    terms: ConnectionTerms,
    service: S,
) {
    let ConnectionTerms { config, draining, timers, balancer, .. } = terms;
    let streams = Rc::new(StreamCount::default());
    let log_failure = failure_logger(&connection, balancer.clone());
    let refusal = GrpcRefusal { ports: config.ports, balancer, client: connection.client_address };
    let (socket, counted) =
        StreamCountingService::from_established(connection, service, &streams, refusal);
    let mut builder = auto::Builder::new(LocalExecutor);
    builder
        .http1()
        .timer(timers.hyper.clone())
        // It also applies between two requests.
        .header_read_timeout(config.timeouts.first_request)
        .max_headers(HEADERS_MAX)
        .max_buf_size(READ_BUFFER_BYTES_MAX.max(config.header_bytes_max as usize));
    builder
        .http2()
        .timer(timers.hyper)
        .keep_alive_interval(config.timeouts.ping_interval)
        .keep_alive_timeout(config.timeouts.ping_timeout)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES_MAX)
        .max_concurrent_streams(config.streams_max)
        .max_header_list_size(config.header_bytes_max)
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        .max_local_error_reset_streams(RESET_STREAMS_MAX);
    let connection = builder.serve_connection(socket.clone(), counted);
    let ended = run_connection((connection, socket), draining, &streams, &timers.alarms, config);
    if let Err(error) = ended.await {
        match protocol_violation(&error) {
            Some(why) => log_failure(ConnectionFailure::InvalidConnection, &why),
            None => tracing::debug!(%error, "connection ended"),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
