//! The HTTP/2 of the gRPC port, tried from outside: with clients of other projects, with unusual,
//! invalid and hostile frames, and with many connections. Whatever one client does, the others are
//! served, and the node's memory stays bounded.

mod backpressure;
mod broken_connections;
mod calls;
mod clients;
mod connection_age;
mod drain;
mod floods;
mod framing;
mod h2spec;
mod invalid_frames;
mod many_connections;
mod protocol_errors;
mod random_calls;
mod windows;

use ringforge_tests::{Node, client::Client, random_bytes};

/// A node without execution, which needs no root.
const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

fn cache_node(settings: &[(&str, &str)]) -> Node {
    Node::temporary(&[&[CACHE_ONLY], settings].concat())
}

/// Asserts that a client can write a blob and read it back.
async fn assert_serves(client: &Client, what: &str) {
    let blob = random_bytes(what, 200_000);
    let digest = client.put([blob.clone()]).await.remove(0);
    assert!(client.read(&digest).await.unwrap() == blob, "{what}");
}
