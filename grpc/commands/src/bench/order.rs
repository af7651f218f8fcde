//! [`Order`]: which actions each action of a recording waits for.
//!
//! An action waits for those that make its inputs. It also waits for an earlier one with the same
//! output, because Bazel repeats a command only after that has ended.

use anyhow::{Context, Result};
use base::digest::{Digest, digest_from_proto};
use load::replay::recording::{NodeId, RecordingWriter};
use proto::{
    bounded::decode,
    reapi::{self, Command, Directory},
};
use reports::explain::{
    logs::execution_log::{EntryId, ExecutionLog, Origin},
    paths::{is_output, with_ancestors},
};
use std::collections::{HashMap, HashSet};

/// It limits the depth of the search in an input tree.
const PATH_BYTES_MAX: usize = 4096;

pub(super) enum Order {
    Logged(Box<LoggedOrder>),
    Inferred(InferredOrder),
}

/// The latest step that has declared each output.
#[derive(Default)]
struct Outputs(HashMap<String, NodeId>);

impl Outputs {
    fn add_step(
        &mut self,
        writer: &mut RecordingWriter,
        inputs: Option<NodeId>,
        outputs: &[impl AsRef<str>],
    ) -> NodeId {
        let earlier = outputs.iter().filter_map(|path| self.0.get(path.as_ref()).copied());
        let step = writer.add_step(earlier.chain(inputs));
        self.0.extend(outputs.iter().map(|path| (path.as_ref().to_owned(), step)));
        step
    }
}

/// From a compact execution log, which has the true path of each input. It also has the actions
/// that were cached or ran on the client, so dependencies through those remain.
#[derive(Default)]
pub(super) struct LoggedOrder {
    log: ExecutionLog,
    outputs: Outputs,
    /// For each action of the log so far.
    steps: Vec<NodeId>,
    /// What the files and sets of the log wait for.
    entries: HashMap<EntryId, Option<NodeId>>,
}

impl LoggedOrder {
    pub(super) fn new(log: ExecutionLog) -> Self {
        Self { log, ..Self::default() }
    }

    /// Adds the steps up to that of the next remote action, and returns that.
    pub(super) fn add_step(&mut self, writer: &mut RecordingWriter) -> NodeId {
        loop {
            let at = self.steps.len();
            let inputs = self.add_entry(writer, self.log.actions[at].inputs);
            let action = &self.log.actions[at];
            self.steps.push(self.outputs.add_step(writer, inputs, &action.outputs));
            if action.remote.is_some() {
                return self.steps[at];
            }
        }
    }

    /// Without recursion, because sets may be nested thousands deep.
    fn add_entry(&mut self, writer: &mut RecordingWriter, root: EntryId) -> Option<NodeId> {
        let mut open = vec![root];
        while let Some(entry) = open.pop() {
            if self.entries.contains_key(&entry) {
                continue;
            }
            let step = match self.log.origin(entry) {
                Origin::Producer(action) => action.and_then(|at| self.steps.get(at).copied()),
                Origin::Members(members) => {
                    if !members.iter().all(|member| self.entries.contains_key(member)) {
                        open.push(entry);
                        open.extend(members);
                        continue;
                    }
                    writer.join_steps(members.iter().filter_map(|member| self.entries[member]))
                }
            };
            self.entries.insert(entry, step);
        }
        self.entries[&root]
    }
}

/// From the actions alone. In the output directory of Bazel or Buck2, a path has one producer. Any
/// other input there, such as a runfile, waits for the first action that made its content. So do
/// all inputs of other tools, which use one path for many outputs.
#[derive(Default)]
pub(super) struct InferredOrder {
    outputs: Outputs,
    /// The directories above the outputs.
    parents: HashSet<String>,
    /// What such a directory with these entries waits for.
    directories: HashMap<(String, Digest), Option<NodeId>>,
}

impl InferredOrder {
    /// The recording has the input root, and `files` has the nodes of its files.
    pub(super) fn add_step(
        &mut self,
        writer: &mut RecordingWriter,
        files: &HashMap<Digest, NodeId>,
        command: &Command,
        root: Digest,
    ) -> Result<NodeId> {
        #[expect(deprecated, reason = "clients before REAPI 2.1 set only these")]
        let paths = [&command.output_paths, &command.output_files, &command.output_directories];
        let paths = paths.into_iter().flatten();
        let paths = Vec::from_iter(paths.filter(|it| is_output(it) && it.len() <= PATH_BYTES_MAX));
        if paths.is_empty() || !matches!(&*command.working_directory, "" | ".") {
            return Ok(writer.add_step(writer.find_message(root)));
        }
        let inputs = self.add_directory(writer, files, String::new(), root)?;
        let parents = paths.iter().flat_map(|path| with_ancestors(path).skip(1));
        self.parents.extend(parents.map(str::to_owned));
        Ok(self.outputs.add_step(writer, inputs, &paths))
    }

    fn add_directory(
        &mut self,
        writer: &mut RecordingWriter,
        files: &HashMap<Digest, NodeId>,
        path: String,
        digest: Digest,
    ) -> Result<Option<NodeId>> {
        let key = (path, digest);
        if let Some(known) = self.directories.get(&key) {
            return Ok(*known);
        }
        let node = writer.find_message(digest).context("a directory is not recorded")?;
        let directory: Directory = decode(writer.recording.read(node)?)?;
        let parse = |it: &Option<reapi::Digest>| digest_from_proto(digest.function(), it.as_ref());
        let plain = directory.files.iter().map(|it| (&it.name, parse(&it.digest), false));
        let links = directory.symlinks.iter().map(|it| (&it.name, None, false));
        let children = directory.directories.iter().map(|it| (&it.name, parse(&it.digest), true));
        let mut needs = Vec::new();
        for (name, digest, is_directory) in plain.chain(links).chain(children) {
            let path = if key.0.is_empty() { name.clone() } else { format!("{}/{name}", key.0) };
            needs.extend(match (self.outputs.0.get(&path), digest) {
                (Some(step), _) => Some(*step),
                (None, Some(digest)) if is_output(&path) => match is_directory {
                    true if self.parents.contains(&path) => {
                        self.add_directory(writer, files, path, digest)?
                    }
                    true => writer.find_message(digest),
                    false => files.get(&digest).copied(),
                },
                (None, _) => None,
            });
        }
        Ok(*self.directories.entry(key).or_insert(writer.join_steps(needs)))
    }
}
