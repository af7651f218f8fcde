//! What the nodes share that `ringforge join` has set up: tokens, changes of grants,
//! invitations and machines. Each node has a replica ([`SharedFile`](super::shared_file)).
//!
//! Merging two replicas gives the same result in any order, and keeps all revocations. So no old
//! replica brings a token back.

use crate::auth::TokenLine;
use anyhow::ensure;
use base::{clock::since_epoch, digest::hex};
use config::grants::Grant;
use protocol::token_format::sha256;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::SystemTime,
};

/// How long the entry of an executor or frontend stays after its removal, and reserves its name.
const REMOVED_ENTRY_SECONDS: u64 = 7 * 24 * 60 * 60;
/// Version 1.1.0 counts revisions from 0, and later ones use Unix seconds.
const FIRST_TIME_REVISION: u64 = 1 << 30;
/// It matches no caller, because a role has no blanks.
const EMPTY_GRANT: &str = "role:no one * read";
/// Only revocations and merges may exceed it, so that the state fits a gRPC message.
const BYTES_MAX: usize = 3 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedState {
    tokens: BTreeSet<TokenLine>,
    /// When each invitation for machines expires, in Unix milliseconds, by its token's hash.
    invitations: BTreeMap<String, u64>,
    /// Hashes of tokens of both kinds.
    revoked: BTreeSet<String>,
    /// By `cluster.endpoint`, as in 1.1.0. A name has at most one entry that is not removed.
    machines: BTreeMap<String, Machine>,
    /// The grants that an operator has added to or removed from `auth.grants` on any node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    grants: BTreeMap<String, GrantChange>,
}

/// Of two versions, the greater one wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct GrantChange {
    revision: u64,
    is_removed: bool,
}

/// Of two versions, the greater one wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Machine {
    revision: u64,
    is_removed: bool,
    pub name: String,
    pub gossip: SocketAddr,
    pub holds_replicas: bool,
}

impl Machine {
    pub const fn new(name: String, gossip: SocketAddr, holds_replicas: bool) -> Self {
        Self { revision: 0, is_removed: false, name, gossip, holds_replicas }
    }

    /// When the entry was written, in Unix seconds. `None` if version 1.1.0 has written it, which
    /// also lists machines that never started or were decommissioned.
    pub fn written_at(&self) -> Option<u64> {
        (self.revision >= FIRST_TIME_REVISION).then_some(self.revision)
    }

    fn remove(&mut self) {
        (self.is_removed, self.revision) = (true, next_revision(Some(self.revision)));
    }
}

/// Clocks order changes on machines that have not seen each other's.
fn next_revision(previous: Option<u64>) -> u64 {
    since_epoch(SystemTime::now()).as_secs().max(previous.map_or(0, |it| it.saturating_add(1)))
}

impl SharedState {
    /// A new replica that makes its node wait for these storage nodes. Each endpoint begins with
    /// the node's name. Whatever the nodes know about these endpoints wins in a merge.
    pub fn expecting<'a>(endpoints: impl Iterator<Item = &'a str>) -> Self {
        let entry = |endpoint: &str| {
            let name = endpoint.split('.').next().unwrap_or_default().to_owned();
            (endpoint.to_owned(), Machine::new(name, ([0, 0, 0, 0], 0).into(), true))
        };
        Self { machines: endpoints.map(entry).collect(), ..Self::default() }
    }

    pub fn decode(text: &str) -> serde_json::Result<Self> {
        serde_json::from_str(text)
    }

    pub fn encode(&self) -> String {
        serde_json::to_string_pretty(self).expect("its keys are strings") + "\n"
    }

    pub fn digest(&self) -> String {
        hash_text(&self.encode())
    }

    pub fn merge(&mut self, other: &Self) {
        self.revoked.extend(other.revoked.iter().cloned());
        self.tokens.extend(other.tokens.iter().cloned());
        self.tokens.retain(|line| !self.revoked.contains(&line.hash_text()));
        merge_greatest(&mut self.invitations, &other.invitations);
        self.invitations.retain(|hash, _| !self.revoked.contains(hash));
        merge_greatest(&mut self.machines, &other.machines);
        merge_greatest(&mut self.grants, &other.grants);
        // Autoscaling would fill the state.
        let newest = self.machines.values().map(|machine| machine.revision).max().unwrap_or(0);
        self.machines.retain(|_, machine| {
            let is_old = machine.revision < newest.saturating_sub(REMOVED_ENTRY_SECONDS);
            !(is_old
                && machine.is_removed
                && !machine.holds_replicas
                && machine.written_at().is_some())
        });
    }

    /// Records how a node's `auth.grants` has changed. A whole list would bring back the grants
    /// that were removed on another node.
    pub(super) fn change_grants(&mut self, before: &BTreeSet<String>, after: &BTreeSet<String>) {
        for grant in before.symmetric_difference(after) {
            let revision = next_revision(self.grants.get(grant).map(|change| change.revision));
            let is_removed = before.contains(grant);
            self.grants.insert(grant.clone(), GrantChange { revision, is_removed });
        }
    }

    /// The grants that apply on a node with these in its configuration.
    pub fn effective_grants(&self, configured: &[Grant]) -> Vec<Grant> {
        let unchanged = configured.iter().filter(|it| !self.grants.contains_key(it.text()));
        let added = self.grants.iter().filter(|(_, change)| !change.is_removed);
        let added = added.filter_map(|(text, _)| text.parse().ok());
        let mut grants: Vec<Grant> = unchanged.cloned().chain(added).collect();
        // Without any grant, every token may do everything.
        if grants.is_empty() && !configured.is_empty() {
            grants.extend(EMPTY_GRANT.parse());
        }
        grants
    }

    pub fn tokens(&self) -> impl Iterator<Item = &TokenLine> {
        self.tokens.iter()
    }

    pub fn is_revoked(&self, line: &TokenLine) -> bool {
        self.revoked.contains(&line.hash_text())
    }

    pub fn add_tokens(&mut self, lines: impl IntoIterator<Item = TokenLine>) -> anyhow::Result<()> {
        self.merge(&Self { tokens: lines.into_iter().collect(), ..Self::default() });
        self.check_size()
    }

    pub fn revoke(&mut self, line: &TokenLine) {
        self.merge(&Self { revoked: [line.hash_text()].into(), ..Self::default() });
    }

    pub fn add_invitation(&mut self, token: &str, expires_ms: u64) -> anyhow::Result<()> {
        self.invitations.insert(hash_text(token), expires_ms);
        self.check_size()
    }

    pub fn invitation_expiry_ms(&self, token: &str) -> Option<u64> {
        self.invitations.get(&hash_text(token)).copied()
    }

    /// Each with its endpoint.
    pub fn machines(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.machines.iter().filter(|(_, machine)| !machine.is_removed)
    }

    pub fn storage_machines(&self) -> impl Iterator<Item = (&String, &Machine)> {
        self.machines().filter(|(_, machine)| machine.holds_replicas)
    }

    /// The latest entry with this name, even if it is removed.
    pub fn last_entry(&self, name: &str) -> Option<&Machine> {
        self.machines.values().filter(|machine| machine.name == name).max()
    }

    /// The names that a new machine at `endpoint` can't have. A stopped executor may return.
    pub fn reserved_names(&self, endpoint: &str) -> BTreeSet<&str> {
        let others = self.machines.iter().filter(|(at, _)| *at != endpoint).map(|(_, it)| it);
        others.filter(|it| !it.is_removed || !it.holds_replicas).map(|it| &*it.name).collect()
    }

    /// Replaces the machines that had this endpoint or name, unless the entry is there already.
    pub fn add_machine(&mut self, endpoint: &str, machine: Machine) -> anyhow::Result<()> {
        let old = self.machines.get(endpoint);
        let is_same = |old: &Machine| {
            old.written_at().is_some()
                && *old == Machine { revision: old.revision, ..machine.clone() }
        };
        let revision =
            (!old.is_some_and(is_same)).then(|| next_revision(old.map(|it| it.revision)));
        self.remove_machines(|at, other| at != endpoint && other.name == machine.name);
        let Some(revision) = revision else { return Ok(()) };
        self.machines.insert(endpoint.to_owned(), Machine { revision, ..machine });
        self.check_size()
    }

    /// `is_selected` gets each machine with its endpoint.
    pub fn remove_machines(&mut self, is_selected: impl Fn(&str, &Machine) -> bool) {
        let listed = self.machines.iter_mut().filter(|(_, machine)| !machine.is_removed);
        listed.filter(|(at, it)| is_selected(at, it)).for_each(|(_, machine)| machine.remove());
    }

    /// Notes that these machines are no storage nodes any more.
    pub fn decommission(&mut self, names: &[String]) {
        for machine in self.machines.values_mut().filter(|it| names.contains(&it.name)) {
            if std::mem::take(&mut machine.holds_replicas) {
                machine.revision = next_revision(Some(machine.revision));
            }
        }
    }

    /// Revokes all invitations for machines.
    pub fn end_invitations(&mut self) {
        self.revoked.extend(std::mem::take(&mut self.invitations).into_keys());
    }

    fn check_size(&self) -> anyhow::Result<()> {
        let text = "the cluster's tokens, revocations and machines would exceed 3 MiB";
        ensure!(self.encode().len() <= BYTES_MAX, "{text}: use single sign-on for people");
        Ok(())
    }
}

fn hash_text(text: &str) -> String {
    hex(&sha256(text.as_bytes()))
}

fn merge_greatest<T: Ord + Clone>(own: &mut BTreeMap<String, T>, other: &BTreeMap<String, T>) {
    for (key, value) in other {
        if own.get(key) < Some(value) {
            own.insert(key.clone(), value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::random::SeededRandom;

    #[test]
    fn replicas_converge_and_no_old_one_restores_a_token() {
        for seed in 0..50 {
            let mut random = SeededRandom::new(seed);
            let mut below = |end: usize| random.next_u64() as usize % end;
            let (mut history, mut revoked) = (vec![SharedState::default()], Vec::new());
            for _ in 0..40 {
                let mut state = history[below(history.len())].clone();
                let name = below(6).to_string();
                let line = TokenLine::new(&name, Some("ci"), &name);
                let machine = Machine::new(name.clone(), ([127, 0, 0, 1], 1).into(), true);
                match below(8) {
                    0 => state.add_tokens([line]).unwrap(),
                    1 => {
                        state.revoke(&line);
                        revoked.push(line);
                    }
                    2 => state.add_invitation(&format!("m{name}"), below(9) as u64).unwrap(),
                    3 => state.add_machine(&below(3).to_string(), machine).unwrap(),
                    4 => state.remove_machines(|_, machine| machine.name == name),
                    5 => state.end_invitations(),
                    6 => state.change_grants(&[name].into(), &[below(6).to_string()].into()),
                    _ => state.merge(&history[below(history.len())]),
                }
                history.push(SharedState::decode(&state.encode()).unwrap());
            }
            let [mut forward, mut backward] = <[SharedState; 2]>::default();
            history.iter().for_each(|state| forward.merge(state));
            history.iter().rev().for_each(|state| backward.merge(state));
            assert_eq!(forward, backward, "seed {seed}");
            assert!(forward.tokens().all(|line| !revoked.contains(line)), "seed {seed}");
        }
    }

    #[test]
    fn an_edit_on_one_node_keeps_the_changes_of_another() {
        let [read, write, admin] = ["a * read", "b * write", "c * all"];
        let set = |texts: &[&str]| texts.iter().map(|text| text.to_string()).collect();
        let effective = |state: &SharedState, configured: &[&str]| -> Vec<String> {
            let configured: Vec<Grant> = configured.iter().map(|it| it.parse().unwrap()).collect();
            state.effective_grants(&configured).iter().map(|it| it.text().to_owned()).collect()
        };
        let mut state = SharedState::default();
        state.change_grants(&set(&[read, write]), &set(&[read]));
        state.change_grants(&set(&[read, write]), &set(&[read, write, admin]));
        assert_eq!(effective(&state, &[read]), [read, admin]);
        assert_eq!(effective(&state, &[read, "b  *  write", admin]), [read, admin]);
        state.change_grants(&set(&[read, admin]), &set(&[]));
        assert_eq!(effective(&state, &[read]), [EMPTY_GRANT]);
    }

    #[test]
    fn executors_that_have_left_do_not_fill_the_state() {
        let mut state = SharedState::default();
        for (name, holds_replicas) in [("storage", true), ("executor", false)] {
            let machine = Machine::new(name.into(), ([127, 0, 0, 1], 1).into(), holds_replicas);
            state.add_machine(name, machine).unwrap();
        }
        state.remove_machines(|_, _| true);
        assert_eq!(state.reserved_names("other"), ["executor"].into());
        state.machines.get_mut("storage").unwrap().revision += 2 * REMOVED_ENTRY_SECONDS;
        state.merge(&SharedState::default());
        assert_eq!(Vec::from_iter(state.machines.keys()), ["storage"]);
    }
}
