//! Larger windows for a distant client. A near one would only fill more memory with them.
//!
//! 1. When a stream's window first grows, a ping measures the round trip.
//! 2. The windows of a distant client may grow further.
//! 3. Its new streams also start with a wider window, as long as the
//!    [`WindowBudget`](super::flow_control::WindowBudget) can pay for each of its unfinished
//!    requests and one more. Streams do not record that width: it is an overrun that they tolerate.

use super::{Connection, Socket, control::INITIAL_WINDOW};
use crate::{
    frame::{FrameHead, PING, SETTINGS},
    service::Service,
    streams::Receiving,
};
use std::time::{Duration, Instant};

pub(super) const DISTANCE_PING: [u8; 8] = *b"how far?";
const PING_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// With more open streams, the connection's window might not hold their wider windows.
const WIDE_STREAMS_MAX: usize = 128;

/// The windows of a distant client.
#[derive(Clone, Copy, Debug)]
pub struct DistantWindows {
    /// From this round-trip time on, a client is distant.
    pub round_trip_min: Duration,
    /// Bytes that its new streams get in addition to `stream_window`.
    pub initial_extra: u32,
    /// Replaces `stream_window_max`.
    pub stream_window_max: u32,
}

#[derive(Default)]
pub(super) struct Distance {
    pinged_at: Option<Instant>,
    awaits_ping: bool,
    /// Set while the client is distant.
    pub(super) windows: Option<DistantWindows>,
    is_wide: bool,
}

impl<T: Socket, S: Service> Connection<T, S> {
    pub(super) fn measure_distance(&mut self) {
        let Distance { pinged_at, awaits_ping, .. } = &mut self.distance;
        let is_due = pinged_at.is_none_or(|time| time.elapsed() >= PING_INTERVAL_MIN);
        if self.config.distant.is_some() && is_due && !*awaits_ping {
            *pinged_at = Some(Instant::now());
            *awaits_ping = true;
            self.wire.borrow_mut().write_frame(FrameHead::new(8, PING, 0, 0), &DISTANCE_PING);
        }
    }

    pub(super) fn receive_distance(&mut self) {
        let Distance { pinged_at, awaits_ping, windows, .. } = &mut self.distance;
        if let Some(sent) = pinged_at.filter(|_| std::mem::take(awaits_ping)) {
            *windows = self.config.distant.filter(|one| sent.elapsed() >= one.round_trip_min);
            self.set_wide(self.distance.windows.is_some());
        }
    }

    /// Adapts what the wider windows take of the budget, and ends them if that is too much.
    pub(super) fn review_wide_windows(&mut self) {
        if self.streams.widening > 0 {
            self.set_wide(self.distance.is_wide);
        }
    }

    fn set_wide(&mut self, is_wanted: bool) {
        let extra = self.config.distant.map_or(0, |windows| windows.initial_extra);
        let streams = &mut self.streams;
        let is_crowded = streams.open.len() > WIDE_STREAMS_MAX;
        let unfinished =
            streams.open.values().filter(|one| !matches!(one.receiving, Receiving::Ended));
        let count = if is_crowded { WIDE_STREAMS_MAX } else { unfinished.count() };
        let used = count * extra as usize;
        let wanted = used + extra as usize;
        let is_wide =
            is_wanted && !is_crowded && streams.budget.may_widen(streams.widening, wanted);
        // Bytes that were sent into a wide window stay in memory until they are read.
        let widening = if is_wide { wanted } else { used.min(streams.widening) };
        streams
            .budget
            .resize_widening(std::mem::replace(&mut streams.widening, widening), widening);
        if std::mem::replace(&mut self.distance.is_wide, is_wide) != is_wide {
            let window = self.config.stream_window + if is_wide { extra } else { 0 };
            let setting = [&INITIAL_WINDOW.to_be_bytes()[..], &window.to_be_bytes()].concat();
            self.wire.borrow_mut().write_frame(FrameHead::new(6, SETTINGS, 0, 0), &setting);
        }
    }
}
