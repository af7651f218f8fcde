//! Where the backlog gets the bytes that it uploads: this node's store. What is not there comes
//! from the other nodes: a client may write an output to one node, and the result that names it to
//! another.

use super::BacklogItem;
use crate::{
    BlobSource, Cas, TierHandle,
    action_cache::{client_write_time, decode_stored},
};
use async_trait::async_trait;
use base::{digest::Digest, tier::results::result_key};
use proto::reapi::ActionResult;
use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use store::blob::Result;

/// How long a lease protects a pending blob from eviction. The writer extends it in time.
pub(super) const LEASE_DURATION: Duration = Duration::from_secs(180);

/// An action result that waits for its upload.
pub(crate) struct PendingResult {
    pub(super) result: ActionResult,
    /// All blobs that it refers to.
    pub(super) blobs: Vec<Digest>,
    pub(super) written_at: SystemTime,
}

/// What the backlog needs of its node. Tests have a source that fails on command.
#[async_trait]
pub(crate) trait BacklogSource: Send + Sync + 'static {
    /// The blobs to upload.
    fn blobs(&self) -> &dyn BlobSource;

    /// Protects items from eviction for `LEASE_DURATION`.
    async fn extend_leases(&self, items: Vec<Arc<BacklogItem>>);

    /// Returns the blobs that are known to be corrupt upstream. They are written even where the
    /// upstream claims to have them.
    fn find_corrupt_upstream(&self, digests: &[Digest]) -> Vec<Digest>;

    /// Notes that the upstream has the right bytes of these blobs now.
    fn mark_written_upstream(&self, digests: &[Digest]);

    /// Reads the result of an action; `None` where this node has none any more.
    async fn read_action_result(
        &self,
        instance: &str,
        action: Digest,
    ) -> Result<Option<PendingResult>>;
}

/// The CAS as the source of a backlog.
pub(crate) struct CasBacklogSource {
    cas: Cas,
    upstream: TierHandle,
}

impl CasBacklogSource {
    pub(crate) fn new(cas: &Cas, upstream: TierHandle) -> Self {
        Self { cas: cas.transfer_source(), upstream }
    }
}

#[async_trait]
impl BacklogSource for CasBacklogSource {
    fn blobs(&self) -> &dyn BlobSource {
        &self.cas
    }

    async fn extend_leases(&self, items: Vec<Arc<BacklogItem>>) {
        let (mut blobs, mut results) = (Vec::new(), Vec::new());
        for item in items {
            match &*item {
                BacklogItem::Blob(digest) => blobs.push(*digest),
                BacklogItem::ActionResult { instance, action } => {
                    results.push(result_key(instance, *action));
                }
            }
        }
        let seconds = u32::try_from(LEASE_DURATION.as_secs()).unwrap_or(u32::MAX);
        if let Err(error) = self.cas.store.extend_leases(blobs, results, seconds).await {
            tracing::debug!(%error, "can't extend the leases of pending items; trying again");
        }
    }

    fn find_corrupt_upstream(&self, digests: &[Digest]) -> Vec<Digest> {
        self.upstream.find_corrupt(digests)
    }

    fn mark_written_upstream(&self, digests: &[Digest]) {
        self.upstream.mark_written(digests);
    }

    async fn read_action_result(
        &self,
        instance: &str,
        action: Digest,
    ) -> Result<Option<PendingResult>> {
        let stored = self.cas.action_cache().peek_to_send(result_key(instance, action)).await?;
        let Some(result) = stored.as_ref().and_then(decode_stored) else { return Ok(None) };
        let outputs = self.cas.action_cache().outputs(action.function(), &result).await?;
        let written_at = stored.as_ref().map_or(UNIX_EPOCH, client_write_time);
        Ok(outputs.map(|blobs| PendingResult { result, blobs, written_at }))
    }
}
