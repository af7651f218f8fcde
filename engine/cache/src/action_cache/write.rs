//! Writes a record: to this node, to its replicas, and to the upstream after its blobs.

use super::stored_result::{
    current_time, encode_with_writer, forget_older, newer_than, store_as_newest, store_copy,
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
use store::blob::Result;

impl ActionCache<'_> {
    /// Stores a result whose blobs were written before, and replaces an earlier one.
    pub async fn put(self, action: Digest, result: &ActionResult) -> Result<()> {
        let stored = self.store_result(action, result).await?;
        self.publish_result(action, result, stored, Vec::new()).await?;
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
                let stored = self.store_result(action, result).await?;
                self.publish_result(action, result, stored, outputs.clone()).await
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
        let (key, encoded) = (result_key(&self.cas.instance, action), self.encode(action, result));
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

    /// As [`Self::store`], for a result that a client or an executor has written. Returns its
    /// key if this node has it.
    async fn store_result(
        self,
        action: Digest,
        result: &ActionResult,
    ) -> Result<Option<ResultKey>> {
        let key = result_key(&self.cas.instance, action);
        self.cas.upstream().inspect(|upstream| upstream.fresh.insert(&key));
        Ok(self.store(key, self.encode(action, result)).await?.then_some(key))
    }

    /// Replicates a result together with `blobs`, and writes it upstream. `stored` is `None` if
    /// only its replicas have it.
    async fn publish_result(
        self,
        action: Digest,
        result: &ActionResult,
        stored: Option<ResultKey>,
        blobs: Vec<Digest>,
    ) -> Result<()> {
        let cas = self.cas;
        cas.replicate(blobs, stored).await?;
        let Some((upstream, mode)) = cas.written_upstream() else { return Ok(()) };
        // This also fetches the trees that only the upstream has, which the backlog reads.
        let outputs = self.outputs(action.function(), result).await?;
        if mode == WriteMode::Async && stored.is_some() {
            return self.add_to_backlog(action).await;
        }
        // A result with missing blobs would never be a hit upstream.
        let Some(outputs) = outputs else { return Ok(()) };
        match cas.write_upstream(outputs).await {
            Ok(()) => upstream.tier.put_action_result(&cas.instance, action, result).await,
            Err(BlobError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn encode(self, action: Digest, result: &ActionResult) -> Bytes {
        let clock = self.cas.replicas().map_or_else(Clock::start, Replicas::clock);
        let writer = self.cas.writer.as_deref();
        encode_with_writer(&self.cas.instance, action, result, writer, current_time(clock))
    }

    /// Stores a record from another node, unless this node knows a newer one. A full node deletes
    /// its older one instead.
    pub(crate) async fn store_copy(self, key: ResultKey, copy: Bytes) -> Result<()> {
        let unstored = &self.cas.tiers.unstored_records;
        let copy = unstored.newer_than(&key, &copy).unwrap_or(copy);
        match store_copy(&self.cas.store, key, copy.clone()).await {
            Ok(None) => {}
            Ok(Some(other)) => self.cas.tiers.events.report_pair(other, copy.clone()),
            Err(BlobError::Full) => {
                return self.note_unstored(key, copy).await.and(Err(BlobError::Full));
            }
            Err(error) => return Err(error),
        }
        unstored.remove_older(&key, &copy);
        // A newer one may have been refused while this one waited for space.
        match unstored.newer_than(&key, &copy) {
            Some(newer) => forget_older(&self.cas.store, key, newer).await,
            None => Ok(()),
        }
    }

    /// Keeps this node from serving earlier versions of a record for which it has no space.
    async fn note_unstored(self, key: ResultKey, record: Bytes) -> Result<()> {
        self.cas.tiers.unstored_records.insert(key, &record);
        forget_older(&self.cas.store, key, record).await
    }

    /// Stores a record on this node, or at its replicas if this node is full. Returns whether this
    /// node has it.
    pub(super) async fn store(self, key: ResultKey, mut record: Bytes) -> Result<bool> {
        let (store, unstored) = (&self.cas.store, &self.cas.tiers.unstored_records);
        if let Some(earlier) = unstored.get(&key) {
            record = newer_than(record, &earlier);
        }
        let is_compared = self.cas.writer.as_ref().is_some_and(|one| one.kind() != Kind::Entry);
        let stored = match self.cas.replicas() {
            Some(_) => store_as_newest(store, key, record.clone()).await,
            // This reads nothing unless the action has a result already.
            None if is_compared => {
                store.merge_action_result(key, record.clone(), |new, _| Some(new)).await
            }
            None => store.put_action_result(key, record.clone()).await.map(|()| None),
        };
        let stored = stored.map(|earlier| {
            unstored.remove_older(&key, &record);
            if let Some(earlier) = earlier.filter(|_| is_compared) {
                self.cas.tiers.events.report_pair(earlier, record.clone());
            }
        });
        let (Err(BlobError::Full), Some(replicas)) = (&stored, self.cas.other_nodes()) else {
            return stored.map(|()| true);
        };
        if let Some(earlier) = store.peek_action_result(key).await? {
            record = newer_than(record, &earlier);
        }
        let record = replicas.forward_result(key, record).await?;
        self.note_unstored(key, record).await?;
        // A replica that has missed it would go on serving the earlier version.
        replicas.replicate(Vec::new(), Some(key), WaitFor::Nothing).await.map(|()| false)
    }

    async fn add_to_backlog(self, action: Digest) -> Result<()> {
        let Some((upstream, _)) = self.cas.written_upstream() else { return Ok(()) };
        let item = BacklogItem::ActionResult { instance: self.cas.instance.to_string(), action };
        Ok(upstream.backlog.enqueue(vec![item]).await?)
    }
}
