//! Checks that the certificates in the settings can be used, and when they expire.

use client::doctor::findings::Findings;
use config::NodeSettings;
use protocol::pem_files::certificate_expiry;
use std::{
    path::Path,
    time::{Duration, SystemTime},
};

/// A certificate that expires within this time gets a warning.
const ENDS_SOON: Duration = Duration::from_secs(30 * 24 * 60 * 60);
const DAY: u64 = 24 * 60 * 60;

pub(crate) fn check(findings: &mut Findings, config: &NodeSettings) {
    let tls = config.tls.as_ref();
    let files = [
        ("tls.certificate", tls.map(|tls| &tls.certificate)),
        ("tls.client_ca", tls.and_then(|tls| tls.client_ca.as_ref())),
        ("cluster.ca", config.cluster.ca.as_ref()),
        ("backing.ca", config.backing.ca.as_ref()),
        ("backing.certificate", config.backing.certificate.as_ref()),
        ("traces.ca", config.traces.ca.as_ref()),
    ];
    for (key, file) in files {
        if let Some(file) = file {
            check_expiry(findings, key, file, SystemTime::now());
        }
    }
}

fn check_expiry(findings: &mut Findings, key: &'static str, file: &Path, now: SystemTime) {
    let expiry = match certificate_expiry(file, now) {
        Ok(expiry) => expiry,
        Err(error) => {
            let remedy = format!("set {key} to a PEM file with a valid certificate");
            return findings.error(key, error.to_string(), &remedy);
        }
    };
    let remaining = expiry.duration_since(now).unwrap_or_default();
    let (date, days) = (humantime::format_rfc3339_seconds(expiry), remaining.as_secs() / DAY);
    let text = format!("{}: the certificate expires at {date}", file.display());
    if remaining < ENDS_SOON {
        let remedy = "renew it, with `ringforge renew` if `ringforge init` issued it";
        findings.warning(key, format!("{text}, in {days} days"), remedy);
    } else {
        findings.ok(key, text);
    }
}
