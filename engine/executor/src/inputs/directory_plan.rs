//! What has to be written for one input directory, given what lower layers already show there.

use crate::inputs::tree::{Entry, Node, Tree, TreeSize};
use base::digest::Digest;
use sandbox::LowerLayers;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct DirectoryPlan<'a> {
    pub(crate) tree: &'a Arc<Tree>,
    pub(crate) lower: LowerLayers,
    /// Entries of the lower directory that the action must not see.
    pub(crate) whiteouts: Vec<String>,
    /// The files and symlinks to write.
    pub(crate) leaves: Vec<&'a Entry>,
    pub(crate) subdirectories: Vec<(&'a str, DirectoryPlan<'a>)>,
    /// All that is written, with this directory and its subdirectories.
    pub(crate) written: TreeSize,
}

impl<'a> DirectoryPlan<'a> {
    /// Writes the directory, and so far none of its entries.
    pub(crate) const fn new(tree: &'a Arc<Tree>, lower: LowerLayers) -> Self {
        Self {
            tree,
            lower,
            whiteouts: Vec::new(),
            leaves: Vec::new(),
            subdirectories: Vec::new(),
            written: TreeSize::EMPTY_DIRECTORY,
        }
    }

    /// Writes everything.
    pub(crate) fn whole(tree: &'a Arc<Tree>) -> Self {
        let mut plan = Self::new(tree, LowerLayers::Merged);
        tree.entries.iter().for_each(|entry| plan.add_whole(entry));
        plan
    }

    /// Writes the entries whose paths are longer than `bytes_max`, so that they hide those of lower
    /// layers.
    pub(crate) fn long_paths(tree: &'a Arc<Tree>, bytes_max: usize) -> Self {
        let mut plan = Self::new(tree, LowerLayers::Merged);
        for entry in tree.entries.iter().filter(|entry| entry.path_bytes() > bytes_max) {
            let Some(child) = entry.node.directory() else {
                plan.add_leaf(entry);
                continue;
            };
            let below = match bytes_max.checked_sub(1 + entry.name.len()) {
                Some(bytes_left) => Self::long_paths(child, bytes_left),
                None => Self { lower: LowerLayers::Hidden, ..Self::whole(child) },
            };
            plan.add_subdirectory(&entry.name, below);
        }
        plan
    }

    /// Writes an entry with everything below it.
    fn add_whole(&mut self, entry: &'a Entry) {
        match entry.node.directory() {
            Some(child) => self.add_subdirectory(&entry.name, Self::whole(child)),
            None => self.add_leaf(entry),
        }
    }

    pub(crate) fn add_leaf(&mut self, entry: &'a Entry) {
        self.written.add_child(entry.node.size());
        self.leaves.push(entry);
    }

    pub(crate) fn add_subdirectory(&mut self, name: &'a str, plan: Self) {
        self.written.add_child(plan.written);
        self.subdirectories.push((name, plan));
    }

    pub(crate) fn add_whiteout(&mut self, name: &str) {
        self.written.add_child(TreeSize::ONE_ENTRY);
        self.whiteouts.push(name.to_owned());
    }

    /// Appends the digests of the files: those of a directory, then those of its subdirectories.
    pub(crate) fn list_files(&self, digests: &mut Vec<Digest>) {
        digests.extend(self.leaves.iter().filter_map(|entry| match &entry.node {
            Node::File(file) => Some(file.digest),
            _ => None,
        }));
        self.subdirectories.iter().for_each(|(_, plan)| plan.list_files(digests));
    }
}
