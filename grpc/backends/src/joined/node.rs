//! Keeps a node's shared state current. All of it runs on the control core.
//!
//! 1. `revoke` succeeds once all storage nodes have saved the change, and the other nodes have it
//!    too or their [`LEASE`] has ended.
//! 2. So any storage node has all revocations, unless it was restored or has left the cluster. A
//!    starting node accepts no token until it has heard from a serving one, or from all. After
//!    `cluster.join_timeout`, a storage node does without as many as the data can.
//! 3. Each node compares its state with the storage nodes in turn, which renews the lease.

use crate::joined::{Exchange, Machines, machine_list::MachineList};
use cluster::ClusterPeers;
use config::{NodeSettings, arguments::is_from_kubernetes, grants::Grant};
use net::auth::{
    Authenticator,
    shared_state::{Machine, SharedState},
};
use proto::node::{ShareStateRequest, ShareStateResponse};
use std::{collections::HashSet, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};
use tonic::Status;

/// How long a node without replicas accepts tokens after it has heard from a storage node.
pub const LEASE: Duration = Duration::from_secs(20);
const START_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const COMPARE_INTERVAL: Duration = Duration::from_secs(3);
/// How many unlisted peers, and how many listed machines, a node asks for storage nodes.
const OTHER_MACHINES_MAX: usize = 16;
/// `ringforge doctor` looks for this text.
const WAITING: &str = "this node waits for the tokens of the storage nodes";

pub struct JoinedNode {
    pub(super) machines: Machines,
    pub(super) config_file: Option<PathBuf>,
    pub(super) authenticator: Authenticator,
    name: String,
    has_storage_role: bool,
    join_timeout: Duration,
    /// How many storage nodes the data can do without.
    spare_nodes: usize,
    /// Whether the file was the original when the node started.
    was_original: bool,
    /// Whether it accepts tokens.
    is_current: watch::Sender<bool>,
    /// What the file was last known to have, and whether the node was current then.
    saved: watch::Sender<(Arc<SharedState>, bool)>,
}

/// `missing` is empty if the node was restored, and knows no other storage node.
fn waiting_text(missing: &[&str]) -> String {
    if missing.is_empty() {
        return format!(
            "{WAITING}, because tokens.shared is a copy that may lack revocations: start them; if \
             there are none, start this one once with RINGFORGE__CLUSTER__JOIN_TIMEOUT=0s"
        );
    }
    format!(
        "{WAITING} {}, which may have revoked some: start them; for one that will not return, run \
         `ringforge revoke --machine NAME` on a storage node; if all have moved, add the new \
         address of one to cluster.peers",
        missing.join(", ")
    )
}

impl JoinedNode {
    pub fn new(settings: &NodeSettings, authenticator: &Authenticator) -> Option<Arc<Self>> {
        let machines = Machines::of(settings)?;
        authenticator.set_tokens_outdated(Some(WAITING));
        let node = Self {
            was_original: machines.file.is_original(),
            machines,
            config_file: settings.file.clone(),
            authenticator: authenticator.clone(),
            name: settings.execution.node_id.clone(),
            has_storage_role: settings.cluster.has_storage_role(),
            join_timeout: settings.cluster.join_timeout,
            spare_nodes: settings.cluster.copies.saturating_sub(1).max(1),
            is_current: watch::Sender::new(false),
            saved: watch::Sender::new((authenticator.shared_state(), false)),
        };
        node.note_grants(&settings.auth.grants);
        Some(Arc::new(node))
    }

    pub fn is_current(&self) -> watch::Receiver<bool> {
        self.is_current.subscribe()
    }

    /// Changes whenever the file was written.
    pub fn saved_state(&self) -> watch::Receiver<(Arc<SharedState>, bool)> {
        self.saved.subscribe()
    }

    /// Makes a change of `auth.grants` that of the cluster.
    pub async fn share_grants(self: Arc<Self>, configured: Vec<Grant>) {
        self.note_grants(&configured);
        for (_, why) in self.exchange_with_storage(|_| true).await.failures {
            tracing::warn!(why, "a storage node gets the changed grants only when it is back");
        }
    }

    /// Records how they differ from those of the last call. It writes two small files.
    fn note_grants(&self, configured: &[Grant]) {
        // All pods get the same grants. A shared one could outlive its removal from the values.
        if self.config_file.as_deref().is_some_and(is_from_kubernetes) {
            return;
        }
        match self.machines.file.note_grants(configured) {
            Ok(state) => self.authenticator.merge_shared_state(&state),
            Err(error) => tracing::error!(error = format!("{error:#}"), "can't share the grants"),
        }
    }

    /// The storage machines that gossip lacks.
    pub fn missing_machines(&self, peers: &ClusterPeers) -> Vec<String> {
        let (state, snapshot) = (self.authenticator.shared_state(), peers.snapshot());
        let names = state.storage_machines().map(|(_, machine)| machine.name.clone());
        names.filter(|name| *name != self.name && !snapshot.peers.contains_key(&**name)).collect()
    }

    /// Stops waiting for these machines, on all storage nodes that respond.
    pub async fn decommission(self: Arc<Self>, names: Vec<String>) -> Result<(), Status> {
        let mut state = SharedState::clone(&self.authenticator.shared_state());
        state.decommission(&names);
        if state != *self.authenticator.shared_state() {
            self.merge(&state).await.map_err(|error| Status::internal(format!("{error:#}")))?;
            self.exchange_with_storage(|_| true).await;
        }
        Ok(())
    }

    /// Never returns. `gossip` is the address that this node announces.
    pub async fn run(self: Arc<Self>, peers: ClusterPeers, gossip: SocketAddr) {
        let mut list = MachineList {
            own_endpoint: self.machines.own_endpoint.clone(),
            own: Machine::new(self.name.clone(), gossip, self.has_storage_role),
            absent_since: Default::default(),
        };
        loop {
            let mut renewed_at = self.catch_up(&peers, &list).await;
            self.set_outdated(None);
            let mut last = self.machines.own_endpoint.clone();
            loop {
                let has_lease = self.has_lease(&list);
                let turn = self.take_turn(&peers, &mut list, &mut last, renewed_at);
                let renewal = match has_lease {
                    true => timeout_at(renewed_at + LEASE, turn).await,
                    false => Ok(turn.await),
                };
                match renewal {
                    Ok(time) => renewed_at = time.unwrap_or(renewed_at),
                    Err(_) => break self.set_outdated(Some(WAITING)),
                }
            }
        }
    }

    fn has_lease(&self, list: &MachineList) -> bool {
        !list.own.holds_replicas
            && !self.join_timeout.is_zero()
            && self.authenticator.shared_state().storage_machines().next().is_some()
    }

    fn set_outdated(&self, why: Option<&str>) {
        self.authenticator.set_tokens_outdated(why);
        self.is_current.send_replace(why.is_none());
    }

    /// Step 2. Returns when its last calls began.
    async fn catch_up(&self, peers: &ClusterPeers, list: &MachineList) -> Instant {
        let (started, mut has_warned, mut is_first_round) = (Instant::now(), false, true);
        loop {
            // Before this node accepts a token, `revoke` must be able to find it.
            self.change(|state| state.add_machine(&list.own_endpoint, list.own.clone())).await;
            let (called_at, state) = (Instant::now(), self.authenticator.shared_state());
            let exchange = self.exchange_with_storage(|_| true).await;
            let is_late = started.elapsed() >= self.join_timeout;
            let missing = state.storage_machines().filter(|(endpoint, _)| {
                exchange.failures.iter().any(|(failed, _)| failed == *endpoint)
            });
            let missing: Vec<&str> = missing.map(|(_, machine)| &*machine.name).collect();
            let has_original = self.was_original
                || exchange.storage_responses().any(|(_, response)| response.is_original);
            let has_enough = is_late && has_original && missing.len() <= self.spare_nodes;
            // A backup may be older than all other machines, which then have to call this one.
            let awaits_call = exchange.responses.is_empty() && self.machines.file.is_restored();
            let has_all = missing.is_empty() && !awaits_call;
            // A new state may name further machines.
            let is_complete = self.authenticator.shared_state() == state && (has_all || has_enough);
            if exchange.has_current()
                || is_complete && !self.has_lease(list)
                || self.join_timeout.is_zero()
            {
                drop(self.save(true).await);
                return called_at;
            }
            if !has_all {
                if is_late || std::mem::take(&mut is_first_round) {
                    self.ask_other_machines(peers).await;
                }
                let why = waiting_text(&missing);
                if is_late && !std::mem::replace(&mut has_warned, true) {
                    tracing::error!(failures = ?exchange.failures, "no token is accepted: {why}");
                }
                self.set_outdated(Some(&why));
            } else {
                self.set_outdated(Some(WAITING));
            }
            sleep(if is_late { COMPARE_INTERVAL } else { START_RETRY_INTERVAL }).await;
        }
    }

    /// Merges the state with the peers that it does not list, and the machines without replicas.
    /// They may know storage nodes that have joined or moved since, or be such nodes.
    async fn ask_other_machines(&self, peers: &ClusterPeers) {
        let (state, snapshot) = (self.authenticator.shared_state(), peers.snapshot());
        let nodes = snapshot.peers.values().filter_map(|peer| peer.state.as_ref());
        let known: HashSet<&String> = state.machines().map(|(endpoint, _)| endpoint).collect();
        let unlisted = nodes.filter(|node| !known.contains(&node.endpoint));
        let unlisted = unlisted.map(|node| (node.endpoint.clone(), node.node_id.clone()));
        let own = &self.machines.own_endpoint;
        let listed = state.machines().filter(|(at, it)| *at != own && !it.holds_replicas);
        let listed = listed.map(|(at, it)| (at.clone(), it.name.clone()));
        let others: Vec<_> =
            unlisted.take(OTHER_MACHINES_MAX).chain(listed.take(OTHER_MACHINES_MAX)).collect();
        let exchange = self.machines.exchange_at(&state, &others).await;
        drop(self.merge(&exchange.state).await);
    }

    /// Step 3. `last` is the endpoint of the previous turn. Returns the start of a new lease.
    async fn take_turn(
        &self,
        peers: &ClusterPeers,
        list: &mut MachineList,
        last: &mut String,
        renewed_at: Instant,
    ) -> Option<Instant> {
        sleep(COMPARE_INTERVAL).await;
        let (snapshot, view) = (peers.snapshot(), peers.storage().borrow().clone());
        self.change(|state| list.update(state, &snapshot, &view)).await;
        let state = self.authenticator.shared_state();
        let (live, absent): (Vec<_>, Vec<_>) =
            state.storage_machines().partition(|(_, it)| snapshot.peers.contains_key(&*it.name));
        let next = live.iter().map(|(endpoint, _)| *endpoint).min_by_key(|it| (**it <= *last, *it));
        *last = next.cloned().unwrap_or_default();
        // A storage node that is alone may have moved, and no other can tell the rest.
        let is_lost = |it: &Machine| !it.holds_replicas && !snapshot.peers.contains_key(&*it.name);
        if live.is_empty() && list.own.holds_replicas && state.machines().any(|it| is_lost(it.1)) {
            self.ask_other_machines(peers).await;
        }
        // One that gossip lacks may have been restored, and know no other.
        let is_absent = |endpoint: &str| absent.iter().any(|(at, _)| *at == endpoint);
        let is_due = renewed_at.elapsed() > 2 * COMPARE_INTERVAL;
        let has_lease = self.has_lease(list);
        let is_called = |at: &str| at == last || if has_lease { is_due } else { is_absent(at) };
        let called_at = Instant::now();
        let exchange = self.exchange_with_storage(is_called).await;
        // A storage node that is decommissioned starts with a whole lease.
        (exchange.has_current() || list.own.holds_replicas).then_some(called_at)
    }

    /// Merges the state with that of other storage machines, in both directions.
    async fn exchange_with_storage(&self, is_called: impl Fn(&str) -> bool) -> Exchange {
        let (state, own) = (self.authenticator.shared_state(), &self.machines.own_endpoint);
        let is_storage = |endpoint: &str| state.storage_machines().any(|(at, _)| at == endpoint);
        let is_called = |at: &str| at != own && is_called(at) && is_storage(at);
        let exchange = self.machines.exchange(&state, is_called).await;
        drop(self.merge(&exchange.state).await);
        let holder = exchange.responses.iter().find(|(_, response)| response.has_ca_key);
        if let Some((endpoint, _)) = holder.filter(|_| is_storage(own) && self.has_storage_role)
            && !self.machines.ca_key().exists()
            && let Err(error) = self.machines.fetch_ca_key(endpoint).await
        {
            tracing::warn!(error = format!("{error:#}"), "can't copy the key of the CA");
        }
        exchange
    }

    async fn change(&self, change: impl FnOnce(&mut SharedState) -> anyhow::Result<()>) {
        let mut state = SharedState::clone(&self.authenticator.shared_state());
        match change(&mut state) {
            Ok(()) => drop(self.merge(&state).await),
            Err(error) => tracing::error!(%error, "can't change the list of machines"),
        }
    }

    /// A revocation takes effect even if it can't be saved. That is logged, and tried again.
    async fn merge(&self, other: &SharedState) -> anyhow::Result<()> {
        self.authenticator.merge_shared_state(other);
        let is_current = *self.is_current.borrow();
        self.save(is_current).await
    }

    async fn save(&self, is_current: bool) -> anyhow::Result<()> {
        let (state, saved) = (self.authenticator.shared_state(), self.saved.borrow().clone());
        // Each reload makes a new value, so an old copy of the file is repaired too.
        if Arc::ptr_eq(&state, &saved.0) && is_current == saved.1 {
            return Ok(());
        }
        // `revoke` does not wait for other nodes to save a change.
        let is_storage = state.storage_machines().any(|(at, _)| *at == self.machines.own_endpoint);
        let is_original = if is_storage { is_current.then_some(true) } else { Some(false) };
        let (file, new) = (self.machines.file.clone(), state.clone());
        spawn_blocking(move || file.merge(&new, is_original)).await?.inspect_err(|error| {
            tracing::error!(error = format!("{error:#}"), "can't save the cluster's tokens");
        })?;
        self.saved.send_replace((state, is_current));
        Ok(())
    }

    pub async fn share_state(
        self: Arc<Self>,
        request: ShareStateRequest,
    ) -> Result<ShareStateResponse, Status> {
        self.machines.verify(&request.signature)?;
        let other = match request.state.as_str() {
            "" => Ok(self.authenticator.shared_state()),
            text => SharedState::decode(text).map(Arc::new),
        };
        let other = other.map_err(|_| Status::invalid_argument("the state is malformed"))?;
        // Also if the states are equal: the caller takes a response for proof that it is saved.
        let saved = self.merge(&other).await;
        saved.map_err(|error| Status::internal(format!("{error:#}")))?;
        let state = self.authenticator.shared_state();
        Ok(ShareStateResponse {
            state: if state.digest() == request.digest { String::new() } else { state.encode() },
            is_current: *self.is_current.borrow(),
            is_original: self.was_original,
            has_ca_key: self.machines.ca_key().exists(),
        })
    }
}
