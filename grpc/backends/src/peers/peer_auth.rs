//! Authentication between nodes. A node sends a header with its name, the time, and a signature
//! (HMAC) of both names and the time, made with the secret that all nodes share. Without a secret,
//! the certificate of the node identifies it.

use base::clock::since_epoch;
use net::{
    auth::{BACKGROUND_HEADER, PEER_HEADER, UNLEASED_HEADER},
    tls::ClientCertificate,
};
use protocol::{connection::HeaderSource, error_status};
use ring::hmac;
use std::{sync::Arc, time::SystemTime};
use tonic::{Status, metadata::MetadataValue};

/// How far the clocks of two nodes may differ. A signature that was overheard is valid for as long.
const CLOCK_DIFFERENCE_SECONDS_MAX: u64 = 300;
/// Stands for the signature where the cluster has no secret.
const NO_SIGNATURE: &str = "-";

/// The secret that all nodes of a cluster share.
#[derive(Clone, derive_more::Debug)]
#[debug("Secret(…)")]
pub struct ClusterSecret(Option<hmac::Key>);

impl ClusterSecret {
    /// From the settings. An empty text means no secret: every header is accepted.
    pub fn new(text: &str) -> Self {
        Self((!text.is_empty()).then(|| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes())))
    }

    /// Derives a key for gossip; `None` without a secret.
    pub fn gossip_key(&self) -> Option<[u8; 32]> {
        self.derive_key(b"ringforge gossip key v1")
    }

    pub(super) fn derive_key(&self, purpose: &[u8]) -> Option<[u8; 32]> {
        hmac::sign(self.0.as_ref()?, purpose).as_ref().try_into().ok()
    }

    /// Makes the header for a call from one node to another.
    pub(crate) fn sign(&self, from: &str, to: &str, now: SystemTime) -> String {
        let seconds = since_epoch(now).as_secs();
        let code = match &self.0 {
            Some(key) => {
                let code = hmac::sign(key, signed_text(from, to, seconds).as_bytes());
                base::digest::hex(code.as_ref())
            }
            None => NO_SIGNATURE.to_owned(),
        };
        format!("v1 {from} {seconds} {code}")
    }

    /// Checks the header of a call to the node `to`, and returns the name of the caller.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn verify<'a>(
        &self,
        header: &'a str,
        to: &str,
        now: SystemTime,
    ) -> Result<&'a str, Status> {
        let denied = |why: &str| Err(Status::permission_denied(format!("{PEER_HEADER}: {why}")));
        let mut parts = header.split(' ');
        let all = (parts.next(), parts.next(), parts.next(), parts.next(), parts.next());
        let (Some("v1"), Some(from), Some(seconds), Some(code), None) = all else {
            return denied("malformed, or from another version");
        };
        let Some(key) = &self.0 else { return Ok(from) };
        let Ok(seconds) = seconds.parse::<u64>() else { return denied("malformed time") };
        if since_epoch(now).as_secs().abs_diff(seconds) > CLOCK_DIFFERENCE_SECONDS_MAX {
            return denied("the clocks of the two nodes differ by more than five minutes");
        }
        match decode_hex(code) {
            Some(code)
                if hmac::verify(key, signed_text(from, to, seconds).as_bytes(), &code).is_ok() =>
            {
                Ok(from)
            }
            _ => denied("the two nodes have different secrets (cluster.secret)"),
        }
    }
}

/// Signs each call from one node to another, and marks those that take no leases.
pub(super) fn sign_calls(secret: &ClusterSecret, from: &Arc<str>, to: &str) -> HeaderSource {
    let (secret, from, to) = (secret.clone(), from.clone(), to.to_owned());
    Arc::new(move |metadata| {
        let header = secret.sign(&from, &to, SystemTime::now());
        // Names of nodes are letters, digits and dots.
        let mut header = MetadataValue::try_from(header)
            .map_err(|_| Status::internal("a node's name can't be sent in a header"))?;
        header.set_sensitive(true);
        metadata.insert(PEER_HEADER, header);
        if !cache::cluster::requests_take_leases() {
            metadata.insert(UNLEASED_HEADER, MetadataValue::from_static("1"));
        }
        Ok(())
    })
}

/// Marks calls for which no client waits.
pub(super) fn mark_as_background(source: HeaderSource) -> HeaderSource {
    Arc::new(move |metadata| {
        metadata.insert(BACKGROUND_HEADER, MetadataValue::from_static("1"));
        source(metadata)
    })
}

/// Checks that the caller's certificate is valid for the endpoint of the node `from`, which is
/// known from gossip.
///
/// # Errors
/// PERMISSION_DENIED.
pub(crate) fn check_certificate(
    certificate: Option<&ClientCertificate>,
    from: &str,
    endpoint: &str,
) -> Result<(), Status> {
    let host = endpoint_host(endpoint);
    match certificate {
        Some(certificate) if certificate.is_of_node_at(host) => Ok(()),
        _ => {
            let why = format!("no certificate of {from}, which stands for {host:?}, was shown");
            Err(Status::permission_denied(error_status::shorten_message(format!(
                "{PEER_HEADER}: {why}"
            ))))
        }
    }
}

/// The host in HOST:PORT, without brackets.
pub fn endpoint_host(endpoint: &str) -> &str {
    let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn signed_text(from: &str, to: &str, seconds: u64) -> String {
    // Names contain no line breaks, which therefore separate the parts.
    format!("ringforge peer v1\n{from}\n{to}\n{seconds}")
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
    let digits = digits.filter(|digits| digits.len() % 2 == 0)?;
    let byte = |pair: &[u32]| u8::try_from(pair[0] << 4 | pair[1]).ok();
    digits.chunks(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_header_is_valid_only_for_its_secret_names_and_time() {
        let (right, wrong) =
            (ClusterSecret::new("a secret of the cluster"), ClusterSecret::new("another one"));
        let now = SystemTime::now();
        let header = right.sign("a", "b", now);
        assert_eq!(right.verify(&header, "b", now).unwrap(), "a");
        let later = now + Duration::from_secs(CLOCK_DIFFERENCE_SECONDS_MAX);
        assert_eq!(right.verify(&header, "b", later).unwrap(), "a");
        let forged = header.replace("v1 a", "v1 c");
        let cut = &header[..header.len() - 2];
        for (secret, header, to, at) in [
            (&wrong, header.as_str(), "b", now),
            (&right, &header, "c", now),
            (&right, &forged, "b", now),
            (&right, cut, "b", now),
            (&right, &header, "b", later + Duration::from_secs(2)),
            (&right, &header, "b", now - Duration::from_secs(CLOCK_DIFFERENCE_SECONDS_MAX + 2)),
            (&right, &ClusterSecret::new("").sign("a", "b", now), "b", now),
            (&right, "", "b", now),
            (&right, "v1 a", "b", now),
            (&right, "v2 a 1 00", "b", now),
            (&right, "v1 a x 00", "b", now),
        ] {
            let denied = secret.verify(header, to, at).unwrap_err();
            assert_eq!(denied.code(), tonic::Code::PermissionDenied, "{header}");
            assert!(!denied.message().contains("secret of"), "{denied}");
        }
    }

    #[test]
    fn the_host_is_what_precedes_the_port() {
        for (endpoint, expect) in [
            ("10.0.0.1:8980", "10.0.0.1"),
            ("[fd77::1]:8980", "fd77::1"),
            ("n1.example:8980", "n1.example"),
        ] {
            assert_eq!(endpoint_host(endpoint), expect);
        }
    }

    #[test]
    fn without_a_secret_every_header_is_accepted() {
        let none = ClusterSecret::new("");
        let now = SystemTime::now();
        assert_eq!(none.verify(&none.sign("a", "b", now), "b", now).unwrap(), "a");
    }
}
