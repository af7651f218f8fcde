//! Finds the parts of the pool by digest, by similarity and by age.

use crate::inputs::{
    directories::DirectoryOwner,
    footprint::Footprint,
    input_cache::pool::part::Part,
    tree::{Node, Tree},
};
use base::digest::Digest;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

/// The newest parts that are considered for a digest, and for each key of a sketch.
const EQUAL_CANDIDATES_MAX: usize = 256;
const SIMILAR_CANDIDATES_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct PartIndex {
    /// By ID, which is LRU order.
    parts: BTreeMap<u64, Arc<Part>>,
    /// Each key with the ID of a part that has it.
    keys: BTreeSet<(u64, u64)>,
    pub(super) footprint: Footprint,
    /// The number of parts that are directories.
    pub(super) directories: u64,
}

impl PartIndex {
    pub(super) fn len(&self) -> usize {
        self.parts.len()
    }

    pub(super) fn insert(&mut self, part: Arc<Part>) {
        self.keys.extend(keys(&part.node).map(|key| (key, part.id)));
        self.footprint = self.footprint.plus(part.footprint);
        self.directories += u64::from(part.node.directory().is_some());
        self.parts.insert(part.id, part);
    }

    fn take(&mut self, id: u64) -> Option<Arc<Part>> {
        let part = self.parts.remove(&id)?;
        for key in keys(&part.node) {
            self.keys.remove(&(key, id));
        }
        self.footprint = self.footprint.minus(part.footprint);
        self.directories -= u64::from(part.node.directory().is_some());
        Some(part)
    }

    pub(super) fn take_oldest(&mut self) -> Option<Arc<Part>> {
        self.take(*self.parts.keys().next()?)
    }

    pub(super) fn take_all(&mut self, matches: impl Fn(&Part) -> bool) -> Vec<Arc<Part>> {
        let matching = self.parts.values().filter(|part| matches(part));
        let ids: Vec<u64> = matching.map(|part| part.id).collect();
        ids.into_iter().filter_map(|id| self.take(id)).collect()
    }

    /// Takes an equal part, or else a directory of which `wanted` has at least half.
    pub(super) fn take_closest(
        &mut self,
        wanted: &Node,
        owner: DirectoryOwner,
    ) -> Option<Arc<Part>> {
        let work =
            |part: &Part| (part.owner.uid != owner.uid, !part.is_checked.load(Ordering::Relaxed));
        let equal = self.with_key(keys(wanted).next()?).take(EQUAL_CANDIDATES_MAX);
        let equal = equal.filter(|part| part.node == *wanted).min_by_key(|part| work(part));
        let closest = equal.or_else(|| {
            let tree = wanted.directory()?;
            let newest = |key| self.with_key(key).take(SIMILAR_CANDIDATES_MAX);
            let similar = tree.sketch.keys().into_iter().flat_map(newest);
            let distinct: BTreeMap<u64, &Part> = similar.map(|part| (part.id, part)).collect();
            let useful = distinct.into_values().filter_map(|part| {
                let old = part.node.directory()?;
                let shared = shared_weight(tree, old);
                (2 * shared >= old.part_weight).then_some((shared, part))
            });
            Some(useful.max_by_key(|(shared, part)| (*shared, Reverse(work(part))))?.1)
        });
        self.take(closest?.id)
    }

    pub(super) fn decoded(&self, digest: &Digest) -> Option<&Arc<Tree>> {
        let newest = self.with_key(digest.hash_prefix()).next()?;
        newest.node.directory().filter(|tree| tree.digest == *digest)
    }

    /// The newest first.
    fn with_key(&self, key: u64) -> impl Iterator<Item = &Part> {
        self.keys.range((key, 0)..=(key, u64::MAX)).rev().map(|(_, id)| &*self.parts[id])
    }
}

/// The key of the digest, and then those of a directory's sketch.
fn keys(node: &Node) -> impl Iterator<Item = u64> {
    let digest = match node {
        Node::File(file) => Some(file.digest.hash_prefix()),
        Node::Directory(tree) => Some(tree.digest.hash_prefix()),
        Node::Symlink(_) => None,
    };
    digest.into_iter().chain(node.directory().into_iter().flat_map(|tree| tree.sketch.keys()))
}

/// The weight of what two directories have in common, without the parts below them.
fn shared_weight(new: &Tree, old: &Tree) -> u64 {
    let pairs = new.pair_with(&old.entries).filter_map(|(new, old)| new.zip(old));
    let weights = pairs.map(|(new, old)| match (&new.node, &old.node) {
        (new, old) if new == old => new.weight_in_parent(),
        (Node::Directory(new), Node::Directory(old)) if !new.is_part() && !old.is_part() => {
            shared_weight(new, old)
        }
        _ => 0,
    });
    1 + weights.sum::<u64>()
}
