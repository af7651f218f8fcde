//! Observes which input files a run on an overlay looks up. Every access to a file begins with a
//! lookup of its name, whichever process, system call or link it comes from.
//!
//! 1. Before the run, copy each input directory to the upper layer, without its entries. Cache
//!    there the absence of each file, and of a random name that identifies the directory.
//! 2. After the outputs are collected, a file is unused only if both absences are still cached
//!    ([`sandbox::was_never_looked_up`]). After any error it counts as used.

use crate::inputs::{
    directories::DIRECTORY_MODE,
    tree::{Node, Tree, TreeSize},
    used_inputs::UsedInputs,
};
use base::digest::Digest;
use foldhash::HashSet;
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{Mode, OFlags},
    io::Errno,
};
use std::sync::Arc;

/// One directory, as the action sees it and in the upper layer.
#[derive(Clone, Copy)]
pub(crate) struct Layers<'a> {
    pub(crate) merged: BorrowedFd<'a>,
    pub(crate) upper: BorrowedFd<'a>,
}

/// The observer of one run.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(crate) tree: Arc<Tree>,
    /// The directories that count as used as a whole.
    skipped: HashSet<Digest>,
    /// The action can't guess it, and so can't make another directory pass for an observed one.
    nonce: uuid::Uuid,
}

impl Observer {
    pub(crate) fn new(tree: Arc<Tree>, skipped: HashSet<Digest>) -> Self {
        Self { tree, skipped, nonce: uuid::Uuid::new_v4() }
    }

    /// The entries and directories that it observes.
    pub(crate) fn size(&self) -> TreeSize {
        self.size_of(&self.tree)
    }

    fn size_of(&self, tree: &Tree) -> TreeSize {
        let mut size = TreeSize::EMPTY_DIRECTORY;
        for entry in &tree.entries {
            size.add_child(match &entry.node {
                Node::Directory(child) if self.enters(child) => self.size_of(child),
                _ => TreeSize::ONE_ENTRY,
            });
        }
        size
    }

    fn enters(&self, directory: &Tree) -> bool {
        !self.skipped.contains(&directory.digest)
    }

    fn identity(&self, number: u64) -> String {
        format!("{}-{number}", self.nonce)
    }

    /// Step 1. No input file must have been looked up on the overlay.
    pub(crate) fn start(&self, root: Layers<'_>) -> Result<(), Errno> {
        self.start_in(root, &self.tree, 0)
    }

    fn start_in(&self, layers: Layers<'_>, tree: &Tree, own_number: u64) -> Result<(), Errno> {
        // Inputs with long paths are in the upper layer, where deleting one may cache its absence.
        let mut are_all_absent = true;
        for (number, entry) in tree.numbered_entries(own_number) {
            match &entry.node {
                Node::File(_) => {
                    are_all_absent &= sandbox::cache_absence(layers.upper, &entry.name)
                }
                Node::Directory(child) if self.enters(child) => {
                    let merged = open(layers.merged, &entry.name)?;
                    // This changes nothing, but makes the kernel copy the directory up.
                    rustix::fs::fchmod(&merged, Mode::from_raw_mode(DIRECTORY_MODE))?;
                    let upper = open(layers.upper, &entry.name)?;
                    let layers = Layers { merged: merged.as_fd(), upper: upper.as_fd() };
                    self.start_in(layers, child, number)?;
                }
                _ => {}
            }
        }
        if are_all_absent {
            sandbox::cache_absence(layers.upper, &self.identity(own_number));
        }
        Ok(())
    }

    /// Step 2. All processes of the action must have ended.
    pub(crate) fn finish(&self, root: Layers<'_>) -> UsedInputs {
        let mut used = Vec::new();
        self.finish_in(root, &self.tree, 0, &mut used);
        UsedInputs(used)
    }

    /// Returns whether a file below the directory is unused.
    fn finish_in(
        &self,
        Layers { merged, upper }: Layers<'_>,
        tree: &Tree,
        own_number: u64,
        used: &mut Vec<u64>,
    ) -> bool {
        let is_observed = sandbox::is_absence_cached(upper, &self.identity(own_number));
        let first = used.len();
        let mut has_unused = false;
        for (number, entry) in tree.numbered_entries(own_number) {
            let name = entry.name.as_str();
            match &entry.node {
                Node::Symlink(_) => {}
                Node::File(_)
                    if is_observed && sandbox::was_never_looked_up(merged, upper, name) =>
                {
                    has_unused = true;
                }
                Node::Directory(child) if self.enters(child) => {
                    match (open(merged, name), open(upper, name)) {
                        (Ok(merged), Ok(upper)) => {
                            let layers = Layers { merged: merged.as_fd(), upper: upper.as_fd() };
                            has_unused |= self.finish_in(layers, child, number, used);
                        }
                        _ => used.push(number),
                    }
                }
                _ => used.push(number),
            }
        }
        if !has_unused {
            used.truncate(first);
            used.push(own_number);
        }
        has_unused
    }
}

fn open(parent: BorrowedFd<'_>, name: &str) -> Result<OwnedFd, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(parent, name, flags, Mode::empty())
}
