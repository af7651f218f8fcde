//! Renews a certificate that a CA of `ringforge init` has issued: with the CA's key if this machine
//! has it, and otherwise through a machine that does. Each storage node fetches that key.

use crate::joined::{Machines, call};
use anyhow::{Context, bail};
use base::state_file::rewrite_private_file;
use config::{NodeSettings, TlsSettings};
use net::tls::{
    issuer::{
        PrivateCa, ca_key_beside, is_from_init, name_chain_beside, name_chain_hosts, parse_host,
        renewal_request,
    },
    read_name_chain,
};
use proto::node::{CertificateRequest, RenewCertificateRequest};
use protocol::{
    invitation::parse_authority,
    pem_files::{CertificateFileError, certificate_expiry, read_chain},
};
use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
const START_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const START_ATTEMPTS_MAX: usize = 120;
const RENEWAL_BEFORE_EXPIRY: Duration = Duration::from_secs(120 * 24 * 60 * 60);

/// The renewal of one node's certificate.
pub struct Renewal {
    tls: TlsSettings,
    machines: Option<Machines>,
    ca_key: PathBuf,
}

impl Renewal {
    /// `None` without TLS. `ca_key` is the place of the CA's key, if it is not the usual one.
    pub fn of(settings: &NodeSettings, ca_key: Option<PathBuf>) -> Option<Self> {
        let tls = settings.tls.clone()?;
        let machines = Machines::of(settings).filter(|_| ca_key.is_none());
        let ca_key = ca_key.unwrap_or_else(|| ca_key_beside(&tls.certificate));
        Some(Self { tls, machines, ca_key })
    }

    /// Replaces the certificate by one for the same hosts and `more_hosts`.
    pub async fn renew(&self, more_hosts: &[String]) -> anyhow::Result<()> {
        let path = &self.tls.certificate;
        let mut request = renewal_request(path, &self.tls.key)?;
        request.hosts.extend_from_slice(more_hosts);
        let chain = self.issue(&request).await?;
        request.hosts = name_chain_hosts(&read_chain(path)?, &request.hosts);
        if !request.hosts.is_empty() {
            save(&name_chain_beside(path), &self.issue(&request).await?)?;
        }
        save(path, &chain)
    }

    async fn issue(&self, request: &CertificateRequest) -> anyhow::Result<String> {
        let Some(machines) = self.machines.as_ref().filter(|_| !self.ca_key.exists()) else {
            let now = SystemTime::now();
            return PrivateCa::open(&self.tls.certificate, &self.ca_key, now)?.issue(request, now);
        };
        let state = machines.file.read()?;
        let mut others: Vec<_> = state.machines().collect();
        others.retain(|(endpoint, _)| **endpoint != machines.own_endpoint);
        others.sort_by_key(|(_, machine)| !machine.holds_replicas);
        let mut failures = String::new();
        for (endpoint, machine) in others {
            let (signature, certificate) = (machines.sign(), Some(request.clone()));
            let request = RenewCertificateRequest { signature, certificate, ..Default::default() };
            match call(machines.connect(endpoint)?.renew_certificate(request)).await {
                Ok(response) => return Ok(response.chain),
                Err(error) => failures += &format!("; {}: {error}", machine.name),
            }
        }
        bail!("no machine has issued the certificate{failures}")
    }

    /// Renews the certificate if it expires soon, or lacks the node's endpoint. Logs a failure.
    async fn renew_if_due(&self) {
        let (path, now) = (&self.tls.certificate, SystemTime::now());
        // Loading the files reports what is wrong with them.
        let (Ok(chain), Ok(own)) = (read_chain(path), renewal_request(path, &self.tls.key)) else {
            return;
        };
        let endpoint = self.machines.as_ref().and_then(|it| parse_authority(&it.own_endpoint));
        let host = endpoint.and_then(|endpoint| parse_host(endpoint.host()).ok());
        let is_covered = |host: &String| {
            let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
            own.hosts.contains(host) || wildcard.is_some_and(|it| own.hosts.contains(&it))
        };
        let new_hosts = Vec::from_iter(host.filter(|host| !is_covered(host)));
        let lacks_name_chain = !name_chain_hosts(&chain, &own.hosts).is_empty()
            && read_name_chain(path, &chain, now).is_none();
        let has_issuer = self.machines.is_some() || self.ca_key.exists();
        let is_due = certificate_expiry(path, now + RENEWAL_BEFORE_EXPIRY).is_err()
            || !new_hosts.is_empty()
            || lacks_name_chain && has_issuer;
        if !is_due || !is_from_init(&chain) {
            return;
        }
        match self.renew(&new_hosts).await {
            Ok(()) => tracing::info!("renewed this node's certificate"),
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "can't renew this node's certificate; `ringforge renew` tries again"
            ),
        }
    }

    /// For a starting node. After a long outage, the machines with the key may start later.
    pub async fn renew_at_start(&self) {
        for _ in 0..START_ATTEMPTS_MAX {
            self.renew_if_due().await;
            let expiry = certificate_expiry(&self.tls.certificate, SystemTime::now());
            let is_expired = matches!(expiry, Err(CertificateFileError::Expired(..)));
            if !is_expired || self.machines.is_none() || self.ca_key.exists() {
                return;
            }
            tokio::time::sleep(START_RETRY_INTERVAL).await;
        }
    }

    /// Never returns.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.renew_if_due().await;
        }
    }
}

fn save(path: &Path, text: &str) -> anyhow::Result<()> {
    rewrite_private_file(path, text).with_context(|| format!("can't write {}", path.display()))
}

impl Machines {
    pub(super) fn ca_key(&self) -> PathBuf {
        ca_key_beside(&self.tls.certificate)
    }

    pub(super) fn open_ca(&self) -> anyhow::Result<PrivateCa> {
        PrivateCa::open(&self.tls.certificate, &self.ca_key(), SystemTime::now())
    }

    /// Copies the CA's key from the machine at `endpoint`.
    pub(super) async fn fetch_ca_key(&self, endpoint: &str) -> anyhow::Result<()> {
        let (signature, ca_key_recipient) = (self.sign(), self.own_endpoint.clone());
        let request = RenewCertificateRequest { signature, ca_key_recipient, certificate: None };
        let key = call(self.connect(endpoint)?.renew_certificate(request)).await?.ca_key;
        save(&self.ca_key(), &key)
    }
}
