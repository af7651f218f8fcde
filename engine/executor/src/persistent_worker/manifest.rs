//! The files, directories and symlinks in the root of a persistent worker's action.

use crate::{
    inputs::{
        counts::FileTotals,
        tree::{Node, Tree},
    },
    outputs::collector::join_paths,
};
use action::{ExecError, PreparedAction, output_spec::OutputPath};
use base::digest::Digest;
use proto::worker::Input;
use std::collections::BTreeMap;

/// Entries of one root. A list of them stays in memory for each worker, and every request has a
/// list of the files.
const MANIFEST_ENTRIES_MAX: u64 = 200_000;

/// The input at one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ManifestEntry {
    /// The digest, and whether the file is executable.
    File(Digest, bool),
    Symlink(String),
    Directory,
}

impl ManifestEntry {
    /// The digest, if this is a file.
    pub(crate) const fn file(&self) -> Option<Digest> {
        match self {
            Self::File(digest, _) => Some(*digest),
            Self::Symlink(_) | Self::Directory => None,
        }
    }
}

/// The entries of a root by path. The order puts each directory before its contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) entries: BTreeMap<String, ManifestEntry>,
}

/// The inputs of an action.
#[derive(Debug, Default)]
pub(crate) struct ActionFiles {
    pub(crate) manifest: Manifest,
    /// The inputs that its worker is made of.
    pub(crate) tools: Manifest,
}

impl ActionFiles {
    /// Lists the inputs, and the directories on the way to the outputs.
    ///
    /// # Errors
    /// `NoWorker` for inputs that no persistent worker can have.
    pub(crate) fn from_inputs(action: &PreparedAction, tree: &Tree) -> Result<Self, ExecError> {
        if tree.size.entries > MANIFEST_ENTRIES_MAX {
            return Err(ExecError::NoWorker(format!(
                "it has more than {MANIFEST_ENTRIES_MAX} inputs"
            )));
        }
        let mut files = Self::default();
        files.add_directory("", tree);
        files.manifest.add_output_directories(action)?;
        Ok(files)
    }

    fn add_directory(&mut self, parent: &str, tree: &Tree) {
        for input in &tree.entries {
            let path = join_paths(parent, &input.name);
            let entry = match &input.node {
                Node::File(file) => {
                    let entry = ManifestEntry::File(file.digest, file.is_executable);
                    if file.is_tool {
                        self.tools.entries.insert(path.clone(), entry.clone());
                    }
                    entry
                }
                Node::Symlink(target) => ManifestEntry::Symlink(target.clone()),
                Node::Directory(child) => {
                    self.add_directory(&path, child);
                    ManifestEntry::Directory
                }
            };
            self.manifest.entries.insert(path, entry);
        }
    }
}

impl Manifest {
    /// Adds the directories on the way to the action's outputs.
    fn add_output_directories(&mut self, action: &PreparedAction) -> Result<(), ExecError> {
        if action.writable_inputs {
            return Err(ExecError::NoWorker("it asks for new copies of its inputs".to_owned()));
        }
        let working_directory = action.working_directory.as_str();
        if !working_directory.is_empty()
            && self.entries.get(working_directory) != Some(&ManifestEntry::Directory)
        {
            return Err(ExecError::NoWorker(
                "its working directory is not among the inputs".to_owned(),
            ));
        }
        for output @ OutputPath { location, .. } in &action.outputs.paths {
            // The worker may keep files of its own there.
            if location == "." || location == working_directory {
                return Err(ExecError::NoWorker("its working directory is an output".to_owned()));
            }
            self.add_directories(output.directory_to_create(&action.requester))?;
        }
        Ok(())
    }

    fn add_directories(&mut self, path: &str) -> Result<(), ExecError> {
        let mut way = String::new();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            way = join_paths(&way, name);
            match self.entries.insert(way.clone(), ManifestEntry::Directory) {
                None | Some(ManifestEntry::Directory) => {}
                Some(_) => {
                    let message = format!("{way:?} is a parent of an output but not a directory");
                    return Err(ExecError::NoWorker(message));
                }
            }
        }
        Ok(())
    }

    /// Adds the missing parent directories of all paths, and the directory `further` with its
    /// parents.
    pub(crate) fn with_parents(&self, further: &str) -> Self {
        let mut whole = self.clone();
        let ways = self.entries.keys().filter_map(|path| path.rsplit_once('/'));
        for (way, _) in ways.chain([(further, "")]) {
            let ends = way.match_indices('/').map(|(at, _)| at).chain([way.len()]);
            for end in ends {
                whole.entries.insert(way[..end].to_owned(), ManifestEntry::Directory);
            }
        }
        whole
    }

    /// The number of entries, and the size of the files.
    pub(crate) fn totals(&self) -> FileTotals {
        let mut totals = FileTotals::default();
        for entry in self.entries.values() {
            totals.add_file(entry.file().map_or(0, |digest| digest.size()));
        }
        totals
    }

    /// The files, as a request lists them.
    pub(crate) fn request_inputs(&self) -> Vec<Input> {
        let file = |(path, entry): (&String, &ManifestEntry)| match entry {
            ManifestEntry::File(digest, _) => {
                Some(Input { path: path.clone(), digest: digest.hex().into_bytes() })
            }
            ManifestEntry::Symlink(_) | ManifestEntry::Directory => None,
        };
        self.entries.iter().filter_map(file).collect()
    }
}
