//! TLS on the gRPC port: which certificates each `tls.client_auth` accepts, how refusals are
//! reported, renewed certificates, and TLS between nodes.

mod bad_handshakes;
mod certificate_files;
mod cluster;
mod commands;
mod connections;
mod grpcio;

use ringforge_tests::{Node, certificates::Certificates};
use tempfile::TempDir;

/// A directory for the store of a node, and certificates.
struct Fixture {
    directory: TempDir,
    certificates: Certificates,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let certificates = Certificates::new(&directory.path().join("certificates"));
        Self { directory, certificates }
    }

    fn certificate_path(&self, name: &str) -> String {
        self.certificates.path(name).to_str().unwrap().to_owned()
    }

    /// Settings of a node with the certificate `name`.
    fn settings(&self, name: &str, client_auth: &str) -> Vec<(String, String)> {
        let mut settings = vec![
            ("TLS__CERTIFICATE".to_owned(), self.certificate_path(&format!("{name}.pem"))),
            ("TLS__KEY".to_owned(), self.certificate_path(&format!("{name}.key"))),
            ("TLS__CLIENT_AUTH".to_owned(), client_auth.to_owned()),
        ];
        if client_auth != "none" {
            settings.push(("TLS__CLIENT_CA".to_owned(), self.certificate_path("ca.pem")));
        }
        settings
    }

    /// Starts a node with the certificate `name`.
    fn start_with_tls(&self, name: &str, client_auth: &str, more: &[(&str, &str)]) -> Node {
        let tls = self.settings(name, client_auth);
        let mut settings: Vec<_> = tls.iter().map(|(key, value)| (&**key, &**value)).collect();
        settings.extend(more);
        Node::start_with(&self.directory.path().join("store"), &settings)
    }
}
