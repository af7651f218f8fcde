//! Input trees in memory. Clones share their subdirectories, so deriving an action's root from a
//! large tree costs only the directories that change.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, HashSet},
    rc::Rc,
};

use bytes::Bytes;
use proto::reapi;

use load::{payload::Blob, setup::encode_message};

/// The blobs that the server still needs. Like Bazel, the client uploads each blob once.
#[derive(Default)]
pub(crate) struct Uploads {
    known_hashes: HashSet<String>,
    pending: Vec<Blob>,
}

impl Uploads {
    pub(crate) fn add(&mut self, content: Bytes) -> reapi::Digest {
        let blob = Blob::whole(content);
        let digest = blob.digest.clone();
        if self.known_hashes.insert(digest.hash.clone()) {
            self.pending.push(blob);
        }
        digest
    }

    pub(crate) fn take(&mut self) -> Vec<Blob> {
        std::mem::take(&mut self.pending)
    }
}

#[derive(Clone)]
pub(crate) enum Entry {
    File(reapi::Digest),
    Symlink(String),
    Directory(Tree),
}

/// A directory that is copied on write.
#[derive(Clone, Default)]
pub(crate) struct Tree(Rc<Directory>);

#[derive(Clone, Default)]
struct Directory {
    entries: BTreeMap<String, Entry>,
    encoded: OnceCell<EncodedTree>,
}

/// The digest of a tree, and its entries at all depths.
#[derive(Clone, Debug, Default)]
pub(crate) struct EncodedTree {
    pub digest: reapi::Digest,
    pub files: usize,
    pub symlinks: usize,
}

impl Tree {
    /// A tree that has only this entry and its parents.
    pub(crate) fn with(path: &str, entry: Entry) -> Self {
        let mut tree = Self::default();
        tree.insert(path, entry);
        tree
    }

    /// Adds or replaces an entry, and creates its parents.
    pub(crate) fn insert(&mut self, path: &str, entry: Entry) {
        self.set(path, Some(entry));
    }

    pub(crate) fn remove(&mut self, path: &str) {
        self.set(path, None);
    }

    fn set(&mut self, path: &str, entry: Option<Entry>) {
        let directory = Rc::make_mut(&mut self.0);
        directory.encoded.take();
        let (name, entry) = match path.split_once('/') {
            Some((name, rest)) => {
                let mut child = match directory.entries.remove(name) {
                    Some(Entry::Directory(child)) => child,
                    _ => Self::default(),
                };
                child.set(rest, entry);
                (name, Some(Entry::Directory(child)))
            }
            None => (path, entry),
        };
        match entry {
            Some(entry) => directory.entries.insert(name.to_owned(), entry),
            None => directory.entries.remove(name),
        };
    }

    /// Adds the Directory messages that were not encoded before to `uploads`.
    pub(crate) fn encode(&self, uploads: &mut Uploads) -> &EncodedTree {
        self.0.encoded.get_or_init(|| {
            let (mut message, mut files, mut symlinks) = (reapi::Directory::default(), 0, 0);
            for (name, entry) in &self.0.entries {
                let name = name.clone();
                match entry {
                    // Bazel marks every input as executable.
                    Entry::File(digest) => message.files.push(reapi::FileNode {
                        name,
                        digest: Some(digest.clone()),
                        is_executable: true,
                        ..Default::default()
                    }),
                    Entry::Symlink(target) => message.symlinks.push(reapi::SymlinkNode {
                        name,
                        target: target.clone(),
                        ..Default::default()
                    }),
                    Entry::Directory(child) => {
                        let child = child.encode(uploads);
                        files += child.files;
                        symlinks += child.symlinks;
                        let digest = Some(child.digest.clone());
                        message.directories.push(reapi::DirectoryNode { name, digest });
                    }
                }
            }
            EncodedTree {
                digest: uploads.add(encode_message(&message)),
                files: files + message.files.len(),
                symlinks: symlinks + message.symlinks.len(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_uploads_only_its_parents_and_leaves_the_original_alone() {
        let mut uploads = Uploads::default();
        let file = Entry::File(uploads.add(Bytes::from("content")));
        let mut original = Tree::with("a/b/one", file.clone());
        original.insert("c/two", file.clone());
        let digest = original.encode(&mut uploads).digest.clone();
        assert_eq!(uploads.take().len(), 5);

        let mut changed = original.clone();
        changed.insert("a/b/three", file);
        assert_eq!(changed.encode(&mut uploads).files, 3);
        assert_eq!(uploads.take().len(), 3);
        assert_eq!(original.encode(&mut uploads).files, 2);

        changed.remove("a/b/three");
        assert_eq!(changed.encode(&mut uploads).digest, digest);
        assert!(uploads.take().is_empty());
    }
}
