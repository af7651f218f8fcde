//! Valid requests in unusual frames. Each gets the reply that it would get in usual ones.

use crate::http2::{
    cache_node,
    calls::{FIND, WRITE, find_absent_blob, write_reply, write_request},
};
use ringforge_tests::{
    random_bytes,
    raw_http2::{
        CONTINUATION, DATA, END_HEADERS, END_STREAM, End, FRAME_BYTES, HEADER_TABLE_SIZE, HEADERS,
        MAX_FRAME_SIZE, PADDED, PING, PREFACE, PRIORITY, RawConnection, WITH_PRIORITY,
        call_headers, frame, header_block, push_integer, push_string, settings, window_update,
    },
};

/// Depends on stream 0, with weight 16.
const ANY_PRIORITY: &[u8] = &[0, 0, 0, 0, 15];
/// Types of frames that no server has to know: ALTSVC, ORIGIN, and one that nobody has defined.
const UNKNOWN: [u8; 3] = [0xa, 0xc, 0xbe];

/// Puts a header block and a message into the frames of a request on a stream.
type Framing = fn(stream: u32, block: &[u8], message: &[u8]) -> Vec<Vec<u8>>;

const FRAMINGS: &[(&str, Framing)] = &[
    ("one frame each", |stream, block, message| {
        vec![frame(HEADERS, END_HEADERS, stream, block), frame(DATA, END_STREAM, stream, message)]
    }),
    ("a header block in four frames, the last of them empty", |stream, block, message| {
        let (first, rest) = block.split_at(1);
        let (second, third) = rest.split_at(rest.len() / 2);
        vec![
            frame(HEADERS, 0, stream, first),
            frame(CONTINUATION, 0, stream, second),
            frame(CONTINUATION, 0, stream, third),
            frame(CONTINUATION, END_HEADERS, stream, &[]),
            frame(DATA, END_STREAM, stream, message),
        ]
    }),
    ("a message in frames of one byte", |stream, block, message| {
        let bytes = message.chunks(1).map(|byte| frame(DATA, 0, stream, byte));
        let head = [frame(HEADERS, END_HEADERS, stream, block)];
        head.into_iter().chain(bytes).chain([frame(DATA, END_STREAM, stream, &[])]).collect()
    }),
    ("padding of every length", |stream, block, message| {
        let (first, rest) = message.split_at(3);
        vec![
            frame(HEADERS, END_HEADERS | PADDED, stream, &padded(block, 7)),
            frame(DATA, PADDED, stream, &padded(first, 0)),
            frame(DATA, PADDED, stream, &padded(&[], 1)),
            frame(DATA, PADDED, stream, &padded(rest, 255)),
            frame(DATA, END_STREAM | PADDED, stream, &padded(&[], 255)),
        ]
    }),
    ("padding and a priority in one frame", |stream, block, message| {
        let flags = END_HEADERS | PADDED | WITH_PRIORITY;
        let payload = padded(&[ANY_PRIORITY, block].concat(), 3);
        vec![frame(HEADERS, flags, stream, &payload), frame(DATA, END_STREAM, stream, message)]
    }),
    ("trailers", |stream, block, message| {
        let trailers = header_block(&[("x-checksum", "1"), ("x-empty", "")]);
        vec![
            frame(HEADERS, END_HEADERS, stream, block),
            frame(DATA, 0, stream, message),
            frame(HEADERS, END_HEADERS | END_STREAM, stream, &trailers),
        ]
    }),
    ("other frames between those of the request", |stream, block, message| {
        let unknown = UNKNOWN.map(|kind| frame(kind, 0xff, stream, b"whatever it means"));
        let others = [
            frame(PRIORITY, 0, stream, ANY_PRIORITY),
            frame(PRIORITY, 0, stream + 1000, ANY_PRIORITY),
            window_update(stream, 1),
            window_update(0, 1),
            settings(&[(0xbeef, 7)]),
            frame(PING, 0, 0, b"12345678"),
        ];
        let head = [frame(HEADERS, END_HEADERS, stream, block)];
        let end = [frame(DATA, END_STREAM, stream, message)];
        head.into_iter().chain(unknown).chain(others).chain(end).collect()
    }),
];

/// The payload of a frame with [`PADDED`].
fn padded(payload: &[u8], padding: u8) -> Vec<u8> {
    [&[padding], payload, &vec![0; usize::from(padding)]].concat()
}

#[test]
fn a_request_may_come_in_any_frames() {
    let node = cache_node(&[]);
    let (message, expected) = find_absent_blob();
    let block = header_block(&call_headers(FIND));
    let streams = (1..).step_by(2);
    let requests: Vec<_> = FRAMINGS.iter().zip(streams).collect();

    // A frame at a time, each in a segment of its own; everything at once; a byte at a time.
    let mut one_by_one = RawConnection::http2(node.port());
    let mut at_once = RawConnection::http2(node.port());
    let mut in_bytes = RawConnection::connect(node.port());
    PREFACE.iter().chain(&settings(&[])).for_each(|byte| in_bytes.send(&[*byte]));
    let mut all = Vec::new();
    for ((_, framing), stream) in &requests {
        let frames = framing(*stream, &block, &message);
        frames.iter().for_each(|frame| one_by_one.send(frame));
        frames.concat().iter().for_each(|byte| in_bytes.send(&[*byte]));
        all.extend(frames.concat());
    }
    at_once.send(&all);
    for connection in [&mut one_by_one, &mut at_once, &mut in_bytes] {
        for ((name, _), stream) in &requests {
            let reply = connection.reply(*stream);
            assert_eq!(reply.end, Some(End::Complete), "{name}");
            assert!(reply.data == expected, "{name}: {reply:?}");
        }
    }
}

#[test]
fn frames_of_several_streams_may_alternate() {
    let node = cache_node(&[]);
    let (message, expected) = find_absent_blob();
    let streams = [1, 3, 5, 7, 9];
    let mut connection = RawConnection::http2(node.port());
    for stream in streams {
        connection.send_headers(stream, FIND, &[]);
    }
    for piece in message.chunks(10) {
        streams.iter().for_each(|stream| connection.send_frame(DATA, 0, *stream, piece));
    }
    // The last stream ends first.
    for stream in streams.into_iter().rev() {
        connection.send_frame(DATA, END_STREAM, stream, &[]);
        let reply = connection.reply(stream);
        assert_eq!(reply.end, Some(End::Complete), "{stream}");
        assert!(reply.data == expected, "{stream}: {reply:?}");
    }
}

/// Header blocks depend on those before them, so one connection gets them in this order.
#[test]
fn headers_may_be_written_in_every_form() {
    let node = cache_node(&[]);
    let (message, expected) = find_absent_blob();
    let headers = call_headers(FIND);
    // Literals whose bits say how the node has to keep them (RFC 7541, 6.2).
    let literals = |first: u8| {
        let mut block = Vec::new();
        for (name, value) in headers {
            block.push(first);
            push_string(&mut block, name);
            push_string(&mut block, value);
        }
        block
    };
    // The dynamic table begins at 62, with the newest entry: the last of the headers.
    let by_index = |last: u8| (0..6).rev().map(move |n| 0x80 | (last + n)).collect();
    // Names of the static table; method and scheme as whole entries of it.
    let mut by_name = vec![0x83, 0x86];
    for (index, bits, first, value) in
        [(4, 4, 0, FIND), (1, 6, 0x40, "localhost"), (31, 4, 0x10, "application/grpc")]
    {
        push_integer(&mut by_name, (first, bits), index);
        push_string(&mut by_name, value);
    }
    by_name.extend(header_block(&[("te", "trailers")]));
    // The table becomes empty, and then as large as it was.
    let emptied = [&[0x20, 0x3f, 0xe1, 0x1f], &*literals(0x40)].concat();
    let blocks: [(&str, Vec<u8>); 6] = [
        ("never to be indexed", literals(0x10)),
        ("to be indexed", literals(0x40)),
        ("by index", by_index(62)),
        ("names by index", by_name),
        // `:authority` is now the newest entry.
        ("by index, after another entry", by_index(63)),
        ("after the table was emptied", emptied),
    ];
    let mut connection = RawConnection::http2(node.port());
    for ((name, block), stream) in blocks.iter().zip((1..).step_by(2)) {
        connection.send_frame(HEADERS, END_HEADERS, stream, block);
        connection.send_frame(DATA, END_STREAM, stream, &message);
        let reply = connection.reply(stream);
        assert_eq!(reply.end, Some(End::Complete), "{name}");
        assert!(reply.data == expected, "{name}: {reply:?}");
    }
}

/// The indexes that header blocks use, whole entries and names. Strings are skipped.
fn indexes(mut block: &[u8]) -> Vec<usize> {
    fn integer(block: &mut &[u8], bits: u32) -> usize {
        let prefix_max = (1 << bits) - 1;
        let (first, rest) = block.split_first().unwrap();
        *block = rest;
        let mut value = usize::from(*first) & prefix_max;
        let mut shift = 0;
        while value >= prefix_max {
            let (next, rest) = block.split_first().unwrap();
            *block = rest;
            value += usize::from(next & 0x7f) << shift;
            shift += 7;
            if next & 0x80 == 0 {
                break;
            }
        }
        value
    }
    let mut indexes = Vec::new();
    while let Some(first) = block.first() {
        let (bits, strings) = match first {
            0x80.. => (7, 0),
            0x40.. => (6, 1),
            0x20.. => (5, 0),
            _ => (4, 1),
        };
        let is_size = bits == 5;
        let index = integer(&mut block, bits);
        if !is_size {
            indexes.push(index);
        }
        // A literal without an index has its name before its value.
        for _ in 0..strings + usize::from(strings == 1 && index == 0) {
            let length = integer(&mut block, 7);
            block = &block[length..];
        }
    }
    indexes
}

#[test]
fn a_client_without_a_header_table_gets_headers_that_need_none() {
    /// Entries that every client knows (RFC 7541, appendix A).
    const STATIC_ENTRIES: usize = 61;
    let node = cache_node(&[]);
    let (message, expected) = find_absent_blob();
    let mut connection = RawConnection::with_settings(node.port(), &[(HEADER_TABLE_SIZE, 0)]);
    connection.synchronize();
    for stream in [1, 3, 5] {
        connection.send_call(stream, FIND, &message);
        let reply = connection.reply(stream);
        assert!(reply.data == expected, "{reply:?}");
        // Only the first block says that the table has become smaller (RFC 7541, 4.2).
        assert_eq!(reply.headers.starts_with(&[0x20]), stream == 1, "{reply:?}");
        let indexes = indexes(&reply.headers);
        assert!(!indexes.is_empty());
        assert!(indexes.iter().all(|index| *index <= STATIC_ENTRIES), "{indexes:?}");
    }
}

#[test]
fn the_longest_frame_that_the_node_announces_is_accepted() {
    let node = cache_node(&[]);
    let mut connection = RawConnection::http2(node.port());
    connection.synchronize();
    let length = connection.setting(MAX_FRAME_SIZE).map_or(FRAME_BYTES, |bytes| bytes as usize);
    let blob = random_bytes("a long frame", length);
    let request = write_request(&blob);
    while connection.window() < request.len() as u64 {
        connection.receive();
    }
    let (first, rest) = request.split_at(length);
    connection.send_headers(1, WRITE, &[]);
    connection.send_frame(DATA, 0, 1, first);
    connection.send_frame(DATA, END_STREAM, 1, rest);
    let reply = connection.reply(1);
    assert_eq!(reply.end, Some(End::Complete));
    assert_eq!(reply.data, write_reply(&blob));
}
