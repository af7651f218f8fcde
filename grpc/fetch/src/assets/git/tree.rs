//! Stores the files of a commit, and its trees as directories of the Remote Execution API. Runs on
//! a thread that may block.

use crate::assets::git::pack::{ObjectId, ObjectKind, Pack, PackError};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction, HashedBlob},
};
use cache::Cas;
use futures_lite::future::block_on;
use prost::Message;
use proto::reapi::{Directory, DirectoryNode, FileNode, SymlinkNode};
use protocol::reapi::digest_to_proto;
use std::collections::{HashMap, HashSet};

/// Directories inside one another.
const DEPTH_MAX: usize = 200;
/// Bytes of the trees around a directory, and of the symlinks in them: all are in memory at once,
/// and take several times as much there.
const OPEN_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum TreeError {
    #[error(transparent)]
    Pack(#[from] PackError),
    #[error("the repository has no commit {0:?}")]
    NoCommit(String),
    #[error("the commit prefix {0} is ambiguous: give more digits")]
    Ambiguous(String),
    #[error("the commit has no directory {0:?}")]
    NoDirectory(String),
    #[error("{0:?} is not a valid file name")]
    BadName(String),
    #[error(transparent)]
    Store(#[from] BlobError),
}

type Result<T> = std::result::Result<T, TreeError>;

/// Bytes of blobs that are written together.
const BATCH_BYTES: usize = 4 << 20;
/// Blobs that are written together.
const BATCH_LEN: usize = 1000;

struct TreeWriter<'a> {
    pack: Pack,
    store: &'a Cas,
    /// Blobs that are not written yet, and their bytes.
    batch: (Vec<HashedBlob>, usize),
    function: DigestFunction,
    files: HashMap<ObjectId, Digest>,
    /// Equal trees are stored once.
    directories: HashMap<ObjectId, Digest>,
}

/// An entry of a tree.
struct TreeEntry<'a> {
    mode: &'a [u8],
    name: &'a [u8],
    id: ObjectId,
}

/// Stores a directory of a commit from a pack. Each segment of `directory` is a name.
pub(super) fn store_tree(
    pack: Pack,
    store: &Cas,
    function: DigestFunction,
    (commit, directory): (&ObjectId, &str),
) -> Result<Digest> {
    let (files, directories) = (HashMap::new(), HashMap::new());
    let mut writer =
        TreeWriter { pack, store, batch: Default::default(), function, files, directories };
    let commit = writer.pack.object(commit, ObjectKind::Commit)?;
    let mut tree = header_ids(&commit, "tree").next().ok_or(PackError::Malformed)?;
    for segment in directory.split('/').filter(|_| !directory.is_empty()) {
        let object = writer.pack.object(&tree, ObjectKind::Tree)?;
        let is_directory =
            |entry: &TreeEntry<'_>| entry.name == segment.as_bytes() && entry.is_directory();
        let found = entries(&object)?.into_iter().find(is_directory);
        tree = found.ok_or_else(|| TreeError::NoDirectory(directory.to_owned()))?.id;
    }
    let root = writer.store_directory(&tree, 0, 0)?;
    writer.flush()?;
    Ok(root)
}

impl TreeEntry<'_> {
    fn is_directory(&self) -> bool {
        matches!(self.mode, b"40000" | b"040000")
    }
}

impl TreeWriter<'_> {
    fn put(&mut self, content: Vec<u8>) -> Result<Digest> {
        self.batch.1 += content.len();
        let blob = HashedBlob::new(self.function, content.into());
        let digest = blob.digest();
        self.batch.0.push(blob);
        if self.batch.1 >= BATCH_BYTES || self.batch.0.len() >= BATCH_LEN {
            self.flush()?;
        }
        Ok(digest)
    }

    fn flush(&mut self) -> Result<()> {
        let written = block_on(self.store.put_batch(std::mem::take(&mut self.batch).0.into()))?;
        Ok(written.into_iter().collect::<cache::Result<()>>()?)
    }

    /// Only the files of the wanted directory are stored: the pack may hold all of history.
    fn store_file(&mut self, id: &ObjectId) -> Result<Digest> {
        if let Some(stored) = self.files.get(id) {
            return Ok(*stored);
        }
        let content = self.pack.object(id, ObjectKind::Blob)?.to_vec();
        let stored = self.put(content)?;
        self.files.insert(*id, stored);
        Ok(stored)
    }

    /// `open_bytes` are those of the trees around this one.
    fn store_directory(
        &mut self,
        id: &ObjectId,
        depth: usize,
        open_bytes: usize,
    ) -> Result<Digest> {
        if let Some(stored) = self.directories.get(id) {
            return Ok(*stored);
        }
        if depth > DEPTH_MAX {
            return Err(PackError::TooLarge.into());
        }
        let object = self.pack.object(id, ObjectKind::Tree)?;
        let mut open_bytes = add_open_bytes(open_bytes, object.len())?;
        let (mut directory, mut names) = (Directory::default(), HashSet::new());
        for entry in entries(&object)? {
            let name = checked_name(entry.name)?;
            if !names.insert(entry.name) {
                return Err(TreeError::BadName(name));
            }
            match entry.mode {
                _ if entry.is_directory() => {
                    let digest = self.store_directory(&entry.id, depth + 1, open_bytes)?;
                    let digest = Some(digest_to_proto(&digest));
                    directory.directories.push(DirectoryNode { name, digest });
                }
                // A repository within the repository, which a plain clone leaves empty.
                b"160000" => {
                    let digest = Some(digest_to_proto(&self.function.digest(b"")));
                    directory.directories.push(DirectoryNode { name, digest });
                }
                b"120000" => {
                    let target = self.pack.object(&entry.id, ObjectKind::Blob)?;
                    open_bytes = add_open_bytes(open_bytes, target.len())?;
                    let target = text(&target)?;
                    directory.symlinks.push(SymlinkNode { name, target, ..Default::default() });
                }
                mode => {
                    let digest = self.store_file(&entry.id)?;
                    let is_executable = mode == b"100755";
                    let digest = Some(digest_to_proto(&digest));
                    let file = FileNode { name, digest, is_executable, ..Default::default() };
                    directory.files.push(file);
                }
            }
        }
        // Git sorts a directory as if its name ended in a slash.
        directory.files.sort_by(|a, b| a.name.cmp(&b.name));
        directory.directories.sort_by(|a, b| a.name.cmp(&b.name));
        directory.symlinks.sort_by(|a, b| a.name.cmp(&b.name));
        let stored = self.put(directory.encode_to_vec())?;
        self.directories.insert(*id, stored);
        Ok(stored)
    }
}

fn add_open_bytes(open: usize, more: usize) -> Result<usize> {
    let sum = open + more;
    if sum > OPEN_BYTES_MAX { Err(PackError::TooLarge.into()) } else { Ok(sum) }
}

/// The ids in the header lines of a commit or tag that have this name.
pub(super) fn header_ids(object: &[u8], name: &str) -> impl Iterator<Item = ObjectId> {
    let lines = object.split(|byte| *byte == b'\n').take_while(|line| !line.is_empty());
    lines.filter_map(move |line| {
        parse_id(str::from_utf8(line).ok()?.strip_prefix(name)?.strip_prefix(' ')?)
    })
}

/// An id in lowercase hex.
pub(super) fn parse_id(text: &str) -> Option<ObjectId> {
    let is_hex = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let bytes = text.as_bytes();
    let pairs =
        (bytes.len() == 40 && bytes.iter().all(is_hex)).then(|| bytes.as_chunks::<2>().0.iter())?;
    let parsed = pairs.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    parsed.collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// Reads a tree: mode, space, name, zero byte, and the id of each entry.
fn entries(mut tree: &[u8]) -> Result<Vec<TreeEntry<'_>>> {
    let mut entries = Vec::new();
    while !tree.is_empty() {
        let end = tree.iter().position(|byte| *byte == 0).ok_or(PackError::Malformed)?;
        let (head, rest) = (&tree[..end], &tree[end + 1..]);
        let space = head.iter().position(|byte| *byte == b' ').ok_or(PackError::Malformed)?;
        let (id, rest) = rest.split_first_chunk().ok_or(PackError::Malformed)?;
        entries.push(TreeEntry { mode: &head[..space], name: &head[space + 1..], id: *id });
        tree = rest;
    }
    Ok(entries)
}

/// Whoever reads the directory makes a file of this name.
fn checked_name(name: &[u8]) -> Result<String> {
    let name = text(name)?;
    let is_name = !matches!(name.as_str(), "" | "." | "..") && !name.contains('/');
    if is_name { Ok(name) } else { Err(TreeError::BadName(name)) }
}

fn text(bytes: &[u8]) -> Result<String> {
    let text = String::from_utf8(bytes.to_vec());
    text.map_err(|_| TreeError::BadName(String::from_utf8_lossy(bytes).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trees_are_read_and_names_checked() {
        let tree = [&b"100755 run\0"[..], &[1; 20], b"40000 a b\0", &[2; 20]].concat();
        let entries = entries(&tree).unwrap();
        let read: Vec<_> = entries.iter().map(|entry| (entry.name, entry.id[0])).collect();
        assert_eq!(read, [(&b"run"[..], 1), (&b"a b"[..], 2)]);
        assert_eq!(entries.iter().map(TreeEntry::is_directory).collect::<Vec<_>>(), [false, true]);
        for malformed in [&tree[..5], &tree[..20], &tree[1..11], b"\0"] {
            assert!(super::entries(malformed).is_err(), "{malformed:?}");
        }
        assert_eq!(checked_name("ü".as_bytes()).unwrap(), "ü");
        for bad in [&b""[..], b".", b"..", b"../a", b"/", b"\xff"] {
            assert!(matches!(checked_name(bad), Err(TreeError::BadName(_))), "{bad:?}");
        }
        assert_eq!(parse_id(&"0a".repeat(20)), Some([10; 20]));
        for bad in ["", "0A", &"0A".repeat(20), &"0a".repeat(21), &"ü".repeat(20)] {
            assert_eq!(parse_id(bad), None, "{bad}");
        }
    }
}
