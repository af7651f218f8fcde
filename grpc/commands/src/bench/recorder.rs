//! [`Recorder`]: copies actions from a server into a recording.
//!
//! 1. For a group of actions, fetch their results and all messages that the recording lacks.
//! 2. Add each action's nodes in order: its inputs, itself, its step, its outputs and its result.
//! 3. After the last group, download all files.

use crate::bench::order::Order;
use action::foreign_properties::reaches_outside;
use anyhow::{Context, Result, anyhow, ensure};
use base::{
    digest::{Digest, Hasher, digest_from_proto},
    tier::{Tier, batches::split_into_batches},
};
use bytes::Bytes;
use client::{
    node_client::NodeClient,
    progress::{Progress, spinner},
};
use futures_util::{StreamExt, TryStreamExt, stream};
use load::replay::recording::{NodeId, RecordedAction, Recording, RecordingWriter};
use prost::Message;
use proto::{
    bounded::decode,
    reapi::{self, Action, ActionResult, Command, Directory, Tree},
};
use reports::secrets::Secrets;
use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, HashSet},
};

/// Actions whose messages are fetched together, and are in memory together.
const GROUP_LENGTH: usize = 256;
const CALLS_MAX: usize = 16;
const DEPTH_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: u64 = 256 << 20;

pub(super) struct ExecutedAction {
    pub(super) name: String,
    pub(super) digest: Digest,
    pub(super) exit_code: i32,
}

pub(super) struct Recorder<'a> {
    node: &'a NodeClient,
    writer: RecordingWriter,
    order: Order,
    /// Those of the present group.
    messages: HashMap<Digest, Bytes>,
    /// The nodes whose contents are still to be written.
    files: HashMap<Digest, NodeId>,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(node: &'a NodeClient, writer: RecordingWriter, order: Order) -> Self {
        Self { node, writer, order, messages: HashMap::new(), files: HashMap::new() }
    }

    pub(super) async fn record(mut self, actions: &[ExecutedAction]) -> Result<Recording> {
        let progress = spinner("reading actions");
        for (at, group) in actions.chunks(GROUP_LENGTH).enumerate() {
            progress.set_message(format!(
                "reading action {} of {}",
                at * GROUP_LENGTH,
                actions.len()
            ));
            let results = self.fetch_group(group).await?;
            for (action, result) in group.iter().zip(results) {
                self.add_action(action, result).with_context(|| action.name.clone())?;
            }
            self.messages.clear();
        }
        progress.finish_and_clear();
        let (recording, done) = (&self.writer.recording, Cell::new(0));
        let progress = Progress::new(self.files.keys().map(Digest::size).sum());
        let write = |digest: Digest, offset: u64, piece: &[u8]| {
            done.set(done.get() + piece.len() as u64);
            progress.set_position(done.get());
            recording.write(self.files[&digest], offset, piece)
        };
        download(self.node, self.files.keys().copied().collect(), &write).await?;
        self.writer.finish()
    }

    /// Step 1. Returns the cached result of each action.
    async fn fetch_group(&mut self, group: &[ExecutedAction]) -> Result<Vec<Option<ActionResult>>> {
        let node = self.node;
        let look_up = async |action: &ExecutedAction| {
            // The client adds its own instance to this name.
            let found = node.blobs.get_action_result("", action.digest, None).await;
            let found = found.with_context(|| node.address.clone())?;
            anyhow::Ok(found.filter(|result| result.exit_code == action.exit_code))
        };
        let results: Vec<_> =
            stream::iter(group).map(look_up).buffered(CALLS_MAX).try_collect().await?;
        self.fetch(group.iter().map(|action| action.digest).collect()).await?;
        let (mut others, mut level) = (HashSet::new(), HashSet::new());
        for action in group {
            let action: Action = self.message(action.digest)?;
            others.insert(self.parse(&action.command_digest)?);
            level.insert(self.parse(&action.input_root_digest)?);
        }
        let directories = results.iter().flatten().flat_map(|result| &result.output_directories);
        others.extend(directories.filter_map(|it| self.parse(&it.tree_digest).ok()));
        self.fetch(others).await?;
        let mut seen = HashSet::new();
        while !level.is_empty() {
            level.retain(|it| self.writer.find_message(*it).is_none() && seen.insert(*it));
            self.fetch(level.clone()).await?;
            for digest in std::mem::take(&mut level) {
                for child in self.message::<Directory>(digest)?.directories {
                    level.insert(self.parse(&child.digest)?);
                }
            }
        }
        Ok(results)
    }

    async fn fetch(&mut self, digests: HashSet<Digest>) -> Result<()> {
        let fetched = RefCell::new(HashMap::<Digest, Vec<u8>>::new());
        let keep = |digest: Digest, _: u64, piece: &[u8]| {
            ensure!(digest.size() <= MESSAGE_BYTES_MAX, "message {digest} is too large");
            fetched.borrow_mut().entry(digest).or_default().extend(piece);
            Ok(())
        };
        download(self.node, digests.into_iter().collect(), &keep).await?;
        self.messages.extend(fetched.take().into_iter().map(|(it, bytes)| (it, bytes.into())));
        Ok(())
    }

    /// Step 2.
    fn add_action(&mut self, action: &ExecutedAction, result: Option<ActionResult>) -> Result<()> {
        let message: Action = self.message(action.digest)?;
        let command_digest = self.parse(&message.command_digest)?;
        let command: Command = self.message(command_digest)?;
        let mut secrets = Secrets::new(&[], []);
        secrets.learn_credentials(&command);
        #[expect(deprecated, reason = "clients before REAPI 2.2 set only this one")]
        let platform = message.platform.as_ref().or(command.platform.as_ref());
        let root = self.parse(&message.input_root_digest)?;
        let needs = [self.add_message(command_digest, &[])?, self.add_directory(root, 0)?];
        let node = self.add_message(action.digest, &needs)?;
        let step = match &mut self.order {
            Order::Logged(order) => order.add_step(&mut self.writer),
            Order::Inferred(order) => {
                order.add_step(&mut self.writer, &self.files, &command, root)?
            }
        };
        let result = result.map(|result| self.add_result(step, result)).transpose()?;
        self.writer.add_action(RecordedAction {
            name: action.name.clone(),
            node,
            step,
            result,
            exit_code: action.exit_code,
            reaches_outside: !secrets.is_empty() || reaches_outside(platform),
        });
        Ok(())
    }

    fn add_directory(&mut self, digest: Digest, depth: usize) -> Result<NodeId> {
        if let Some(known) = self.writer.find_message(digest) {
            return Ok(known);
        }
        ensure!(depth < DEPTH_MAX, "its inputs are nested too deeply");
        let directory: Directory = self.message(digest)?;
        let mut needs = self.add_files(directory.files.iter().map(|file| &file.digest), &[])?;
        for child in &directory.directories {
            needs.push(self.add_directory(self.parse(&child.digest)?, depth + 1)?);
        }
        self.add_message(digest, &needs)
    }

    fn add_result(&mut self, step: NodeId, mut result: ActionResult) -> Result<NodeId> {
        result.execution_metadata = None;
        result.output_directories.retain(|directory| directory.tree_digest.is_some());
        let logs = [&result.stdout_digest, &result.stderr_digest];
        let files = result.output_files.iter().map(|file| &file.digest);
        let logs = logs.into_iter().filter(|log| log.is_some());
        let mut needs = self.add_files(files.chain(logs), &[step])?;
        for directory in &mut result.output_directories {
            directory.root_directory_digest = None;
            let digest = self.parse(&directory.tree_digest)?;
            let Tree { root, children } = self.message(digest)?;
            let files = root.iter().chain(&children).flat_map(|directory| &directory.files);
            let files = self.add_files(files.map(|file| &file.digest), &[step])?;
            needs.push(self.add_message(digest, &files)?);
        }
        self.writer.add_message(&result.encode_to_vec(), &needs)
    }

    /// Those that are new need `producer`.
    fn add_files<'d>(
        &mut self,
        digests: impl Iterator<Item = &'d Option<reapi::Digest>>,
        producer: &[NodeId],
    ) -> Result<Vec<NodeId>> {
        let mut nodes = Vec::new();
        for digest in digests {
            let digest = self.parse(digest)?;
            if !digest.is_empty() {
                let add = || self.writer.add(digest, producer);
                nodes.push(*self.files.entry(digest).or_insert_with(add));
            }
        }
        Ok(nodes)
    }

    fn add_message(&mut self, digest: Digest, needs: &[NodeId]) -> Result<NodeId> {
        self.writer.add_message(&self.content(digest), needs)
    }

    fn message<M: Message + prost::Name + Default>(&self, digest: Digest) -> Result<M> {
        decode(self.content(digest)).with_context(|| format!("blob {digest} is no {}", M::NAME))
    }

    /// Only the empty blob is not fetched.
    fn content(&self, digest: Digest) -> Bytes {
        self.messages.get(&digest).cloned().unwrap_or_default()
    }

    fn parse(&self, digest: &Option<reapi::Digest>) -> Result<Digest> {
        let function = self.writer.recording.function();
        digest_from_proto(function, digest.as_ref()).context("a message has an invalid digest")
    }
}

/// Passes each piece of these blobs to `take`, with its offset, and checks their hashes.
async fn download(
    node: &NodeClient,
    mut digests: Vec<Digest>,
    take: &impl Fn(Digest, u64, &[u8]) -> Result<()>,
) -> Result<()> {
    digests.retain(|digest| !digest.is_empty());
    let batch_bytes_max = node.blobs.properties().batch_bytes_max;
    let failure = |digest: Digest, error| {
        anyhow!(
            "can't read blob {digest} from {}: {error}. Check --node and --instance. If it was \
             evicted, build again with --noremote_accept_cached",
            node.address
        )
    };
    let read = async |batch: Vec<Digest>| {
        let contents = match batch[..] {
            [one] => vec![node.blobs.read(one, 0).await],
            _ => {
                let all = node.blobs.read_many(batch.clone()).await;
                let all = all.map_err(|error| failure(batch[0], error))?.into_iter();
                all.map(|blob| Ok(stream::iter([blob]).boxed())).collect()
            }
        };
        for (digest, content) in batch.into_iter().zip(contents) {
            let mut pieces = content.map_err(|error| failure(digest, error))?;
            let mut hasher = Hasher::new(digest.function());
            while let Some(piece) = pieces.try_next().await.map_err(|it| failure(digest, it))? {
                take(digest, hasher.size(), &piece)?;
                hasher.update(&piece);
                ensure!(hasher.size() <= digest.size(), "blob {digest} is too long");
            }
            ensure!(hasher.finish() == digest, "{} has sent a wrong blob {digest}", node.address);
        }
        Ok(())
    };
    let batches = split_into_batches(digests, Digest::size, batch_bytes_max);
    stream::iter(batches).map(read).buffer_unordered(CALLS_MAX).try_collect().await
}
