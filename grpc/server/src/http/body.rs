//! Request and reply bodies of the HTTP cache. Large blobs pass through piece by piece.

use crate::{http::error::HttpCacheError, metrics::CoreHttpRequestMetrics};
use base::blob_error::BlobError;
use bytes::{Bytes, BytesMut};
use cache::BlobReader;
use futures_util::{
    future::{Either, select},
    stream::{self, Stream},
};
use http::{Version, request::Parts};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::{
    body::{Frame, Incoming, SizeHint},
    rt::Executor,
};
use net::transport::http_connection::LocalExecutor;
use runtime::Env;
use std::{
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

/// How long the node goes on reading a body after it has refused the request. A client that is
/// still sending when the node stops reading shows a broken connection instead of the reply: curl
/// 7.88 over HTTP/2 (hyperium/hyper#2729), and most others over HTTP/1.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a client may pause meanwhile. One that has read the reply sends no more.
const DISCARD_IDLE_MAX: Duration = Duration::from_secs(2);

pub(crate) struct RequestBody {
    /// `None` after the end of the body, and after an error.
    body: Option<Incoming>,
    env: Rc<Env>,
    metrics: CoreHttpRequestMetrics,
    /// How long the client may take to send the next piece.
    idle_timeout: Duration,
    /// The client sends nothing before it gets `100 Continue`, which reading the body brings about.
    awaits_continue: bool,
}

/// The beginning of a body, read into memory.
pub(crate) enum BufferedBody {
    Whole(Bytes),
    /// There are more bytes to read.
    Part(BytesMut),
}

impl RequestBody {
    pub(crate) fn new(
        (head, body): (&Parts, Incoming),
        env: Rc<Env>,
        metrics: CoreHttpRequestMetrics,
        idle_timeout: Duration,
    ) -> Self {
        let awaits_continue =
            head.version < Version::HTTP_2 && head.headers.contains_key(http::header::EXPECT);
        Self { body: Some(body), env, metrics, idle_timeout, awaits_continue }
    }

    /// The length that the headers declare.
    pub(crate) fn length(&self) -> Option<u64> {
        self.body.as_ref().and_then(|body| body.size_hint().exact())
    }

    /// The next piece. `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, HttpCacheError> {
        self.awaits_continue = false;
        while let Some(mut body) = self.body.take() {
            let timeout = pin!(self.env.timers.sleep(self.idle_timeout));
            let frame = match select(body.frame(), timeout).await {
                Either::Left((frame, _)) => frame,
                Either::Right(_) => return Err(HttpCacheError::BodyTimeout),
            };
            match frame {
                None => break,
                Some(Err(_)) => return Err(HttpCacheError::BodyInterrupted),
                Some(Ok(frame)) => {
                    self.body = Some(body);
                    if let Ok(piece) = frame.into_data()
                        && !piece.is_empty()
                    {
                        self.metrics.count_received(piece.len());
                        return Ok(Some(piece));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Reads what is left of the body in the background, so that the client gets the reply.
    pub(crate) fn discard_rest(self) {
        let Some(mut body) = self.body.filter(|body| !body.is_end_stream()) else { return };
        if self.awaits_continue {
            return;
        }
        let env = self.env;
        LocalExecutor.execute(async move {
            let rest = async {
                loop {
                    let pause = pin!(env.timers.sleep(DISCARD_IDLE_MAX));
                    match select(body.frame(), pause).await {
                        Either::Left((Some(Ok(_)), _)) => {}
                        _ => return,
                    }
                }
            };
            select(pin!(rest), pin!(env.timers.sleep(DISCARD_TIME_MAX))).await;
        });
    }

    /// Reads the body into memory until it ends or exceeds `bytes_max`.
    pub(crate) async fn read_up_to(
        &mut self,
        bytes_max: usize,
    ) -> Result<BufferedBody, HttpCacheError> {
        let mut buffered = BytesMut::new();
        while let Some(piece) = self.next().await? {
            buffered.extend_from_slice(&piece);
            if buffered.len() > bytes_max {
                return Ok(BufferedBody::Part(buffered));
            }
        }
        Ok(BufferedBody::Whole(buffered.freeze()))
    }
}

type BlobFrames = Pin<Box<dyn Stream<Item = Result<Frame<Bytes>, BlobError>>>>;

pub enum HttpReplyBody {
    /// For replies without content, and for all replies to HEAD.
    Empty,
    /// Content in memory.
    Whole(Option<Bytes>),
    /// A range of a blob, and how many bytes of it are not sent yet. If the blob can't be read to
    /// its end, the connection breaks: a client must not take a part for the whole.
    Blob(BlobFrames, u64),
}

impl HttpReplyBody {
    /// `first`: the first piece, which was read before. `length`: of the whole reply.
    pub(crate) fn blob(reader: BlobReader, first: Option<Bytes>, length: u64) -> Self {
        let Some(first) = first else { return Self::Empty };
        if first.len() as u64 == length {
            return Self::Whole(Some(first));
        }
        let pieces = stream::unfold((reader, Some(first)), async |(mut reader, ready)| {
            let piece = match ready {
                Some(first) => Ok(Some(first)),
                None => reader.next().await,
            };
            let frame = piece.map(|piece| piece.map(Frame::data)).transpose()?;
            Some((frame, (reader, None)))
        });
        Self::Blob(Box::pin(pieces), length)
    }

    fn bytes_left(&self) -> u64 {
        match self {
            Self::Empty => 0,
            Self::Whole(bytes) => bytes.as_ref().map_or(0, |bytes| bytes.len() as u64),
            Self::Blob(_, left) => *left,
        }
    }
}

impl Body for HttpReplyBody {
    type Data = Bytes;
    type Error = BlobError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BlobError>>> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Whole(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Blob(pieces, left) => {
                let frame = pieces.as_mut().poll_next(cx);
                if let Poll::Ready(Some(Ok(frame))) = &frame {
                    *left -= frame.data_ref().map_or(0, |piece| piece.len() as u64).min(*left);
                }
                if let Poll::Ready(Some(Err(error))) = &frame {
                    tracing::debug!(%error, "can't read the rest of a blob while sending it");
                }
                frame
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes_left())
    }
}
