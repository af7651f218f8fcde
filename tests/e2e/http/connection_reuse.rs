//! Connections that carry many requests, for a long time, or nonsense.

use crate::http::{Connection, Fixture};
use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use http::Request;
use ringforge_tests::{
    random_bytes,
    raw_http2::{DATA, RawConnection},
    until,
};
use tokio::{net::TcpStream, task::JoinHandle};

/// A client of HTTP/2, and the task that ends with its connection.
async fn connect(fixture: &Fixture) -> (SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let socket = TcpStream::connect(&fixture.http_address).await.unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    (client, tokio::spawn(connection))
}

fn put(key: &str) -> Request<()> {
    Request::put(format!("http://localhost/raw/{key}")).body(()).unwrap()
}

#[tokio::test]
async fn a_hundred_large_raw_entries_are_uploaded_concurrently() {
    let fixture = Fixture::start(&[]);
    let (client, _connection) = connect(&fixture).await;
    let start = random_bytes("more than is kept in memory", 600_000);
    let mut uploads = Vec::new();
    for n in 0..100 {
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut body) = client.send_request(put(&n.to_string()), false).unwrap();
        body.send_data(start.clone(), false).unwrap();
        uploads.push((response, body));
    }
    // The client interleaves all bodies, so none ends before all have begun.
    let responses = uploads.into_iter().enumerate().map(|(n, (response, mut body))| {
        body.send_data(n.to_string().into(), true).unwrap();
        response
    });
    for response in join_all(responses).await {
        assert_eq!(response.unwrap().status(), 200);
    }
    assert!(fixture.request("GET /raw/99 HTTP/1.1", b"").body == [&start[..], b"99"].concat());
}

#[tokio::test]
async fn an_old_connection_of_http2_finishes_its_requests() {
    let fixture = Fixture::start(&[("SERVER__CONNECTION_AGE_MAX", "1s")]);
    let (client, connection) = connect(&fixture).await;
    let mut ready = client.clone().ready().await.unwrap();
    let (response, mut body) = ready.send_request(put("slow"), false).unwrap();
    ringforge_tests::eventually("GOAWAY", async || client.clone().ready().await.is_err()).await;
    body.send_data("late".into(), true).unwrap();
    assert_eq!(response.await.unwrap().status(), 200);
    drop(body);
    connection.await.unwrap().unwrap();
}

#[test]
fn an_old_connection_of_http1_ends_with_a_response() {
    let fixture = Fixture::start(&[("SERVER__CONNECTION_AGE_MAX", "1s")]);
    let mut connection = Connection::to(&fixture.http_address);
    until("the last response", || {
        let response = connection.request("GET /raw/absent HTTP/1.1", b"");
        assert_eq!(response.status, 404);
        response.header("connection") == Some("close")
    });
}

#[test]
fn protocol_errors_are_logged() {
    for is_http2 in [false, true] {
        let fixture = Fixture::start(&[]);
        let port = fixture.http_address.rsplit(':').next().unwrap().parse().unwrap();
        let mut connection =
            if is_http2 { RawConnection::http2(port) } else { RawConnection::connect(port) };
        connection.send_frame(DATA, 0, 0, b"\x1b[31m belongs to no request\r\n\r\n");
        assert!(connection.is_closed());
        until("the line", || fixture.node.log().contains("closed after a protocol error"));
        assert!(!fixture.node.log().contains("belongs to"), "{}", fixture.node.log());
    }
}
