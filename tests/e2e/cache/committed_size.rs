//! Clients disagree about the `committed_size` of a compressed write. Each gets what it accepts.

use proto::{
    bytestream::WriteRequest,
    reapi::{RequestMetadata, ToolDetails},
};
use ringforge_tests::{
    client::{add_request_metadata, digest},
    connected_node::own_node,
};
use tonic::Request;

#[tokio::test]
async fn siso_gets_the_size_of_the_blob_and_others_the_compressed_size() {
    let node = own_node(&[]).await;
    for (tool, is_siso) in [
        ("siso", true),
        ("siso go.chromium.org/build/siso", true),
        ("build/siso/linux-amd64", true),
        ("bazel", false),
        ("buck2", false),
        ("", false),
    ] {
        let blob = format!("written by {tool}\n").repeat(1000);
        let (hash, size) = (digest(blob.as_bytes()).hash, i64::try_from(blob.len()).unwrap());
        let data = zstd::encode_all(blob.as_bytes(), 1).unwrap();
        let sent = i64::try_from(data.len()).unwrap();
        let resource_name = format!("uploads/u/compressed-blobs/zstd/{hash}/{size}");
        // As siso does it: the last message has no data.
        let first = WriteRequest { resource_name, data: data.into(), ..Default::default() };
        let last = WriteRequest { write_offset: sent, finish_write: true, ..Default::default() };
        let tool_details = Some(ToolDetails { tool_name: tool.to_owned(), ..Default::default() });
        let metadata = RequestMetadata { tool_details, ..Default::default() };
        // The second write finds the blob stored.
        for expected in if is_siso { [size, size] } else { [sent, -1] } {
            let mut request = Request::new(tokio_stream::iter([first.clone(), last.clone()]));
            add_request_metadata(&mut request, &metadata);
            let response = node.byte_stream.clone().write(request).await.unwrap().into_inner();
            assert_eq!(response.committed_size, expected, "{tool:?}");
        }
    }
}
