//! Answers on the metrics port while the node reads its store, before anything else is served.

use crate::{
    metrics_port::{ACCEPT_PAUSE, CONNECTIONS_MAX, HEADER_WAIT, StatusListener, http_server},
    reply::{TEXT_TYPE, make_reply, text_reply},
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use http::{Request, StatusCode};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use std::{convert::Infallible, future::ready, io};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

/// Answers `/healthz` with 200, and all other paths with 503 and the text of `status`.
///
/// # Errors
/// The listener can't be used.
pub async fn serve_while_starting(
    port: &StatusListener,
    status: &dyn Fn() -> String,
) -> io::Result<Infallible> {
    let listener = TcpListener::from_std(port.listener.try_clone()?)?;
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => open.push(timeout(HEADER_WAIT, accept(port, stream, status))),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
            Some(_) = open.next() => {}
        }
    }
}

async fn accept(port: &StatusListener, stream: TcpStream, status: &dyn Fn() -> String) {
    let Some(tls) = &port.tls else { return answer(stream, status).await };
    if let Some(config) = tls.current_config()
        && let Ok(stream) = TlsAcceptor::from(config).accept(stream).await
    {
        answer(stream, status).await;
    }
}

async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin, status: &dyn Fn() -> String) {
    let respond = |request: Request<Incoming>| {
        ready(Ok::<_, Infallible>(match request.uri().path() {
            "/healthz" => text_reply(StatusCode::OK, "alive\n"),
            _ => make_reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_TYPE, status().into()),
        }))
    };
    let connection = http_server().serve_connection(TokioIo::new(stream), service_fn(respond));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a metrics connection ended");
    }
}
