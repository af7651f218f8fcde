//! Looks up a record upstream.
//!
//! 1. After a miss, fetch the result with the outputs that the client wants inlined.
//! 2. Check the other outputs, unless a ringforge upstream has just done so. Each later hit checks
//!    those that this node lacks, so small ones are prefetched from such an upstream.
//! 3. Revalidate a hit once per `backing.revalidate_after`, so that a record which was deleted or
//!    replaced upstream stops being served.
//! 4. Together with it, revalidate the results that followed it in an earlier build. A chain of
//!    actions then waits once, and not for each link.

use super::{
    checked_hit::take_confirmation,
    lookup::{CompleteResult, Found, Outputs, Validator},
    stored_result::{
        decode_stored, is_from_upstream, is_withdrawn, replace_known, store_from_upstream,
        with_withdrawn, written_at,
    },
};
use crate::{
    ActionCache,
    backlog::BacklogItem,
    cluster::ResultKey,
    transfer_threads::{Caller, TransferKey},
    upstream::Upstream,
};
use base::{
    digest::{Digest, DigestFunction, digest_from_proto},
    tier::results::{InlineOutputs, result_key},
};
use bytes::Bytes;
use proto::reapi::ActionResult;
use std::time::Duration;
use store::blob::Result;

/// How long a hit waits for its revalidation. After that, the local copy is served.
const REVALIDATION_WAIT_MAX: Duration = Duration::from_secs(2);

impl ActionCache<'_> {
    /// Whether revalidation keeps the outputs of a record leased upstream. A hit then takes no
    /// leases here, so that prefetched outputs can't make a small store refuse writes.
    pub(super) fn is_leased_upstream(self, stored: &Bytes) -> bool {
        self.cas.upstream().is_some_and(|upstream| upstream.prefetch.is_enabled())
            && is_from_upstream(stored)
    }

    /// Whether a lookup has missed, or has found a result that is due for revalidation.
    pub(super) fn needs_upstream(self, upstream: &Upstream, is_fresh: bool, found: &Found) -> bool {
        let (Some(stored), Some(_)) = (&found.stored, &found.hit) else { return true };
        // The upstream never had what is older than it, or what a local-only instance wrote.
        let was_written = || {
            self.cas.written_upstream().is_some()
                && written_at(stored) >= upstream.config.since_micros
        };
        !upstream.config.revalidate_after.is_zero()
            && (!is_fresh || is_withdrawn(stored))
            && (is_from_upstream(stored) || was_written())
    }

    pub(super) async fn get_from_upstream(
        self,
        upstream: &Upstream,
        action: Digest,
        Found { stored, hit, skipped_leases }: Found,
        is_valid: Validator,
        inline: &InlineOutputs,
    ) -> Result<Option<CompleteResult>> {
        let instance = &*self.cas.instance;
        let item = || BacklogItem::ActionResult { instance: instance.to_owned(), action };
        if hit.is_some() && upstream.backlog.is_pending(item()).await {
            return Ok(hit);
        }
        let key = result_key(instance, action);
        let patience = hit.as_ref().map(|_| REVALIDATION_WAIT_MAX);
        let inline = if hit.is_some() { &InlineOutputs::default() } else { inline };
        let response = upstream.tier.get_action_result(instance, action, Some(inline), patience);
        let mut result = match response.await {
            Ok(Some(result)) if is_valid(&result, action.function()) => result,
            // The local copy stays stored: the upstream may only lack one of its blobs for now.
            Ok(_) => {
                self.set_withdrawn(upstream, key, stored, true).await;
                return Ok(None);
            }
            Err(_) if stored.as_ref().is_some_and(is_withdrawn) => return Ok(None),
            Err(_) if upstream.outdated.contains(&key) => return Ok(None),
            Err(error) => {
                tracing::debug!(%action, %error, "the upstream did not answer a lookup");
                return self.recheck(action, hit).await;
            }
        };
        let lease = take_confirmation(&mut result).filter(|_| !upstream.config.copies_outputs);
        let is_leased_upstream = upstream.prefetch.note_lease(&upstream.config, lease);
        self.store_inlined(action.function(), &mut result, inline).await;
        let is_confirmed = lease.is_some() && !upstream.tier.has_sent_corrupt_blobs();
        let is_new =
            hit.is_none() || stored.as_ref().and_then(decode_stored).as_ref() != Some(&result);
        // The check also leases the outputs that this node has.
        let needs_lease = !is_leased_upstream && self.cas.takes_leases();
        let needs_check = if is_new { !is_confirmed } else { needs_lease && skipped_leases };
        if needs_check && self.locate_outputs(action, &result).await? == Outputs::Incomplete {
            self.set_withdrawn(upstream, key, stored, true).await;
            return Ok(None);
        }
        if is_new {
            if is_confirmed && needs_lease {
                self.lease_local_outputs(action.function(), &result).await?;
            }
            upstream.tier.counters().action_results.add(1);
            let store = &self.cas.store;
            if let Err(error) =
                store_from_upstream(store, (instance, action), &result, stored).await
            {
                tracing::debug!(%action, %error, "a result from the upstream was not stored");
                upstream.outdated.insert(&key);
                return Ok(Some(result.into()));
            }
            upstream.prefetch.start(self.cas, action, &[]);
        } else {
            self.set_withdrawn(upstream, key, stored, false).await;
        }
        // A client or another lookup may have replaced the record meanwhile.
        if let Some(stored) = self.cas.store.get_action_result(key).await?
            && decode_stored(&stored.bytes).as_ref() == Some(&result)
        {
            upstream.fresh.insert(&key);
        }
        upstream.lookup_order.lock().add(action);
        Ok(Some(result.into()))
    }

    async fn lease_local_outputs(
        self,
        function: DigestFunction,
        result: &ActionResult,
    ) -> Result<()> {
        let outputs = self.known_outputs(function, result).await;
        self.cas.clone().without_upstream().find_missing(outputs).await.map(drop)
    }

    /// Stores the upstream's answer in the local copy, so that it holds during an outage.
    async fn set_withdrawn(
        self,
        upstream: &Upstream,
        key: ResultKey,
        known: Option<Bytes>,
        withdrawn: bool,
    ) {
        if let Some(record) = known.as_ref().and_then(|known| with_withdrawn(known, withdrawn))
            && let Err(error) = replace_known(&self.cas.store, key, known, record).await
        {
            tracing::debug!(%error, "the upstream's answer for a result was not stored");
            upstream.outdated.insert(&key);
        }
    }

    /// Keeps a hit only if its outputs are still available after the upstream has failed, and
    /// leases them here.
    async fn recheck(
        self,
        action: Digest,
        hit: Option<CompleteResult>,
    ) -> Result<Option<CompleteResult>> {
        let Some(result) = hit.and_then(CompleteResult::into_message) else { return Ok(None) };
        let outputs = self.locate_outputs(action, &result).await?;
        Ok((outputs != Outputs::Incomplete).then(|| result.into()))
    }

    /// Moves the requested outputs from the result to the store, which verifies them.
    async fn store_inlined(
        self,
        function: DigestFunction,
        result: &mut ActionResult,
        inline: &InlineOutputs,
    ) {
        let files = result.output_files.iter_mut().filter(|_| !inline.files.is_empty());
        let outputs = files
            .map(|file| (&file.digest, &mut file.contents))
            .chain(inline.stdout.then_some((&result.stdout_digest, &mut result.stdout_raw)))
            .chain(inline.stderr.then_some((&result.stderr_digest, &mut result.stderr_raw)));
        let mut blobs = Vec::new();
        for (digest, content) in outputs.filter(|(_, content)| !content.is_empty()) {
            let digest = digest_from_proto(function, digest.as_ref());
            blobs.extend(digest.map(|digest| (digest, std::mem::take(content))));
        }
        // What the store refuses is read from the upstream.
        drop(self.cas.store.put_many(blobs).await);
    }

    /// Step 4.
    pub(super) fn revalidate_ahead(self, upstream: &Upstream, action: Digest, is_valid: Validator) {
        let following = upstream.lookup_order.lock().after(&action);
        upstream.revalidated.insert(action.hash());
        for action in following.into_iter().filter(|one| !upstream.revalidated.contains(one.hash()))
        {
            upstream.revalidated.insert(action.hash());
            let cas = self.cas.clone().for_other_threads();
            let revalidate = async move { cas.action_cache().revalidate(action, is_valid).await };
            // If the pool is full, the client's own lookup revalidates the result.
            drop(upstream.revalidations.run(TransferKey::SMALL, Caller::default(), revalidate));
        }
    }

    async fn revalidate(self, action: Digest, is_valid: Validator) -> Option<CompleteResult> {
        let upstream = self.cas.upstream()?;
        let key = result_key(&self.cas.instance, action);
        let found = self.get_local(action, key).await.ok()?;
        if found.hit.is_none()
            || !self.needs_upstream(upstream, upstream.fresh.contains(&key), &found)
        {
            return None;
        }
        let inline = InlineOutputs::default();
        self.get_from_upstream(upstream, action, found, is_valid, &inline).await.ok()?
    }
}
