//! Reads certificates and keys from PEM files and makes TLS configurations of them. Everything that
//! would make a handshake fail is reported when the files are read.

use crate::tls::{
    ALPN_HTTP, ALPN_HTTP1, NodeTls, TlsConfigs,
    client_certificates::{self, ClientCertificateChecker, HandshakeVerifier},
    issuer::{name_chain_beside, name_chain_hosts},
    server_identity::ServerIdentity,
};
use base::clock::since_epoch;
use config::{ClientAuth, TlsSettings};
use protocol::{
    pem_files::{
        CertificateFileError, check_validity, crypto_provider, parse_first, read_chain,
        read_private_key,
    },
    pinned_ca::{ALPN_GRPC, CaCertificate},
};
use rustls::{
    ClientConfig, Error, InconsistentKeys, RootCertStore, ServerConfig,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};
use x509_parser::x509::X509Version;

/// The settings that name the files.
pub struct CertificateFiles {
    settings: TlsSettings,
    name_chain: PathBuf,
}

impl CertificateFiles {
    pub fn new(settings: &TlsSettings) -> Self {
        Self { settings: settings.clone(), name_chain: name_chain_beside(&settings.certificate) }
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let TlsSettings { certificate, key, client_ca, node_ca, .. } = &self.settings;
        [certificate, key, &self.name_chain].into_iter().chain(client_ca).chain(node_ca)
    }

    pub fn load(&self, now: SystemTime) -> Result<TlsConfigs, CertificateFileError> {
        let TlsSettings { certificate, key, client_ca, client_auth, node_ca } = &self.settings;
        let chain = read_chain(certificate)?;
        let expires = own_certificate_expiry(certificate, &chain, now)?;
        let identity = ServerIdentity::of(&parse_first(certificate, &chain)?);
        let ca = CaCertificate::of_chain(&chain);
        let certificate_of_node = OwnCertificate {
            file: certificate,
            key_file: key,
            key: read_private_key(key)?,
            name_chain: read_name_chain(certificate, &chain, now),
            chain,
        };
        let roots = |file: &Option<PathBuf>| file.as_deref().map(read_authorities).transpose();
        let (clients, nodes) = (roots(client_ca)?, roots(node_ca)?);
        let server =
            certificate_of_node.grpc_config(*client_auth, clients.as_ref(), nodes.as_ref())?;
        let judge = ClientCertificateChecker::new(*client_auth, clients.as_ref(), nodes.as_ref());
        let judge = judge.map_err(|error| certificate_of_node.describe_error(&error))?;
        let nodes = nodes.map(|roots| certificate_of_node.node_tls(&roots)).transpose()?;
        let mut http = server.clone();
        http.alpn_protocols = ALPN_HTTP.map(<[u8]>::to_vec).to_vec();
        let verified =
            clients.map(|roots| certificate_of_node.metrics_config(Some(&roots))).transpose()?;
        let numbers = (certificate_of_node.metrics_config(None)?, verified);
        let (server, http) = (Arc::new(server), Arc::new(http));
        Ok(TlsConfigs {
            grpc: server,
            http,
            metrics: numbers,
            client_checker: judge,
            node_tls: nodes,
            expires,
            identity,
            ca,
        })
    }
}

/// The certificate of this node.
struct OwnCertificate<'a> {
    file: &'a Path,
    key_file: &'a Path,
    chain: Vec<CertificateDer<'static>>,
    name_chain: Option<Vec<CertificateDer<'static>>>,
    key: PrivateKeyDer<'static>,
}

/// Gives a client that names a host the certificate without addresses, if there is one.
#[derive(Debug)]
struct ChainChoice {
    general: Arc<CertifiedKey>,
    by_name: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for ChainChoice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(hello.server_name().and(self.by_name.as_ref()).unwrap_or(&self.general).clone())
    }
}

/// The chain [for clients that name a host](name_chain_beside), if it is valid and fits `chain`.
pub fn read_name_chain(
    file: &Path,
    chain: &[CertificateDer<'static>],
    now: SystemTime,
) -> Option<Vec<CertificateDer<'static>>> {
    let hosts = |chain| Some(ServerIdentity::of(&parse_first(file, chain).ok()?).hosts);
    let wanted = name_chain_hosts(chain, &hosts(chain)?);
    let other = read_chain(&name_chain_beside(file)).ok()?;
    let is_valid = own_certificate_expiry(file, &other, now).is_ok();
    (is_valid && other.last() == chain.last() && hosts(&other)? == wanted).then(|| other.clone())
}

impl OwnCertificate<'_> {
    fn grpc_config(
        &self,
        mode: ClientAuth,
        clients: Option<&Arc<RootCertStore>>,
        nodes: Option<&Arc<RootCertStore>>,
    ) -> Result<ServerConfig, CertificateFileError> {
        let mut server = self.config_without_tickets(mode, clients, nodes)?;
        server.alpn_protocols = vec![ALPN_GRPC.to_vec()];
        // Stateless session tickets: a client may resume its session on another core. A reload of
        // the files makes them invalid.
        server.ticketer = ring::Ticketer::new().map_err(|error| self.describe_error(&error))?;
        Ok(server)
    }

    fn config_without_tickets(
        &self,
        mode: ClientAuth,
        clients: Option<&Arc<RootCertStore>>,
        nodes: Option<&Arc<RootCertStore>>,
    ) -> Result<ServerConfig, CertificateFileError> {
        let builder = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| self.describe_error(&error))?;
        let builder = match mode {
            ClientAuth::None => builder.with_no_client_auth(),
            _ => {
                let authorities = self.client_verifier(clients, nodes)?;
                builder
                    .with_client_cert_verifier(Arc::new(HandshakeVerifier::new(mode, authorities)))
            }
        };
        let certify = |chain: &Vec<_>| {
            CertifiedKey::from_der(chain.clone(), self.key.clone_key(), &crypto_provider())
                .map(Arc::new)
        };
        let mut server = builder.with_cert_resolver(Arc::new(ChainChoice {
            general: certify(&self.chain).map_err(|error| self.describe_error(&error))?,
            by_name: self.name_chain.as_ref().and_then(|chain| certify(chain).ok()),
        }));
        server.session_storage = Arc::new(NoServerSessionStorage {});
        // Clients on rustls or OpenSSL list AES-256 first, and encryption dominates a large read.
        server.ignore_client_order = true;
        Ok(server)
    }

    /// For the metrics port. `clients`: the authorities that sign allowed clients; `None` to allow
    /// all.
    fn metrics_config(
        &self,
        clients: Option<&Arc<RootCertStore>>,
    ) -> Result<Arc<ServerConfig>, CertificateFileError> {
        let mode = if clients.is_some() { ClientAuth::Verify } else { ClientAuth::None };
        // Without tickets, every connection shows its certificate.
        let mut server = self.config_without_tickets(mode, clients, None)?;
        server.alpn_protocols = vec![ALPN_HTTP1.to_vec()];
        Ok(Arc::new(server))
    }

    /// Verifies chains that end at any of these authorities.
    fn client_verifier(
        &self,
        clients: Option<&Arc<RootCertStore>>,
        nodes: Option<&Arc<RootCertStore>>,
    ) -> Result<Option<Arc<dyn ClientCertVerifier>>, CertificateFileError> {
        let stores = clients.into_iter().chain(nodes);
        let roots: Vec<_> = stores.flat_map(|store| store.roots.iter().cloned()).collect();
        if roots.is_empty() {
            return Ok(None);
        }
        let verifier = client_certificates::chain_verifier(Arc::new(RootCertStore { roots }));
        verifier.map(Some).map_err(|error| self.describe_error(&error))
    }

    fn node_tls(&self, roots: &Arc<RootCertStore>) -> Result<NodeTls, CertificateFileError> {
        let mut client = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| self.describe_error(&error))?
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|error| self.describe_error(&error))?;
        client.alpn_protocols = vec![ALPN_GRPC.to_vec()];
        let check = NodeCertificateCheck {
            file: self.file.to_owned(),
            chain: self.chain.clone(),
            roots: roots.clone(),
        };
        Ok(NodeTls { client: Arc::new(client), check })
    }

    fn describe_error(&self, error: &Error) -> CertificateFileError {
        match error {
            Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                CertificateFileError::KeyMismatch {
                    key: self.key_file.to_owned(),
                    certificate: self.file.to_owned(),
                }
            }
            // The certificates were parsed before, so the error is about the key.
            Error::General(error) => {
                CertificateFileError::Malformed(self.key_file.to_owned(), "the key", error.clone())
            }
            other => CertificateFileError::SetupFailed(self.file.to_owned(), other.to_string()),
        }
    }
}

/// Checks whether other nodes will accept this node's certificate.
pub(crate) struct NodeCertificateCheck {
    file: PathBuf,
    chain: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
}

impl NodeCertificateCheck {
    /// `as_client`: also check it as the certificate of a client.
    pub(crate) fn run(
        &self,
        host: &str,
        as_client: bool,
        now: SystemTime,
    ) -> Result<(), CertificateFileError> {
        let refused = |error: String| {
            CertificateFileError::RefusedByNodes(self.file.clone(), host.to_owned(), error)
        };
        let Some((certificate, rest)) = self.chain.split_first() else { return Ok(()) };
        let name = ServerName::try_from(host).map_err(|error| refused(error.to_string()))?;
        let now = to_unix_time(now);
        let server =
            WebPkiServerVerifier::builder_with_provider(self.roots.clone(), crypto_provider());
        let server = server.build().map_err(|error| refused(error.to_string()))?;
        let result = server.verify_server_cert(certificate, rest, &name, &[], now);
        result.map_err(|error| refused(error.to_string()))?;
        if as_client {
            let client = client_certificates::chain_verifier(self.roots.clone());
            let result = client.and_then(|by| by.verify_client_cert(certificate, rest, now));
            result.map_err(|error| refused(format!("as a client: {error}")))?;
        }
        Ok(())
    }
}

fn to_unix_time(time: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(since_epoch(time))
}

/// When this node's certificate expires.
fn own_certificate_expiry(
    file: &Path,
    chain: &[CertificateDer<'static>],
    now: SystemTime,
) -> Result<SystemTime, CertificateFileError> {
    let certificate = parse_first(file, chain)?;
    if certificate.version() != X509Version::V3 {
        return Err(CertificateFileError::WithoutExtensions(file.to_owned()));
    }
    check_validity(file, &certificate, now)
}

fn read_authorities(file: &Path) -> Result<Arc<RootCertStore>, CertificateFileError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_chain(file)? {
        roots.add(certificate).map_err(|error| {
            CertificateFileError::Malformed(file.to_owned(), "a certificate", error.to_string())
        })?;
    }
    Ok(Arc::new(roots))
}
