//! Tests of clients that violate protobuf or gRPC. They get a clear status, and the node continues
//! to serve others. tests/full/http2 has those that violate HTTP/2.

use proto::reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient};
use ringforge_tests::{
    client::{assert_refused, digest},
    connected_node::{ConnectedNode, own_node},
    eventually, random_bytes,
    raw_codec::call,
    raw_http2::{DATA, END_STREAM, End, RawConnection},
};
use tonic::{Code, transport::Channel};

const CAS: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage";
const READ: &str = "/google.bytestream.ByteStream/Read";
const WRITE: &str = "/google.bytestream.ByteStream/Write";

/// Asserts that a new client can write and read a blob.
async fn assert_serves(node: &ConnectedNode) {
    let client = node.process.client().await;
    let blob = random_bytes("still serves", 1000);
    let digest = client.put([blob.clone()]).await.remove(0);
    assert_eq!(client.read(&digest).await.unwrap(), blob);
}

#[tokio::test]
async fn every_method_refuses_bytes_that_are_no_message() {
    let node = own_node(&[]).await;
    let garbage: [&[u8]; 5] = [
        b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
        // A field longer than the message.
        b"\x0a\xff\x7f",
        // Text that is not UTF-8.
        b"\x0a\x02\xff\xfe",
        // A field with number 0, and a group that never ends.
        b"\x02\x01a",
        b"\x0b\x0b\x0b\x0b",
    ];
    for method in [
        &format!("{CAS}/FindMissingBlobs"),
        &format!("{CAS}/BatchUpdateBlobs"),
        &format!("{CAS}/BatchReadBlobs"),
        &format!("{CAS}/GetTree"),
        "/build.bazel.remote.execution.v2.ActionCache/GetActionResult",
        "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult",
        "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities",
        "/build.bazel.remote.execution.v2.Execution/Execute",
        "/build.bazel.remote.execution.v2.Execution/WaitExecution",
        "/google.longrunning.Operations/CancelOperation",
        "/google.bytestream.ByteStream/QueryWriteStatus",
        READ,
        WRITE,
    ] {
        for bytes in garbage {
            let status = call(&node.channel, method, bytes).await.expect_err(method);
            let is_refused = matches!(status.code(), Code::InvalidArgument | Code::Internal);
            assert!(is_refused, "{method} {bytes:?}: {status:?}");
        }
    }
    assert_serves(&node).await;
}

#[tokio::test]
async fn unknown_fields_are_ignored() {
    let node = own_node(&[]).await;
    // Field 100 as a varint, as 64 bits, as bytes and as 32 bits.
    let unknown = b"\xa0\x06\x01\xa1\x0612345678\xa2\x06\x03abc\xa5\x061234";
    let blob = digest(b"");
    let name = format!("blobs/{}/0", blob.hash);
    let mut message = unknown.to_vec();
    message.extend_from_slice(&[0x0a, u8::try_from(name.len()).unwrap()]);
    message.extend_from_slice(name.as_bytes());
    call(&node.channel, READ, &message).await.unwrap();
    call(&node.channel, &format!("{CAS}/FindMissingBlobs"), unknown).await.unwrap();
    let name = format!("uploads/u/{name}");
    let mut message = vec![0x0a, u8::try_from(name.len()).unwrap()];
    message.extend_from_slice(name.as_bytes());
    message.extend_from_slice(unknown);
    call(&node.channel, WRITE, &message).await.unwrap();
}

#[tokio::test]
async fn unknown_services_and_methods_are_unimplemented() {
    let node = own_node(&[]).await;
    for method in [
        "/google.bytestream.ByteStream/Append",
        "/google.bytestream.ByteStream/",
        "/build.bazel.remote.execution.v2.Execution/Nothing",
        "/no.such.Service/Method",
        "/",
        "/../../etc/passwd",
    ] {
        let response = call(&node.channel, method, b"").await;
        assert_eq!(response.expect_err(method).code(), Code::Unimplemented, "{method}");
    }
}

#[tokio::test]
async fn a_message_above_the_size_limit_is_refused() {
    let node =
        own_node(&[("SERVER__MESSAGE_BYTES_MAX", "1MiB"), ("SERVER__BATCH_BYTES_MAX", "512KiB")])
            .await;
    let long = vec![0; (1 << 20) + 1];
    for method in [&format!("{CAS}/BatchUpdateBlobs"), WRITE, READ] {
        let code = call(&node.channel, method, &long).await.expect_err(method).code();
        let is_refused =
            matches!(code, Code::ResourceExhausted | Code::OutOfRange | Code::InvalidArgument);
        assert!(is_refused, "{method}: {code}");
    }
    assert_serves(&node).await;
}

#[tokio::test]
async fn a_message_with_a_false_length_does_no_harm() {
    let node = own_node(&[]).await;
    let port = node.process.port();
    for length in [1_000_000, u32::MAX] {
        for method in [WRITE, READ, &format!("{CAS}/FindMissingBlobs")] {
            let mut connection = RawConnection::http2(port);
            connection.send_headers(1, method, &[]);
            connection.send_message(1, END_STREAM, length, b"short");
            assert_eq!(connection.reply(1).end, Some(End::Complete), "{method} {length}");
        }
    }
    assert_serves(&node).await;
}

#[tokio::test]
async fn a_connection_that_breaks_within_a_message_stores_nothing() {
    let node = own_node(&[]).await;
    let blob = random_bytes("breaks inside", 10_000);
    let name = crate::cache::byte_stream_write::write_name("u", &digest(&blob));
    let mut message = vec![0x0a, u8::try_from(name.len()).unwrap()];
    message.extend_from_slice(name.as_bytes());
    message.extend_from_slice(b"\x18\x01\x52\x90\x4e");
    message.extend_from_slice(&blob);
    let length = u32::try_from(message.len()).unwrap();
    for sent in [3, 60, 100, 5000, message.len() - 1] {
        let mut connection = RawConnection::http2(node.process.port());
        connection.send_headers(1, WRITE, &[]);
        connection.send_message(1, 0, length, &message[..sent]);
        drop(connection);
    }
    assert_serves(&node).await;
    assert_eq!(node.find_missing(vec![digest(&blob)]).await.unwrap().len(), 1);
    // Sent completely, the same bytes are accepted.
    let mut connection = RawConnection::http2(node.process.port());
    connection.send_headers(1, WRITE, &[]);
    connection.send_message(1, END_STREAM, length, &message);
    assert_eq!(connection.reply(1).end, Some(End::Complete));
    assert_eq!(node.find_missing(vec![digest(&blob)]).await.unwrap(), []);
}

#[tokio::test]
async fn a_damaged_compressed_message_is_refused() {
    let node = own_node(&[]).await;
    for method in [WRITE, READ, &format!("{CAS}/FindMissingBlobs")] {
        let mut connection = RawConnection::http2(node.process.port());
        connection.send_headers(1, method, &[("grpc-encoding", "gzip")]);
        connection.send_frame(DATA, END_STREAM, 1, b"\x01\x00\x00\x00\x03abc");
        assert_eq!(connection.reply(1).end, Some(End::Complete), "{method}");
    }
    assert_serves(&node).await;
}

#[tokio::test]
async fn a_call_ends_at_its_deadline() {
    let node = own_node(&[]).await;
    let port = node.process.port();
    for method in [WRITE, READ, &format!("{CAS}/FindMissingBlobs")] {
        // A call without a message would wait for ever without its deadline.
        let mut connection = RawConnection::http2(port);
        connection.send_headers(1, method, &[("grpc-timeout", "100m")]);
        assert_eq!(connection.reply(1).end, Some(End::Complete), "{method}");
    }
    let mut connection = RawConnection::http2(port);
    connection.send_headers(1, WRITE, &[("grpc-timeout", "soon")]);
    let end = connection.reply(1).end;
    assert_eq!(end, Some(End::Complete), "an invalid timeout is refused");
    assert_serves(&node).await;
}

#[tokio::test]
async fn connections_above_the_limit_are_closed() {
    let node = own_node(&[("SERVER__CONNECTIONS_MAX", "8")]).await;
    let port = node.process.port();
    let open: Vec<RawConnection> = (0..7).map(|_| RawConnection::http2(port)).collect();
    assert!(RawConnection::connect(port).is_closed());
    let stored = node.put([random_bytes("within the bound", 10)]).await;
    assert_eq!(node.find_missing(stored).await.unwrap(), []);
    drop(open);
    let address = node.process.address();
    eventually("there is room again", async || {
        let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
        let Ok(channel) = endpoint.connect().await else { return false };
        CapabilitiesClient::new(channel)
            .get_capabilities(GetCapabilitiesRequest::default())
            .await
            .is_ok()
    })
    .await;
}

#[tokio::test]
async fn requests_with_another_content_type_are_refused() {
    let node = own_node(&[]).await;
    for content in ["text/html", "application/json"] {
        let mut connection = RawConnection::http2(node.process.port());
        connection.send_headers(
            1,
            &format!("{CAS}/FindMissingBlobs"),
            &[("content-type", content)],
        );
        connection.send_message(1, END_STREAM, 0, b"");
        assert_eq!(connection.reply(1).end, Some(End::Complete), "{content}");
    }
    assert_serves(&node).await;
}

#[tokio::test]
async fn a_very_long_instance_name_is_refused() {
    let node = own_node(&[]).await;
    let request = proto::reapi::FindMissingBlobsRequest {
        instance_name: "x".repeat(100_000),
        ..Default::default()
    };
    let response = node.cas.clone().find_missing_blobs(request).await;
    assert_refused(response, Code::InvalidArgument, "a long instance name");
}
