//! An execution log of Bazel in memory, whichever format it was read from. Inputs are nested sets
//! of files, which actions share.

use crate::{
    explain::{
        logs::{compact, json},
        paths::{
            DISTINCTIVE_BYTES_MIN, is_output, is_test_report_generator, last_segment,
            split_configuration, with_ancestors,
        },
    },
    label::{Label, is_target},
};
use base::digest::{Digest, DigestFunction};
use foldhash::{HashMap, HashSet, quality::FixedState};
use proto::reapi::{self, Action, Command, command::EnvironmentVariable, platform::Property};
use serde::Deserialize;
use std::{
    hash::BuildHasher,
    io::{self, BufRead},
    rc::Rc,
    time::Duration,
};

/// Symlinks that are followed in search of the action that produced a file.
const SYMLINKS_MAX: usize = 16;
/// The estimated memory of a text beyond its length, and of an entry in a list and its indexes.
const TEXT_BYTES: usize = 64;
const ENTRY_BYTES: usize = 128;
const EMPTY_FILE: &str = "empty file";

/// The index of a file or a set. The members of a set come before it.
pub type EntryId = u32;

/// Texts of logs, each kept once: actions share most of their inputs.
#[derive(Default)]
pub struct LogTexts {
    all: HashSet<Rc<str>>,
    /// Their estimated memory.
    pub bytes: usize,
}

#[derive(Default)]
pub struct ExecutionLog {
    pub actions: Vec<LoggedAction>,
    pub(crate) entries: Vec<LogEntry>,
    /// For each entry, a hash of the paths in it.
    pub(crate) path_hashes: Vec<u64>,
    /// For each entry, a hash of the paths and contents in it.
    content_hashes: Vec<u64>,
    /// The estimated memory, without the shared texts. It also grows with any work on the log.
    pub bytes: usize,
    /// The latest file with each path.
    pub(crate) files: HashMap<Rc<str>, EntryId>,
    /// The paths of the sets that are directories. Only compact logs have them.
    pub(crate) directories: HashMap<EntryId, String>,
    /// The targets of symlinks that Bazel made without a command.
    pub(crate) symlinks: HashMap<Rc<str>, Rc<str>>,
    /// Actions by each output, by the contents of each, and by the first without its configuration.
    by_output: HashMap<Rc<str>, usize>,
    by_content: HashMap<Rc<str>, usize>,
    /// The same for small files, whose name has to match too.
    by_named_content: HashMap<(Box<str>, Rc<str>), usize>,
    by_relative_output: HashMap<Box<str>, usize>,
}

pub(crate) enum LogEntry {
    File { path: Rc<str>, content: Rc<str> },
    Set(Box<[EntryId]>),
}

/// Where an entry comes from.
pub enum Origin<'a> {
    /// The place of the action that has made it, if any has.
    Producer(Option<usize>),
    Members(&'a [EntryId]),
}

/// An action as Bazel logs it.
pub struct LoggedAction {
    pub mnemonic: Rc<str>,
    /// Empty in logs of Bazel before version 5.
    pub label: Rc<str>,
    /// What Bazel shows while it runs, such as `Executing genrule //a:b`.
    pub(crate) progress: String,
    /// The hash of its Action. Only compact logs have it, for actions that may be cached.
    pub hash: String,
    /// `None` unless a remote executor has run it.
    pub remote: Option<Box<RemoteRun>>,
    pub(crate) was_cached: bool,
    pub(crate) is_cacheable: bool,
    pub(crate) has_failed: bool,
    pub(crate) timeout_ms: i64,
    pub(crate) arguments: Vec<Rc<str>>,
    pub(crate) environment: Vec<[Rc<str>; 2]>,
    pub(crate) platform: Vec<[Rc<str>; 2]>,
    /// The declared outputs.
    pub outputs: Vec<Rc<str>>,
    pub inputs: EntryId,
    pub produced: EntryId,
}

/// The digest of an Action, and how its execution has ended.
pub struct RemoteRun {
    pub hash: String,
    pub size_bytes: i64,
    pub exit_code: i32,
    /// A text that sorts as the times do. Only JSON has it, whose entries Bazel reorders.
    pub start_time: String,
}

impl RemoteRun {
    pub(super) fn new(
        runner: &str,
        hash: &str,
        size_bytes: i64,
        exit_code: i32,
        start_time: &str,
    ) -> Option<Box<Self>> {
        // The digits after the second vary in number.
        let start_time = start_time.trim_end_matches('Z').to_owned();
        (runner == "remote" && size_bytes > 0)
            .then(|| Box::new(Self { hash: hash.to_owned(), size_bytes, exit_code, start_time }))
    }
}

#[derive(Deserialize, prost::Message)]
#[serde(default)]
pub(crate) struct Platform {
    #[prost(message, repeated, tag = "1")]
    pub(crate) properties: Vec<NameAndValue>,
}

#[derive(Deserialize, prost::Message)]
#[serde(default)]
pub(crate) struct NameAndValue {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
}

/// The content of a file as text. Bazel may omit the digest of an empty file.
pub(crate) fn file_text(hash: &str, size: i64) -> String {
    if size == 0 { EMPTY_FILE.to_owned() } else { format!("file {hash}/{size}") }
}

/// The inverse of [`file_text`]. `None` for a symlink.
pub fn file_digest(function: DigestFunction, content: &str) -> Option<Digest> {
    if content == EMPTY_FILE {
        return Some(function.digest(&[]));
    }
    let (hash, size) = content.strip_prefix("file ")?.split_once('/')?;
    Digest::parse(function, hash, size.parse().ok()?).ok()
}

impl LogTexts {
    pub(crate) fn share(&mut self, text: &str) -> Rc<str> {
        if let Some(known) = self.all.get(text) {
            return known.clone();
        }
        let new: Rc<str> = text.into();
        self.all.insert(new.clone());
        self.bytes += TEXT_BYTES + text.len();
        new
    }

    pub(crate) fn share_all(&mut self, texts: &[String]) -> Vec<Rc<str>> {
        texts.iter().map(|text| self.share(text)).collect()
    }

    pub(crate) fn share_pairs(&mut self, pairs: &[NameAndValue]) -> Vec<[Rc<str>; 2]> {
        pairs.iter().map(|pair| [self.share(&pair.name), self.share(&pair.value)]).collect()
    }
}

impl ExecutionLog {
    /// Reads a log in the compact format or in JSON.
    pub(crate) fn read(mut reader: impl BufRead, texts: &mut LogTexts) -> io::Result<Self> {
        match reader.fill_buf()?.starts_with(&compact::MAGIC) {
            true => compact::read(reader, texts, usize::MAX),
            false => json::read(reader, texts),
        }
    }

    pub(crate) fn add_file(&mut self, texts: &mut LogTexts, path: &str, content: &str) -> EntryId {
        self.bytes += ENTRY_BYTES + path.len() / 8;
        let is_same =
            |entry: &&EntryId| self.file(**entry).is_some_and(|(_, old)| **old == *content);
        if let Some(&known) = self.files.get(path).filter(is_same) {
            return known;
        }
        let (path, entry) = (texts.share(path), self.entries.len() as EntryId);
        self.path_hashes.push(FixedState::default().hash_one(&path));
        self.content_hashes.push(FixedState::default().hash_one((&path, content)));
        self.files.insert(path.clone(), entry);
        self.entries.push(LogEntry::File { path, content: texts.share(content) });
        entry
    }

    pub(crate) fn add_set(&mut self, members: Vec<EntryId>) -> EntryId {
        for hashes in [&mut self.path_hashes, &mut self.content_hashes] {
            let own = members.iter().map(|&member| hashes[member as usize]);
            hashes.push(own.fold(0, u64::wrapping_add));
        }
        self.bytes += ENTRY_BYTES + size_of_val(&*members);
        self.entries.push(LogEntry::Set(members.into()));
        (self.entries.len() - 1) as EntryId
    }

    pub(crate) fn add_action(&mut self, action: LoggedAction) {
        let place = self.actions.len();
        self.by_output.extend(action.outputs.iter().map(|output| (output.clone(), place)));
        self.by_relative_output.insert(split_configuration(action.first_output()).1.into(), place);
        // A test's log is its standard output, and not among its declared outputs.
        let log = action.test_log().filter(|_| !action.is_test_report());
        self.by_output.extend(log.map(|log| (log.into(), place)));
        let (produced, visited) = self.files_in(action.produced);
        let texts = action.arguments.len() + 2 * (action.environment.len() + action.platform.len());
        self.bytes += 2 * (size_of_val(&action) + action.hash.len()) + texts * size_of::<Rc<str>>();
        self.bytes += visited * ENTRY_BYTES;
        for (path, content) in produced {
            self.bytes += path.len();
            let size = content.rsplit('/').next().and_then(|size| size.parse::<u64>().ok());
            if size.is_some_and(|size| size >= DISTINCTIVE_BYTES_MIN) {
                self.by_content.entry(content).or_insert(place);
            } else if *content != *EMPTY_FILE {
                self.by_named_content.entry((last_segment(&path).into(), content)).or_insert(place);
            }
        }
        self.actions.push(action);
    }

    /// The path and the content of an entry that is a file.
    pub(crate) fn file(&self, entry: EntryId) -> Option<(&Rc<str>, &Rc<str>)> {
        match &self.entries[entry as usize] {
            LogEntry::File { path, content } => Some((path, content)),
            LogEntry::Set(_) => None,
        }
    }

    /// The contents of the files in a set by their paths, and the number of entries visited.
    pub fn files_in(&self, set: EntryId) -> (HashMap<Rc<str>, Rc<str>>, usize) {
        let (mut files, mut seen, mut waiting) =
            (HashMap::default(), HashSet::default(), vec![set]);
        while let Some(entry) = waiting.pop() {
            match &self.entries[entry as usize] {
                LogEntry::File { path, content } => _ = files.insert(path.clone(), content.clone()),
                LogEntry::Set(members) => {
                    waiting.extend(members.iter().filter(|&&member| seen.insert(member)));
                }
            }
        }
        (files, seen.len())
    }

    /// The path of a file behind the symlinks that Bazel made.
    pub fn resolve<'a>(&'a self, path: &'a str) -> &'a str {
        let targets = std::iter::successors(Some(path), |link| Some(&**self.symlinks.get(*link)?));
        targets.take(SYMLINKS_MAX).last().unwrap_or(path)
    }

    /// A hash of an action's command and inputs.
    pub fn identity(&self, action: &LoggedAction) -> u64 {
        let LoggedAction { arguments, environment, platform, outputs, timeout_ms, .. } = action;
        let inputs = self.content_hashes[action.inputs as usize];
        let parts = (arguments, environment, platform, outputs, timeout_ms, inputs);
        FixedState::default().hash_one(parts)
    }

    /// The action that produced a file. The content identifies an output behind a symlink that is
    /// in no log.
    pub(crate) fn producer(&self, path: &str, content: &str) -> Option<usize> {
        let path = self.resolve(path);
        let by_path = with_ancestors(path).find_map(|path| self.by_output.get(path));
        let by_name = || self.by_named_content.get(&(last_segment(path).into(), content.into()));
        let by_content = || self.by_content.get(content).or_else(by_name);
        by_path.or_else(|| by_content().filter(|_| is_output(path))).copied()
    }

    pub fn origin(&self, entry: EntryId) -> Origin<'_> {
        let of_directory = || self.producer(self.directories.get(&entry)?, "");
        match &self.entries[entry as usize] {
            LogEntry::File { path, content } => Origin::Producer(self.producer(path, content)),
            LogEntry::Set(members) => {
                of_directory().map_or(Origin::Members(members), |it| Origin::Producer(Some(it)))
            }
        }
    }

    /// The test whose log an action turns into a report, if that test has missed.
    pub(crate) fn missed_test_of_report(&self, action: &LoggedAction) -> Option<usize> {
        let log = action.test_log().filter(|_| action.is_test_report())?;
        let test = self.by_output.get(&*log).copied();
        test.filter(|test| !self.actions[*test].was_cached && !self.actions[*test].is_test_report())
    }

    /// The action with the same first output as an action of another log, in any configuration.
    pub(crate) fn counterpart(&self, action: &LoggedAction) -> Option<&LoggedAction> {
        let output = action.first_output();
        let other_configuration = || self.by_relative_output.get(split_configuration(output).1);
        Some(&self.actions[*self.by_output.get(output).or_else(other_configuration)?])
    }

    /// The places of a target's actions. Where nothing says to which target an action belongs,
    /// those of the whole package.
    pub(crate) fn actions_of(&self, target: &str) -> Vec<usize> {
        let places = |is_wanted: &dyn Fn(&LoggedAction) -> bool| -> Vec<usize> {
            let actions = self.actions.iter().enumerate();
            actions.filter(|(_, action)| is_wanted(action)).map(|(place, _)| place).collect()
        };
        let label = Label::parse(target);
        let own = places(&|action| action.belongs_to(target, &label));
        match own.is_empty() {
            true => {
                places(&|action| action.label.is_empty() && action.is_in_package(label.package))
            }
            false => own,
        }
    }
}

impl LoggedAction {
    fn is_test_report(&self) -> bool {
        self.arguments.first().is_some_and(|program| is_test_report_generator(program))
    }

    /// The path of the log beside its `test.xml`.
    fn test_log(&self) -> Option<String> {
        let directory = self.outputs.iter().find_map(|output| output.strip_suffix("/test.xml"))?;
        Some(format!("{directory}/test.log"))
    }

    pub(crate) fn first_output(&self) -> &str {
        self.outputs.first().map_or("", |output| output)
    }

    /// The parts that messages of the protocol hold.
    pub fn to_messages(&self) -> (Action, Command) {
        let texts = |texts: &[Rc<str>]| texts.iter().map(ToString::to_string).collect();
        let variables = self.environment.iter().map(|[name, value]| EnvironmentVariable {
            name: name.to_string(),
            value: value.to_string(),
        });
        let properties = self
            .platform
            .iter()
            .map(|[name, value]| Property { name: name.to_string(), value: value.to_string() });
        let command = Command {
            arguments: texts(&self.arguments),
            environment_variables: variables.collect(),
            output_paths: texts(&self.outputs),
            ..Command::default()
        };
        let timeout = u64::try_from(self.timeout_ms).ok().filter(|&millis| millis > 0);
        let timeout = timeout.and_then(|millis| Duration::from_millis(millis).try_into().ok());
        let platform = Some(reapi::Platform { properties: properties.collect() });
        (Action { platform, timeout, ..Action::default() }, command)
    }

    fn belongs_to(&self, target: &str, label: &Label<'_>) -> bool {
        if !self.label.is_empty() {
            return is_target(&self.label, target);
        }
        let is_target = |word: &str| word.contains("//") && is_target(word, target);
        self.progress.split(' ').any(is_target)
            || self.paths_in(label.package).any(|path| has_name(path, label.target))
    }

    fn is_in_package(&self, package: &str) -> bool {
        self.paths_in(package).next().is_some()
    }

    /// Outputs of this package, without the directories before it.
    fn paths_in<'a>(&'a self, package: &'a str) -> impl Iterator<Item = &'a str> {
        self.outputs.iter().filter_map(move |path| {
            let below = ["/bin/", "/genfiles/", "/testlogs/"];
            let (_, path) = below.iter().find_map(|directory| path.split_once(directory))?;
            if package.is_empty() {
                Some(path)
            } else {
                path.strip_prefix(package)?.strip_prefix('/')
            }
        })
    }
}

/// Whether a part of a path is named after a target, as `_objs/NAME/x.o`, `libNAME.a` and
/// `NAME.jar` are.
fn has_name(path: &str, target: &str) -> bool {
    let ends = |rest: &str| rest.is_empty() || rest.starts_with(['.', '-']);
    path.split('/').any(|part| {
        let names = [part, part.strip_prefix("lib").unwrap_or(part)];
        names.iter().any(|name| name.strip_prefix(target).is_some_and(ends))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_named_after_their_targets() {
        for (path, target, expected) in [
            ("_objs/split/split.pic.o", "split", true),
            ("_objs/split_test/split_test.pic.o", "split", false),
            ("libsplit.a", "split", true),
            ("libsplit.so-2.params", "split", true),
            ("splitter", "split", false),
            ("poem.report", "words_report", false),
        ] {
            assert_eq!(has_name(path, target), expected, "{path} {target}");
        }
    }
}
