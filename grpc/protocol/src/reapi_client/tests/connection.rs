//! Which headers a connection sends, and which certificates it accepts.

use crate::{
    connection::*,
    reapi_client::tests::server::{FakeServer, connect_settings},
};
use base::tier::{Tier, TierError};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use std::{path::PathBuf, time::Duration};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

#[tokio::test]
async fn headers_are_sent_with_each_request() {
    let server = FakeServer::start().await;
    let headers = vec![("X-Token".to_owned(), "secret".to_owned())];
    let remote = remote(&ConnectSettings { headers, ..connect_settings(server.port) });
    remote.probe().await.unwrap();
    remote.probe().await.unwrap();
    assert_eq!(*server.state.tokens.lock().unwrap(), ["secret", "secret"]);
    assert!(!format!("{remote:?}").contains("secret"));
}

/// A certificate authority for one test, with its files.
struct TestAuthority {
    directory: TempDir,
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestAuthority {
    fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        Self { directory: TempDir::new().unwrap(), certificate, issuer }
    }

    /// Issues a certificate for `name` that is valid until the end of the year, and its key.
    fn issue(&self, name: &str, year: i32) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.not_after = date_time_ymd(year, 12, 31);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    fn file(&self, name: &str, text: &str) -> Option<PathBuf> {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        Some(path)
    }

    fn ca(&self) -> Option<PathBuf> {
        self.file("ca.pem", &self.certificate)
    }

    /// Starts a server with this certificate. With `clients` it accepts only clients with a
    /// certificate of this authority.
    async fn server(&self, (certificate, key): (String, String), clients: bool) -> FakeServer {
        let mut tls = ServerTlsConfig::new().identity(Identity::from_pem(certificate, key));
        if clients {
            tls = tls.client_ca_root(Certificate::from_pem(&self.certificate));
        }
        FakeServer::start_at(0, Some(tls)).await
    }
}

fn connect_tls(port: u16, ca: Option<PathBuf>) -> ConnectSettings {
    ConnectSettings { url: format!("grpcs://127.0.0.1:{port}"), ca, ..connect_settings(port) }
}

fn remote(connect: &ConnectSettings) -> crate::reapi_client::ReapiClient {
    client_of(&GrpcTarget::new(connect).unwrap())
}

fn client_of(target: &GrpcTarget) -> crate::reapi_client::ReapiClient {
    let settings = crate::reapi_client::ReapiClientSettings {
        instance: String::new(),
        default_instance: String::new(),
        compression: false,
        call_deadline: Duration::from_secs(20),
        idle_deadline: Duration::from_secs(20),
    };
    crate::reapi_client::ReapiClient::new(target, settings)
}

/// Takes a connection, answers no call, and returns with the first ping.
async fn wait_for_ping(listener: TcpListener) {
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    let (mut socket, _) = listener.accept().await.unwrap();
    socket.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.unwrap();
    let mut preface = [0; 24];
    socket.read_exact(&mut preface).await.unwrap();
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await.unwrap();
        let [high, middle, low, kind, flags, ..] = head;
        let length = u32::from_be_bytes([0, high, middle, low]);
        let mut payload = vec![0; length as usize];
        socket.read_exact(&mut payload).await.unwrap();
        match (kind, flags) {
            (PING, _) => return,
            (SETTINGS, 0) => {
                socket.write_all(&[0, 0, 0, SETTINGS, 1, 0, 0, 0, 0]).await.unwrap();
            }
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_replaced_after_a_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = remote(&connect_settings(listener.local_addr().unwrap().port()));
    let mut silent = Vec::new();
    for _ in 0..2 {
        let (answer, socket) = tokio::join!(client.probe(), listener.accept());
        assert!(matches!(answer, Err(TierError::TimedOut)), "{answer:?}");
        silent.push(socket.unwrap());
    }
}

#[tokio::test]
async fn only_nodes_get_pings() {
    let listen = || TcpListener::bind("127.0.0.1:0");
    let (node, other) = (listen().await.unwrap(), listen().await.unwrap());
    let target = |listener: &TcpListener| {
        GrpcTarget::new(&connect_settings(listener.local_addr().unwrap().port())).unwrap()
    };
    let of_node = client_of(&target(&node).with_pings(1));
    let of_other = client_of(&target(&other));
    tokio::select! {
        () = wait_for_ping(node) => {}
        () = wait_for_ping(other) => panic!("a server built on grpc-go would close the connection"),
        answered = of_node.probe() => panic!("{answered:?}"),
        answered = of_other.probe() => panic!("{answered:?}"),
    }
}

/// Probes the server, and returns the error.
async fn probe_error(connect: &ConnectSettings) -> Option<String> {
    match remote(connect).probe().await {
        Ok(()) => None,
        Err(TierError::Unreachable(why)) => Some(why),
        Err(error) => panic!("{error:?}"),
    }
}

#[tokio::test]
async fn only_a_server_with_a_valid_certificate_is_accepted() {
    let (ours, theirs) = (TestAuthority::new("ours"), TestAuthority::new("theirs"));
    for (server, ca, expect) in [
        (ours.server(ours.issue("127.0.0.1", 2100), false).await, ours.ca(), None),
        (ours.server(ours.issue("127.0.0.1", 2100), false).await, theirs.ca(), Some("nknown")),
        (ours.server(ours.issue("127.0.0.1", 2020), false).await, ours.ca(), Some("xpired")),
        (ours.server(ours.issue("example.com", 2100), false).await, ours.ca(), Some("name")),
        (FakeServer::start().await, ours.ca(), Some("")),
    ] {
        let why = probe_error(&connect_tls(server.port, ca)).await;
        assert_eq!(why.is_some(), expect.is_some(), "{expect:?}: {why:?}");
        let (why, expect) = (why.unwrap_or_default(), expect.unwrap_or_default());
        assert!(why.contains(expect), "{expect}: {why}");
    }
    // A client without TLS, and a server with it.
    let server = ours.server(ours.issue("127.0.0.1", 2100), false).await;
    assert!(probe_error(&connect_settings(server.port)).await.is_some());
}

#[tokio::test]
async fn the_client_certificate_is_sent() {
    let (ours, theirs) = (TestAuthority::new("ours"), TestAuthority::new("theirs"));
    let server = ours.server(ours.issue("127.0.0.1", 2100), true).await;
    let mut connect = connect_tls(server.port, ours.ca());
    assert!(probe_error(&connect).await.is_some(), "without a certificate");
    for (authority, good) in [(&ours, true), (&theirs, false)] {
        let (certificate, key) = authority.issue("node", 2100);
        connect.certificate = ours.file("node.pem", &certificate);
        connect.key = ours.file("node.key", &key);
        let why = probe_error(&connect).await;
        assert_eq!(why.is_none(), good, "{why:?}");
    }
}

#[test]
fn invalid_files_are_reported() {
    let ours = TestAuthority::new("ours");
    let (certificate, key) = ours.issue("node", 2100);
    let certificate = ours.file("node.pem", &certificate);
    let key = ours.file("node.key", &key);
    let empty = ours.file("empty.pem", "");
    let cut = ours.file("cut.pem", "-----BEGIN CERTIFICATE-----\nAAAA");
    let absent = Some(ours.directory.path().join("absent.pem"));
    let files = |ca: &Option<PathBuf>, certificate: &Option<PathBuf>, key: &Option<PathBuf>| {
        ConnectSettings {
            certificate: certificate.clone(),
            key: key.clone(),
            ..connect_tls(1, ca.clone())
        }
    };
    let ca = ours.ca();
    for (connect, expect) in [
        (files(&absent, &None, &None), "can't read"),
        (files(&empty, &None, &None), "no PEM certificate"),
        (files(&key, &None, &None), "no PEM certificate"),
        (files(&cut, &None, &None), "certificate"),
        (files(&ca, &certificate, &None), "must be set together"),
        (files(&ca, &None, &key), "must be set together"),
        (files(&ca, &certificate, &certificate), "no PEM private key"),
        (files(&ca, &ca, &key), "TLS for"),
        (ConnectSettings { ca: ca.clone(), ..connect_settings(1) }, "does not use TLS"),
    ] {
        let error = GrpcTarget::new(&connect).unwrap_err().to_string();
        assert!(error.contains(expect), "{expect}: {error}");
    }
}
