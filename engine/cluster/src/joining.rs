//! Decides when a starting node has joined its cluster. Until then it would report as missing what
//! the cluster has. A node that finds no peer must still serve eventually: it may be the first.

use crate::{Peer, membership::Membership};
use proto::node::NodeRole;
use std::time::Duration;
use tokio::time::Instant;

/// How long a new node waits for the other seeds if it is a seed itself. One of them must be first.
const FIRST_SEED_WAIT: Duration = Duration::from_secs(5);

/// How far a node is with joining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinState {
    /// The first attempt is in progress.
    Starting,
    /// No peer has responded yet.
    Searching,
    /// The node knows the cluster, or has started one.
    Joined,
}

/// What the last attempt to join found in `cluster.peers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seeds {
    /// No other node.
    Alone,
    /// This node and others.
    IncludeThisNode,
    /// Only other nodes, or names that do not resolve.
    Others,
}

/// Which peers have sent their view of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    None,
    /// This node needs a storage node, and knows none.
    WithoutStorage,
    Complete,
}

/// What the decision depends on.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    contact: Contact,
    seeds: Option<Seeds>,
    /// The roster lists other storage nodes.
    expects_peers: bool,
    /// An executor or a frontend is of no use alone.
    may_be_first: bool,
}

impl Attempt {
    /// How long after its start the node counts as joined; `None` for never.
    fn wait(self, timeout: Duration) -> Option<Duration> {
        match (self.contact, self.seeds) {
            (Contact::Complete, _) => Some(Duration::ZERO),
            (Contact::WithoutStorage, _) => Some(timeout),
            (_, None) => None,
            (_, Some(_)) if !self.may_be_first => None,
            (_, Some(Seeds::Alone)) if !self.expects_peers => Some(Duration::ZERO),
            (_, Some(Seeds::IncludeThisNode)) if !self.expects_peers => {
                Some(FIRST_SEED_WAIT.min(timeout))
            }
            (_, Some(_)) => Some(timeout),
        }
    }
}

impl Membership {
    /// Advances the [`JoinState`]. It never goes back; the roster reports later isolation.
    pub(crate) fn update_join_state(&self) {
        if *self.join_state.borrow() == JoinState::Joined || self.is_recovering() {
            return;
        }
        let (view, config) = (self.storage.view.borrow().clone(), &self.config);
        let serves = |peer: &Peer| peer.state.as_ref().is_none_or(|state| !state.stalled);
        let has_peers =
            self.has_synchronized.get() && self.peer_table.borrow().peers().values().any(serves);
        let has_storage = view.members.iter().any(|member| member.is_readable());
        let attempt = Attempt {
            contact: match (has_peers, has_storage || !config.shares_cache) {
                (false, _) => Contact::None,
                (true, false) => Contact::WithoutStorage,
                (true, true) => Contact::Complete,
            },
            seeds: self.found_seeds.get(),
            expects_peers: view.down().any(|node_id| *node_id != config.node_id),
            may_be_first: matches!(config.role, NodeRole::Both | NodeRole::Storage)
                || self.seeds.borrow().is_empty(),
        };
        let wait = attempt.wait(config.join_timeout);
        if let Some(wait) = wait.filter(|wait| self.started_at + *wait <= Instant::now()) {
            if !wait.is_zero() {
                tracing::warn!(?wait, "found no other storage node; serving without one");
            }
            self.storage.roster().found_cluster();
            self.join_state.send_replace(JoinState::Joined);
        } else if attempt.seeds.is_some() {
            self.join_state.send_replace(JoinState::Searching);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_peers_only_if_it_has_reason_to_expect_them() {
        for (contact, seeds, expects_peers, may_be_first, seconds) in [
            (Contact::Complete, None, true, false, Some(0)),
            (Contact::WithoutStorage, None, false, false, Some(20)),
            (Contact::None, None, false, true, None),
            (Contact::None, Some(Seeds::Alone), false, true, Some(0)),
            (Contact::None, Some(Seeds::Alone), true, true, Some(20)),
            (Contact::None, Some(Seeds::Alone), false, false, None),
            (Contact::None, Some(Seeds::IncludeThisNode), false, true, Some(5)),
            (Contact::None, Some(Seeds::IncludeThisNode), true, true, Some(20)),
            (Contact::None, Some(Seeds::Others), false, true, Some(20)),
            (Contact::None, Some(Seeds::Others), false, false, None),
        ] {
            let attempt = Attempt { contact, seeds, expects_peers, may_be_first };
            let wait = attempt.wait(Duration::from_secs(20));
            assert_eq!(wait, seconds.map(Duration::from_secs), "{attempt:?}");
        }
    }
}
