//! Compares the input trees of many actions, level by level. It reads only directories whose
//! digests differ, and each pair of them once.

use crate::explain::analysis::{Blobs, INPUTS_MISSING, variants::ActionIndex};
use base::digest::Digest;
use foldhash::{HashMap, quality::RandomState};
use proto::{node::miss_cause::Kind, reapi::Directory};
use reports::explain::{
    causes::{CauseGraph, NodeId, NodeKind},
    directories::{DirectoryChange, changed_entries},
    logs::LISTED_INPUTS_MAX,
    paths::{ANY_RUNFILES, is_generated, is_output},
};
use std::hash::BuildHasher;

/// Directories that wait for their comparison.
const WAITING_MAX: usize = 200_000;
/// This also limits the depth of a tree.
const PATH_BYTES_MAX: usize = 1024;
const TOO_LARGE: &str = "inputs changed, but there are too many changed directories to compare";

/// A changed input that an action produced.
pub(super) struct ChangedOutput {
    pub(super) node: NodeId,
    pub(super) producer: usize,
    pub(super) path: String,
    /// Before and after: as text, and the start of a file's hash.
    pub(super) sides: [Option<String>; 2],
    pub(super) hashes: [Option<u64>; 2],
}

#[derive(Default)]
pub(super) struct InputComparisons {
    hasher: RandomState,
    /// Nodes by a hash of the path and both digests.
    trees: HashMap<u64, NodeId>,
    waiting: Vec<(NodeId, String, [Digest; 2])>,
    /// Nodes by the producer, by whether its output was added, and by the earlier content.
    outputs: HashMap<(usize, bool, Option<u64>), NodeId>,
    changed_outputs: Vec<ChangedOutput>,
    listed_inputs: usize,
}

impl InputComparisons {
    /// The node for the changes between two directories. [`Self::compare_waiting`] fills it.
    pub(super) fn tree_node(
        &mut self,
        graph: &mut CauseGraph,
        path: String,
        digests: [Digest; 2],
    ) -> NodeId {
        let path = if path.ends_with(".runfiles") { ANY_RUNFILES.to_owned() } else { path };
        let key = self.hasher.hash_one((&path, digests));
        if let Some(&node) = self.trees.get(&key) {
            return node;
        }
        if graph.is_full() || self.waiting.len() >= WAITING_MAX || path.len() > PATH_BYTES_MAX {
            return graph.cause(Kind::Unknown, TOO_LARGE);
        }
        let node = graph.add(NodeKind::Inputs, Vec::new());
        self.trees.insert(key, node);
        self.waiting.push((node, path, digests));
        node
    }

    /// The node for the inputs that differ between two actions in execution logs, if any do.
    pub(super) fn compare_logged(
        &mut self,
        blobs: Blobs<'_>,
        graph: &mut CauseGraph,
        index: &mut ActionIndex<'_>,
        actions: [Digest; 2],
    ) -> Option<NodeId> {
        if graph.is_full() || self.listed_inputs > LISTED_INPUTS_MAX || blobs.reader.is_stopped() {
            return Some(graph.cause(Kind::Unknown, "there are too many logged inputs to compare"));
        }
        let (changes, listed) = blobs.logs.changed_inputs(actions)?;
        self.listed_inputs += listed;
        if changes.is_empty() {
            return None;
        }
        let nodes = changes.into_iter().filter_map(|change| self.change_node(graph, index, change));
        let nodes = nodes.collect();
        let node = graph.add(NodeKind::Inputs, nodes);
        graph.update_weight(node);
        Some(node)
    }

    /// The outputs that were found since the last call. Their nodes have no children yet.
    pub(super) fn take_changed_outputs(&mut self) -> Vec<ChangedOutput> {
        std::mem::take(&mut self.changed_outputs)
    }

    pub(super) fn compare_waiting(
        &mut self,
        blobs: Blobs<'_>,
        graph: &mut CauseGraph,
        index: &mut ActionIndex<'_>,
    ) {
        let mut compared = Vec::new();
        while !self.waiting.is_empty() {
            let level = std::mem::take(&mut self.waiting);
            let digests: Vec<[Digest; 2]> = level.iter().map(|(_, _, pair)| *pair).collect();
            blobs.reader.read(blobs.instance, &digests, |at, sides: [Option<&Directory>; 2]| {
                let (node, path, digests) = &level[at];
                let children = match sides {
                    _ if graph.is_full() => vec![graph.cause(Kind::Unknown, TOO_LARGE)],
                    [Some(a), Some(b)] => {
                        let functions = digests.map(|digest| digest.function());
                        let changes = changed_entries(path, functions, [a, b]).into_iter();
                        changes
                            .filter_map(|change| self.change_node(graph, index, change))
                            .collect()
                    }
                    _ => vec![graph.cause(Kind::Unknown, INPUTS_MISSING)],
                };
                graph.set_children(*node, children);
                compared.push(*node);
            });
        }
        compared.into_iter().rev().for_each(|node| graph.update_weight(node));
    }

    /// `None` for a generated input that was removed: a change to the command or to other inputs
    /// has caused that.
    fn change_node(
        &mut self,
        graph: &mut CauseGraph,
        index: &mut ActionIndex<'_>,
        change: DirectoryChange,
    ) -> Option<NodeId> {
        let DirectoryChange { path, sides, files, directories } = change;
        let is_added = sides[0].is_none();
        let hashes =
            files.map(|file| file.filter(|one| !one.is_empty()).map(|one| one.hash_prefix()));
        let producer = match directories {
            [Some(a), Some(b)] if a != b => return Some(self.tree_node(graph, path, [a, b])),
            _ if sides[1].is_none() && is_output(&path) => return None,
            _ if sides[1].is_none() => None,
            _ if is_added => index.missed_producer(&path),
            _ => index.producer(&path, files[1].filter(|file| !file.is_empty())),
        };
        let Some(producer) = producer else {
            return Some(match directories[1].filter(|_| is_added && is_generated(&path)) {
                Some(new) => self.tree_node(graph, path, [new.function().digest(&[]), new]),
                None => graph.changed_input(&path, sides),
            });
        };
        Some(*self.outputs.entry((producer, is_added, hashes[0])).or_insert_with(|| {
            let node = graph.add(NodeKind::Generated, Vec::new());
            self.changed_outputs.push(ChangedOutput { node, producer, path, sides, hashes });
            node
        }))
    }
}
