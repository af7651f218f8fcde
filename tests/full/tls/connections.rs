//! Connections with TLS: which clients each mode of `tls.client_auth` accepts, and the services
//! over an accepted connection.

use crate::tls::Fixture;
use ringforge_tests::client::Client;

const MODES: [&str; 4] = ["none", "request", "require", "verify"];

#[tokio::test]
async fn each_mode_accepts_the_certificates_that_it_should() {
    for mode in MODES {
        let fixture = Fixture::new();
        let mut node = fixture.start_with_tls("server", mode, &[]);
        for (identity, accepting_modes) in [
            (None, &["none", "request"][..]),
            (Some("client"), &MODES),
            (Some("node"), &MODES),
            // Expired, for servers only, and of another authority.
            (Some("expired-client"), &MODES[..3]),
            (Some("server"), &MODES[..3]),
            (Some("other-client"), &MODES[..3]),
        ] {
            let client = Client::connect_tls(
                &node.address(),
                fixture.certificates.client_config("ca", identity),
            );
            let answer = client.ping().await;
            assert_eq!(
                answer.is_ok(),
                accepting_modes.contains(&mode),
                "{mode} {identity:?}: {answer:?}"
            );
        }
        node.signal("TERM");
        assert!(node.wait().success());
        // Only now the log is complete.
        let refusals = if mode == "none" || mode == "request" { 0 } else { 1 };
        let log = node.log();
        assert_eq!(log.matches("a TLS handshake failed").count(), refusals, "{mode}: {log}");
    }
}

#[tokio::test]
async fn a_refused_client_gets_the_reason() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "verify", &[]);
    for (identity, expected) in [
        (None, "CertificateRequired"),
        (Some("expired-client"), "CertificateExpired"),
        (Some("other-client"), "UnknownCA"),
    ] {
        let client = Client::connect_tls(
            &node.address(),
            fixture.certificates.client_config("ca", identity),
        );
        let answer = client.ping().await.unwrap_err();
        assert!(answer.contains(expected), "{identity:?}: {answer}");
    }
}

#[tokio::test]
async fn a_client_refuses_a_node_with_an_untrusted_certificate() {
    let fixture = Fixture::new();
    for (name, authority, expected) in
        [("server", "other-ca", "UnknownIssuer"), ("other-server", "ca", "UnknownIssuer")]
    {
        let node = fixture.start_with_tls(name, "none", &[]);
        let client = Client::connect_tls(
            &node.address(),
            fixture.certificates.client_config(authority, None),
        );
        let answer = client.ping().await.unwrap_err();
        assert!(answer.contains(expected), "{name}: {answer}");
    }
}

#[tokio::test]
async fn blobs_of_every_size_survive_a_round_trip() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "verify", &[]);
    let tls = fixture.certificates.client_config("ca", Some("client"));
    let client = Client::connect_tls(&node.address(), tls);
    for size in [0_usize, 1, 16_383, 16_384, 16_385, 1 << 20, 3 << 20] {
        let blob: Vec<u8> = (0..size).map(|at| (at * 31 % 251) as u8).collect();
        let digest = client.put([blob.clone().into()]).await.remove(0);
        assert_eq!(client.read(&digest).await.unwrap(), blob, "{size}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_stream_does_not_block_the_others() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "none", &[]);
    let client =
        Client::connect_tls(&node.address(), fixture.certificates.client_config("ca", None));
    let blob = vec![7_u8; 3 << 20];
    let digest = client.put([blob.clone().into()]).await.remove(0);
    let name = format!("blobs/{}/{}", digest.hash, digest.size_bytes);
    let request = proto::bytestream::ReadRequest { resource_name: name, ..Default::default() };
    // The client does not read this stream until the others have ended.
    let mut stalled = client.byte_stream.clone().read(request).await.unwrap().into_inner();
    let reads = (0..32).map(|_| client.read(&digest));
    for read in futures_util::future::join_all(reads).await {
        assert!(read.unwrap() == blob);
    }
    let mut size = 0;
    while let Some(message) = stalled.message().await.unwrap() {
        size += message.data.len();
    }
    assert_eq!(size, blob.len());
}

#[tokio::test]
async fn health_and_reflection_work_with_tls() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest,
        server_reflection_response::MessageResponse::ListServicesResponse,
    };
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "verify", &[]);
    let tls = fixture.certificates.client_config("ca", Some("client"));
    let channel = Client::connect_tls(&node.address(), tls).channel;
    let request = HealthCheckRequest::default();
    let health = HealthClient::new(channel.clone()).check(request).await.unwrap().into_inner();
    assert_eq!(health.status, 1);
    let message_request = Some(MessageRequest::ListServices(String::new()));
    let request = ServerReflectionRequest { host: String::new(), message_request };
    let mut reflection = ServerReflectionClient::new(channel);
    let listed = reflection.server_reflection_info(tokio_stream::iter([request])).await.unwrap();
    let listed = listed.into_inner().message().await.unwrap().unwrap().message_response.unwrap();
    let ListServicesResponse(listed) = listed else { panic!("{listed:?}") };
    assert!(listed.service.iter().any(|one| one.name == "google.bytestream.ByteStream"));
}
