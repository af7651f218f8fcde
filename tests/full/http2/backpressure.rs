//! Many large requests on one connection. Those that have no memory wait, without being refused and
//! without stalling the others.

use crate::http2::{
    cache_node,
    calls::{FIND, UPDATE, WRITE, find_absent_blob},
};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use proto::bytestream::WriteRequest;
use ringforge_tests::{
    client::digest,
    random_bytes,
    raw_http2::{
        DATA, END_STREAM, End, FRAME_BYTES, INITIAL_WINDOW_SIZE, MAX_CONCURRENT_STREAMS,
        RawConnection, grpc_message,
    },
};

const SMALL_MESSAGES: [(&str, &str); 2] =
    [("SERVER__MESSAGE_BYTES_MAX", "1MiB"), ("SERVER__BATCH_BYTES_MAX", "900KiB")];

fn has_status(headers: &[u8], code: &str) -> bool {
    let field =
        [b"grpc-status", &[u8::try_from(code.len()).unwrap()][..], code.as_bytes()].concat();
    headers.windows(field.len()).any(|part| part == field)
}

/// A write of `blob` as zstd, in messages of `piece_bytes`.
fn compressed_write(blob: &[u8], piece_bytes: usize) -> Vec<WriteRequest> {
    let name = format!("uploads/u/compressed-blobs/zstd/{}/{}", digest(blob).hash, blob.len());
    let compressed = Bytes::from(zstd::encode_all(blob, 1).unwrap());
    let message = |start: usize| {
        let end = compressed.len().min(start + piece_bytes);
        WriteRequest {
            resource_name: name.clone(),
            write_offset: i64::try_from(start).unwrap(),
            finish_write: end == compressed.len(),
            data: compressed.slice(start..end),
        }
    };
    (0..compressed.len()).step_by(piece_bytes).map(message).collect()
}

#[test]
fn waiting_streams_leave_the_window_of_the_connection_open() {
    const MESSAGE_BYTES: u32 = 1 << 20;
    let node = cache_node(&SMALL_MESSAGES);
    let mut connection = RawConnection::http2(node.port());
    connection.synchronize();
    let window = connection.setting(INITIAL_WINDOW_SIZE).unwrap() as usize;
    let last = connection.setting(MAX_CONCURRENT_STREAMS).unwrap() * 2 - 1;
    // Each stream but the last fills its window with the start of a message. A dozen get memory.
    let mut sent = 0;
    for stream in (1..last).step_by(2) {
        sent += window as u64;
        assert!(sent <= connection.window(), "stream {stream} finds the window used up");
        connection.send_headers(stream, UPDATE, &[]);
        connection.send_message(stream, 0, MESSAGE_BYTES, &[0; FRAME_BYTES - 5]);
        for _ in 1..window / FRAME_BYTES {
            connection.send_frame(DATA, 0, stream, &[0; FRAME_BYTES]);
        }
    }
    let (find, found) = find_absent_blob();
    connection.send_call(last, FIND, &find);
    assert!(connection.reply(last).data == found);
    assert!((1..last).step_by(2).all(|stream| connection.received(stream).end.is_none()));
    assert!(connection.window() - sent >= 32 << 20, "streams with memory can go on");
    let rest = vec![0; MESSAGE_BYTES as usize + 5 - window];
    rest.chunks(FRAME_BYTES).for_each(|piece| connection.send_frame(DATA, 0, 1, piece));
    connection.send_frame(DATA, END_STREAM, 1, &[]);
    assert_eq!(connection.reply(1).end, Some(End::Complete));
}

/// tonic sends a frame of each stream in turn.
#[tokio::test]
async fn a_hundred_batches_and_compressed_uploads_all_arrive() {
    let node = cache_node(&SMALL_MESSAGES);
    let client = node.client().await;
    let noise = random_bytes("shared by all", 600_000);
    let blob = |kind: &str, n| Bytes::from([format!("{kind} {n}").as_bytes(), &noise].concat());
    let batches = join_all((0..100).map(|n| client.put([blob("batch", n)])));
    let writes = (0..100).map(|n| client.write(compressed_write(&blob("write", n), 300_000)));
    let (batches, writes) = join(batches, join_all(writes)).await;
    assert!(writes.into_iter().all(|committed| committed.unwrap() > 600_000));
    let mut digests = batches.concat();
    digests.extend((0..100).map(|n| digest(&blob("write", n))));
    assert_eq!(client.find_missing(digests).await.unwrap(), []);
}

/// The node has memory for two of their messages, and lets a few more calls wait.
#[tokio::test]
async fn stalled_clients_are_refused_or_disconnected_when_others_need_their_memory() {
    let memory = [("LIMITS__MEMORY_BYTES_MAX", "128MiB"), ("CPUS__SHARDS", "1")];
    let node = cache_node(&[SMALL_MESSAGES, memory].concat());
    let stall = |streams: u32| {
        let mut connection = RawConnection::http2(node.port());
        for stream in (1..2 * streams).step_by(2) {
            connection.send_headers(stream, UPDATE, &[]);
            connection.send_message(stream, 0, 1 << 20, &[0; 100]);
        }
        connection
    };
    let mut flood = stall(100);
    let refusal = flood.reply(199).headers;
    assert!(has_status(&refusal, "8"), "{}", String::from_utf8_lossy(&refusal));
    let (find, found) = find_absent_blob();
    flood.send_call(201, FIND, &find);
    assert!(flood.reply(201).data == found, "small calls need no such memory");
    while flood.read_frame().is_some() {}
    let mut stalled = stall(3);
    stalled.synchronize();
    let client = node.client().await;
    client.put([random_bytes("waits", 890_000)]).await;
    while stalled.read_frame().is_some() {}
    assert!(node.log().contains("sent its large requests too slowly"));
}

/// The decompressors of a connection have memory for 46 large blobs.
#[test]
fn a_compressed_upload_waits_until_stalled_ones_have_ended() {
    let node = cache_node(&[("LIMITS__UPLOAD_IDLE", "2s")]);
    let mut connection = RawConnection::http2(node.port());
    let blob = vec![7; 8 << 20];
    let first = compressed_write(&blob, 10).remove(0);
    let stalled = (1..140).step_by(2);
    for stream in stalled.clone() {
        let resource_name = first.resource_name.replace("/u/", &format!("/{stream}/"));
        connection.send_headers(stream, WRITE, &[]);
        let message = grpc_message(&WriteRequest { resource_name, ..first.clone() });
        connection.send_frame(DATA, 0, stream, &message);
    }
    let whole = compressed_write(&vec![8; 8 << 20], 100);
    connection.send_call(141, WRITE, &whole.iter().flat_map(grpc_message).collect::<Vec<_>>());
    let reply = connection.reply(141);
    assert!(has_status(&reply.headers, "0"), "{}", String::from_utf8_lossy(&reply.headers));
    for stream in stalled {
        let headers = connection.reply(stream).headers;
        let text = String::from_utf8_lossy(&headers);
        assert!(has_status(&headers, "10") && text.contains("limits.upload_idle"), "{text}");
    }
}
