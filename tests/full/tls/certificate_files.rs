//! The files of certificates: a running node reads them again after a renewal, and refuses to start
//! with invalid ones.

use crate::tls::Fixture;
use proto::bytestream::WriteRequest;
use ringforge_tests::{
    Node,
    client::{Client, digest},
    command, until,
};
use std::fs;
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::UnboundedReceiverStream};

const READ_AGAIN: &str = "reloaded the certificates";
const KEPT: &str = "keeping the previous certificates";

/// Changes something, and waits until the node has logged a line again. Where two files change, it
/// may read them between the two, and logs one line more.
fn change_and_wait(node: &Node, line: &str, change: impl FnOnce()) {
    let count = || node.log().matches(line).count();
    let before = count();
    change();
    until(line, || count() > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connections_get_the_renewed_certificate_and_old_ones_go_on() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "none", &[]);
    let client_trusting = |ca: &str| {
        Client::connect_tls(&node.address(), fixture.certificates.client_config(ca, None))
    };
    let old_client = client_trusting("ca");
    let blob: Vec<u8> = (0..100_000_u32).map(|at| (at % 253) as u8).collect();
    let blob_digest = digest(&blob);
    let name = format!("uploads/a-write/blobs/{}/{}", blob_digest.hash, blob_digest.size_bytes);
    let write_request = |from: usize, to: usize| WriteRequest {
        resource_name: name.clone(),
        write_offset: from as i64,
        finish_write: to == blob.len(),
        data: blob[from..to].to_vec().into(),
    };
    let (sender, requests) = mpsc::unbounded_channel();
    let mut byte_stream = old_client.byte_stream.clone();
    let response = tokio::spawn(async move {
        byte_stream.write(UnboundedReceiverStream::new(requests).map(|request| request)).await
    });
    sender.send(write_request(0, 50_000)).unwrap();
    old_client.ping().await.unwrap();

    // The node reads the files when they change and on SIGHUP. An invalid file changes nothing.
    change_and_wait(&node, READ_AGAIN, || {
        fixture.certificates.copy_over("other-server", "server");
    });
    client_trusting("other-ca").ping().await.unwrap();
    client_trusting("ca").ping().await.unwrap_err();
    change_and_wait(&node, READ_AGAIN, || node.signal("HUP"));
    change_and_wait(&node, "server.pem contains no PEM certificate", || {
        fs::write(fixture.certificates.path("server.pem"), "not a certificate").unwrap();
    });
    change_and_wait(&node, KEPT, || node.signal("HUP"));
    client_trusting("other-ca").ping().await.unwrap();

    old_client.ping().await.unwrap();
    sender.send(write_request(50_000, blob.len())).unwrap();
    drop(sender);
    let response = response.await.unwrap().unwrap().into_inner();
    assert_eq!(response.committed_size, blob_digest.size_bytes);
    assert_eq!(old_client.read(&blob_digest).await.unwrap(), blob);
    assert!(node.stop().success());
}

#[tokio::test]
async fn the_authority_of_clients_is_read_again_too() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "verify", &[]);
    let client = |name| {
        Client::connect_tls(&node.address(), fixture.certificates.client_config("ca", Some(name)))
    };
    let connected = client("client");
    connected.ping().await.unwrap();
    client("other-client").ping().await.unwrap_err();
    // `ca.pem` is also the authority of the node's own certificate, which does not change: the new
    // client reads the file before it is replaced.
    let other_client = fixture.certificates.client_config("ca", Some("other-client"));
    change_and_wait(&node, READ_AGAIN, || {
        let [new, old] = ["other-ca.pem", "ca.pem"].map(|name| fixture.certificate_path(name));
        fs::copy(new, old).unwrap();
    });
    Client::connect_tls(&node.address(), other_client).ping().await.unwrap();
    connected.ping().await.unwrap();
}

#[test]
fn sighup_does_not_end_a_node_without_certificates() {
    let fixture = Fixture::new();
    let node = Node::start(&fixture.directory.path().join("clear"));
    node.signal("HUP");
    until("the node has logged that nothing has changed", || node.log().contains("no change"));
    assert!(node.stop().success());
}

#[test]
fn a_node_refuses_to_start_with_invalid_certificates() {
    let fixture = Fixture::new();
    fs::write(fixture.certificate_path("empty.pem"), "").unwrap();
    for (certificate, key, expected) in [
        ("absent.pem", "server.key", "ringforge: tls: can't read "),
        ("empty.pem", "server.key", "empty.pem is empty"),
        ("server.key", "server.key", "server.key contains no PEM certificate"),
        ("server.pem", "server.pem", "server.pem contains no PEM private key"),
        ("server.pem", "client.key", "client.key is not the private key of "),
        ("expired.pem", "expired.key", "expired.pem: the certificate expired at 2020-01-01T00:00"),
    ] {
        let (certificate, key) =
            (fixture.certificate_path(certificate), fixture.certificate_path(key));
        let settings = [("TLS__CERTIFICATE", &*certificate), ("TLS__KEY", &*key)];
        let store = fixture.directory.path().join("store");
        let output = command(&store, 0, &settings).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(expected) && stderr.lines().count() == 1, "{expected}: {stderr}");
    }
}
