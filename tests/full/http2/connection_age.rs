//! `server.connection_age_max` on the gRPC port.

use crate::http2::{
    assert_serves, cache_node,
    calls::{WRITE, write_reply, write_request},
};
use ringforge_tests::{
    random_bytes,
    raw_http2::{ACK, DATA, END_STREAM, Frame, GOAWAY, PING, RawConnection},
};

#[tokio::test]
async fn an_old_connection_finishes_its_calls_and_is_closed() {
    let node = cache_node(&[("SERVER__CONNECTION_AGE_MAX", "1s")]);
    let blob = random_bytes("outlives the age", 10_000);
    let message = write_request(&blob);
    let (first, rest) = message.split_at(5000);
    let mut connection = RawConnection::http2(node.port());
    connection.send_headers(1, WRITE, &[]);
    connection.send_frame(DATA, 0, 1, first);
    loop {
        let Frame { kind, flags, payload, .. } = connection.read_frame().expect("a GOAWAY");
        if kind == PING && flags & ACK == 0 {
            connection.send_frame(PING, ACK, 0, &payload);
        } else if kind == GOAWAY && payload == [0, 0, 0, 1, 0, 0, 0, 0] {
            break;
        }
    }
    connection.send_frame(DATA, END_STREAM, 1, rest);
    assert!(connection.reply(1).data == write_reply(&blob));
    assert!(connection.is_closed());
    assert_serves(&node.client().await, "on a new connection").await;
}
