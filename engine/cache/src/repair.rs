//! Replaces the blobs and action results that damage has destroyed, without waiting for a client to
//! need them. Also fetches the replicas that a query finds missing here (read repair). Peers refill
//! a whole lost disk by rebalancing instead.

use crate::{Access, Cache, Cas, chunks::CHUNK_BYTES_MAX};
use base::digest::Digest;
use futures_util::{
    future::join,
    stream::{self, StreamExt},
};
use parking_lot::Mutex;
use std::{collections::HashSet, time::Duration};
use store::{
    blob::Result,
    shard::{LostEntry, StoreContext},
};
use tokio::{sync::Notify, time::sleep};

/// Entries that are fetched at a time.
const REPAIRS_MAX: usize = 8;
/// The pause before each round of read repair. A replica that was on its way has arrived by then.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a failed round. The store is probably full.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// Blobs in one round, and their bytes. Others wait for their next query, or for renewal.
const ROUND_BLOBS_MAX: usize = 1024;
const ROUND_BYTES_MAX: u64 = 16 << 20;

/// Blobs in use that this node owns, but only another node has.
#[derive(Default)]
pub(crate) struct MissingReplicas {
    blobs: Mutex<HashSet<Digest>>,
    added: Notify,
}

impl Cas {
    /// Starts read repair for those of the `queried` blobs that other nodes have.
    pub(crate) fn repair_found(&self, queried: &[Digest], missing: &[Digest]) {
        // With an upstream, a node also reports the blobs that are only there.
        if queried.len() == missing.len() || self.tiers.upstream.is_some() || !self.takes_leases() {
            return;
        }
        let mut owned =
            self.other_nodes().map(|all| all.expected_here(queried)).unwrap_or_default();
        if owned.is_empty() {
            return;
        }
        let missing: HashSet<&Digest> = missing.iter().collect();
        // A larger blob may be stored as chunks.
        owned.retain(|blob| blob.size() <= CHUNK_BYTES_MAX && !missing.contains(blob));
        if !owned.is_empty() {
            let mut blobs = self.tiers.missing_replicas.blobs.lock();
            owned.truncate(ROUND_BLOBS_MAX - blobs.len());
            blobs.extend(owned);
            self.tiers.missing_replicas.added.notify_one();
        }
    }
}

impl Cache {
    /// Fetches each lost entry from a replica or the upstream; never returns. Call it after all
    /// tiers are added. The future must run on the tier thread.
    pub fn repair(&self, store: &StoreContext) -> impl Future<Output = ()> + Send + use<> {
        let cas = self.cas("", Access::Operator).without_leases();
        let lost = stream::unfold(store.lost_entries.clone(), |lost| async {
            Some((lost.next().await?, lost))
        });
        let damage = lost.for_each_concurrent(REPAIRS_MAX, move |entry| {
            let cas = cas.clone();
            async move {
                if let Err(error) = repair_entry(&cas, entry).await {
                    tracing::warn!(?entry, %error, "can't replace a lost entry");
                }
            }
        });
        let replicas = fetch_missing_replicas(self.cas("", Access::Operator));
        async { join(damage, replicas).await.0 }
    }
}

async fn fetch_missing_replicas(cas: Cas) {
    let missing = &cas.tiers.missing_replicas;
    loop {
        missing.added.notified().await;
        let (blobs, mut bytes) = (std::mem::take(&mut *missing.blobs.lock()), 0);
        sleep(ROUND_PAUSE).await;
        let blobs = blobs.into_iter().take_while(|blob| {
            bytes += blob.size();
            bytes <= ROUND_BYTES_MAX
        });
        let blobs: Vec<Digest> = blobs.collect();
        if let Err(error) = cas.fetch_missing(blobs).await {
            tracing::debug!(%error, "missing replicas were not fetched");
            sleep(FAILURE_PAUSE).await;
        }
    }
}

async fn repair_entry(cas: &Cas, entry: LostEntry) -> Result<()> {
    match entry {
        LostEntry::Blob(digest) => {
            if cas.fetch_missing(vec![digest]).await?.is_empty() {
                tracing::info!(%digest, "a lost blob was replaced");
            }
        }
        // The upstream names results differently. The next lookup asks it.
        LostEntry::ActionResult(key) => {
            let Some(replicas) = cas.other_nodes() else { return Ok(()) };
            if let Some(copy) = replicas.find_result(key).await {
                cas.action_cache().store_copy(key, copy).await?;
            }
        }
    }
    Ok(())
}
