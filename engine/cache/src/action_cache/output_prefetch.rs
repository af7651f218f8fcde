//! Copies the small outputs of an upstream's hit to this node in the background. Later hits then
//! need no round trip, and do not depend on the upstream.

use super::{
    directly_referenced_blobs,
    stored_result::{decode_stored, is_from_upstream},
};
use crate::{
    ActionCache, Cas, RequestPool, UpstreamConfig,
    transfer_threads::{Caller, TransferKey},
};
use base::{digest::Digest, tier::results::result_key};
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};
use tokio::{sync::Semaphore, time::Instant};

/// For the outputs of one result, and for all that are in flight. A client's call on the same line
/// waits for at most so many bytes.
const BYTES_MAX: u32 = 1 << 20;
/// Results whose outputs are copied at the same time.
const RESULTS_MAX: usize = 128;
/// A hit may come one revalidation interval after its lease began, so that must be a small part.
const REVALIDATIONS_PER_LEASE_MIN: u64 = 10;

#[derive(Clone)]
pub(crate) struct OutputPrefetch {
    pool: RequestPool,
    bytes: Arc<Semaphore>,
    is_enabled: Arc<AtomicBool>,
    /// Until then, a result that the upstream has not leased may be served without revalidation.
    unleased_until: Arc<Mutex<Option<Instant>>>,
}

impl OutputPrefetch {
    /// Also returns its work, for the tier thread.
    pub(crate) fn new() -> (Self, impl Future<Output = ()> + Send) {
        let (pool, work) = RequestPool::new(RESULTS_MAX);
        let bytes = Arc::new(Semaphore::new(BYTES_MAX as usize));
        (Self { pool, bytes, is_enabled: Arc::default(), unleased_until: Arc::default() }, work)
    }

    /// Notes the lease of an upstream's hit, and returns whether it replaces this node's own. The
    /// prefetch is enabled while all leases do. They may differ by instance.
    pub(super) fn note_lease(&self, config: &UpstreamConfig, seconds: Option<u32>) -> bool {
        let interval = config.revalidate_after;
        let seconds_min = u64::from(config.store_settings.leases().lease)
            .max(REVALIDATIONS_PER_LEASE_MIN * interval.as_secs());
        let is_enough =
            !interval.is_zero() && seconds.is_some_and(|seconds| u64::from(seconds) >= seconds_min);
        let (mut unleased_until, now) = (self.unleased_until.lock(), Instant::now());
        if !is_enough {
            *unleased_until = Some(now + 2 * interval);
        }
        self.is_enabled.store(unleased_until.is_none_or(|until| until < now), Relaxed);
        is_enough
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }

    /// `missing`: the outputs that this node is known to lack. After an error, or if the pool is
    /// full, the next hit tries again.
    pub(super) fn start(&self, cas: &Cas, action: Digest, missing: &[Digest]) {
        if !self.is_enabled() || size_if_small(missing).is_none() {
            return;
        }
        let cas = cas.clone().for_other_threads().without_leases();
        let copy = async move { Box::pin(cas.action_cache().copy_outputs(action)).await };
        drop(self.pool.run(TransferKey::SMALL, Caller::default(), copy));
    }
}

fn size_if_small(blobs: &[Digest]) -> Option<u32> {
    let bytes = blobs.iter().map(Digest::size).fold(0, u64::saturating_add);
    u32::try_from(bytes).ok().filter(|bytes| *bytes <= BYTES_MAX)
}

impl ActionCache<'_> {
    async fn copy_outputs(self, action: Digest) -> Option<()> {
        let key = result_key(&self.cas.instance, action);
        let stored = self.cas.store.peek_action_result(key).await.ok()??;
        let result = decode_stored(&stored).filter(|_| is_from_upstream(&stored))?;
        let named = directly_referenced_blobs(action.function(), &result)?;
        self.copy_if_small(named.into_iter().collect()).await?;
        if !result.output_directories.is_empty() {
            self.copy_if_small(self.outputs(action.function(), &result).await.ok()??).await?;
        }
        Some(())
    }

    async fn copy_if_small(self, blobs: Vec<Digest>) -> Option<()> {
        let missing = self.cas.store.find_missing(blobs).await.ok()?;
        let bytes = size_if_small(&missing)?;
        let _permits = self.cas.upstream()?.prefetch.bytes.acquire_many(bytes).await.ok()?;
        self.cas.fetch_missing(missing).await.ok()?.is_empty().then_some(())
    }
}
