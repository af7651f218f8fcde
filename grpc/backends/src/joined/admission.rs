//! What a node with the CA's key does for other machines: it admits them, issues their
//! certificates, and gives the key to storage nodes.

use crate::joined::JoinedNode;
use anyhow::{Context, ensure};
use base::clock::unix_millis;
use config::{NodeSettings, SettingsFlags};
use net::{
    auth::shared_state::{Machine, SharedState},
    tls::issuer::renewal_request,
};
use proto::node::{
    JoinRequest, JoinResponse, NodeRole, RenewCertificateRequest, RenewCertificateResponse,
};
use protocol::{
    error_status::{shorten_message, stopping_status},
    invitation::parse_authority,
};
use std::{net::IpAddr, sync::Arc, time::SystemTime};
use tokio::task::spawn_blocking;
use tonic::Status;

/// Settings that all nodes need alike, and that name no file.
pub(super) const COMMON_SETTINGS: [&str; 20] = [
    "auth.grants",
    "auth.jwt_audience",
    "auth.jwt_groups",
    "auth.jwt_issuer",
    "auth.jwt_name",
    "builds.retention",
    "builds.shown_variables",
    "cluster.copies",
    "cluster.default_isa",
    "cluster.keys",
    "cluster.out_after",
    "cluster.pool_wait",
    "cluster.pools",
    "cluster.secret",
    "cluster.share",
    "cluster.timeout_scale",
    "cluster.write",
    "server.instances",
    "server.pages",
    "store.lease",
];
/// Leaves room for a suffix in `execution.node_id`.
const NAME_BYTES_MAX: usize = 120;

impl JoinedNode {
    pub async fn admit(self: Arc<Self>, request: JoinRequest) -> Result<JoinResponse, Status> {
        if !*self.is_current().borrow() {
            return Err(Status::unavailable("this node is starting: try again"));
        }
        let expiry_ms = self.authenticator.shared_state().invitation_expiry_ms(&request.token);
        if expiry_ms < Some(unix_millis(SystemTime::now())) {
            let why =
                if expiry_ms.is_some() { "has expired" } else { "is unknown, or was revoked" };
            let remedy = "run `ringforge invite --machine` on a storage node";
            return Err(Status::unauthenticated(format!("the invitation {why}: {remedy}")));
        }
        let node = self.clone();
        let (response, state) = run_blocking(move || node.register(request)).await?;
        self.authenticator.merge_shared_state(&state);
        tracing::info!(node = response.node_id, "admitted a machine");
        Ok(response)
    }

    pub async fn renew_certificate(
        self: Arc<Self>,
        request: RenewCertificateRequest,
    ) -> Result<RenewCertificateResponse, Status> {
        self.machines.verify(&request.signature)?;
        let RenewCertificateRequest { certificate, ca_key_recipient: recipient, .. } = request;
        run_blocking(move || {
            let ca = self.machines.open_ca()?;
            if recipient.is_empty() {
                let chain = ca.issue(&certificate.unwrap_or_default(), SystemTime::now())?;
                return Ok(RenewCertificateResponse { chain, ..Default::default() });
            }
            let state = self.authenticator.shared_state();
            let is_storage = state.storage_machines().any(|(endpoint, _)| *endpoint == recipient);
            ensure!(is_storage, "only storage nodes get the key of the CA");
            tracing::info!(recipient, "gave the key of the CA to a storage node");
            let ca_key = std::fs::read_to_string(self.machines.ca_key())?;
            Ok(RenewCertificateResponse { ca_key, ..Default::default() })
        })
        .await
    }

    /// Changes nothing unless it succeeds.
    fn register(&self, request: JoinRequest) -> anyhow::Result<(JoinResponse, SharedState)> {
        let role = request.role();
        let JoinRequest { certificate, mut node_id, endpoint, gossip_address, .. } = request;
        ensure!(parse_authority(&endpoint).is_some(), "the endpoint is invalid");
        ensure!(
            endpoint != self.machines.own_endpoint,
            "{endpoint} is the inviting node's address"
        );
        ensure!(node_id.len() <= NAME_BYTES_MAX, "a name has at most {NAME_BYTES_MAX} letters");
        let gossip = gossip_address.parse().context("the gossip address")?;
        let mut certificate = certificate.unwrap_or_default();
        // Clients may reach it by the cluster's names, as through a load balancer.
        if role != NodeRole::Executor {
            let own = renewal_request(&self.machines.tls.certificate, &self.machines.tls.key)?;
            certificate
                .hosts
                .extend(own.hosts.into_iter().filter(|it| it.parse::<IpAddr>().is_err()));
        }
        let chain = self.machines.open_ca()?.issue(&certificate, SystemTime::now())?;
        let file = self.config_file.as_deref();
        let own = NodeSettings::load(file, SettingsFlags::default(), config::environment())?;
        // An identity provider is of use only with its keys.
        let has_provider = own.auth.jwks_url().is_some() && own.auth.jwks_ca.is_none();
        let (common, local): (Vec<_>, Vec<_>) = own.non_defaults().partition(|(key, _)| {
            let is_common = COMMON_SETTINGS.contains(&&**key) || key == "auth.jwks";
            is_common && (has_provider || !key.starts_with("auth.jw"))
        });
        let state = self.machines.file.update(|state| {
            node_id = unique_name(state, &node_id, &endpoint);
            // This reserves the name. No node waits for the machine until it has started.
            state.add_machine(&endpoint, Machine::new(node_id.clone(), gossip, false))
        })?;
        let response = JoinResponse {
            node_id,
            chain,
            settings: common.into_iter().collect(),
            local_settings: local.into_iter().map(|(key, _)| key).collect(),
            state: state.encode(),
        };
        Ok((response, state))
    }
}

/// Machines from one image often have the same host name.
fn unique_name(state: &SharedState, wanted: &str, endpoint: &str) -> String {
    let reserved = state.reserved_names(endpoint);
    let is_free = |name: &String| !reserved.contains(&**name);
    let numbered = (2..=usize::MAX).map(|number| format!("{wanted}-{number}"));
    [wanted.to_owned()].into_iter().chain(numbered).find(is_free).unwrap_or_default()
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let outcome = spawn_blocking(work).await.map_err(|_| stopping_status())?;
    outcome.map_err(|error| Status::failed_precondition(shorten_message(format!("{error:#}"))))
}
