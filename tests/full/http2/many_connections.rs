//! Thousands of clients that do nothing, and clients that are much slower than the node.

use crate::http2::{
    assert_serves, cache_node,
    calls::{FIND, READ, blob_of_reply, find_absent_blob, read_request, write_messages},
};
use ringforge_tests::{
    client::digest,
    random_bytes,
    raw_http2::{
        DATA, FRAME_BYTES, INITIAL_WINDOW_SIZE, RawConnection, WINDOW_AT_START, WINDOW_MAX,
        window_update,
    },
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Below `server.connections_max`, which is 4096.
const IDLE_CONNECTIONS: usize = 3000;
/// How much the node may grow for each of them.
const IDLE_GROWTH_MAX: u64 = 64 << 10;

/// Allows this process as many sockets as the system permits.
fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

#[tokio::test]
async fn thousands_of_idle_connections_cost_little() {
    raise_file_limit();
    let node = cache_node(&[]);
    assert_serves(&node.client().await, "before the others").await;
    let before = node.peak_memory();
    let (message, expected) = find_absent_blob();
    let mut idle: Vec<_> = (0..IDLE_CONNECTIONS)
        .map(|n| {
            let mut connection = RawConnection::http2(node.port());
            // Every second client has called, and may call again.
            if n % 2 == 0 {
                connection.send_call(1, FIND, &message);
                assert!(connection.reply(1).data == expected);
            }
            connection
        })
        .collect();
    assert_serves(&node.client().await, "beside idle connections").await;
    let growth = node.peak_memory() - before;
    assert!(growth < IDLE_CONNECTIONS as u64 * IDLE_GROWTH_MAX, "{} MiB", growth >> 20);
    for connection in idle.iter_mut().step_by(100) {
        connection.send_call(3, FIND, &message);
        assert!(connection.reply(3).data == expected);
    }
}

/// The node reads a blob no faster than its client. On a Unix socket, because the kernel keeps
/// 2 MiB for each TCP connection whose client does not read.
#[tokio::test]
async fn thousands_of_slow_readers_stay_within_a_bound() {
    const READERS: usize = 2000;
    /// How much the node may grow for each of them. docs/reference/machines.md promises it.
    const GROWTH_MAX: u64 = 800 << 10;
    raise_file_limit();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.sock");
    let node = cache_node(&[("SERVER__UNIX", path.to_str().unwrap())]);
    let client = node.client().await;
    let blob = random_bytes("read slowly", 4 << 20);
    let digest = digest(&blob);
    assert_eq!(client.write(write_messages(&blob)).await.unwrap(), digest.size_bytes);
    let before = node.peak_memory();
    let windows = [(INITIAL_WINDOW_SIZE, WINDOW_MAX)];
    let mut readers: Vec<_> = (0..READERS)
        .map(|_| {
            let mut connection = RawConnection::unix(&path, &windows);
            connection.send(&window_update(0, WINDOW_MAX - WINDOW_AT_START));
            connection.send_call(1, READ, &read_request(&digest));
            connection
        })
        .collect();
    for reader in &mut readers {
        while reader.received(1).data.is_empty() {
            reader.receive();
        }
    }
    assert!(client.read(&digest).await.unwrap() == blob, "others read at their own pace");
    let growth = node.peak_memory() - before;
    assert!(growth < READERS as u64 * GROWTH_MAX, "{READERS} readers took {} MiB", growth >> 20);
    let mut last = readers.pop().unwrap();
    assert!(blob_of_reply(&last.reply(1).data) == blob, "a slow reader gets all of it");
}

/// Messages that never end fill the windows that the node has given, and no more.
#[tokio::test]
async fn unfinished_uploads_are_bounded_by_the_nodes_windows() {
    const GROWTH_MAX: u64 = 256 << 20;
    let node = cache_node(&[]);
    assert_serves(&node.client().await, "before the uploads").await;
    let before = node.peak_memory();
    let mut connection = RawConnection::http2(node.port());
    connection.synchronize();
    let window = connection.setting(INITIAL_WINDOW_SIZE).unwrap_or(WINDOW_AT_START) as usize;
    // A message of 7 MiB begins on each stream.
    let begin = [0, 0, 0x70, 0, 0];
    let mut sent = 0;
    for stream in (1..400).step_by(2) {
        connection.send_headers(stream, FIND, &[]);
        connection.send_frame(DATA, 0, stream, &begin);
        sent += begin.len();
        let mut left = window - begin.len();
        while left >= FRAME_BYTES && connection.window() >= (sent + FRAME_BYTES) as u64 {
            connection.send_frame(DATA, 0, stream, &[0; FRAME_BYTES]);
            sent += FRAME_BYTES;
            left -= FRAME_BYTES;
        }
    }
    connection.synchronize();
    assert_serves(&node.client().await, "beside unfinished uploads").await;
    let growth = node.peak_memory() - before;
    assert!(growth < GROWTH_MAX, "{sent} bytes took {} MiB", growth >> 20);
}
