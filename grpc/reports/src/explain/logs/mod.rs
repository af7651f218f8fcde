//! Finds the causes of misses in two execution logs of Bazel.
//!
//! 1. Each file of the new log is compared with the file at its path in the old log, and each set
//!    of inputs gets a node for its changed members. That takes one pass.
//! 2. Each action is compared with the one that has the same output. Their inputs are listed only
//!    if they have different paths.

pub mod compact;
pub mod execution_log;
mod json;

use crate::{
    explain::{
        causes::{CauseGraph, FAILED_BEFORE, NodeId, NodeKind, shorten},
        logs::execution_log::{ExecutionLog, LogEntry, LogTexts, LoggedAction},
        paths::{is_output, split_configuration},
        subject,
    },
    secrets::Secrets,
};
use foldhash::HashMap;
use proto::node::{BuildExplanation, CauseAction, miss_cause::Kind};
use std::{
    fs::File,
    io::{self, BufReader},
    path::Path,
};

/// Inputs that are listed in search of added and removed ones.
pub const LISTED_INPUTS_MAX: usize = 200_000_000;

/// Explains the actions that missed in the second log. `target`: empty for all.
///
/// # Errors
/// A file is not a log, or has no action of the target.
pub fn explain([old, new]: [&Path; 2], target: &str) -> io::Result<BuildExplanation> {
    let mut texts = LogTexts::default();
    let (old_log, new_log) = (read_log(old, &mut texts)?, read_log(new, &mut texts)?);
    let mut asked = match target {
        "" => (0..new_log.actions.len()).collect(),
        target => new_log.actions_of(target),
    };
    if asked.is_empty() {
        let of_target = if target.is_empty() { "" } else { " of " };
        return Err(io::Error::other(format!(
            "{} has no action{of_target}{target}",
            new.display()
        )));
    }
    asked.retain(|&action| !new_log.actions[action].was_cached);
    let explanation = LogAnalysis::new(&old_log, &new_log).explain(&asked);
    let subject = subject(explanation.misses, target, &new.display().to_string());
    Ok(BuildExplanation { subject, ..explanation })
}

/// Reads a log in either format.
///
/// # Errors
/// One line: the file can't be read, or is no log.
pub fn read_log(path: &Path, texts: &mut LogTexts) -> io::Result<ExecutionLog> {
    let name = path.display();
    let file = File::open(path).map_err(|error| io::Error::other(format!("{name}: {error}")))?;
    ExecutionLog::read(BufReader::new(file), texts).map_err(|error| {
        io::Error::other(format!(
            "{name} is cut off, or is not a Bazel log written with --execution_log_compact_file or \
             --execution_log_json_file: {error}"
        ))
    })
}

struct LogAnalysis<'a> {
    old: &'a ExecutionLog,
    new: &'a ExecutionLog,
    graph: CauseGraph,
    /// For each entry of the new log, the node for its changes.
    entries: Vec<Option<NodeId>>,
    /// The nodes for changed outputs, by their producers.
    outputs: HashMap<usize, NodeId>,
    /// Producers whose node has no children yet, each with the path and versions of one output.
    waiting: Vec<(usize, &'a str, [Option<String>; 2])>,
    listed_inputs: usize,
}

impl<'a> LogAnalysis<'a> {
    fn new(old: &'a ExecutionLog, new: &'a ExecutionLog) -> Self {
        let (graph, entries, outputs, waiting) = Default::default();
        Self { old, new, graph, entries, outputs, waiting, listed_inputs: 0 }
    }

    fn explain(mut self, misses: &[usize]) -> BuildExplanation {
        let new = self.new;
        for entry in &new.entries {
            let node = self.entry_node(entry);
            self.entries.push(node);
        }
        let nodes: Vec<NodeId> = misses.iter().map(|&action| self.miss_node(action)).collect();
        while let Some((place, path, sides)) = self.waiting.pop() {
            let action = &new.actions[place];
            let mut changes = self.changes(action);
            if changes.is_empty() {
                let name = (&*action.label, &*action.mnemonic);
                changes.push(self.graph.non_reproducible(name, path, sides));
            }
            let node = self.graph.add_action(place, changes);
            self.graph.set_children(self.outputs[&place], vec![node]);
        }
        self.graph.explain(&nodes, |place| CauseAction {
            target: shorten(&new.actions[place].label),
            mnemonic: shorten(&new.actions[place].mnemonic),
            output: shorten(new.actions[place].first_output()),
            ..CauseAction::default()
        })
    }

    /// `None` if nothing in an entry has changed.
    fn entry_node(&mut self, entry: &'a LogEntry) -> Option<NodeId> {
        let (path, after) = match entry {
            LogEntry::File { path, content } => (path, content),
            LogEntry::Set(members) => {
                let changed = members.iter().filter_map(|&member| self.entries[member as usize]);
                let changed: Vec<NodeId> = changed.collect();
                return (!changed.is_empty()).then(|| self.graph.add(NodeKind::Inputs, changed));
            }
        };
        let (_, before) = self.old.file(*self.old.files.get(path)?).filter(|old| old.1 != after)?;
        let sides = [before, after].map(|content| Some(content.to_string()));
        let Some(producer) = self.new.producer(path, after) else {
            return Some(self.graph.changed_input(path, sides));
        };
        Some(*self.outputs.entry(producer).or_insert_with(|| {
            self.waiting.push((producer, path, sides));
            self.graph.add(NodeKind::Generated, Vec::new())
        }))
    }

    fn miss_node(&mut self, place: usize) -> NodeId {
        let action = &self.new.actions[place];
        if let Some(test) = self.new.missed_test_of_report(action) {
            let test = self.miss_node(test);
            let log = self.graph.add(NodeKind::Generated, vec![test]);
            return self.graph.add_action(place, vec![log]);
        }
        let mut causes = if action.is_cacheable { self.changes(action) } else { Vec::new() };
        if causes.is_empty() {
            let (kind, summary) = if !action.is_cacheable {
                (
                    Kind::Uncacheable,
                    "the result may not be cached (no-cache, no-remote-cache or local)",
                )
            } else if self.old.counterpart(action).is_some_and(|before| before.has_failed) {
                (Kind::Failed, FAILED_BEFORE)
            } else {
                let summary =
                    "the action is the same in both logs: its result was evicted or not uploaded";
                (Kind::Evicted, summary)
            };
            causes.push(self.graph.cause(kind, summary));
        }
        self.graph.add_action(place, causes)
    }

    /// What changed in an action since the old log.
    fn changes(&mut self, after: &LoggedAction) -> Vec<NodeId> {
        let Some(before) = self.old.counterpart(after) else {
            return vec![
                self.graph.cause(Kind::New, "the earlier log has no action with this output"),
            ];
        };
        let messages = [before, after].map(LoggedAction::to_messages);
        let sides = messages.each_ref().map(|(action, command)| (action, command));
        let names = [before, after].map(|action| split_configuration(action.first_output()).0);
        if names[0] != names[1] {
            return vec![self.graph.changed_configuration(names, sides, &Secrets::default())];
        }
        let mut changes = self.graph.changed_command(sides, &Secrets::default());
        changes.extend(self.entries[after.inputs as usize]);
        if self.old.path_hashes[before.inputs as usize]
            != self.new.path_hashes[after.inputs as usize]
        {
            changes.extend(self.added_and_removed(before, after));
        }
        changes
    }

    /// The inputs that only one of two actions has. Generated ones are left out if there are
    /// others, which are the likely reason.
    fn added_and_removed(&mut self, before: &LoggedAction, after: &LoggedAction) -> Vec<NodeId> {
        if self.listed_inputs > LISTED_INPUTS_MAX {
            let summary = "inputs were added or removed, but there are too many to list";
            return vec![self.graph.cause(Kind::Unknown, summary)];
        }
        let (old, old_count) = self.old.files_in(before.inputs);
        let (new, new_count) = self.new.files_in(after.inputs);
        self.listed_inputs += old_count + new_count;
        let added = new.keys().filter(|path| !old.contains_key(*path));
        let mut paths: Vec<_> =
            added.chain(old.keys().filter(|path| !new.contains_key(*path))).collect();
        if !paths.iter().all(|path| is_output(path)) {
            paths.retain(|path| !is_output(path));
        }
        paths.sort();
        let sides = |path: &str| [&old, &new].map(|files| files.get(path).map(ToString::to_string));
        paths.into_iter().map(|path| self.graph.changed_input(path, sides(path))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::fs;

    fn file((path, hash): &(&str, &str)) -> Value {
        json!({"path": path, "digest": {"hash": hash, "sizeBytes": "3"}})
    }

    /// An action in a log of Bazel 4.
    fn spawn(kind: &str, inputs: &[(&str, &str)], output: (&str, &str), cached: bool) -> Value {
        json!({
            "commandArgs": ["cc", output.0],
            "environmentVariables": [{"name": "PATH", "value": "/bin"}],
            "inputs": inputs.iter().map(file).collect::<Vec<_>>(),
            "listedOutputs": [output.0],
            "actualOutputs": [file(&output)],
            "remoteCacheHit": cached,
            "mnemonic": kind,
        })
    }

    /// A header is generated from a script, and one of two compilations reads it through a link.
    fn build(script: &str, header: &str, cached: bool) -> [Value; 3] {
        let (output, link) = ("bazel-out/k8/bin/a/gen.h", "bazel-out/k8/bin/links/gen.h");
        let object = ("bazel-out/k8/bin/b/_objs/c/c.o", "5");
        [
            spawn("Genrule", &[("a/gen.py", script)], (output, header), cached),
            spawn("CppCompile", &[("b/c.cc", "1"), (link, header)], object, cached),
            spawn("CppCompile", &[("b/d.cc", "1")], ("bazel-out/k8/bin/b/_objs/d/d.o", "6"), true),
        ]
    }

    fn text(build: &[Value; 3]) -> String {
        format!("{}\n{:#}{}", build[0], build[1], build[2])
    }

    fn explain_texts(old: &[u8], new: &[u8], target: &str) -> io::Result<BuildExplanation> {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["old", "new"].map(|name| directory.path().join(name));
        fs::write(&paths[0], old).unwrap();
        fs::write(&paths[1], new).unwrap();
        explain([&paths[0], &paths[1]], target)
    }

    #[test]
    fn the_causes_of_misses_are_found_in_two_logs() {
        let old = text(&build("1", "2", false));
        let edited = |key: &str, value: Value| {
            let mut build = build("1", "2", true);
            build[0]["remoteCacheHit"] = json!(false);
            build[0][key] = value;
            text(&build)
        };
        let added = json!([file(&("a/gen.py", "1")), file(&("a/more.py", "7"))]);
        let (changed, unstable) = (text(&build("3", "4", false)), text(&build("1", "4", false)));
        for (new, target, expected) in [
            (&changed, "", &[("input a/gen.py changed", 1, 1)][..]),
            (&changed, "//b:c", &[("input a/gen.py changed", 0, 1)]),
            (&unstable, "//b:c", &[("gen.h is non-reproducible", 0, 1)]),
            (&text(&build("1", "2", true)), "//b:c", &[]),
            (&old, "", &[("the same in both logs", 2, 0)]),
            (&old.replace("/k8/", "/k8-opt/"), "", &[("from k8 to k8-opt", 2, 0)]),
            (&edited("remoteCacheable", json!(false)), "", &[("may not be cached", 1, 0)]),
            (&edited("inputs", added), "", &[("input a/more.py was added", 1, 0)]),
            (&edited("timeoutMillis", json!("5")), "", &[("timeout changed", 1, 0)]),
        ] {
            let causes = explain_texts(old.as_bytes(), new.as_bytes(), target).unwrap().causes;
            assert_eq!(causes.len(), expected.len(), "{causes:?}");
            for (cause, (part, direct, followed)) in causes.iter().zip(expected) {
                assert!(cause.summary.contains(part), "{part}: {cause:?}");
                assert_eq!((cause.direct, cause.followed), (*direct, *followed), "{cause:?}");
            }
        }
        assert!(explain_texts(old.as_bytes(), changed.as_bytes(), "//x:y").is_err());
    }

    #[test]
    fn a_file_that_is_no_log_is_an_error() {
        let log = text(&build("1", "2", false));
        let compressed = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
        let malformed = [&b"\x05a"[..], b"\x01\xff", b"\xff\xff\xff\xff\x7f"].map(compressed);
        for bytes in malformed.iter().map(Vec::as_slice).chain([&b"a text"[..], &compact::MAGIC]) {
            let error = explain_texts(log.as_bytes(), bytes, "").unwrap_err().to_string();
            assert!(error.contains("is not a Bazel log"), "{bytes:?}: {error}");
        }
    }
}
