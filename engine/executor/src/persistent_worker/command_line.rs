//! Splits an action's command line as Bazel does: into the command that starts the worker, and the
//! arguments of this action, which are in argument files.
//!
//! The key covers everything that a worker is made of. So two actions share a worker only if they
//! would start the same one.

use crate::{
    inputs::tree_reader::{fetch_files, read_input_root},
    outputs::collector::join_paths,
    persistent_worker::manifest::{ActionFiles, Manifest, ManifestEntry},
};
use action::{
    ExecError, ExecLimits, PreparedAction,
    persistent_worker_request::{PersistentWorkerRequest, WorkerOwner},
};
use base::digest::Digest;
use futures_lite::future::block_on;

/// Tells a tool to run as a persistent worker.
const PERSISTENT_WORKER_FLAG: &str = "--persistent_worker";
/// Variables that differ for each action of a client. A worker gets none of them: it would be
/// started anew for each action, or see the value of another one.
const ACTION_VARIABLES: [&str; 1] = ["BUCK_SCRATCH_PATH"];
/// Size of all argument files of one action.
const ARGUMENT_FILES_BYTES_MAX: u64 = 16 << 20;
/// Levels of argument files that name other ones.
const ARGUMENT_FILES_DEPTH_MAX: usize = 8;

/// An action for a persistent worker.
#[derive(Debug)]
pub(crate) struct WorkerAction {
    /// The digest of everything that the worker is made of.
    pub(crate) key: Digest,
    /// The worker that the action asks for.
    pub(crate) requested: PersistentWorkerRequest,
    /// The command that starts the worker.
    pub(crate) program: Vec<String>,
    /// The arguments of this action.
    pub(crate) arguments: Vec<String>,
    pub(crate) files: ActionFiles,
}

impl WorkerAction {
    /// Reads the argument files of an action.
    ///
    /// # Errors
    /// `NoWorker` for an action that has to run in its own sandbox; as [`read_input_root`].
    pub(crate) fn read(action: &PreparedAction, limits: &ExecLimits) -> Result<Self, ExecError> {
        let (Some(requested), Some(owner)) = (&action.persistent_worker, &action.worker_owner)
        else {
            return Err(ExecError::NoWorker("the client is unidentified".to_owned()));
        };
        let (mut program, files) = split_command_line(&action.arguments)?;
        program.push(PERSISTENT_WORKER_FLAG.to_owned());
        let tree = read_input_root(action, limits, None)?;
        let missing = fetch_files(&tree, &action.blobs)?;
        if !missing.is_empty() {
            return Err(ExecError::MissingBlobs(missing));
        }
        let contents = ActionFiles::from_inputs(action, &tree)?;
        let mut expansion = ArgumentExpansion {
            action,
            inputs: &contents.manifest,
            bytes_left: ARGUMENT_FILES_BYTES_MAX,
            arguments: Vec::new(),
        };
        files.iter().try_for_each(|file| expansion.expand(file, 0))?;
        let arguments = expansion.arguments;
        let mut requested = requested.clone();
        // Working directories of a multiplex worker lie in its root, and paths start there.
        requested.supports_multiplex &= action.working_directory.is_empty();
        let key = worker_key(action, (&requested, owner), (&program, &contents.tools));
        Ok(Self { key, requested, program, arguments, files: contents })
    }
}

/// The environment of the worker that runs an action.
pub(crate) fn worker_environment(
    action: &PreparedAction,
) -> impl Iterator<Item = &(String, String)> {
    action.environment.iter().filter(|(name, _)| !ACTION_VARIABLES.contains(&name.as_str()))
}

/// Separates the arguments that start the worker from those that name argument files.
fn split_command_line(arguments: &[String]) -> Result<(Vec<String>, Vec<String>), ExecError> {
    let names_file = |argument: &&String| {
        let prefixes = ["@", "-flagfile=", "--flagfile="];
        prefixes.iter().any(|prefix| argument.len() > prefix.len() && argument.starts_with(prefix))
    };
    let (files, program): (Vec<&String>, Vec<&String>) = arguments.iter().partition(names_file);
    // `@@` escapes an `@`. It is not agreed whether such an argument starts the worker or belongs
    // to the action.
    let is_ambiguous = files.iter().any(|argument| argument.starts_with("@@"));
    if files.is_empty() || program.is_empty() || is_ambiguous {
        let message = "its command line has no argument file, no program, or an @@ argument";
        return Err(ExecError::NoWorker(message.to_owned()));
    }
    Ok((program.into_iter().cloned().collect(), files.into_iter().cloned().collect()))
}

/// Replaces the names of argument files by their lines.
struct ArgumentExpansion<'a> {
    action: &'a PreparedAction,
    inputs: &'a Manifest,
    /// Bytes that further files may have.
    bytes_left: u64,
    arguments: Vec<String>,
}

impl ArgumentExpansion<'_> {
    fn expand(&mut self, argument: &str, depth: usize) -> Result<(), ExecError> {
        // `@@` is an escape, and `@a//b` a label of Bazel: the tool reads both itself.
        let path = argument.strip_prefix('@');
        let Some(path) = path.filter(|path| !path.starts_with('@') && !path.contains("//")) else {
            self.arguments.push(argument.to_owned());
            return Ok(());
        };
        let lines = self.read_argument_file(path, depth)?;
        lines.lines().try_for_each(|line| self.expand(line, depth + 1))
    }

    fn read_argument_file(&mut self, path: &str, depth: usize) -> Result<String, ExecError> {
        let error = |why: &str| {
            let shown: String = path.chars().take(200).collect();
            ExecError::NoWorker(format!("its argument file {shown:?} {why}"))
        };
        let resolved = resolve_path(&self.action.working_directory, path);
        let entry = resolved.and_then(|resolved| self.inputs.entries.get(&resolved));
        let Some(ManifestEntry::File(digest, _)) = entry else {
            return Err(error("is not an input"));
        };
        self.bytes_left =
            self.bytes_left.checked_sub(digest.size()).ok_or_else(|| error("is too long"))?;
        if depth >= ARGUMENT_FILES_DEPTH_MAX {
            return Err(error("is nested too deeply"));
        }
        let bytes = block_on(self.action.blobs.read(*digest, ARGUMENT_FILES_BYTES_MAX));
        let bytes = bytes.map_err(ExecError::from_blob_error)?;
        String::from_utf8(bytes.into()).map_err(|_| error("is not UTF-8"))
    }
}

/// Resolves a path from `directory` to one from the root; `None` where it leads out of the root.
fn resolve_path(directory: &str, path: &str) -> Option<String> {
    let mut resolved: Vec<&str> = directory.split('/').filter(|name| !name.is_empty()).collect();
    if path.starts_with('/') {
        return None;
    }
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(resolved.pop()?),
            name => resolved.push(name),
        }
    }
    Some(resolved.into_iter().fold(String::new(), |path, name| join_paths(&path, name)))
}

/// Hashes everything that a worker is made of, and the client that it works for.
fn worker_key(
    action: &PreparedAction,
    (requested, owner): (&PersistentWorkerRequest, &WorkerOwner),
    (program, tools): (&[String], &Manifest),
) -> Digest {
    let mut text = Vec::new();
    let mut add = |part: &[u8]| {
        // With its length, so that different parts never give the same text.
        text.extend_from_slice(&(part.len() as u64).to_be_bytes());
        text.extend_from_slice(part);
    };
    add(action.instance.as_bytes());
    // With its rights: a caller who gets `write_ac` later must not keep its workers.
    add(format!("{owner:?}").as_bytes());
    add(format!("{requested:?} {:?} {:?}", action.resource_limits, action.reservation).as_bytes());
    let image = action.image.as_ref().map(|image| (&image.current().root, &image.process));
    add(format!("{image:?} {} {:?}", action.network, action.sandbox.exec_root_path).as_bytes());
    add(action.working_directory.as_bytes());
    add(&(program.len() as u64).to_be_bytes());
    program.iter().for_each(|argument| add(argument.as_bytes()));
    add(&(worker_environment(action).count() as u64).to_be_bytes());
    for (name, value) in worker_environment(action) {
        add(name.as_bytes());
        add(value.as_bytes());
    }
    for (path, entry) in &tools.entries {
        add(path.as_bytes());
        add(format!("{entry:?}").as_bytes());
    }
    Digest::of(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_is_split_as_bazel_does() {
        for (arguments, program, files) in [
            (&["javac", "@a"][..], &["javac"][..], &["@a"][..]),
            (
                &["t", "@a", "-x", "--flagfile=b", "-flagfile=c"],
                &["t", "-x"],
                &["@a", "--flagfile=b", "-flagfile=c"],
            ),
            (&["t", "@", "--flagfile=", "@a"], &["t", "@", "--flagfile="], &["@a"]),
            (&["t", "-x"], &[], &[]),
            (&["@a"], &[], &[]),
            (&["t", "@@a", "@b"], &[], &[]),
        ] {
            let owned: Vec<String> = arguments.iter().map(ToString::to_string).collect();
            let found = split_command_line(&owned).unwrap_or_default();
            assert_eq!((&found.0[..], &found.1[..]), (&*own(program), &*own(files)), "{owned:?}");
        }
    }

    fn own(texts: &[&str]) -> Vec<String> {
        texts.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_path_is_resolved_from_the_working_directory_and_stays_in_the_root() {
        for (directory, path, found) in [
            ("", "a/b", Some("a/b")),
            ("w", "./a", Some("w/a")),
            ("w/x", "../a", Some("w/a")),
            ("w", "../../a", None),
            ("", "/a", None),
        ] {
            assert_eq!(resolve_path(directory, path).as_deref(), found, "{directory} {path}");
        }
    }
}
