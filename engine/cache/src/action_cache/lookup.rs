//! Looks up a record:
//!
//! 1. On this node, if it is a replica of the record. Any other node may have an outdated copy.
//! 2. At the replicas. The newer record wins, and is stored on this node.
//! 3. Upstream, after a miss or to revalidate a hit (`upstream_lookup.rs`).

use super::stored_result::{decode_stored, has_action_size, is_from_upstream, without_origin};
use crate::{
    ActionCache,
    chunks::CHUNK_BYTES_MAX,
    cluster::{Replicas, ResultKey},
};
use base::{
    digest::{Digest, DigestFunction},
    tier::results::{InlineOutputs, result_key},
};
use bytes::Bytes;
use proto::reapi::ActionResult;
use store::{blob::Result, shard::CompletenessMark};

/// Set in the generation of a result with blobs on other nodes, and in none of the store's own.
const CLUSTER_GENERATION: u64 = 1 << 62;

/// A result whose blobs are all available.
#[derive(Clone, Debug, derive_more::From)]
pub enum CompleteResult {
    /// The encoded ActionResult. It was not decoded, because its blobs were checked recently.
    Encoded(Bytes),
    /// The decoded message.
    #[from(ActionResult)]
    Decoded(Box<ActionResult>),
}

impl CompleteResult {
    /// The message. `None` only if the stored bytes are not an ActionResult.
    #[must_use]
    pub fn into_message(self) -> Option<ActionResult> {
        match self {
            Self::Encoded(bytes) => proto::bounded::decode(bytes).ok(),
            Self::Decoded(result) => Some(*result),
        }
    }
}

/// What the cluster has under a key.
#[derive(Default)]
pub(super) struct Found {
    pub(super) stored: Option<Bytes>,
    /// The stored result, if its blobs are available.
    pub(super) hit: Option<CompleteResult>,
    /// Whether the lookup has left those blobs without a lease.
    pub(super) skipped_leases: bool,
}

/// Checks a result from the upstream, which no node has validated.
pub(super) type Validator = fn(&ActionResult, DigestFunction) -> bool;

/// Where the blobs of a result are.
#[derive(PartialEq, Eq)]
pub(super) enum Outputs {
    Local,
    /// Some are only in other tiers.
    Remote,
    /// As `Remote`, and a node may have one as chunks, whose loss it does not announce.
    RemoteLarge,
    /// Some are missing, or the result is malformed.
    Incomplete,
}

impl ActionCache<'_> {
    /// The result of an action, if all its blobs are available. This leases them. A result from the
    /// upstream must also pass `is_valid`.
    pub async fn get(self, action: Digest, is_valid: Validator) -> Result<Option<CompleteResult>> {
        self.get_for_client(action, is_valid, &InlineOutputs::default()).await
    }

    /// As [`Self::get`]. A result from the upstream brings the outputs in `inline` to this node.
    pub async fn get_for_client(
        self,
        action: Digest,
        is_valid: Validator,
        inline: &InlineOutputs,
    ) -> Result<Option<CompleteResult>> {
        let key = result_key(&self.cas.instance, action);
        let replicas = self.cas.other_nodes();
        // Read first: a concurrent revalidation may replace the record, and make its key fresh.
        let is_fresh = self.cas.upstream().is_some_and(|upstream| upstream.fresh.contains(&key));
        let mut found = Found::default();
        if replicas.is_none_or(|replicas| replicas.has_newest_result(&key)) {
            found = self.get_local(action, key).await?;
        }
        if let Some(replicas) = replicas.filter(|_| found.hit.is_none()) {
            found = Box::pin(self.get_from_replicas(replicas, action, key)).await?;
        }
        match self.cas.upstream() {
            Some(upstream) if self.needs_upstream(upstream, is_fresh, &found) => {
                if found.hit.is_some() {
                    self.revalidate_ahead(upstream, action, is_valid);
                }
                Box::pin(self.get_from_upstream(upstream, action, found, is_valid, inline)).await
            }
            _ => Ok(found.hit),
        }
    }

    /// The result of an action for display, even if some of its blobs are missing.
    pub async fn inspect(
        self,
        action: Digest,
        is_valid: Validator,
    ) -> Result<Option<ActionResult>> {
        let hit = self.get(action, is_valid).await?.and_then(CompleteResult::into_message);
        let key = result_key(&self.cas.instance, action);
        let stored = self.cas.store.peek_action_result(key).await?;
        Ok(hit.or_else(|| decode_stored(&stored?)))
    }

    /// Looks up a record that is not an action result. `decode` returns `None` for another kind.
    pub(crate) async fn get_record<R>(
        self,
        key: Digest,
        decode: impl FnOnce(ActionResult) -> Option<R>,
    ) -> Result<Option<R>> {
        let found = self.get(key, |_, _| true).await?;
        Ok(found.and_then(CompleteResult::into_message).and_then(decode))
    }

    pub(super) async fn get_local(self, action: Digest, key: ResultKey) -> Result<Found> {
        let store = &self.cas.store;
        let Some(stored) = store.get_action_result(key).await? else { return Ok(Found::default()) };
        let takes_leases = self.cas.takes_leases() && !self.is_leased_upstream(&stored.bytes);
        // Read before the blobs are checked: a blob lost meanwhile makes the mark stale, not wrong.
        let leased = store.loss_generation();
        let generation = if takes_leases { leased } else { store.eviction_generation() };
        let (mut is_checked, mut remote) =
            ([leased, generation].contains(&stored.complete_at_generation), None);
        if !is_checked && let Some(cluster) = self.cas.cluster_leases() {
            // Both numbers only grow, so their sum changes with either.
            let generation = (leased + cluster.generation) | CLUSTER_GENERATION;
            is_checked = generation == stored.complete_at_generation;
            remote = Some(CompletenessMark { generation, lease_seconds_max: cluster.seconds });
        }
        let (mut hit, skipped_leases) = (None, !takes_leases);
        if is_checked
            && let Some(result) = without_origin(&stored.bytes, &self.cas.instance, action)
        {
            hit = Some(CompleteResult::Encoded(result));
        } else if let Some(result) = decode_for(action, &stored.bytes) {
            if !is_checked {
                let unleased = skipped_leases.then(|| Box::new(self.cas.clone().without_leases()));
                let cache = unleased.as_deref().unwrap_or(self.cas).action_cache();
                let mark = match Box::pin(cache.locate_outputs(action, &result)).await? {
                    Outputs::Local => Some(CompletenessMark::local(generation)),
                    Outputs::Remote => remote.filter(|_| takes_leases),
                    Outputs::RemoteLarge => None,
                    Outputs::Incomplete => {
                        return Ok(Found { stored: Some(stored.bytes), hit, skipped_leases });
                    }
                };
                mark.into_iter().for_each(|mark| store.mark_result_complete(key, &stored, mark));
            }
            hit = Some(result.into());
        }
        Ok(Found { stored: Some(stored.bytes), hit, skipped_leases })
    }

    async fn get_from_replicas(
        self,
        replicas: &dyn Replicas,
        action: Digest,
        key: ResultKey,
    ) -> Result<Found> {
        let Some(copy) = replicas.find_result(key).await else {
            // The replicas may have evicted a result that replaced this node's copy. What came
            // from the upstream is not replicated, and is revalidated there.
            let own = self.get_local(action, key).await?;
            let is_upstreams = own.stored.as_ref().is_some_and(is_from_upstream);
            let is_served =
                own.hit.is_some() && (is_upstreams || replicas.may_serve_own_result(key).await);
            return Ok(Found { hit: own.hit.filter(|_| is_served), ..own });
        };
        // The replica that answered may have missed what this node has forwarded.
        let copy = self.cas.tiers.unstored_records.newer_than(&key, &copy).unwrap_or(copy);
        if let Err(error) = self.store_copy(key, copy.clone()).await {
            // A full store is no reason to run the action again.
            tracing::debug!(%action, %error, "a result from a replica was not stored");
            let Some(result) = decode_for(action, &copy) else { return Ok(Found::default()) };
            if self.locate_outputs(action, &result).await? != Outputs::Incomplete {
                let hit = Some(result.into());
                return Ok(Found { stored: Some(copy), hit, ..Found::default() });
            }
        }
        self.get_local(action, key).await
    }

    /// Also fetches the outputs, if `backing.copy_outputs` is set.
    pub(super) async fn locate_outputs(
        self,
        action: Digest,
        result: &ActionResult,
    ) -> Result<Outputs> {
        let outputs = self.outputs(action.function(), result).await?;
        let Some(outputs) = outputs else { return Ok(Outputs::Incomplete) };
        let remote = self.cas.store.find_missing(outputs).await?;
        if remote.is_empty() {
            return Ok(Outputs::Local);
        }
        if !self.cas.find_missing(remote.clone()).await?.is_empty() {
            return Ok(Outputs::Incomplete);
        }
        let has_large = remote.iter().any(|blob| blob.size() > CHUNK_BYTES_MAX);
        if let Some(upstream) = self.cas.upstream() {
            upstream.prefetch.start(self.cas, action, &remote);
        }
        // What cannot be copied stays upstream, and the next lookup tries again.
        if self.cas.upstream().is_some_and(|upstream| upstream.config.copies_outputs)
            && let Err(error) = self.cas.fetch_missing(remote).await
        {
            tracing::warn!(%error, "can't copy the outputs of a result from the upstream");
        }
        Ok(if has_large { Outputs::RemoteLarge } else { Outputs::Remote })
    }
}

/// The stored result, unless it is a tombstone or belongs to an action of another size.
fn decode_for(action: Digest, stored: &Bytes) -> Option<ActionResult> {
    decode_stored(stored).filter(|_| has_action_size(stored, action))
}
