//! Clients that violate HTTP/2. Only their own connection ends, or only the stream where that is
//! enough.

use crate::http2::{
    assert_serves, cache_node,
    calls::{FIND, find_absent_blob},
};
use ringforge_tests::raw_http2::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, End, GOAWAY, HEADERS, MAX_CONCURRENT_STREAMS,
    PING, PREFACE, RawConnection, SETTINGS, WINDOW_UPDATE, call_headers, frame, header_block,
    push_string,
};

/// The type of a frame that only servers may send.
const PUSH_PROMISE: u8 = 5;

const PROTOCOL_ERROR: u32 = 1;
const FRAME_SIZE_ERROR: u32 = 6;
const REFUSED_STREAM: u32 = 7;
const COMPRESSION_ERROR: u32 = 9;

#[tokio::test]
async fn an_invalid_frame_ends_its_connection_with_the_right_error() {
    let node = cache_node(&[]);
    let call = header_block(&call_headers(FIND));
    for (what, bytes, expected) in [
        ("DATA of an idle stream", frame(DATA, 0, 1, &[0; 10]), PROTOCOL_ERROR),
        ("HEADERS of the connection", frame(HEADERS, END_HEADERS, 0, &call), PROTOCOL_ERROR),
        ("HEADERS of a server's stream", frame(HEADERS, END_HEADERS, 2, &call), PROTOCOL_ERROR),
        ("CONTINUATION of nothing", frame(CONTINUATION, END_HEADERS, 1, &call), PROTOCOL_ERROR),
        ("WINDOW_UPDATE of an idle stream", frame(WINDOW_UPDATE, 0, 5, &[1; 4]), PROTOCOL_ERROR),
        ("GOAWAY of a stream", frame(GOAWAY, 0, 1, &[0; 8]), PROTOCOL_ERROR),
        ("a client that pushes", frame(PUSH_PROMISE, END_HEADERS, 1, &[0; 10]), PROTOCOL_ERROR),
        ("a long PING", frame(PING, 0, 0, &[0; 9]), FRAME_SIZE_ERROR),
        ("SETTINGS of 5 bytes", frame(SETTINGS, 0, 0, &[0; 5]), FRAME_SIZE_ERROR),
        ("an index without end", frame(HEADERS, END_HEADERS, 1, &[0xff; 100]), COMPRESSION_ERROR),
        ("the index 0", frame(HEADERS, END_HEADERS, 1, &[0x80]), COMPRESSION_ERROR),
        ("an empty table's entry", frame(HEADERS, END_HEADERS, 1, &[0xbe]), COMPRESSION_ERROR),
        ("half a string", frame(HEADERS, END_HEADERS, 1, b"\0\x05ab"), COMPRESSION_ERROR),
    ] {
        let mut connection = RawConnection::http2(node.port());
        connection.send(&bytes);
        assert_eq!(connection.reply(1).end, Some(End::GoAway(expected)), "{what}");
        assert!(connection.is_closed(), "{what}");
    }
    assert_serves(&node.client().await, "after invalid frames").await;
}

#[tokio::test]
async fn connections_that_do_not_speak_http2_are_closed() {
    let node = cache_node(&[]);
    let mut long = b"GET / HTTP/1.1\r\nX: ".to_vec();
    long.resize(200_000, b'a');
    for bytes in [
        &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..],
        &[0; 1000],
        &[0xff; 100_000],
        &long,
        b"PRI * HTTP/2.0\r\n\r\nMS\r\n\r\n",
        // No settings after the preface.
        &[PREFACE, &frame(PING, 0, 0, &[0; 8])].concat(),
        // A frame that is longer than the node allows.
        &[PREFACE, b"\xff\xff\xff\0\0\0\0\0\x01", &[0; 1 << 20]].concat(),
    ] {
        let mut connection = RawConnection::connect(node.port());
        connection.send(bytes);
        let begin = String::from_utf8_lossy(&bytes[..10]);
        assert!(connection.is_closed(), "{} bytes, {begin:?}", bytes.len());
    }
    assert_serves(&node.client().await, "after other protocols").await;
}

/// A client may repeat a refused request (RFC 9113, 8.7), and those before it go on.
#[test]
fn requests_above_the_limit_of_streams_are_refused() {
    let node = cache_node(&[("SERVER__STREAMS_MAX", "10")]);
    let (message, expected) = find_absent_blob();
    let mut connection = RawConnection::http2(node.port());
    connection.synchronize();
    assert_eq!(connection.setting(MAX_CONCURRENT_STREAMS), Some(10));
    let streams = (1..40).step_by(2);
    streams.clone().for_each(|stream| connection.send_headers(stream, FIND, &[]));
    for stream in streams.clone().skip(10) {
        assert_eq!(connection.reply(stream).end, Some(End::Reset(REFUSED_STREAM)), "{stream}");
    }
    for stream in streams.take(10) {
        connection.send_frame(DATA, END_STREAM, stream, &message);
        assert!(connection.reply(stream).data == expected, "{stream}");
    }
    connection.send_call(41, FIND, &message);
    assert!(connection.reply(41).data == expected, "there is room again");
}

/// Whoever sends a token that is too long learns that from its reply. Other calls on the connection
/// go on, although the headers that nobody reads have changed the header table.
#[test]
fn headers_above_the_limit_end_only_their_stream() {
    let node = cache_node(&[]);
    let (message, expected) = find_absent_blob();
    let long = "x".repeat(4000);
    let mut block = header_block(&call_headers(FIND));
    block.extend(header_block(&[("a", &long), ("b", &long), ("c", &long), ("d", &long)]));
    for (name, value) in [("e", &*long), ("te", "trailers")] {
        // With this bit they enter the table, which has room for both.
        block.push(0x40);
        push_string(&mut block, name);
        push_string(&mut block, value);
    }
    let mut connection = RawConnection::http2(node.port());
    let (first, second) = block.split_at(10_000);
    connection.send_frame(HEADERS, 0, 1, first);
    connection.send_frame(CONTINUATION, END_HEADERS, 1, second);
    connection.send_frame(DATA, END_STREAM, 1, &message);
    let refused = connection.reply(1);
    assert!(matches!(refused.end, Some(End::Complete | End::Reset(_))), "{refused:?}");
    assert!(refused.data != expected, "the call was not served");

    let mut block = header_block(&call_headers(FIND)[..5]);
    block.push(0x80 | 62); // `te`, the newest entry of the table
    connection.send_frame(HEADERS, END_HEADERS, 3, &block);
    connection.send_frame(DATA, END_STREAM, 3, &message);
    let reply = connection.reply(3);
    assert_eq!(reply.end, Some(End::Complete));
    assert!(reply.data == expected, "{reply:?}");
}
