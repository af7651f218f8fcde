//! The probes of a node that drains: `/readyz` fails at once, `/healthz` succeeds until the node
//! exits.

use crate::metrics::Fixture;
use proto::bytestream::WriteRequest;
use ringforge_tests::{client::digest, until};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_draining_node_is_alive_but_not_ready() {
    let settings = [("EXECUTION__ENABLED", "false"), ("CPUS__SHARDS", "1")];
    let fixture = Fixture::start(&settings).await;
    // An unfinished upload keeps the node from exiting.
    let blob = vec![7_u8; 1 << 20];
    let blob_digest = digest(&blob);
    let upload = "d8a1a6a5-6d5c-4bd0-a6d5-1d2f0c9b7e11";
    let resource_name =
        format!("uploads/{upload}/blobs/{}/{}", blob_digest.hash, blob_digest.size_bytes);
    let (sender, requests) = mpsc::channel(4);
    let first_request =
        WriteRequest { resource_name, data: vec![7; 1000].into(), ..WriteRequest::default() };
    sender.send(first_request).await.unwrap();
    let mut byte_stream = fixture.client.byte_stream.clone();
    let write = tokio::spawn(async move { byte_stream.write(ReceiverStream::new(requests)).await });
    fixture.node.wait_for_metric("ringforge_core_uploads{core=\"0\"}", 1.0);
    assert_eq!(fixture.get("/readyz").status, 200);

    fixture.node.signal("TERM");
    until("the node is no longer ready", || fixture.get("/readyz").status == 503);
    assert_eq!(fixture.get("/readyz").body, "draining\n");
    assert_eq!(fixture.get("/healthz").status, 200);
    assert_eq!(fixture.node.metrics().value("ringforge_requests_in_flight"), Some(1.0));

    write.abort();
    let Fixture { mut node, client, .. } = fixture;
    drop((sender, client));
    let status = node.wait();
    assert_eq!(status.code(), Some(0), "{status}\n{}", node.log());
}
