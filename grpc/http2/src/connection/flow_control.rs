//! How much a client may send (RFC 9113, 5.2).
//!
//! 1. A stream starts with a small window. The connection's window can be configured to hold those
//!    of all streams, so that streams whose service waits never stall the others.
//! 2. When a service has read most of that window and asks for more, the window grows.
//! 3. All streams share a limit for this growth. A stream with more than an equal share shrinks
//!    again, by not being credited for bytes that were read.
//! 4. The streams of several connections share a [`WindowBudget`] in the same way.

use super::{Connection, Socket};
use crate::{
    frame::{FrameHead, WINDOW_UPDATE},
    service::Service,
    streams::Receiving,
    wire::Wire,
};
use std::{cell::Cell, rc::Rc, task::Context};

/// The client is told of credit for the connection when it reaches this many bytes, or a quarter of
/// the window. Until then it is missing from the window.
pub const CONNECTION_CREDIT_BYTES: u32 = 16 << 20;

/// Bytes by which the windows of the streams of several connections may grow. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct WindowBudget(Rc<SharedGrowth>);

#[derive(Debug, Default)]
struct SharedGrowth {
    bytes_max: usize,
    bytes: Cell<usize>,
    streams: Cell<usize>,
    /// Of the initial windows of distant clients; at most half as much in addition.
    widening: Cell<usize>,
}

impl WindowBudget {
    /// A budget of which nothing is used.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self(Rc::new(SharedGrowth { bytes_max, ..SharedGrowth::default() }))
    }

    /// The growth that a stream may have, which has `current` now.
    fn share(&self, current: usize) -> usize {
        let SharedGrowth { bytes_max, bytes, streams, .. } = &*self.0;
        (bytes_max / streams.get()).min(current + bytes_max - bytes.get())
    }

    fn add_stream(&self) {
        self.0.streams.update(|streams| streams + 1);
    }

    fn resize(&self, from: usize, to: usize) {
        self.0.bytes.update(|bytes| bytes + to - from);
    }

    pub(super) fn may_widen(&self, from: usize, to: usize) -> bool {
        self.0.widening.get() + to - from <= self.0.bytes_max / 2
    }

    pub(crate) fn resize_widening(&self, from: usize, to: usize) {
        self.0.widening.update(|bytes| bytes + to - from);
    }

    /// Frees the growth of streams that have ended.
    pub(crate) fn release(&self, streams: usize, growth: usize) {
        self.0.streams.update(|all| all - streams);
        self.resize(growth, 0);
    }
}

impl<T: Socket, S: Service> Connection<T, S> {
    /// Lets the client send so many bytes again.
    pub(super) fn credit(&mut self, stream: u32, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.credit += bytes;
        if self.credit >= (self.config.connection_window / 4).min(CONNECTION_CREDIT_BYTES) as usize
        {
            announce(&mut self.wire.borrow_mut(), 0, &mut self.credit, &mut self.window);
        }
        self.credit_stream(stream, bytes);
    }

    fn credit_stream(&mut self, stream: u32, bytes: usize) {
        let Self { streams, config, distance, .. } = self;
        let Some(open) = streams.open.get_mut(&stream) else { return };
        if matches!(open.receiving, Receiving::Ended) {
            return;
        }
        open.credit += bytes;
        if let Some(growth) = &mut open.growth {
            let shared = config.window_growth_max as usize;
            let others = streams.growth - *growth;
            let window_max =
                distance.windows.map_or(config.stream_window_max, |far| far.stream_window_max);
            let wanted = window_max.saturating_sub(config.stream_window) as usize;
            let share = wanted.min(shared / streams.growing).min(shared - others);
            let share = share.min(streams.budget.share(*growth));
            // What the client was already told can't be taken back.
            let next = share.max(growth.saturating_sub(open.credit));
            streams.budget.resize(*growth, next);
            open.credit = open.credit + next - *growth;
            (*growth, streams.growth) = (next, others + next);
        }
        if open.credit >= (config.stream_window as usize + open.growth.unwrap_or(0)) / 4 {
            let mut wire = self.wire.borrow_mut();
            let has_reply = open.is_answered() || wire.ended.contains(&stream);
            if !has_reply || open.is_stalled() {
                announce(&mut wire, stream, &mut open.credit, &mut open.window);
            }
        }
    }

    /// Credits what services have read, and widens the windows of those that read on.
    pub(super) fn take_credits(&mut self, cx: &Context<'_>) {
        if !self.has_bodies {
            return;
        }
        self.review_wide_windows();
        let taken = self.credits.take(cx);
        for stream in taken.growing {
            if let Some(open) = self.streams.open.get_mut(&stream)
                && matches!(open.receiving, Receiving::Body(_))
            {
                open.growth = Some(0);
                self.streams.growing += 1;
                self.streams.budget.add_stream();
                // Before the credit, so that no data delays the response.
                self.measure_distance();
                self.credit_stream(stream, 0);
            }
        }
        for (stream, bytes) in taken.by_stream {
            self.credit(stream, bytes);
        }
    }
}

/// Moves `credit` to `window`, and tells the client.
fn announce(wire: &mut Wire, stream: u32, credit: &mut usize, window: &mut i64) {
    let more = std::mem::take(credit);
    *window += more as i64;
    let more = u32::try_from(more).unwrap_or(u32::MAX >> 1);
    wire.write_frame(FrameHead::new(4, WINDOW_UPDATE, 0, stream), &more.to_be_bytes());
}
