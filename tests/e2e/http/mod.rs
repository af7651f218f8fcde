//! The cache over HTTP (`http.listen`). Most tests write requests byte by byte, since HTTP clients
//! refuse to send invalid ones; curl and ccache show that real clients work.

mod auth;
mod blobs_and_results;
mod ccache;
mod connection_reuse;
mod connections;
mod deletion;
mod health;
mod limits;
mod nginx;
mod status_codes;
mod turborepo;
mod upstream;
mod webdav;

use prost::Message;
use proto::reapi::{ActionResult, OutputFile};
use ringforge_tests::{Node, client::digest};
use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

/// How long a node may take to respond.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A node that serves its cache over HTTP.
pub(crate) struct Fixture {
    pub(crate) node: Node,
    /// The HTTP port, as HOST:PORT.
    pub(crate) http_address: String,
}

#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    /// Names in lower case.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

impl Fixture {
    pub(crate) fn start(settings: &[(&str, &str)]) -> Self {
        let fixed = [("HTTP__LISTEN", "127.0.0.1:0"), ("EXECUTION__ENABLED", "false")];
        let node = Node::temporary(&[&fixed, settings].concat());
        let http_address = node.listener("http");
        Self { node, http_address }
    }

    /// One request, on a new connection.
    pub(crate) fn request(&self, head: &str, body: &[u8]) -> HttpResponse {
        Connection::to(&self.http_address).request(head, body)
    }

    pub(crate) fn get(&self, path: &str) -> HttpResponse {
        self.request(&format!("GET {path} HTTP/1.1"), b"")
    }

    pub(crate) fn delete(&self, path: &str) -> HttpResponse {
        self.request(&format!("DELETE {path} HTTP/1.1"), b"")
    }

    pub(crate) fn put(&self, path: &str, body: &[u8]) -> HttpResponse {
        self.request(&format!("PUT {path} HTTP/1.1\r\nContent-Length: {}", body.len()), body)
    }
}

/// A connection over HTTP/1.1, on which a test sends any bytes.
pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
}

impl Connection {
    pub(crate) fn to(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        Self { stream: BufReader::new(stream) }
    }

    /// Sends a request and reads the response. `head` has the first line and the headers, without
    /// the empty line that ends them.
    pub(crate) fn request(&mut self, head: &str, body: &[u8]) -> HttpResponse {
        self.send(format!("{head}\r\nHost: node\r\n\r\n").as_bytes());
        self.send(body);
        self.receive(!head.starts_with("HEAD"))
    }

    /// Sends bytes. Errors are ignored: the node may refuse a request before it has read all of it.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        let _ = self.stream.get_mut().write_all(bytes);
    }

    /// Reads the next response.
    pub(crate) fn receive(&mut self, with_body: bool) -> HttpResponse {
        let mut line = String::new();
        self.stream.read_line(&mut line).unwrap();
        let status = line.split(' ').nth(1).and_then(|status| status.parse().ok());
        let mut headers = Vec::new();
        loop {
            let mut line = String::new();
            self.stream.read_line(&mut line).unwrap();
            let Some((name, value)) = line.trim_end().split_once(": ") else { break };
            headers.push((name.to_lowercase(), value.to_owned()));
        }
        let mut response = HttpResponse { status: status.unwrap_or(0), headers, body: Vec::new() };
        let length = response.header("content-length").and_then(|length| length.parse().ok());
        if with_body && let Some(length) = length {
            let mut body = self.stream.get_mut().try_clone().unwrap();
            response.body = vec![0; length];
            let buffered = self.stream.buffer().len().min(length);
            self.stream.read_exact(&mut response.body[..buffered]).unwrap();
            body.read_exact(&mut response.body[buffered..]).unwrap();
        }
        response
    }

    /// Waits until the node closes the connection, whatever it sends before.
    pub(crate) fn is_closed_by_node(&mut self) -> bool {
        self.stream.read_to_end(&mut Vec::new()).is_ok()
    }
}

/// The path of a blob.
pub(crate) fn cas_path(blob: &[u8]) -> String {
    format!("/cas/{}", digest(blob).hash)
}

/// The path of the result of an action, whose digest is that of `name`.
pub(crate) fn ac_path(name: &str) -> String {
    format!("/ac/{}", digest(name.as_bytes()).hash)
}

/// A result with one output.
pub(crate) fn action_result(output: &[u8]) -> ActionResult {
    let file =
        OutputFile { path: "out".to_owned(), digest: Some(digest(output)), ..Default::default() };
    ActionResult { output_files: vec![file], ..Default::default() }
}

pub(crate) fn encoded_result(output: &[u8]) -> Vec<u8> {
    action_result(output).encode_to_vec()
}
