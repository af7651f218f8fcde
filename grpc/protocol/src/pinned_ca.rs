//! Finds a node's CA by the fingerprint in an invitation. The node sends the CA's certificate with
//! its own, so a client needs no file.

use crate::{pem_files::crypto_provider, token_format::sha256};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::uri::Authority;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use std::{io, sync::Arc};
use tokio::{io::AsyncWriteExt, net::TcpStream};
use tokio_rustls::TlsConnector;
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

const PEM_COLUMNS: usize = 64;
/// The text of the error if no certificate has the fingerprint.
pub const OTHER_CA_TEXT: &str = "its certificate is not from the CA that the invitation names";

#[derive(Clone, Debug)]
pub struct CaCertificate(pub CertificateDer<'static>);

impl CaCertificate {
    /// The last certificate, if it belongs to a CA or signs itself.
    pub fn of_chain(chain: &[CertificateDer<'static>]) -> Option<Self> {
        let last = chain.last()?;
        let (_, parsed) = X509Certificate::from_der(last).ok()?;
        let is_anchor = parsed.is_ca() || parsed.subject().as_raw() == parsed.issuer().as_raw();
        is_anchor.then(|| Self(last.clone()))
    }

    pub fn fingerprint(&self) -> [u8; 32] {
        sha256(&self.0)
    }

    pub fn pem(&self) -> String {
        let lines = self.0.chunks(PEM_COLUMNS / 4 * 3).map(|line| STANDARD.encode(line) + "\n");
        let lines: String = lines.collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }

    /// Connects to a node, and sends nothing but the handshake.
    ///
    /// # Errors
    /// The connection fails, or the CA with this fingerprint has not certified the node's host.
    pub async fn fetch(node: &Authority, fingerprint: [u8; 32]) -> io::Result<Self> {
        let provider = crypto_provider();
        let algorithms = provider.signature_verification_algorithms;
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(PinnedVerifier { fingerprint, algorithms }))
            .with_no_client_auth();
        config.alpn_protocols = vec![ALPN_GRPC.to_vec()];
        let host = node.host().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let socket = TcpStream::connect(node.as_str()).await?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let found = chain.iter().find(|one| sha256(one) == fingerprint).cloned();
        // The node may have closed the connection, if it requires a client certificate.
        let _ = stream.shutdown().await;
        found.map(Self).ok_or_else(|| io::Error::other(OTHER_CA_TEXT))
    }
}

/// The usual verification, with the certificate that has the fingerprint as the only root.
#[derive(Debug)]
struct PinnedVerifier {
    fingerprint: [u8; 32],
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca = others.iter().chain([own]).find(|one| sha256(one) == self.fingerprint);
        let mut roots = RootCertStore::empty();
        roots.add(ca.ok_or_else(|| Error::General(OTHER_CA_TEXT.to_owned()))?.clone())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), crypto_provider());
        let verifier = verifier.build().map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_server_cert(own, others, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// gRPC needs HTTP/2.
pub const ALPN_GRPC: &[u8] = b"h2";
