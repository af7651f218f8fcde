//! HTTP requests to the metrics port: valid and invalid ones, and clients that hold connections
//! open.

use crate::metrics::Fixture;
use ringforge_tests::{Node, command};
use std::{
    io::{Read, Write},
    net::TcpStream,
};

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_request_gets_its_status_and_paths_are_read_only() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    let long_value = "x".repeat(20_000);
    let many_headers: String = (0..200).map(|at| format!("a-{at}: b\r\n")).collect();
    for (request, status) in [
        ("GET /metrics HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 200),
        ("GET /metrics?name=x HTTP/1.0\r\n\r\n".to_owned(), 200),
        ("GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 200),
        ("GET /readyz HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 200),
        ("HEAD /metrics HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 200),
        ("GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".to_owned(), 200),
        ("GET / HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 403),
        ("GET /nothing HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 404),
        ("GET /metrics/ HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 404),
        ("GET /../metrics HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 404),
        ("DELETE / HTTP/1.1\r\nHost: [::1]:9\r\n\r\n".to_owned(), 405),
        ("POST /metrics HTTP/1.1\r\nHost: n\r\nContent-Length: 0\r\n\r\n".to_owned(), 405),
        ("PUT /healthz HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 405),
        ("DELETE /readyz HTTP/1.1\r\nHost: n\r\n\r\n".to_owned(), 405),
        ("GET /metrics HTTP/1.1\r\nHost: n\r\nContent-Length: 9\r\n\r\n".to_owned(), 413),
        (format!("GET /metrics HTTP/1.1\r\nHost: n\r\nlong: {long_value}\r\n\r\n"), 431),
        (format!("GET /metrics HTTP/1.1\r\nHost: n\r\n{many_headers}\r\n"), 431),
        (format!("GET /{long_value} HTTP/1.1\r\nHost: n\r\n\r\n"), 431),
        ("rubbish\r\n\r\n".to_owned(), 400),
    ] {
        let response = fixture.send(&request);
        let beginning: String = request.chars().take(60).collect();
        assert_eq!(response.status, status, "{beginning:?} {response:?}");
        let has_allow_header = response.headers.contains("allow: GET, HEAD");
        assert_eq!(has_allow_header, status == 405, "{beginning:?} {response:?}");
        assert!(!request.starts_with("HEAD") || response.body.is_empty(), "{response:?}");
    }
    // The node still answers after all of these requests.
    assert_eq!(fixture.get("/healthz").body, "alive\n");
    assert_eq!(fixture.get("/readyz").body, "serving\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_that_hold_connections_open_keep_nobody_out() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    let open_unfinished = || {
        let mut stream = TcpStream::connect(&fixture.metrics_address).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHo").unwrap();
        stream
    };
    let mut streams: Vec<TcpStream> = (0..64).map(|_| open_unfinished()).collect();
    for _ in 0..3 {
        assert_eq!(fixture.get("/metrics").status, 200);
        streams.push(open_unfinished());
    }
    // The node has closed the oldest connections to make room.
    let mut rest = Vec::new();
    assert!(matches!(streams[0].read_to_end(&mut rest), Ok(0) | Err(_)), "{rest:?}");
}

#[test]
fn metrics_are_served_only_with_metrics_listen_on_a_free_port() {
    let parent = tempfile::tempdir().unwrap();
    let node = Node::start_with(&parent.path().join("store"), &[CACHE_ONLY]);
    let second = parent.path().join("second");
    let settings = [CACHE_ONLY, ("METRICS__LISTEN", &node.address())];
    let output = command(&second, 0, &settings).output().unwrap();
    assert!(!output.status.success());
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("(metrics.listen)"), "{stderr}");
    assert!(!node.log().contains("/metrics"), "{}", node.log());
}
