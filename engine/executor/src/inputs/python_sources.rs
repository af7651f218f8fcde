//! Tells which Python sources among the inputs had the same content at their path during a whole
//! run. Only their bytecode is saved, and only with theirs does a run count.
//!
//! A run may change a source and restore it, so this compares change times, which no call can set
//! back.

use crate::inputs::{
    stamp::Stamp,
    tree::{Node, Tree},
};
use rustix::{fd::OwnedFd, fs::AtFlags};
use std::collections::{HashMap, HashSet};

const ROOT: &str = ".";

/// The `.py` files, symlinks and directories among the inputs, before a run.
#[derive(Debug, Default)]
pub(crate) struct PythonSources {
    /// By a path that begins with [`ROOT`]. `None` if the entry could not be examined.
    stamps: HashMap<String, Option<Stamp>>,
    /// The sources for which the warm state has bytecode.
    pub(crate) compiled: Vec<String>,
}

/// The entries that a run may have changed or moved.
pub(crate) struct SourceChanges<'a> {
    before: &'a PythonSources,
    changed: HashSet<&'a str>,
}

impl PythonSources {
    /// Call it when the node has made its last change to `root`.
    pub(crate) fn record(&mut self, root: &OwnedFd, inputs: &Tree) {
        let mut add = |path: String| {
            let stamp = stamp(root, &path);
            self.stamps.insert(path, stamp);
        };
        for (parent, tree) in inputs.directories(ROOT) {
            for entry in &tree.entries {
                if matches!(entry.node, Node::Symlink(_))
                    || matches!(entry.node, Node::File(_)) && entry.name.ends_with(".py")
                {
                    add(format!("{parent}/{}", entry.name));
                }
            }
            add(parent);
        }
    }

    /// No process of the run may be alive.
    pub(crate) fn changes(&self, root: &OwnedFd) -> SourceChanges<'_> {
        let differs =
            |path: &&str| stamp(root, path).is_none_or(|now| self.stamps[*path] != Some(now));
        let touched: HashSet<&str> =
            self.stamps.keys().map(String::as_str).filter(differs).collect();
        // A new entry changes only its directory. A rename also changes the parent.
        let is_changed = |path: &&str| {
            !self.stamps[*path].is_some_and(|stamp| stamp.is_directory())
                || parent(path).is_some_and(|it| touched.contains(it))
        };
        SourceChanges {
            before: self,
            changed: touched.iter().copied().filter(is_changed).collect(),
        }
    }

    pub(crate) fn has_compiled_one_changed(&self, root: &OwnedFd) -> bool {
        !self.compiled.is_empty() && {
            let changes = self.changes(root);
            self.compiled.iter().any(|source| changes.affect(source))
        }
    }
}

impl SourceChanges<'_> {
    /// `source` is relative to the root, and names a regular file.
    pub(crate) fn affect(&self, source: &str) -> bool {
        let path = format!("{ROOT}/{source}");
        if self.before.stamps.contains_key(&path) {
            return with_ancestors(&path).any(|it| self.changed.contains(it));
        }
        // A symlink is on its path, and may lead through any entry.
        !self.changed.is_empty()
    }
}

fn stamp(root: &OwnedFd, path: &str) -> Option<Stamp> {
    rustix::fs::statat(root, path, AtFlags::SYMLINK_NOFOLLOW).ok().map(|stat| Stamp::of(&stat))
}

fn parent(path: &str) -> Option<&str> {
    path.rsplit_once('/').map(|(parent, _)| parent)
}

fn with_ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| parent(path))
}
