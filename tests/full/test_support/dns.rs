//! Tests of the DNS server, with a minimal client.

use ringforge_tests::dns::{Behavior, DnsServer};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

const A: u8 = 1;
const AAAA: u8 = 28;

/// Sends a query, and returns the response code and the addresses.
fn query(server: &DnsServer, name: &str, kind: u8) -> Option<(u8, Vec<IpAddr>)> {
    query_within(server, name, kind, Duration::from_secs(60))
}

/// Like [`query`], but returns `None` if no answer comes within `timeout`.
fn query_within(
    server: &DnsServer,
    name: &str,
    kind: u8,
    timeout: Duration,
) -> Option<(u8, Vec<IpAddr>)> {
    let mut message = vec![7, 9, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(u8::try_from(label.len()).unwrap());
        message.extend(label.as_bytes());
    }
    message.extend([0, 0, kind, 0, 1]);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket.send_to(&message, server.address()).unwrap();
    let mut answer = [0; 512];
    let len = socket.recv(&mut answer).ok()?;
    assert_eq!(answer[..2], message[..2], "the answer has the identifier of the query");
    let mut addresses = Vec::new();
    let mut rest = &answer[message.len()..len];
    for _ in 0..answer[7] {
        let len = usize::from(rest[11]);
        let bytes = &rest[12..12 + len];
        addresses.push(match <[u8; 4]>::try_from(bytes) {
            Ok(v4) => IpAddr::from(v4),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).unwrap()),
        });
        rest = &rest[12 + len..];
    }
    assert_eq!(rest, b"", "nothing after the last answer");
    Some((answer[3] & 15, addresses))
}

#[test]
fn records_and_behavior_change_while_the_server_runs() {
    let server = DnsServer::start();
    let v4 = |i| IpAddr::from(Ipv4Addr::new(10, 77, 0, i));
    let v6 = IpAddr::from(Ipv6Addr::LOCALHOST);
    assert_eq!(query(&server, "nodes.test", A), Some((3, vec![])));
    server.set("nodes.test", &[v4(1), v6, v4(2)]);
    assert_eq!(query(&server, "Nodes.TEST", A), Some((0, vec![v4(1), v4(2)])));
    assert_eq!(query(&server, "nodes.test", AAAA), Some((0, vec![v6])));
    server.set("nodes.test", &[v4(3)]);
    assert_eq!(query(&server, "nodes.test", A), Some((0, vec![v4(3)])));
    assert_eq!(query(&server, "nodes.test", AAAA), Some((0, vec![])));
    server.set_behavior(Behavior::Fail);
    assert_eq!(query(&server, "nodes.test", A), Some((2, vec![])));
    server.set_behavior(Behavior::Ignore);
    assert_eq!(query_within(&server, "nodes.test", A, Duration::from_millis(200)), None);
    server.set_behavior(Behavior::Answer);
    server.remove("nodes.test");
    assert_eq!(query(&server, "nodes.test", A), Some((3, vec![])));
    assert_eq!(server.query_count("nodes.test"), 8);
}
