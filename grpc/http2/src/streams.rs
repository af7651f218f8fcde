//! The open streams of a connection, and what is still known of the last closed ones.

use crate::{
    request::{Head, VaryingValues},
    request_body::BodySender,
    wire::SendState,
};
use bytes::{Bytes, BytesMut};
use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasherDefault, Hasher},
    rc::Rc,
};

/// Closed streams that are remembered. Frames for older ones are ignored.
const REMEMBERED_MAX: usize = 256;

pub(crate) struct Stream {
    pub(crate) sending: Rc<SendState>,
    pub(crate) receiving: Receiving,
    /// Bytes that the client may still send.
    pub(crate) window: i64,
    /// Bytes that it may send again, and was not told yet.
    pub(crate) credit: usize,
    /// Bytes by which its window has grown; `None` until the service has asked for a larger one.
    pub(crate) growth: Option<usize>,
    /// What `content-length` still promises.
    pub(crate) promised_bytes: Option<u64>,
}

impl Stream {
    pub(crate) const fn is_answered(&self) -> bool {
        matches!(self.receiving, Receiving::Answered { .. })
    }

    /// Whether the client has used up its window. Only then does a stream get a frame after its
    /// reply: otherwise the request may have ended too, and nginx would fail the next one for it.
    pub(crate) const fn is_stalled(&self) -> bool {
        self.window <= 0
    }
}

/// Where the body of a request goes.
pub(crate) enum Receiving {
    /// It is gathered for `Service::call_whole`.
    Whole(GatheredRequest),
    Body(BodySender),
    /// Nobody reads it.
    Ignored,
    /// The reply has ended, and the rest of the request is dropped.
    Answered {
        /// After these, the stream gets a reset instead of more window.
        bytes_left: usize,
        /// Set by a periodic check. The next one resets the stream.
        is_overdue: bool,
    },
    /// The request is complete.
    Ended,
}

pub(crate) struct GatheredRequest {
    pub(crate) head: Rc<Head>,
    pub(crate) varying: VaryingValues,
    pub(crate) body: GatheredBody,
}

/// One piece stays where it arrived; more are copied together.
#[derive(Default)]
pub(crate) struct GatheredBody {
    first: Bytes,
    joined: BytesMut,
}

impl GatheredBody {
    pub(crate) fn len(&self) -> usize {
        self.first.len() + self.joined.len()
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        if bytes.is_empty() {
            return;
        }
        if self.len() == 0 {
            self.first = bytes;
            return;
        }
        self.joined.reserve(self.first.len() + bytes.len());
        self.joined.extend_from_slice(&std::mem::take(&mut self.first));
        self.joined.extend_from_slice(&bytes);
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        if self.joined.is_empty() { self.first } else { self.joined.freeze() }
    }
}

/// How a stream was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Closed {
    /// By the client, which can't send more on it.
    ByClient,
    /// By the node. The client may not know it yet.
    ByNode,
}

/// Stream numbers are consecutive, which is all that a hash table needs.
#[derive(Default)]
pub(crate) struct StreamHasher(u64);

impl Hasher for StreamHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("only u32 is hashed");
    }

    fn write_u32(&mut self, stream: u32) {
        // Spreads the number over all bits.
        self.0 = u64::from(stream).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

pub(crate) struct Streams {
    pub(crate) open: HashMap<u32, Stream, BuildHasherDefault<StreamHasher>>,
    /// The highest that the client has opened.
    pub(crate) last: u32,
    /// The open streams that have a [`Stream::growth`], and its sum.
    pub(crate) growing: usize,
    pub(crate) growth: usize,
    /// What wider initial windows take of the budget.
    pub(crate) widening: usize,
    pub(crate) budget: crate::WindowBudget,
    /// The open streams that are [`Receiving::Answered`].
    answered: usize,
    closed: VecDeque<(u32, Closed)>,
}

impl Drop for Streams {
    fn drop(&mut self) {
        self.budget.release(self.growing, self.growth);
        self.budget.resize_widening(self.widening, 0);
    }
}

impl Streams {
    pub(crate) fn new(budget: crate::WindowBudget) -> Self {
        let (open, closed) = Default::default();
        Self { open, last: 0, growing: 0, growth: 0, widening: 0, budget, answered: 0, closed }
    }

    pub(crate) fn remove(&mut self, stream: u32, closed: Closed) -> Option<Stream> {
        let removed = self.open.remove(&stream)?;
        if let Some(growth) = removed.growth {
            self.growing -= 1;
            self.growth -= growth;
            self.budget.release(1, growth);
        }
        self.answered -= usize::from(removed.is_answered());
        self.remember(stream, closed);
        Some(removed)
    }

    /// Drops up to `bytes_max` that the client still sends on a stream whose reply has ended.
    pub(crate) fn discard_rest(&mut self, stream: u32, bytes_max: usize) {
        if let Some(open) = self.open.get_mut(&stream) {
            open.receiving = Receiving::Answered { bytes_left: bytes_max, is_overdue: false };
            self.answered += 1;
        }
    }

    /// The answered streams that were already open when this was last called.
    pub(crate) fn overdue_answered(&mut self) -> Vec<u32> {
        let overdue = self.open.iter_mut().filter_map(|(stream, open)| {
            let Receiving::Answered { is_overdue, .. } = &mut open.receiving else { return None };
            std::mem::replace(is_overdue, true).then_some(*stream)
        });
        overdue.collect()
    }

    /// Counts the streams whose reply has not ended.
    pub(crate) fn unanswered(&self) -> usize {
        self.open.len() - self.answered
    }

    pub(crate) fn remember(&mut self, stream: u32, closed: Closed) {
        if self.closed.len() == REMEMBERED_MAX {
            self.closed.pop_front();
        }
        self.closed.push_back((stream, closed));
    }

    /// Whether the client has never used this number.
    pub(crate) const fn is_idle(&self, stream: u32) -> bool {
        stream > self.last || stream.is_multiple_of(2)
    }

    pub(crate) fn how_closed(&self, stream: u32) -> Option<Closed> {
        self.closed.iter().rev().find(|(closed, _)| *closed == stream).map(|(_, how)| *how)
    }
}
