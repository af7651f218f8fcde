//! Tests of TLS, client certificates and headers between a node and its upstream.

use crate::upstream::node::{
    SHORT_PAUSES, TestNode, put, read, result_of, update_in_time, write_large,
};
use ringforge_tests::{
    certificates::Certificates,
    client::digest,
    fake_cache::{FakeCache, FakeCacheOptions},
    random_bytes,
};
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_and_upstream_check_each_others_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(directory.path());
    let path = |file: &str| certificates.path(file).to_str().unwrap().to_owned();
    for (server, client_ca, ca, client, expect) in [
        ("server", None, "ca", None, true),
        ("server", None, "other-ca", None, false),
        ("server", None, "", None, false),
        ("other-server", None, "ca", None, false),
        ("expired", None, "ca", None, false),
        ("server", Some("ca"), "ca", None, false),
        ("server", Some("ca"), "ca", Some("client"), true),
        ("server", Some("ca"), "ca", Some("other-client"), false),
        ("server", Some("ca"), "ca", Some("expired-client"), false),
    ] {
        let what = format!("{server} {client_ca:?} {ca} {client:?}");
        let upstream = FakeCache::start_with(FakeCacheOptions {
            tls: Some(certificates.identity(server)),
            client_ca: client_ca.map(|name| certificates.ca_certificate(name)),
            ..FakeCacheOptions::default()
        });
        let url = format!("grpcs://{}", upstream.address());
        let ca = if ca.is_empty() { String::new() } else { path(&format!("{ca}.pem")) };
        let own = client.map(|name| (path(&format!("{name}.pem")), path(&format!("{name}.key"))));
        let (certificate, key) = own.unwrap_or_default();
        let mut settings = vec![
            ("BACKING__URL", url.as_str()),
            ("BACKING__CA", &ca),
            ("BACKING__CERTIFICATE", &certificate),
            ("BACKING__KEY", &key),
        ];
        settings.extend(SHORT_PAUSES);
        let node = TestNode::start_with(&settings).await;
        let upstream_blob = upstream.put("by TLS");
        let response = read(&node, &upstream_blob).await;
        let code = put(&node, "", &random_bytes("by TLS", 100)).await;
        if expect {
            assert_eq!(response.unwrap(), "by TLS", "{what}");
            assert_eq!(code, Code::Ok, "{what}");
        } else {
            assert_eq!(response.unwrap_err().code(), Code::Unavailable, "{what}");
            assert_eq!(code, Code::Unavailable, "{what}");
            assert!(upstream.blobs().len() == 1, "{what}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_and_password_of_the_url_are_sent_with_every_call() {
    // ci:sesame
    let header = Some(("authorization", "Basic Y2k6c2VzYW1l".to_owned()));
    let upstream =
        FakeCache::start_with(FakeCacheOptions { header, ..FakeCacheOptions::default() });
    let url = format!("grpc://ci:sesame@{}", upstream.address());
    let node = TestNode::start_with(&[("BACKING__URL", &url)]).await;
    let upstream_blob = upstream.put(random_bytes("password", 1000));
    assert!(read(&node, &upstream_blob).await.is_ok());
    assert_eq!(put(&node, "", &random_bytes("password", 100)).await, Code::Ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_headers_are_sent_with_every_call() {
    let header = Some(("authorization", "Bearer sesame".to_owned()));
    let upstream =
        FakeCache::start_with(FakeCacheOptions { header, ..FakeCacheOptions::default() });
    let headers = ("BACKING__HEADERS", "[\"authorization: Bearer sesame\"]");
    let node = TestNode::with_upstream(upstream.address(), &[headers]).await;
    let upstream_blob = upstream.put(random_bytes("token", 3 << 20));
    assert!(read(&node, &upstream_blob).await.is_ok());
    let blob = random_bytes("token", 100);
    assert_eq!(put(&node, "", &blob).await, Code::Ok);
    write_large(&node, &random_bytes("token large", 5 << 20)).await.unwrap();
    update_in_time(&node, "", &digest(b"token"), result_of(&digest(&blob))).await.unwrap();
    assert!(upstream.blobs().len() == 3 && upstream.results().len() == 1);
    let stranger = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
    assert_eq!(read(&stranger, &upstream_blob).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(put(&stranger, "", &random_bytes("stranger", 10)).await, Code::Unavailable);
}
