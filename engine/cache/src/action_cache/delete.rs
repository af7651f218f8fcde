//! Deletes records, such as the results of a broken compiler.
//!
//! 1. Replace the record upstream by a tombstone: a result that names a blob which cannot exist.
//!    Cache protocols have no deletion, but a result with a missing blob is a miss everywhere.
//!    A ringforge upstream takes it for a deletion, and refuses it if it misses a node.
//! 2. Delete it in the cluster. In the other order, a lookup could restore it from the upstream.
//!
//! [`ActionCache::delete_everywhere`] adds to the [`DeletionSet`](super::DeletionSet) of all nodes.
//! The other methods cover one node, which stores and replicates a tombstone. They serve searches,
//! raw entries, and clusters in which a node has no such set.

use super::stored_result::{
    decode_stored, deletion_request, encode_tombstone, stored_function, stored_origin,
    tombstone_result, with_deletion, written_at,
};
use crate::{
    ActionCache,
    action_cache::{RawEntry, ResultRecord, shared_original, warm_state_marker},
    chunks::LISTS_INSTANCE,
    cluster::{ResultKey, ShareError, WaitFor},
};
use base::{
    blob_error::BlobError, digest::Digest, settings::upstream::WriteMode, tier::results::result_key,
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use proto::node::result_writer::Kind;
use std::sync::Arc;
use store::{ACTION_RESULT_PARTS, blob::Result};

/// Results that are read, or deleted upstream, concurrently.
const READS_MAX: usize = 32;
/// Failures that are reported. Further ones probably have the same cause.
const FAILURES_MAX: usize = 10;

/// The results that a search deletes.
#[derive(Clone, Copy)]
enum Search {
    /// Those of any instance that name this blob, directly or in one of their directories.
    Naming(Digest),
    /// Those of the handle's instance that come from a run of this action.
    CopiesOf(Digest),
}

/// The outcome of a deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResultDeletion {
    /// Results that were deleted.
    pub deleted: u64,
    /// Whether a replica had the result. The tombstone may reach it before the request to delete.
    pub was_at_replica: bool,
    /// Where a result may remain, and why.
    pub failures: Vec<String>,
}

impl ResultDeletion {
    fn add_failure(&mut self, why: String) {
        if self.failures.len() < FAILURES_MAX && !self.failures.contains(&why) {
            self.failures.push(why);
        }
    }
}

impl ActionCache<'_> {
    /// Deletes results, each named by its instance and action, upstream, on this node and on
    /// `nodes`. Returns `None`, and has deleted nothing, if one of those has no deletion set.
    pub async fn delete_everywhere(
        self,
        results: Vec<(String, Digest)>,
        mut nodes: Vec<Arc<str>>,
    ) -> Result<Option<ResultDeletion>> {
        let Some(replicas) = self.cas.replicas() else { return Ok(None) };
        // A deletion must be later than all earlier ones of its key.
        let mut unreached = replicas.share_deletions(nodes.clone()).await;
        if unreached.iter().any(|(_, error)| matches!(error, ShareError::Unsupported)) {
            return Ok(None);
        }
        nodes.retain(|node| unreached.iter().all(|(other, _)| other != node));
        let keys: Vec<_> = results.iter().map(|(name, action)| result_key(name, *action)).collect();
        // The caller has found the results of a batch in the cluster.
        let is_stored = match &results[..] {
            [(instance, action)] => {
                let stored =
                    self.cas.in_instance(instance).action_cache().find_stored(*action).await;
                stored?.as_ref().and_then(decode_stored).is_some()
            }
            _ => true,
        };
        let upstream = stream::iter(results).map(|(instance, action)| async move {
            self.delete_upstream(&instance, action, is_stored).await
        });
        let (mut upstream, mut deletion) =
            (upstream.buffered(READS_MAX), ResultDeletion::default());
        while let Some(was_upstream) = upstream.next().await {
            let was_upstream = was_upstream.map_err(|why| deletion.add_failure(why)) == Ok(true);
            deletion.deleted += u64::from(is_stored || was_upstream);
        }
        self.cas.tiers.deletions.add(&self.cas.store, &keys, self.now(), false).await;
        unreached.extend(replicas.share_deletions(nodes).await);
        deletion.failures.extend(unreached.iter().map(|(node, error)| format!("{node}: {error}")));
        Ok(Some(self.save(deletion).await))
    }

    /// Deletes the result of an action upstream and on this node. The caller also sends the request
    /// to the other nodes, which may have copies.
    pub async fn delete(self, action: Digest) -> Result<ResultDeletion> {
        let (instance, mut deletion) = (&*self.cas.instance, ResultDeletion::default());
        let key = result_key(instance, action);
        let is_result = |stored: Option<Bytes>| stored.as_ref().and_then(decode_stored).is_some();
        let was_here = is_result(self.peek(key).await?);
        let was_upstream = self.delete_upstream(instance, action, was_here).await;
        let was_upstream = was_upstream.map_err(|why| deletion.add_failure(why)) == Ok(true);
        deletion.was_at_replica = !was_here && is_result(self.find_stored(action).await?);
        self.delete_stored(key, Some((instance, action))).await?;
        deletion.deleted = u64::from(was_here || was_upstream);
        Ok(self.save(deletion).await)
    }

    /// Whether the result of an action was deleted while an edge delayed this handle's write.
    #[must_use]
    pub fn was_deleted_since_write(self, action: Digest) -> bool {
        let delay = self.cas.writer.as_ref().map(|writer| writer.delay_micros);
        delay.filter(|micros| *micros > 0).is_some_and(|micros| {
            let key = result_key(&self.cas.instance, action);
            self.cas.tiers.deletions.last_time(&key) > self.now().saturating_sub(micros)
        })
    }

    /// Adds results to this node's deletion set, after [`Self::delete`]. The node may have had none
    /// of them, while an edge has one queued.
    pub async fn note_deleted(self, results: &[(String, Digest)]) {
        let keys: Vec<_> = results.iter().map(|(name, action)| result_key(name, *action)).collect();
        self.cas.tiers.deletions.add(&self.cas.store, &keys, self.now(), true).await;
    }

    async fn save(self, mut deletion: ResultDeletion) -> ResultDeletion {
        if self.cas.replicas().is_some() {
            deletion.failures.extend(self.cas.tiers.deletions.wait_until_saved().await.err());
        }
        deletion
    }

    /// As [`Self::delete`], for the results of all instances on this node that name a blob. The
    /// size of `output` does not matter. After an error, some of them may be deleted.
    pub async fn delete_naming(self, output: Digest) -> Result<ResultDeletion> {
        self.delete_found(Search::Naming(output)).await
    }

    /// As [`Self::delete_naming`], for the reused copies of an action's result.
    pub async fn delete_copies(self, action: Digest) -> Result<ResultDeletion> {
        self.delete_found(Search::CopiesOf(action)).await
    }

    async fn delete_found(self, search: Search) -> Result<ResultDeletion> {
        let (cas, mut deletion) = (self.cas.clone().without_upstream(), ResultDeletion::default());
        for part in 0..ACTION_RESULT_PARTS {
            let keys = cas.store.list_action_results(0..cas.store.shards(), part..part + 1).await?;
            let reads = keys.into_iter().map(|(key, _)| cas.action_cache().find(key, search));
            let found = stream::iter(reads.collect::<Vec<_>>()).buffer_unordered(READS_MAX);
            let found: Vec<_> = found.try_collect().await?;
            for (key, stored) in found.into_iter().flatten() {
                let origin = stored_origin(&stored);
                let origin = origin.as_ref().map(|(instance, action)| (&**instance, *action));
                let upstream = match (origin, self.cas.upstream()) {
                    (Some((instance, action)), _) => {
                        self.delete_upstream(instance, action, true).await
                    }
                    (None, Some(upstream)) => Err(format!(
                        "{}: a result of an earlier version does not name its action",
                        upstream.tier.name()
                    )),
                    (None, None) => Ok(false),
                };
                upstream.err().into_iter().for_each(|why| deletion.add_failure(why));
                self.delete_stored(key, origin).await?;
                deletion.deleted += 1;
            }
        }
        Ok(self.save(deletion).await)
    }

    async fn delete_stored(self, key: ResultKey, origin: Option<(&str, Digest)>) -> Result<()> {
        let (store, deletions) = (&self.cas.store, &self.cas.tiers.deletions);
        let stored = self.peek(key).await?;
        let time = self.now().max(stored.as_ref().map_or(0, written_at));
        // Clients delete raw entries all the time, and would fill the set.
        let is_result =
            |record: ResultRecord| record.writer.is_none_or(|it| it.kind() != Kind::Entry);
        if origin == Some(warm_state_marker())
            || stored.is_some_and(|stored| ResultRecord::decode(&stored).is_ok_and(is_result))
        {
            deletions.add(store, &[key], time, true).await;
        }
        let Some(replicas) = self.cas.replicas() else {
            return store.delete_action_result(key).await.map(drop);
        };
        let tombstone = encode_tombstone(origin, time.saturating_add(1));
        match self.store(key, with_deletion(tombstone, deletions.last_time(&key))).await {
            Err(BlobError::Full) => store.delete_action_result(key).await.map(drop),
            Err(error) => Err(error),
            Ok(()) => replicas.replicate(Vec::new(), Some(key), WaitFor::Nothing).await,
        }
    }

    /// The result under this key, if the search is for it.
    async fn find(self, key: ResultKey, search: Search) -> Result<Option<(ResultKey, Bytes)>> {
        let Some(stored) = self.peek(key).await? else { return Ok(None) };
        let output = match search {
            Search::Naming(output) => output,
            Search::CopiesOf(wanted) => {
                let original = stored_origin(&stored)
                    .filter(|(instance, _)| **instance == *self.cas.instance)
                    .and_then(|(_, action)| shared_original(action, &decode_stored(&stored)?));
                let is_copy = original.is_some_and(|action| action.hash() == wanted.hash());
                return Ok(is_copy.then_some((key, stored)));
            }
        };
        // A chunk list is not an action result, and the blob may need it.
        let is_list = stored_origin(&stored).is_some_and(|(name, _)| name == LISTS_INSTANCE);
        let is_candidate = !is_list && stored_function(&stored) == output.function();
        let Some(result) = decode_stored(&stored).filter(|_| is_candidate) else { return Ok(None) };
        let outputs = self.known_outputs(output.function(), &result).await;
        Ok(outputs.iter().any(|named| named.hash() == output.hash()).then_some((key, stored)))
    }

    /// Returns whether the upstream had a result. The error says why it may remain there.
    async fn delete_upstream(
        self,
        instance: &str,
        action: Digest,
        is_stored_here: bool,
    ) -> std::result::Result<bool, String> {
        // The node's own instances, whose names no client can use, never reach the upstream.
        let is_own = instance.starts_with('\0') || (instance, action) == warm_state_marker();
        let Some(upstream) = self.cas.upstream().filter(|_| !is_own) else { return Ok(false) };
        let found = upstream.tier.get_action_result(instance, action, None, None).await;
        let found = found.map_err(|error| error.to_string())?;
        let found = found.filter(|it| ![tombstone_result(), deletion_request()].contains(it));
        let is_found = found.is_some();
        if upstream.write_mode(instance) == WriteMode::LocalOnly {
            let name = upstream.tier.name();
            let why = format!("{name}: instance {instance:?} does not write there (backing.write)");
            return if is_found { Err(why) } else { Ok(false) };
        }
        // An upstream that lacks one of the result's blobs reports a miss, but the blob may return.
        if is_found || is_stored_here {
            // Clients delete raw entries all the time, and would fill the upstream's deletion set.
            let is_raw = found.as_ref().is_some_and(RawEntry::is_record);
            let tombstone = if is_raw { tombstone_result() } else { deletion_request() };
            let replaced =
                upstream.tier.put_action_result(instance, action, &tombstone, None).await;
            replaced.map_err(|error| error.to_string())?;
        }
        Ok(is_found)
    }
}
