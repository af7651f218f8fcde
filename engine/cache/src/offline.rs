//! [`OfflineCache`]: maintenance of the store while no node uses it.

use crate::{
    action_cache::{add_tree, directly_referenced_blobs, stored_function, stored_origin},
    chunks::{decode_stored_list, list_keys},
};
use base::{
    digest::{Digest, DigestFunction},
    tier::results::result_key,
};
use prost::Message;
use proto::reapi::ActionResult;
use std::{
    collections::HashSet,
    io::{self, Read, Write},
    path::Path,
};
use store::shard::{CompactionReport, OfflineStore, StoreContext, StoreStatistics, VerifyReport};

/// A store that this process has locked.
pub struct OfflineCache(OfflineStore);

/// What [`OfflineCache::delete`] has found.
pub struct OfflineDeletion {
    /// Whether the digest was an action with a result, which is deleted.
    pub had_result: bool,
    /// Results that have the blob as an output.
    pub results_with_output: usize,
}

impl OfflineCache {
    /// Fails with `NotFound` if there is no store, and with `WouldBlock` if a node uses it.
    pub fn open(context: &StoreContext) -> io::Result<Self> {
        OfflineStore::open(context).map(Self)
    }

    /// What the store holds.
    #[must_use]
    pub fn statistics(&self) -> StoreStatistics {
        self.0.statistics()
    }

    /// The same for each disk.
    pub fn statistics_by_disk(&self) -> impl Iterator<Item = (&Path, StoreStatistics)> {
        self.0.statistics_by_disk()
    }

    /// The store's disks that can't be used, each with the reason.
    #[must_use]
    pub fn missing_disks(&self) -> &[String] {
        self.0.missing_disks()
    }

    /// The bytes that [`Self::verify`] reads.
    #[must_use]
    pub fn bytes_to_verify(&self) -> u64 {
        self.0.bytes_to_verify()
    }

    /// Reads and hashes everything.
    pub fn verify(&self, progress: impl FnMut(u64)) -> VerifyReport {
        self.0.verify(progress)
    }

    /// Rewrites the segments without their unused records.
    pub fn compact(self, progress: impl FnMut(u64, u64)) -> io::Result<CompactionReport> {
        self.0.compact(progress)
    }

    /// Stores a blob.
    pub fn put(self, function: DigestFunction, source: &mut impl Read) -> io::Result<Digest> {
        self.0.put(function, source)
    }

    /// The blobs with the function and hash of `named`, stored whole or as chunks.
    #[must_use]
    pub fn find_by_hash(&self, named: Digest) -> Vec<Digest> {
        let mut blobs = self.0.find_by_hash(&named);
        if blobs.is_empty() {
            blobs.extend(self.find_chunks(named).map(|(blob, _)| blob));
        }
        blobs
    }

    /// Writes the content of a blob to `to`.
    pub fn copy_blob(&self, blob: Digest, to: &mut impl Write) -> io::Result<()> {
        let is_whole = self.0.find_by_hash(&blob).contains(&blob);
        let chunks = (!is_whole).then(|| self.find_chunks(blob)).flatten();
        let parts = chunks.map_or_else(|| vec![blob], |(_, chunks)| chunks);
        parts.iter().try_for_each(|part| self.0.copy_blob(part, to))
    }

    fn find_chunks(&self, named: Digest) -> Option<(Digest, Vec<Digest>)> {
        let keys = list_keys(named);
        let mut lists = self.0.action_results().filter(|(key, _)| keys.contains(key));
        lists.find_map(|(_, list)| decode_stored_list(&list, named.function()))
    }

    /// Deletes `blob`, the chunk lists of `named`, and its results if it is an action. With
    /// `with_results`, also deletes the results that have it as an output. Returns `None` if there
    /// was nothing to delete.
    pub fn delete(
        self,
        named: Digest,
        blob: Option<Digest>,
        with_results: bool,
        instances: &[String],
    ) -> io::Result<Option<OfflineDeletion>> {
        // Results of version 0.1.0 do not name their action, but their key does for a known
        // instance.
        let instances = instances.iter().map(String::as_str).chain([""]);
        let action_keys: HashSet<_> = instances.map(|name| result_key(name, named)).collect();
        let is_same =
            |other: &Digest| (other.function(), other.hash()) == (named.function(), named.hash());
        let (lists, mut deleted) = (list_keys(named), HashSet::new());
        let mut found = OfflineDeletion { had_result: false, results_with_output: 0 };
        for (key, stored) in self.0.action_results() {
            let (is_list, function) = (lists.contains(&key), stored_function(&stored));
            let is_of_action = action_keys.contains(&key)
                || stored_origin(&stored).is_some_and(|(_, action)| is_same(&action));
            let outputs =
                ActionResult::decode(stored).map(|result| self.outputs(function, &result));
            let has_output = !is_list && outputs.unwrap_or_default().iter().any(is_same);
            found.had_result |= is_of_action;
            found.results_with_output += usize::from(has_output);
            if is_list || is_of_action || has_output && with_results {
                deleted.insert(key);
            }
        }
        let blob = blob.filter(|blob| self.0.find_by_hash(blob).contains(blob));
        if blob.is_none() && deleted.is_empty() {
            return Ok(None);
        }
        self.0.delete_all(blob.as_ref(), &deleted).map(|_| Some(found))
    }

    fn outputs(&self, function: DigestFunction, result: &ActionResult) -> Vec<Digest> {
        let mut outputs = directly_referenced_blobs(function, result).unwrap_or_default();
        for tree in result.output_directories.iter().filter_map(|one| one.tree_digest.as_ref()) {
            let mut encoded = Vec::new();
            if let Ok(tree) = Digest::parse(function, &tree.hash, tree.size_bytes)
                && self.0.copy_blob(&tree, &mut encoded).is_ok()
            {
                // A malformed tree names no further outputs.
                let _ = add_tree((tree, encoded.into()), usize::MAX, &mut outputs);
            }
        }
        outputs.into_iter().collect()
    }
}
