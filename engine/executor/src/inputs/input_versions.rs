//! [`InputVersions`]: which contents tools have seen at which paths, while inputs had one time.
//!
//! Tools such as Python take a file with the same path, size and time for the same file. Others do
//! so for a directory, and all follow symlinks. So two contents of a path *conflict* unless both
//! are files, with different sizes.

use crate::inputs::tree::{Node, Tree};
use base::digest::Digest;

/// The size of a directory or a symlink.
const ANY_SIZE: u64 = u64::MAX;
/// The encoded size of one version.
pub(crate) const VERSION_BYTES: usize = 32;

/// One content of a path. A collision of two paths only adds conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    path: u64,
    size: u64,
    content: [u8; 16],
}

impl Version {
    fn new(path: u64, size: u64, content: Digest) -> Self {
        Self { path, size, content: content.hash().as_chunks().0[0] }
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        self.content != other.content
            && (self.size == other.size || self.size.max(other.size) == ANY_SIZE)
    }
}

/// A sorted set.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct InputVersions(Vec<Version>);

impl InputVersions {
    pub(crate) fn of(root: &Tree) -> Self {
        let mut versions = Vec::new();
        let mut directories = vec![(0_u64, root)];
        while let Some((parent, tree)) = directories.pop() {
            let mut listing = Vec::new();
            for entry in &tree.entries {
                let name = entry.name.as_bytes();
                listing.extend([b"/", name].concat());
                let path = Digest::of(&[&parent.to_le_bytes(), name].concat()).hash_prefix();
                match &entry.node {
                    Node::Directory(child) => directories.push((path, child)),
                    Node::File(file) => {
                        versions.push(Version::new(path, file.digest.size(), file.digest));
                    }
                    Node::Symlink(target) => {
                        let content = Digest::of(format!("\0link {target}").as_bytes());
                        versions.push(Version::new(path, ANY_SIZE, content));
                    }
                }
            }
            listing.extend(b"\0directory");
            versions.push(Version::new(parent, ANY_SIZE, Digest::of(&listing)));
        }
        Self::from_unsorted(versions)
    }

    fn from_unsorted(mut versions: Vec<Version>) -> Self {
        versions.sort_unstable();
        versions.dedup();
        Self(versions)
    }

    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.0.iter().any(|own| {
            let others = &other.0[other.0.partition_point(|it| it.path < own.path)..];
            others.iter().take_while(|it| it.path == own.path).any(|it| own.conflicts_with(it))
        })
    }

    pub(crate) fn union(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        Self::from_unsorted(self.0)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len() * VERSION_BYTES);
        for Version { path, size, content } in &self.0 {
            bytes.extend(path.to_le_bytes().iter().chain(&size.to_le_bytes()).chain(content));
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let decode = |bytes: &[u8; VERSION_BYTES]| Version {
            path: u64::from_le_bytes(bytes.as_chunks().0[0]),
            size: u64::from_le_bytes(bytes.as_chunks().0[1]),
            content: bytes.as_chunks().0[1],
        };
        Self::from_unsorted(bytes.as_chunks().0.iter().map(decode).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use action::input_directory::InputFile;

    fn file(text: &str) -> Node {
        Node::File(InputFile {
            digest: Digest::of(text.as_bytes()),
            is_executable: false,
            is_tool: false,
        })
    }

    fn directory(name: &str, node: Node) -> Node {
        Node::Directory(Tree::for_tests([(name.to_owned(), node)]))
    }

    fn versions(node: Node) -> InputVersions {
        InputVersions::of(&Tree::for_tests([("a".to_owned(), node)]))
    }

    #[test]
    fn contents_conflict_unless_they_are_files_of_different_sizes() {
        let link = |target: &str| Node::Symlink(target.to_owned());
        for (one, other, is_conflict) in [
            (file("1"), file("1"), false),
            (file("1"), file("2"), true),
            (file("1"), file("22"), false),
            (link("b"), link("b"), false),
            (link("b"), link("cc"), true),
            (link("b"), file("b"), true),
            (link("b"), directory("b", file("1")), true),
            (directory("b", file("1")), directory("b", file("22")), false),
            (directory("b", file("1")), directory("b", file("2")), true),
            (directory("b", file("1")), directory("c", file("1")), true),
        ] {
            let text = format!("{one:?} {other:?}");
            let [one, other] = [one, other].map(versions);
            assert_eq!(one.conflicts_with(&other), is_conflict, "{text}");
            assert_eq!(other.conflicts_with(&one), is_conflict, "{text}");
        }
    }

    #[test]
    fn a_union_remembers_every_size_of_a_file() {
        let seen = versions(file("1")).union(versions(file("22")));
        assert_eq!(InputVersions::decode(&seen.encode()), seen);
        for (text, is_conflict) in [("1", false), ("2", true), ("11", true), ("111", false)] {
            assert_eq!(versions(file(text)).conflicts_with(&seen), is_conflict, "{text}");
        }
    }
}
