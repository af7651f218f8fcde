//! A streaming request body. Bytes that its reader has consumed are credited to the client, which
//! may then send that much more.

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

/// Smaller pieces are copied together: each would keep the whole buffer in which it arrived, and a
/// client may cut its frames as small as it likes.
const SMALL_PIECE_BYTES: usize = 16 << 10;
/// Joined pieces end at this size, so that they are not moved again and again.
const JOINED_BYTES_MAX: usize = 64 << 10;
/// A small part of any window, so that the client does not wait for a reader that sleeps.
const LOW_WATERMARK_BYTES: usize = 8 << 10;

/// The client has reset the request, or its connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the client cancelled the request")]
pub struct RequestCancelled;

/// Reads the body of a request, on any thread.
pub struct RequestBody {
    state: Arc<Mutex<BodyState>>,
    credits: Credits,
    stream: u32,
    /// The first bytes, which were credited when they arrived.
    prepaid: usize,
    /// Bytes that the reader has to take before the window grows; `None` once it was asked to.
    until_growth: Option<usize>,
}

/// Spares a reader on another thread the wake-up for each small piece, as `SO_RCVLOWAT` does.
#[derive(Clone, Default)]
pub struct LowWatermark(Arc<Mutex<BodyState>>);

/// The connection's end of a body.
pub(crate) struct BodySender(Arc<Mutex<BodyState>>);

#[derive(Default)]
struct BodyState {
    pieces: VecDeque<Bytes>,
    /// Small pieces behind `pieces`.
    joined: BytesMut,
    end: Option<Result<(), RequestCancelled>>,
    reader: Option<Waker>,
    is_dropped: bool,
    has_low_watermark: bool,
    /// The size of the last piece that was read. After a large one, a small one may end a message.
    last_read_bytes: usize,
}

/// Bytes that the client may send again, by stream. Shared by the bodies of a connection.
#[derive(Clone)]
pub(crate) struct Credits {
    state: Arc<Mutex<CreditState>>,
    /// The window of a new stream, in bytes.
    window: usize,
}

/// What the bodies of a connection have reported.
#[derive(Default)]
pub(crate) struct TakenCredits {
    pub(crate) by_stream: Vec<(u32, usize)>,
    /// Streams whose window should grow. Each is reported once.
    pub(crate) growing: Vec<u32>,
}

#[derive(Default)]
struct CreditState {
    reported: TakenCredits,
    /// Of all streams.
    total: usize,
    connection: Option<Waker>,
}

impl Credits {
    pub(crate) fn new(window: usize) -> Self {
        Self { state: Arc::default(), window }
    }

    fn add(&self, stream: u32, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let mut state = self.state.lock();
        match state.reported.by_stream.iter_mut().find(|(known, _)| *known == stream) {
            Some((_, credit)) => *credit += bytes,
            None => state.reported.by_stream.push((stream, bytes)),
        }
        state.total += bytes;
        // Less may never be credited, so this has to be a small part of each window.
        if state.total >= self.window / 4 {
            state.wake_connection();
        }
    }

    fn ask_for_growth(&self, stream: u32) {
        let mut state = self.state.lock();
        state.reported.growing.push(stream);
        state.wake_connection();
    }

    /// Spares the connection a wake-up for what is read while it runs, until [`Self::take`].
    pub(crate) fn suspend_wakes(&self) {
        self.state.lock().connection = None;
    }

    /// The credits since the last call. The connection is woken when there are enough new ones.
    pub(crate) fn take(&self, cx: &Context<'_>) -> TakenCredits {
        let mut state = self.state.lock();
        state.total = 0;
        state.connection = Some(cx.waker().clone());
        std::mem::take(&mut state.reported)
    }
}

impl CreditState {
    fn wake_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.wake();
        }
    }
}

/// A body of `stream` that begins with `received`, and the end that fills it.
pub(crate) fn request_body(
    stream: u32,
    credits: &Credits,
    received: Bytes,
) -> (BodySender, RequestBody) {
    let state = Arc::<Mutex<BodyState>>::default();
    let body = RequestBody {
        state: state.clone(),
        credits: credits.clone(),
        stream,
        prepaid: received.len(),
        until_growth: Some(credits.window / 4 * 3),
    };
    let sender = BodySender(state);
    if !received.is_empty() {
        sender.send(received);
    }
    (sender, body)
}

impl BodySender {
    /// Adds received bytes. Returns false if nobody reads them.
    pub(crate) fn send(&self, bytes: Bytes) -> bool {
        let mut state = self.0.lock();
        if state.is_dropped {
            return false;
        }
        if bytes.len() < SMALL_PIECE_BYTES {
            state.joined.extend_from_slice(&bytes);
            if state.joined.len() >= JOINED_BYTES_MAX {
                state.seal_joined();
            }
        } else {
            state.seal_joined();
            state.pieces.push_back(bytes);
        }
        let is_low = state.pieces.is_empty()
            && state.joined.len().max(state.last_read_bytes) < LOW_WATERMARK_BYTES;
        if !(state.has_low_watermark && is_low) {
            state.wake_reader();
        }
        true
    }

    pub(crate) fn end(&self, end: Result<(), RequestCancelled>) {
        let mut state = self.0.lock();
        state.end.get_or_insert(end);
        state.wake_reader();
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        self.end(Err(RequestCancelled));
    }
}

impl BodyState {
    fn seal_joined(&mut self) {
        if !self.joined.is_empty() {
            let joined = std::mem::take(&mut self.joined).freeze();
            self.pieces.push_back(joined);
        }
    }

    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl LowWatermark {
    /// While it is on, only some KiB or the end of the body wake the reader. The reader needs a
    /// timer for the rest, and has to poll after it turns this off.
    pub fn set(&self, is_on: bool) {
        self.0.lock().has_low_watermark = is_on;
    }
}

impl RequestBody {
    /// It is off at first.
    #[must_use]
    pub fn low_watermark(&self) -> LowWatermark {
        LowWatermark(self.state.clone())
    }

    /// Lets the client send as much again as was taken.
    fn credit(&mut self, bytes: usize) {
        let prepaid = bytes.min(self.prepaid);
        self.prepaid -= prepaid;
        self.credits.add(self.stream, bytes - prepaid);
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = RequestCancelled;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestCancelled>>> {
        let this = &mut *self;
        // A reader that only looks at the start of a body and then waits does not get here.
        if this.until_growth.take_if(|left| *left == 0).is_some() {
            this.credits.ask_for_growth(this.stream);
        }
        let mut state = this.state.lock();
        if state.pieces.is_empty() {
            state.seal_joined();
        }
        let Some(piece) = state.pieces.pop_front() else {
            return match state.end {
                Some(end) => Poll::Ready(end.err().map(Err)),
                None => {
                    state.reader = Some(cx.waker().clone());
                    Poll::Pending
                }
            };
        };
        state.last_read_bytes = piece.len();
        drop(state);
        this.credit(piece.len());
        this.until_growth = this.until_growth.map(|left| left.saturating_sub(piece.len()));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        state.end == Some(Ok(())) && state.pieces.is_empty() && state.joined.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.is_dropped = true;
        let unread = state.joined.len() + state.pieces.iter().map(Bytes::len).sum::<usize>();
        state.pieces.clear();
        state.joined = BytesMut::new();
        drop(state);
        self.credit(unread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use std::task::Waker;

    fn credited(credits: &Credits) -> usize {
        let taken = credits.take(&Context::from_waker(Waker::noop()));
        taken.by_stream.iter().map(|(_, bytes)| bytes).sum()
    }

    #[tokio::test(flavor = "current_thread")]
    async fn small_pieces_are_joined_and_all_bytes_credited() {
        let credits = Credits::new(1000);
        let (sender, mut body) = request_body(1, &credits, Bytes::new());
        for length in [1, 2, 3, SMALL_PIECE_BYTES, 5] {
            assert!(sender.send(vec![length as u8; length].into()));
        }
        sender.end(Ok(()));
        let mut lengths = Vec::new();
        while let Some(piece) = body.frame().await {
            lengths.push(piece.unwrap().into_data().unwrap().len());
        }
        assert_eq!(lengths, [6, SMALL_PIECE_BYTES, 5]);
        assert!(body.is_end_stream());
        drop(body);
        assert_eq!(credited(&credits), 11 + SMALL_PIECE_BYTES);
    }

    #[test]
    fn below_the_low_watermark_only_the_end_wakes_the_reader() {
        const MARK: usize = LOW_WATERMARK_BYTES;
        // Whether it is on, the piece that was read, those that follow, and whether they wake.
        for (is_on, first, later, wakes) in [
            (false, 1, &[1][..], true),
            (true, 1, &[1, MARK - 2], false),
            (true, 1, &[1, MARK - 1], true),
            (true, 1, &[SMALL_PIECE_BYTES], true),
            (true, MARK, &[1], true),
        ] {
            let (sender, mut body) = request_body(1, &Credits::new(1000), vec![0; first].into());
            body.low_watermark().set(is_on);
            let mut cx = Context::from_waker(Waker::noop());
            while Pin::new(&mut body).poll_frame(&mut cx).is_ready() {}
            assert!(later.iter().all(|&length| sender.send(vec![0; length].into())));
            assert_eq!(body.state.lock().reader.is_none(), wakes, "{first} {later:?}");
            sender.end(Ok(()));
            assert!(body.state.lock().reader.is_none());
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn an_abandoned_body_credits_what_was_not_read() {
        let credits = Credits::new(1000);
        let (sender, body) = request_body(1, &credits, Bytes::new());
        assert!(sender.send(Bytes::from_static(b"some")));
        drop(body);
        assert!(!sender.send(Bytes::from_static(b"more")));
        assert_eq!(credited(&credits), 4);
        let (sender, mut body) = request_body(1, &credits, Bytes::new());
        drop(sender);
        assert_eq!(body.frame().await.unwrap().unwrap_err(), RequestCancelled);
    }
}
