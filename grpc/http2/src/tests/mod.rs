//! The server with the client of the `h2` crate, which knows nothing of it, and with frames made by
//! hand.

mod bursts;
pub(crate) mod h2_client;
mod random_bytes;
mod raw_frames;
mod short_calls;

use crate::{
    Config, Connection, ConnectionError, Head, HeaderBlock, Reply, RequestBody, Service, Socket,
    WholeReply, WholeRequest, WholeRequests,
};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

struct TestSocket(DuplexStream);

impl Socket for TestSocket {
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let mut bytes = vec![0; 64 << 10];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.0).poll_read(cx, &mut buffer))?;
        Poll::Ready(Ok(Bytes::copy_from_slice(buffer.filled())))
    }

    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let whole: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        Pin::new(&mut self.0).poll_write(cx, &whole)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }
}

/// Sends each body back. Paths: `/stream` while it arrives, `/whole` when it is complete if it
/// is short, `/never` not at all, `/refuse` answers before it reads.
#[derive(Clone)]
struct Echo;

const WHOLE_BYTES_MAX: usize = 10_000;

fn varying_trailers(varying: Option<&HeaderValue>) -> HeaderMap {
    varying.map(|value| (VARYING, value.clone())).into_iter().collect()
}

const VARYING: HeaderName = HeaderName::from_static("varying");

impl Service for Echo {
    type Body = EchoBody;

    fn call(&self, request: Request<RequestBody>) -> LocalBoxFuture<'static, Response<EchoBody>> {
        let trailers = varying_trailers(request.headers().get(VARYING));
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            match path.as_str() {
                "/never" => std::future::pending().await,
                "/refuse" => {
                    let mut reply = Response::new(EchoBody { body: None, trailers: None });
                    *reply.status_mut() = StatusCode::FORBIDDEN;
                    reply
                }
                _ => {
                    let body = Some(request.into_body());
                    Response::new(EchoBody { body, trailers: Some(trailers) })
                }
            }
        })
    }

    fn prepare(&self, head: &mut Head) -> WholeRequests {
        match head.uri.path() {
            "/whole" => WholeRequests::UpTo(WHOLE_BYTES_MAX),
            _ => WholeRequests::Never,
        }
    }

    fn call_whole(&self, request: WholeRequest) -> LocalBoxFuture<'static, Reply<EchoBody>> {
        let trailers = varying_trailers(request.varying[0].as_ref());
        Box::pin(async move {
            let middle = request.body.len() / 3;
            Reply::Whole(WholeReply {
                headers: HeaderBlock::headers(StatusCode::OK, &HeaderMap::new()),
                first: request.body.slice(..middle),
                rest: vec![request.body.slice(middle..)],
                trailers: Some(HeaderBlock::trailers(&trailers)),
            })
        })
    }
}

struct EchoBody {
    body: Option<RequestBody>,
    trailers: Option<HeaderMap>,
}

impl http_body::Body for EchoBody {
    type Data = Bytes;
    type Error = crate::RequestCancelled;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Self::Error>>> {
        if let Some(body) = &mut self.body {
            if let Some(frame) = ready!(Pin::new(body).poll_frame(cx)) {
                return Poll::Ready(Some(frame));
            }
            self.body = None;
        }
        Poll::Ready(self.trailers.take().map(|trailers| Ok(http_body::Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_none() && self.trailers.is_none()
    }
}

fn config() -> Config {
    Config {
        streams_max: 100,
        header_bytes_max: 8_000,
        long_headers_reply: HeaderMap::new(),
        stream_window: 100_000,
        stream_window_max: 160_000,
        distant: None,
        window_growth_max: 100_000,
        window_budget: crate::WindowBudget::new(1 << 20),
        connection_window: 300_000,
        frame_bytes_max: 32 << 10,
        cancelled_max: 200,
        varying_headers: [VARYING, HeaderName::from_static("metadata")],
    }
}

/// Serves one client until it leaves, or breaks the rules.
async fn serve(socket: DuplexStream, config: Config) -> Result<(), ConnectionError> {
    let mut connection = Connection::new(TestSocket(socket), Echo, config, Extensions::new());
    poll_fn(|cx| connection.poll(cx)).await
}
