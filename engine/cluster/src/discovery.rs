//! Finds the other nodes, at the start and after a partition: by the configured seeds, for as long
//! as the node runs.

use crate::{
    joining::Seeds, membership::Membership, snapshot::ClusterCounters, warnings::ClusterWarning,
};
use base::{backoff::Backoff, random::SeededRandom};
use futures_util::future::join_all;
use memberlist::proto::MaybeResolvedAddress;
use std::{cell::Cell, collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The pause before a seed that could not be reached is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The membership loop runs in the same task, and processes a seed's response during this pause.
const RESPONSE_DELAY: Duration = Duration::from_millis(10);
/// The time for a name server to answer.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Addresses tried in one round. Of more addresses a random choice is tried.
const JOIN_ADDRESSES_MAX: usize = 32;

/// How long this node tries to get its name after it last heard that the name is taken.
const CONFLICT_DURATION: Duration = Duration::from_secs(15);
/// The pauses between these attempts.
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Attempts to join while other nodes know this node's name from another address. In most cases
/// that is the address of this node's previous process. They refuse the new one until they have
/// noticed that the old one is dead.
#[derive(Debug, Default)]
pub(crate) struct NameConflictRetry {
    until: Cell<Option<Instant>>,
    rounds: Cell<u32>,
}

impl NameConflictRetry {
    /// Another node says that the name is taken.
    pub(crate) fn start(&self) {
        self.until.set(Some(Instant::now() + CONFLICT_DURATION));
    }

    fn is_active(&self) -> bool {
        self.until.get().is_some_and(|until| Instant::now() < until)
    }

    /// The pause grows with each attempt: where two nodes have one name, the attempts never end.
    fn next_pause(&self) -> Option<Duration> {
        let rounds = if self.is_active() { self.rounds.get().saturating_add(1) } else { 0 };
        self.rounds.set(rounds);
        (rounds > 0).then(|| CONFLICT_BACKOFF.pause(rounds))
    }
}

/// Changes a pause by up to a fifth, so that nodes that start together do not call together.
fn with_jitter(pause: Duration) -> Duration {
    pause.mul_f64(0.8).saturating_add(SeededRandom::unseeded().duration_up_to(pause.mul_f64(0.4)))
}

impl Membership {
    /// Joins the seeds that are no members, again and again. Without that, two halves of a cluster
    /// that took each other for dead would never meet again (hashicorp/memberlist#222).
    pub(crate) async fn join_seeds(&self) {
        loop {
            let failed = self.join_seeds_once().await;
            let pause = match (self.name_conflict.next_pause(), failed) {
                (Some(pause), _) => pause,
                (None, true) => RETRY_INTERVAL.min(self.config.resolve_every),
                (None, false) => self.config.resolve_every,
            };
            // An error means that the pause is over and the seeds have not changed.
            let _ = tokio::time::timeout(with_jitter(pause), self.seeds_changed.notified()).await;
        }
    }

    /// Returns whether a seed could not be reached.
    async fn join_seeds_once(&self) -> bool {
        let (mut addresses, mut failed) = self.resolve_seeds().await;
        let members = self.gossip().members;
        let known: Vec<_> =
            self.peer_table.borrow().peers().values().map(|peer| peer.address).collect();
        if self.name_conflict.is_active() {
            addresses.extend(&known);
        } else if self.has_synchronized.get() {
            addresses.retain(|address| !known.contains(address));
        }
        let own = [members.advertise_address(), &self.config.listen];
        let is_seed = own.map(|address| addresses.remove(address)).contains(&true);
        let seeds = match is_seed {
            _ if addresses.is_empty() && !failed => Seeds::Alone,
            true => Seeds::IncludeThisNode,
            false => Seeds::Others,
        };
        let mut addresses: Vec<_> = addresses.into_iter().collect();
        while addresses.len() > JOIN_ADDRESSES_MAX {
            addresses.swap_remove(SeededRandom::unseeded().index(addresses.len()));
        }
        let joins = addresses.iter().map(|&address| {
            let join = members.join(MaybeResolvedAddress::resolved(address));
            async move { (address.to_string(), join.await) }
        });
        for (seed, joined) in join_all(joins).await {
            if let Err(error) = joined {
                ClusterCounters::count(&self.gossip_context.filter.counters.joins_failed);
                self.report_unreachable_seed(seed, error.to_string());
                failed = true;
            }
        }
        if self.found_seeds.get().is_none() {
            tokio::time::sleep(RESPONSE_DELAY).await;
        }
        self.found_seeds.set(Some(seeds));
        self.update_join_state();
        failed
    }

    /// Exchanges all states with members that gossip about this node has missed. Otherwise they
    /// learn of it only in a later periodic exchange.
    pub async fn introduce_to(&self, node_ids: &[Arc<str>]) {
        let address_of = |node_id| Some(self.peer_table.borrow().peers().get(node_id)?.address);
        let members = self.gossip().members;
        let addresses = node_ids.iter().filter_map(address_of).take(JOIN_ADDRESSES_MAX);
        // The caller sees whether it has worked.
        join_all(addresses.map(|one| members.join(MaybeResolvedAddress::resolved(one)))).await;
    }

    /// Returns the addresses of all seeds, and whether a seed has none at the moment.
    async fn resolve_seeds(&self) -> (BTreeSet<SocketAddr>, bool) {
        let (mut addresses, mut failed) = (BTreeSet::new(), false);
        let seeds = self.seeds.borrow().clone();
        let answers = seeds.iter().map(|seed| async move {
            (seed, tokio::time::timeout(RESOLVE_TIMEOUT, seed.resolve()).await)
        });
        for (seed, answer) in join_all(answers).await {
            let why = match answer {
                Ok(Ok(resolved)) => {
                    addresses.extend(resolved);
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the name server did not respond".to_owned(),
            };
            self.report_unreachable_seed(seed.to_string(), why);
            failed = true;
        }
        (addresses, failed)
    }

    /// Warns only where this node knows no other node. One seed of many may be down.
    fn report_unreachable_seed(&self, seed: String, why: String) {
        if self.peer_table.borrow().peers().is_empty() {
            self.log_warning(&ClusterWarning::SeedUnreachable { seed, why });
        } else {
            tracing::debug!(seed, why, "can't join a seed");
        }
    }
}
