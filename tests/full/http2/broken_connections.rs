//! Connections that end within a request, after each of its bytes.

use crate::http2::{
    assert_serves, cache_node,
    calls::{READ, WRITE, read_request, write_reply, write_request},
};
use ringforge_tests::{
    client::digest,
    random_bytes,
    raw_http2::{
        DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, RawConnection, call_headers, frame,
        header_block, settings,
    },
    until,
};

#[tokio::test]
async fn a_connection_may_end_after_every_byte() {
    let node = cache_node(&[]);
    let client = node.client().await;
    assert_serves(&client, "before the others").await;
    let blob = random_bytes("cut off", 50);
    let message = write_request(&blob);
    let request = [
        PREFACE,
        &settings(&[]),
        &frame(HEADERS, END_HEADERS, 1, &header_block(&call_headers(WRITE))),
        &frame(DATA, END_STREAM, 1, &message),
    ]
    .concat();
    let open_before = node.open_files();
    for length in 0..request.len() {
        let mut connection = RawConnection::connect(node.port());
        connection.send(&request[..length]);
        // Some clients close the whole connection, others only say that nothing follows.
        if length % 2 == 0 {
            connection.finish();
            assert!(connection.is_closed(), "after {length} bytes");
        }
    }
    until("the node closes its side of all connections", || node.open_files() <= open_before);
    assert_eq!(client.find_missing(vec![digest(&blob)]).await.unwrap().len(), 1);

    let mut connection = RawConnection::connect(node.port());
    connection.send(&request);
    assert_eq!(connection.reply(1).data, write_reply(&blob));
    assert_eq!(client.find_missing(vec![digest(&blob)]).await.unwrap(), []);
}

/// A client that gives up a call ends its stream. One that is killed ends them all.
#[tokio::test]
async fn replies_that_nobody_waits_for_are_given_up() {
    let node = cache_node(&[]);
    let client = node.client().await;
    let blob = random_bytes("nobody reads it", 3 << 20);
    let digest = client.put([blob.clone()]).await.remove(0);
    let open_before = node.open_files();
    let request = read_request(&digest);
    for _ in 0..5 {
        let mut connection = RawConnection::http2(node.port());
        let streams = [1, 3, 5, 7, 9];
        for stream in streams {
            connection.send_call(stream, READ, &request);
        }
        // Whichever reply begins first may use up the connection's window.
        while streams.iter().all(|&stream| connection.received(stream).data.is_empty()) {
            connection.receive();
        }
    }
    until("the node closes the blobs too", || node.open_files() <= open_before);
    assert!(client.read(&digest).await.unwrap() == blob);
}
