//! Replaces the blobs and action results that damage has destroyed, without waiting for a client to
//! need them. Peers refill a whole lost disk by rebalancing instead.

use crate::{Access, Cache, Cas};
use futures_util::stream::{self, StreamExt};
use store::{
    blob::Result,
    shard::{LostEntry, StoreContext},
};

/// Entries that are fetched at a time.
const REPAIRS_MAX: usize = 8;

impl Cache {
    /// Fetches each lost entry from a replica or the upstream; never returns. Call it after all
    /// tiers are added. The future must run on the tier thread.
    pub fn repair(&self, store: &StoreContext) -> impl Future<Output = ()> + Send + use<> {
        let cas = self.cas("", Access::Operator).without_leases();
        let lost = stream::unfold(store.lost_entries.clone(), |lost| async {
            Some((lost.next().await?, lost))
        });
        lost.for_each_concurrent(REPAIRS_MAX, move |entry| {
            let cas = cas.clone();
            async move {
                if let Err(error) = repair_entry(&cas, entry).await {
                    tracing::warn!(?entry, %error, "can't replace a lost entry");
                }
            }
        })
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
