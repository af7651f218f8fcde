//! The client for short calls, with our own server and with frames made by hand.

use super::{TestSocket, config, raw_frames::frame, serve};
use crate::{Client, HeaderBlock, frame::*};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use std::{collections::BTreeMap, future::poll_fn};
use tokio::io::AsyncWriteExt;

fn headers(path: &str) -> [(&str, &str); 4] {
    [(":method", "POST"), (":scheme", "http"), (":authority", "node"), (":path", path)]
}

#[tokio::test(flavor = "current_thread")]
async fn our_server_answers_each_call() {
    let (near, far) = tokio::io::duplex(1 << 20);
    let calls = async move {
        let mut client = Client::new(TestSocket(near));
        for length in [0, 1, 300, 9_000, 16 << 10, 65_535, 65_536, 3_000_000] {
            let mut open = BTreeMap::new();
            for path in ["/whole", "/stream"] {
                let body = (0..length).map(|at| (at % 251 + path.len()) as u8).collect::<Vec<_>>();
                let pieces = body.chunks(5_000).map(Bytes::copy_from_slice);
                open.insert(client.call(&headers(path), pieces).unwrap(), body);
            }
            while !open.is_empty() {
                let (stream, reply) = poll_fn(|cx| client.poll(cx)).await.unwrap();
                assert!(open.remove(&stream).unwrap() == reply.body, "{length} bytes");
            }
        }
    };
    let ((), served) = tokio::join!(calls, serve(far, config()));
    served.unwrap();
}

#[tokio::test(flavor = "current_thread")]
async fn requests_that_are_refused_early_leave_no_stream_open() {
    let (near, far) = tokio::io::duplex(1 << 20);
    let calls = async move {
        let mut client = Client::new(TestSocket(near));
        let body = Bytes::from(vec![7; 3_000_000]);
        for _ in 0..=config().streams_max {
            client.call(&headers("/refuse"), [body.clone()]).unwrap();
            poll_fn(|cx| client.poll(cx)).await.unwrap();
        }
        client.call(&headers("/stream"), [body.clone()]).unwrap();
        assert!(poll_fn(|cx| client.poll(cx)).await.unwrap().1.body == body);
    };
    let ((), served) = tokio::join!(calls, serve(far, config()));
    served.unwrap();
}

#[tokio::test(flavor = "current_thread")]
async fn a_call_ends_with_its_status_or_with_a_reset() {
    let (near, mut far) = tokio::io::duplex(1 << 20);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("12"));
    let sent = [
        frame(SETTINGS, 0, 0, &[]),
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &HeaderBlock::trailers(&trailers).0),
        frame(RST_STREAM, 0, 3, &8_u32.to_be_bytes()),
        frame(GOAWAY, 0, 0, &[0; 8]),
    ];
    far.write_all(&sent.concat()).await.unwrap();
    let mut client = Client::new(TestSocket(near));
    let call = |client: &mut Client<TestSocket>| client.call(&headers("/any"), []);
    assert_eq!([call(&mut client), call(&mut client)], [Some(1), Some(3)]);
    let mut statuses = BTreeMap::new();
    for _ in 0..2 {
        let (stream, reply) = poll_fn(|cx| client.poll(cx)).await.unwrap();
        statuses.insert(stream, reply.status);
    }
    assert_eq!(statuses, BTreeMap::from([(1, Some(12)), (3, None)]));
    assert_eq!(call(&mut client), None, "the server leaves");
    poll_fn(|cx| client.poll(cx)).await.map(drop).unwrap_err();
}
