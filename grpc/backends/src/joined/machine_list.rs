//! Makes the machines in the shared state follow the cluster's membership.
//!
//! * Each node writes its own entry. Storage nodes also add nodes of 1.1.0, which do not.
//! * A storage node stays listed until it is decommissioned or forgotten. While it is down, it may
//!   lack a revocation, and so `revoke` has to fail.
//! * Storage nodes remove all other machines once gossip has lacked them for [`ABSENCE_MAX`].

use cluster::{Availability, ClusterSnapshot, StorageView};
use net::auth::shared_state::{Machine, SharedState};
use proto::node::NodeRole;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Longer than a [lease](super::LEASE), so that a removed node accepts no token.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// One node's part in keeping the list.
pub(super) struct MachineList {
    pub(super) own_endpoint: String,
    pub(super) own: Machine,
    /// Since when gossip lacks a listed machine, by its endpoint.
    pub(super) absent_since: BTreeMap<String, Instant>,
}

impl MachineList {
    pub(super) fn update(
        &mut self,
        state: &mut SharedState,
        snapshot: &ClusterSnapshot,
        view: &StorageView,
    ) -> anyhow::Result<()> {
        let member = |name: &str| view.members.iter().find(|it| *it.weight.node_id == *name);
        // A node that is up and out was decommissioned. It rejoins only by a restart.
        if member(&self.own.name).is_some_and(|it| it.is_out && it.availability == Availability::Up)
        {
            self.own.holds_replicas = false;
        }
        state.add_machine(&self.own_endpoint, self.own.clone())?;
        if !self.own.holds_replicas || !snapshot.own.shares_cache {
            return Ok(());
        }
        for (peer, node) in snapshot.peers.values().filter_map(|it| Some((it, it.state.as_ref()?)))
        {
            let written_at = state.last_entry(&node.node_id).and_then(Machine::written_at);
            if written_at < Some(node.started / 1000) {
                let holds_replicas = matches!(node.role(), NodeRole::Both | NodeRole::Storage);
                let machine = Machine::new(node.node_id.clone(), peer.address, holds_replicas);
                state.add_machine(&node.endpoint, machine)?;
            }
        }
        let is_gone = |machine: &Machine| {
            let name = &*machine.name;
            let is_storage = machine.written_at().is_some()
                || member(name).is_some()
                || view.absent.iter().any(|it| **it == *name);
            !(name == self.own.name
                || snapshot.peers.contains_key(name)
                || machine.holds_replicas && is_storage)
        };
        let since = |at: &String| self.absent_since.get(at).copied().unwrap_or_else(Instant::now);
        let gone = state.machines().filter(|(_, machine)| is_gone(machine));
        self.absent_since = gone.map(|(endpoint, _)| (endpoint.clone(), since(endpoint))).collect();
        state.remove_machines(|endpoint, _| {
            self.absent_since.get(endpoint).is_some_and(|since| since.elapsed() >= ABSENCE_MAX)
        });
        Ok(())
    }
}
