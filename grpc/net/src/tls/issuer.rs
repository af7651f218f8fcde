//! A private CA and the certificates of nodes, for `ringforge init`, `join` and `renew`.
//!
//! Only DNS names have name constraints, because BoringSSL refuses any chain with constraints on
//! addresses if the node has one. The CA lists its networks as URIs, and [`PrivateCa::issue`]
//! enforces them. A CA of 1.1.0 has such constraints, so its nodes also get a
//! [certificate without addresses](name_chain_beside).

use crate::tls::server_identity::ServerIdentity;
use anyhow::{Context, anyhow, ensure};
use ipnet::IpNet;
use proto::node::CertificateRequest;
use protocol::{
    pem_files::{crypto_provider, parse_first, read_chain, read_private_key},
    pinned_ca::CaCertificate,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, PublicKeyData,
    SanType, SignatureAlgorithm,
};
use rustls::{
    RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use uuid::Uuid;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CA_DAYS: u32 = 20 * 365;
const NODE_DAYS: u32 = 365;
/// A random suffix follows, because browsers confuse CAs that have the same name.
const CA_NAME_PREFIX: &str = "ringforge CA ";
pub const CA_KEY_FILE: &str = "ca.key";
/// Machines that join have addresses that no one knows beforehand. No public site has one of these.
const PRIVATE_HOSTS: [&str; 8] = [
    "localhost",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1",
    "fc00::/7",
];
const NETWORK_URI_PREFIX: &str = "urn:ringforge:network:";
const HOSTS_MAX: usize = 100;

/// In PEM.
pub struct NewCertificates {
    pub ca: String,
    pub ca_key: String,
    /// The node's certificate, then that of the CA, which `ringforge login` needs.
    pub chain: String,
    pub key: String,
}

/// Creates a CA, and a certificate for these DNS names and IP addresses. The CA can certify only
/// them, their subdomains, private addresses, and the domains and networks in `permitted`.
pub fn create_certificates(
    hosts: &[String],
    permitted: &[String],
    now: SystemTime,
) -> anyhow::Result<NewCertificates> {
    let ca_key = KeyPair::generate()?;
    let mut params = ca_params(&format!("{CA_NAME_PREFIX}{}", Uuid::new_v4().simple()), now)?;
    let names = hosts.iter().chain(permitted).map(String::as_str).chain(PRIVATE_HOSTS);
    let (mut permitted_subtrees, mut networks) = (Vec::new(), Vec::new());
    for name in names {
        if let Ok(network) = name.parse().or_else(|_| name.parse::<IpAddr>().map(IpNet::from)) {
            let uri = format!("{NETWORK_URI_PREFIX}{network}");
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
            networks.push(network);
            continue;
        }
        let invalid = || anyhow!("{name} is neither a domain nor a network such as 203.0.113.0/24");
        let domain = parse_host(name).map_err(|_| invalid())?;
        permitted_subtrees.push(GeneralSubtree::DnsName(domain.trim_start_matches("*.").into()));
    }
    params.name_constraints =
        Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    let certificate = CaCertificate(params.self_signed(&ca_key)?.der().clone());
    let ca_key_text = ca_key.serialize_pem();
    let ca = PrivateCa { certificate, networks, issuer: Issuer::new(params, ca_key) };
    let (key, request) = create_key(hosts.to_vec())?;
    let chain = ca.issue(&request, now)?;
    Ok(NewCertificates { ca: ca.certificate.pem(), ca_key: ca_key_text, chain, key })
}

/// A new private key in PEM, and the request for its certificate.
pub fn create_key(hosts: Vec<String>) -> anyhow::Result<(String, CertificateRequest)> {
    let key = KeyPair::generate()?;
    Ok((key.serialize_pem(), CertificateRequest { public_key: key.der_bytes().to_vec(), hosts }))
}

/// The request for a certificate like the current one, which may have expired. The key stays, so
/// that one file changes.
pub fn renewal_request(chain: &Path, key: &Path) -> anyhow::Result<CertificateRequest> {
    let hosts = ServerIdentity::of(&parse_first(chain, &read_chain(chain)?)?).hosts;
    Ok(CertificateRequest { public_key: read_key(key)?.der_bytes().to_vec(), hosts })
}

pub fn ca_key_beside(chain: &Path) -> PathBuf {
    chain.with_file_name(CA_KEY_FILE)
}

/// The file of the chain for clients that name a host, if [`name_chain_hosts`] has any.
pub fn name_chain_beside(chain: &Path) -> PathBuf {
    chain.with_added_extension("by-name")
}

/// The DNS names among `hosts`, if those include addresses and the chain's CA constrains them.
pub fn name_chain_hosts(chain: &[CertificateDer<'static>], hosts: &[String]) -> Vec<String> {
    let ca = chain.last().and_then(|ca| X509Certificate::from_der(ca).ok());
    let is_old = |(_, ca): (_, X509Certificate<'_>)| {
        let has_constraints = ca.name_constraints().is_ok_and(|it| it.is_some());
        own_ca_name(&ca).is_some() && has_constraints && networks_of(&ca).is_empty()
    };
    let names: Vec<_> = hosts.iter().filter(|it| it.parse::<IpAddr>().is_err()).cloned().collect();
    if names.len() < hosts.len() && ca.is_some_and(is_old) { names } else { Vec::new() }
}

/// Whether the chain ends with a CA of `ringforge init`.
pub fn is_from_init(chain: &[CertificateDer<'static>]) -> bool {
    let ca = chain.last().and_then(|ca| X509Certificate::from_der(ca).ok());
    ca.is_some_and(|(_, ca)| own_ca_name(&ca).is_some())
}

fn own_ca_name<'a>(ca: &'a X509Certificate<'_>) -> Option<&'a str> {
    let name = ca.subject().iter_common_name().find_map(|name| name.as_str().ok());
    name.filter(|name| name.starts_with(CA_NAME_PREFIX))
}

fn networks_of(ca: &X509Certificate<'_>) -> Vec<IpNet> {
    let names = ca.subject_alternative_name().ok().flatten();
    let network = |name: &GeneralName<'_>| match name {
        GeneralName::URI(uri) => uri.strip_prefix(NETWORK_URI_PREFIX)?.parse().ok(),
        _ => None,
    };
    names.iter().flat_map(|names| &names.value.general_names).filter_map(network).collect()
}

struct PublicKey<'a>(&'a [u8], &'static SignatureAlgorithm);

impl<'a> PublicKey<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let algorithm = match (bytes.len(), bytes.first()?) {
            (32, _) => &rcgen::PKCS_ED25519,
            (65, 4) => &rcgen::PKCS_ECDSA_P256_SHA256,
            (97, 4) => &rcgen::PKCS_ECDSA_P384_SHA384,
            (256..=1100, 0x30) => &rcgen::PKCS_RSA_SHA256,
            _ => return None,
        };
        Some(Self(bytes, algorithm))
    }
}

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.1
    }
}

/// A CA that [`create_certificates`] has made.
pub struct PrivateCa {
    pub certificate: CaCertificate,
    /// Empty if the certificate has constraints on addresses.
    networks: Vec<IpNet>,
    issuer: Issuer<'static, KeyPair>,
}

impl PrivateCa {
    /// `chain_file`: a certificate that it has issued.
    pub fn open(chain_file: &Path, key_file: &Path, now: SystemTime) -> anyhow::Result<Self> {
        let chain = read_chain(chain_file)?;
        let foreign = || {
            let file = chain_file.display();
            anyhow!("`ringforge init` did not issue {file}: get certificates from its CA")
        };
        let ca = CaCertificate::of_chain(&chain).ok_or_else(foreign)?;
        let (_, parsed_ca) = X509Certificate::from_der(&ca.0).map_err(|_| foreign())?;
        let name = own_ca_name(&parsed_ca).ok_or_else(foreign)?;
        let ca_end = u64::try_from(parsed_ca.validity().not_after.timestamp()).unwrap_or(0);
        ensure!(
            now + DAY * NODE_DAYS < UNIX_EPOCH + Duration::from_secs(ca_end),
            "the CA expires within a year: run `ringforge init` in a new directory"
        );
        let ca_key = read_key(key_file).context("the CA's key")?;
        ensure!(
            ca_key.subject_public_key_info() == parsed_ca.public_key().raw,
            "{} is not the key of the CA in {}",
            key_file.display(),
            chain_file.display()
        );
        let issuer = Issuer::new(ca_params(name, now)?, ca_key);
        Ok(Self { certificate: ca.clone(), networks: networks_of(&parsed_ca), issuer })
    }

    /// A node's chain in PEM. Fails if clients would refuse it.
    pub fn issue(&self, request: &CertificateRequest, now: SystemTime) -> anyhow::Result<String> {
        ensure!((1..=HOSTS_MAX).contains(&request.hosts.len()), "expected 1 to {HOSTS_MAX} hosts");
        let key = PublicKey::parse(&request.public_key);
        let key = key.context("the node's key must be of the type P-256, P-384, Ed25519 or RSA")?;
        let mut hosts = Vec::new();
        for host in &request.hosts {
            let host = parse_host(host).map_err(|why| anyhow!(why))?;
            hosts.extend((!hosts.contains(&host)).then_some(host));
        }
        let mut params = common_params(&hosts, now, NODE_DAYS)?;
        // GnuTLS would hold a common name against the constraints, if there is no DNS name.
        params.distinguished_name.push(DnType::OrganizationName, "ringforge node");
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Nodes of a cluster are each other's clients.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let issued = params.signed_by(&key, &self.issuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.0.clone())?;
        let verified = verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(issued.der())?,
            &roots,
            &[],
            UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH)?),
            crypto_provider().signature_verification_algorithms.all,
        );
        let is_permitted = |ip: IpAddr| self.networks.iter().any(|network| network.contains(&ip));
        let mut addresses = hosts.iter().filter_map(|host| host.parse().ok());
        let has_permitted_addresses = self.networks.is_empty() || addresses.all(is_permitted);
        verified.ok().filter(|()| has_permitted_addresses).with_context(|| {
            format!(
                "the CA can't certify all of {}: it is limited to private addresses, and to what \
                 `ringforge init` got as --host or --permit, with their subdomains",
                hosts.join(", ")
            )
        })?;
        Ok(issued.pem() + &self.certificate.pem())
    }
}

/// Checks a DNS name, a wildcard or an IP address, and returns it as a certificate has it.
pub fn parse_host(host: &str) -> Result<String, &'static str> {
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']).to_lowercase();
    let domain = host.strip_prefix("*.");
    let name = ServerName::try_from(domain.unwrap_or(&host));
    let name = name.map_err(|_| "expected a DNS name or an IP address, without scheme or port")?;
    match (domain, &name) {
        (None, _) => Ok(name.to_str().into_owned()),
        (Some(domain), ServerName::DnsName(_)) if domain.contains('.') => Ok(host.clone()),
        _ => Err("expected a wildcard such as *.nodes.example"),
    }
}

fn read_key(file: &Path) -> anyhow::Result<KeyPair> {
    KeyPair::try_from(&read_private_key(file)?).with_context(|| file.display().to_string())
}

fn ca_params(name: &str, now: SystemTime) -> anyhow::Result<CertificateParams> {
    let mut params = common_params(&[], now, CA_DAYS)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn common_params(
    hosts: &[String],
    now: SystemTime,
    days: u32,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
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
    fn a_ca_certifies_no_unrelated_site() {
        let (directory, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
        let hosts = ["a.example", "*.nodes.test"].map(str::to_owned);
        let made = create_certificates(&hosts, &["203.0.113.0/24".into()], now).unwrap();
        let [chain, key] = ["chain", "key"].map(|name| directory.path().join(name));
        fs::write(&chain, made.chain).and(fs::write(&key, made.ca_key)).unwrap();
        let ca = PrivateCa::open(&chain, &key, now).unwrap();
        let issues =
            |host: &&str| ca.issue(&create_key(vec![(*host).into()]).unwrap().1, now).is_ok();
        assert!(
            ["n2.a.example", "n.nodes.test", "10.1.2.3", "fd00::1", "203.0.113.9"]
                .iter()
                .all(issues)
        );
        assert!(!["b.example", "xa.example", "198.51.100.1", "2001:db8::1"].iter().any(issues));
    }

    #[test]
    fn an_expired_certificate_is_renewed_only_with_the_key_of_its_ca() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            directory.path().join(name)
        };
        let now = SystemTime::now();
        let made = create_certificates(&["a.example".into()], &[], now - DAY * 400).unwrap();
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
            let mut request = renewal_request(&chain, &key)?;
            request.hosts.push("::1".into());
            PrivateCa::open(&chain, ca_key, now)?.issue(&request, now)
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
