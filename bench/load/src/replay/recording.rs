//! [`Recording`]: the actions of one build, with all their inputs and results, in a directory.
//!
//! Its blobs and *steps* are the nodes of one graph, and each *needs* some earlier ones:
//!
//! | Node | Needs |
//! |---|---|
//! | a Directory or a Tree | its entries |
//! | an Action | its Command and its input root |
//! | a step, which is one run of an Action or only joins others | the nodes that it waits for |
//! | an output file | the first step that made it, unless it was an input before |
//! | an ActionResult | its outputs |
//!
//! So the graph grows with the number of distinct directories and sets of inputs, not with the
//! inputs of each action. The file `blobs` has the contents in their order. The file `graph` is
//! written last, and has a header, a SHA-256 and a [`Graph`].

use std::{
    collections::{BTreeSet, HashMap},
    fs::{self, DirBuilder, File},
    io::{BufReader, Read},
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use base::digest::{Digest, DigestFunction, Hasher};
use bytes::Bytes;
use prost::Message;

use crate::replay::dependencies::Dependencies;

const HEADER: &[u8] = b"ringforge recording 2\n";
const GRAPH_FILE: &str = "graph";
const BLOBS_FILE: &str = "blobs";
const HASH_BYTES: usize = 32;
const PIECE_BYTES: usize = 1 << 20;

/// The index of a blob or a step.
pub type NodeId = u32;

/// Its arrays are flat, because a large build has millions of nodes.
#[derive(Message)]
struct Graph {
    #[prost(string, tag = "1")]
    digest_function: String,
    #[prost(bytes = "vec", tag = "2")]
    hashes: Vec<u8>,
    /// Where each node ends in the file `blobs`, and in `needs`.
    #[prost(uint64, repeated, tag = "3")]
    blob_ends: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    need_ends: Vec<u64>,
    #[prost(uint32, repeated, tag = "5")]
    needs: Vec<NodeId>,
    /// In the order of their steps.
    #[prost(message, repeated, tag = "6")]
    actions: Vec<RecordedAction>,
    /// The number of the build's actions that are not among those.
    #[prost(uint64, tag = "7")]
    other_actions: u64,
    /// Whether the dependencies are not from a compact execution log.
    #[prost(bool, tag = "8")]
    is_order_inferred: bool,
}

#[derive(Message)]
pub struct RecordedAction {
    /// Its mnemonic and its target.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint32, tag = "2")]
    pub node: NodeId,
    /// Without one, only its exit code is known: servers cache no failure.
    #[prost(uint32, optional, tag = "3")]
    pub result: Option<NodeId>,
    #[prost(int32, tag = "4")]
    pub exit_code: i32,
    /// Whether it has secrets or a network.
    #[prost(bool, tag = "5")]
    pub reaches_outside: bool,
    /// An Action that was tried again has several.
    #[prost(uint32, tag = "6")]
    pub step: NodeId,
}

pub struct Recording {
    graph: Graph,
    function: DigestFunction,
    blobs: File,
}

/// The range of one node in an array of ends.
fn span(ends: &[u64], node: NodeId) -> (u64, u64) {
    (node.checked_sub(1).map_or(0, |before| ends[before as usize]), ends[node as usize])
}

impl Recording {
    /// Opens a recording, and checks all its blobs. `progress` gets the checked and all bytes.
    pub fn open(directory: &Path, progress: impl Fn(u64, u64)) -> Result<Self> {
        let name = directory.display();
        let path = directory.join(GRAPH_FILE);
        let file = fs::read(&path).with_context(|| {
            format!("{name} is not a finished recording: can't read {}", path.display())
        })?;
        let rest = file.strip_prefix(HEADER);
        let rest = rest.with_context(|| format!("{name} is not a recording of this version"))?;
        let graph = rest.split_at_checked(HASH_BYTES).and_then(|(hash, encoded)| {
            (Digest::of(encoded).hash() == hash).then(|| Graph::decode(encoded).ok())?
        });
        drop(file);
        let open = || {
            let graph = graph.filter(Graph::is_consistent).context("the file graph has changed")?;
            let function = DigestFunction::from_name(&graph.digest_function);
            let function = function.context("its digest function is unknown")?;
            let blobs =
                File::open(directory.join(BLOBS_FILE)).context("can't open the file blobs")?;
            let recording = Self { graph, function, blobs };
            recording.check_blobs(progress).map(|()| recording)
        };
        open().with_context(|| format!("the recording {name} is damaged"))
    }

    fn check_blobs(&self, progress: impl Fn(u64, u64)) -> Result<()> {
        let mut file = BufReader::with_capacity(PIECE_BYTES, &self.blobs);
        let mut buffer = vec![0; PIECE_BYTES];
        for node in 0..self.node_count() {
            let (digest, mut hasher) = (self.digest(node), Hasher::new(self.function));
            while hasher.size() < digest.size() {
                let length = (digest.size() - hasher.size()).min(PIECE_BYTES as u64) as usize;
                let piece = &mut buffer[..length];
                file.read_exact(piece).with_context(|| format!("blob {digest} is missing"))?;
                hasher.update(piece);
            }
            ensure!(hasher.finish() == digest, "blob {digest} has another content");
            progress(self.graph.blob_ends[node as usize], self.bytes());
        }
        Ok(())
    }

    pub fn actions(&self) -> &[RecordedAction] {
        &self.graph.actions
    }

    /// The number of actions in its longest chain.
    pub fn longest_chain(&self) -> u64 {
        Dependencies::of(self).critical_path(&vec![1.0; self.actions().len()]) as u64
    }

    /// The ways in which it may differ from the whole build, as sentences.
    pub fn gaps(&self) -> Vec<String> {
        let count = |is: fn(&&RecordedAction) -> bool| self.actions().iter().filter(is).count();
        let counts = [
            (count(|it| it.exit_code != 0), "Failed, so the build may lack later actions"),
            (
                self.graph.other_actions as usize,
                "Left out, because they were cached, repeated, local or did not end",
            ),
            (
                count(|it| it.result.is_none() && it.exit_code == 0),
                "Without a cached result in that instance, so their outputs are unknown",
            ),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let inferred = "Some dependencies are inferred from contents; only a compact log has all";
        let inferred = self.graph.is_order_inferred.then(|| inferred.to_owned());
        counts.map(|(count, what)| format!("{what}: {count}")).chain(inferred).collect()
    }

    pub const fn function(&self) -> DigestFunction {
        self.function
    }

    /// The size of all blobs.
    pub fn bytes(&self) -> u64 {
        self.graph.blob_ends.last().copied().unwrap_or(0)
    }

    pub fn node_count(&self) -> NodeId {
        self.graph.blob_ends.len() as NodeId
    }

    pub fn digest(&self, node: NodeId) -> Digest {
        let (start, end) = span(&self.graph.blob_ends, node);
        let hash = self.graph.hashes.as_chunks().0[node as usize];
        Digest::from_parts(self.function, hash, end - start)
    }

    pub(super) fn needs(&self, node: NodeId) -> &[NodeId] {
        let (start, end) = span(&self.graph.need_ends, node);
        &self.graph.needs[start as usize..end as usize]
    }

    pub fn read(&self, node: NodeId) -> Result<Bytes> {
        let (start, end) = span(&self.graph.blob_ends, node);
        let mut content = vec![0; (end - start) as usize];
        self.blobs.read_exact_at(&mut content, start).context("reading the recording")?;
        Ok(content.into())
    }

    /// Writes a part of a blob, while the recording is made.
    pub fn write(&self, node: NodeId, offset: u64, content: &[u8]) -> Result<()> {
        let start = span(&self.graph.blob_ends, node).0;
        self.blobs.write_all_at(content, start + offset).context("writing the recording")
    }
}

impl Graph {
    /// Whether all indexes are valid, and each node needs only earlier ones.
    fn is_consistent(&self) -> bool {
        let count = self.blob_ends.len();
        let needs_earlier = |node: NodeId| {
            let (start, end) = span(&self.need_ends, node);
            let needs = self.needs.get(start as usize..end as usize);
            needs.is_some_and(|needs| needs.iter().all(|need| *need < node))
        };
        let mut nodes =
            self.actions.iter().flat_map(|it| it.result.into_iter().chain([it.node, it.step]));
        (self.hashes.len(), self.need_ends.len()) == (count * HASH_BYTES, count)
            && self.blob_ends.is_sorted()
            && self.actions.is_sorted_by(|one, next| one.step < next.step)
            && nodes.all(|node| (node as usize) < count)
            && (0..count as NodeId).all(needs_earlier)
    }
}

/// Makes a [`Recording`]. The contents of its nodes may be written in any order.
pub struct RecordingWriter {
    pub recording: Recording,
    directory: PathBuf,
    /// Without the files, one of which may have the content of a message.
    messages: HashMap<Digest, NodeId>,
}

impl RecordingWriter {
    /// The directory must not exist. Only its owner may read it.
    pub fn create(directory: &Path, function: DigestFunction) -> Result<Self> {
        let created = DirBuilder::new().mode(0o700).create(directory);
        let blobs = created.and_then(|()| File::create_new(directory.join(BLOBS_FILE)));
        let blobs = blobs.with_context(|| format!("can't create {}", directory.display()))?;
        let graph = Graph { digest_function: function.name().to_owned(), ..Graph::default() };
        let recording = Recording { graph, function, blobs };
        Ok(Self { recording, directory: directory.to_owned(), messages: HashMap::new() })
    }

    pub fn find_message(&self, digest: Digest) -> Option<NodeId> {
        self.messages.get(&digest).copied()
    }

    /// Adds a node whose content is written later.
    pub fn add(&mut self, digest: Digest, needs: &[NodeId]) -> NodeId {
        let (node, end) = (self.recording.node_count(), self.recording.bytes() + digest.size());
        let graph = &mut self.recording.graph;
        graph.hashes.extend(digest.hash());
        graph.blob_ends.push(end);
        graph.needs.extend(needs);
        graph.need_ends.push(graph.needs.len() as u64);
        node
    }

    /// Adds a message with its content, unless it is there.
    pub fn add_message(&mut self, content: &[u8], needs: &[NodeId]) -> Result<NodeId> {
        let digest = self.recording.function.digest(content);
        if let Some(known) = self.find_message(digest) {
            return Ok(known);
        }
        let node = self.add(digest, needs);
        self.messages.insert(digest, node);
        self.recording.write(node, 0, content).map(|()| node)
    }

    pub fn add_step(&mut self, needs: impl IntoIterator<Item = NodeId>) -> NodeId {
        let needs = Vec::from_iter(BTreeSet::from_iter(needs));
        self.add(self.recording.function.digest(&[]), &needs)
    }

    /// A node that waits for all of these, if there are any.
    pub fn join_steps(&mut self, needs: impl IntoIterator<Item = NodeId>) -> Option<NodeId> {
        let needs = BTreeSet::from_iter(needs);
        if needs.len() > 1 { Some(self.add_step(needs)) } else { needs.first().copied() }
    }

    /// Notes what [`Recording::gaps`] can't tell from the actions.
    pub const fn set_gaps(&mut self, other_actions: u64, is_order_inferred: bool) {
        self.recording.graph.other_actions = other_actions;
        self.recording.graph.is_order_inferred = is_order_inferred;
    }

    pub fn add_action(&mut self, action: RecordedAction) {
        self.recording.graph.actions.push(action);
    }

    pub fn finish(self) -> Result<Recording> {
        let encoded = self.recording.graph.encode_to_vec();
        let file = [HEADER, Digest::of(&encoded).hash(), &encoded].concat();
        fs::write(self.directory.join(GRAPH_FILE), file).context("writing the recording")?;
        Ok(self.recording)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_to_a_recording_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("recording");
        let mut writer = RecordingWriter::create(&directory, DigestFunction::Blake3).unwrap();
        let command = writer.add_message(b"command", &[]).unwrap();
        let node = writer.add_message(b"action", &[command]).unwrap();
        let step = writer.add_step([]);
        writer.add_action(RecordedAction { node, step, ..RecordedAction::default() });
        let open = || Recording::open(&directory, |_, _| ());
        assert!(open().err().unwrap().to_string().contains("not a finished recording"));
        writer.finish().unwrap();
        assert_eq!(open().unwrap().read(node).unwrap(), "action");
        for name in [GRAPH_FILE, BLOBS_FILE] {
            let path = directory.join(name);
            let whole = fs::read(&path).unwrap();
            for at in 0..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1;
                for damaged in [&flipped, &whole[..at]] {
                    fs::write(&path, damaged).unwrap();
                    assert!(open().is_err(), "{name} at {at}");
                }
            }
            fs::write(&path, whole).unwrap();
        }
    }
}
