//! [`InputGraph`]: which actions have a blob among their inputs.
//!
//! Each directory is read once, however many actions share it. Blobs are identified by the first
//! eight bytes of their hash; a collision can only recall a result too many.

use base::digest::{Digest, digest_from_proto};
use bytes::Bytes;
use cache::Cas;
use proto::{
    bounded,
    reapi::{Action, Directory},
};
use reports::explain::paths::is_output;
use std::collections::{HashMap, HashSet};

/// Edges of the graph, which takes up to about 100 bytes for each.
const EDGES_MAX: usize = 10_000_000;
/// The largest Action or Directory that is read.
const MESSAGE_BYTES_MAX: u64 = 16 << 20;
/// Blobs and bytes of one read.
const BATCH_BLOBS: usize = 256;
const BATCH_BYTES: u64 = 4 << 20;

/// When each output was first produced, in Unix milliseconds.
pub(super) type OutputTimes = HashMap<u64, i64>;

#[derive(Default)]
pub(super) struct InputGraph {
    /// Set once all actions are added that came before the first selected result.
    pub(super) has_earlier_actions: bool,
    /// The inputs of those actions, which therefore are clean.
    earlier_files: HashSet<u64>,
    /// Directories with other files, each after the time by which results had produced them all.
    with_new_files: Vec<(i64, u64)>,
    /// Directories with the name of a build tool's output tree.
    output_roots: HashSet<u64>,
    /// For a file or directory, the directories that contain it; for an input root, its actions.
    parents: HashMap<u64, Vec<u64>>,
    edges: usize,
    /// Actions and directories that were read.
    visited: HashSet<u64>,
    /// Those that are missing or malformed, or came after the limit.
    unreadable: HashSet<u64>,
}

impl InputGraph {
    /// Adds actions and their input trees. Of the files, only those in `outputs` are kept.
    pub(super) async fn add_actions(
        &mut self,
        cas: &Cas,
        actions: Vec<Digest>,
        outputs: &OutputTimes,
    ) {
        let (mut actions, mut directories) = (actions, Vec::new());
        while !actions.is_empty() {
            for (digest, bytes) in self.read_batch(cas, &mut actions).await {
                let root = bounded::decode::<Action>(bytes).ok().and_then(|action| {
                    digest_from_proto(digest.function(), action.input_root_digest.as_ref())
                });
                match root {
                    Some(root) => self.add_directory(root, digest, &mut directories),
                    None => drop(self.unreadable.insert(digest.hash_prefix())),
                }
            }
        }
        while !directories.is_empty() {
            for (digest, bytes) in self.read_batch(cas, &mut directories).await {
                let Ok(directory) = bounded::decode::<Directory>(bytes) else {
                    self.unreadable.insert(digest.hash_prefix());
                    continue;
                };
                let parse = |wire: &Option<_>| digest_from_proto(digest.function(), wire.as_ref());
                let files = directory.files.iter().filter_map(|file| parse(&file.digest));
                self.add_files(files, digest, outputs);
                for entry in &directory.directories {
                    let Some(child) = parse(&entry.digest) else { continue };
                    if is_output(&entry.name) {
                        self.output_roots.insert(child.hash_prefix());
                    }
                    self.add_directory(child, digest, &mut directories);
                }
            }
        }
    }

    fn add_files(
        &mut self,
        files: impl Iterator<Item = Digest>,
        directory: Digest,
        outputs: &OutputTimes,
    ) {
        let mut known_since = None;
        for file in files {
            let produced = outputs.get(&file.hash_prefix()).copied();
            if produced.is_some() {
                self.add_edge(file, directory);
            }
            if !self.has_earlier_actions && self.earlier_files.len() < EDGES_MAX {
                self.earlier_files.insert(file.hash_prefix());
            } else if !file.is_empty() && !self.earlier_files.contains(&file.hash_prefix()) {
                known_since = known_since.max(Some(produced.unwrap_or(i64::MAX)));
            }
        }
        self.with_new_files.extend(known_since.map(|time| (time, directory.hash_prefix())));
    }

    /// For actions with new inputs, the time by which results had produced all of those: of any
    /// kind, and generated ones. An earlier action got one from a step that the node never saw.
    pub(super) fn inputs_known_since(&self) -> [HashMap<u64, i64>; 2] {
        let latest_below = |mut directories: Vec<(i64, u64)>| {
            let (mut times, mut reached) = (HashMap::new(), HashSet::new());
            directories.sort_unstable();
            for (time, directory) in directories.into_iter().rev() {
                let above = self.spread(vec![directory], &mut reached);
                times.extend(above.into_iter().map(|blob| (blob, time)));
            }
            times
        };
        let all = latest_below(self.with_new_files.clone());
        let roots = self.output_roots.iter().filter_map(|root| Some((*all.get(root)?, *root)));
        let generated = latest_below(roots.collect());
        [all, generated]
    }

    fn add_directory(&mut self, directory: Digest, parent: Digest, to_read: &mut Vec<Digest>) {
        if !directory.is_empty() {
            self.add_edge(directory, parent);
            if self.visited.insert(directory.hash_prefix()) {
                to_read.push(directory);
            }
        }
    }

    fn add_edge(&mut self, child: Digest, parent: Digest) {
        self.parents.entry(child.hash_prefix()).or_default().push(parent.hash_prefix());
        self.edges += 1;
    }

    /// Takes some digests from the end of `pending`, and returns those that could be read.
    async fn read_batch(&mut self, cas: &Cas, pending: &mut Vec<Digest>) -> Vec<(Digest, Bytes)> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_BLOBS
            && bytes < BATCH_BYTES
            && let Some(digest) = pending.pop()
        {
            if self.is_full() || digest.size() > MESSAGE_BYTES_MAX {
                self.unreadable.insert(digest.hash_prefix());
            } else {
                bytes += digest.size();
                batch.push(digest);
            }
        }
        let mut responses = cas.get_many(batch.clone()).await.unwrap_or_default().into_iter();
        let mut found = Vec::new();
        for digest in batch {
            let bytes = match responses.next() {
                Some(Ok(bytes)) => Some(bytes),
                Some(Err(base::blob_error::BlobError::NotFound(_))) => None,
                // A batch has only small blobs.
                _ => cas.read(digest, MESSAGE_BYTES_MAX).await.ok(),
            };
            match bytes {
                Some(bytes) => found.push((digest, bytes)),
                None => drop(self.unreadable.insert(digest.hash_prefix())),
            }
        }
        found
    }

    /// Whether further inputs are not read.
    pub(super) const fn is_full(&self) -> bool {
        self.edges >= EDGES_MAX
    }

    /// Adds `blobs`, and the directories and actions that contain them, to `reached`. Returns those
    /// that are new.
    pub(super) fn spread(&self, mut blobs: Vec<u64>, reached: &mut HashSet<u64>) -> Vec<u64> {
        let mut added = Vec::new();
        while let Some(blob) = blobs.pop() {
            if reached.insert(blob) {
                added.push(blob);
                blobs.extend(self.parents.get(&blob).into_iter().flatten());
            }
        }
        added
    }

    /// The actions, among other blobs, of which some inputs could not be read.
    pub(super) fn incomplete(&self) -> HashSet<u64> {
        let mut reached = HashSet::new();
        self.spread(self.unreadable.iter().copied().collect(), &mut reached);
        reached
    }
}
