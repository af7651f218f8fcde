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
    hit_decision::{Outputs, Source, Step, UpstreamAnswer, decide},
    lookup::{Lookup, Validator},
    stored_result::{
        decode_stored, encode_from_upstream, is_from_upstream, is_withdrawn, replace_known,
        with_deletion, with_withdrawn, written_at,
    },
};
use crate::{
    ActionCache, Cas,
    backlog::BacklogItem,
    transfer_threads::{Caller, TransferKey},
    upstream::Upstream,
};
use base::{
    digest::{Digest, DigestFunction, digest_from_proto},
    tier::results::InlineOutputs,
};
use bytes::Bytes;
use proto::reapi::ActionResult;
use std::time::Duration;
use store::blob::Result;

/// How long a hit waits for its revalidation. After that, the local copy is served.
const REVALIDATION_WAIT_MAX: Duration = Duration::from_secs(2);

impl Lookup<'_> {
    /// Whether a hit leases its outputs here. Not while revalidation keeps them leased upstream, so
    /// that prefetched outputs can't make a small store refuse writes.
    pub(super) fn takes_leases(&self) -> bool {
        let is_leased_upstream = self.cas.upstream().is_some_and(|it| it.prefetch.is_enabled())
            && self.facts.upstream != UpstreamAnswer::Failed
            && self.record.as_ref().is_some_and(is_from_upstream);
        self.cas.takes_leases() && !is_leased_upstream
    }

    /// Adds to the facts whether a record is withdrawn, and due for revalidation.
    pub(super) fn note_revalidation(&mut self, record: &Bytes) {
        let Some(Upstream { config, .. }) = self.cas.upstream() else { return };
        // The upstream never had what is older than it, or what a local-only instance wrote.
        let was_written =
            || self.cas.written_upstream().is_some() && written_at(record) >= config.since_micros;
        self.facts.is_withdrawn = is_withdrawn(record);
        let is_due = !config.revalidate_after.is_zero()
            && (!self.is_fresh || self.facts.is_withdrawn)
            && (is_from_upstream(record) || was_written());
        self.facts.upstream = if is_due { UpstreamAnswer::Due } else { UpstreamAnswer::NotDue };
    }

    pub(super) async fn query_upstream(
        &mut self,
        is_valid: Validator,
        inline: &InlineOutputs,
    ) -> Result<()> {
        let (cas, action, is_hit) = (self.cas, self.action, self.hit.is_some());
        let upstream = cas.upstream().expect("only an upstream can be due");
        let item = || BacklogItem::ActionResult { instance: cas.instance.to_string(), action };
        if is_hit && upstream.backlog.is_pending(item()).await {
            self.facts.upstream = UpstreamAnswer::Settled;
            return Ok(());
        }
        // Read first: the response may be older than a deletion that arrives meanwhile.
        let deletion = cas.tiers.deletions.last_time(&self.key);
        let patience = is_hit.then_some(REVALIDATION_WAIT_MAX);
        let inline = if is_hit { &InlineOutputs::default() } else { inline };
        let response =
            upstream.tier.get_action_result(&cas.instance, action, Some(inline), patience);
        let result = match response.await {
            Ok(result) => result.filter(|result| is_valid(result, action.function())),
            Err(error) => {
                tracing::debug!(%action, %error, "the upstream did not answer a lookup");
                self.facts.upstream = UpstreamAnswer::Failed;
                self.facts.is_withdrawn |= upstream.outdated.contains(&self.key);
                if is_hit {
                    // The outputs may have been only there.
                    self.facts.outputs = Outputs::Unchecked;
                }
                return Ok(());
            }
        };
        self.hit = match result {
            Some(result) => self.accept(upstream, result, inline, deletion).await?.map(Into::into),
            None => None,
        };
        if self.hit.is_some() {
            self.facts.source = Source::Copy;
            self.facts.outputs = Outputs::Available;
            self.facts.upstream = UpstreamAnswer::Settled;
        } else {
            // The local copy stays stored: the upstream may only lack one of its blobs for now.
            self.store_answer(upstream, self.withdrawn(true)).await;
            self.facts.upstream = UpstreamAnswer::Miss;
        }
        self.facts.has_queried_replicas = true;
        Ok(())
    }

    /// Step 2, and stores the result. `None` if an output is missing.
    async fn accept(
        &self,
        upstream: &Upstream,
        mut result: ActionResult,
        inline: &InlineOutputs,
        deletion: u64,
    ) -> Result<Option<ActionResult>> {
        let (cas, cache, action) = (self.cas, self.cas.action_cache(), self.action);
        let has_skipped_leases = !self.takes_leases();
        let lease = take_confirmation(&mut result).filter(|_| !upstream.config.copies_outputs);
        let is_leased_upstream = upstream.prefetch.note_lease(&upstream.config, lease);
        cache.store_inlined(action.function(), &mut result, inline).await;
        let is_confirmed = lease.is_some() && !upstream.tier.has_sent_corrupt_blobs();
        let is_same = |record: &Bytes| decode_stored(record).as_ref() == Some(&result);
        let is_new = self.hit.is_none() || !self.record.as_ref().is_some_and(is_same);
        // The check also leases the outputs that this node has.
        let needs_lease = !is_leased_upstream && cas.takes_leases();
        let needs_check = if is_new { !is_confirmed } else { needs_lease && has_skipped_leases };
        if needs_check && cache.locate_outputs(action, &result).await?.is_none() {
            return Ok(None);
        }
        if is_new {
            if is_confirmed && needs_lease {
                let outputs = cache.known_outputs(action.function(), &result).await;
                cas.local().find_missing(outputs).await?;
            }
            upstream.tier.counters().action_results.add(1);
            let record = encode_from_upstream(&cas.instance, action, &result, self.record.as_ref());
            self.store_answer(upstream, Some(with_deletion(record, deletion))).await;
            upstream.prefetch.start(cas, action, &[]);
        } else {
            self.store_answer(upstream, self.withdrawn(false)).await;
        }
        // A client or another lookup may have replaced the record meanwhile.
        let own = cas.store.get_action_result(self.key).await?;
        if own.map_or(!is_new, |own| is_same(&own)) {
            upstream.fresh.insert(self.key);
        }
        upstream.lookup_order.lock().add(action);
        Ok(Some(result))
    }

    fn withdrawn(&self, is_withdrawn: bool) -> Option<Bytes> {
        with_withdrawn(self.record.as_ref()?, is_withdrawn)
    }

    /// Stores the upstream's answer, so that it holds during an outage. A record that was written
    /// since the start of the lookup stays.
    async fn store_answer(&self, upstream: &Upstream, record: Option<Bytes>) {
        if let Some(record) = record
            && let Err(error) =
                replace_known(&self.cas.store, self.key, self.own.clone(), record).await
        {
            tracing::debug!(%error, "the upstream's answer for a result was not stored");
            upstream.outdated.insert(self.key);
        }
    }

    /// Step 4.
    pub(super) fn revalidate_ahead(&self, is_valid: Validator) {
        let Some(upstream) = self.cas.upstream().filter(|_| self.hit.is_some()) else { return };
        let following = upstream.lookup_order.lock().after(&self.action);
        upstream.revalidated.insert(self.action.hash());
        for action in following.into_iter().filter(|one| !upstream.revalidated.contains(one.hash()))
        {
            upstream.revalidated.insert(action.hash());
            let revalidate = revalidate(self.cas.clone().for_other_threads(), action, is_valid);
            // If the pool is full, the client's own lookup revalidates the result.
            drop(upstream.revalidations.run(TransferKey::SMALL, Caller::default(), revalidate));
        }
    }
}

/// Revalidates this node's record, if it is a hit and due.
async fn revalidate(cas: Cas, action: Digest, is_valid: Validator) -> Result<()> {
    let mut lookup = Lookup::start(&cas, action).await?;
    lookup.facts.has_queried_replicas = true;
    if decide(lookup.facts) == Step::CheckOutputs {
        lookup.check_outputs().await?;
    }
    if lookup.hit.is_some() && decide(lookup.facts) == Step::QueryUpstream {
        lookup.query_upstream(is_valid, &InlineOutputs::default()).await?;
    }
    Ok(())
}

impl ActionCache<'_> {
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
}
