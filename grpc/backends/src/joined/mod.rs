//! A cluster that `ringforge join` has set up (`docs/plan/0025-team-access.md`). `node.rs` keeps a
//! node's tokens and certificate current, and `admission.rs` admits new machines.
//!
//! This file has the calls to the machines. They need no gossip, so commands and starting nodes can
//! make them.

mod admission;
mod node;

pub use self::node::JoinedNode;

use crate::peers::{link_check::error_text, peer_auth::ClusterSecret};
use anyhow::{Context, anyhow, bail};
use base::state_file::rewrite_private_file;
use config::{NodeSettings, TlsSettings};
use futures_util::{StreamExt, stream};
use net::{
    auth::shared_state::{SharedFile, SharedState},
    tls::issuer::{PrivateCa, ca_key_beside, renewal_request},
};
use proto::node::{RenewCertificateRequest, ShareStateRequest, cluster_client::ClusterClient};
use protocol::connection::{ConnectSettings, GrpcConnection, GrpcTarget};
use std::time::{Duration, SystemTime};
use tonic::{Response, Status};

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_CALLS: usize = 256;
/// The recipient in signatures. No node has this name.
const RECIPIENT: &str = "joined machines";

/// The machines of the cluster, as one of them calls them.
pub struct Machines {
    pub file: SharedFile,
    pub own_endpoint: String,
    secret: ClusterSecret,
    tls: TlsSettings,
}

/// The result of an exchange with some machines.
pub struct Exchange {
    /// The caller's state, merged with theirs.
    pub state: SharedState,
    /// Whether one has responded that is not starting.
    pub has_current: bool,
    /// The endpoint of each that has failed, and the reason with its name.
    pub failures: Vec<(String, String)>,
}

impl Exchange {
    /// Whether no storage machine has failed.
    fn has_all_storage_machines(&self) -> bool {
        let has_failed = |endpoint| self.failures.iter().any(|(failed, _)| failed == endpoint);
        !self.state.storage_machines().any(|(endpoint, _)| has_failed(endpoint))
    }
}

impl Machines {
    /// `None` for a standalone node, and in a cluster that was set up otherwise.
    pub fn of(settings: &NodeSettings) -> Option<Self> {
        let cluster = &settings.cluster;
        cluster.listen.filter(|_| !cluster.secret.is_empty())?;
        Some(Self {
            file: SharedFile::find(&settings.auth)?,
            own_endpoint: cluster.endpoint.clone(),
            secret: ClusterSecret::new(&cluster.secret),
            tls: settings.tls.clone()?,
        })
    }

    /// Merges `state` with that of the machines whose endpoints are selected, in both directions.
    pub async fn exchange(
        &self,
        state: &SharedState,
        is_called: impl Fn(&str) -> bool,
    ) -> Exchange {
        let digest = &state.digest();
        let machines = state.machines().filter(|(endpoint, _)| is_called(endpoint));
        let calls = machines.map(|(endpoint, machine)| async move {
            let failure = |error| (endpoint.clone(), format!("{}: {error:#}", machine.name));
            self.exchange_with(endpoint, state, digest).await.map_err(failure)
        });
        let mut outcomes = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS);
        let mut all = Exchange { state: state.clone(), has_current: false, failures: Vec::new() };
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Ok((other, is_current)) => {
                    other.iter().for_each(|other| all.state.merge(other));
                    all.has_current |= is_current;
                }
                Err(failure) => all.failures.push(failure),
            }
        }
        all
    }

    /// Returns the machine's state if that differed, and whether it is current.
    async fn exchange_with(
        &self,
        endpoint: &str,
        state: &SharedState,
        digest: &str,
    ) -> anyhow::Result<(Option<SharedState>, bool)> {
        let mut client = self.connect(endpoint)?;
        let request =
            |state| ShareStateRequest { signature: self.sign(), digest: digest.to_owned(), state };
        let response = call(client.share_state(request(String::new()))).await?;
        if response.state.is_empty() {
            return Ok((None, response.is_current));
        }
        let other = SharedState::decode(&response.state)?;
        let mut merged = other.clone();
        merged.merge(state);
        if merged != other {
            call(client.share_state(request(state.encode()))).await?;
        }
        Ok((Some(other), response.is_current))
    }

    /// Replaces this machine's certificate by one from whichever machine has the CA's key.
    pub async fn renew_certificate(&self, more_hosts: &[String]) -> anyhow::Result<()> {
        let path = &self.tls.certificate;
        let save = |chain: &str| {
            rewrite_private_file(path, chain)
                .with_context(|| format!("can't write {}", path.display()))
        };
        let mut request = renewal_request(path, &self.tls.key)?;
        request.hosts.extend_from_slice(more_hosts);
        if ca_key_beside(path).exists() {
            return save(&self.open_ca()?.issue(&request, SystemTime::now())?);
        }
        let state = self.file.read()?;
        let mut machines: Vec<_> = state.machines().collect();
        machines.retain(|(endpoint, _)| **endpoint != self.own_endpoint);
        machines.sort_by_key(|(_, machine)| !machine.holds_replicas);
        let mut failures = String::new();
        for (endpoint, machine) in machines {
            let certificate = Some(request.clone());
            let request = RenewCertificateRequest { signature: self.sign(), certificate };
            match call(self.connect(endpoint)?.renew_certificate(request)).await {
                Ok(response) => return save(&response.chain),
                Err(error) => failures += &format!("; {}: {error}", machine.name),
            }
        }
        bail!("no machine has issued the certificate{failures}")
    }

    fn open_ca(&self) -> anyhow::Result<PrivateCa> {
        let chain = &self.tls.certificate;
        PrivateCa::open(chain, &ca_key_beside(chain), SystemTime::now())
    }

    fn sign(&self) -> String {
        self.secret.sign("machine", RECIPIENT, SystemTime::now())
    }

    fn verify(&self, signature: &str) -> Result<(), Status> {
        self.secret.verify(signature, RECIPIENT, SystemTime::now()).map(drop)
    }

    fn connect(&self, endpoint: &str) -> anyhow::Result<ClusterClient<GrpcConnection>> {
        let shows_certificate = self.tls.client_auth != config::ClientAuth::None;
        let target = GrpcTarget::new(&ConnectSettings {
            url: format!("grpcs://{endpoint}"),
            ca: self.tls.node_ca.clone(),
            certificate: shows_certificate.then(|| self.tls.certificate.clone()),
            key: shows_certificate.then(|| self.tls.key.clone()),
            headers: Vec::new(),
            connect_timeout: CALL_TIMEOUT,
        });
        Ok(ClusterClient::new(target?.open()))
    }
}

async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> anyhow::Result<T> {
    let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
    let response = response.ok().context("it does not respond")?;
    response.map(Response::into_inner).map_err(|status| anyhow!(error_text(&status)))
}
