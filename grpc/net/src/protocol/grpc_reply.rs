//! Replies of gRPC calls that carry blobs, made frame by frame without tonic's codec. Each reply
//! ends with a status.

use crate::protocol::{encoded_message::EncodedMessage, status_headers::fit_status};
use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Response, header::CONTENT_TYPE};
use http_body::Body;
use hyper::body::Frame;
use std::{
    collections::VecDeque,
    convert::Infallible,
    iter,
    pin::Pin,
    task::{Context, Poll},
};
use tonic::Status;

/// The frames of a reply, trailers included.
pub(crate) type ReplyFrames = Pin<Box<dyn Stream<Item = Result<Frame<Bytes>, Infallible>>>>;

/// What a call that succeeded sends before its status.
pub enum Reply {
    Message(EncodedMessage),
    /// The messages and the status, such as those of a blob that is read while it is sent.
    Stream(ReplyFrames),
}

/// `None` for a reply that is only a status. Its stream has to end with the headers, otherwise
/// clients do not read the status there.
pub struct GrpcReplyBody {
    frames: Option<ReplyFrames>,
}

impl Body for GrpcReplyBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match &mut self.frames {
            Some(frames) => frames.as_mut().poll_next(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_none()
    }
}

/// One ReadResponse for each piece of a blob. An error ends the reply with its status.
pub fn read_response_frames<S>(pieces: S) -> ReplyFrames
where
    S: Stream<Item = Result<Bytes, Status>> + 'static,
{
    let start = (Some(Box::pin(pieces)), VecDeque::<Frame<Bytes>>::new());
    Box::pin(stream::unfold(start, async |(mut pieces, mut ready)| {
        if ready.is_empty() {
            let ended = match pieces.as_mut()?.next().await {
                Some(Ok(piece)) => {
                    ready.extend(
                        EncodedMessage::read_response(piece).into_pieces().map(Frame::data),
                    );
                    None
                }
                Some(Err(status)) => Some(status),
                None => Some(Status::ok("")),
            };
            if let Some(status) = ended {
                pieces = None;
                ready.push_back(Frame::trailers(status_trailers(&status)));
            }
        }
        ready.pop_front().map(|frame| (Ok(frame), (pieces, ready)))
    }))
}

/// A message and the status that it ends with.
pub fn message_frames(message: EncodedMessage, status: Status) -> ReplyFrames {
    let end = iter::once_with(move || Frame::trailers(status_trailers(&status)));
    Box::pin(stream::iter(message.into_pieces().map(Frame::data).chain(end).map(Ok)))
}

/// The response for a call that succeeded.
pub fn reply_response(reply: Reply) -> Response<GrpcReplyBody> {
    let frames = match reply {
        Reply::Message(message) => message_frames(message, Status::ok("")),
        Reply::Stream(frames) => frames,
    };
    response(HeaderMap::new(), Some(frames))
}

/// A reply that is only a status.
pub fn status_reply(status: &Status) -> Response<GrpcReplyBody> {
    response(status_trailers(status), None)
}

fn response(headers: HeaderMap, frames: Option<ReplyFrames>) -> Response<GrpcReplyBody> {
    let mut response = Response::new(GrpcReplyBody { frames });
    *response.headers_mut() = reply_headers(headers);
    response
}

/// The headers that begin a reply: these, and the content type.
pub fn reply_headers(mut headers: HeaderMap) -> HeaderMap {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers
}

/// The headers that end a reply.
pub fn status_trailers(status: &Status) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(3);
    if status.add_header(&mut headers).is_err() {
        // No header can hold the message. The code is enough.
        headers.clear();
        headers.insert("grpc-status", HeaderValue::from(status.code() as i32));
    }
    if !status.message().is_empty() || !status.details().is_empty() {
        fit_status(&mut headers);
    }
    headers
}
