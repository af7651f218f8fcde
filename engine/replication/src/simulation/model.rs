//! What clients of a simulated cluster may expect.

use base::{digest::Digest, random::SeededRandom, tier::results::result_key};
use bytes::Bytes;
use cache::{MemoryDisk, action_cache::decode_stored};
use proto::reapi::ActionResult;
use std::collections::{BTreeMap, BTreeSet};

/// What was acknowledged.
#[derive(Default)]
pub(super) struct Model {
    blobs: BTreeMap<Digest, ModelBlob>,
    results: BTreeMap<Digest, ModelResult>,
}

struct ModelBlob {
    bytes: Bytes,
    /// Whether it had two copies when it was acknowledged.
    had_copies: bool,
}

/// The results of one action, which exit codes tell apart.
#[derive(Default)]
struct ModelResult {
    written: BTreeSet<i32>,
    /// Those that may be the newest; `None` for a deletion, and where there is none.
    newest: BTreeSet<Option<i32>>,
    /// What a node alone had when it went, as it is stored.
    unseen: BTreeSet<Bytes>,
    /// Those from before a deletion that reported success. No node may ever serve them.
    deleted: BTreeSet<i32>,
}

impl Model {
    pub(super) fn blob_was_written(&mut self, digest: Digest, bytes: Bytes, disks: &[MemoryDisk]) {
        let copies = disks.iter().filter(|disk| disk.lock().blob(&digest).is_some()).count();
        assert!(copies > 0, "{digest} was acknowledged and is nowhere");
        self.blobs.insert(digest, ModelBlob { bytes, had_copies: copies > 1 });
    }

    /// Notes that a result may reach nodes, whatever its client is told.
    pub(super) fn result_is_sent(&mut self, action: Digest, number: i32) {
        self.results.entry(action).or_default().written.insert(number);
    }

    /// `is_newest`: it was acknowledged, and has a later time than all others.
    pub(super) fn result_was_written(
        &mut self,
        action: Digest,
        number: Option<i32>,
        is_newest: bool,
    ) {
        let newest = &mut self.results.entry(action).or_default().newest;
        if is_newest {
            newest.clear();
        } else if newest.is_empty() {
            newest.insert(None);
        }
        newest.insert(number);
    }

    pub(super) fn deletion_has_succeeded(&mut self, action: Digest) {
        let result = self.results.entry(action).or_default();
        result.deleted.clone_from(&result.written);
    }

    pub(super) fn is_deleted(&self, action: &Digest, number: i32) -> bool {
        self.results.get(action).is_some_and(|result| result.deleted.contains(&number))
    }

    /// The only node that knew of a deletion has gone.
    pub(super) fn deletions_may_be_lost(&mut self) {
        for result in self.results.values_mut().filter(|result| !result.newest.is_empty()) {
            result.newest.extend(result.written.iter().copied().map(Some).chain([None]));
        }
    }

    pub(super) fn was_written(&self, action: &Digest, number: i32) -> bool {
        self.results.get(action).is_some_and(|result| result.written.contains(&number))
    }

    /// Whether the newest result is known, and is this one.
    pub(super) fn is_surely(&self, action: &Digest, found: Option<i32>) -> bool {
        match self.results.get(action).map(|result| &result.newest) {
            Some(newest) if !newest.is_empty() => {
                found.is_some() && newest.len() == 1 && newest.contains(&found)
            }
            _ => true,
        }
    }

    /// A node and perhaps its disk are lost. What it alone had may be lost, too, unless that was
    /// acknowledged with two copies, or the node has handed over everything.
    pub(super) fn node_has_gone(
        &mut self,
        lost: &MemoryDisk,
        others: &[MemoryDisk],
        has_drained: bool,
    ) {
        self.blobs.retain(|digest, blob| {
            let is_left = others.iter().any(|disk| disk.lock().blob(digest).is_some());
            assert!(is_left || !(blob.had_copies || has_drained), "{digest} has no copy");
            is_left
        });
        for (action, result) in &mut self.results {
            let key = result_key("", *action);
            let newest_at = |disk: &MemoryDisk| disk.lock().result(&key).cloned();
            let is_unseen =
                |stored: &Bytes| others.iter().all(|disk| newest_at(disk).as_ref() != Some(stored));
            result.unseen.extend(newest_at(lost).filter(is_unseen));
            let newest = newest_at(lost).filter(|stored| {
                let number = decode_stored(stored).map(|result| result.exit_code);
                result.newest.contains(&number)
            });
            let is_left = others.iter().any(|disk| newest_at(disk) == newest);
            if newest.is_some() && !is_left {
                result.newest.extend(result.written.iter().copied().map(Some).chain([None]));
            }
        }
    }

    /// A node returns with its disk, and clocks differ. What no other node has seen may have a
    /// later time than all that was written since.
    pub(super) fn node_has_returned_with_skew(&mut self, disk: &MemoryDisk) {
        for (action, result) in &mut self.results {
            let stored = disk.lock().result(&result_key("", *action)).cloned();
            if let Some(unseen) = stored.filter(|stored| result.unseen.contains(stored)) {
                result.newest.insert(decode_stored(&unseen).map(|result| result.exit_code));
            }
        }
    }

    /// Stores have evicted blobs, so none is promised any more.
    pub(super) fn forget_blobs(&mut self) {
        self.blobs.clear();
    }

    pub(super) fn random_blob(&self, random: &mut SeededRandom) -> Option<Digest> {
        let known: Vec<Digest> = self.blobs.keys().copied().collect();
        (!known.is_empty()).then(|| random.choose(&known))
    }

    pub(super) fn assert_bytes(&self, digest: &Digest, bytes: &Bytes) {
        assert_eq!(self.blobs[digest].bytes, bytes, "{digest}");
    }

    pub(super) fn blobs(&self) -> impl Iterator<Item = (&Digest, &Bytes)> {
        self.blobs.iter().map(|(digest, blob)| (digest, &blob.bytes))
    }

    pub(super) fn assert_is_newest(&self, action: &Digest, found: Option<i32>) {
        let newest = self.results.get(action).map(|result| &result.newest);
        let is_newest = newest.is_none_or(|newest| newest.is_empty() || newest.contains(&found));
        assert!(is_newest, "{action}: {found:?} is left, and not one of {newest:?}");
    }

    /// Whether the output of a result is surely there. Otherwise the result may be a miss.
    pub(super) fn has_output(&self, result: &ActionResult) -> bool {
        let output = result.output_files.first().and_then(|file| file.digest.as_ref());
        let mut hashes = self.blobs.keys().map(|digest| base::digest::hex(digest.hash()));
        output.is_some_and(|output| hashes.any(|hash| hash == output.hash))
    }
}
