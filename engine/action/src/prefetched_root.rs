//! The top of an input root is read together with its action, on the core that has the request. A
//! worker thread would need a round trip to the store for each level.

use crate::input_directory::{DirectoryEntry, decode_directory};
use base::digest::Digest;
use bytes::Bytes;
use cache::Cas;

/// All that is read stays in memory while the action is queued.
const DIRECTORY_BYTES_MAX: u64 = 16 << 10;
const FILE_BYTES_MAX: u64 = 8 << 10;
/// A larger directory is not followed: it is not a mere path, and the input cache may have it.
const ENTRIES_MAX: u64 = 12;
const DIRECTORIES_MAX: usize = 16;

/// Blobs of an input root that this node has.
#[derive(Clone, Debug, Default)]
pub struct PrefetchedRoot {
    /// The first levels of Directory messages.
    pub directories: Vec<(Digest, Bytes)>,
    /// The files of the root directory, if they are few and small.
    pub files: Vec<(Digest, Bytes)>,
}

impl PrefetchedRoot {
    /// Errors are ignored: the worker finds them again, and reports them.
    pub(crate) async fn fetch(store: &Cas, root: Digest) -> Self {
        let (mut prefetched, mut level, mut bytes) = (Self::default(), vec![root], 0);
        loop {
            bytes = level.iter().map(Digest::size).fold(bytes, u64::saturating_add);
            let count = prefetched.directories.len() + level.len();
            if level.is_empty() || bytes > DIRECTORY_BYTES_MAX || count > DIRECTORIES_MAX {
                return prefetched;
            }
            for (digest, encoded) in read(store, std::mem::take(&mut level)).await {
                let (files, subdirectories) = children(digest, &encoded);
                if digest == root {
                    prefetched.files = read(store, files).await;
                }
                level.extend(subdirectories);
                prefetched.directories.push((digest, encoded));
            }
        }
    }
}

async fn read(store: &Cas, digests: Vec<Digest>) -> Vec<(Digest, Bytes)> {
    if digests.is_empty() {
        return Vec::new();
    }
    let contents = store.get_many(digests.clone()).await.unwrap_or_default();
    // A copy, which does not keep one of the store's buffers.
    let copy = |(digest, content): (_, Result<Bytes, _>)| {
        Some((digest, Bytes::copy_from_slice(&content.ok()?)))
    };
    digests.into_iter().zip(contents).filter_map(copy).collect()
}

/// The files and subdirectories of a Directory that may be read.
fn children(digest: Digest, encoded: &[u8]) -> (Vec<Digest>, Vec<Digest>) {
    let (mut files, mut subdirectories, mut entries_left) = (Vec::new(), Vec::new(), ENTRIES_MAX);
    for (_, entry) in decode_directory(digest, encoded, &mut entries_left).unwrap_or_default() {
        match entry {
            DirectoryEntry::File(file) => files.push(file.digest),
            DirectoryEntry::Directory(child) => subdirectories.push(child),
            DirectoryEntry::Symlink(_) => {}
        }
    }
    if files.iter().map(Digest::size).fold(0, u64::saturating_add) > FILE_BYTES_MAX {
        files.clear();
    }
    (files, subdirectories)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use proto::reapi::{self, Directory, FileNode};

    #[test]
    fn no_large_file_is_read_before_its_action_runs() {
        for (size, count) in [(1, 2), (FILE_BYTES_MAX - 7, 2), (FILE_BYTES_MAX - 6, 0)] {
            let file = |name: &str, size: u64| FileNode {
                name: name.to_owned(),
                digest: Some(reapi::Digest { hash: "a".repeat(64), size_bytes: size as i64 }),
                ..FileNode::default()
            };
            let files = vec![file("small", 7), file("other", size)];
            let encoded = Directory { files, ..Directory::default() }.encode_to_vec();
            let root = Digest::of(&encoded);
            assert_eq!(children(root, &encoded).0.len(), count, "{size}");
        }
    }
}
