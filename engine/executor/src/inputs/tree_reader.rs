//! Reads the Directory messages of an input root from the CAS.
//!
//! 1. Read level by level, each level in batches. Skip directories that the input cache has,
//!    or that were decoded recently.
//! 2. Assemble the [`Tree`] from the leaves up, and check its size before anything is created.
//! 3. If messages are missing, report them together with all missing files, so that the client
//!    uploads everything at once.
//!
//! Files are fetched only when they are staged, because an action that is reused needs none.

use crate::inputs::{
    input_cache::InputCache,
    tree::{Entry, Node, Tree, TreeSize},
};
use action::{
    ExecError, ExecLimits, PreparedAction,
    input_directory::{DirectoryEntry, decode_directory},
};
use base::{blob_error::BlobError, digest::Digest, reapi::message::check_message_size};
use bytes::Bytes;
use cache::{Cas, action_cache::TreeLimits};
use compact_str::CompactString;
use foldhash::{HashMap, HashSet};
use futures_lite::future::block_on;
use std::sync::{Arc, atomic::Ordering::Relaxed};

/// Directories that are read with one request to the store.
const DIRECTORY_BATCH_MAX: usize = 1000;
/// Files that are looked up with one request to the store. Other requests wait for its end.
const FILE_BATCH_MAX: usize = 2000;
/// Levels of an input root. This also limits the recursion of all functions over a [`Tree`].
const INPUT_DEPTH_MAX: usize = 256;

/// Reads the input root of an action. Its files may be missing.
///
/// # Errors
/// `MissingBlobs` with everything that is missing, `Invalid` for malformed messages, `TooLarge`.
pub(crate) fn read_input_root(
    action: &PreparedAction,
    limits: &ExecLimits,
    input_cache: Option<&InputCache>,
) -> Result<Arc<Tree>, ExecError> {
    read_tree(action, action.input_root, limits, input_cache)
}

/// As [`read_input_root`], for any tree that the action needs.
pub(crate) fn read_tree(
    action: &PreparedAction,
    root: Digest,
    limits: &ExecLimits,
    input_cache: Option<&InputCache>,
) -> Result<Arc<Tree>, ExecError> {
    let mut reader = TreeReader::new(&action.blobs, limits);
    let mut level = vec![root];
    let mut round = None;
    if let Some(cached) = input_cache.map(InputCache::decoded) {
        if let Some(tree) = cached.get(&root) {
            return Ok(tree.clone());
        }
        round = Some(cached.round());
    }
    while !level.is_empty() {
        let mut next_level = Vec::new();
        for batch in level.chunks(DIRECTORY_BATCH_MAX) {
            let messages = reader.fetch(batch, &action.prefetched_root.directories)?;
            reader.decoded.reserve(messages.len());
            let cached = input_cache.map(InputCache::decoded);
            let find_cached = |digest: &Digest| cached.as_ref()?.get(digest);
            for (digest, entries) in messages {
                reader.add_directory(digest, entries, find_cached, &mut next_level);
            }
        }
        level = next_level;
    }
    reader.trees.reserve(reader.decoded.len());
    let tree = reader.assemble(root, 1)?;
    if reader.missing.is_empty() {
        if let Some((cache, round)) = input_cache.zip(round) {
            cache.decoded().add_recent(round, reader.trees.values());
        }
        return Ok(tree);
    }
    reader.missing.extend(fetch_files(&tree, &action.blobs)?);
    Err(ExecError::MissingBlobs(reader.missing))
}

/// Fetches the files that only other machines have, all at once. It skips the directories for which
/// an earlier action has done so. Staging reports what is missing.
pub(crate) fn prefetch_files(tree: &Tree, blobs: &Cas) {
    let mut pending = vec![tree];
    let new_directories = std::iter::from_fn(|| {
        let new =
            std::iter::from_fn(|| pending.pop()).find(|it| !it.is_fetched.swap(true, Relaxed));
        pending.extend(new?.subdirectories().map(|(_, child)| &**child));
        new
    });
    let entries = new_directories.flat_map(|tree| &tree.entries);
    block_on(blobs.prefetch(entries.filter_map(|entry| match &entry.node {
        Node::File(file) => Some(file.digest),
        _ => None,
    })));
}

/// Makes sure that this node has every file of a tree, and renews the leases. Returns the files
/// that no tier has.
///
/// # Errors
/// `Store`.
pub(crate) fn fetch_files(tree: &Tree, blobs: &Cas) -> Result<Vec<Digest>, ExecError> {
    fetch(list_blobs(tree).0, blobs)
}

/// As [`fetch_files`], and also renews the leases of the Directory messages. Actions don't read
/// those of a cached tree, but their clients expect them to stay.
///
/// # Errors
/// `Store`.
pub(crate) fn renew_leases(tree: &Tree, blobs: &Cas) -> Result<Vec<Digest>, ExecError> {
    let (files, directories) = list_blobs(tree);
    fetch(directories, blobs)?;
    fetch(files, blobs)
}

/// Reads input roots with the limits and the input cache of a worker.
#[derive(Clone, Copy)]
pub(crate) struct InputReader<'a> {
    pub(crate) limits: &'a ExecLimits,
    pub(crate) input_cache: Option<&'a InputCache>,
}

impl InputReader<'_> {
    pub(crate) fn read(self, action: &PreparedAction) -> Result<Arc<Tree>, ExecError> {
        read_input_root(action, self.limits, self.input_cache)
    }
}

/// The files and the directories of a tree.
fn list_blobs(tree: &Tree) -> (Vec<Digest>, Vec<Digest>) {
    let mut directories = HashSet::from_iter([tree.digest]);
    let (mut pending, mut files) = (vec![tree], Vec::new());
    while let Some(tree) = pending.pop() {
        for entry in &tree.entries {
            match &entry.node {
                Node::File(file) => files.push(file.digest),
                Node::Directory(child) if directories.insert(child.digest) => pending.push(child),
                _ => {}
            }
        }
    }
    (files, directories.into_iter().collect())
}

/// Returns the blobs that no tier has.
fn fetch(mut digests: Vec<Digest>, blobs: &Cas) -> Result<Vec<Digest>, ExecError> {
    digests.retain(|digest| !digest.is_empty());
    digests.sort_unstable();
    digests.dedup();
    let mut missing = Vec::new();
    for batch in digests.chunks(FILE_BATCH_MAX) {
        missing.extend(block_on(blobs.fetch_missing(batch.to_vec()))?);
    }
    Ok(missing)
}

fn too_deep() -> ExecError {
    ExecError::Invalid(format!("the inputs are nested more than {INPUT_DEPTH_MAX} levels deep"))
}

fn check_size(size: &TreeSize, limits: &ExecLimits) -> Result<(), ExecError> {
    if size.depth > INPUT_DEPTH_MAX {
        return Err(too_deep());
    }
    if size.entries > limits.input_files_max || size.bytes > limits.input_bytes_max {
        let message = format!(
            "the inputs have {} entries and {} bytes; the limits are {} entries \
             (execution.input_files_max) and {} bytes (execution.input_bytes_max)",
            size.entries, size.bytes, limits.input_files_max, limits.input_bytes_max
        );
        return Err(ExecError::TooLarge(message));
    }
    Ok(())
}

/// The entries of one Directory message.
type Message = (Digest, Vec<(CompactString, DirectoryEntry)>);

/// A directory whose subdirectories are not all read yet.
#[derive(Default)]
struct PartialTree {
    entries: Vec<Entry>,
    /// The positions of the entries that stand in for those subdirectories.
    unread: Vec<(usize, Digest)>,
}

struct TreeReader<'a> {
    blobs: &'a Cas,
    limits: &'a ExecLimits,
    /// Messages that were read, and are not assembled yet.
    decoded: HashMap<Digest, PartialTree>,
    trees: HashMap<Digest, Arc<Tree>>,
    /// The subdirectories that were or will be read.
    seen: HashSet<Digest>,
    missing: Vec<Digest>,
    /// The number and size of all messages so far.
    messages: usize,
    bytes: u64,
    /// Entries that further messages may have.
    entries_left: u64,
}

impl<'a> TreeReader<'a> {
    fn new(blobs: &'a Cas, limits: &'a ExecLimits) -> Self {
        Self {
            blobs,
            limits,
            decoded: HashMap::default(),
            trees: HashMap::default(),
            seen: HashSet::default(),
            missing: Vec::new(),
            messages: 0,
            bytes: 0,
            entries_left: limits.input_files_max,
        }
    }

    /// Decodes the messages that are not missing. `known` has some that were read before.
    fn fetch(
        &mut self,
        batch: &[Digest],
        known: &[(Digest, Bytes)],
    ) -> Result<Vec<Message>, ExecError> {
        self.bytes = batch.iter().map(Digest::size).fold(self.bytes, u64::saturating_add);
        self.messages += batch.len();
        let limits = TreeLimits {
            bytes_max: self.limits.tree_bytes_max,
            directories_max: self.limits.tree_directories_max,
        };
        limits.check(self.bytes, self.messages).map_err(ExecError::Invalid)?;
        batch.iter().try_for_each(check_message_size)?;
        let (mut messages, mut unknown) = (Vec::with_capacity(batch.len()), Vec::new());
        for digest in batch {
            match known.iter().find(|(known, _)| known == digest) {
                Some((_, encoded)) => messages.push(self.decode(*digest, encoded)?),
                None => unknown.push(*digest),
            }
        }
        if unknown.is_empty() {
            return Ok(messages);
        }
        for (read, digest) in
            block_on(self.blobs.get_many(unknown.clone()))?.into_iter().zip(unknown)
        {
            match read {
                Ok(encoded) => messages.push(self.decode(digest, &encoded)?),
                // After an upstream error too: the client has the directory and can upload it.
                Err(BlobError::NotFound(_) | BlobError::Upstream(_)) => self.missing.push(digest),
                Err(other) => return Err(ExecError::Store(other)),
            }
        }
        Ok(messages)
    }

    fn decode(&mut self, digest: Digest, encoded: &[u8]) -> Result<Message, ExecError> {
        match decode_directory(digest, encoded, &mut self.entries_left) {
            Ok(entries) => Ok((digest, entries)),
            Err(ExecError::TooLarge(why)) => {
                Err(ExecError::TooLarge(format!("{why} (execution.input_files_max)")))
            }
            Err(other) => Err(other),
        }
    }

    /// Adds the subdirectories that have to be read to `next_level`.
    fn add_directory<'c>(
        &mut self,
        digest: Digest,
        entries: Vec<(CompactString, DirectoryEntry)>,
        find_cached: impl Fn(&Digest) -> Option<&'c Arc<Tree>>,
        next_level: &mut Vec<Digest>,
    ) {
        // An atomic increment waits for all earlier loads. With separate passes for the lookups
        // and for touching the trees, the CPU overlaps their cache misses.
        let cached = entries.iter().filter_map(|(_, entry)| match entry {
            DirectoryEntry::Directory(child) => Some(find_cached(child)),
            _ => None,
        });
        let cached: Vec<_> = cached.collect();
        cached.iter().flatten().for_each(|tree| Tree::prefetch(tree));
        let (mut cached, mut unread) = (cached.into_iter(), Vec::new());
        let convert = |(position, (name, entry))| {
            let node = match entry {
                DirectoryEntry::File(file) => Node::File(file),
                DirectoryEntry::Symlink(target) => Node::Symlink(target),
                DirectoryEntry::Directory(child) => cached.next().flatten().map_or_else(
                    || {
                        unread.push((position, child));
                        Node::Symlink(String::new())
                    },
                    |tree| Node::Directory(tree.clone()),
                ),
            };
            Entry { name, node }
        };
        let entries = entries.into_iter().enumerate().map(convert).collect();
        let children = unread.iter().map(|(_, child)| *child);
        next_level.extend(children.filter(|child| self.seen.insert(*child)));
        self.decoded.insert(digest, PartialTree { entries, unread });
    }

    /// A missing directory is taken as empty: the inputs will not be staged.
    fn assemble(&mut self, digest: Digest, level: usize) -> Result<Arc<Tree>, ExecError> {
        if let Some(tree) = self.trees.get(&digest) {
            return Ok(tree.clone());
        }
        if level > INPUT_DEPTH_MAX {
            return Err(too_deep());
        }
        let PartialTree { mut entries, unread } = self.decoded.remove(&digest).unwrap_or_default();
        for (position, child) in unread {
            entries[position].node = Node::Directory(self.assemble(child, level + 1)?);
        }
        let tree = Arc::new(Tree::new(digest, entries));
        check_size(&tree.size, self.limits)?;
        self.trees.insert(digest, tree.clone());
        Ok(tree)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Assembles a chain of directories, each of which has the next one under all `names`.
    fn assemble_chain(levels: usize, names: &[&str]) -> Result<Arc<Tree>, ExecError> {
        let blobs = cache::Cache::stopped().cas("", cache::Access::Local);
        let limits = ExecLimits::for_tests();
        let mut reader = TreeReader::new(&blobs, &limits);
        let digest = |level: usize| Digest::of(level.to_string().as_bytes());
        for level in 1..levels {
            let child =
                |name: &&str| ((*name).into(), DirectoryEntry::Directory(digest(level + 1)));
            reader.add_directory(
                digest(level),
                names.iter().map(child).collect(),
                |_| None,
                &mut Vec::new(),
            );
        }
        reader.assemble(digest(1), 1)
    }

    #[test]
    fn few_messages_that_stand_for_many_files_are_refused() {
        let assembled = assemble_chain(60, &["a", "b"]).map(drop);
        assert!(matches!(assembled, Err(ExecError::TooLarge(_))), "{assembled:?}");
    }

    #[test]
    fn the_depth_is_limited() {
        assert_eq!(assemble_chain(INPUT_DEPTH_MAX, &["a"]).unwrap().size.depth, INPUT_DEPTH_MAX);
        for levels in [INPUT_DEPTH_MAX + 1, 100_000] {
            assert!(matches!(assemble_chain(levels, &["a"]), Err(ExecError::Invalid(_))));
        }
    }
}
