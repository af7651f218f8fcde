//! [`LocalReplica`]: what replication may do with this node's data.

use super::{ResultKey, Role, arriving_blob::stream_arriving_blob};
use crate::{
    Cas, TierConfig, TierHandle,
    action_cache::{DeletionSet, decode_stored, stored_function},
};
use base::{
    digest::Digest,
    tier::{BlobStream, Tier},
};
use bytes::Bytes;
use proto::node::{Deletions, ShareDeletionsRequest, ShareDeletionsResponse};
use std::{ops::Range, sync::Arc};
use store::blob::{FillProgress, Result};
use tokio::sync::watch;

/// This node as a replica. It never queries another node. Cheap to clone.
#[derive(Clone)]
pub struct LocalReplica(Cas);

impl LocalReplica {
    pub(crate) const fn new(cas: Cas) -> Self {
        Self(cas)
    }

    /// The same handle for work that does not count as a use of anything.
    #[must_use]
    pub fn for_background(&self) -> Self {
        Self(self.0.transfer_source())
    }

    /// The same handle for a node whose caller takes no leases.
    #[must_use]
    pub fn without_leases(self) -> Self {
        Self(self.0.without_leases())
    }

    /// Blobs that were damaged, or evicted during their lease, since the start.
    #[must_use]
    pub fn lost_blobs(&self) -> u64 {
        self.cas().loss_generation() - 1
    }

    /// The blobs of this node.
    #[must_use]
    pub const fn cas(&self) -> &Cas {
        &self.0
    }

    /// Opens other nodes as a tier to fetch blobs from. The future must run on the tier thread.
    pub fn open_tier(
        &self,
        tier: Arc<dyn Tier>,
        config: TierConfig,
    ) -> (TierHandle, impl Future<Output = ()> + Send + use<>) {
        TierHandle::new("another node", tier, self.0.store.clone(), config)
    }

    /// The number of shards.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.0.store.shards()
    }

    /// The blobs of these shards in some of [`crate::BLOB_PARTS`] parts, each with the seconds
    /// since its last use.
    pub async fn list_blobs(
        &self,
        shards: Range<u16>,
        parts: Range<usize>,
    ) -> Result<Vec<(Digest, u32)>> {
        self.0.store.list_blobs(shards, parts).await
    }

    /// Those of the blobs that have a lease on this node, with the seconds until it ends.
    pub async fn find_leased(&self, digests: Vec<Digest>) -> Result<Vec<(Digest, u32)>> {
        self.0.store.find_leased(digests).await
    }

    /// Takes over the leases of another replica.
    pub async fn add_leases(&self, leases: Vec<(Digest, u32)>) -> Result<()> {
        self.0.store.add_leases(leases).await
    }

    /// As [`Self::list_blobs`], for the keys of records.
    pub async fn list_results(
        &self,
        shards: Range<u16>,
        parts: Range<usize>,
    ) -> Result<Vec<(ResultKey, u32)>> {
        self.0.store.list_action_results(shards, parts).await
    }

    /// Streams a blob while a client uploads it. The last piece follows the check of its digest.
    pub fn stream_arriving(
        &self,
        digest: Digest,
        progress: watch::Receiver<FillProgress>,
    ) -> BlobStream {
        stream_arriving_blob(self.0.store.clone(), digest, progress)
    }

    /// Notes that other nodes keep these blobs, so that they are evicted first.
    pub fn mark_spare(&self, digests: Vec<Digest>) {
        self.0.store.mark_spare(digests);
    }

    /// The stored bytes of a record, for a lookup by another node.
    pub async fn get_result(&self, key: ResultKey) -> Result<Option<Bytes>> {
        let stored = self.0.store.get_action_result(key).await?;
        let tiers = &self.0.tiers;
        let has_authority = tiers.replicas.as_ref().is_none_or(|all| all.role(&key) != Role::Other)
            || tiers.is_fallback_for(key)
            || tiers.is_writer_of(key);
        Ok(stored.filter(|stored| has_authority && self.deletions().may_serve(&key, stored)))
    }

    /// The stored bytes of a record, unless it is deleted. This does not count as a use.
    pub async fn peek_result(&self, key: ResultKey) -> Result<Option<Bytes>> {
        self.0.action_cache().peek(key).await
    }

    /// The same for another node. It fails while this node may lack a deletion of the record.
    pub async fn result_to_replicate(&self, key: ResultKey) -> Result<Option<Bytes>> {
        self.0.action_cache().peek_to_send(key).await
    }

    /// Stores a record from another node, unless this node has a newer one. If that replaces a
    /// record, the other replicas get it too: its writer may not reach them before it ends.
    pub async fn merge_result(&self, key: ResultKey, record: Bytes) -> Result<()> {
        let Some(is_replacement) = self.0.action_cache().store_copy(key, record).await? else {
            return Ok(());
        };
        self.0.tiers.written_results.insert((key, true));
        if let Some(replicas) = self.0.tiers.replicas.as_ref().filter(|_| is_replacement) {
            replicas.pass_on(key);
        }
        Ok(())
    }

    /// The results that were deleted in the cluster.
    #[must_use]
    pub fn deletions(&self) -> &DeletionSet {
        &self.0.tiers.deletions
    }

    /// Adds the deletions of another node.
    pub async fn merge_deletions(&self, deletions: Deletions) {
        self.deletions().apply(&self.0.store, deletions).await;
    }

    /// Serves ShareDeletions. An error says why this node has not saved them.
    pub async fn share_deletions(
        &self,
        request: ShareDeletionsRequest,
    ) -> std::result::Result<ShareDeletionsResponse, String> {
        self.deletions().respond(&self.0.store, request).await
    }

    /// The non-empty blobs that a record names. If this node lacks one of its trees, the files of
    /// that tree are at their replicas already.
    pub async fn blobs_of_result(&self, key: ResultKey) -> Vec<Digest> {
        let Ok(Some(stored)) = self.peek_result(key).await else { return Vec::new() };
        let Some(result) = decode_stored(&stored) else { return Vec::new() };
        let mut blobs =
            self.0.action_cache().known_outputs(stored_function(&stored), &result).await;
        blobs.retain(|digest| !digest.is_empty());
        blobs
    }
}
