//! Invalid files, and what valid certificates prove.

use crate::tls::*;
use protocol::pem_files::{certificate_expiry, shown};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Usage, IsCa, Issuer,
    KeyPair, date_time_ymd,
};
use rustls::{
    ClientConnection, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
};
use std::{fs, path::PathBuf, time::Duration};
use tempfile::TempDir;

const BOTH: [Usage; 2] = [Usage::ServerAuth, Usage::ClientAuth];

/// From `openssl x509 -req -signkey`, which makes version 1 if nobody names extensions.
const WITHOUT_EXTENSIONS: &str = "-----BEGIN CERTIFICATE-----
MIIBJTCBywIUIo1CXJ9H4WwdofBeGD9L2/8/qaQwCgYIKoZIzj0EAwIwFDESMBAG
A1UEAwwJbG9jYWxob3N0MCAXDTI2MTIyMTIwMzcwN1oYDzIxMjYxMTI3MjAzNzA3
WjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AAS5HvhwXr+d2y/MQGh335Ds1p+tYdP9cpdlb9P+qfd0U45rNV0SO0lP+TyYlrbZ
VnL+xUqSQztGpipFnTuXwvMDMAoGCCqGSM49BAMCA0kAMEYCIQDLx0KMUNuIOVpi
18A2w0VaqJiHYucUKkdBD2rIYV4EHQIhAOX9EeCQ2gP0Q7yUMoOThMyG+twUvC6Q
i6gd9AmyULJe
-----END CERTIFICATE-----
";

/// An authority, and a directory for its files.
struct TestCertificateAuthority {
    directory: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCertificateAuthority {
    fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = Self { directory: TempDir::new().unwrap(), issuer: Issuer::new(params, key) };
        let certificate = own.issuer.key();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        own.file("ca.pem", &params.self_signed(certificate).unwrap().pem());
        own
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes `NAME.pem` and `NAME.key`, valid from the first to the second year.
    fn issue(&self, name: &str, host: &str, years: (i32, i32), usages: &[Usage]) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
        params.not_before = date_time_ymd(years.0, 1, 1);
        params.not_after = date_time_ymd(years.1, 1, 1);
        params.extended_key_usages = usages.to_vec();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        self.file(&format!("{name}.pem"), &certificate.pem());
        self.file(&format!("{name}.key"), &key.serialize_pem());
    }

    fn settings(&self, name: &str, client_auth: ClientAuth) -> TlsSettings {
        TlsSettings {
            certificate: self.path(&format!("{name}.pem")),
            key: self.path(&format!("{name}.key")),
            client_ca: None,
            client_auth,
            node_ca: None,
        }
    }

    fn chain(&self, name: &str) -> Vec<CertificateDer<'static>> {
        let text = fs::read(self.path(&format!("{name}.pem"))).unwrap();
        CertificateDer::pem_slice_iter(&text).map(Result::unwrap).collect()
    }
}

/// Valid TLS settings, and the directory of their files.
pub(crate) fn open_test_tls() -> (Tls, TempDir) {
    let authority = TestCertificateAuthority::new("ours");
    authority.issue("good", "localhost", (2020, 2100), &BOTH);
    let (tls, _) = Tls::open(&authority.settings("good", ClientAuth::None)).unwrap();
    (tls, authority.directory)
}

#[test]
fn errors_name_the_invalid_file_and_the_reason() {
    let authority = TestCertificateAuthority::new("ours");
    authority.issue("good", "localhost", (2020, 2100), &BOTH);
    authority.issue("other", "localhost", (2020, 2100), &BOTH);
    authority.issue("over", "localhost", (2019, 2020), &BOTH);
    authority.issue("early", "localhost", (2099, 2100), &BOTH);
    authority.issue("backwards", "localhost", (2099, 2021), &BOTH);
    authority.file("version-1.pem", WITHOUT_EXTENSIONS);
    authority.file("empty", "");
    authority.file("text", "not what it should be\n");
    authority.file("cut", "-----BEGIN CERTIFICATE-----\nAAAA");
    authority.file("damaged", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    authority.file("no-base64", "-----BEGIN PRIVATE KEY-----\n?\n-----END PRIVATE KEY-----\n");
    authority.file("no-key", "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n");
    let locked =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    authority.file("locked", locked);
    authority.file("large", &"x".repeat((1 << 20) + 1));
    for (certificate, key, ca, expect) in [
        ("good.pem", "good.key", None, ""),
        ("good.pem", "good.key", Some("ca.pem"), ""),
        ("good.pem", "good.key", Some("version-1.pem"), ""),
        ("version-1.pem", "good.key", None, "version-1.pem: clients refuse a certificate without"),
        ("backwards.pem", "good.key", None, "backwards.pem: the certificate expired at 2021-01-01"),
        ("absent", "good.key", None, "can't read absent: No such file"),
        ("empty", "good.key", None, "empty is empty"),
        ("text", "good.key", None, "text contains no PEM certificate"),
        ("good.key", "good.key", None, "good.key contains no PEM certificate"),
        ("cut", "good.key", None, "cut: the certificate can't be read: its -----END line"),
        ("damaged", "good.key", None, "damaged: the certificate can't be read"),
        ("large", "good.key", None, "large is larger than"),
        ("over.pem", "over.key", None, "over.pem: the certificate expired at 2020-01-01T00:00:00Z"),
        (
            "early.pem",
            "early.key",
            None,
            "early.pem: the certificate is not valid until 2099-01-01",
        ),
        ("good.pem", "absent", None, "can't read absent"),
        ("good.pem", "empty", None, "empty is empty"),
        ("good.pem", "good.pem", None, "good.pem contains no PEM private key"),
        ("good.pem", "no-base64", None, "no-base64: the key can't be read: it is not valid base64"),
        ("good.pem", "no-key", None, "no-key: the key can't be read"),
        ("good.pem", "locked", None, "locked: the key is encrypted"),
        ("good.pem", "other.key", None, "other.key is not the private key of good.pem"),
        ("good.pem", "good.key", Some("absent"), "can't read absent"),
        ("good.pem", "good.key", Some("good.key"), "good.key contains no PEM certificate"),
        ("good.pem", "good.key", Some("damaged"), "damaged: a certificate can't be read"),
    ] {
        let settings = TlsSettings {
            certificate: authority.path(certificate),
            key: authority.path(key),
            client_ca: ca.map(|ca| authority.path(ca)),
            client_auth: if ca.is_some() { ClientAuth::Verify } else { ClientAuth::None },
            node_ca: None,
        };
        let error = Tls::open(&settings).err().map(|error| error.to_string()).unwrap_or_default();
        let error = error.replace(&format!("{}/", authority.directory.path().display()), "");
        assert!(error.starts_with(expect) && error.is_empty() == expect.is_empty(), "{error}");
        assert!(!error.contains("AAAA"), "{error}");
    }
}

#[test]
fn the_expiry_of_a_certificate_is_known() {
    let authority = TestCertificateAuthority::new("ours");
    authority.issue("good", "localhost", (2020, 2030), &BOTH);
    let (tls, _) = Tls::open(&authority.settings("good", ClientAuth::None)).unwrap();
    let expect = SystemTime::UNIX_EPOCH + Duration::from_secs(1_893_456_000);
    assert_eq!(tls.current_configs().expires, expect);
    // An authority may have one without extensions, and `ringforge doctor` shows when it ends.
    let authority_file = authority.file("version-1.pem", WITHOUT_EXTENSIONS);
    let year_2033 = SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_000);
    let ends = certificate_expiry(&authority_file, year_2033).unwrap();
    assert!(shown(ends).starts_with("2126-11-27T"), "{ends:?}");
}

#[test]
fn the_authority_decides_what_a_certificate_proves() {
    let [clients, nodes, strangers] =
        ["clients", "nodes", "strangers"].map(TestCertificateAuthority::new);
    clients.issue("server", "localhost", (2020, 2100), &BOTH);
    clients.issue("one", "10.0.0.1", (2020, 2100), &[Usage::ClientAuth]);
    clients.issue("over", "10.0.0.1", (2019, 2020), &[Usage::ClientAuth]);
    clients.issue("no-client", "10.0.0.1", (2020, 2100), &[Usage::ServerAuth]);
    nodes.issue("one", "10.0.0.1", (2020, 2100), &BOTH);
    strangers.issue("one", "10.0.0.1", (2020, 2100), &BOTH);
    use ClientAuth::{None as Unasked, Request, Require, Verify};
    for (chain, lets_in, counts, is_node) in [
        (Vec::new(), &[Unasked, Request][..], false, false),
        (clients.chain("one"), &[Unasked, Request, Require, Verify], true, false),
        (nodes.chain("one"), &[Unasked, Request, Require, Verify], true, true),
        (clients.chain("over"), &[Unasked, Request, Require], false, false),
        (clients.chain("no-client"), &[Unasked, Request, Require], false, false),
        (strangers.chain("one"), &[Unasked, Request, Require], false, false),
    ] {
        for mode in [Unasked, Request, Require, Verify] {
            let settings = TlsSettings {
                client_ca: Some(clients.path("ca.pem")),
                node_ca: Some(nodes.path("ca.pem")),
                ..clients.settings("server", mode)
            };
            let (tls, _) = Tls::open(&settings).unwrap();
            let checked = tls.current_configs().client_checker.check_chain(&chain, UnixTime::now());
            assert_eq!(checked.is_ok(), lets_in.contains(&mode), "{mode:?} {checked:?}");
            let certificate = checked.ok().flatten();
            assert_eq!(certificate.is_some(), counts && lets_in.contains(&mode), "{mode:?}");
            for (host, stands) in [("10.0.0.1", is_node), ("10.0.0.2", false), ("", false)] {
                let is = certificate.as_ref().is_some_and(|of| of.is_of_node_at(host));
                assert_eq!(is, stands, "{mode:?} {host}");
            }
        }
    }
}

#[test]
fn a_node_checks_whether_others_accept_its_certificate() {
    let [authority, theirs] = ["ours", "theirs"].map(TestCertificateAuthority::new);
    authority.issue("good", "10.0.0.1", (2020, 2100), &BOTH);
    authority.issue("server", "10.0.0.1", (2020, 2100), &[Usage::ServerAuth]);
    authority.issue("client", "10.0.0.1", (2020, 2100), &[Usage::ClientAuth]);
    use ClientAuth::{None as Unasked, Verify};
    for (name, by, mode, host, expect) in [
        ("good", &authority, Verify, "10.0.0.1", ""),
        ("server", &authority, Unasked, "10.0.0.1", ""),
        ("server", &authority, Verify, "10.0.0.1", "as a client"),
        ("client", &authority, Unasked, "10.0.0.1", "refuse the certificate"),
        ("good", &authority, Verify, "10.0.0.2", "10.0.0.2"),
        ("good", &authority, Verify, "node-1", "node-1"),
        ("good", &theirs, Verify, "10.0.0.1", "nknown"),
    ] {
        let settings = TlsSettings {
            client_ca: Some(authority.path("ca.pem")),
            node_ca: Some(by.path("ca.pem")),
            ..authority.settings(name, mode)
        };
        let (tls, _) = Tls::open(&settings).unwrap();
        let why = tls.check_as_node(host).err().map(|error| error.to_string());
        assert_eq!(why.is_some(), !expect.is_empty(), "{name} {host}: {why:?}");
        assert!(why.unwrap_or_default().contains(expect), "{name} {host}");
    }
}

#[tokio::test]
async fn invalid_files_do_not_replace_certificates() {
    let authority = TestCertificateAuthority::new("ours");
    authority.issue("good", "localhost", (2020, 2100), &BOTH);
    let (tls, mut renewal) = Tls::open(&authority.settings("good", ClientAuth::None)).unwrap();
    let first = tls.current_configs();
    authority.file("good.pem", "");
    renewal.reload(SystemTime::now());
    assert!(Arc::ptr_eq(&first, &tls.current_configs()));
    authority.issue("good", "localhost", (2020, 2090), &BOTH);
    renewal.reload(SystemTime::now());
    assert!(tls.current_configs().expires < first.expires);
}

#[test]
fn the_node_picks_the_cheapest_cipher_that_the_client_offers() {
    use ring::cipher_suite::{
        TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 as TLS12_AES_128,
        TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384 as TLS12_AES_256,
        TLS13_AES_128_GCM_SHA256 as AES_128, TLS13_AES_256_GCM_SHA384 as AES_256,
        TLS13_CHACHA20_POLY1305_SHA256 as CHACHA,
    };
    let (tls, _directory) = open_test_tls();
    let configs = tls.current_configs();
    let cases = [
        (vec![AES_256, AES_128, CHACHA], AES_128),
        (vec![CHACHA, AES_256], AES_256),
        (vec![CHACHA], CHACHA),
        (vec![TLS12_AES_256, TLS12_AES_128], TLS12_AES_128),
        (vec![TLS12_AES_128, AES_256], AES_256),
    ];
    for (offered, expected) in cases {
        let provider = CryptoProvider {
            cipher_suites: offered,
            ..CryptoProvider::clone(&protocol::pem_files::crypto_provider())
        };
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let client = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        let client = ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap());
        let mut hello = Vec::new();
        client.unwrap().write_tls(&mut hello).unwrap();
        for config in [&configs.grpc, &configs.http] {
            let mut server = ServerConnection::new(config.clone()).unwrap();
            server.read_tls(&mut hello.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            assert_eq!(server.negotiated_cipher_suite(), Some(expected));
        }
    }
}
