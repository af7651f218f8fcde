//! The port of `metrics.listen`: the metrics and their documentation, the probes, the status pages,
//! profiles, and clients that misbehave.

mod build_events;
mod build_pages;
mod build_reports;
mod cancelled_actions;
mod drain;
mod findings;
mod grpc_port;
mod http_requests;
mod input_cache;
mod login;
mod persistent_workers;
mod profile;
mod promtool;
mod series;
mod status_pages;
mod tls;
mod upstream;

use ringforge_tests::{Node, client::Client};
use std::{
    io::{Read, Write},
    net::TcpStream,
};

/// A node with metrics, and a gRPC client of it.
struct Fixture {
    node: Node,
    client: Client,
    /// The metrics port, as HOST:PORT.
    metrics_address: String,
}

/// A response over HTTP; the names of headers are in lower case.
#[derive(Debug)]
struct HttpResponse {
    status: u16,
    headers: String,
    body: String,
}

impl HttpResponse {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl Fixture {
    async fn start(settings: &[(&str, &str)]) -> Self {
        let settings = [&[("METRICS__LISTEN", "127.0.0.1:0")], settings].concat();
        let node = Node::temporary(&settings);
        Self { client: node.client().await, metrics_address: node.listener("metrics"), node }
    }

    /// Sends these bytes and reads until the node closes the connection.
    fn send(&self, request: &str) -> HttpResponse {
        let mut stream = TcpStream::connect(&self.metrics_address).unwrap();
        // An error means that the node has refused the request before all of it was sent.
        let _ = stream.write_all(request.as_bytes());
        let mut whole = Vec::new();
        let _ = stream.read_to_end(&mut whole);
        let whole = String::from_utf8(whole).unwrap();
        let (head, body) = whole.split_once("\r\n\r\n").unwrap_or((&whole, ""));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        HttpResponse {
            status: status.unwrap_or(0),
            headers: head.to_owned(),
            body: body.to_owned(),
        }
    }

    fn get(&self, path: &str) -> HttpResponse {
        self.get_with(path, "")
    }

    /// Each line of `headers` ends with CRLF.
    fn get_with(&self, path: &str, headers: &str) -> HttpResponse {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n"))
    }
}
