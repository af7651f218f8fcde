//! Downloads and other bodies of unknown size respect the store's limits, and instances share
//! downloaded files but not what clients push.

use crate::matrix::{
    content::{MIB, SMALL, checksum, text},
    nodes::{CACHE_ONLY, Single},
    table::Report,
};
use bytes::Bytes;
use proto::asset::{PushBlobRequest, Qualifier, push_client::PushClient};
use ringforge_tests::{
    client::digest,
    origin::{Origin, OriginResponse},
    random_bytes,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tonic::{Code, Status};

/// Far more than the store and all socket buffers hold.
const ENDLESS_BYTES: usize = 256 * MIB;

#[tokio::test]
async fn a_file_that_one_instance_downloaded_is_found_by_its_checksum_in_another() {
    let file = text("a dependency", SMALL);
    let served = file.clone();
    let origin = Origin::start(move |_| OriginResponse::new(200, served.clone()));
    let node = Single::start(&[CACHE_ONLY, ("ASSETS__HOSTS", &origin.address())]);
    let url = format!("http://{}/dependency.tar.gz", origin.address());
    let id = Qualifier { name: "bazel.canonical_id".into(), value: url.clone() };
    for instance in ["main", "pull-requests"] {
        let node = node.target.in_instance(instance);
        let found = node.fetch_blob(&url, &[id.clone(), checksum(&file)]).await;
        assert_eq!(found.unwrap(), digest(&file));
        assert_eq!(origin.requests().len(), 1, "downloads after the request in {instance}");
    }
}

#[tokio::test]
async fn a_pushed_asset_stays_in_its_instance() {
    let (node, file) = (Single::start(&[CACHE_ONLY]), text("pushed", SMALL));
    let (main, other) = (node.target.in_instance("main"), node.target.in_instance("other"));
    other.put(std::slice::from_ref(&file)).await.unwrap();
    let request = PushBlobRequest {
        instance_name: other.instance.clone(),
        uris: vec!["urn:test:tool".into()],
        blob_digest: Some(digest(&file)),
        ..Default::default()
    };
    PushClient::new(other.client.channel.clone()).push_blob(request).await.unwrap();
    other.fetch_blob("urn:test:tool", &[]).await.unwrap();
    let error = main.fetch_blob("urn:test:tool", &[]).await.unwrap_err();
    assert_eq!(error.downcast_ref::<Status>().map(Status::code), Some(Code::NotFound), "{error}");
}

/// Answers one request with a body without Content-Length. Returns the bytes that the node took.
async fn serve_endless_body(listener: TcpListener) -> usize {
    let (mut connection, _) = listener.accept().await.unwrap();
    drop(listener);
    assert!(connection.read(&mut [0; 4096]).await.unwrap() > 0);
    connection.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").await.unwrap();
    let (piece, mut sent) = (vec![0; MIB], 0);
    while sent < ENDLESS_BYTES && connection.write_all(&piece).await.is_ok() {
        sent += piece.len();
    }
    sent
}

#[tokio::test]
async fn a_body_that_exceeds_the_store_fails_without_emptying_the_cache() {
    let mut report = Report::default();
    for entry_point in ["download", "download with a length", "PUT without a length"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = Origin::start(|_| OriginResponse::new(200, vec![0; 40 * MIB]));
        let (endless, sized) = (listener.local_addr().unwrap().to_string(), origin.address());
        let settings = [
            CACHE_ONLY,
            ("ASSETS__HOSTS", &format!("{endless},{sized}")),
            ("STORE__BYTES_MAX", "24MiB"),
            ("STORE__SEGMENT_BYTES", "1MiB"),
        ];
        let node = Single::start(&settings);
        let cached: Vec<Bytes> = (0..8).map(|at| random_bytes(&at.to_string(), MIB)).collect();
        node.target.put(&cached).await.unwrap();
        let node = node.restart(&settings);
        let node = &node.target;
        let cell = async {
            let is_refused = match entry_point {
                "download" => {
                    let sent = tokio::spawn(serve_endless_body(listener));
                    let fetched = node.fetch_blob(&format!("http://{endless}/file"), &[]).await;
                    ensure!(sent.await? < ENDLESS_BYTES, "the node took the whole body");
                    fetched.is_err()
                }
                "download with a length" => {
                    node.fetch_blob(&format!("http://{sized}/file"), &[]).await.is_err()
                }
                _ => node.http_put_chunked("raw/key", &vec![0; 40 * MIB]).await.is_err(),
            };
            ensure!(is_refused, "the body is acknowledged");
            let missing =
                node.find_missing(cached.iter().map(|blob| digest(blob)).collect()).await?;
            ensure!(missing.len() < cached.len(), "all cached blobs were evicted");
            node.put(&[random_bytes("afterwards", MIB)]).await
        };
        report.record(entry_point, cell.await);
    }
    report.finish();
}
