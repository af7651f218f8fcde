//! Tells clients that use the port of the other protocol which one is right. Each gets the answer
//! in its own protocol, so that it shows it.

use crate::{
    protocol::grpc_reply::{reply_headers, status_trailers},
    transport::{
        accept::ConnectionBalancer,
        failure_log::ConnectionFailure,
        socket::{CoreSocket, TLS_HANDSHAKE_RECORD},
    },
};
use futures_lite::future::yield_now;
use futures_util::future::select;
use http::{HeaderMap, header::CONTENT_TYPE};
use runtime::timers::Timers;
use std::{
    future::poll_fn,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::pin,
    time::Duration,
};
use tonic::Status;

/// The first bytes of every HTTP/2 connection (RFC 9113, 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// For a client of TLS on a port without it. Some clients show the first bytes.
const NO_TLS: &str = "this port has no TLS: use grpc://";
/// How long the node waits until a client has read the answer.
const READ_WAIT: Duration = Duration::from_secs(1);

/// The ports of a node; `None` where it does not serve the protocol by TCP.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServedPorts {
    pub grpc: Option<u16>,
    pub http: Option<u16>,
}

impl ServedPorts {
    /// For a client of HTTP/1 on the port of gRPC.
    pub(crate) fn http_hint(self) -> String {
        match self.http {
            Some(port) => format!("this port serves gRPC; the HTTP cache is on port {port}"),
            None => "this port serves gRPC (grpc://); set http.listen to serve HTTP".to_owned(),
        }
    }

    /// For a gRPC client on the port of the HTTP cache.
    fn grpc_hint(self) -> String {
        let port =
            self.grpc.map_or_else(|| "server.listen".to_owned(), |port| format!("port {port}"));
        format!("this port serves the cache over plain HTTP; gRPC is on {port}")
    }
}

/// Whether a connection begins with a request of HTTP/1.
fn is_http1(received: &[u8]) -> bool {
    let common = received.len().min(HTTP2_PREFACE.len());
    received.first().is_some_and(u8::is_ascii_uppercase)
        && received[..common] != HTTP2_PREFACE[..common]
}

/// What the first bytes of a connection to the port of gRPC are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opening {
    Http2,
    /// A request of HTTP/1 that may be for a page.
    Http1,
    /// There is nothing left to serve.
    Refused,
}

/// Waits for the first bytes of a plaintext connection, and answers a client on the wrong port.
pub(crate) async fn read_opening(
    socket: &mut CoreSocket,
    ports: ServedPorts,
    has_pages: bool,
    timers: &Timers,
    log: impl FnOnce(ConnectionFailure),
) -> Opening {
    let may_be_page = |received: &[u8]| {
        ["GET ", "HEAD", "POST"].iter().any(|method| received.starts_with(method.as_bytes()))
    };
    let hint = match poll_fn(|cx| socket.poll_receive(cx).map_ok(is_http1)).await {
        Ok(false) => return Opening::Http2,
        Ok(true) if has_pages && may_be_page(socket.received()) => return Opening::Http1,
        Ok(true) => {
            log(ConnectionFailure::Http1OnGrpc);
            ports.http_hint()
        }
        // Without an answer its client only says that the connection was closed, and with one that
        // this is no TLS.
        Err(_) if socket.received().first() == Some(&TLS_HANDSHAKE_RECORD) => NO_TLS.to_owned(),
        Err(_) => return Opening::Refused,
    };
    let answer = async {
        send_answer(socket, &hint).await?;
        // A socket that is closed with unread bytes is reset, and the client may lose the answer.
        loop {
            match poll_fn(|cx| socket.poll_receive(cx).map_ok(<[u8]>::len)).await? {
                0 => return io::Result::Ok(()),
                count => socket.consume(count),
            }
            // The client may send without end, and others have their turn.
            yield_now().await;
        }
    };
    select(pin!(answer), pin!(timers.sleep(READ_WAIT))).await;
    Opening::Refused
}

/// The hint is also the reason in the first line, because many clients show no body.
async fn send_answer(socket: &mut CoreSocket, hint: &str) -> io::Result<()> {
    let answer = format!(
        "HTTP/1.1 400 {hint}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{hint}\n",
        hint.len() + 1
    );
    let mut rest = answer.as_bytes();
    while !rest.is_empty() {
        let sent = poll_fn(|cx| socket.poll_send(cx, &[IoSlice::new(rest)])).await?;
        if sent == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        rest = &rest[sent..];
    }
    socket.close_write()
}

/// Answers gRPC calls on the port of the HTTP cache.
#[derive(Clone)]
pub(crate) struct GrpcRefusal {
    pub ports: ServedPorts,
    pub balancer: ConnectionBalancer,
    pub client: Option<SocketAddr>,
}

impl GrpcRefusal {
    /// The headers of a reply that is only a status; `None` for a request that is not gRPC.
    pub(crate) fn reply_headers(&self, request: &HeaderMap) -> Option<HeaderMap> {
        let content_type = request.get(CONTENT_TYPE)?;
        if !content_type.as_bytes().starts_with(b"application/grpc") {
            return None;
        }
        self.balancer.failure_log().log(ConnectionFailure::GrpcOnHttp, self.client, "");
        // Some clients go on without a call that is UNIMPLEMENTED.
        let status = Status::failed_precondition(self.ports.grpc_hint());
        Some(reply_headers(status_trailers(&status)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_http1_differ_from_the_preface() {
        for (received, expect) in [
            (&b"GET / HTTP/1.1\r\n"[..], true),
            (b"PUT /cas/", true),
            (b"PROPFIND / HTTP/1.1", true),
            (b"P", false),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04", false),
            (b"PRI * HTTP/1.1", true),
            (b"", false),
            (b"\0\0\0", false),
            (b"\xff", false),
        ] {
            assert_eq!(is_http1(received), expect, "{received:?}");
        }
    }
}
