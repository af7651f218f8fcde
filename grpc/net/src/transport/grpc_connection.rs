//! Serves one gRPC connection with our HTTP/2 server: closes it if no request comes or the client
//! is gone, and lets its requests finish when the node drains or the connection is too old.

use crate::{
    auth,
    protocol::{
        call_order::CallOrder,
        connection_memory::{ConnectionMemory, CoreMemory, PROGRESS_CHECK_INTERVAL, ProgressCheck},
        deadline::TIMEOUT_HEADER,
        grpc_reply::{reply_headers, status_trailers},
    },
    transport::{
        connection_config::{
            CONNECTION_WINDOW_BYTES, ConnectionConfig, DISTANT_WINDOWS, FRAME_BYTES_MAX,
            RESET_STREAMS_MAX, STREAM_WINDOW_BYTES,
        },
        failure_log::ConnectionFailure,
        handshake::EstablishedConnection,
        idle::{AGED_CLOSE_DELAY, DRAIN_CLOSE_DELAY, wait_until_idle},
        socket::PooledSocket,
    },
};
use base::limits::RECEIVE_BUFFER_BYTES;
use futures_lite::future::yield_now;
use futures_util::{
    future::{LocalBoxFuture, select},
    stream::{FuturesUnordered, StreamExt},
};
use http::{Extensions, HeaderName};
use http2::{ClientState, Connection, ConnectionError, Service, Socket, StreamError, WindowBudget};
use protocol::reapi::REQUEST_METADATA_HEADER;
use runtime::{buffer_pool::BufferPool, timers::Timers};
use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::watch;
use tonic::Status;

/// How long the node waits until the client has read the end: the last replies, or why it is
/// refused.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// How long an old connection still accepts calls after its first GOAWAY. A round trip is not
/// enough: a busy client of gRPC's C library answers a ping ahead of calls that it has queued, and
/// does not repeat large ones.
const AGE_GRACE_MAX: Duration = Duration::from_secs(30);

/// How long a connection lasts while the node sheds them. A load balancer may send the client back.
const SHEDDING_DELAY: Duration = Duration::from_secs(2);

/// How long a request waits for its end before the service sees it; timers round it up to a tick.
const BODY_WAIT: Duration = Duration::from_millis(1);

/// Marks a connection from another node of the cluster, which has no maximum age: nodes do not
/// reach each other through a load balancer. An extension of each request.
#[derive(Clone, Debug, Default)]
pub struct PeerMark(Arc<AtomicBool>);

impl PeerMark {
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// What happens to a connection besides requests.
enum Event {
    /// The node drains.
    Drain,
    /// The connection has reached its maximum age, or the node sheds it.
    Aged,
    /// The client had time to send the calls that it began before it learned of that.
    AgeGraceOver,
    /// The first request should have come.
    FirstRequest,
    /// It is time to see whether the client still exists.
    Check,
    /// A connection that is shutting down had no open request for a while.
    Idle,
    /// Requests have had time to send their bodies after their headers.
    BodiesDue,
    /// Incomplete messages have had time to make progress.
    ProgressDue(ProgressCheck),
}

type Events = FuturesUnordered<LocalBoxFuture<'static, Event>>;

fn event_after(timers: &Timers, delay: Duration, event: Event) -> LocalBoxFuture<'static, Event> {
    let sleep = timers.sleep(delay);
    Box::pin(async {
        sleep.await;
        event
    })
}

/// The memory that the connections of a core share.
#[derive(Clone)]
pub(crate) struct CoreBuffers {
    pub(crate) pool: BufferPool,
    messages: Arc<CoreMemory>,
    windows: WindowBudget,
}

impl CoreBuffers {
    pub(crate) fn new(config: &ConnectionConfig) -> Self {
        let limits = config.buffers;
        let waiting_calls = limits.waiting_bytes / config.initial_stream_window() as usize;
        Self {
            pool: BufferPool::new(RECEIVE_BUFFER_BYTES),
            messages: CoreMemory::new(limits.message_bytes, waiting_calls),
            windows: WindowBudget::new(limits.window_growth_bytes),
        }
    }
}

/// What a connection uses of its core.
pub(crate) struct CoreResources<L> {
    pub timers: Timers,
    pub buffers: CoreBuffers,
    /// See [`ConnectionBalancer::set_shedding`](super::ConnectionBalancer::set_shedding).
    pub(crate) shedding: watch::Receiver<bool>,
    /// Gets the errors of the client.
    pub(crate) log_failure: L,
}

/// Serves a connection until it ends.
pub(crate) async fn serve_grpc_connection<S: Service>(
    connection: EstablishedConnection,
    service: S,
    config: ConnectionConfig,
    draining: watch::Receiver<bool>,
    resources: CoreResources<impl Fn(ConnectionFailure, &str)>,
) {
    let CoreResources { timers, buffers, shedding, log_failure } = resources;
    let EstablishedConnection { socket, certificate, client_address, .. } = connection;
    let mut extensions = Extensions::new();
    let client = auth::ClientConnection::new(client_address);
    extensions.insert(client.clone());
    extensions.insert(CallOrder::default());
    let peer_mark = PeerMark::default();
    extensions.insert(peer_mark.clone());
    let memory =
        ConnectionMemory::new(config.message_bytes_max, buffers.messages, peer_mark.clone());
    extensions.insert(memory.clone());
    if let Some(certificate) = certificate {
        extensions.insert(certificate);
    }
    let socket = PooledSocket { socket, buffers: buffers.pool };
    let http2_config = http2_config(config, buffers.windows);
    let mut connection = Connection::new(socket, service, http2_config, extensions);
    let mut server = GrpcConnection {
        connection: &mut connection,
        events: first_events(&config, &timers, draining.clone(), shedding),
        timers: &timers,
        is_aged: false,
        waits_for_bodies: false,
        peer_mark,
        memory,
        checks_progress: false,
    };
    let ended = poll_fn(|cx| {
        let polled = server.poll(&config, &log_failure, cx);
        match server.connection.take_stream_error() {
            None => {}
            Some(StreamError::Protocol(why)) => log_failure(ConnectionFailure::InvalidRequest, why),
            Some(StreamError::TooManyStreams) => log_failure(ConnectionFailure::TooManyStreams, ""),
            Some(StreamError::HeadersTooLarge) => {
                log_failure(ConnectionFailure::HeadersTooLarge, "");
            }
        }
        polled
    })
    .await;
    client.ended.get_or_init(|| ());
    let is_aged = server.is_aged && ended.is_ok();
    match ended {
        Ok(()) => {}
        Err(ConnectionError::Socket(error)) => return tracing::debug!(%error, "connection ended"),
        Err(error) => log_failure(ConnectionFailure::InvalidConnection, &error.to_string()),
    }
    let read = pin!(wait_until_read(connection.into_socket()));
    let give_up = pin!(async {
        if is_aged {
            // The kernel may still have megabytes of replies for a slow client.
            select(pin!(timers.sleep(AGED_CLOSE_DELAY)), drain_event(draining)).await;
        }
        timers.sleep(CLOSE_WAIT).await;
    });
    select(read, give_up).await;
}

fn first_events(
    config: &ConnectionConfig,
    timers: &Timers,
    draining: watch::Receiver<bool>,
    mut shedding: watch::Receiver<bool>,
) -> Events {
    let (events, own_timers) = (Events::new(), timers.clone());
    events.push(Box::pin(async move {
        // The balancer outlives its connections.
        let _ = shedding.wait_for(|is_shedding| *is_shedding).await;
        event_after(&own_timers, SHEDDING_DELAY, Event::Aged).await
    }));
    events.push(drain_event(draining));
    if let Some(age) = config.jittered_age() {
        events.push(event_after(timers, age, Event::Aged));
    }
    events.push(event_after(timers, config.timeouts.first_request, Event::FirstRequest));
    events.push(event_after(timers, config.timeouts.ping_interval, Event::Check));
    events
}

fn http2_config(config: ConnectionConfig, window_budget: WindowBudget) -> http2::Config {
    let long_headers = Status::resource_exhausted(format!(
        "the request's headers are larger than {} bytes (server.header_bytes_max)",
        config.header_bytes_max
    ));
    http2::Config {
        streams_max: config.streams_max as usize,
        header_bytes_max: config.header_bytes_max as usize,
        long_headers_reply: reply_headers(status_trailers(&long_headers)),
        stream_window: config.initial_stream_window(),
        stream_window_max: STREAM_WINDOW_BYTES,
        distant: Some(DISTANT_WINDOWS),
        window_growth_max: CONNECTION_WINDOW_BYTES,
        window_budget,
        connection_window: config.grpc_connection_window(),
        frame_bytes_max: FRAME_BYTES_MAX,
        cancelled_max: RESET_STREAMS_MAX,
        varying_headers: [TIMEOUT_HEADER, HeaderName::from_static(REQUEST_METADATA_HEADER)],
    }
}

fn drain_event(mut draining: watch::Receiver<bool>) -> LocalBoxFuture<'static, Event> {
    Box::pin(async move {
        // An error means that the node has ended.
        let _ = draining.wait_for(|draining| *draining).await;
        Event::Drain
    })
}

struct GrpcConnection<'a, S: Service> {
    connection: &'a mut Connection<PooledSocket, S>,
    events: Events,
    timers: &'a Timers,
    is_aged: bool,
    waits_for_bodies: bool,
    peer_mark: PeerMark,
    memory: Arc<ConnectionMemory>,
    checks_progress: bool,
}

impl<S: Service> GrpcConnection<'_, S> {
    /// Sends GOAWAY. Running calls go on, and the connection is closed `delay` after the last one
    /// if the client does not react.
    fn begin_shutdown(&mut self, delay: Duration) {
        self.connection.begin_shutdown();
        let (activity, timers) = (self.connection.activity(), self.timers.clone());
        self.events.push(Box::pin(async move {
            wait_until_idle(|| activity.open(), &timers, delay).await;
            Event::Idle
        }));
    }

    fn poll(
        &mut self,
        config: &ConnectionConfig,
        log_failure: impl Fn(ConnectionFailure, &str),
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionError>> {
        let timeouts = config.timeouts;
        // Costs next to nothing while no event has happened.
        while let Poll::Ready(Some(event)) = self.events.poll_next_unpin(cx) {
            let activity = self.connection.activity();
            let next = match event {
                Event::Drain => {
                    self.begin_shutdown(DRAIN_CLOSE_DELAY);
                    None
                }
                Event::Aged if self.is_aged || self.peer_mark.is_set() => None,
                Event::Aged => {
                    self.is_aged = true;
                    self.connection.announce_shutdown();
                    let age_max = Some(config.age_max).filter(|age| !age.is_zero());
                    Some((age_max.unwrap_or(AGE_GRACE_MAX).min(AGE_GRACE_MAX), Event::AgeGraceOver))
                }
                Event::AgeGraceOver => {
                    self.begin_shutdown(AGED_CLOSE_DELAY);
                    None
                }
                Event::BodiesDue => {
                    self.waits_for_bodies = false;
                    self.connection.stream_waiting(cx);
                    None
                }
                Event::ProgressDue(check) if self.memory.is_too_slow(&check) => {
                    log_failure(ConnectionFailure::TooSlow, "");
                    return Poll::Ready(Ok(()));
                }
                Event::ProgressDue(_) => {
                    self.checks_progress = false;
                    None
                }
                Event::Idle => return Poll::Ready(Ok(())),
                Event::FirstRequest if activity.had_request() => None,
                Event::FirstRequest => {
                    tracing::debug!("closed a connection without a request");
                    return Poll::Ready(Ok(()));
                }
                Event::Check => match self.connection.check_client() {
                    ClientState::Alive => Some((timeouts.ping_interval, Event::Check)),
                    ClientState::Asked => Some((timeouts.ping_timeout, Event::Check)),
                    ClientState::Lost => {
                        tracing::debug!(
                            "closed a connection whose client did not respond to a ping"
                        );
                        return Poll::Ready(Ok(()));
                    }
                },
            };
            if let Some((delay, event)) = next {
                self.events.push(event_after(self.timers, delay, event));
            }
        }
        let polled = self.connection.poll(cx);
        self.watch_requests(cx);
        polled
    }

    /// Starts the timers for requests that have begun to arrive.
    fn watch_requests(&mut self, cx: &Context<'_>) {
        if !self.checks_progress
            && let Some(check) = self.memory.start_progress_check()
        {
            self.checks_progress = true;
            let event = Event::ProgressDue(check);
            self.events.push(event_after(self.timers, PROGRESS_CHECK_INTERVAL, event));
            cx.waker().wake_by_ref();
        }
        if self.connection.has_waiting_requests() && !self.waits_for_bodies {
            self.waits_for_bodies = true;
            self.events.push(event_after(self.timers, BODY_WAIT, Event::BodiesDue));
            // The timer starts when it is polled.
            cx.waker().wake_by_ref();
        }
    }
}

/// Closes the sending side, and waits for the client's end: a socket that is closed before the
/// client's last bytes have come is reset, and the client may lose what was sent to it.
async fn wait_until_read(mut socket: PooledSocket) {
    if poll_fn(|cx| socket.socket.poll_close_write(cx)).await.is_ok() {
        while poll_fn(|cx| socket.poll_receive(cx)).await.is_ok_and(|bytes| !bytes.is_empty()) {
            // The client may send without end, and others have their turn.
            yield_now().await;
        }
    }
}
