//! One call: the body that is still to be sent, and what has come of the reply.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;

use crate::http2::connection::ConnectionState;

/// The largest accepted message, in bytes.
const MESSAGE_LEN_MAX: usize = 64 << 20;
/// Flag and length before each gRPC message.
const PREFIX_LEN: usize = 5;
/// Codes of gRPC for what the client notices itself.
const UNKNOWN: i32 = 2;
const UNAVAILABLE: i32 = 14;

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CallFailure {
    /// The code of gRPC.
    pub code: i32,
    pub message: String,
}

impl CallFailure {
    /// The connection is lost.
    pub(crate) fn unavailable(message: &str) -> Self {
        Self { code: UNAVAILABLE, message: message.to_owned() }
    }

    /// The reply is malformed.
    pub(crate) fn malformed(message: &str) -> Self {
        Self { code: UNKNOWN, message: message.to_owned() }
    }
}

/// The state of a call, in its connection.
#[derive(Default)]
pub(crate) struct CallState {
    pub path: &'static str,
    pub headers: crate::build_headers::CallHeaders,
    /// What is left to be sent, with the prefix of each message.
    pub body: VecDeque<Bytes>,
    pub has_started: bool,
    /// The last frame has been sent.
    pub has_sent_all: bool,
    /// Bytes that the server still takes.
    pub send_window: i64,
    /// Bytes that have come since the server's window was opened again.
    pub received: usize,
    pub messages: MessageReader,
    /// How the server has ended the call.
    pub end: Option<Result<(), CallFailure>>,
    pub waker: Option<Waker>,
}

impl CallState {
    /// Ends the call, unless it has ended already.
    pub(crate) fn finish(&mut self, end: Result<(), CallFailure>) {
        self.end.get_or_insert(end);
        self.wake();
    }

    pub(crate) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Finds the gRPC messages in the data of a stream.
#[derive(Default)]
pub(crate) struct MessageReader {
    /// The prefix of the next message, as far as it has come.
    prefix: Vec<u8>,
    /// The message that is coming, and how many bytes it lacks.
    partial: Option<(Vec<u8>, usize)>,
    complete: VecDeque<Bytes>,
}

impl MessageReader {
    /// Adds data. Returns whether a message is complete.
    pub(crate) fn add(&mut self, mut data: &[u8]) -> Result<bool, CallFailure> {
        while !data.is_empty() {
            let Some((message, missing)) = &mut self.partial else {
                let (prefix, rest) = data.split_at(data.len().min(PREFIX_LEN - self.prefix.len()));
                self.prefix.extend_from_slice(prefix);
                data = rest;
                if let [flag, a, b, c, d] = self.prefix[..] {
                    self.begin(flag, u32::from_be_bytes([a, b, c, d]) as usize)?;
                }
                continue;
            };
            let (piece, rest) = data.split_at(data.len().min(*missing));
            message.extend_from_slice(piece);
            *missing -= piece.len();
            data = rest;
            if *missing == 0 {
                self.complete.push_back(Bytes::from(std::mem::take(message)));
                self.partial = None;
            }
        }
        Ok(!self.complete.is_empty())
    }

    fn begin(&mut self, flag: u8, len: usize) -> Result<(), CallFailure> {
        self.prefix.clear();
        if flag != 0 {
            return Err(CallFailure::malformed(
                "the server sent a compressed message that was not requested",
            ));
        }
        if len > MESSAGE_LEN_MAX {
            return Err(CallFailure::malformed(&format!("a message of {len} bytes")));
        }
        match len {
            0 => self.complete.push_back(Bytes::new()),
            _ => self.partial = Some((Vec::with_capacity(len), len)),
        }
        Ok(())
    }
}

/// A call whose reply is awaited. If it is dropped before its end, it is cancelled.
pub(crate) struct Call {
    pub(super) state: Arc<Mutex<ConnectionState>>,
    pub(super) stream: u32,
}

impl Call {
    /// The next message of the reply; `None` after the last one, if the status is OK.
    pub(crate) async fn next_message(&mut self) -> Result<Option<Bytes>, CallFailure> {
        std::future::poll_fn(|context| self.poll_message(context)).await
    }

    fn poll_message(&self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, CallFailure>> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let failure = state.failure.clone();
        let Some(call) = state.calls.get_mut(&self.stream) else {
            return Poll::Ready(Err(CallFailure::unavailable("the call is gone")));
        };
        if let Some(message) = call.messages.complete.pop_front() {
            return Poll::Ready(Ok(Some(message)));
        }
        match (&call.end, failure) {
            (Some(end), _) => Poll::Ready(end.clone().map(|()| None)),
            (None, Some(failure)) => Poll::Ready(Err(CallFailure::unavailable(&failure))),
            (None, None) => {
                call.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).forget(self.stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_however_the_data_is_cut() {
        let wire = b"\0\0\0\0\x03abc\0\0\0\0\0\0\0\0\0\x01d";
        for piece in 1..=wire.len() {
            let mut reader = MessageReader::default();
            for data in wire.chunks(piece) {
                reader.add(data).unwrap();
            }
            assert_eq!(reader.complete, [&b"abc"[..], b"", b"d"], "{piece}");
        }
    }

    #[test]
    fn messages_that_cannot_be_read_are_refused() {
        for (wire, expect) in [
            (b"\x01\0\0\0\x01a", "the server sent a compressed message that was not requested"),
            (b"\0\xff\0\0\0a", "a message of 4278190080 bytes"),
        ] {
            let failure = MessageReader::default().add(wire).unwrap_err();
            assert_eq!(failure, CallFailure { code: UNKNOWN, message: expect.to_owned() });
        }
    }
}
