//! Frames made by hand: broken rules, and what the server answers.

use super::{Echo, config, serve};
use crate::{
    ClientState, Config, Connection, ConnectionError, DistantWindows, ErrorCode, Socket,
    WindowBudget, frame::*,
};
use bytes::Bytes;
use http::Extensions;
use std::{
    cell::Cell,
    collections::VecDeque,
    io::{self, IoSlice},
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&FrameHead::new(payload.len(), kind, flags, stream).to_bytes()[..], payload].concat()
}

/// POST /PATH of http.
pub(super) fn request_block(path: &str) -> Vec<u8> {
    [b"\x83\x86\x04", &[path.len() as u8][..], path.as_bytes()].concat()
}

fn headers(stream: u32, flags: u8) -> Vec<u8> {
    frame(HEADERS, flags | END_HEADERS, stream, &request_block("/stream"))
}

/// What the server does when it is sent these frames after preface and settings, in pieces of
/// `cut`: its frames, and the end of the connection.
async fn exchange(sent: &[Vec<u8>], cut: usize) -> (Vec<FrameSeen>, Result<(), ConnectionError>) {
    exchange_with(config(), sent, cut).await
}

async fn exchange_with(
    config: Config,
    sent: &[Vec<u8>],
    cut: usize,
) -> (Vec<FrameSeen>, Result<(), ConnectionError>) {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    let sent = [&[PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[])], sent].concat().concat();
    let client = async move {
        for piece in sent.chunks(cut) {
            // The server may have closed the connection.
            let _ = near.write_all(piece).await;
            tokio::task::yield_now().await;
        }
        let _ = near.shutdown().await;
        let mut received = Vec::new();
        near.read_to_end(&mut received).await.unwrap();
        received
    };
    let (received, ended) = tokio::join!(client, serve(far, config));
    (split_frames(&received), ended)
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct FrameSeen {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

pub(super) fn split_frames(mut bytes: &[u8]) -> Vec<FrameSeen> {
    let mut frames = Vec::new();
    while let Some((&[a, b, c, kind, flags, s0, s1, s2, s3], rest)) = bytes.split_first_chunk() {
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        let (payload, rest) = rest.split_at(length);
        let stream = u32::from_be_bytes([s0, s1, s2, s3]);
        frames.push(FrameSeen { kind, flags, stream, payload: payload.to_vec() });
        bytes = rest;
    }
    assert!(bytes.is_empty());
    frames
}

#[tokio::test(flavor = "current_thread")]
async fn broken_rules_end_the_connection_with_their_code() {
    use ErrorCode::{
        CompressionError, FlowControlError, FrameSizeError, ProtocolError, StreamClosed,
    };
    let ended = headers(1, END_STREAM);
    let update = |stream: u32, more: u32| frame(WINDOW_UPDATE, 0, stream, &more.to_be_bytes());
    let setting = |name: u8, value: u32| {
        frame(SETTINGS, 0, 0, &[&[0, name], &value.to_be_bytes()[..]].concat())
    };
    for (frames, expect) in [
        (vec![headers(0, 0)], ProtocolError),
        (vec![headers(2, 0)], ProtocolError),
        (vec![headers(5, END_STREAM), headers(3, END_STREAM)], ProtocolError),
        (vec![frame(DATA, 0, 1, b"x")], ProtocolError),
        (vec![frame(HEADERS, 0, 1, b""), frame(PING, 0, 0, &[0; 8])], ProtocolError),
        (vec![frame(HEADERS, 0, 1, b""), frame(CONTINUATION, 0, 3, b"")], ProtocolError),
        (vec![frame(CONTINUATION, END_HEADERS, 1, b"")], ProtocolError),
        (vec![frame(PUSH_PROMISE, END_HEADERS, 1, &[0; 4])], ProtocolError),
        (vec![frame(RST_STREAM, 0, 1, &[0; 4])], ProtocolError),
        (vec![update(0, 0)], ProtocolError),
        (vec![update(1, 1)], ProtocolError),
        (vec![frame(PRIORITY, 0, 1, &[0, 0, 0, 1, 0])], ProtocolError),
        (vec![setting(2, 2)], ProtocolError),
        (vec![setting(5, 1000)], ProtocolError),
        (vec![setting(4, 1 << 31)], FlowControlError),
        (vec![update(0, (1 << 31) - 1)], FlowControlError),
        (vec![frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, &[0; 4])], FrameSizeError),
        (vec![frame(PING, 0, 0, &[0; 7])], FrameSizeError),
        (vec![frame(SETTINGS, 0, 0, &[0; 5])], FrameSizeError),
        (vec![frame(SETTINGS, ACK, 0, &[0; 6])], FrameSizeError),
        (vec![frame(PRIORITY, 0, 1, &[0; 4])], FrameSizeError),
        (vec![frame(DATA, 0, 1, &[0; (32 << 10) + 1])], FrameSizeError),
        (vec![frame(HEADERS, END_HEADERS, 1, b"\xff\xff\xff\xff\xff")], CompressionError),
        (
            vec![headers(1, 0), frame(RST_STREAM, 0, 1, &[0; 4]), frame(DATA, 0, 1, b"x")],
            StreamClosed,
        ),
        (vec![ended.clone(), frame(DATA, 0, 1, b"x")], StreamClosed),
        (vec![ended.clone(), headers(1, END_STREAM)], StreamClosed),
    ] {
        for cut in [usize::MAX, 11] {
            assert_refused(&frames, cut, expect).await;
        }
    }
}

#[tokio::test(flavor = "current_thread")]
async fn frames_that_move_nothing_end_the_connection() {
    for frames in [
        vec![frame(PING, 0, 0, &[0; 8]); 10_001],
        vec![[headers(1, 0), frame(DATA, 0, 1, b"").repeat(10_001)].concat()],
        [vec![frame(HEADERS, 0, 1, b"")], vec![frame(CONTINUATION, 0, 1, b"\0\x01a\x01b"); 300]]
            .concat(),
    ] {
        assert_refused(&frames, usize::MAX, ErrorCode::EnhanceYourCalm).await;
    }
}

/// The server ends the connection for these frames, and says why.
async fn assert_refused(frames: &[Vec<u8>], cut: usize, expect: ErrorCode) {
    let shown: Vec<u8> = frames.concat().into_iter().take(40).collect();
    let (seen, ended) = exchange(frames, cut).await;
    let Err(ConnectionError::Refused { code, .. }) = ended else {
        panic!("{shown:x?}: {ended:?}");
    };
    assert_eq!(code, expect, "{shown:x?}");
    let last = seen.last().unwrap();
    assert_eq!((last.kind, last.payload[7]), (GOAWAY, expect as u8), "{shown:x?}");
}

#[tokio::test(flavor = "current_thread")]
async fn broken_requests_end_alone() {
    let block = |block: &[u8]| frame(HEADERS, END_HEADERS | END_STREAM, 1, block);
    let with_length = [&request_block("/stream")[..], b"\x0f\x0d\x012"].concat();
    for (frames, expect) in [
        (vec![block(b"\x83\x86")], ErrorCode::ProtocolError),
        (vec![block(b"\x83\x86\x84\x84")], ErrorCode::ProtocolError),
        (vec![block(&with_length)], ErrorCode::ProtocolError),
        (
            vec![frame(HEADERS, END_HEADERS, 1, &with_length), frame(DATA, END_STREAM, 1, b"x")],
            ErrorCode::ProtocolError,
        ),
        (vec![headers(1, 0), headers(1, 0)], ErrorCode::ProtocolError),
        (
            vec![headers(1, 0), frame(WINDOW_UPDATE, 0, 1, &((1 << 31) - 1_u32).to_be_bytes())],
            ErrorCode::FlowControlError,
        ),
    ] {
        let frames = [frames, vec![headers(3, END_STREAM)]].concat();
        let (seen, ended) = exchange(&frames, usize::MAX).await;
        ended.unwrap();
        let reset = seen.iter().find(|frame| frame.kind == RST_STREAM).expect("a reset");
        assert_eq!((reset.stream, reset.payload[3]), (1, expect as u8), "{frames:x?}");
        let answer = seen.iter().find(|frame| (frame.kind, frame.stream) == (HEADERS, 3));
        assert_eq!(answer.expect("the next request is answered").payload[0], 0x88);
    }
}

#[tokio::test(flavor = "current_thread")]
async fn long_headers_are_answered_and_clients_that_cancel_all_are_not() {
    let long = (0..200).flat_map(|_| b"\0\x01a\x20bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb".to_vec());
    let long = frame(HEADERS, END_HEADERS | END_STREAM, 1, &long.collect::<Vec<u8>>());
    let (seen, ended) = exchange(&[long], usize::MAX).await;
    ended.unwrap();
    let answer = seen.iter().find(|frame| frame.kind == HEADERS).unwrap();
    assert_eq!(answer.payload, b"\x08\x03431");
    let never = request_block("/never");
    let cancelled = (0..201).map(|at| {
        let stream = 2 * at + 1;
        let request = frame(HEADERS, END_HEADERS | END_STREAM, stream, &never);
        [request, frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])].concat()
    });
    let cancelled: Vec<_> = cancelled.collect();
    exchange(&cancelled[..200], usize::MAX).await.1.unwrap();
    let ended = exchange(&cancelled, usize::MAX).await.1;
    assert!(matches!(
        ended,
        Err(ConnectionError::Refused { code: ErrorCode::EnhanceYourCalm, .. })
    ));
}

#[tokio::test(flavor = "current_thread")]
async fn after_its_reply_only_a_stalled_request_gets_a_frame() {
    let wide = Config { stream_window: 5_000_000, connection_window: 8 << 20, ..config() };
    let wide = Config { stream_window_max: wide.stream_window, ..wide };
    for (config, frames, last_flags, expected) in [
        (config(), 3, END_STREAM, &[][..]),
        (config(), 4, 0, &[WINDOW_UPDATE]),
        (wide.clone(), 199, END_STREAM, &[]),
        (wide, 200, 0, &[RST_STREAM]),
    ] {
        let mut sent = vec![frame(HEADERS, END_HEADERS, 1, &request_block("/refuse"))];
        sent.extend((1..frames).map(|_| frame(DATA, 0, 1, &[0; 25_000])));
        sent.push(frame(DATA, last_flags, 1, &[0; 25_000]));
        for cut in [1000, usize::MAX] {
            let (seen, ended) = exchange_with(config.clone(), &sent, cut).await;
            ended.unwrap();
            let own = seen.iter().filter(|frame| frame.stream == 1);
            let late = own.skip_while(|frame| frame.flags & END_STREAM == 0).skip(1);
            let late: Vec<_> = late.map(|frame| frame.kind).collect();
            assert_eq!(late, expected, "{frames} frames in pieces of {cut}");
        }
    }
}

#[tokio::test(flavor = "current_thread")]
async fn streams_that_the_client_makes_fail_are_counted() {
    let failed = (0..201).map(|at| {
        let stream = 2 * at + 1;
        [headers(stream, 0), frame(WINDOW_UPDATE, 0, stream, &[0; 4])].concat()
    });
    let ended = exchange(&failed.collect::<Vec<_>>(), usize::MAX).await.1;
    assert!(matches!(
        ended,
        Err(ConnectionError::Refused { code: ErrorCode::EnhanceYourCalm, .. })
    ));
}

#[tokio::test(flavor = "current_thread")]
async fn replies_begin_with_the_size_of_the_table_once_the_client_has_set_it() {
    let set = frame(SETTINGS, 0, 0, &[0, 1, 0, 0, 0, 0]);
    let (seen, ended) =
        exchange(&[set, headers(1, END_STREAM), headers(3, END_STREAM)], usize::MAX).await;
    ended.unwrap();
    let replies =
        seen.iter().filter(|frame| frame.kind == HEADERS && frame.flags & END_STREAM == 0);
    assert_eq!(replies.map(|reply| reply.payload[0]).collect::<Vec<_>>(), [0x20, 0x88]);
}

#[tokio::test(flavor = "current_thread")]
async fn a_ping_is_answered_and_an_unknown_frame_ignored() {
    let (seen, ended) =
        exchange(&[frame(0x55, 0xff, 7, b"any"), frame(PING, 0, 0, b"12345678")], 3).await;
    ended.unwrap();
    let answer = FrameSeen { kind: PING, flags: ACK, stream: 0, payload: b"12345678".to_vec() };
    assert!(seen.contains(&answer), "{seen:?}");
}

/// A client that has sent everything, and does not read at first.
struct SlowClient {
    sent: VecDeque<Bytes>,
    reads: Rc<Cell<bool>>,
    /// Whether the server has asked for more.
    was_asked: Rc<Cell<bool>>,
}

impl Socket for SlowClient {
    fn poll_receive(&mut self, _: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        self.was_asked.set(true);
        self.sent.pop_front().map_or(Poll::Pending, |bytes| Poll::Ready(Ok(bytes)))
    }

    fn poll_send(
        &mut self,
        _: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.reads.get() {
            true => Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum())),
            false => Poll::Pending,
        }
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[test]
fn a_server_receives_again_once_a_slow_client_has_read() {
    // Trailers need no window, and have the value of this header.
    let value = [b'v'; 7000];
    let block = [&request_block("/whole")[..], b"\0\x07varying\x7f\xd9\x35", &value].concat();
    let requests = (0..200).map(|at| frame(HEADERS, END_HEADERS | END_STREAM, 2 * at + 1, &block));
    let begin = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let sent = [begin].into_iter().chain(requests).map(Bytes::from).collect();
    let (reads, was_asked) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(true)));
    let client = SlowClient { sent, reads: reads.clone(), was_asked: was_asked.clone() };
    let mut connection = Connection::new(client, Echo, config(), Extensions::new());
    let cx = &mut Context::from_waker(Waker::noop());
    while was_asked.replace(false) {
        assert!(connection.poll(cx).is_pending());
    }
    reads.set(true);
    assert!(connection.poll(cx).is_pending());
    assert!(was_asked.get(), "nothing else would wake the server for the other requests");
}

#[test]
fn a_client_that_reads_slowly_is_not_lost() {
    let request = frame(HEADERS, END_HEADERS | END_STREAM, 1, &request_block("/never"));
    let sent = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &request].concat();
    let reads = Rc::new(Cell::new(false));
    let client = SlowClient {
        sent: [Bytes::from(sent)].into(),
        reads: reads.clone(),
        was_asked: Rc::default(),
    };
    let mut connection = Connection::new(client, Echo, config(), Extensions::new());
    let cx = &mut Context::from_waker(Waker::noop());
    assert!(connection.poll(cx).is_pending());
    assert_eq!(connection.check_client(), ClientState::Alive);
    assert_eq!(connection.check_client(), ClientState::Asked);
    reads.set(true);
    assert!(connection.poll(cx).is_pending());
    assert_eq!(connection.check_client(), ClientState::Alive);
    assert_eq!(connection.check_client(), ClientState::Asked);
    // The kernel takes this ping at once, which says nothing about the client.
    assert!(connection.poll(cx).is_pending());
    assert_eq!(connection.check_client(), ClientState::Lost);
}

#[tokio::test(flavor = "current_thread")]
async fn trailers_need_no_window() {
    let window = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 3]);
    let end = frame(DATA, END_STREAM, 1, &[]);
    // Each byte arrives alone: the reply has used up its window before its end is known.
    let (seen, ended) = exchange(&[window, headers(1, 0), frame(DATA, 0, 1, b"all"), end], 1).await;
    ended.unwrap();
    let is_end = |frame: &FrameSeen| frame.kind == HEADERS && frame.flags & END_STREAM != 0;
    assert!(seen.iter().any(is_end), "{seen:?}");
}

#[test]
fn headers_wait_for_their_body_until_the_owner_streams_them() {
    let begin = |stream| frame(HEADERS, END_HEADERS, stream, &request_block("/whole"));
    let (whole, part) = (frame(DATA, END_STREAM, 1, b"all"), frame(DATA, 0, 1, b"some"));
    for (chunks, waits) in [
        (vec![begin(1)], true),
        (vec![begin(1), whole.clone()], false),
        (vec![begin(1), part.clone()], true),
        (vec![begin(1), part, frame(DATA, END_STREAM, 1, &[])], false),
        (vec![begin(1), frame(RST_STREAM, 0, 1, &[0; 4])], false),
        (vec![begin(1), begin(3), whole], true),
    ] {
        let preface = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
        let sent = [preface].into_iter().chain(chunks.clone()).map(Bytes::from).collect();
        let client = SlowClient { sent, reads: Rc::new(Cell::new(true)), was_asked: Rc::default() };
        let mut connection = Connection::new(client, Echo, config(), Extensions::new());
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(connection.poll(cx).is_pending());
        assert_eq!(connection.has_waiting_requests(), waits, "{chunks:x?}");
        connection.stream_waiting(cx);
        assert!(!connection.has_waiting_requests());
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_distant_client_has_wider_windows_while_the_budget_pays_for_them() {
    // It pays for the first request, two further ones, and one that has not begun.
    let window_budget = WindowBudget::new(8000);
    for (round_trip_min, further, expected) in [
        (Duration::MAX, 0, &[][..]),
        (Duration::ZERO, 3, &[101_000, 100_000]),
        (Duration::ZERO, 2, &[101_000]),
    ] {
        let distant =
            DistantWindows { round_trip_min, initial_extra: 1000, stream_window_max: 1 << 20 };
        let config =
            Config { distant: Some(distant), window_budget: window_budget.clone(), ..config() };
        let room = |stream| frame(WINDOW_UPDATE, 0, stream, &(1_u32 << 20).to_be_bytes());
        let mut sent = vec![headers(1, 0), room(0), room(1)];
        let data = frame(DATA, 0, 1, &[0; 9000]);
        sent.extend(vec![data.clone(); 10]);
        sent.push(frame(PING, ACK, 0, b"how far?"));
        sent.extend((0..further).map(|at| headers(3 + 2 * at, 0)).chain([data]));
        let (seen, _) = exchange_with(config, &sent, 1000).await;
        let settings = seen.iter().filter(|one| one.kind == SETTINGS && one.payload.len() == 6);
        let windows = settings.map(|one| u32::from_be_bytes(*one.payload.last_chunk().unwrap()));
        assert_eq!(Vec::from_iter(windows), expected, "{further}");
    }
}
