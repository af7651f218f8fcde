//! TLS of the node: its own certificate, and the authorities for clients and other nodes.
//!
//! ```text
//!   files ── CertificateFiles::load ──► TlsConfigs ──► Tls: data cores, connections to nodes
//!     ▲                                     ▲
//!     └── changed, or SIGHUP ── CertificateReload
//! ```

pub(crate) mod certificate_files;
pub(crate) mod certificate_names;
pub(crate) mod client_certificates;
pub mod file_changes;
pub mod issuer;
pub(crate) mod reload;
pub(crate) mod server_identity;

pub(crate) use crate::tls::client_certificates::ClientCertificateChecker;
pub use crate::tls::{
    certificate_files::read_name_chain, client_certificates::ClientCertificate,
    reload::CertificateReload,
};

use crate::tls::{
    certificate_files::CertificateFiles, file_changes::FileWatcher, server_identity::ServerIdentity,
};
use config::{ClientAuth, TlsSettings};
use protocol::{
    connection::TlsSource,
    pem_files::CertificateFileError,
    pinned_ca::{ALPN_GRPC, CaCertificate},
};
use rustls::{ClientConfig, ServerConfig, ServerConnection, pki_types::UnixTime};
use std::{sync::Arc, time::SystemTime};
use tokio::sync::watch;

pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";
const ALPN_HTTP: [&[u8]; 2] = [ALPN_GRPC, ALPN_HTTP1];

/// The TLS configurations in use. Cheap to clone and usable on any thread.
#[derive(Clone, derive_more::Debug)]
#[debug("Tls({client_auth:?})")]
pub struct Tls {
    current: watch::Receiver<Arc<TlsConfigs>>,
    pub client_auth: ClientAuth,
}

/// Made from the files at one time.
pub struct TlsConfigs {
    pub grpc: Arc<ServerConfig>,
    /// For the HTTP cache, and for a gRPC port that serves pages.
    pub http: Arc<ServerConfig>,
    /// For the metrics port: without and with client certificates. The second is `None` without
    /// `tls.client_ca`.
    metrics: (Arc<ServerConfig>, Option<Arc<ServerConfig>>),
    pub(crate) client_checker: ClientCertificateChecker,
    /// For connections to other nodes.
    pub node_tls: Option<NodeTls>,
    /// When the node's own certificate expires.
    pub expires: SystemTime,
    pub identity: ServerIdentity,
    /// The last certificate of the chain, if clients can verify the node with it.
    pub ca: Option<CaCertificate>,
}

pub struct NodeTls {
    pub client: Arc<ClientConfig>,
    check: certificate_files::NodeCertificateCheck,
}

/// TLS of the metrics port.
pub struct MetricsTlsConfigs {
    tls: Tls,
    requires_certificate: bool,
}

impl MetricsTlsConfigs {
    /// For the next connection. `None` if the files no longer allow any.
    pub fn current_config(&self) -> Option<Arc<ServerConfig>> {
        let (open, verified) = &self.tls.current_configs().metrics;
        if self.requires_certificate { verified.clone() } else { Some(open.clone()) }
    }

    /// The certificate that the client of a connection has proven, if any.
    pub fn client_certificate(&self, session: &ServerConnection) -> Option<ClientCertificate> {
        let checker = &self.tls.current_configs().client_checker;
        checker.check_chain(session.peer_certificates()?, UnixTime::now()).ok()?
    }
}

impl Tls {
    /// For connections to other nodes.
    pub fn for_nodes(&self) -> TlsSource {
        const NO_CA: &str =
            "neither cluster.ca nor tls.client_ca provides a CA for node certificates";
        let tls = self.clone();
        Arc::new(move || match &tls.current_configs().node_tls {
            Some(nodes) => Ok(nodes.client.clone()),
            None => Err(std::io::Error::other(NO_CA)),
        })
    }

    /// Reads the files.
    ///
    /// # Errors
    /// Where a file can't be read or is invalid.
    pub fn open(settings: &TlsSettings) -> Result<(Self, CertificateReload), CertificateFileError> {
        let files = CertificateFiles::new(settings);
        let watcher = FileWatcher::new(files.paths());
        let configs = files.load(SystemTime::now())?;
        let (sender, current) = watch::channel(Arc::new(configs));
        let tls = Self { current, client_auth: settings.client_auth };
        Ok((tls, CertificateReload::new(files, watcher, sender)))
    }

    /// For the next connection.
    pub fn current_configs(&self) -> Arc<TlsConfigs> {
        self.current.borrow().clone()
    }

    pub fn for_metrics(&self, verify: bool) -> MetricsTlsConfigs {
        MetricsTlsConfigs { tls: self.clone(), requires_certificate: verify }
    }

    /// Whether nodes can authenticate each other by their certificates.
    pub fn can_prove_nodes(&self) -> bool {
        self.client_auth != ClientAuth::None && self.current_configs().node_tls.is_some()
    }

    /// Whether other nodes will accept this node's certificate if they reach it as `host`.
    pub fn check_as_node(&self, host: &str) -> Result<(), CertificateFileError> {
        let configs = self.current_configs();
        let Some(node_tls) = &configs.node_tls else { return Ok(()) };
        node_tls.check.run(host, self.can_prove_nodes(), SystemTime::now())
    }
}

#[cfg(test)]
pub mod tests;
