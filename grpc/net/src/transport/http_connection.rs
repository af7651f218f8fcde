//! Runs one connection of the HTTP cache to its end: closes it if no request comes, and lets its
//! requests finish when the node drains or the connection is too old.

use crate::{
    auth,
    tls::ClientCertificate,
    transport::{
        connection_config::ConnectionConfig,
        handshake::EstablishedConnection,
        idle::{DRAIN_CLOSE_DELAY, wait_until_idle},
        socket::ConnectionSocket,
        write_buffer::{BufferedSocket, FlushedConnection},
        wrong_port::GrpcRefusal,
    },
};
use futures_util::future::{Either, LocalBoxFuture, select};
use http::{HeaderValue, Version, header::CONNECTION};
use http_body::Body;
use hyper::{
    body::{Frame, Incoming, SizeHint},
    service::Service,
};
use hyper_util::server::conn::auto;
use runtime::{executor, timers::Timers};
use std::{
    cell::Cell,
    error::Error,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::{Notify, watch};

type AnyError = Box<dyn Error + Send + Sync>;

/// The service that answers the requests of a core.
pub trait RequestService:
    Service<
        http::Request<Incoming>,
        Response = http::Response<Self::Body>,
        Error: Into<AnyError>,
        Future: 'static,
    > + Clone
    + 'static
{
    /// The body of its replies.
    type Body: Body<Data: Send, Error: Into<AnyError>> + Unpin + 'static;
}

impl<S, B> RequestService for S
where
    S: Service<http::Request<Incoming>, Response = http::Response<B>> + Clone + 'static,
    S::Error: Into<AnyError>,
    S::Future: 'static,
    B: Body<Data: Send, Error: Into<AnyError>> + Unpin + 'static,
{
    type Body = B;
}

/// Spawns tasks on the current core.
#[derive(Clone, Copy)]
pub struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor
where
    F::Output: 'static,
{
    fn execute(&self, future: F) {
        executor::spawn_task(future);
    }
}

/// A connection as hyper serves it.
type HttpConnection<'a, S> =
    auto::Connection<'a, BufferedSocket<ConnectionSocket>, StreamCountingService<S>, LocalExecutor>;

/// Runs a connection until it ends. Closes it if the first request takes too long.
///
/// # Errors
/// Those of the socket, and protocol errors.
pub(crate) async fn run_connection<S: RequestService>(
    (connection, socket): (HttpConnection<'_, S>, BufferedSocket<ConnectionSocket>),
    mut draining: watch::Receiver<bool>,
    streams: &StreamCount,
    timers: &Timers,
    config: ConnectionConfig,
) -> Result<(), AnyError> {
    let mut flushed = FlushedConnection { connection: pin!(connection), socket };
    let drain = pin!(draining.wait_for(|draining| *draining));
    let first_request = config.timeouts.first_request;
    let timeout = pin!(wait_for_first_request_timeout(streams, timers, first_request));
    let mut stop = select(drain, timeout);
    let aged = pin!(wait_until_goaway_is_due(streams, timers, config.jittered_age()));
    let stopped = match select(&mut flushed, select(&mut stop, aged)).await {
        Either::Left((result, _)) => return result,
        Either::Right((Either::Left((stopped, _)), _)) => stopped,
        Either::Right((Either::Right(_), _)) => {
            flushed.connection.as_mut().graceful_shutdown();
            match select(&mut flushed, stop).await {
                Either::Left((result, _)) => return result,
                Either::Right((stopped, _)) => stopped,
            }
        }
    };
    if let Either::Right(_) = stopped {
        tracing::debug!("closed a connection without a request");
        return Ok(());
    }
    drop(stopped);
    flushed.connection.as_mut().graceful_shutdown();
    let idle = pin!(wait_until_idle(|| streams.open.get(), timers, DRAIN_CLOSE_DELAY));
    match select(flushed, idle).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Ok(()),
    }
}

/// Returns when a connection of HTTP/2 has reached `age`. One of HTTP/1 ends with its next reply
/// instead: closing it between two requests would race with the client.
async fn wait_until_goaway_is_due(streams: &StreamCount, timers: &Timers, age: Option<Duration>) {
    let Some(age) = age else { return std::future::pending().await };
    timers.sleep(age).await;
    streams.is_aged.set(true);
    streams.speaks_http2.notified().await;
}

/// Why a connection has ended, if the client has violated HTTP. Clients may close their connections
/// at any time, which is no violation.
pub(crate) fn protocol_violation(error: &AnyError) -> Option<String> {
    let error = error.downcast_ref::<hyper::Error>()?;
    match error.source().and_then(|source| source.downcast_ref::<h2::Error>()) {
        Some(http2) => http2.is_library().then(|| http2.to_string()),
        None => error.is_parse().then(|| error.to_string()),
    }
}

/// Returns when the first request took too long. Never returns after a request.
async fn wait_for_first_request_timeout(
    streams: &StreamCount,
    timers: &Timers,
    first_request: Duration,
) {
    timers.sleep(first_request).await;
    if streams.had_stream.get() {
        std::future::pending::<()>().await;
    }
}

/// Requests of one connection. HTTP/2 sends each on a stream of its own.
#[derive(Default)]
pub(crate) struct StreamCount {
    /// Streams whose reply has not ended.
    open: Cell<usize>,
    had_stream: Cell<bool>,
    /// Notified by the first request, if that is HTTP/2.
    speaks_http2: Notify,
    /// Whether the connection has reached its maximum age.
    is_aged: Cell<bool>,
}

/// Counts streams, and adds connection and certificate to the extensions of each request.
pub(crate) struct StreamCountingService<S> {
    service: S,
    streams: Rc<StreamCount>,
    connection: Arc<auth::ClientConnection>,
    certificate: Option<ClientCertificate>,
    grpc_refusal: GrpcRefusal,
}

impl<S> StreamCountingService<S> {
    /// Prepares an established connection for hyper: the socket, and the service for its requests.
    pub(crate) fn from_established(
        connection: EstablishedConnection,
        service: S,
        streams: &Rc<StreamCount>,
        grpc_refusal: GrpcRefusal,
    ) -> (BufferedSocket<ConnectionSocket>, Self) {
        let EstablishedConnection { socket: wire, certificate, client_address: client, .. } =
            connection;
        let connection = auth::ClientConnection::new(client);
        let streams = streams.clone();
        let service = Self { service, streams, connection, certificate, grpc_refusal };
        (BufferedSocket::new(wire), service)
    }
}

/// Counts a stream as open until it is dropped.
struct OpenStream(Rc<StreamCount>);

impl OpenStream {
    fn begin(streams: &Rc<StreamCount>) -> Self {
        streams.open.set(streams.open.get() + 1);
        streams.had_stream.set(true);
        Self(streams.clone())
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.open.set(self.0.open.get() - 1);
    }
}

/// A reply body that keeps its stream counted as open.
pub(crate) struct StreamCountingBody<B> {
    /// `None` for a reply that is only headers.
    body: Option<B>,
    _stream: OpenStream,
}

impl<B: Body + Unpin> Body for StreamCountingBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl<S, B> Service<http::Request<Incoming>> for StreamCountingService<S>
where
    S: Service<http::Request<Incoming>, Response = http::Response<B>>,
    S::Future: 'static,
{
    type Response = http::Response<StreamCountingBody<B>>;
    type Error = S::Error;
    type Future = LocalBoxFuture<'static, Result<Self::Response, S::Error>>;

    fn call(&self, mut request: http::Request<Incoming>) -> Self::Future {
        if request.version() == Version::HTTP_2 && !self.streams.had_stream.get() {
            self.streams.speaks_http2.notify_one();
        }
        let stream = OpenStream::begin(&self.streams);
        if let Some(headers) = self.grpc_refusal.reply_headers(request.headers()) {
            return Box::pin(async move {
                let body = StreamCountingBody { body: None, _stream: stream };
                let mut reply = http::Response::new(body);
                *reply.headers_mut() = headers;
                Ok(reply)
            });
        }
        request.extensions_mut().insert(self.connection.clone());
        if let Some(certificate) = &self.certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        let is_http2 = request.version() == Version::HTTP_2;
        let reply = self.service.call(request);
        Box::pin(async move {
            let mut reply = reply.await?;
            if !is_http2 && stream.0.is_aged.get() {
                reply.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(reply.map(|body| StreamCountingBody { body: Some(body), _stream: stream }))
        })
    }
}
