//! gRPC calls as bytes, with the replies that a node has to give.

use bytes::Bytes;
use prost::Message;
use proto::{
    bytestream::{ReadRequest, ReadResponse, WriteRequest, WriteResponse},
    reapi::{Digest, FindMissingBlobsRequest, FindMissingBlobsResponse},
};
use ringforge_tests::{client::digest, raw_http2::grpc_message};

/// The method that reads a blob of any size.
pub(crate) const READ: &str = "/google.bytestream.ByteStream/Read";
/// The method that writes one.
pub(crate) const WRITE: &str = "/google.bytestream.ByteStream/Write";
/// The method that tells which blobs the node lacks.
pub(crate) const FIND: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";

/// The method that stores several small blobs.
pub(crate) const UPDATE: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";

/// The bytes of a blob in one message of a write.
const PIECE_BYTES: usize = 1 << 20;

/// A call to [`FIND`] for a blob that no node has: the bytes of the request and of the reply.
pub(crate) fn find_absent_blob() -> (Vec<u8>, Vec<u8>) {
    let absent = digest(b"no test stores this");
    let request = FindMissingBlobsRequest {
        blob_digests: vec![absent.clone()],
        ..FindMissingBlobsRequest::default()
    };
    let reply = FindMissingBlobsResponse { missing_blob_digests: vec![absent] };
    (grpc_message(&request), grpc_message(&reply))
}

/// The messages of a call to [`READ`].
pub(crate) fn read_request(digest: &Digest) -> Vec<u8> {
    let resource_name = format!("blobs/{}/{}", digest.hash, digest.size_bytes);
    grpc_message(&ReadRequest { resource_name, ..ReadRequest::default() })
}

/// The messages of a call to [`WRITE`].
pub(crate) fn write_messages(blob: &Bytes) -> Vec<WriteRequest> {
    let Digest { hash, size_bytes } = digest(blob);
    let offsets = (0..blob.len()).step_by(PIECE_BYTES);
    let message = |offset: usize| {
        let end = blob.len().min(offset + PIECE_BYTES);
        WriteRequest {
            resource_name: format!("uploads/http2/blobs/{hash}/{size_bytes}"),
            write_offset: i64::try_from(offset).unwrap(),
            finish_write: end == blob.len(),
            data: blob.slice(offset..end),
        }
    };
    offsets.map(message).collect()
}

/// The same as bytes.
pub(crate) fn write_request(blob: &Bytes) -> Vec<u8> {
    write_messages(blob).iter().flat_map(grpc_message).collect()
}

/// The reply to a write of a whole blob.
pub(crate) fn write_reply(blob: &[u8]) -> Vec<u8> {
    grpc_message(&WriteResponse { committed_size: i64::try_from(blob.len()).unwrap() })
}

/// The blob in the reply of a [`READ`].
pub(crate) fn blob_of_reply(mut reply: &[u8]) -> Vec<u8> {
    let mut blob = Vec::new();
    while let Some((head, rest)) = reply.split_first_chunk::<5>() {
        assert_eq!(head[0], 0, "the message is not compressed");
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let (message, rest) = rest.split_at(length);
        blob.extend_from_slice(&ReadResponse::decode(message).unwrap().data);
        reply = rest;
    }
    assert!(reply.is_empty(), "the reply ends within a message");
    blob
}
