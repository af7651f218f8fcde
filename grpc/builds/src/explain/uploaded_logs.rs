//! The execution logs that Bazel uploads with its build events. They stand in for what the CAS
//! lacks: the inputs of actions that ran on the client, and actions that never reached the node.
//!
//! 1. The log of the explained build is read, then those of the builds with variants of its misses.
//! 2. A logged action is matched with a recorded one by its digest.
//! 3. The others join the history as local steps, so that changed inputs can be followed to them.

use crate::explain::{
    history::{ActionHistory, LocalStep},
    reader::Reader,
};
use base::digest::{Digest, DigestFunction};
use foldhash::{HashMap, HashSet};
use proto::reapi::{Action, Command};
use reports::explain::{
    directories::DirectoryChange,
    logs::{
        compact,
        execution_log::{ExecutionLog, LogTexts, LoggedAction, file_digest},
    },
};
use std::io;

/// Earlier builds whose logs are requested.
const EARLIER_BUILDS_MAX: usize = 16;
/// A log takes at least this multiple of its compressed size in memory.
const COMPRESSION_FACTOR: u64 = 4;
const TOO_LARGE: &str = "it needs more than an analysis gets of limits.memory_bytes_max";

#[derive(Default)]
pub(crate) struct UploadedLogs {
    logs: Vec<ExecutionLog>,
    texts: LogTexts,
    /// The indexes of a log and of an action in it, by the start of the action's hash.
    actions: HashMap<u64, (usize, usize)>,
    /// Why logs could not be read.
    pub(crate) notes: Vec<String>,
}

impl UploadedLogs {
    /// Reads the logs that may explain the misses of `target`, and adds their local steps to the
    /// history. That changes the indexes of earlier actions.
    pub(in crate::explain) fn load(
        reader: &Reader,
        instance: &str,
        history: &mut ActionHistory,
        target: &str,
    ) -> Self {
        let mut logs = Self::default();
        let recorded = history.actions.iter().map(|action| action.digest.hash_prefix());
        let current: HashSet<u64> = recorded.clone().take(history.current).collect();
        let earlier: HashSet<u64> = recorded.skip(history.current).collect();
        let builds = history.builds_with_variants(target, EARLIER_BUILDS_MAX);
        for build in [0].into_iter().chain(builds).take_while(|_| !reader.is_stopped()) {
            let id = history.builds[build].clone();
            if let Some(digest) = reader.execution_log(instance, &id) {
                match logs.read(reader, instance, digest) {
                    Ok(log) => {
                        let recorded = if build == 0 { &current } else { &earlier };
                        history.add_local_steps(build, logs.add(log, digest.function(), recorded));
                    }
                    Err(cause) => logs
                        .notes
                        .push(format!("The execution log of build {id} was not used: {cause}.")),
                }
            }
            if logs.is_empty() {
                break;
            }
        }
        logs
    }

    fn read(
        &mut self,
        reader: &Reader,
        instance: &str,
        digest: Digest,
    ) -> Result<ExecutionLog, &'static str> {
        let used_bytes: usize = self.logs.iter().map(|log| log.bytes).sum();
        let bytes_max = reader.log_bytes_max().saturating_sub(used_bytes);
        if digest.size() > bytes_max.saturating_sub(self.texts.bytes) as u64 / COMPRESSION_FACTOR {
            return Err(TOO_LARGE);
        }
        let compressed = reader.read_blob(instance, digest).ok_or("the CAS does not have it")?;
        compact::read(&*compressed, &mut self.texts, bytes_max).map_err(|error| {
            match error.kind() {
                io::ErrorKind::OutOfMemory => TOO_LARGE,
                _ => "it is damaged, or was not written with --execution_log_compact_file",
            }
        })
    }

    /// Indexes a log, and returns its actions that are not `recorded`.
    fn add(
        &mut self,
        log: ExecutionLog,
        function: DigestFunction,
        recorded: &HashSet<u64>,
    ) -> Vec<LocalStep> {
        let mut steps = Vec::new();
        for (place, action) in log.actions.iter().enumerate() {
            let logged = Digest::parse(function, &action.hash, 1).ok();
            let logged = logged.filter(|digest| recorded.contains(&digest.hash_prefix()));
            let digest = logged.unwrap_or_else(|| {
                let digest = function.digest(&log.identity(action).to_le_bytes());
                let outputs = log.files_in(action.produced).0.into_values();
                let outputs = outputs.filter_map(|content| file_digest(function, &content));
                steps.push(LocalStep {
                    digest,
                    target: action.label.clone(),
                    mnemonic: action.mnemonic.clone(),
                    output_hashes: outputs.map(|output| output.hash_prefix()).collect(),
                });
                digest
            });
            self.actions.entry(digest.hash_prefix()).or_insert((self.logs.len(), place));
        }
        self.logs.push(log);
        steps
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    pub(crate) fn has(&self, action: Digest) -> bool {
        self.find(action).is_some()
    }

    fn find(&self, action: Digest) -> Option<(&ExecutionLog, &LoggedAction)> {
        let &(log, place) = self.actions.get(&action.hash_prefix())?;
        Some((&self.logs[log], &self.logs[log].actions[place]))
    }

    /// They differ in details from those in the CAS, so compare them only with each other.
    pub(crate) fn messages(&self, action: Digest) -> Option<(Action, Command)> {
        Some(self.find(action)?.1.to_messages())
    }

    /// The inputs that differ between two actions, sorted, and the number of entries visited.
    pub(crate) fn changed_inputs(
        &self,
        [before, after]: [Digest; 2],
    ) -> Option<(Vec<DirectoryChange>, usize)> {
        let sides = [self.find(before)?, self.find(after)?];
        let [(old, old_count), (new, new_count)] =
            sides.map(|(log, action)| log.files_in(action.inputs));
        let removed = old.keys().filter(|path| !new.contains_key(*path));
        let others = new.iter().filter(|(path, content)| old.get(*path) != Some(content));
        let mut paths: Vec<_> = others.map(|(path, _)| path).chain(removed).collect();
        paths.sort();
        let changes = paths.into_iter().map(|path| {
            let contents = [old.get(path), new.get(path)];
            let files = contents.map(|content| file_digest(after.function(), content?));
            let has_both = contents.iter().all(Option::is_some);
            let [old_target, new_target] = sides.map(|(log, _)| log.resolve(path));
            DirectoryChange {
                path: if has_both && old_target == new_target { new_target } else { path }
                    .to_owned(),
                // Bazel marks all inputs as executable. With the same text, a file that both local
                // and remote actions read is one cause.
                sides: [0, 1].map(|side| match files[side] {
                    Some(digest) => Some(format!("executable {digest}")),
                    None => contents[side].map(ToString::to_string),
                }),
                files,
                directories: [None; 2],
            }
        });
        Some((changes.collect(), old_count + new_count))
    }
}
