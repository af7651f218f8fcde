//! A private CA and the node's certificate, for `ringforge init` and `ringforge renew`.

use crate::tls::{
    certificate_files::{parse_first, read_chain, read_private_key},
    pinned_ca::CaCertificate,
    server_identity::ServerIdentity,
};
use anyhow::{Context, anyhow, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls::pki_types::ServerName;
use std::{
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use uuid::Uuid;
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CA_DAYS: u32 = 20 * 365;
const NODE_DAYS: u32 = 365;
/// A random suffix follows, because browsers confuse CAs that have the same name.
const CA_NAME_PREFIX: &str = "ringforge CA ";

/// In PEM.
pub struct NewCertificates {
    pub ca: String,
    pub ca_key: String,
    /// The node's certificate, then that of the CA, which `ringforge login` needs.
    pub chain: String,
    pub key: String,
}

/// Creates a CA, and a certificate for these DNS names and IP addresses.
pub fn create_certificates(hosts: &[String], now: SystemTime) -> anyhow::Result<NewCertificates> {
    let ca_key = KeyPair::generate()?;
    let ca_params = ca_params(&format!("{CA_NAME_PREFIX}{}", Uuid::new_v4().simple()), now)?;
    let ca = ca_params.self_signed(&ca_key)?.pem();
    let key = KeyPair::generate()?;
    let chain = issue(hosts, &key, &Issuer::new(ca_params, &ca_key), now)? + &ca;
    Ok(NewCertificates { ca, ca_key: ca_key.serialize_pem(), chain, key: key.serialize_pem() })
}

/// The files of a certificate that [`create_certificates`] has made. It may have expired.
pub struct IssuedCertificate<'a> {
    pub chain: &'a Path,
    pub key: &'a Path,
    pub ca_key: &'a Path,
}

impl IssuedCertificate<'_> {
    /// A new chain for the same hosts and `more_hosts`. The key stays, so that one file changes.
    pub fn renew(&self, more_hosts: &[String], now: SystemTime) -> anyhow::Result<String> {
        let chain = read_chain(self.chain)?;
        let foreign = || {
            let file = self.chain.display();
            anyhow!("`ringforge init` did not issue {file}: get a new certificate from its CA")
        };
        let ca = CaCertificate::of_chain(&chain).ok_or_else(foreign)?;
        let (_, parsed_ca) = X509Certificate::from_der(&ca.0).map_err(|_| foreign())?;
        let name = parsed_ca.subject().iter_common_name().find_map(|name| name.as_str().ok());
        let name = name.filter(|name| name.starts_with(CA_NAME_PREFIX)).ok_or_else(foreign)?;
        let ca_end = u64::try_from(parsed_ca.validity().not_after.timestamp()).unwrap_or(0);
        ensure!(
            now + DAY * NODE_DAYS < UNIX_EPOCH + Duration::from_secs(ca_end),
            "the CA expires within a year: run `ringforge init` in a new directory"
        );
        let ca_key = read_key(self.ca_key).context("the CA's key (--ca-key)")?;
        ensure!(
            ca_key.subject_public_key_info() == parsed_ca.public_key().raw,
            "{} is not the key of the CA in {}",
            self.ca_key.display(),
            self.chain.display()
        );
        let mut hosts = ServerIdentity::of(&parse_first(self.chain, &chain)?).hosts;
        for host in more_hosts {
            if !hosts.contains(host) {
                hosts.push(host.clone());
            }
        }
        let issuer = Issuer::new(ca_params(name, now)?, &ca_key);
        Ok(issue(&hosts, &read_key(self.key)?, &issuer, now)? + &ca.pem())
    }
}

/// Checks a DNS name or an IP address, and returns it as a certificate has it.
pub fn parse_host(host: &str) -> Result<String, &'static str> {
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']).to_lowercase();
    let name = ServerName::try_from(host);
    let name = name.map_err(|_| "expected a DNS name or an IP address, without scheme or port")?;
    Ok(name.to_str().into_owned())
}

fn read_key(file: &Path) -> anyhow::Result<KeyPair> {
    KeyPair::try_from(&read_private_key(file)?).with_context(|| file.display().to_string())
}

fn ca_params(name: &str, now: SystemTime) -> anyhow::Result<CertificateParams> {
    let mut params = common_params(&[], name, now, CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn issue(
    hosts: &[String],
    key: &KeyPair,
    issuer: &Issuer<'_, &KeyPair>,
    now: SystemTime,
) -> anyhow::Result<String> {
    let mut params = common_params(hosts, "ringforge node", now, NODE_DAYS)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Nodes of a cluster are each other's clients.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(key, issuer)?.pem())
}

fn common_params(
    hosts: &[String],
    name: &str,
    now: SystemTime,
    days: u32,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // The default follows from the key, and Firefox refuses a serial number that it has seen.
    params.serial_number = Some(Uuid::new_v4().as_bytes().to_vec().into());
    let now = rcgen::date_time_ymd(1970, 1, 1) + now.duration_since(UNIX_EPOCH)?;
    // The clock of a client may be behind.
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::certificate_files::CertificateFiles;
    use config::{ClientAuth, TlsSettings};
    use std::fs;

    #[test]
    fn an_expired_certificate_is_renewed_only_with_the_key_of_its_ca() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            directory.path().join(name)
        };
        let now = SystemTime::now();
        let made = create_certificates(&["a.example".into()], now - DAY * 400).unwrap();
        let (chain, key) = (write("chain", &made.chain), write("key", &made.key));
        let files = CertificateFiles::new(&TlsSettings {
            certificate: chain.clone(),
            key: key.clone(),
            client_ca: None,
            client_auth: ClientAuth::None,
            node_ca: Some(write("ca", &made.ca)),
        });
        assert!(files.load(now).is_err());
        let renew = |ca_key: &Path, now| {
            IssuedCertificate { chain: &chain, key: &key, ca_key }.renew(&["::1".into()], now)
        };
        assert!(renew(&key, now).unwrap_err().to_string().contains("is not the key of the CA"));
        let ca_key = write("ca.key", &made.ca_key);
        let late = renew(&ca_key, now + DAY * 18 * 365).unwrap_err();
        assert!(late.to_string().contains("the CA expires"));

        // Indented, as after a detour through YAML.
        write("chain", &format!("  {}", renew(&ca_key, now).unwrap().replace('\n', "\n  ")));
        let configs = files.load(now).unwrap();
        assert_eq!(configs.ca.unwrap().pem(), made.ca);
        let check = configs.node_tls.unwrap().check;
        for (host, is_valid) in [("a.example", true), ("::1", true), ("b.example", false)] {
            assert_eq!(check.run(host, true, now).is_ok(), is_valid, "{host}");
        }
    }
}
