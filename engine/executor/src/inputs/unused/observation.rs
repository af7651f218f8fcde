//! Reduces the inputs of one run to hashes. They are stored and compared between nodes, so they
//! must not depend on the process that computes them.

use crate::inputs::tree::{Node, Tree};
use action::input_directory::InputFile;
use proto::node::UnusedInput;
use scheduler::InputVersion;
use std::collections::HashSet;

/// Bazel adds these inputs by itself, so no change to a target removes them.
const IMPLICIT_DIRECTORIES: [&str; 2] = ["/bazel_tools/", "local_config_cc/"];
const IMPLICIT_SUFFIXES: [&str; 5] =
    [".cppmap", ".repo_mapping", "/_repo_mapping", ".runfiles/MANIFEST", ".runfiles_manifest"];

/// An entry of the input root.
#[derive(Debug)]
pub(super) struct WatchedInput {
    pub(super) path: String,
    pub(super) kind: InputKind,
}

#[derive(Debug)]
pub(super) enum InputKind {
    File { file: InputFile, is_used: bool },
    Symlink(String),
    EmptyDirectory,
}

/// The files, symlinks and empty directories. `is_used` takes the number of a file or directory.
pub(super) fn list_inputs(root: &Tree, is_used: &dyn Fn(u64) -> bool) -> Vec<WatchedInput> {
    let mut inputs = Vec::new();
    let mut pending = vec![(String::new(), root, 0, is_used(0))];
    while let Some((prefix, tree, own_number, are_all_used)) = pending.pop() {
        for (number, entry) in tree.numbered_entries(own_number) {
            let path = format!("{prefix}{}", entry.name);
            let is_used = are_all_used || is_used(number);
            let kind = match &entry.node {
                Node::File(file) => InputKind::File { file: *file, is_used },
                Node::Symlink(target) => InputKind::Symlink(target.clone()),
                Node::Directory(child) if child.entries.is_empty() => InputKind::EmptyDirectory,
                Node::Directory(child) => {
                    pending.push((path + "/", child, number, is_used));
                    continue;
                }
            };
            inputs.push(WatchedInput { path, kind });
        }
    }
    inputs
}

/// What one run did with its inputs.
#[derive(Default)]
pub(super) struct Observation {
    /// Hashes of paths.
    pub(super) opened: Vec<u32>,
    pub(super) unopened: Vec<(InputVersion, UnusedInput)>,
    /// A sum over all inputs, so that the part of any of them can be subtracted.
    pub(super) fingerprint: u64,
}

impl Observation {
    pub(super) fn of(inputs: &[WatchedInput]) -> Self {
        let used = inputs.iter().filter_map(|input| match &input.kind {
            InputKind::File { file, is_used: true } => Some(file.digest),
            _ => None,
        });
        let used_contents: HashSet<_> = used.collect();
        let mut observation = Self::default();
        for WatchedInput { path, kind } in inputs {
            let content: [&[u8]; 2] = match kind {
                InputKind::File { file, .. } if file.is_executable => [b"x", file.digest.hash()],
                InputKind::File { file, .. } => [b"f", file.digest.hash()],
                InputKind::Symlink(target) => [b"l", target.as_bytes()],
                InputKind::EmptyDirectory => [b"d", b""],
            };
            let version = InputVersion::new(path, content);
            observation.fingerprint = observation.fingerprint.wrapping_add(version.summand());
            let InputKind::File { file, is_used } = kind else { continue };
            // Bazel stages a program and its script again among the program's runfiles.
            if *is_used || used_contents.contains(&file.digest) && path.contains(".runfiles/") {
                observation.opened.push(version.path_hash());
            } else if !is_implicit(path) {
                let size_bytes = file.digest.size();
                let input = UnusedInput { path: path.clone(), size_bytes, reruns: 0 };
                observation.unopened.push((version, input));
            }
        }
        observation
    }
}

fn is_implicit(path: &str) -> bool {
    IMPLICIT_DIRECTORIES.iter().any(|directory| path.contains(directory))
        || IMPLICIT_SUFFIXES.iter().any(|suffix| path.ends_with(suffix))
}
