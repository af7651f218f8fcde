//! Looks up a record. It reads this node's copy, and then gathers the facts that
//! [`decide`] asks for: the replicas' record, the outputs, and the upstream's answer
//! (`upstream_lookup.rs`).

use super::{
    hit_decision::{Facts, Outputs, Source, Step, UpstreamAnswer, decide},
    stored_result::{
        current_time, decode_stored, forget_older, has_action_size, is_from_upstream, is_newer,
        without_origin, written_at,
    },
};
use crate::{
    ActionCache, Cas,
    chunks::CHUNK_BYTES_MAX,
    cluster::{ResultKey, Role},
};
use base::{
    digest::{Digest, DigestFunction},
    tier::results::{InlineOutputs, result_key},
};
use bytes::Bytes;
use proto::reapi::ActionResult;
use store::blob::Result;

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

/// Checks a result from the upstream, which no node has validated.
pub(super) type Validator = fn(&ActionResult, DigestFunction) -> bool;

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
        let mut lookup = Lookup::start(self.cas, action).await?;
        // Each query settles its fact, and only a query makes the outputs unchecked again.
        loop {
            match decide(lookup.facts) {
                Step::Serve => {
                    debug_assert!(lookup.hit.is_some(), "available outputs come with their result");
                    return Ok(lookup.hit);
                }
                Step::Miss => return Ok(None),
                Step::QueryReplicas => Box::pin(lookup.query_replicas()).await,
                Step::CheckOutputs => lookup.check_outputs().await?,
                Step::QueryUpstream => {
                    lookup.revalidate_ahead(is_valid);
                    Box::pin(lookup.query_upstream(is_valid, inline)).await?;
                }
            }
        }
    }

    /// The result of an action for display, even if some of its blobs are missing.
    pub async fn inspect(
        self,
        action: Digest,
        is_valid: Validator,
    ) -> Result<Option<ActionResult>> {
        match self.get(action, is_valid).await? {
            Some(hit) => Ok(hit.into_message()),
            None => Ok(self.find_stored(action).await?.as_ref().and_then(decode_stored)),
        }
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

    /// `None` if an output is missing, and otherwise whether this node would learn of the loss of
    /// one. Also fetches the outputs, if `backing.copy_outputs` is set.
    pub(super) async fn locate_outputs(
        self,
        action: Digest,
        result: &ActionResult,
    ) -> Result<Option<bool>> {
        let Some(outputs) = self.outputs(action.function(), result).await? else { return Ok(None) };
        let mut queried = self.cas.owned_elsewhere(&outputs);
        let remote = self.cas.store.find_missing(outputs).await?;
        queried.extend(&remote);
        queried.sort_unstable();
        queried.dedup();
        if queried.is_empty() {
            return Ok(Some(true));
        }
        if !self.cas.find_missing(queried).await?.is_empty() {
            return Ok(None);
        }
        // A node may have a large blob as chunks, whose loss it does not announce.
        let has_large = remote.iter().any(|blob| blob.size() > CHUNK_BYTES_MAX);
        if let Some(upstream) = self.cas.upstream().filter(|_| !remote.is_empty()) {
            upstream.prefetch.start(self.cas, action, &remote);
            // What cannot be copied stays upstream, and the next lookup tries again.
            if upstream.config.copies_outputs
                && let Err(error) = self.cas.fetch_missing(remote).await
            {
                tracing::warn!(%error, "can't copy the outputs of a result from the upstream");
            }
        }
        Ok(Some(!has_large && self.cas.takes_leases() && self.cas.cluster_leases().is_some()))
    }
}

/// One lookup.
pub(super) struct Lookup<'a> {
    pub(super) cas: &'a Cas,
    pub(super) action: Digest,
    pub(super) key: ResultKey,
    role: Role,
    /// Whether the upstream had seen the key recently when the lookup began.
    pub(super) is_fresh: bool,
    /// This node's record, even if it is deleted or outdated.
    pub(super) own: Option<Bytes>,
    /// The record that the facts are about, and its result once the outputs are available.
    pub(super) record: Option<Bytes>,
    pub(super) hit: Option<CompleteResult>,
    pub(super) facts: Facts,
}

impl<'a> Lookup<'a> {
    pub(super) async fn start(cas: &'a Cas, action: Digest) -> Result<Self> {
        let key = result_key(&cas.instance, action);
        // Read first: a concurrent revalidation may replace the record, and make its key fresh.
        let is_fresh = cas.upstream().is_some_and(|upstream| upstream.fresh.contains(&key));
        let role = cas.replicas().map_or(Role::Owner, |replicas| replicas.role(&key));
        let own = if role == Role::Other && cas.upstream().is_none() {
            // A use would make rebalancing send a copy that may be outdated.
            cas.store.peek_action_result(key).await?
        } else {
            cas.store.get_action_result(key).await?
        };
        let facts = Facts {
            source: Source::Unconfirmed,
            has_queried_replicas: cas.other_nodes().is_none(),
            outputs: Outputs::Unchecked,
            upstream: cas.upstream().map_or(UpstreamAnswer::Settled, |_| UpstreamAnswer::NotDue),
            is_withdrawn: false,
        };
        let mut lookup =
            Self { cas, action, key, role, is_fresh, own, record: None, hit: None, facts };
        if let Some(own) = lookup.own.clone().filter(|it| cas.tiers.deletions.may_serve(&key, it)) {
            let source = match role {
                Role::Owner => Source::Owner,
                Role::Other if !cas.tiers.is_fallback_for(key) && !is_from_upstream(&own) => {
                    Source::Unconfirmed
                }
                Role::Replica | Role::Other => Source::Copy,
            };
            lookup.consider(own, source);
        }
        Ok(lookup)
    }

    fn consider(&mut self, record: Bytes, source: Source) {
        self.facts = Facts { source, outputs: Outputs::Unchecked, ..self.facts };
        self.note_revalidation(&record);
        self.record = Some(record);
    }

    /// The newer record wins. Only a replica keeps it, because another node would never learn that
    /// it was replaced.
    async fn query_replicas(&mut self) {
        let (cas, key) = (self.cas, self.key);
        self.facts.has_queried_replicas = true;
        let Some(replicas) = cas.other_nodes() else { return };
        let copy = replicas.find_result(key).await;
        let Some(copy) = copy.filter(|copy| !cas.tiers.deletions.voids(&key, copy)) else { return };
        if self.record.as_ref().is_some_and(|own| *own == copy || !is_newer(&copy, own)) {
            self.facts.source = Source::Copy;
            return;
        }
        // This node's next write must be later, even if the last writer's clock is ahead.
        let is_kept =
            self.role != Role::Other || written_at(&copy) > current_time(replicas.clock());
        let stored = match std::mem::replace(&mut self.own, is_kept.then(|| copy.clone())) {
            _ if is_kept => cas.action_cache().store_copy(key, copy.clone()).await.map(drop),
            Some(_) => forget_older(&cas.store, key, copy.clone()).await,
            None => Ok(()),
        };
        if let Err(error) = stored {
            tracing::debug!(action = %self.action, %error, "an older result was not replaced");
        }
        self.consider(copy, Source::Copy);
    }

    /// A check leases the outputs, so it is skipped for a part of the lease unless a blob is lost.
    pub(super) async fn check_outputs(&mut self) -> Result<()> {
        let (cas, action, takes_leases) = (self.cas, self.action, self.takes_leases());
        let record = self.record.as_ref().expect("only a record has outputs");
        // Read before the blobs are checked: a blob lost meanwhile makes the note stale, not wrong.
        let leased = cas.store.loss_generation();
        let generation = if takes_leases { leased } else { cas.store.eviction_generation() };
        let (cluster_generation, seconds) = cas.output_check_validity();
        let check = |generation: u64| (&record[..], generation, cluster_generation, seconds);
        let was_checked = |it| cas.tiers.checked_results.has_seen(check(it), seconds);
        let decode = || decode_stored(record).filter(|_| has_action_size(record, action));
        self.hit = None;
        if was_checked(leased) || !takes_leases && was_checked(generation) {
            let encoded = without_origin(record, &cas.instance, action);
            self.hit = encoded.map(CompleteResult::Encoded).or_else(|| decode().map(Into::into));
        } else if let Some(result) = decode() {
            let unleased = (!takes_leases).then(|| Box::new(cas.clone().without_leases()));
            let cache = unleased.as_deref().unwrap_or(cas).action_cache();
            let is_watched = Box::pin(cache.locate_outputs(action, &result)).await?;
            if is_watched == Some(true) {
                cas.tiers.checked_results.insert(check(generation));
            }
            self.hit = is_watched.map(|_| result.into());
        }
        self.facts.outputs =
            if self.hit.is_some() { Outputs::Available } else { Outputs::Incomplete };
        Ok(())
    }
}
