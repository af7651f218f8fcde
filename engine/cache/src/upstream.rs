//! The upstream cache of a node, and how the node keeps its own copies consistent with it.
//!
//! A local hit never reaches the upstream, which would evict what builds use every day. So the node
//! queries the upstream for the blobs that it serves, in batches, which renews them there. Action
//! results are revalidated before they are served (`action_cache/upstream_lookup.rs`).

use crate::{
    Backlog, LiveSettings, RequestPool, TierConfig, TierHandle,
    action_cache::{
        lookup_order::{LookupOrder, PREDICTED_MAX},
        output_prefetch::OutputPrefetch,
    },
    recent_set::RecentSet,
};
use base::{clock::Clock, digest::Digest, settings::upstream::WriteMode};
use futures_util::future::join3;
use parking_lot::Mutex;
use std::{collections::HashMap, iter, sync::Arc, time::Duration};

/// Blobs that wait for renewal. Further ones are renewed when they are next served.
const QUEUED_RENEWALS_MAX: usize = 100_000;
/// Blobs in one renewal.
const RENEWAL_BATCH_MAX: usize = 4000;
/// How long a renewal waits for more blobs.
const RENEWAL_DELAY: Duration = Duration::from_secs(1);

/// How a node uses its upstream.
#[derive(Debug)]
pub struct UpstreamConfig {
    /// The limits for requests.
    pub tier: TierConfig,
    /// The mode of instances without their own.
    pub write_mode: WriteMode,
    /// The instances with their own mode.
    pub write_mode_by_instance: HashMap<String, WriteMode>,
    /// Whether an action result that is found upstream brings its outputs along.
    pub copies_outputs: bool,
    /// How long a local copy is served without a request to the upstream. Zero means forever.
    pub revalidate_after: Duration,
    /// For the lease that this node promises.
    pub store_settings: LiveSettings,
    /// Whether a query renews a blob. It does not in an object store.
    pub renews_blobs: bool,
    /// When this store first had an upstream, in microseconds since 1970.
    pub since_micros: u64,
}

#[derive(Clone)]
pub(crate) struct Upstream {
    pub(crate) tier: TierHandle,
    pub(crate) backlog: Backlog,
    pub(crate) config: Arc<UpstreamConfig>,
    /// The blobs and records that the upstream has seen within `revalidate_after`.
    pub(crate) fresh: Arc<RecentSet>,
    /// Records for which the upstream's answer could not be stored. In an outage they are misses.
    pub(crate) outdated: Arc<RecentSet>,
    pub(crate) lookup_order: Arc<Mutex<LookupOrder>>,
    /// Revalidates results before clients look them up.
    pub(crate) revalidations: RequestPool,
    /// The actions for which that has begun within `revalidate_after`.
    pub(crate) revalidated: Arc<RecentSet>,
    pub(crate) prefetch: OutputPrefetch,
    renewals: async_channel::Sender<Digest>,
}

impl Upstream {
    /// Also returns its work, for the tier thread.
    pub(crate) fn new(
        tier: TierHandle,
        backlog: Backlog,
        config: UpstreamConfig,
        clock: Clock,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (renewals, queue) = async_channel::bounded(QUEUED_RENEWALS_MAX);
        let seconds = u32::try_from(config.revalidate_after.as_secs()).unwrap_or(u32::MAX);
        let fresh = Arc::new(RecentSet::new(clock, seconds));
        let (revalidations, revalidating) = RequestPool::new(PREDICTED_MAX);
        let (prefetch, prefetching) = OutputPrefetch::new();
        let work = join3(renew_blobs(tier.clone(), queue), revalidating, prefetching);
        let upstream = Self {
            tier,
            backlog,
            config: Arc::new(config),
            fresh,
            outdated: Arc::new(RecentSet::new(clock, u32::MAX)),
            lookup_order: Arc::default(),
            revalidations,
            revalidated: Arc::new(RecentSet::new(clock, seconds)),
            prefetch,
            renewals,
        };
        (upstream, async { work.await.0 })
    }

    pub(crate) fn write_mode(&self, instance: &str) -> WriteMode {
        *self.config.write_mode_by_instance.get(instance).unwrap_or(&self.config.write_mode)
    }

    /// Schedules the renewal of blobs that were served from this node.
    pub(crate) fn renew<'a>(&self, served: impl IntoIterator<Item = &'a Digest>) {
        if !self.config.renews_blobs || self.config.revalidate_after.is_zero() {
            return;
        }
        for digest in served.into_iter().filter(|digest| !digest.is_empty()) {
            if !self.fresh.contains(digest.hash()) && self.renewals.try_send(*digest).is_ok() {
                self.fresh.insert(digest.hash());
            }
        }
    }

    /// Notes that these blobs are being read from the upstream or written to it.
    pub(crate) fn note_fresh<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) {
        digests.into_iter().for_each(|digest| self.fresh.insert(digest.hash()));
    }
}

async fn renew_blobs(tier: TierHandle, queue: async_channel::Receiver<Digest>) {
    while let Ok(first) = queue.recv().await {
        if queue.len() < RENEWAL_BATCH_MAX {
            tokio::time::sleep(RENEWAL_DELAY).await;
        }
        let queued = iter::once(first).chain(iter::from_fn(|| queue.try_recv().ok()));
        let mut batch: Vec<Digest> = queued.take(RENEWAL_BATCH_MAX).collect();
        // A request names one digest function.
        batch.sort_unstable_by_key(|digest| digest.function() as u8);
        for digests in batch.chunk_by(|one, other| one.function() == other.function()) {
            if let Err(error) = tier.find_missing(digests.to_vec()).await {
                tracing::debug!(%error, "blobs were not renewed upstream");
            }
        }
    }
}
