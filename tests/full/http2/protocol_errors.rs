//! What is no protocol error, and how those that are get into the log.

use crate::http2::{
    cache_node,
    calls::{FIND, find_absent_blob},
};
use ringforge_tests::{
    raw_http2::{
        DATA, END_HEADERS, END_STREAM, HEADERS, RawConnection, call_headers, header_block,
    },
    until,
};

#[test]
fn any_authority_is_accepted() {
    let node = cache_node(&[]);
    let (message, expected) = find_absent_blob();
    let mut connection = RawConnection::http2(node.port());
    let authorities =
        ["/run/node.sock", "run%2Fnode.sock", "", "a b", "[::1", "h:x:y", "@", "bücher"];
    for (stream, authority) in (1..).step_by(2).zip(authorities) {
        let mut headers = call_headers(FIND);
        headers[3].1 = authority;
        connection.send_frame(HEADERS, END_HEADERS, stream, &header_block(&headers));
        connection.send_frame(DATA, END_STREAM, stream, &message);
        assert!(connection.reply(stream).data == expected, "{authority:?}");
    }
}

#[test]
fn each_kind_of_error_is_logged_once() {
    let node = cache_node(&[("SERVER__HEADER_BYTES_MAX", "1KiB")]);
    for _ in 0..5 {
        let mut connection = RawConnection::http2(node.port());
        connection.send_headers(1, FIND, &[("connection", "close")]);
        connection.reply(1);
        connection.send_headers(3, FIND, &[("long", &"x".repeat(2000))]);
        let refusal = String::from_utf8_lossy(&connection.reply(3).headers).into_owned();
        assert!(refusal.contains("server.header_bytes_max"), "{refusal}");
        connection.send_frame(DATA, 0, 99, b"of no request");
        assert!(connection.is_closed());
    }
    for line in ["not allowed in HTTP/2", "server.header_bytes_max", "data without headers"] {
        until(line, || node.log().contains(line));
        assert_eq!(node.log().matches(line).count(), 1, "{}", node.log());
    }
}
