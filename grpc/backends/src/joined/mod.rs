//! A cluster that `ringforge join` has set up (`docs/plan/0025-team-access.md`). `node.rs` keeps a
//! node's tokens current, `machine_list.rs` its machines, and `certificate.rs` its certificate.
//! `admission.rs` admits new machines.
//!
//! This file has the calls to the machines. They need no gossip, so commands and starting nodes can
//! make them.

mod admission;
mod certificate;
mod facts;
mod machine_list;
mod node;

pub use self::{
    certificate::Renewal,
    facts::node_facts,
    node::{JoinedNode, LEASE},
};

use crate::peers::{link_check::error_text, peer_auth::ClusterSecret};
use anyhow::{Context, anyhow};
use config::{NodeSettings, TlsSettings};
use futures_util::{StreamExt, stream};
use net::auth::{shared_file::SharedFile, shared_state::SharedState};
use proto::node::{ShareStateRequest, ShareStateResponse, cluster_client::ClusterClient};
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
    /// The last response from each endpoint, without its state.
    responses: Vec<(String, ShareStateResponse)>,
    /// The endpoint of each that has failed, and the reason with its name.
    pub failures: Vec<(String, String)>,
}

impl Exchange {
    /// The responses of storage machines.
    fn storage_responses(&self) -> impl Iterator<Item = &(String, ShareStateResponse)> {
        let is_storage = |at: &String| self.state.storage_machines().any(|(it, _)| it == at);
        self.responses.iter().filter(move |(endpoint, _)| is_storage(endpoint))
    }

    /// Whether a storage machine has responded that is not starting.
    fn has_current(&self) -> bool {
        self.storage_responses().any(|(_, response)| response.is_current)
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
        let machines = state.machines().filter(|(endpoint, _)| is_called(endpoint));
        let machines: Vec<_> = machines.map(|(at, it)| (at.clone(), it.name.clone())).collect();
        self.exchange_at(state, &machines).await
    }

    /// The same with these endpoints and names, which the state need not list.
    async fn exchange_at(&self, state: &SharedState, machines: &[(String, String)]) -> Exchange {
        let digest = &state.digest();
        let calls = machines.iter().map(|(endpoint, name)| async move {
            let failure = |error| (endpoint.clone(), format!("{name}: {error:#}"));
            let outcome = self.exchange_with(endpoint, state, digest).await;
            outcome.map(|(other, response)| (endpoint.clone(), other, response)).map_err(failure)
        });
        // Without the list, the compiler can't prove that this future is `Send`.
        let calls: Vec<_> = calls.collect();
        let mut outcomes = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS);
        let mut all =
            Exchange { state: state.clone(), responses: Vec::new(), failures: Vec::new() };
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Ok((endpoint, other, response)) => {
                    other.iter().for_each(|other| all.state.merge(other));
                    all.responses.push((endpoint, response));
                }
                Err(failure) => all.failures.push(failure),
            }
        }
        all
    }

    /// Returns the machine's state if that differed, and the rest of its response.
    async fn exchange_with(
        &self,
        endpoint: &str,
        state: &SharedState,
        digest: &str,
    ) -> anyhow::Result<(Option<SharedState>, ShareStateResponse)> {
        let mut client = self.connect(endpoint)?;
        let request =
            |state| ShareStateRequest { signature: self.sign(), digest: digest.to_owned(), state };
        let mut response = call(client.share_state(request(String::new()))).await?;
        if response.state.is_empty() {
            return Ok((None, response));
        }
        let mut other = SharedState::decode(&std::mem::take(&mut response.state))?;
        let mut merged = other.clone();
        merged.merge(state);
        if merged != other {
            // A machine that was added between the two calls may lack the change.
            let later = call(client.share_state(request(state.encode()))).await?.state;
            if !later.is_empty() {
                other = SharedState::decode(&later)?;
            }
        }
        Ok((Some(other), response))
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
