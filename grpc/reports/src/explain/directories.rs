//! Compares the entries of two Directory messages.

use base::digest::{Digest, DigestFunction, digest_from_proto};
use proto::reapi::{self, Directory, DirectoryNode, FileNode, NodeProperties, SymlinkNode};
use std::collections::BTreeMap;

/// An entry that differs between two directories.
pub struct DirectoryChange {
    pub path: String,
    /// The entry on each side, as text; `None` where it is absent.
    pub sides: [Option<String>; 2],
    /// Its digest on each side where it is a file, and where it is a directory.
    pub files: [Option<Digest>; 2],
    pub directories: [Option<Digest>; 2],
}

#[derive(Clone, Copy, PartialEq)]
enum DirectoryEntry<'a> {
    File(&'a FileNode),
    Directory(&'a DirectoryNode),
    Symlink(&'a SymlinkNode),
}

/// The entries that differ in the directory `path`, by name, and then its own properties.
pub fn changed_entries(
    path: &str,
    functions: [DigestFunction; 2],
    directories: [&Directory; 2],
) -> Vec<DirectoryChange> {
    let mut entries: BTreeMap<&str, [Option<DirectoryEntry<'_>>; 2]> = BTreeMap::new();
    for (side, directory) in directories.into_iter().enumerate() {
        let files = directory.files.iter().map(|node| (&node.name, DirectoryEntry::File(node)));
        let children = directory.directories.iter();
        let children = children.map(|node| (&node.name, DirectoryEntry::Directory(node)));
        let links =
            directory.symlinks.iter().map(|node| (&node.name, DirectoryEntry::Symlink(node)));
        for (name, entry) in files.chain(children).chain(links) {
            entries.entry(name).or_default()[side] = Some(entry);
        }
    }
    let changed = entries.into_iter().filter(|(_, [a, b])| a != b);
    let changed = changed.map(|(name, entries)| {
        let parse =
            |side: usize, wire: &Option<_>| digest_from_proto(functions[side], wire.as_ref());
        DirectoryChange {
            path: if path.is_empty() { name.to_owned() } else { format!("{path}/{name}") },
            sides: [0, 1].map(|side| Some(entry_text(functions[side], entries[side]?))),
            files: [0, 1].map(|side| match entries[side]? {
                DirectoryEntry::File(node) => parse(side, &node.digest),
                _ => None,
            }),
            directories: [0, 1].map(|side| match entries[side]? {
                DirectoryEntry::Directory(node) => parse(side, &node.digest),
                _ => None,
            }),
        }
    });
    let properties = directories.map(|directory| directory.node_properties.as_ref());
    let own = (properties[0] != properties[1]).then(|| DirectoryChange {
        path: if path.is_empty() { "." } else { path }.to_owned(),
        sides: properties.map(|side| side.map(|properties| format!("{properties:?}"))),
        files: [None; 2],
        directories: [None; 2],
    });
    changed.chain(own).collect()
}

fn entry_text(function: DigestFunction, entry: DirectoryEntry<'_>) -> String {
    let digest =
        |wire: &Option<reapi::Digest>| match (wire, digest_from_proto(function, wire.as_ref())) {
            (_, Some(digest)) => digest.to_string(),
            (Some(wire), None) => format!("{}/{}", wire.hash, wire.size_bytes),
            (None, None) => "without a digest".to_owned(),
        };
    let more = |properties: &Option<NodeProperties>| {
        properties.as_ref().map_or_else(String::new, |properties| format!(" {properties:?}"))
    };
    match entry {
        DirectoryEntry::File(node) => {
            let kind = if node.is_executable { "executable" } else { "file" };
            format!("{kind} {}{}", digest(&node.digest), more(&node.node_properties))
        }
        DirectoryEntry::Directory(node) => format!("directory {}", digest(&node.digest)),
        DirectoryEntry::Symlink(node) => {
            format!("symlink to {:?}{}", node.target, more(&node.node_properties))
        }
    }
}
