//! What the nodes share that `ringforge join` has set up: tokens, invitations and addresses. Each
//! node has a replica in a file beside `auth.tokens`.
//!
//! Merging two replicas gives the same result in any order, and keeps all revocations. So no old
//! replica brings a token back.

use crate::auth::{
    TokenLine,
    credentials::files::{CredentialFileError, read_text},
};
use anyhow::{Context, ensure};
use base::{digest::hex, state_file::rewrite_private_file};
use config::AuthSettings;
use protocol::token_format::sha256;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::SocketAddr,
    path::{Path, PathBuf},
};

/// Only revocations and merges may exceed it, so that the state fits a gRPC message.
const BYTES_MAX: usize = 3 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedState {
    tokens: BTreeSet<TokenLine>,
    /// When each invitation for machines expires, in Unix milliseconds, by its token's hash.
    invitations: BTreeMap<String, u64>,
    /// Hashes of tokens of both kinds.
    revoked: BTreeSet<String>,
    /// By `cluster.endpoint`.
    machines: BTreeMap<String, Machine>,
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
}

impl SharedState {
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

    /// Replaces a machine that had this endpoint.
    pub fn add_machine(&mut self, endpoint: String, machine: Machine) -> anyhow::Result<()> {
        let revision = self.machines.get(&endpoint).map_or(0, |old| old.revision.saturating_add(1));
        self.machines.insert(endpoint, Machine { revision, ..machine });
        self.check_size()
    }

    /// Also revokes all invitations for machines, with one of which it could join again.
    pub fn remove_machine(&mut self, name: &str) {
        for machine in self.machines.values_mut().filter(|machine| machine.name == name) {
            machine.is_removed = true;
        }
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

/// A node's replica. Its functions block.
#[derive(Clone)]
pub struct SharedFile(pub PathBuf);

impl SharedFile {
    pub fn beside(tokens: &Path) -> Self {
        Self(tokens.with_added_extension("shared"))
    }

    /// `None` if the operator manages the tokens of each node.
    pub fn find(settings: &AuthSettings) -> Option<Self> {
        settings.tokens.as_deref().map(Self::beside).filter(Self::exists)
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.try_exists().unwrap_or(true)
    }

    pub fn read(&self) -> Result<SharedState, CredentialFileError> {
        SharedState::decode(&read_text(&self.0)?).map_err(|error| {
            let why = "it is damaged: copy the file from another node".to_owned();
            CredentialFileError::BadLine(self.0.clone(), error.line(), why)
        })
    }

    pub fn merge(&self, other: &SharedState) -> anyhow::Result<SharedState> {
        self.update(|stored| {
            stored.merge(other);
            Ok(())
        })
    }

    /// Returns the new state. Commands and the node wait for each other here.
    pub fn update(
        &self,
        change: impl FnOnce(&mut SharedState) -> anyhow::Result<()>,
    ) -> anyhow::Result<SharedState> {
        let failed = || format!("can't write {}", self.0.display());
        let path = std::path::absolute(&self.0)?;
        let directory = File::open(path.parent().unwrap_or(&path)).with_context(failed)?;
        directory.lock().with_context(failed)?;
        let old = self.exists().then(|| self.read()).transpose()?;
        let mut state = old.clone().unwrap_or_default();
        change(&mut state)?;
        if old.as_ref() != Some(&state) {
            rewrite_private_file(&path, &state.encode()).with_context(failed)?;
        }
        Ok(state)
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
                match below(6) {
                    0 => state.add_tokens([line]).unwrap(),
                    1 => {
                        state.revoke(&line);
                        revoked.push(line);
                    }
                    2 => state.add_invitation(&format!("m{name}"), below(9) as u64).unwrap(),
                    3 => state.add_machine(below(3).to_string(), machine).unwrap(),
                    4 => state.remove_machine(&name),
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
}
