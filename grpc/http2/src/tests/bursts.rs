//! When the server tells its socket to wait for the rest of a burst.

use super::{
    Echo, config,
    raw_frames::{frame, request_block},
};
use crate::{Connection, Socket, frame::*};
use bytes::Bytes;
use http::Extensions;
use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    task::{Context, Poll, Waker},
};

/// A client that has sent some chunks.
struct ChunkSocket {
    chunks: VecDeque<Bytes>,
    /// For each chunk that was received, whether a burst was expected after it.
    expects_burst: Vec<bool>,
}

impl Socket for ChunkSocket {
    fn poll_receive(&mut self, _: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let Some(chunk) = self.chunks.pop_front() else { return Poll::Ready(Ok(Bytes::new())) };
        self.expects_burst.push(false);
        Poll::Ready(Ok(chunk))
    }

    fn expect_burst(&mut self) {
        *self.expects_burst.last_mut().unwrap() = true;
    }

    fn poll_send(&mut self, _: &mut Context<'_>, all: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(all.iter().map(|slice| slice.len()).sum()))
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[test]
fn a_burst_is_expected_only_while_many_requests_are_incomplete_and_nothing_else_happens() {
    let begin = |count: u32, path: &str| -> Vec<u8> {
        let headers = |at| frame(HEADERS, END_HEADERS, 2 * at + 1, &request_block(path));
        (0..count).flat_map(headers).collect()
    };
    let (body, end) = (frame(DATA, 0, 1, b"body"), frame(DATA, END_STREAM, 1, b""));
    let running = frame(HEADERS, END_HEADERS, 99, &request_block("/never"));
    for (case, chunks, expected) in [
        ("few", vec![begin(7, "/whole"), body.clone()], [false, false]),
        ("many", vec![begin(8, "/whole"), body.clone()], [true, true]),
        ("a reply", vec![begin(20, "/whole"), end], [true, false]),
        ("a ping", vec![begin(20, "/whole"), frame(PING, 0, 0, &[0; 8])], [true, false]),
        ("a running call", vec![begin(20, "/whole"), running], [true, false]),
        ("streamed", vec![begin(20, "/never"), body], [false, false]),
    ] {
        let preface = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
        let chunks = [preface].into_iter().chain(chunks).map(Bytes::from).collect();
        let socket = ChunkSocket { chunks, expects_burst: Vec::new() };
        let mut connection = Connection::new(socket, Echo, config(), Extensions::new());
        while connection.poll(&mut Context::from_waker(Waker::noop())).is_pending() {}
        assert_eq!(connection.into_socket().expects_burst[1..], expected, "{case}");
    }
}
