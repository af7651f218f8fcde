//! Clients that use the wrong protocol for the port, or stop during the handshake.

use crate::tls::Fixture;
use ringforge_tests::{
    Node,
    client::{Client, is_refused_without_tls},
    eventually, until,
};
use std::{
    io::{Read, Write},
    net::TcpStream,
};

#[tokio::test]
async fn clients_with_the_wrong_protocol_are_refused_with_one_warning_that_names_the_remedy() {
    let fixture = Fixture::new();
    let with_tls = fixture.start_with_tls("server", "none", &[]);
    let without_tls = Node::start(&fixture.directory.path().join("clear"));
    let tls = fixture.certificates.client_config("ca", None);
    for _ in 0..5 {
        assert!(is_refused_without_tls(&with_tls.address()));
        Client::connect_tls(&without_tls.address(), tls.clone()).ping().await.unwrap_err();
    }
    for (node, line, remedy) in [
        (&with_tls, "a client without TLS was refused", "use grpcs://"),
        (&without_tls, "a client with TLS was refused", "set tls.certificate and tls.key"),
    ] {
        until("the node has logged the refusal", || node.log().contains(line));
        let log = node.log();
        let warnings: Vec<_> = log.lines().filter(|logged| logged.contains(line)).collect();
        assert_eq!(warnings.len(), 1, "{log}");
        assert!(warnings[0].contains(remedy) && warnings[0].contains("127.0.0.1:"), "{log}");
    }
    Client::connect_tls(&with_tls.address(), tls).ping().await.unwrap();
    Client::connect_lazy(&without_tls.address()).ping().await.unwrap();
}

#[tokio::test]
async fn unfinished_handshakes_do_not_keep_other_clients_out() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "none", &[("SERVER__CONNECTIONS_MAX", "20")]);
    let client =
        Client::connect_tls(&node.address(), fixture.certificates.client_config("ca", None));
    let mut streams = Vec::new();
    for number in 0_usize..60 {
        let mut stream = TcpStream::connect(node.address()).unwrap();
        // Nothing, a part of a record's header, and a record that is shorter than its header says.
        let first_bytes: &[u8] =
            [&b""[..], b"\x16\x03\x01", b"\x16\x03\x01\x02\x00\x01\x00\x01"][number % 3];
        stream.write_all(first_bytes).unwrap();
        streams.push(stream);
        if number % 10 == 9 {
            let new_client = Client::connect_tls(
                &node.address(),
                fixture.certificates.client_config("ca", None),
            );
            // The node may need a moment to close an old connection in favour of this one.
            eventually("the node accepts a new client", async || new_client.ping().await.is_ok())
                .await;
        }
    }
    client.ping().await.unwrap();
}

#[test]
fn bytes_that_are_no_handshake_are_a_warning_and_an_early_close_is_not() {
    let fixture = Fixture::new();
    let mut node = fixture.start_with_tls("server", "verify", &[]);
    for sent in [&b""[..], b"\x16", b"\x16\x03\x01"] {
        let mut stream = TcpStream::connect(node.address()).unwrap();
        stream.write_all(sent).unwrap();
        drop(stream);
    }
    for sent in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"\x16\x03\x01\x00\x02\xff\xff", &[0x16; 99_999]] {
        let mut stream = TcpStream::connect(node.address()).unwrap();
        // An error means that the node has closed the connection already.
        let _ = stream.write_all(sent);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        assert!(answer.len() < 100, "{answer:?}");
    }
    node.signal("TERM");
    assert!(node.wait().success());
    // Only now the log is complete.
    let log = node.log();
    assert_eq!(log.matches("WARN").count(), 2, "{log}");
}
