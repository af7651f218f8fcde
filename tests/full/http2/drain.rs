//! What connected clients see of a node that stops: running calls end as usual, and later ones are
//! refused so that clients know they may repeat them elsewhere (RFC 9113, 6.8 and 8.7).

use crate::http2::{
    cache_node,
    calls::{FIND, WRITE, find_absent_blob, write_messages, write_reply, write_request},
};
use proto::bytestream::ReadRequest;
use ringforge_tests::{
    client::digest,
    random_bytes,
    raw_http2::{
        ACK, DATA, END_STREAM, Frame, GOAWAY, HEADERS, PING, RST_STREAM, RawConnection, WINDOW_MAX,
    },
    until,
};
use std::net::TcpStream;

/// The error code of a stream that the node has not begun to serve.
const REFUSED_STREAM: &[u8] = &[0, 0, 0, 7];

#[test]
fn a_draining_node_finishes_its_streams_and_refuses_new_ones() {
    let mut node = cache_node(&[]);
    let blob = random_bytes("while the node stops", 10_000);
    let message = write_request(&blob);
    let (first, rest) = message.split_at(5000);
    let mut connection = RawConnection::http2(node.port());
    connection.send_headers(1, WRITE, &[]);
    connection.send_frame(DATA, 0, 1, first);
    connection.synchronize();
    node.signal("TERM");

    // The first GOAWAY may only announce the one that names the last stream.
    let mut last_stream = WINDOW_MAX;
    while last_stream == WINDOW_MAX {
        let Frame { kind, flags, payload, .. } = connection.read_frame().expect("a GOAWAY");
        if kind == PING && flags & ACK == 0 {
            connection.send_frame(PING, ACK, 0, &payload);
        } else if kind == GOAWAY {
            let (stream, error) = payload.split_at(4);
            last_stream = u32::from_be_bytes(stream.try_into().unwrap());
            assert_eq!(error[..4], [0; 4], "the client has done nothing wrong");
        }
    }
    assert_eq!(last_stream, 1, "the stream that the node finishes");

    connection.send_call(3, FIND, &find_absent_blob().0);
    connection.send_frame(DATA, END_STREAM, 1, rest);
    let mut reply = Vec::new();
    let mut has_ended = false;
    while let Some(Frame { kind, flags, stream, payload }) = connection.read_frame() {
        match (stream, kind) {
            (1, DATA) => reply.extend(payload),
            (1, HEADERS) => has_ended |= flags & END_STREAM != 0,
            // No answer is one too: GOAWAY has said that this stream is not served.
            (3, RST_STREAM) => assert_eq!(payload, REFUSED_STREAM),
            (3, _) => panic!("a reply on a refused stream"),
            _ => {}
        }
    }
    assert!(has_ended, "the connection ends after the reply");
    assert_eq!(reply, write_reply(&blob));
    assert!(node.wait().success());
}

#[tokio::test]
async fn a_large_reply_goes_on_while_the_node_stops() {
    let mut node = cache_node(&[]);
    let client = node.client().await;
    let blob = random_bytes("read while the node stops", 16 << 20);
    let size = client.write(write_messages(&blob)).await.unwrap();
    let resource_name = format!("blobs/{}/{size}", digest(&blob).hash);
    let request = ReadRequest { resource_name, ..ReadRequest::default() };
    let mut replies = client.byte_stream.clone().read(request).await.unwrap().into_inner();
    let mut read = replies.message().await.unwrap().unwrap().data.to_vec();
    node.signal("TERM");
    // New connections are refused from then on.
    until("the node closes its listener", || {
        TcpStream::connect(("127.0.0.1", node.port())).is_err()
    });
    while let Some(message) = replies.message().await.unwrap() {
        read.extend_from_slice(&message.data);
    }
    assert!(read == blob);
    drop(client);
    assert!(node.wait().success());
}
