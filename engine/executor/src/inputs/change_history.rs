//! Which input directories of third-party code have changed between actions.
//!
//! Such code would be most of the cost of observing, and rarely changes. But package managers put
//! a team's own packages in the same directories. So a large one is not observed, except for those
//! parts of it that this node has seen with the same names and other contents.

use crate::inputs::tree::{Tree, shape};
use action::size::hash_parts;
use base::digest::Digest;
use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;

/// Where package managers keep code. Bazel's repositories have `+` or `~` in their names.
const DEPENDENCY_DIRECTORIES: [&str; 3] = ["external", "node_modules", "site-packages"];
/// Up to this many directories, observing a package as a whole costs little.
const SMALL_DIRECTORIES_MAX: u64 = 32;
/// Beyond this many directories the history starts again.
const ENTRIES_MAX: usize = 1 << 18;

/// The last version of a directory.
#[derive(Clone, Copy)]
struct Version {
    hash_prefix: u64,
    /// Whether it or a directory below it has ever changed.
    is_changing: bool,
}

/// By a hash of each directory's shape and of its path within the third-party code.
#[derive(Default)]
pub(crate) struct ChangeHistory(Mutex<HashMap<u64, Version>>);

impl ChangeHistory {
    /// Records an input root, and returns its directories that are not worth observing.
    pub(crate) fn stable_directories(&self, root: &Tree) -> HashSet<Digest> {
        let mut stable = HashSet::default();
        self.search(root, &mut stable);
        stable
    }

    fn search(&self, tree: &Tree, stable: &mut HashSet<Digest>) {
        for (name, child) in tree.subdirectories().filter(|(_, child)| !is_small(child)) {
            if !DEPENDENCY_DIRECTORIES.contains(&name) && !name.contains(['+', '~']) {
                self.search(child, stable);
                continue;
            }
            let mut versions = self.0.lock();
            if versions.len() >= ENTRIES_MAX {
                versions.clear();
            }
            let mut found = Vec::new();
            record(&mut versions, hash_parts([name.as_bytes()]), child, &mut found);
            stable.extend(found);
        }
    }
}

const fn is_small(tree: &Tree) -> bool {
    tree.size.directories <= SMALL_DIRECTORIES_MAX
}

/// Records a directory, and adds its stable parts to `stable`. Returns whether it is changing.
fn record(
    versions: &mut HashMap<u64, Version>,
    path: u64,
    tree: &Tree,
    stable: &mut Vec<Digest>,
) -> bool {
    let key = hash_parts([&path.to_le_bytes()[..], shape(tree)]);
    let (hash_prefix, last) = (tree.digest.hash_prefix(), versions.get(&key).copied());
    let mut is_changing = last.is_some_and(|it| it.is_changing || it.hash_prefix != hash_prefix);
    let first = stable.len();
    if !is_small(tree) && (is_changing || last.is_none()) {
        for (name, child) in tree.subdirectories() {
            let path = hash_parts([&path.to_le_bytes()[..], name.as_bytes()]);
            is_changing |= record(versions, path, child, stable);
        }
    }
    if versions.len() < ENTRIES_MAX {
        versions.insert(key, Version { hash_prefix, is_changing });
    }
    if !is_changing {
        stable.truncate(first);
        stable.push(tree.digest);
    }
    is_changing
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::tree::Node;
    use action::input_directory::InputFile;
    use std::sync::Arc;

    fn directory(entries: impl IntoIterator<Item = (String, Arc<Tree>)>) -> Arc<Tree> {
        Tree::for_tests(entries.into_iter().map(|(name, tree)| (name, Node::Directory(tree))))
    }

    fn package(file: &str, content: &str) -> Arc<Tree> {
        let input = InputFile {
            digest: Digest::of(content.as_bytes()),
            is_executable: false,
            is_tool: false,
        };
        Tree::for_tests([(file.to_owned(), Node::File(input))])
    }

    #[test]
    fn only_packages_that_have_changed_are_observed() {
        let history = ChangeHistory::default();
        let others = || (0..40).map(|n| (format!("p{n}"), package("index.js", &n.to_string())));
        // The team's package, whether it is observed, and the name of the directory around it.
        for (own, is_observed, parent) in [
            (package("a.js", "first"), false, "node_modules"),
            (package("a.js", "first"), false, "node_modules"),
            (package("b.js", "another file"), false, "node_modules"),
            (package("a.js", "edited"), true, "node_modules"),
            (package("a.js", "edited"), true, "node_modules"),
            (package("a.js", "first"), false, "rules_x+"),
            (package("a.js", "first"), true, "src"),
        ] {
            let all = directory(others().chain([("own".to_owned(), own.clone())]));
            let stable = history.stable_directories(&directory([(parent.to_owned(), all.clone())]));
            let expected: HashSet<_> = match (parent, is_observed) {
                ("src", _) => HashSet::default(),
                (_, true) => others().map(|(_, tree)| tree.digest).collect(),
                (_, false) => HashSet::from_iter([all.digest]),
            };
            assert_eq!(stable, expected, "{parent} {own:?}");
        }
    }
}
