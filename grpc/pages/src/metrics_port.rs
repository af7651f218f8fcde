//! The connections of `metrics.listen`. Each serves one request of HTTP/1.

use crate::{
    http_server::{CONNECTION_WAIT, Port, StatusClient, StatusServer, is_loopback},
    login::OverTls,
};
use bytes::Bytes;
use config::StatusPageAccess;
use http::{Extensions, Request};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use net::tls::MetricsTlsConfigs;
use std::{cell::Cell, collections::VecDeque, convert::Infallible, rc::Rc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

/// One more connection closes the oldest, preferably one without a request, so that idle
/// connections do not lock out others.
pub(crate) const CONNECTIONS_MAX: usize = 64;
/// Request line and headers. hyper allows no smaller limit.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// For the TLS handshake, and again for the headers of a request.
pub(crate) const HEADER_WAIT: Duration = Duration::from_secs(5);
/// After a failed accept(2), for example because the process has no free descriptors.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub struct StatusListener {
    pub listener: std::net::TcpListener,
    /// `None` to serve without TLS.
    pub tls: Option<MetricsTlsConfigs>,
    pub access: StatusPageAccess,
}

struct Connection {
    server: Rc<StatusServer>,
    client: StatusClient,
    has_request: Cell<bool>,
}

impl StatusListener {
    pub(crate) async fn accept_connections(self, server: Rc<StatusServer>) {
        let Self { listener, tls, access } = self;
        let tls = tls.map(Rc::new);
        let listener = match TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "metrics can't be served"),
        };
        let is_exposed = listener.local_addr().is_ok_and(|address| !is_loopback(address.ip()));
        if access == StatusPageAccess::Login && tls.is_none() && is_exposed {
            tracing::warn!(
                "the pages receive credentials without TLS: set metrics.tls, or use an HTTPS proxy"
            );
        }
        let mut open = VecDeque::with_capacity(CONNECTIONS_MAX);
        loop {
            match listener.accept().await {
                Ok((stream, address)) => {
                    close_oldest(&mut open);
                    let deadline = watch::Sender::new(Instant::now());
                    let connection = Rc::new(Connection {
                        server: server.clone(),
                        client: StatusClient {
                            address: address.ip(),
                            port: Port::Metrics,
                            access,
                            deadline,
                        },
                        has_request: Cell::new(false),
                    });
                    let task = spawn_local(connection.clone().accept(tls.clone(), stream));
                    open.push_back((task, connection));
                }
                Err(error) => {
                    tracing::warn!(%error, "can't accept a metrics connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

fn close_oldest(open: &mut VecDeque<(JoinHandle<()>, Rc<Connection>)>) {
    open.retain(|(task, _)| !task.is_finished());
    // The newer half may not have had the time to send a request.
    let mut older = open.iter().take(CONNECTIONS_MAX / 2);
    let idle = older.position(|(_, connection)| !connection.has_request.get());
    if open.len() >= CONNECTIONS_MAX
        && let Some((task, _)) = open.remove(idle.unwrap_or(0))
    {
        task.abort();
    }
}

pub(crate) fn http_server() -> http1::Builder {
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_WAIT)
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .keep_alive(false);
    server
}

impl Connection {
    /// Does the TLS handshake if TLS is set.
    async fn accept(self: Rc<Self>, tls: Option<Rc<MetricsTlsConfigs>>, stream: TcpStream) {
        let mut extensions = Extensions::new();
        let Some(tls) = tls else { return self.serve(stream, extensions).await };
        let Some(config) = tls.current_config() else { return };
        match timeout(HEADER_WAIT, TlsAcceptor::from(config).accept(stream)).await {
            Ok(Ok(stream)) => {
                extensions.insert(OverTls);
                if let Some(certificate) = tls.client_certificate(stream.get_ref().1) {
                    extensions.insert(certificate);
                }
                self.serve(stream, extensions).await;
            }
            Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake on the metrics port failed"),
            Err(_) => tracing::debug!("a TLS handshake on the metrics port timed out"),
        }
    }

    /// `extensions`: what the handshake found out.
    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin, extensions: Extensions) {
        let answer = |mut request: Request<Incoming>| {
            self.has_request.set(true);
            request.extensions_mut().extend(extensions.clone());
            async move {
                let reply = self.server.answer_request(request, &self.client).await;
                let deadline = self.client.deadline.clone();
                let extend_deadline = move |_: &Frame<Bytes>| {
                    deadline.send_replace(Instant::now() + CONNECTION_WAIT);
                };
                Ok::<_, Infallible>(reply.map(|body| body.inspect_frame(extend_deadline)))
            }
        };
        let connection = http_server().serve_connection(TokioIo::new(stream), service_fn(answer));
        match self.client.before_deadline(connection).await {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::debug!(%error, "a metrics connection ended"),
            None => tracing::debug!("a metrics connection timed out"),
        }
    }
}
