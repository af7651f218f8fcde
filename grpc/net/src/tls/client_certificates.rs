//! Checks certificates of clients and nodes against the authorities of the settings.

use crate::tls::certificate_names;
use config::ClientAuth;
use protocol::pem_files::crypto_provider;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::{danger::HandshakeSignatureValid, verify_server_name},
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use std::sync::Arc;

type ChainVerifier = Arc<dyn ClientCertVerifier>;

/// Checks the certificate of a connection after the handshake.
pub(crate) struct ClientCertificateChecker {
    mode: ClientAuth,
    client_verifier: Option<ChainVerifier>,
    node_verifier: Option<ChainVerifier>,
}

/// A certificate signed by an authority of the settings. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("ClientCertificate(of node: {})", _0.has_node_ca)]
pub struct ClientCertificate(Arc<CertificateDetails>);

struct CertificateDetails {
    certificate: CertificateDer<'static>,
    /// Signed by an authority of `tls.client_ca`.
    has_client_ca: bool,
    /// Signed by an authority of `tls.node_ca`.
    has_node_ca: bool,
    names: Vec<String>,
    /// SHA-256 of the certificate.
    fingerprint: [u8; 32],
}

impl ClientCertificate {
    fn new(certificate: &CertificateDer<'_>, of_client: bool, of_node: bool) -> Self {
        let hash = ring::digest::digest(&ring::digest::SHA256, certificate);
        let mut fingerprint = [0; 32];
        fingerprint.copy_from_slice(hash.as_ref());
        let names = certificate_names::certificate_names(certificate);
        let certificate = certificate.clone().into_owned();
        Self(Arc::new(CertificateDetails {
            certificate,
            has_client_ca: of_client,
            has_node_ca: of_node,
            names,
            fingerprint,
        }))
    }

    /// Whether it proves the names of a client.
    pub(crate) fn is_signed_by_client_ca(&self) -> bool {
        self.0.has_client_ca
    }

    /// Alternative names, or the common name.
    pub fn names(&self) -> &[String] {
        &self.0.names
    }

    /// SHA-256 of the certificate.
    pub fn fingerprint(&self) -> &[u8; 32] {
        &self.0.fingerprint
    }

    /// Whether it belongs to the node that others reach as `host`.
    pub fn is_of_node_at(&self, host: &str) -> bool {
        let Ok(name) = ServerName::try_from(host) else { return false };
        let parsed = ParsedCertificate::try_from(&self.0.certificate);
        self.0.has_node_ca && parsed.is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok())
    }
}

impl ClientCertificateChecker {
    pub(crate) fn new(
        mode: ClientAuth,
        clients: Option<&Arc<RootCertStore>>,
        nodes: Option<&Arc<RootCertStore>>,
    ) -> Result<Self, Error> {
        let verifier = |roots: &Arc<RootCertStore>| chain_verifier(roots.clone());
        Ok(Self {
            mode,
            client_verifier: clients.map(verifier).transpose()?,
            node_verifier: nodes.map(verifier).transpose()?,
        })
    }

    /// The certificate that a chain proves. The node calls this for every connection, because a
    /// resumed session skips the verifier of the handshake.
    ///
    /// # Errors
    /// Where the settings require a certificate that the client does not have.
    pub(crate) fn check_chain(
        &self,
        chain: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Result<Option<ClientCertificate>, Error> {
        let Some((certificate, intermediates)) = chain.split_first() else {
            return match self.mode {
                ClientAuth::None | ClientAuth::Request => Ok(None),
                ClientAuth::Require | ClientAuth::Verify => Err(Error::NoCertificatesPresented),
            };
        };
        let check = |verifier: &Option<ChainVerifier>| match verifier {
            Some(verifier) => {
                verifier.verify_client_cert(certificate, intermediates, now).map(|_| ())
            }
            None => Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        };
        let (client, node) = (check(&self.client_verifier), check(&self.node_verifier));
        if client.is_err() && node.is_err() {
            return match self.mode {
                ClientAuth::Verify => client.map(|()| None),
                _ => Ok(None),
            };
        }
        Ok(Some(ClientCertificate::new(certificate, client.is_ok(), node.is_ok())))
    }
}

pub(crate) fn chain_verifier(roots: Arc<RootCertStore>) -> Result<ChainVerifier, Error> {
    let builder = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider());
    builder.build().map_err(|error| Error::General(error.to_string()))
}

/// Verifies clients during the handshake. rustls always checks that a client has the key of its
/// certificate.
#[derive(Debug)]
pub(crate) struct HandshakeVerifier {
    mode: ClientAuth,
    authorities: Option<ChainVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl HandshakeVerifier {
    pub(crate) fn new(mode: ClientAuth, authorities: Option<ChainVerifier>) -> Self {
        let algorithms = crypto_provider().signature_verification_algorithms;
        Self { mode, authorities, algorithms }
    }
}

impl ClientCertVerifier for HandshakeVerifier {
    fn client_auth_mandatory(&self) -> bool {
        matches!(self.mode, ClientAuth::Require | ClientAuth::Verify)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        match &self.authorities {
            // Clients with several certificates choose one by these names. With `require`, any
            // certificate is allowed.
            Some(authorities) if self.mode != ClientAuth::Require => {
                authorities.root_hint_subjects()
            }
            _ => &[],
        }
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match (&self.authorities, self.mode) {
            (Some(authorities), ClientAuth::Verify) => {
                authorities.verify_client_cert(certificate, intermediates, now)
            }
            (None, ClientAuth::Verify) => {
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
            }
            // [`ClientCertificateChecker`] checks it after the handshake.
            _ => Ok(ClientCertVerified::assertion()),
        }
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
