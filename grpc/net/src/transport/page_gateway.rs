//! Passes the requests of browsers from the gRPC port to the control core, which has the pages.
//!
//! A data core only reads the request and writes the reply. Browsers use HTTP/2 with TLS, where the
//! gRPC router calls [`PageGateway::forward`], and HTTP/1 without.

use crate::{
    auth::{ClientConnection, RequestHead},
    transport::{
        connection_config::ConnectionConfig, handshake::EstablishedConnection,
        server::ConnectionTimers,
    },
};
use bytes::Bytes;
use futures_util::future::{Either, select};
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, UPGRADE_INSECURE_REQUESTS},
};
use http_body::{Body, Frame};
use http_body_util::{BodyExt, Limited};
use hyper::{body::Incoming, ext::ReasonPhrase, server::conn::http1, service::service_fn};
use runtime::timers::Timers;
use std::{
    convert::Infallible,
    error::Error,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// Requests that wait for the control core.
const QUEUED_MAX: usize = 256;
/// The only request with a body is the login form.
const BODY_BYTES_MAX: usize = 32 << 10;
const BODY_WAIT: Duration = Duration::from_secs(15);
/// The request line and the headers of HTTP/1.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Ends a connection of HTTP/1 whose client has stopped reading.
const HTTP1_LIFETIME: Duration = Duration::from_secs(4 * 60 * 60);

/// A request on its way to the control core. It has a `Host` header in any version of HTTP.
pub struct PageCall {
    pub request: Request<Bytes>,
    pub reply: oneshot::Sender<Response<PageBody>>,
}

pub type PageCalls = async_channel::Receiver<PageCall>;

#[derive(Clone, Debug)]
pub struct PageGateway {
    calls: async_channel::Sender<PageCall>,
    is_page: fn(&str) -> bool,
}

impl PageGateway {
    /// `is_page` tells whether a path belongs to the pages.
    pub fn new(is_page: fn(&str) -> bool) -> (Self, PageCalls) {
        let (calls, receiver) = async_channel::bounded(QUEUED_MAX);
        (Self { calls, is_page }, receiver)
    }

    /// Whether a request is for the pages. A client of the HTTP cache on the wrong port must not
    /// get their 404, which it would take for a cache miss.
    pub fn takes<B>(&self, request: &Request<B>) -> bool {
        let headers = request.headers();
        let is_grpc = |value: &HeaderValue| value.as_bytes().starts_with(b"application/grpc");
        let is_navigation = || headers.contains_key(UPGRADE_INSECURE_REQUESTS);
        !headers.get(CONTENT_TYPE).is_some_and(is_grpc)
            && matches!(*request.method(), Method::GET | Method::HEAD | Method::POST)
            && ((self.is_page)(request.uri().path()) || is_navigation())
            && RequestHead::new(headers, request.extensions()).client_address().is_some()
    }

    pub async fn forward<B>(&self, request: Request<B>, timers: &Timers) -> Response<PageBody>
    where
        B: Body<Error: Into<Box<dyn Error + Send + Sync>>>,
    {
        let (mut head, body) = request.into_parts();
        if let Some(Ok(host)) = head.uri.authority().map(|host| host.as_str().try_into()) {
            head.headers.insert(HOST, host);
        }
        let body = pin!(Limited::new(body, BODY_BYTES_MAX).collect());
        let Either::Left((body, _)) = select(body, pin!(timers.sleep(BODY_WAIT))).await else {
            return text_reply(StatusCode::REQUEST_TIMEOUT, "the request's body is incomplete");
        };
        let Ok(body) = body else {
            return text_reply(StatusCode::PAYLOAD_TOO_LARGE, "the request's body is too large");
        };
        let (reply, replied) = oneshot::channel();
        let request = Request::from_parts(head, body.to_bytes());
        // A call that does not fit is dropped, which ends the wait.
        let _ = self.calls.try_send(PageCall { request, reply }).is_ok();
        replied.await.unwrap_or_else(|_| {
            text_reply(StatusCode::SERVICE_UNAVAILABLE, "the pages are busy: try again later")
        })
    }

    /// Serves the one request of an HTTP/1 connection. Calls `refused` if it is not for the pages.
    pub(crate) async fn serve_http1(
        &self,
        connection: EstablishedConnection,
        config: &ConnectionConfig,
        timers: &ConnectionTimers,
        refused: impl Fn(),
    ) {
        let EstablishedConnection { socket, certificate, client_address, .. } = connection;
        let respond = async |mut request: Request<Incoming>| {
            request.extensions_mut().insert(ClientConnection::new(client_address));
            if let Some(certificate) = &certificate {
                request.extensions_mut().insert(certificate.clone());
            }
            if self.takes(&request) {
                return Ok::<_, Infallible>(self.forward(request, &timers.alarms).await);
            }
            refused();
            let hint = config.ports.http_hint();
            let mut reply = text_reply(StatusCode::BAD_REQUEST, &hint);
            if let Ok(reason) = ReasonPhrase::try_from(hint) {
                reply.extensions_mut().insert(reason);
            }
            Ok(reply)
        };
        let served = http1::Builder::new()
            .timer(timers.hyper.clone())
            .header_read_timeout(config.timeouts.first_request)
            .max_buf_size(HEAD_BYTES_MAX)
            .keep_alive(false)
            .serve_connection(socket, service_fn(respond));
        let too_old = pin!(timers.alarms.sleep(HTTP1_LIFETIME));
        if let Either::Left((Err(error), _)) = select(pin!(served), too_old).await {
            tracing::debug!(%error, "the connection of a page ended");
        }
    }
}

fn text_reply(status: StatusCode, text: &str) -> Response<PageBody> {
    let (pieces, body) = PageBody::channel();
    // The channel has capacity for both.
    let _ = pieces.try_send(Some(format!("{text}\n").into())).and_then(|()| pieces.try_send(None));
    let mut reply = Response::new(body);
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    reply.headers_mut().insert(CONTENT_LENGTH, (text.len() + 1).into());
    reply
}

/// A body that another thread makes. It fails unless its last piece is `None`, so that a client
/// never takes a part of a download for the whole.
pub struct PageBody(Option<mpsc::Receiver<Option<Bytes>>>);

impl PageBody {
    pub fn channel() -> (mpsc::Sender<Option<Bytes>>, Self) {
        let (sender, pieces) = mpsc::channel(2);
        (sender, Self(Some(pieces)))
    }
}

impl Body for PageBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(pieces) = &mut self.0 else { return Poll::Ready(None) };
        Poll::Ready(match ready!(pieces.poll_recv(cx)) {
            Some(Some(piece)) => Some(Ok(Frame::data(piece))),
            Some(None) => {
                self.0 = None;
                None
            }
            None => Some(Err(io::Error::other("the page ended early"))),
        })
    }
}
