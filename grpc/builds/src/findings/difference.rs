//! Finds the first output in which two results of an action differ.
//!
//! Only the contents of outputs count. Logs, times and permissions differ between honest runs:
//! Bazel, for example, marks every file that it uploads as executable.

use base::digest::{Digest, DigestFunction, digest_from_proto, parse_digest_text};
use cache::{
    Cas,
    action_cache::{ResultRecord, TEST_MNEMONIC},
};
use futures_lite::future::block_on;
use prost::Message;
use proto::{
    bounded,
    node::{NonReproducibleAction, OutputVersion, result_writer::Kind},
    reapi::{self, ActionResult, Directory},
    tree::EncodedTree,
};
use protocol::error_status::shorten_message;
use std::collections::{BTreeMap, HashMap};

/// Bytes of Tree and Directory messages that one comparison reads.
const READ_BYTES_MAX: u64 = 64 << 20;
/// Entries of directories that one comparison visits.
const ENTRIES_MAX: usize = 1_000_000;
/// Levels of directories that are compared.
const DEPTH_MAX: usize = 100;

/// Compares two records of one action. Blocks while it reads output directories.
pub(super) fn compare_results(
    cas: &Cas,
    earlier: ResultRecord,
    later: ResultRecord,
) -> Option<NonReproducibleAction> {
    let named = later.writer.iter().chain(&earlier.writer);
    let is_excluded =
        named.clone().any(|one| one.kind() == Kind::Entry || one.mnemonic == TEST_MNEMONIC);
    // Without any writer, the records may be raw entries of an earlier version.
    let writer = named.clone().find(|one| !one.target.is_empty()).or(named.clone().next())?.clone();
    if is_excluded || earlier.result.exit_code != 0 || later.result.exit_code != 0 {
        return None;
    }
    let mut comparison = Comparison {
        cas,
        function: later.action.function(),
        directories: HashMap::new(),
        bytes_left: READ_BYTES_MAX,
        entries_left: ENTRIES_MAX,
    };
    let outputs = [&earlier, &later].map(|record| {
        let mut outputs = comparison.outputs(&record.result);
        outputs.retain(|path, _| !is_test_report(path, &writer.mnemonic));
        outputs
    });
    let Difference { path, contents: [first, second] } = comparison.first_difference(outputs, 0)?;
    let version = |content: String, record: ResultRecord| {
        let content = shorten_message(content);
        Some(OutputVersion { content, writer: record.writer, time_ms: record.time_ms })
    };
    Some(NonReproducibleAction {
        instance_name: later.instance.clone(),
        action: later.action.to_string(),
        target: writer.target,
        mnemonic: writer.mnemonic,
        output: shorten_message(path),
        earlier: version(first, earlier),
        later: version(second, later),
        ..NonReproducibleAction::default()
    })
}

/// Test logs and reports contain times. Some clients send no mnemonic that would identify a test.
pub(super) fn is_test_report(path: &str, mnemonic: &str) -> bool {
    let name = path.rsplit('/').next();
    path.split('/').any(|part| part == "testlogs")
        || (mnemonic.is_empty() && matches!(name, Some("test.log" | "test.xml")))
}

#[derive(Clone, PartialEq, Eq)]
enum Entry {
    File(String),
    Symlink(String),
    /// The digest of a Directory.
    Directory(String),
    /// The digest of a Tree.
    Tree(String),
}

impl Entry {
    fn into_content(self) -> String {
        match self {
            Self::File(digest) | Self::Directory(digest) | Self::Tree(digest) => digest,
            Self::Symlink(target) => format!("-> {target}"),
        }
    }
}

type Entries = BTreeMap<String, Entry>;

struct Difference {
    path: String,
    contents: [String; 2],
}

struct Comparison<'a> {
    cas: &'a Cas,
    function: DigestFunction,
    /// The directories of the trees that were read.
    directories: HashMap<Digest, Directory>,
    bytes_left: u64,
    entries_left: usize,
}

impl Comparison<'_> {
    fn text(&self, wire: Option<&reapi::Digest>) -> String {
        digest_from_proto(self.function, wire).map(|one| one.to_string()).unwrap_or_default()
    }

    fn outputs(&self, result: &ActionResult) -> Entries {
        let mut entries = Entries::new();
        #[expect(deprecated, reason = "what clients of API 2.0 send")]
        let old_symlinks = [&result.output_file_symlinks, &result.output_directory_symlinks];
        for link in old_symlinks.into_iter().flatten().chain(&result.output_symlinks) {
            entries.insert(link.path.clone(), Entry::Symlink(link.target.clone()));
        }
        for file in &result.output_files {
            entries.insert(file.path.clone(), Entry::File(self.text(file.digest.as_ref())));
        }
        for directory in &result.output_directories {
            let entry = match &directory.tree_digest {
                Some(tree) => Entry::Tree(self.text(Some(tree))),
                None => Entry::Directory(self.text(directory.root_directory_digest.as_ref())),
            };
            entries.insert(directory.path.clone(), entry);
        }
        entries
    }

    fn first_difference(&mut self, sides: [Entries; 2], depth: usize) -> Option<Difference> {
        let mut pairs = BTreeMap::<String, [Option<Entry>; 2]>::new();
        for (side, entries) in sides.into_iter().enumerate() {
            for (name, entry) in entries {
                pairs.entry(name).or_default()[side] = Some(entry);
            }
        }
        pairs.into_iter().find_map(|(name, pair)| self.compare_entries(name, pair, depth))
    }

    fn compare_entries(
        &mut self,
        path: String,
        pair: [Option<Entry>; 2],
        depth: usize,
    ) -> Option<Difference> {
        if let [Some(first), Some(second)] = &pair {
            // One client uploads a symlink where another uploads what it points to.
            let is_symlink = |entry: &Entry| matches!(entry, Entry::Symlink(_));
            if first == second || is_symlink(first) != is_symlink(second) {
                return None;
            }
            // Equal directories can have different Trees: the order of their children is free.
            if depth < DEPTH_MAX
                && let Some(first) = self.children(first)
                && let Some(second) = self.children(second)
            {
                let inner = self.first_difference([first, second], depth + 1)?;
                return Some(Difference { path: format!("{path}/{}", inner.path), ..inner });
            }
        }
        let contents = pair.map(|entry| entry.map(Entry::into_content).unwrap_or_default());
        Some(Difference { path, contents })
    }

    /// `None` if the entry is no directory, or can't be read within the limits.
    fn children(&mut self, entry: &Entry) -> Option<Entries> {
        let directory = match entry {
            Entry::File(_) | Entry::Symlink(_) => return None,
            Entry::Tree(digest) => {
                let tree: EncodedTree = self.read(parse_digest_text(digest)?)?;
                self.directories.extend(tree.directories(|child| self.function.digest(child)));
                tree.root?
            }
            Entry::Directory(digest) => {
                let digest = parse_digest_text(digest)?;
                self.directories.get(&digest).cloned().or_else(|| self.read(digest))?
            }
        };
        let Directory { files, directories, symlinks, .. } = directory;
        let count = files.len() + directories.len() + symlinks.len();
        self.entries_left = self.entries_left.checked_sub(count)?;
        let files =
            files.into_iter().map(|one| (one.name, Entry::File(self.text(one.digest.as_ref()))));
        let directories = directories
            .into_iter()
            .map(|one| (one.name, Entry::Directory(self.text(one.digest.as_ref()))));
        let symlinks = symlinks.into_iter().map(|one| (one.name, Entry::Symlink(one.target)));
        Some(files.chain(directories).chain(symlinks).collect())
    }

    fn read<M: Message + Default + prost::Name>(&mut self, digest: Digest) -> Option<M> {
        self.bytes_left = self.bytes_left.checked_sub(digest.size())?;
        bounded::decode(block_on(self.cas.read(digest, digest.size())).ok()?).ok()
    }
}
