//! Clients whose HTTP/2 is not the node's: those of nghttp2 (nghttp, h2load, curl), gRPC's C core
//! and tonic. Each makes a small call, reads a large blob and writes one, with frames and windows
//! of several sizes.

use crate::http2::{
    cache_node,
    calls::{
        FIND, READ, WRITE, blob_of_reply, find_absent_blob, read_request, write_messages,
        write_reply, write_request,
    },
};
use bytes::Bytes;
use proto::bytestream::{ReadRequest, byte_stream_client::ByteStreamClient};
use ringforge_tests::{
    Node, cache_servers::installed_program, client::digest, random_bytes, repository_path,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};
use tonic::transport::Channel;

/// Seconds after which a client is killed.
const SECONDS_MAX: &str = "100";
const GRPC_HEADERS: [&str; 2] = ["content-type: application/grpc", "te: trailers"];

/// A file with the body of a request.
fn request_file(node: &Node, body: &[u8]) -> PathBuf {
    let path = node.directory().join("request");
    fs::write(&path, body).unwrap();
    path
}

/// Runs a client with these arguments, and behind them the headers of gRPC and the method's URL.
/// Returns what it prints.
fn run(node: &Node, command: &[&str], body: &Path, method: &str) -> Vec<u8> {
    let mut client = Command::new("timeout");
    client.arg(SECONDS_MAX).args(command).arg(body);
    client.args(GRPC_HEADERS.iter().flat_map(|header| ["-H", header]));
    let output = client.arg(format!("http://{}{method}", node.address())).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} {method}: {}: {stderr}", output.status);
    output.stdout
}

#[tokio::test]
async fn clients_of_nghttp2_are_served() {
    let node = cache_node(&[]);
    let client = node.client().await;
    let (find, found) = find_absent_blob();
    let curl = ["curl", "-sS", "--http2-prior-knowledge", "--data-binary"];
    for (command, length) in [
        (&["nghttp", "-d"][..], 5 << 20),
        // Windows of 1 KiB on each stream, 32 KiB on the connection.
        (&["nghttp", "-w10", "-W15", "-d"], 300_000),
        // Each frame is padded.
        (&["nghttp", "-b200", "-d"], 2 << 20),
        (&["nghttp", "--header-table-size=0", "--trailer", "x-checksum: 1", "-d"], 100),
        (&curl, 5 << 20),
    ] {
        let blob = random_bytes(&command.concat(), length);
        // curl's argument for a file begins with an @.
        let file = |body: &[u8]| {
            let path = request_file(&node, body);
            if command[0] == "curl" { format!("@{}", path.display()).into() } else { path }
        };
        assert!(run(&node, command, &file(&find), FIND) == found, "{command:?}");
        let written = run(&node, command, &file(&write_request(&blob)), WRITE);
        assert_eq!(written, write_reply(&blob), "{command:?}");
        let read = run(&node, command, &file(&read_request(&digest(&blob))), READ);
        assert!(blob_of_reply(&read) == blob, "{command:?}");
        assert!(client.read(&digest(&blob)).await.unwrap() == blob, "{command:?}");
    }
}

#[tokio::test]
async fn h2load_gets_every_reply() {
    let node = cache_node(&[]);
    let client = node.client().await;
    let blob = random_bytes("a load", 100_000);
    let blob_digest = client.put([blob.clone()]).await.remove(0);
    let (find, found) = find_absent_blob();
    let read = read_request(&blob_digest);
    let read_reply = run(&node, &["nghttp", "-d"], &request_file(&node, &read), READ);
    for (options, method, request, reply) in [
        (["-n2000", "-c8", "-m50", "-w30"], FIND, &find, &found),
        (["-n200", "-c3", "-m20", "-w12"], READ, &read, &read_reply),
        (["-n200", "-c3", "-m20", "-f1M"], READ, &read, &read_reply),
    ] {
        let command = [&["h2load"], &options[..], &["-d"]].concat();
        let output = run(&node, &command, &request_file(&node, request), method);
        let output = String::from_utf8(output).unwrap();
        let calls: usize = options[0][2..].parse().unwrap();
        let succeeded = format!("{calls} succeeded, 0 failed, 0 errored, 0 timeout");
        assert!(output.contains(&succeeded), "{options:?}: {output}");
        let data = format!("({}) data", calls * reply.len());
        assert!(output.contains(&data), "{options:?}: {data} not in {output}");
    }
}

#[test]
fn grpc_core_is_served_with_frames_and_windows_of_any_size() {
    let node = cache_node(&[]);
    let script = repository_path("tests/full/http2/grpcio.py");
    let mut client = Command::new("timeout");
    client.arg(SECONDS_MAX).arg(installed_program("grpcio", "python"));
    let output = client.arg(script).arg(node.address()).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
}

#[tokio::test]
async fn tonic_is_served_with_windows_of_any_size() {
    let node = cache_node(&[]);
    for (stream, connection) in [(1000, 70_000), (65_535, 65_535), (64 << 20, 256 << 20)] {
        let endpoint = Channel::from_shared(format!("http://{}", node.address())).unwrap();
        let endpoint = endpoint.initial_stream_window_size(stream);
        let endpoint = endpoint.initial_connection_window_size(connection);
        let mut client = ByteStreamClient::new(endpoint.connect().await.unwrap());
        let blob: Bytes = random_bytes(&format!("tonic {stream}"), 3 << 20);
        let messages = tokio_stream::iter(write_messages(&blob));
        let committed = client.write(messages).await.unwrap().into_inner().committed_size;
        assert_eq!(committed, digest(&blob).size_bytes);
        let request = ReadRequest {
            resource_name: format!("blobs/{}/{committed}", digest(&blob).hash),
            ..ReadRequest::default()
        };
        let mut replies = client.read(request).await.unwrap().into_inner();
        let mut read = Vec::new();
        while let Some(message) = replies.message().await.unwrap() {
            read.extend_from_slice(&message.data);
        }
        assert!(read == blob, "{stream}");
    }
}
