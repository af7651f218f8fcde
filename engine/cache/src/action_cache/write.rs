//! Writes a record: to this node, to its replicas, and to the upstream after its blobs.

use super::stored_result::{
    current_time, encode_with_writer, forget_older, is_newer, store_as_newest, store_copy,
    with_deletion,
};
use crate::{
    ActionCache,
    backlog::BacklogItem,
    cluster::{Replicas, ResultKey, WaitFor},
};
use base::{
    blob_error::BlobError,
    clock::Clock,
    digest::{Digest, DigestFunction},
    settings::upstream::WriteMode,
    tier::results::result_key,
};
use bytes::Bytes;
use proto::{node::result_writer::Kind, reapi::ActionResult};
use std::time::{Duration, UNIX_EPOCH};
use store::blob::Result;

impl ActionCache<'_> {
    /// Stores a result whose blobs were written before, and replaces an earlier one.
    pub async fn put(self, action: Digest, result: &ActionResult) -> Result<()> {
        let key = self.store_result(action, result).await?;
        self.publish_result(action, result, key, Vec::new()).await?;
        self.report_upload(action, result);
        Ok(())
    }

    /// As [`Self::put`], for a record that is not the result of an action. Its key may get other
    /// content at any time.
    pub(super) async fn put_entry(self, key: Digest, record: &ActionResult) -> Result<()> {
        let Some(mut writer) = self.cas.writer.as_deref().cloned() else {
            return self.put(key, record).await;
        };
        writer.set_kind(Kind::Entry);
        self.cas.clone().with_writer(writer).action_cache().put(key, record).await
    }

    /// Publishes an execution. Its outputs, which only this node has so far, are replicated and
    /// written upstream like uploads. The result is stored too, if there is an `action` to cache it
    /// under. What the upstream does not take goes to the backlog, because the action has run.
    pub async fn put_execution(
        self,
        function: DigestFunction,
        action: Option<Digest>,
        result: &ActionResult,
    ) -> Result<()> {
        let outputs = self.known_outputs(function, result).await;
        let written = match action {
            Some(action) => {
                // The backlog cannot make up for a result that is stored nowhere.
                let key = self.store_result(action, result).await?;
                self.publish_result(action, result, key, outputs.clone()).await
            }
            None => self.cas.publish(outputs.clone()).await,
        };
        match (written, action) {
            (Err(BlobError::Upstream(why)), _) if self.cas.written_upstream().is_none() => {
                Err(BlobError::Upstream(why))
            }
            (Err(BlobError::Upstream(_)), Some(action)) => self.add_to_backlog(action).await,
            (Err(BlobError::Upstream(_)), None) => self.cas.add_to_backlog(outputs).await,
            (written, _) => written,
        }
    }

    /// As [`Self::put`] where [`crate::Cas::writes_locally`]. The future borrows nothing.
    pub fn put_locally(
        self,
        action: Digest,
        result: &ActionResult,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        let key = result_key(&self.cas.instance, action);
        let encoded = self.encode(action, &key, result);
        let cas = self.cas.clone();
        async move {
            cas.action_cache().store(key, encoded).await?;
            // A node may have joined meanwhile.
            if let Some(replicas) = cas.other_nodes() {
                replicas.replicate(Vec::new(), Some(key), WaitFor::Nothing).await?;
            }
            Ok(())
        }
    }

    /// As [`Self::store`], for a result that a client or an executor has written.
    async fn store_result(self, action: Digest, result: &ActionResult) -> Result<ResultKey> {
        let key = result_key(&self.cas.instance, action);
        self.cas.upstream().inspect(|upstream| upstream.fresh.insert(key));
        self.store(key, self.encode(action, &key, result)).await.map(|()| key)
    }

    /// Replicates a result together with `blobs`, and writes it upstream.
    async fn publish_result(
        self,
        action: Digest,
        result: &ActionResult,
        key: ResultKey,
        blobs: Vec<Digest>,
    ) -> Result<()> {
        let cas = self.cas;
        let delay = cas.writer.as_ref().map(|writer| writer.delay_micros).filter(|it| *it > 0);
        let written_at =
            delay.map(|it| UNIX_EPOCH + Duration::from_micros(self.now().saturating_sub(it)));
        cas.replicate(blobs, Some(key)).await?;
        let Some((upstream, mode)) = cas.written_upstream() else { return Ok(()) };
        // This also fetches the trees that only the upstream has, which the backlog reads.
        let outputs = self.outputs(action.function(), result).await?;
        if mode == WriteMode::Async {
            return self.add_to_backlog(action).await;
        }
        // A result with missing blobs would never be a hit upstream.
        let Some(outputs) = outputs else { return Ok(()) };
        match cas.write_upstream(outputs).await {
            Ok(()) => {
                upstream.tier.put_action_result(&cas.instance, action, result, written_at).await
            }
            Err(BlobError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The timestamp of a record that is written now.
    pub(super) fn now(self) -> u64 {
        current_time(self.cas.replicas().map_or_else(Clock::start, Replicas::clock))
    }

    fn encode(self, action: Digest, key: &ResultKey, result: &ActionResult) -> Bytes {
        let (instance, writer) = (&self.cas.instance, self.cas.writer.as_deref());
        let record = encode_with_writer(instance, action, result, writer, self.now());
        with_deletion(record, self.cas.tiers.deletions.last_time(key))
    }

    /// Stores a record from another node, unless it is deleted or this node has a newer one.
    /// If it is stored, returns whether it has replaced another. Without space, it deletes the
    /// older one.
    pub(crate) async fn store_copy(self, key: ResultKey, copy: Bytes) -> Result<Option<bool>> {
        let (store, deletions) = (&self.cas.store, &self.cas.tiers.deletions);
        if deletions.voids(&key, &copy) {
            return Ok(None);
        }
        deletions.remove_void(store, key).await?;
        let other = match store_copy(store, key, copy.clone()).await {
            Err(BlobError::Full) => {
                forget_older(store, key, copy.clone()).await.and(Err(BlobError::Full))?
            }
            other => other?,
        };
        let is_kept = other.as_ref().is_none_or(|other| is_newer(&copy, other));
        if is_kept {
            deletions.note_write(key);
        }
        let Some(other) = other else { return Ok(Some(false)) };
        self.cas.tiers.events.report_pair(other, copy);
        Ok(is_kept.then_some(true))
    }

    /// Stores a record on this node.
    pub(super) async fn store(self, key: ResultKey, record: Bytes) -> Result<()> {
        let store = &self.cas.store;
        let is_compared = self.cas.writer.as_ref().is_some_and(|one| one.kind() != Kind::Entry);
        let earlier = match self.cas.replicas() {
            Some(_) => {
                let earlier = store_as_newest(store, key, record.clone()).await?;
                self.cas.tiers.written_results.insert((key, false));
                earlier
            }
            // This reads nothing unless the action has a result already.
            None if is_compared => {
                store.merge_action_result(key, record.clone(), |new, _| Some(new)).await?
            }
            None => return store.put_action_result(key, record).await,
        };
        self.cas.tiers.deletions.note_write(key);
        if let Some(earlier) = earlier.filter(|_| is_compared) {
            self.cas.tiers.events.report_pair(earlier, record);
        }
        Ok(())
    }

    async fn add_to_backlog(self, action: Digest) -> Result<()> {
        let Some((upstream, _)) = self.cas.written_upstream() else { return Ok(()) };
        let item = BacklogItem::ActionResult { instance: self.cas.instance.to_string(), action };
        Ok(upstream.backlog.enqueue(vec![item]).await?)
    }
}
