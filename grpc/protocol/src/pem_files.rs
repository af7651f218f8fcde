//! Reads certificates and keys from PEM files.

use rustls::{
    CipherSuite,
    crypto::{CryptoProvider, ring},
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};
use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};
use x509_parser::{
    certificate::{Validity, X509Certificate},
    prelude::FromDer,
};

/// Four times the size of a file with all public authorities.
const PEM_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum CertificateFileError {
    #[error("can't read {0}: {1}")]
    Unreadable(PathBuf, io::Error),
    #[error("{0} is empty")]
    Empty(PathBuf),
    #[error("{0} is larger than {PEM_BYTES_MAX} bytes")]
    TooLarge(PathBuf),
    #[error("{0} contains no PEM {1} (-----BEGIN …)")]
    NotPem(PathBuf, &'static str),
    #[error("{0}: {1} can't be read: {2}")]
    Malformed(PathBuf, &'static str, String),
    #[error("{0}: the key is encrypted; provide one without a password")]
    EncryptedKey(PathBuf),
    /// Certificate and key do not belong together.
    #[error("{key} is not the private key of {certificate}")]
    KeyMismatch { key: PathBuf, certificate: PathBuf },
    #[error("{0}: the certificate expired at {when}", when = shown(*.1))]
    Expired(PathBuf, SystemTime),
    #[error("{0}: the certificate is not valid until {when}", when = shown(*.1))]
    NotYetValid(PathBuf, SystemTime),
    /// What `openssl x509 -req` makes if nobody names extensions: X.509 version 1.
    #[error("{0}: clients refuse a certificate without extensions: sign it with a subjectAltName")]
    WithoutExtensions(PathBuf),
    /// Other nodes would refuse this node's certificate.
    #[error("{0}: peers, which reach this node as {1:?}, would refuse the certificate: {2}")]
    RefusedByNodes(PathBuf, String, String),
    #[error("{0}: {1}")]
    SetupFailed(PathBuf, String),
}

/// For messages.
pub fn shown(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

pub fn crypto_provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "ring is the project's provider; it has no post-quantum keys")]
    let mut provider = ring::default_provider();
    // AES-128 is secure, and takes 10 rounds instead of the 14 of AES-256.
    provider.cipher_suites.sort_by_key(|suite| !is_aes_128(suite.suite()));
    Arc::new(provider)
}

fn is_aes_128(suite: CipherSuite) -> bool {
    matches!(
        suite,
        CipherSuite::TLS13_AES_128_GCM_SHA256
            | CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
            | CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
    )
}

/// When the first certificate of a file expires.
///
/// # Errors
/// Where the file is invalid, or the certificate is not valid now.
pub fn certificate_expiry(
    file: &Path,
    now: SystemTime,
) -> Result<SystemTime, CertificateFileError> {
    let chain = read_chain(file)?;
    let certificate = parse_first(file, &chain)?;
    check_validity(file, &certificate, now)
}

pub fn parse_first<'a>(
    file: &Path,
    chain: &'a [CertificateDer<'static>],
) -> Result<X509Certificate<'a>, CertificateFileError> {
    let Some(certificate) = chain.first() else {
        return Err(CertificateFileError::NotPem(file.to_owned(), "certificate"));
    };
    let parsed = X509Certificate::from_der(certificate);
    parsed.map(|(_, certificate)| certificate).map_err(|_| {
        let error = "it is damaged".to_owned();
        CertificateFileError::Malformed(file.to_owned(), "the certificate", error)
    })
}

/// Returns the end of a certificate that is valid now.
pub fn check_validity(
    file: &Path,
    certificate: &X509Certificate<'_>,
    now: SystemTime,
) -> Result<SystemTime, CertificateFileError> {
    let Validity { not_before, not_after } = certificate.validity();
    let [begin, end] = [not_before, not_after].map(|time| {
        SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
    });
    if now > end {
        return Err(CertificateFileError::Expired(file.to_owned(), end));
    }
    if now < begin {
        return Err(CertificateFileError::NotYetValid(file.to_owned(), begin));
    }
    Ok(end)
}

pub fn read_chain(file: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateFileError> {
    let text = read_pem(file)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match chain {
        Ok(chain) if chain.is_empty() => {
            Err(CertificateFileError::NotPem(file.to_owned(), "certificate"))
        }
        Ok(chain) => Ok(chain),
        Err(error) => Err(CertificateFileError::Malformed(
            file.to_owned(),
            "the certificate",
            describe_pem_error(&error),
        )),
    }
}

pub fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, CertificateFileError> {
    let text = read_pem(file)?;
    match PrivateKeyDer::from_pem_slice(&text) {
        Ok(key) => Ok(key),
        Err(pem::Error::NoItemsFound) if contains_text(&text, "BEGIN ENCRYPTED PRIVATE KEY") => {
            Err(CertificateFileError::EncryptedKey(file.to_owned()))
        }
        Err(pem::Error::NoItemsFound) => {
            Err(CertificateFileError::NotPem(file.to_owned(), "private key"))
        }
        Err(error) => Err(CertificateFileError::Malformed(
            file.to_owned(),
            "the key",
            describe_pem_error(&error),
        )),
    }
}

/// The error without the content of the file, which may be a key.
fn describe_pem_error(error: &pem::Error) -> String {
    let error = match error {
        pem::Error::MissingSectionEnd { .. } => "its -----END line is missing",
        pem::Error::IllegalSectionStart { .. } => "its -----BEGIN line is damaged",
        pem::Error::Base64Decode(_) => "it is not valid base64",
        _ => "it is damaged",
    };
    error.to_owned()
}

/// PEM that was copied from YAML or a page is often indented.
pub fn unindent(text: &[u8]) -> Vec<u8> {
    let lines: Vec<_> = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect();
    lines.join(&b'\n')
}

fn contains_text(text: &[u8], mark: &str) -> bool {
    text.windows(mark.len()).any(|window| window == mark.as_bytes())
}

fn read_pem(file: &Path) -> Result<Vec<u8>, CertificateFileError> {
    let unreadable = |error| CertificateFileError::Unreadable(file.to_owned(), error);
    let mut text = Vec::new();
    let open = File::open(file).map_err(unreadable)?;
    open.take(PEM_BYTES_MAX + 1).read_to_end(&mut text).map_err(unreadable)?;
    match text.len() {
        0 => Err(CertificateFileError::Empty(file.to_owned())),
        len if len as u64 > PEM_BYTES_MAX => Err(CertificateFileError::TooLarge(file.to_owned())),
        _ => Ok(unindent(&text)),
    }
}
