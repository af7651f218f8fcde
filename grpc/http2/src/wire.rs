//! The send state that a connection's streams share: the output and the client's windows.

use crate::{
    frame::{self, DATA, END_HEADERS, END_STREAM, ErrorCode, FrameHead, HEADERS, RST_STREAM},
    hpack,
    output::Output,
    service::WholeReply,
};
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
    task::{Context, Waker},
};

/// What RFC 9113 assumes until a client says more.
pub(crate) const DEFAULT_WINDOW: i64 = 65_535;
const DEFAULT_FRAME_BYTES_MAX: usize = 16 << 10;
/// Streams add no data while so much waits for a slow client.
const WAITING_BYTES_MAX: usize = 256 << 10;

pub(crate) struct Wire {
    pub(crate) output: Output,
    /// Bytes that the client takes on all streams together.
    pub(crate) window: i64,
    /// The largest frame that the client takes.
    pub(crate) frame_bytes_max: usize,
    /// Streams that wait for the connection's window, or for room in the output.
    waiting: Vec<Waker>,
    /// Streams whose reply has ended since the connection looked.
    pub(crate) ended: Vec<u32>,
    /// The same for data.
    pub(crate) has_sent_data: bool,
    /// Whether the next headers have to begin with the size of the table.
    pub(crate) must_resize_table: bool,
}

pub(crate) type SharedWire = Rc<RefCell<Wire>>;

/// The sending side of one stream.
pub(crate) struct SendState {
    pub(crate) stream: u32,
    pub(crate) window: Cell<i64>,
    /// The client has cancelled the request, or the connection has ended.
    pub(crate) is_cancelled: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

/// Pieces of a body that can be sent.
#[derive(Default)]
pub(crate) struct Pieces {
    pieces: VecDeque<Bytes>,
    length: usize,
}

impl Pieces {
    pub(crate) fn push(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.length += bytes.len();
            self.pieces.push_back(bytes);
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.length
    }

    /// Moves the first `count` bytes to `output`.
    fn move_to(&mut self, output: &mut Output, mut count: usize) {
        self.length -= count;
        while count > 0
            && let Some(piece) = self.pieces.front_mut()
        {
            if piece.len() > count {
                return output.share(piece.split_to(count));
            }
            count -= piece.len();
            output.share(std::mem::take(piece));
            self.pieces.pop_front();
        }
    }
}

impl SendState {
    pub(crate) const fn new(stream: u32, window: i64) -> Self {
        Self {
            stream,
            window: Cell::new(window),
            is_cancelled: Cell::new(false),
            waker: Cell::new(None),
        }
    }

    /// Wakes the call of this stream when something changes for it.
    pub(crate) fn set_waker(&self, cx: &Context<'_>) {
        let waker = self.waker.take().filter(|waker| waker.will_wake(cx.waker()));
        self.waker.set(Some(waker.unwrap_or_else(|| cx.waker().clone())));
    }

    /// Changes the window, and wakes the call if it waited for that. Returns the new window.
    pub(crate) fn widen(&self, change: i64) -> i64 {
        let before = self.window.get();
        self.window.set(before + change);
        if before <= 0 && before + change > 0 {
            self.wake();
        }
        before + change
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.set(true);
        self.wake();
    }
}

impl Wire {
    pub(crate) fn new() -> Self {
        Self {
            output: Output::default(),
            window: DEFAULT_WINDOW,
            frame_bytes_max: DEFAULT_FRAME_BYTES_MAX,
            waiting: Vec::new(),
            ended: Vec::new(),
            has_sent_data: false,
            must_resize_table: false,
        }
    }

    pub(crate) fn write_frame(&mut self, head: FrameHead, payload: &[u8]) {
        self.output.copy(&head.to_bytes());
        self.output.copy(payload);
    }

    /// Headers or trailers, in as many frames as they need.
    pub(crate) fn write_headers(&mut self, stream: u32, block: &[u8], ends: bool) {
        let mut flags = if ends { END_STREAM } else { 0 };
        let mut kind = HEADERS;
        let resized: Vec<u8>;
        let mut rest = block;
        if std::mem::take(&mut self.must_resize_table) {
            resized = [&[hpack::encode::EMPTY_TABLE], block].concat();
            rest = &resized;
        }
        loop {
            let (now, later) = rest.split_at(rest.len().min(self.frame_bytes_max));
            if later.is_empty() {
                flags |= END_HEADERS;
            }
            self.write_frame(FrameHead::new(now.len(), kind, flags, stream), now);
            if later.is_empty() {
                return;
            }
            (rest, kind, flags) = (later, frame::CONTINUATION, 0);
        }
    }

    pub(crate) fn write_reset(&mut self, stream: u32, code: ErrorCode) {
        let head = FrameHead::new(4, RST_STREAM, 0, stream);
        self.write_frame(head, &(code as u32).to_be_bytes());
    }

    pub(crate) const fn has_room(&self) -> bool {
        self.output.len() < WAITING_BYTES_MAX
    }

    /// Wakes the call when there is room again, if there is none.
    pub(crate) fn wait_for_room(&mut self, cx: &Context<'_>) {
        if !self.has_room() {
            self.waiting.push(cx.waker().clone());
        }
    }

    /// Sends a reply as one frame of data, if the client takes that now. Returns whether it did.
    pub(crate) fn write_whole(&mut self, state: &SendState, reply: &WholeReply) -> bool {
        let length = reply.first.len() + reply.rest.iter().map(Bytes::len).sum::<usize>();
        let window = self.window.min(state.window.get());
        if length == 0
            || length > self.frame_bytes_max
            || length as i64 > window
            || !self.has_room()
        {
            return false;
        }
        self.write_headers(state.stream, &reply.headers.0, false);
        let flags = if reply.trailers.is_none() { END_STREAM } else { 0 };
        self.output.copy(&FrameHead::new(length, DATA, flags, state.stream).to_bytes());
        self.output.share(reply.first.clone());
        reply.rest.iter().for_each(|piece| self.output.share(piece.clone()));
        self.window -= length as i64;
        self.has_sent_data = true;
        if let Some(trailers) = &reply.trailers {
            self.write_headers(state.stream, &trailers.0, true);
        }
        true
    }

    /// Sends as much of `pieces` as the client takes now. Returns whether that was all. Otherwise
    /// the call is woken when more can be sent. With `ends` the last frame ends the reply.
    pub(crate) fn write_data(
        &mut self,
        state: &SendState,
        (pieces, ends): (&mut Pieces, bool),
        cx: &Context<'_>,
    ) -> bool {
        let is_sent = self.write_frames(state, pieces, ends);
        if !is_sent && !self.takes_data() {
            self.waiting.push(cx.waker().clone());
        }
        is_sent
    }

    /// Whether a stream with an open window can send now.
    pub(crate) const fn takes_data(&self) -> bool {
        self.window > 0 && self.has_room()
    }

    /// As [`Self::write_data`], for a caller that finds out by itself when to go on.
    pub(crate) fn write_frames(
        &mut self,
        state: &SendState,
        pieces: &mut Pieces,
        ends: bool,
    ) -> bool {
        if pieces.len() == 0 && ends {
            self.write_frame(FrameHead::new(0, DATA, END_STREAM, state.stream), &[]);
        }
        while pieces.len() > 0 {
            let window = self.window.min(state.window.get());
            let count =
                pieces.len().min(self.frame_bytes_max).min(usize::try_from(window).unwrap_or(0));
            if count == 0 || !self.has_room() {
                return false;
            }
            let is_last = count == pieces.len();
            let flags = if is_last && ends { END_STREAM } else { 0 };
            self.output.copy(&FrameHead::new(count, DATA, flags, state.stream).to_bytes());
            pieces.move_to(&mut self.output, count);
            self.has_sent_data = true;
            self.window -= count as i64;
            state.window.set(state.window.get() - count as i64);
        }
        true
    }

    /// Wakes the streams that wait, if they can go on. Returns whether there were any.
    pub(crate) fn wake_waiting(&mut self) -> bool {
        if self.waiting.is_empty() || self.window <= 0 || self.output.len() > WAITING_BYTES_MAX / 2
        {
            return false;
        }
        self.waiting.drain(..).for_each(Waker::wake);
        true
    }
}
