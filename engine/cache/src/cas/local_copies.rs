//! A blob on a node that is not one of its replicas promises nothing: a client's next call may go
//! to another node, and the replicas do not see its use. Before such a copy counts as present:
//!
//! 1. Query the replicas, which leases the blob there.
//! 2. Send it to them if they lack it.
//! 3. Remember that for a part of the lease.

use crate::{
    Cas,
    cluster::{ClusterLeases, Replicas, WaitFor},
};
use base::digest::Digest;

/// How long a confirmation holds that takes no lease.
const UNLEASED_SECONDS: u32 = 5;

impl Cas {
    /// The cluster, unless the upstream keeps what other nodes lack.
    fn confirming_replicas(&self) -> Option<&dyn Replicas> {
        self.other_nodes().filter(|_| self.written_upstream().is_none())
    }

    /// Those of the blobs whose presence on this node would need a confirmation.
    pub(crate) fn owned_elsewhere(&self, digests: &[Digest]) -> Vec<Digest> {
        self.confirming_replicas().map_or_else(Vec::new, |all| all.owned_elsewhere(digests))
    }

    fn confirmation(&self, digest: &Digest, leases: ClusterLeases) -> (Digest, u64, bool) {
        (*digest, leases.generation, self.takes_leases())
    }

    /// The same without those that have a recent one.
    pub(super) fn unconfirmed_copies(&self, digests: &[Digest]) -> Vec<Digest> {
        let Some(replicas) = self.confirming_replicas() else { return Vec::new() };
        let (mut copies, leases) = (replicas.owned_elsewhere(digests), replicas.leases());
        let seconds = match (leases.seconds, self.takes_leases()) {
            (0, _) => UNLEASED_SECONDS,
            (_, false) => UNLEASED_SECONDS.min(leases.check_seconds()),
            (_, true) => leases.check_seconds(),
        };
        let confirmed = &self.tiers.confirmed_blobs;
        copies.retain(|digest| !confirmed.has_seen(self.confirmation(digest, leases), seconds));
        copies
    }

    /// A blob stays present if this fails, as it would after another upload.
    pub(super) async fn confirm_copies(&self, copies: Vec<Digest>) {
        let Some(replicas) = self.other_nodes().filter(|_| !copies.is_empty()) else { return };
        let leases = replicas.leases();
        let Ok(lacked) = replicas.tier().find_missing(copies.clone()).await else { return };
        let unconfirmed: foldhash::HashSet<Digest> = lacked.iter().copied().collect();
        for digest in copies.iter().filter(|digest| !unconfirmed.contains(digest)) {
            self.tiers.confirmed_blobs.insert(self.confirmation(digest, leases));
        }
        if !lacked.is_empty()
            && let Err(error) = replicas.replicate(lacked, None, WaitFor::Replicas).await
        {
            tracing::debug!(%error, "blobs were not sent to replicas that lack them");
        }
    }
}
