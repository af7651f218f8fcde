//! Deletes records, such as the results of a broken compiler.
//!
//! 1. Replace the record upstream by a tombstone: a result that names a blob which cannot exist.
//!    Cache protocols have no deletion, but a result with a missing blob is a miss everywhere.
//! 2. Delete it on this node. In the other order, a lookup could restore it from the upstream. In a
//!    cluster the tombstone is stored and replicated, and wins over the older copies.

use super::stored_result::{
    decode_stored, encode_tombstone, stored_function, stored_origin, tombstone_result,
};
use crate::{
    ActionCache,
    action_cache::shared_original,
    chunks::LISTS_INSTANCE,
    cluster::{ResultKey, WaitFor},
};
use base::{
    blob_error::BlobError, digest::Digest, settings::upstream::WriteMode, tier::results::result_key,
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use store::{ACTION_RESULT_PARTS, blob::Result};

/// Results that a search reads concurrently.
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
    /// Deletes the result of an action upstream and on this node. The caller also sends the request
    /// to the other nodes, which may have copies.
    pub async fn delete(self, action: Digest) -> Result<ResultDeletion> {
        let (instance, mut deletion) = (&*self.cas.instance, ResultDeletion::default());
        let key = result_key(instance, action);
        let is_result = |stored: Option<Bytes>| stored.as_ref().and_then(decode_stored).is_some();
        let was_here = is_result(self.cas.store.peek_action_result(key).await?);
        let was_upstream = self.delete_upstream(instance, action, was_here).await;
        let was_upstream = was_upstream.map_err(|why| deletion.add_failure(why)) == Ok(true);
        if let Some(replicas) = self.cas.other_nodes().filter(|_| !was_here) {
            deletion.was_at_replica = is_result(replicas.find_result(key).await);
        }
        self.delete_stored(key, Some((instance, action))).await?;
        deletion.deleted = u64::from(was_here || was_upstream);
        Ok(deletion)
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
        Ok(deletion)
    }

    async fn delete_stored(self, key: ResultKey, origin: Option<(&str, Digest)>) -> Result<()> {
        if let Some(replicas) = self.cas.replicas() {
            match self.store(key, encode_tombstone(origin, replicas.clock())).await {
                Ok(true) => {
                    replicas.replicate(Vec::new(), Some(key), WaitFor::Nothing).await?;
                    return Ok(());
                }
                Err(BlobError::Full) if !replicas.status().has_other_replicas => {}
                forwarded => return forwarded.map(drop),
            }
        }
        self.cas.store.delete_action_result(key).await.map(drop)
    }

    /// The result under this key, if the search is for it.
    async fn find(self, key: ResultKey, search: Search) -> Result<Option<(ResultKey, Bytes)>> {
        let Some(stored) = self.cas.store.peek_action_result(key).await? else { return Ok(None) };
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
        let upstream = self.cas.upstream().filter(|_| !instance.starts_with('\0'));
        let Some(upstream) = upstream else { return Ok(false) };
        let found = upstream.tier.get_action_result(instance, action, None, None).await;
        let found = found.map_err(|error| error.to_string())?;
        let is_found = found.is_some_and(|result| result != tombstone_result());
        if upstream.write_mode(instance) == WriteMode::LocalOnly {
            let name = upstream.tier.name();
            let why = format!("{name}: instance {instance:?} does not write there (backing.write)");
            return if is_found { Err(why) } else { Ok(false) };
        }
        // An upstream that lacks one of the result's blobs reports a miss, but the blob may return.
        if is_found || is_stored_here {
            let tombstone = tombstone_result();
            let replaced = upstream.tier.put_action_result(instance, action, &tombstone).await;
            replaced.map_err(|error| error.to_string())?;
        }
        Ok(is_found)
    }
}
