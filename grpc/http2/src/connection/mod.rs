//! One connection. It is polled as a whole:
//!
//! 1. receive what has arrived, and call the service for each request,
//! 2. poll the calls that were woken,
//! 3. send all that they have written, with one system call if it fits.

pub(crate) mod control;
pub(crate) mod distance;
pub(crate) mod flow_control;
mod requests;

use crate::{
    call::Call,
    frame::{self, ErrorCode, FrameHead, FrameReader, InvalidFrame, Received},
    hpack::{Decoder, field::SharedField},
    output::SLICES_MAX,
    request::KnownHeads,
    request_body::Credits,
    service::Service,
    streams::{Closed, Receiving, Streams},
    wire::{DEFAULT_WINDOW, SharedWire, Wire},
};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use http::{Extensions, HeaderMap, HeaderName};
use std::{
    cell::{Cell, RefCell},
    io::{self, IoSlice},
    rc::Rc,
    task::{Context, Poll},
};

/// After so many chunks other tasks of the core have their turn.
const CHUNKS_PER_POLL_MAX: usize = 4;
/// So many incomplete requests are a burst.
const BURST_REQUESTS_MIN: usize = 8;
/// Nothing is received while so much waits for a client that does not read, in bytes.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Bytes of a request that are read and dropped after its reply has ended, before the stream is
/// reset. The reset is allowed at once (RFC 9113, 8.1), but HAProxy 2.6 then drops the reply.
const DISCARDED_BYTES_MAX: usize = 4 << 20;

/// The transport below a connection.
pub trait Socket {
    /// The next received bytes; none if the client has closed the connection.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>>;

    /// More bytes are about to arrive, so the socket may wait briefly and return them together.
    fn expect_burst(&mut self) {}

    /// Sends as much as the kernel takes.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>>;

    /// Ready when nothing that was sent waits in the socket's own buffers.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
}

/// Limits of a connection, and what the client is told of them.
#[derive(Debug, Clone)]
pub struct Config {
    /// Requests in flight.
    pub streams_max: usize,
    /// Headers of one request, in bytes.
    pub header_bytes_max: usize,
    /// Headers of the reply to a request whose headers are larger.
    pub long_headers_reply: HeaderMap,
    /// Bytes that a client may send on a new stream before they are read.
    pub stream_window: u32,
    /// The window of a stream grows to this size while the service reads its body.
    pub stream_window_max: u32,
    /// `None` treats all clients as near.
    pub distant: Option<distance::DistantWindows>,
    /// Bytes by which the windows of all streams together may grow.
    pub window_growth_max: u32,
    /// The same for the streams of all connections that share it.
    pub window_budget: flow_control::WindowBudget,
    /// Bytes that a client may send on all streams together before they are read.
    pub connection_window: u32,
    /// The largest frame that clients may send.
    pub frame_bytes_max: u32,
    /// Requests that a client may cancel before they are answered, beyond those that are answered
    /// meanwhile. More end the connection (CVE-2023-44487).
    pub cancelled_max: usize,
    /// The headers whose values differ between requests that are otherwise the same.
    pub varying_headers: [HeaderName; 2],
}

/// Why a connection has ended before the client closed it.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The socket has failed.
    #[error("{0}")]
    Socket(#[from] io::Error),
    /// The client does not keep to the protocol, or sends nothing but work.
    #[error("{reason}: {code:?}")]
    Refused {
        /// What the client was told.
        code: ErrorCode,
        /// For the log.
        reason: &'static str,
    },
}

/// Why a request was ended before the service answered it. The connection goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamError {
    /// It violates the protocol, for this reason.
    Protocol(&'static str),
    /// It exceeds [`Config::streams_max`].
    TooManyStreams,
    /// It exceeds [`Config::header_bytes_max`].
    HeadersTooLarge,
}

pub(crate) const fn refused(code: ErrorCode, reason: &'static str) -> ConnectionError {
    ConnectionError::Refused { code, reason }
}

/// Requests of a connection. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub struct Activity(Rc<ActivityCounts>);

#[derive(Debug, Default)]
struct ActivityCounts {
    open: Cell<usize>,
    had_request: Cell<bool>,
}

impl Activity {
    /// Requests whose reply has not ended.
    #[must_use]
    pub fn open(&self) -> usize {
        self.0.open.get()
    }

    /// Whether there was a request since the connection began.
    #[must_use]
    pub fn had_request(&self) -> bool {
        self.0.had_request.get()
    }

    fn set(&self, open: usize, had_request: bool) {
        self.0.open.set(open);
        self.0.had_request.set(had_request);
    }
}

/// What [`Connection::check_client`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientState {
    /// It has sent or read something since the last check, or there is nothing to wait for.
    Alive,
    /// It was sent a ping.
    Asked,
    /// It has not answered the ping.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    No,
    /// The client knows it; requests that are on their way are still served.
    Announced,
    /// The same, until the client answers the ping that it was sent.
    Pinged,
    /// Requests after the last one are not served any more.
    Final,
}

/// A connection of a client.
pub struct Connection<T, S: Service> {
    socket: T,
    service: S,
    config: Config,
    activity: Activity,
    wire: SharedWire,
    reader: FrameReader,
    is_first_frame: bool,
    decoder: Decoder,
    heads: KnownHeads,
    /// Reused for the fields of each request.
    fields: Vec<SharedField>,
    /// Headers of which a part has not arrived.
    open_block: Option<requests::OpenBlock>,
    streams: Streams,
    /// Streams whose requests may still be gathered.
    at_once: Vec<u32>,
    calls: FuturesUnordered<Call<S>>,
    credits: Credits,
    /// Whether a body may have credits.
    has_bodies: bool,
    distance: distance::Distance,
    /// Bytes that the client may still send on all streams.
    window: i64,
    /// Bytes that it may send again, and was not told yet.
    credit: usize,
    client_window: i64,
    shutdown: Shutdown,
    budget: control::Budget,
    /// The socket took no more when something was last sent.
    is_blocked: bool,
    was_heard: bool,
    is_asked: bool,
    stream_error: Option<StreamError>,
}

impl<T: Socket, S: Service> Connection<T, S> {
    /// Begins with the node's settings. `extensions` are added to each request.
    pub fn new(socket: T, service: S, config: Config, extensions: Extensions) -> Self {
        let mut wire = Wire::new();
        let settings = control::settings_of(&config);
        control::write_settings(&mut wire, &settings, config.connection_window);
        Self {
            socket,
            service,
            activity: Activity::default(),
            wire: Rc::new(RefCell::new(wire)),
            reader: FrameReader::new(config.frame_bytes_max as usize),
            is_first_frame: true,
            decoder: Decoder::with_varying(&config.varying_headers),
            heads: KnownHeads::new(extensions),
            fields: Vec::new(),
            open_block: None,
            streams: Streams::new(config.window_budget.clone()),
            at_once: Vec::new(),
            calls: FuturesUnordered::new(),
            credits: Credits::new(config.stream_window.min(config.connection_window) as usize),
            has_bodies: false,
            distance: distance::Distance::default(),
            window: i64::from(config.connection_window),
            credit: 0,
            client_window: DEFAULT_WINDOW,
            shutdown: Shutdown::No,
            budget: control::Budget::default(),
            is_blocked: false,
            was_heard: false,
            is_asked: false,
            stream_error: None,
            config,
        }
    }

    /// Its requests, counted.
    #[must_use]
    pub fn activity(&self) -> Activity {
        self.activity.clone()
    }

    /// The last request that was refused since this was last called, for the log.
    pub const fn take_stream_error(&mut self) -> Option<StreamError> {
        self.stream_error.take()
    }

    /// Whether the service has yet to see a request that has not arrived whole. Clients send the
    /// headers, the message and the end of a short request in up to three writes.
    #[must_use]
    pub const fn has_waiting_requests(&self) -> bool {
        !self.at_once.is_empty()
    }

    /// Gives the service the requests that wait for their bodies, so that it can refuse them or
    /// enforce their deadlines. To be called soon after there is one, and followed by a poll.
    pub fn stream_waiting(&mut self, cx: &mut Context<'_>) {
        self.stream_incomplete(true, cx);
    }

    /// The transport, after the connection.
    pub fn into_socket(self) -> T {
        self.socket
    }

    /// Serves the client. Ready when it has closed the connection, or after a shutdown, when all
    /// requests are answered.
    ///
    /// # Errors
    /// [`ConnectionError`]. The client was told the reason, if it still listens.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        let polled = self.poll_chunks(cx);
        if let Poll::Ready(Err(ConnectionError::Refused { code, .. })) = &polled {
            self.write_goaway(self.streams.last, *code);
            // The connection ends in any case.
            let _ = self.poll_output(cx);
        }
        polled
    }

    fn poll_chunks(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        for _ in 0..CHUNKS_PER_POLL_MAX {
            let mut is_idle = true;
            if self.has_bodies {
                self.credits.suspend_wakes();
            }
            let may_receive = self.wire.borrow().output.len() < OUTPUT_BYTES_MAX;
            if may_receive && let Poll::Ready(chunk) = self.socket.poll_receive(cx) {
                let chunk = chunk?;
                if chunk.is_empty() {
                    return Poll::Ready(Ok(()));
                }
                (is_idle, self.was_heard, self.is_asked) = (false, true, false);
                self.receive(chunk, cx)?;
                if self.is_within_burst() {
                    self.socket.expect_burst();
                }
            }
            while let Poll::Ready(Some(())) = self.calls.poll_next_unpin(cx) {}
            self.close_answered();
            self.take_credits(cx);
            let is_sent = self.poll_output(cx)?.is_ready();
            if is_sent && self.shutdown == Shutdown::Final && self.streams.unanswered() == 0 {
                return Poll::Ready(Ok(()));
            }
            {
                let mut wire = self.wire.borrow_mut();
                // Only the socket wakes the connection for what has arrived, once it was asked.
                is_idle &= may_receive || wire.output.len() >= OUTPUT_BYTES_MAX;
                is_idle &= !wire.wake_waiting();
                if std::mem::take(&mut wire.has_sent_data) {
                    self.budget.count_progress();
                }
            }
            if is_idle {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Whether many requests have begun and the node has nothing to do for any. h2 sends the
    /// headers of all its new requests first, and then each body in a write of its own.
    fn is_within_burst(&self) -> bool {
        self.at_once.len() >= BURST_REQUESTS_MIN
            && self.calls.is_empty()
            && self.wire.borrow().output.len() == 0
    }

    fn receive(&mut self, mut chunk: Bytes, cx: &mut Context<'_>) -> Result<(), ConnectionError> {
        loop {
            let received = self.reader.next(&mut chunk).map_err(|invalid| match invalid {
                InvalidFrame::Preface => {
                    refused(ErrorCode::ProtocolError, "invalid HTTP/2 connection preface")
                }
                InvalidFrame::Size => refused(ErrorCode::FrameSizeError, "a frame is too long"),
                InvalidFrame::Padding => refused(ErrorCode::ProtocolError, "invalid padding"),
            })?;
            match received {
                Some(Received::Data(part)) => self.receive_data(part, cx)?,
                Some(Received::Frame(head, payload)) => self.receive_frame(head, payload, cx)?,
                None => break,
            }
        }
        self.stream_incomplete(false, cx);
        Ok(())
    }

    fn receive_frame(
        &mut self,
        head: FrameHead,
        payload: Bytes,
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        if std::mem::take(&mut self.is_first_frame) && head.kind != frame::SETTINGS {
            return Err(refused(ErrorCode::ProtocolError, "the first frame is not SETTINGS"));
        }
        if self.open_block.is_some() && head.kind != frame::CONTINUATION {
            return Err(refused(
                ErrorCode::ProtocolError,
                "another frame interrupts a header block",
            ));
        }
        match head.kind {
            frame::HEADERS => self.receive_headers(head, payload, cx),
            frame::CONTINUATION => self.receive_continuation(head, &payload, cx),
            _ => self.receive_control(head, &payload),
        }
    }

    /// Closes streams whose reply has ended. One whose request has not ended stays open for the
    /// rest of that.
    fn close_answered(&mut self) {
        let mut ended = std::mem::take(&mut self.wire.borrow_mut().ended);
        for stream in ended.drain(..) {
            self.budget.count_answer();
            let Some(open) = self.streams.open.get(&stream) else { continue };
            let closed = match open.receiving {
                Receiving::Ended => Closed::ByClient,
                _ if open.sending.is_cancelled.get() => Closed::ByNode,
                _ => {
                    self.streams.discard_rest(stream, DISCARDED_BYTES_MAX);
                    continue;
                }
            };
            self.streams.remove(stream, closed);
        }
        self.wire.borrow_mut().ended = ended;
        self.activity.set(self.streams.unanswered(), self.streams.last > 0);
    }

    /// Tells the client not to send the rest of a request that was answered (RFC 9113, 8.1).
    fn stop_answered_request(&mut self, stream: u32) {
        self.wire.borrow_mut().write_reset(stream, ErrorCode::NoError);
        self.streams.remove(stream, Closed::ByNode);
    }

    /// Sends what waits. Pending if the kernel takes no more.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        let mut wire = self.wire.borrow_mut();
        while wire.output.len() > 0 {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = wire.output.slices(&mut slices);
            match self.socket.poll_send(cx, &slices[..count])? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => {
                    wire.output.advance(sent);
                    if std::mem::take(&mut self.is_blocked) {
                        // There is room again because the client reads. Its answer to a ping may be
                        // far behind that, or not be received while too much output waits.
                        (self.was_heard, self.is_asked) = (true, false);
                    }
                }
                Poll::Pending => {
                    self.is_blocked = true;
                    return Ok(Poll::Pending);
                }
            }
        }
        match self.socket.poll_flush(cx) {
            Poll::Ready(flushed) => flushed.map(Poll::Ready),
            Poll::Pending => Ok(Poll::Pending),
        }
    }
}
