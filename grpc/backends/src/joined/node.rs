//! Keeps a node's shared state and certificate current. All of it runs on the control core.
//!
//! 1. A starting node accepts no token until a serving node, or all storage nodes, have sent their
//!    state. Any one of those may be the only one that has a revocation.
//! 2. Commands run on a storage node, and send each change to all nodes.
//! 3. In case one was missed, each node compares its state with the live nodes in turn.

use crate::joined::Machines;
use cluster::ClusterPeers;
use config::NodeSettings;
use net::auth::{Authenticator, shared_state::SharedState};
use parking_lot::Mutex;
use proto::node::{ShareStateRequest, ShareStateResponse};
use protocol::pem_files::certificate_expiry;
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tonic::Status;

const START_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const COMPARE_INTERVAL: Duration = Duration::from_secs(3);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
const RENEWAL_BEFORE_EXPIRY: Duration = Duration::from_secs(120 * 24 * 60 * 60);

pub struct JoinedNode {
    pub(super) machines: Machines,
    pub(super) config_file: Option<PathBuf>,
    pub(super) authenticator: Authenticator,
    join_timeout: Duration,
    /// Whether step 1 is over.
    is_current: watch::Sender<bool>,
    /// What the file was last known to have.
    saved: Mutex<Arc<SharedState>>,
}

impl JoinedNode {
    pub fn new(settings: &NodeSettings, authenticator: &Authenticator) -> Option<Arc<Self>> {
        let machines = Machines::of(settings)?;
        authenticator.set_tokens_outdated(true);
        Some(Arc::new(Self {
            machines,
            config_file: settings.file.clone(),
            authenticator: authenticator.clone(),
            join_timeout: settings.cluster.join_timeout,
            is_current: watch::Sender::new(false),
            saved: Mutex::new(authenticator.shared_state()),
        }))
    }

    pub fn is_current(&self) -> watch::Receiver<bool> {
        self.is_current.subscribe()
    }

    /// Never returns.
    pub async fn run(self: Arc<Self>, peers: ClusterPeers) {
        self.catch_up().await;
        self.authenticator.set_tokens_outdated(false);
        self.is_current.send_replace(true);
        tokio::join!(self.compare_in_turn(&peers), self.keep_certificate());
    }

    async fn catch_up(&self) {
        let started = Instant::now();
        let mut has_warned = false;
        loop {
            let state = self.authenticator.shared_state();
            let is_other = |endpoint: &str| endpoint != self.machines.own_endpoint;
            let exchange = self.machines.exchange(&state, is_other).await;
            drop(self.merge(&exchange.state).await);
            let is_late = started.elapsed() >= self.join_timeout;
            // A new state may name further machines.
            let is_known = exchange.has_current
                || exchange.has_all_storage_machines() && exchange.state == *state;
            if is_known || self.join_timeout.is_zero() {
                return;
            }
            if is_late && !std::mem::replace(&mut has_warned, true) {
                tracing::error!(
                    failures = ?exchange.failures,
                    "no token is accepted until other storage nodes respond, which may have \
                     revoked some; to serve without them, start one node with \
                     cluster.join_timeout set to 0s"
                );
            }
            sleep(if is_late { COMPARE_INTERVAL } else { START_RETRY_INTERVAL }).await;
        }
    }

    async fn compare_in_turn(&self, peers: &ClusterPeers) {
        let mut last = self.machines.own_endpoint.clone();
        loop {
            sleep(COMPARE_INTERVAL).await;
            let state = self.authenticator.shared_state();
            let snapshot = peers.snapshot();
            let live =
                snapshot.peers.values().filter_map(|peer| Some(&peer.state.as_ref()?.endpoint));
            last = live.min_by_key(|one| (**one <= last, *one)).cloned().unwrap_or_default();
            let exchange = self.machines.exchange(&state, |endpoint| endpoint == last).await;
            drop(self.merge(&exchange.state).await);
        }
    }

    async fn keep_certificate(&self) {
        loop {
            let later = SystemTime::now() + RENEWAL_BEFORE_EXPIRY;
            if certificate_expiry(&self.machines.tls.certificate, later).is_err()
                && let Err(error) = self.machines.renew_certificate(&[]).await
            {
                tracing::warn!(error = format!("{error:#}"), "can't renew this node's certificate");
            }
            sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    }

    /// A revocation takes effect even if it can't be saved. That is logged, and tried again.
    async fn merge(&self, other: &SharedState) -> anyhow::Result<()> {
        self.authenticator.merge_shared_state(other);
        let state = self.authenticator.shared_state();
        // Each reload makes a new value, so an old copy of the file is repaired too.
        if Arc::ptr_eq(&state, &self.saved.lock()) {
            return Ok(());
        }
        let (file, new) = (self.machines.file.clone(), state.clone());
        spawn_blocking(move || file.merge(&new)).await?.inspect_err(|error| {
            tracing::error!(error = format!("{error:#}"), "can't save the cluster's tokens");
        })?;
        *self.saved.lock() = state;
        Ok(())
    }

    pub async fn share_state(
        self: Arc<Self>,
        request: ShareStateRequest,
    ) -> Result<ShareStateResponse, Status> {
        self.machines.verify(&request.signature)?;
        if !request.state.is_empty() {
            let other = SharedState::decode(&request.state);
            let other = other.map_err(|_| Status::invalid_argument("the state is malformed"))?;
            self.merge(&other).await.map_err(|error| Status::internal(format!("{error:#}")))?;
        }
        let state = self.authenticator.shared_state();
        Ok(ShareStateResponse {
            state: if state.digest() == request.digest { String::new() } else { state.encode() },
            is_current: *self.is_current.borrow(),
        })
    }
}
