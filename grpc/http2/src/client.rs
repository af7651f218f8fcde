//! A client for short calls to another node: each sends one message, and gets its reply whole. It
//! is polled by the socket's owner, on one thread.

use crate::{
    connection::{
        Socket,
        control::{
            ENABLE_PUSH, FRAME_BYTES_MAX, FRAME_LIMITS, INITIAL_WINDOW, read_settings,
            write_settings,
        },
    },
    frame::{
        ACK, CONTINUATION, DataPart, END_HEADERS, END_STREAM, ErrorCode, FrameHead, FrameReader,
        GOAWAY, HAS_PRIORITY, HEADERS, PADDED, PING, PREFACE, PUSH_PROMISE, RST_STREAM, Received,
        SETTINGS, WINDOW_UPDATE,
    },
    hpack::{
        Decoder,
        encode::RequestEncoder,
        field::{FieldName, SharedField},
    },
    output::SLICES_MAX,
    streams::GatheredBody,
    wire::{DEFAULT_WINDOW, Pieces, SendState, Wire},
};
use bytes::Bytes;
use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    task::{Context, Poll, ready},
};

/// Bytes of one reply. A server that has more to say waits until the caller gives up.
const REPLY_BYTES_MAX: u32 = 16 << 20;
/// The same for all replies together, before the server is told that they were received.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// Servers may send a small reply as one frame.
const REPLY_FRAME_BYTES: u32 = 1 << 20;
/// Bytes of the headers of one reply.
const REPLY_HEADER_BYTES_MAX: usize = 16 << 10;
/// After so many chunks other tasks of the core have their turn.
const CHUNKS_PER_POLL_MAX: usize = 4;
/// Streams have odd numbers below 2^31.
const STREAM_MAX: u32 = u32::MAX >> 1;

/// The reply to a call.
#[derive(Default)]
pub struct CallReply {
    /// `grpc-status`; `None` if the server has reset the call.
    pub status: Option<u16>,
    /// All messages, with their prefixes.
    pub body: Bytes,
}

struct OpenCall {
    sending: SendState,
    /// The rest of the request; `None` when all of it is in the output.
    unsent: Option<Pieces>,
    status: Option<u16>,
    body: GatheredBody,
}

impl OpenCall {
    /// Moves as much of the request to the output as the windows allow.
    fn write_request(&mut self, wire: &mut Wire) {
        self.unsent.take_if(|pieces| wire.write_frames(&self.sending, pieces, true));
    }

    fn can_send(&self) -> bool {
        self.unsent.is_some() && self.sending.window.get() > 0
    }
}

/// A connection to a server.
pub struct Client<T> {
    socket: T,
    /// `window` is what the server takes on all streams together.
    wire: Wire,
    reader: FrameReader,
    encoder: RequestEncoder,
    decoder: Decoder,
    /// Reused for the fields of each reply.
    fields: Vec<SharedField>,
    calls: BTreeMap<u32, OpenCall>,
    ended: Vec<(u32, CallReply)>,
    next_stream: u32,
    /// What the server takes on a new stream.
    stream_window: i64,
    /// Bytes that the server was not told of yet.
    received: usize,
    /// The server answers no further calls.
    is_leaving: bool,
}

fn broken(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<T: Socket> Client<T> {
    /// Begins with the client's settings. Calls may begin at once.
    pub fn new(socket: T) -> Self {
        let mut wire = Wire::new();
        wire.output.copy(PREFACE);
        let settings = [
            (ENABLE_PUSH, 0),
            (INITIAL_WINDOW, REPLY_BYTES_MAX),
            (FRAME_BYTES_MAX, REPLY_FRAME_BYTES),
        ];
        write_settings(&mut wire, &settings, CONNECTION_WINDOW);
        Self {
            socket,
            wire,
            reader: FrameReader::of_server(REPLY_FRAME_BYTES as usize),
            encoder: RequestEncoder::default(),
            decoder: Decoder::default(),
            fields: Vec::new(),
            calls: BTreeMap::new(),
            ended: Vec::new(),
            next_stream: 1,
            stream_window: DEFAULT_WINDOW,
            received: 0,
            is_leaving: false,
        }
    }

    /// Begins a call with these headers, the pseudo-headers first. Returns its number, or `None` if
    /// the server takes no more calls. The caller limits the open calls.
    pub fn call(
        &mut self,
        headers: &[(&str, &str)],
        body: impl IntoIterator<Item = Bytes>,
    ) -> Option<u32> {
        let stream = self.next_stream;
        if self.is_leaving || stream > STREAM_MAX {
            return None;
        }
        self.next_stream += 2;
        let mut block = Vec::with_capacity(64);
        self.encoder.encode(headers, &mut block);
        self.wire.write_headers(stream, &block, false);
        let mut pieces = Pieces::default();
        body.into_iter().for_each(|piece| pieces.push(piece));
        let sending = SendState::new(stream, self.stream_window);
        let (unsent, status, body) = (Some(pieces), None, GatheredBody::default());
        let mut call = OpenCall { sending, unsent, status, body };
        call.write_request(&mut self.wire);
        self.calls.insert(stream, call);
        Some(stream)
    }

    /// Sends and receives. Ready when a call has ended, with its number.
    ///
    /// # Errors
    /// The connection has ended, and all open calls with it.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(u32, CallReply)>> {
        for _ in 0..CHUNKS_PER_POLL_MAX {
            self.send(cx)?;
            if let Some(ended) = self.ended.pop() {
                return Poll::Ready(Ok(ended));
            }
            if self.is_leaving && self.calls.is_empty() {
                return Poll::Ready(Err(broken("the server accepts no more calls")));
            }
            let chunk = ready!(self.socket.poll_receive(cx))?;
            if chunk.is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.receive(chunk)?;
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Sends the next part of the requests. Other tasks have their turn before the rest.
    fn send(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.calls.values_mut().for_each(|call| call.write_request(&mut self.wire));
        self.flush(cx)?;
        if self.wire.takes_data() && self.calls.values().any(OpenCall::can_send) {
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Sends the output, as far as the kernel takes it.
    fn flush(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let output = &mut self.wire.output;
        while output.len() > 0 {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = output.slices(&mut slices);
            match self.socket.poll_send(cx, &slices[..count])? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => output.advance(sent),
                Poll::Pending => return Ok(()),
            }
        }
        match self.socket.poll_flush(cx) {
            Poll::Ready(flushed) => flushed,
            Poll::Pending => Ok(()),
        }
    }

    fn receive(&mut self, mut chunk: Bytes) -> io::Result<()> {
        let invalid = |_| broken("the server sent an invalid frame");
        while let Some(received) = self.reader.next(&mut chunk).map_err(invalid)? {
            match received {
                Received::Data(part) => self.receive_data(part),
                Received::Frame(head, payload) => self.receive_frame(head, &payload)?,
            }
        }
        Ok(())
    }

    fn receive_data(&mut self, part: DataPart) {
        self.received += part.flow_bytes;
        if self.received >= CONNECTION_WINDOW as usize / 2 {
            let more = (std::mem::take(&mut self.received) as u32).to_be_bytes();
            self.wire.write_frame(FrameHead::new(more.len(), WINDOW_UPDATE, 0, 0), &more);
        }
        if let Some(call) = self.calls.get_mut(&part.stream) {
            call.body.push(part.bytes);
            if part.ends_request {
                self.end_call(part.stream);
            }
        }
    }

    fn receive_frame(&mut self, head: FrameHead, payload: &[u8]) -> io::Result<()> {
        match head.kind {
            HEADERS => self.receive_headers(head, payload)?,
            CONTINUATION | PUSH_PROMISE => {
                return Err(broken("the server sent an unexpected CONTINUATION or PUSH_PROMISE"));
            }
            RST_STREAM if self.calls.remove(&head.stream).is_some() => {
                self.ended.push((head.stream, CallReply::default()));
            }
            SETTINGS if !head.has(ACK) => self.receive_settings(payload),
            PING if !head.has(ACK) => {
                self.wire.write_frame(FrameHead::new(payload.len(), PING, ACK, 0), payload);
            }
            GOAWAY => self.is_leaving = true,
            WINDOW_UPDATE => {
                let more = payload.try_into().map_err(|_| broken("invalid WINDOW_UPDATE"))?;
                let more = i64::from(u32::from_be_bytes(more));
                if head.stream == 0 {
                    self.wire.window += more;
                } else if let Some(call) = self.calls.get(&head.stream) {
                    call.sending.widen(more);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn receive_settings(&mut self, payload: &[u8]) {
        for (name, value) in read_settings(payload) {
            match name {
                INITIAL_WINDOW => {
                    let change = i64::from(value) - self.stream_window;
                    self.stream_window += change;
                    self.calls.values().for_each(|call| _ = call.sending.widen(change));
                }
                FRAME_BYTES_MAX if FRAME_LIMITS.contains(&value) => {
                    self.wire.frame_bytes_max = value as usize;
                }
                _ => {}
            }
        }
        self.wire.write_frame(FrameHead::new(0, SETTINGS, ACK, 0), &[]);
    }

    /// Headers or trailers of a reply.
    fn receive_headers(&mut self, head: FrameHead, payload: &[u8]) -> io::Result<()> {
        if !head.has(END_HEADERS) || head.has(PADDED) || head.has(HAS_PRIORITY) {
            return Err(broken("the server sent headers in an encoding that nodes do not use"));
        }
        self.fields.clear();
        let decoded = self.decoder.decode(payload, &mut self.fields, REPLY_HEADER_BYTES_MAX);
        decoded.map_err(|_| broken("the server sent invalid headers"))?;
        let Some(call) = self.calls.get_mut(&head.stream) else { return Ok(()) };
        for field in &self.fields {
            if matches!(&field.name, FieldName::Header(name) if name == "grpc-status") {
                call.status = field.value.to_str().ok().and_then(|status| status.parse().ok());
            }
        }
        if head.has(END_STREAM) {
            self.end_call(head.stream);
        }
        Ok(())
    }

    fn end_call(&mut self, stream: u32) {
        if let Some(OpenCall { unsent, status, body, .. }) = self.calls.remove(&stream) {
            if unsent.is_some() {
                self.wire.write_reset(stream, ErrorCode::NoError);
            }
            self.ended.push((stream, CallReply { status, body: body.into_bytes() }));
        }
    }
}
