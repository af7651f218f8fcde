//! One connection. A task of its own reads and writes; calls only leave their requests in the state
//! that they share with it.

use std::{
    collections::{HashMap, VecDeque},
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::timeout,
};

use crate::build_headers::CallHeaders;
use crate::http2::{
    call::{Call, CallFailure, CallState},
    frames::{self, Frame, push_head, push_number, push_settings},
    headers::{Field, TABLE_SIZE},
    metadata::{ReplyHeaders, ReplyStatus, RequestHeaders, request_fields},
};

/// Receive windows of a stream and of the connection, in bytes: large enough not to limit any row.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The windows before anything is agreed upon (RFC 9113, section 6.9.2).
const WINDOW_AT_FIRST: u32 = 65_535;
/// Bytes that are read at once.
const READ_LEN: usize = 256 << 10;
const PAGE_LEN: usize = 4096;
/// Nothing is added to the bytes that wait to be written when there are as many.
const WRITE_LEN: usize = 256 << 10;
/// The longest frame of a body, if the server accepts it.
const DATA_LEN_MAX: usize = 64 << 10;
/// Calls with higher numbers need another connection.
const STREAM_NUMBER_MAX: u32 = i32::MAX as u32 - 1_000_000;
const NO_STATUS: &str = "the response ended without a status";
/// Timeout of a connection attempt, and of the server's first answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How calls that begin at the same moment are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallSpacing {
    /// With one system call.
    Together,
    /// As Bazel does: one by one, and the body of an upload after its headers.
    Apart,
}

/// A connection. Clones share it; it is closed when the last one is dropped.
#[derive(Clone)]
pub(crate) struct Http2Connection(Arc<OpenConnection>);

struct OpenConnection(Arc<Mutex<ConnectionState>>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.is_closed = true;
        state.wake_driver();
    }
}

impl Http2Connection {
    /// Connects to `authority`, HOST:PORT. Each call has `headers`.
    pub(crate) async fn open(
        authority: &str,
        headers: Vec<Field>,
        spacing: CallSpacing,
    ) -> Result<Self> {
        let connecting = timeout(CONNECT_TIMEOUT, TcpStream::connect(authority)).await;
        let socket = connecting.context("no response")??;
        socket.set_nodelay(true)?;
        let state = Arc::new(Mutex::new(ConnectionState::new(authority, headers, spacing)));
        let connection = Self(Arc::new(OpenConnection(Arc::clone(&state))));
        tokio::spawn(drive(socket, Arc::clone(&state)));
        let is_ready = std::future::poll_fn(|context| lock(&state).poll_ready(context));
        match timeout(CONNECT_TIMEOUT, is_ready).await {
            Ok(Ok(())) => Ok(connection),
            Ok(Err(failure)) => {
                bail!("{failure}, before any response; use grpcs:// if the port has TLS")
            }
            Err(_) => bail!("the server does not speak HTTP/2"),
        }
    }

    /// Whether new calls can be made.
    pub(crate) fn is_usable(&self) -> bool {
        let state = lock(&self.0.0);
        let has_numbers = state.next_stream < STREAM_NUMBER_MAX;
        state.failure.is_none() && !state.is_going_away && has_numbers
    }

    /// Bytes that were sent since the connection began.
    pub(crate) fn sent_bytes(&self) -> u64 {
        lock(&self.0.0).sent
    }

    /// Begins a call. `body` has each message with its prefix.
    pub(crate) fn call(
        &self,
        path: &'static str,
        headers: CallHeaders,
        body: VecDeque<Bytes>,
    ) -> Call {
        let mut state = lock(&self.0.0);
        let stream = state.next_stream;
        state.next_stream += 2;
        let send_window = state.stream_window;
        state
            .calls
            .insert(stream, CallState { path, headers, body, send_window, ..CallState::default() });
        state.waiting.push_back(stream);
        state.wake_driver();
        Call { state: Arc::clone(&self.0.0), stream }
    }
}

fn lock(state: &Mutex<ConnectionState>) -> MutexGuard<'_, ConnectionState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What the calls of a connection share with the task that reads and writes.
pub(crate) struct ConnectionState {
    pub calls: HashMap<u32, CallState>,
    /// Why the connection is lost.
    pub failure: Option<String>,
    /// The fields of each request.
    fields: Vec<Field>,
    spacing: CallSpacing,
    next_stream: u32,
    /// Calls whose first frame has not been sent.
    waiting: VecDeque<u32>,
    /// Calls with a body that is not sent whole.
    sending: VecDeque<u32>,
    /// Calls that have begun and are not forgotten.
    active: u32,
    /// Bytes to be written, and how many of them are.
    out: Vec<u8>,
    written: usize,
    /// All bytes that were written since the connection began.
    sent: u64,
    /// Bytes that the server still takes on the connection.
    send_window: i64,
    /// Bytes that have come since the server's window was opened again.
    received: usize,
    /// The settings of the server.
    streams_max: u32,
    stream_window: i64,
    data_len_max: usize,
    /// Absent until the server has sent its settings.
    requests: Option<RequestHeaders>,
    replies: ReplyHeaders,
    driver: Option<Waker>,
    opener: Option<Waker>,
    is_going_away: bool,
    is_closed: bool,
}

/// Reads and writes until the connection is closed or fails.
async fn drive(mut socket: TcpStream, state: Arc<Mutex<ConnectionState>>) {
    let mut incoming = Incoming::new();
    let ended = std::future::poll_fn(|context| {
        lock(&state).poll_socket(&mut socket, &mut incoming, context)
    });
    let failure = match ended.await {
        Ok(()) => "the connection is closed".to_owned(),
        Err(error) => format!("the connection was lost: {error}"),
    };
    let mut state = lock(&state);
    state.failure = Some(failure);
    state.calls.values_mut().for_each(CallState::wake);
    if let Some(opener) = state.opener.take() {
        opener.wake();
    }
}

/// Bytes that were read, and which of them are not parsed yet.
struct Incoming {
    buffer: Vec<u8>,
    /// Where reading begins: at a page. Some CPUs copy at a tenth of the speed to an address a few
    /// bytes behind one, which is what allocators give.
    first: usize,
    start: usize,
    end: usize,
}

impl Incoming {
    fn new() -> Self {
        let buffer = vec![0; READ_LEN + PAGE_LEN];
        let first = buffer.as_ptr().align_offset(PAGE_LEN);
        Self { buffer, first, start: first, end: first }
    }
}

impl ConnectionState {
    fn new(authority: &str, headers: Vec<Field>, spacing: CallSpacing) -> Self {
        let mut out = frames::PREFACE.to_vec();
        let settings = [(frames::SETTING_ENABLE_PUSH, 0), (frames::SETTING_WINDOW, STREAM_WINDOW)];
        push_settings(&mut out, &settings);
        push_number(&mut out, frames::WINDOW_UPDATE, 0, CONNECTION_WINDOW - WINDOW_AT_FIRST);
        Self {
            calls: HashMap::new(),
            failure: None,
            fields: request_fields(authority, headers),
            spacing,
            next_stream: 1,
            waiting: VecDeque::new(),
            sending: VecDeque::new(),
            active: 0,
            out,
            written: 0,
            sent: 0,
            send_window: i64::from(WINDOW_AT_FIRST),
            received: 0,
            streams_max: u32::MAX,
            stream_window: i64::from(WINDOW_AT_FIRST),
            data_len_max: frames::PAYLOAD_LEN_MAX,
            requests: None,
            replies: ReplyHeaders::new(),
            driver: None,
            opener: None,
            is_going_away: false,
            is_closed: false,
        }
    }

    /// Ready when the server has sent its settings.
    fn poll_ready(&mut self, context: &Context<'_>) -> Poll<Result<(), String>> {
        match (&self.requests, &self.failure) {
            (_, Some(failure)) => Poll::Ready(Err(failure.clone())),
            (Some(_), None) => Poll::Ready(Ok(())),
            (None, None) => {
                self.opener = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn wake_driver(&self) {
        if let Some(driver) = &self.driver {
            driver.wake_by_ref();
        }
    }

    /// Removes a call, and cancels it if it has not ended on both sides.
    pub(super) fn forget(&mut self, stream: u32) {
        let Some(call) = self.calls.remove(&stream) else { return };
        if !call.has_started {
            return;
        }
        self.active -= 1;
        let is_over = call.end.is_some() && call.has_sent_all;
        if !is_over {
            push_number(&mut self.out, frames::RST_STREAM, stream, frames::CANCEL);
        }
        if !is_over || !self.waiting.is_empty() {
            self.wake_driver();
        }
    }

    /// Reads and writes until the socket has no more to give and takes no more. Ready when the
    /// connection is over.
    fn poll_socket(
        &mut self,
        socket: &mut TcpStream,
        incoming: &mut Incoming,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.driver.as_ref().is_none_or(|driver| !driver.will_wake(context.waker())) {
            self.driver = Some(context.waker().clone());
        }
        // Ends when there is nothing to read.
        loop {
            if self.is_closed {
                return Poll::Ready(Ok(()));
            }
            self.write(socket, context)?;
            let mut space = ReadBuf::new(&mut incoming.buffer[incoming.end..]);
            let read = Pin::new(&mut *socket).poll_read(context, &mut space)?;
            let (len, is_full) = (space.filled().len(), space.remaining() == 0);
            match read {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(()) if len == 0 => return Poll::Ready(Ok(())),
                Poll::Ready(()) => incoming.end += len,
            }
            self.read_frames(incoming).map_err(io::Error::other)?;
            if is_full {
                // More has come already. First the calls take what is theirs, or it piles up here.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Writes until the socket takes no more, or there is nothing to write.
    fn write(&mut self, socket: &mut TcpStream, context: &mut Context<'_>) -> io::Result<()> {
        loop {
            if self.written == self.out.len() {
                self.out.clear();
                self.written = 0;
                self.add_requests();
                if self.out.is_empty() {
                    return Ok(());
                }
            }
            match Pin::new(&mut *socket).poll_write(context, &self.out[self.written..])? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(len) => {
                    self.written += len;
                    self.sent += len as u64;
                }
                Poll::Pending => return Ok(()),
            }
        }
    }

    /// Adds what calls have to send, as much as the server and the buffer take.
    fn add_requests(&mut self) {
        if self.spacing == CallSpacing::Together {
            while self.begin_call().is_some() {}
            return self.add_bodies();
        }
        self.add_bodies();
        if self.begin_call().is_some_and(|path| !path.ends_with("/Write")) {
            self.add_bodies();
        }
    }

    /// Adds the headers of the next call that may begin, and returns its path.
    fn begin_call(&mut self) -> Option<&'static str> {
        let requests = self.requests.as_mut().filter(|_| self.active < self.streams_max)?;
        // A call that was dropped before it began is gone.
        let mut waiting = std::iter::from_fn(|| self.waiting.pop_front());
        let stream = waiting.find(|stream| self.calls.contains_key(stream))?;
        let call = self.calls.get_mut(&stream)?;
        call.has_started = true;
        requests.add_frame(&mut self.out, stream, call.path, &call.headers);
        self.active += 1;
        self.sending.push_back(stream);
        Some(call.path)
    }

    /// Calls take turns, until all have sent everything or wait for the server.
    fn add_bodies(&mut self) {
        let mut has_progress = true;
        while std::mem::take(&mut has_progress) {
            for _ in 0..self.sending.len() {
                if self.out.len() >= WRITE_LEN {
                    return;
                }
                let Some(stream) = self.sending.pop_front() else { return };
                match self.add_data(stream) {
                    Progress::Done => {}
                    Progress::Sent => {
                        has_progress = true;
                        self.sending.push_back(stream);
                    }
                    Progress::Blocked => self.sending.push_back(stream),
                }
            }
        }
    }

    /// Adds the next frame of a body.
    fn add_data(&mut self, stream: u32) -> Progress {
        let Some(call) = self.calls.get_mut(&stream).filter(|call| call.end.is_none()) else {
            return Progress::Done;
        };
        let left: usize = call.body.iter().map(Bytes::len).sum();
        let window = usize::try_from(call.send_window.min(self.send_window)).unwrap_or(0);
        let len = left.min(window).min(self.data_len_max);
        if len == 0 && left > 0 {
            return Progress::Blocked;
        }
        let is_last = len == left;
        let flags = if is_last { frames::END_STREAM } else { 0 };
        push_head(&mut self.out, len, frames::DATA, flags, stream);
        let mut rest = len;
        while rest > 0
            && let Some(piece) = call.body.front_mut()
        {
            let part = piece.split_to(rest.min(piece.len()));
            self.out.extend_from_slice(&part);
            rest -= part.len();
            if piece.is_empty() {
                call.body.pop_front();
            }
        }
        call.send_window -= len as i64;
        self.send_window -= len as i64;
        call.has_sent_all = is_last;
        if is_last { Progress::Done } else { Progress::Sent }
    }

    fn read_frames(&mut self, incoming: &mut Incoming) -> Result<(), String> {
        let Incoming { buffer, first, start, end } = incoming;
        while let Some((frame, len)) = Frame::read(&buffer[*start..*end])? {
            self.read_frame(&frame)?;
            *start += len;
        }
        buffer.copy_within(*start..*end, *first);
        (*start, *end) = (*first, *first + *end - *start);
        Ok(())
    }

    fn read_frame(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        let number = |at: usize| {
            let bytes = frame.payload.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
            bytes.map(u32::from_be_bytes).ok_or("the server sent a frame that is too short")
        };
        match frame.kind {
            frames::DATA => self.read_data(frame)?,
            frames::HEADERS | frames::CONTINUATION => self.read_headers(frame)?,
            frames::SETTINGS if !frame.has(frames::ACK) => self.read_settings(frame.payload)?,
            frames::PING if !frame.has(frames::ACK) => {
                push_head(&mut self.out, frame.payload.len(), frames::PING, frames::ACK, 0);
                self.out.extend_from_slice(frame.payload);
            }
            frames::RST_STREAM => {
                let why = format!("the server reset the call with code {}", number(0)?);
                if let Some(call) = self.calls.get_mut(&frame.stream) {
                    call.has_sent_all = true;
                    call.finish(Err(CallFailure::unavailable(&why)));
                }
            }
            frames::GOAWAY => {
                let (last, code) = (number(0)?, number(4)?);
                self.is_going_away = true;
                let why = format!("the server closed the connection with code {code}");
                for (_, call) in self.calls.iter_mut().filter(|(stream, _)| **stream > last) {
                    call.finish(Err(CallFailure::unavailable(&why)));
                }
            }
            frames::WINDOW_UPDATE => {
                let more = i64::from(number(0)?);
                match frame.stream {
                    0 => self.send_window += more,
                    stream => {
                        let call = self.calls.get_mut(&stream);
                        call.into_iter().for_each(|call| call.send_window += more);
                    }
                }
            }
            // Answers to our own settings, and what a client may ignore.
            _ => {}
        }
        Ok(())
    }

    fn read_data(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        let content = frame.content().ok_or("the server sent malformed data")?;
        let len = frame.payload.len();
        self.received += len;
        if self.received >= CONNECTION_WINDOW as usize / 2 {
            let received = std::mem::take(&mut self.received) as u32;
            push_number(&mut self.out, frames::WINDOW_UPDATE, 0, received);
        }
        let Some(call) = self.calls.get_mut(&frame.stream) else { return Ok(()) };
        call.received += len;
        if call.received >= STREAM_WINDOW as usize / 2 {
            let received = std::mem::take(&mut call.received) as u32;
            push_number(&mut self.out, frames::WINDOW_UPDATE, frame.stream, received);
        }
        match call.messages.add(content) {
            Ok(true) => call.wake(),
            Ok(false) => {}
            Err(failure) => call.finish(Err(failure)),
        }
        if frame.has(frames::END_STREAM) {
            call.finish(Err(CallFailure::malformed(NO_STATUS)));
        }
        Ok(())
    }

    fn read_headers(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        let Some((status, ends_stream)) = self.replies.read(frame)? else { return Ok(()) };
        let Some(call) = self.calls.get_mut(&frame.stream) else { return Ok(()) };
        match status {
            ReplyStatus::Ended(end) => call.finish(end),
            ReplyStatus::Open if ends_stream => {
                call.finish(Err(CallFailure::malformed(NO_STATUS)));
            }
            ReplyStatus::Open => {}
        }
        Ok(())
    }

    fn read_settings(&mut self, payload: &[u8]) -> Result<(), String> {
        let mut table_size = TABLE_SIZE;
        for (name, value) in frames::settings(payload) {
            match name {
                frames::SETTING_TABLE_SIZE => table_size = value as usize,
                frames::SETTING_STREAMS_MAX => self.streams_max = value,
                frames::SETTING_PAYLOAD_LEN_MAX => {
                    self.data_len_max = DATA_LEN_MAX.min(value as usize);
                }
                frames::SETTING_WINDOW => {
                    let more = i64::from(value) - self.stream_window;
                    self.stream_window += more;
                    self.calls.values_mut().for_each(|call| call.send_window += more);
                }
                _ => {}
            }
        }
        if self.requests.is_none() {
            self.requests = Some(RequestHeaders::new(self.fields.clone(), table_size));
        } else if table_size < TABLE_SIZE {
            return Err("the server shrank its header table while it was in use".to_owned());
        }
        push_head(&mut self.out, 0, frames::SETTINGS, frames::ACK, 0);
        if let Some(opener) = self.opener.take() {
            opener.wake();
        }
        Ok(())
    }
}

/// How far the body of a call has got.
enum Progress {
    /// Nothing is left to be sent.
    Done,
    /// A frame was sent, and more is left.
    Sent,
    /// The server takes no more at present.
    Blocked,
}

#[cfg(test)]
mod tests;
