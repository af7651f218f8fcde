//! The base of the HTTP clients of a node.

use protocol::pem_files::crypto_provider;
use rustls::crypto::CryptoProvider;
use std::sync::LazyLock;

/// The base of every HTTP client of the node: TLS by `ring`, and the node's user agent.
pub fn http_client_builder() -> reqwest::ClientBuilder {
    // reqwest panics without a default provider. An error means that one is installed already.
    let _already = CryptoProvider::clone(&crypto_provider()).install_default();
    let builder =
        reqwest::Client::builder().user_agent(concat!("ringforge/", env!("CARGO_PKG_VERSION")));
    // reqwest would refuse to build the client, although plain HTTP needs no certificates.
    if *HAS_SYSTEM_CERTIFICATES { builder } else { builder.tls_certs_only([]) }
}

static HAS_SYSTEM_CERTIFICATES: LazyLock<bool> = LazyLock::new(|| {
    let has_any = !rustls_native_certs::load_native_certs().certs.is_empty();
    if !has_any {
        tracing::warn!(
            "this system has no CA certificates, so it trusts no HTTPS server: install \
             ca-certificates, or set SSL_CERT_FILE"
        );
    }
    has_any
});
