//! What a client must know about this node's certificate in order to connect: the hosts for which
//! it is valid, and whether the client needs the certificate of the CA.

use std::net::IpAddr;
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
};

/// The policies of the CA/Browser Forum. Its Baseline Requirements put one of them into every
/// publicly trusted certificate.
const PUBLIC_POLICY_PREFIX: &str = "2.23.140.1.";
const LOCALHOST: &str = "localhost";

#[derive(Clone, Debug, Default)]
pub struct ServerIdentity {
    /// DNS names in lower case, wildcards included, then IP addresses.
    pub(crate) hosts: Vec<String>,
    /// Whether a public CA has signed the certificate.
    pub is_publicly_trusted: bool,
}

impl ServerIdentity {
    pub fn of(certificate: &X509Certificate<'_>) -> Self {
        let (mut identity, mut addresses) = (Self::default(), Vec::new());
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    for name in &names.general_names {
                        match name {
                            GeneralName::DNSName(host) => identity.hosts.push(host.to_lowercase()),
                            GeneralName::IPAddress(bytes) => addresses.extend(ip_address(bytes)),
                            _ => {}
                        }
                    }
                }
                ParsedExtension::CertificatePolicies(policies) => {
                    let mut ids = policies.iter().map(|policy| policy.policy_id.to_id_string());
                    identity.is_publicly_trusted =
                        ids.any(|id| id.starts_with(PUBLIC_POLICY_PREFIX));
                }
                _ => {}
            }
        }
        identity.hosts.extend(addresses.iter().map(IpAddr::to_string));
        identity
    }

    pub fn is_valid_for(&self, host: &str) -> bool {
        !self.hosts.is_empty() && self.choose_host(host).eq_ignore_ascii_case(host)
    }

    /// A host for which the certificate is valid: `preferred` if possible, otherwise one that is a
    /// loopback host exactly if `preferred` is. A certificate without hosts yields `preferred`.
    pub fn choose_host(&self, preferred: &str) -> String {
        let preferred = preferred.to_lowercase();
        let is_address = preferred.parse::<IpAddr>().is_ok();
        let label = preferred.split('.').next().filter(|_| !is_address).unwrap_or("ringforge");
        let expand = |host: &String| match host.strip_prefix("*.") {
            Some(domain) => (true, format!("{label}.{domain}")),
            None => (false, host.clone()),
        };
        let best = self.hosts.iter().map(expand).min_by_key(|(is_wildcard, host)| {
            (*host != preferred, is_loopback(host) != is_loopback(&preferred), *is_wildcard)
        });
        best.map_or_else(|| preferred.clone(), |(_, host)| host)
    }
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn is_loopback(host: &str) -> bool {
    host == LOCALHOST || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, CustomExtension, KeyPair};
    use x509_parser::prelude::FromDer;

    fn identity(hosts: &str, extensions: Vec<CustomExtension>) -> ServerIdentity {
        let hosts: Vec<String> = hosts.split_whitespace().map(str::to_owned).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.custom_extensions = extensions;
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        ServerIdentity::of(&X509Certificate::from_der(certificate.der()).unwrap().1)
    }

    #[test]
    fn the_chosen_host_is_valid_for_the_certificate() {
        for (hosts, preferred, expected) in [
            ("cache.example 192.0.2.7", "192.0.2.7", "192.0.2.7"),
            ("192.0.2.7 Cache.example", "vm-3", "cache.example"),
            ("localhost cache.example", "vm-3", "cache.example"),
            ("cache.example localhost", "127.0.0.1", "localhost"),
            ("localhost 2001:db8::7", "vm-3", "2001:db8::7"),
            ("cache.example *.nodes.example", "n1.nodes.example", "n1.nodes.example"),
            ("*.nodes.example cache.example", "n1", "cache.example"),
            ("*.nodes.example", "n1", "n1.nodes.example"),
            ("", "n1", "n1"),
        ] {
            assert_eq!(identity(hosts, Vec::new()).choose_host(preferred), expected, "{hosts}");
        }
    }

    #[test]
    fn a_policy_of_the_ca_browser_forum_marks_a_public_certificate() {
        // certificatePolicies with 2.23.140.1.2.1, "domain validated".
        let policies = vec![0x30, 10, 0x30, 8, 6, 6, 0x67, 0x81, 0x0c, 1, 2, 1];
        let extension = CustomExtension::from_oid_content(&[2, 5, 29, 32], policies);
        assert!(identity("cache.example", vec![extension]).is_publicly_trusted);
        assert!(!identity("cache.example", Vec::new()).is_publicly_trusted);
    }
}
