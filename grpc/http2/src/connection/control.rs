//! Frames about the connection itself, and limits for clients that send nothing else.

use super::{
    ClientState, Config, Connection, ConnectionError, Shutdown, Socket, StreamError,
    distance::DISTANCE_PING, refused,
};
use crate::{
    frame::{
        ACK, ErrorCode, FrameHead, GOAWAY, PING, PRIORITY, PUSH_PROMISE, RST_STREAM, SETTINGS,
        WINDOW_UPDATE,
    },
    service::Service,
    streams::Closed,
    wire::{DEFAULT_WINDOW, Wire},
};
use std::ops::Range;

const SETTING_BYTES: usize = 6;
const TABLE_BYTES_MAX: u16 = 1;
pub(crate) const ENABLE_PUSH: u16 = 2;
const STREAMS_MAX: u16 = 3;
pub(crate) const INITIAL_WINDOW: u16 = 4;
pub(crate) const FRAME_BYTES_MAX: u16 = 5;
const HEADER_BYTES_MAX: u16 = 6;
/// The valid values of [`FRAME_BYTES_MAX`].
pub(crate) const FRAME_LIMITS: Range<u32> = 1 << 14..1 << 24;
/// The last stream, as long as the client may still open more.
const ANY_STREAM: u32 = u32::MAX >> 1;
const WINDOW_MAX: i64 = (1 << 31) - 1;
/// The ping that tells when the client knows of the shutdown.
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";
const ALIVE_PING: [u8; 8] = *b"are you?";
/// Frames that a client may send between two checks without any request or data. The answers to
/// pings of an idle client are far fewer.
const IDLE_FRAMES_MAX: usize = 10_000;

/// Counts what costs the node work and moves nothing.
#[derive(Debug, Default)]
pub(super) struct Budget {
    idle_frames: usize,
    cancelled: usize,
}

impl Budget {
    pub(super) fn count_idle_frame(&mut self) -> Result<(), ConnectionError> {
        self.idle_frames += 1;
        if self.idle_frames > IDLE_FRAMES_MAX {
            return Err(refused(ErrorCode::EnhanceYourCalm, "too many frames without a request"));
        }
        Ok(())
    }

    pub(super) const fn count_progress(&mut self) {
        self.idle_frames = 0;
    }

    pub(super) const fn count_answer(&mut self) {
        self.cancelled = self.cancelled.saturating_sub(1);
    }

    fn count_cancelled(&mut self, cancelled_max: usize) -> Result<(), ConnectionError> {
        self.cancelled += 1;
        if self.cancelled > cancelled_max {
            return Err(refused(ErrorCode::EnhanceYourCalm, "too many cancelled requests"));
        }
        Ok(())
    }
}

/// What a client is told.
pub(super) fn settings_of(config: &Config) -> [(u16, u32); 4] {
    [
        (STREAMS_MAX, u32::try_from(config.streams_max).unwrap_or(u32::MAX)),
        (INITIAL_WINDOW, config.stream_window),
        (FRAME_BYTES_MAX, config.frame_bytes_max),
        (HEADER_BYTES_MAX, u32::try_from(config.header_bytes_max).unwrap_or(u32::MAX)),
    ]
}

/// The names and values in a SETTINGS frame.
pub(crate) fn read_settings(payload: &[u8]) -> impl Iterator<Item = (u16, u32)> {
    let settings = payload.as_chunks::<SETTING_BYTES>().0.iter();
    settings.map(|&[n0, n1, value @ ..]| (u16::from_be_bytes([n0, n1]), u32::from_be_bytes(value)))
}

/// Sends settings, and the window for all streams together.
pub(crate) fn write_settings(wire: &mut Wire, settings: &[(u16, u32)], connection_window: u32) {
    let mut payload = Vec::with_capacity(settings.len() * SETTING_BYTES);
    for (name, value) in settings {
        payload.extend_from_slice(&name.to_be_bytes());
        payload.extend_from_slice(&value.to_be_bytes());
    }
    wire.write_frame(FrameHead::new(payload.len(), SETTINGS, 0, 0), &payload);
    if let Ok(more) = u32::try_from(i64::from(connection_window) - DEFAULT_WINDOW)
        && more > 0
    {
        wire.write_frame(FrameHead::new(4, WINDOW_UPDATE, 0, 0), &more.to_be_bytes());
    }
}

impl<T: Socket, S: Service> Connection<T, S> {
    pub(super) fn receive_control(
        &mut self,
        head: FrameHead,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        self.budget.count_idle_frame()?;
        let wrong_size = || refused(ErrorCode::FrameSizeError, "invalid frame length");
        let of_connection = matches!(head.kind, SETTINGS | PING | GOAWAY);
        let of_stream = matches!(head.kind, PRIORITY | RST_STREAM);
        if of_connection && head.stream != 0 || of_stream && head.stream == 0 {
            return Err(refused(ErrorCode::ProtocolError, "invalid stream ID for the frame type"));
        }
        match head.kind {
            SETTINGS => self.receive_settings(head, payload),
            PING => {
                let data = payload.try_into().map_err(|_| wrong_size())?;
                self.receive_ping(head, data);
                Ok(())
            }
            WINDOW_UPDATE => {
                let more = u32::from_be_bytes(payload.try_into().map_err(|_| wrong_size())?);
                self.receive_window_update(head.stream, i64::from(more & ANY_STREAM))
            }
            RST_STREAM if payload.len() != 4 => Err(wrong_size()),
            RST_STREAM => self.receive_reset(head.stream),
            PRIORITY => {
                let depends_on = payload.first_chunk().filter(|_| payload.len() == 5);
                check_dependency(head.stream, *depends_on.ok_or_else(wrong_size)?)
            }
            PUSH_PROMISE => Err(refused(ErrorCode::ProtocolError, "clients can't push")),
            // The client's requests are answered; then it closes the connection.
            GOAWAY => Ok(()),
            // Frames of unknown kinds are extensions (RFC 9113, 5.5).
            _ => Ok(()),
        }
    }

    fn receive_settings(&mut self, head: FrameHead, payload: &[u8]) -> Result<(), ConnectionError> {
        if !payload.len().is_multiple_of(SETTING_BYTES) || head.has(ACK) && !payload.is_empty() {
            return Err(refused(ErrorCode::FrameSizeError, "invalid SETTINGS length"));
        }
        if head.has(ACK) {
            return Ok(());
        }
        let mut window = self.client_window;
        for (name, value) in read_settings(payload) {
            match name {
                ENABLE_PUSH if value > 1 => {
                    return Err(refused(ErrorCode::ProtocolError, "invalid ENABLE_PUSH"));
                }
                // Answers use no table, but have to say so (RFC 7541, 4.2).
                TABLE_BYTES_MAX => self.wire.borrow_mut().must_resize_table = true,
                // The last one counts: each change goes through all open streams.
                INITIAL_WINDOW if i64::from(value) > WINDOW_MAX => {
                    return Err(refused(
                        ErrorCode::FlowControlError,
                        "invalid INITIAL_WINDOW_SIZE",
                    ));
                }
                INITIAL_WINDOW => window = i64::from(value),
                FRAME_BYTES_MAX if !FRAME_LIMITS.contains(&value) => {
                    return Err(refused(ErrorCode::ProtocolError, "invalid MAX_FRAME_SIZE"));
                }
                FRAME_BYTES_MAX => self.wire.borrow_mut().frame_bytes_max = value as usize,
                _ => {}
            }
        }
        self.set_client_window(window)?;
        self.wire.borrow_mut().write_frame(FrameHead::new(0, SETTINGS, ACK, 0), &[]);
        Ok(())
    }

    /// The window of new streams; those of open ones change by the difference.
    fn set_client_window(&mut self, window: i64) -> Result<(), ConnectionError> {
        let change = window - self.client_window;
        if change == 0 {
            return Ok(());
        }
        self.client_window = window;
        for stream in self.streams.open.values() {
            if stream.sending.widen(change) > WINDOW_MAX {
                return Err(too_large_window());
            }
        }
        Ok(())
    }

    fn receive_ping(&mut self, head: FrameHead, data: [u8; 8]) {
        if !head.has(ACK) {
            self.wire.borrow_mut().write_frame(FrameHead::new(8, PING, ACK, 0), &data);
        } else if data == DISTANCE_PING {
            self.receive_distance();
        } else if data == SHUTDOWN_PING && self.shutdown == Shutdown::Pinged {
            self.shutdown = Shutdown::Final;
            self.write_goaway(self.streams.last, ErrorCode::NoError);
        }
    }

    fn receive_window_update(&mut self, stream: u32, more: i64) -> Result<(), ConnectionError> {
        if stream == 0 {
            let mut wire = self.wire.borrow_mut();
            wire.window += more;
            if more == 0 {
                return Err(refused(
                    ErrorCode::ProtocolError,
                    "WINDOW_UPDATE with an increment of 0",
                ));
            }
            if wire.window > WINDOW_MAX {
                return Err(too_large_window());
            }
            return Ok(());
        }
        let Some(open) = self.streams.open.get(&stream) else {
            return match self.streams.is_idle(stream) {
                true => Err(refused(ErrorCode::ProtocolError, "WINDOW_UPDATE for an idle stream")),
                false => Ok(()),
            };
        };
        let window = open.sending.widen(more);
        if more == 0 {
            self.reset_invalid(
                stream,
                ErrorCode::ProtocolError,
                "WINDOW_UPDATE with an increment of 0",
            )
        } else if window > WINDOW_MAX {
            self.reset_invalid(stream, ErrorCode::FlowControlError, "flow-control window overflow")
        } else {
            Ok(())
        }
    }

    fn receive_reset(&mut self, stream: u32) -> Result<(), ConnectionError> {
        if self.streams.is_idle(stream) {
            return Err(refused(ErrorCode::ProtocolError, "RST_STREAM for an idle stream"));
        }
        if let Some(cancelled) = self.streams.remove(stream, Closed::ByClient)
            && !cancelled.is_answered()
        {
            cancelled.sending.cancel();
            self.count_cancelled()?;
        }
        Ok(())
    }

    /// Ends a stream on which the client has violated the protocol.
    pub(super) fn reset_invalid(
        &mut self,
        stream: u32,
        code: ErrorCode,
        reason: &'static str,
    ) -> Result<(), ConnectionError> {
        self.stream_error = Some(StreamError::Protocol(reason));
        self.reset_stream(stream, code)
    }

    /// Ends a stream for an error of the client. That costs the node as much as a request which the
    /// client cancels, and is counted like one.
    pub(super) fn reset_stream(
        &mut self,
        stream: u32,
        code: ErrorCode,
    ) -> Result<(), ConnectionError> {
        self.wire.borrow_mut().write_reset(stream, code);
        match self.streams.remove(stream, Closed::ByNode) {
            Some(open) => open.sending.cancel(),
            None => self.streams.remember(stream, Closed::ByNode),
        }
        self.count_cancelled()
    }

    fn count_cancelled(&mut self) -> Result<(), ConnectionError> {
        self.budget.count_cancelled(self.config.cancelled_max.max(self.config.streams_max))
    }

    pub(super) fn write_goaway(&self, last: u32, code: ErrorCode) {
        let payload = [last.to_be_bytes(), (code as u32).to_be_bytes()].concat();
        let head = FrameHead::new(payload.len(), GOAWAY, 0, 0);
        self.wire.borrow_mut().write_frame(head, &payload);
    }

    /// Asks the client to open no more streams, but still serves those that it does open.
    pub fn announce_shutdown(&mut self) {
        if self.shutdown == Shutdown::No {
            self.shutdown = Shutdown::Announced;
            self.write_goaway(ANY_STREAM, ErrorCode::NoError);
        }
    }

    /// Asks the client to open no more streams, and serves none that arrives later than a round
    /// trip. [`Self::poll`] ends after the last reply.
    pub fn begin_shutdown(&mut self) {
        self.announce_shutdown();
        if self.shutdown == Shutdown::Announced {
            self.shutdown = Shutdown::Pinged;
            self.wire.borrow_mut().write_frame(FrameHead::new(8, PING, 0, 0), &SHUTDOWN_PING);
        }
    }

    /// Finds out whether the client of open requests still exists. Call it regularly, and soon
    /// after it has returned [`ClientState::Asked`]; then poll the connection.
    pub fn check_client(&mut self) -> ClientState {
        self.budget = Budget::default();
        for stream in self.streams.overdue_answered() {
            self.stop_answered_request(stream);
        }
        if self.is_asked {
            return ClientState::Lost;
        }
        let was_heard = std::mem::take(&mut self.was_heard);
        if was_heard || self.streams.unanswered() == 0 {
            return ClientState::Alive;
        }
        self.is_asked = true;
        self.wire.borrow_mut().write_frame(FrameHead::new(8, PING, 0, 0), &ALIVE_PING);
        ClientState::Asked
    }
}

const fn too_large_window() -> ConnectionError {
    refused(ErrorCode::FlowControlError, "flow-control window overflow")
}

/// Priorities have no effect here, but their form is checked.
pub(super) fn check_dependency(stream: u32, depends_on: [u8; 4]) -> Result<(), ConnectionError> {
    if u32::from_be_bytes(depends_on) & ANY_STREAM == stream {
        return Err(refused(ErrorCode::ProtocolError, "a stream depends on itself"));
    }
    Ok(())
}
