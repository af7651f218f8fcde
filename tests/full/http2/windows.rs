//! Clients that allow the node to send little, late or never (RFC 9113, 5.2). The node never sends
//! more than it may, and goes on with what it may.

use crate::http2::{
    assert_serves, cache_node,
    calls::{FIND, READ, blob_of_reply, find_absent_blob, read_request, write_messages},
};
use futures_util::future::join_all;
use ringforge_tests::{
    Node, random_bytes,
    raw_http2::{
        End, INITIAL_WINDOW_SIZE, RawConnection, WINDOW_AT_START, WINDOW_MAX, settings,
        window_update,
    },
};

/// Stores a blob, and returns it with the request that reads it.
async fn store_blob(node: &Node, length: usize) -> (Vec<u8>, Vec<u8>) {
    let blob = random_bytes("behind a window", length);
    let client = node.client().await;
    let digest = client.put([blob.clone()]).await.remove(0);
    (blob.to_vec(), read_request(&digest))
}

/// Waits until the node has sent all that it may on a stream, and checks that this is not more.
fn expect_received(connection: &mut RawConnection, stream: u32, allowed: usize) {
    while connection.received(stream).data.len() < allowed {
        assert_eq!(connection.received(stream).end, None, "{stream}: more was allowed");
        connection.receive();
    }
    // What the node sends too much comes before its answer.
    connection.synchronize();
    assert_eq!(connection.received(stream).data.len(), allowed, "{stream}");
}

#[tokio::test]
async fn a_reply_advances_with_its_window() {
    let node = cache_node(&[]);
    let (blob, request) = store_blob(&node, 30_000).await;
    let windows = [(INITIAL_WINDOW_SIZE, 7), (INITIAL_WINDOW_SIZE, 1)]; // the last one counts
    let mut connection = RawConnection::with_settings(node.port(), &windows);
    connection.send_call(1, READ, &request);
    let mut allowed = 1;
    expect_received(&mut connection, 1, allowed);
    for more in [1, 1, 3, 100, 4096, 10_000] {
        connection.send(&window_update(1, more));
        allowed += more as usize;
        expect_received(&mut connection, 1, allowed);
    }
    // Smaller windows also take from those of open streams, which then are below zero.
    connection.send(&settings(&[(INITIAL_WINDOW_SIZE, 0)]));
    connection.send(&window_update(1, 1));
    expect_received(&mut connection, 1, allowed);
    connection.send(&window_update(1, 50));
    allowed += 50;
    expect_received(&mut connection, 1, allowed);
    // Larger ones add to them.
    connection.send(&settings(&[(INITIAL_WINDOW_SIZE, 200)]));
    allowed += 200;
    expect_received(&mut connection, 1, allowed);
    connection.send(&window_update(1, 20_000));
    let reply = connection.reply(1);
    assert_eq!(reply.end, Some(End::Complete));
    assert!(blob_of_reply(&reply.data) == blob);
}

#[tokio::test]
async fn a_closed_window_stops_only_its_own_stream() {
    let node = cache_node(&[]);
    let (blob, request) = store_blob(&node, 40_000).await;
    let (find, found) = find_absent_blob();
    let windows = [(INITIAL_WINDOW_SIZE, 0)];
    let mut connection = RawConnection::with_settings(node.port(), &windows);
    let closed = (1..200).step_by(2);
    for stream in closed.clone() {
        connection.send_call(stream, READ, &request);
    }
    for stream in [201, 203] {
        connection.send_call(stream, FIND, &find);
        connection.send(&window_update(stream, 1000));
        assert!(connection.reply(stream).data == found);
    }
    connection.send(&window_update(0, WINDOW_MAX - WINDOW_AT_START));
    for stream in closed.rev() {
        assert!(connection.received(stream).data.is_empty());
        connection.send(&window_update(stream, WINDOW_MAX));
        assert!(blob_of_reply(&connection.reply(stream).data) == blob, "{stream}");
    }
}

#[tokio::test]
async fn the_window_of_the_connection_bounds_all_streams_together() {
    let node = cache_node(&[]);
    let (blob, request) = store_blob(&node, 40_000).await;
    let mut connection = RawConnection::http2(node.port());
    let streams = [1, 3, 5, 7];
    streams.iter().for_each(|stream| connection.send_call(*stream, READ, &request));
    let mut allowed = WINDOW_AT_START as usize;
    let received = |connection: &mut RawConnection| -> usize {
        streams.iter().map(|stream| connection.received(*stream).data.len()).sum()
    };
    for more in [0, 1, 999, 30_000] {
        if more > 0 {
            connection.send(&window_update(0, more));
        }
        allowed += more as usize;
        while received(&mut connection) < allowed {
            connection.receive();
        }
        connection.synchronize();
        assert_eq!(received(&mut connection), allowed);
    }
    connection.send(&window_update(0, 1 << 20));
    for stream in streams {
        assert!(blob_of_reply(&connection.reply(stream).data) == blob, "{stream}");
    }
}

/// All uploads of a connection share one window of the node, and each may hold a part of it.
#[tokio::test]
async fn uploads_side_by_side_do_not_stop_each_other() {
    let node = cache_node(&[]);
    let client = node.client().await;
    let blobs = (0..80).map(|n| random_bytes(&format!("side by side {n}"), 5 << 18));
    let committed = join_all(blobs.map(|blob| client.write(write_messages(&blob)))).await;
    assert!(committed.into_iter().all(|size| size.unwrap() == 5 << 18));
}

/// Nobody reads these replies, ever. All but the first piece of each waits in the store.
#[tokio::test]
async fn windows_that_stay_closed_cost_little() {
    const CONNECTIONS: usize = 4;
    /// How much the node may grow for each reply: by a piece of 256 KiB in a buffer with a margin.
    const GROWTH_MAX: u64 = 384 << 10;
    let node = cache_node(&[]);
    let (_, request) = store_blob(&node, 1 << 20).await;
    let before = node.peak_memory();
    let windows = [(INITIAL_WINDOW_SIZE, 0)];
    let streams = (1..200).step_by(2);
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut connection = RawConnection::with_settings(node.port(), &windows);
        streams.clone().for_each(|stream| connection.send_call(stream, READ, &request));
        connections.push(connection);
    }
    for connection in &mut connections {
        for stream in streams.clone() {
            // The headers of a reply need no window.
            while connection.received(stream).headers.is_empty() {
                assert_eq!(connection.received(stream).end, None, "{stream}");
                connection.receive();
            }
        }
    }
    assert_serves(&node.client().await, "beside closed windows").await;
    let growth = node.peak_memory() - before;
    let replies = (CONNECTIONS * streams.len()) as u64;
    assert!(growth < replies * GROWTH_MAX, "{replies} replies took {} MiB", growth >> 20);
}
