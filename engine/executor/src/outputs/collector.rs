//! Collects the declared outputs of an action, and stores their files.
//!
//! The action decides what is at these paths. So no symlink is followed out of its root, and no
//! file is read that a process could still change.

use crate::{
    inputs::{directories::resolve_below, exec_root::InputOverlay},
    outputs::{
        hash_large_files::{HashedFiles, LARGE_FILE_BYTES_MIN},
        secret_guard::SecretGuard,
    },
};
use action::{
    ExecError, ExecLimits, PreparedAction,
    output_spec::{OutputKind, OutputPath},
};
use base::digest::{Digest, DigestFunction, HashedBlob, digest_message};
use bytes::Bytes;
use cache::Cas;
use futures_lite::future::block_on;
use proto::reapi::{ActionResult, OutputFile, OutputSymlink, command::OutputDirectoryFormat};
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, FileType, OFlags, Stat},
    io::Errno,
};
use std::{collections::HashSet, fmt, path::Path};

/// Small files are sent to the store together, up to this size.
const OUTPUT_BATCH_BYTES_MAX: u64 = 2 << 20;
/// Files that a note names.
const NAMED_FILES_MAX: usize = 3;
/// With this variable Please asks the server to mark the declared output files as executable. The
/// action's digest covers it.
const PLEASE_BINARY: (&str, &str) = ("_BINARY", "true");

/// Collects the outputs of one action.
pub(crate) struct OutputCollector<'a> {
    pub(crate) store: &'a Cas,
    pub(crate) limits: &'a ExecLimits,
    /// That of the action's digest.
    pub(crate) function: DigestFunction,
    /// An eventfd; readable once the action is cancelled.
    pub(crate) cancel: &'a OwnedFd,
    /// False if a process could still write to the action's files. Then they are copied before they
    /// are hashed.
    pub(crate) may_adopt: bool,
    /// A directory on the store's file system, for such copies.
    pub(crate) copy_dir: &'a Path,
    /// The action's execution root.
    pub(crate) root: &'a OwnedFd,
    /// The overlay in which the execution root lies, if it does.
    pub(crate) overlay: Option<&'a InputOverlay>,
    pub(crate) hashed_files: HashedFiles,
    /// The inode numbers of executable files that have the store's mode by now. An overlay shows
    /// new files with the numbers that they have on the disk.
    pub(crate) adopted_executables: HashSet<u64>,
    batch: Vec<HashedBlob>,
    batch_bytes: u64,
    /// Entries of all output directories so far.
    pub(crate) entries: usize,
    /// Size of all files so far.
    file_bytes: u64,
    pub(crate) left_out: LeftOutFiles,
    /// `None` if the action has none.
    pub(crate) secrets: Option<SecretGuard<'a>>,
}

/// Files that no message of REAPI can describe: sockets, pipes and devices. A tool that leaves one
/// among its outputs rarely means it, and its other outputs are worth having.
#[derive(Debug, Default)]
pub(crate) struct LeftOutFiles {
    count: usize,
    /// The first of them, for people.
    named: Vec<String>,
}

impl LeftOutFiles {
    pub(crate) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn add(&mut self, path: &str, kind: FileType) {
        self.count += 1;
        if self.named.len() < NAMED_FILES_MAX {
            let kind = match kind {
                FileType::Socket => "socket",
                FileType::Fifo => "pipe",
                _ => "device",
            };
            self.named.push(format!("the {kind} {path:?}"));
        }
    }
}

impl fmt::Display for LeftOutFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return Ok(());
        }
        write!(f, "special files were omitted from the outputs: {}", self.named.join(", "))?;
        match self.count - self.named.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// Something that lies at a declared path.
pub(crate) struct OutputLocation<'a> {
    pub(crate) parent: &'a OwnedFd,
    pub(crate) name: &'a str,
    pub(crate) output: &'a OutputPath,
}

impl<'a> OutputCollector<'a> {
    pub(crate) fn new(
        store: &'a Cas,
        limits: &'a ExecLimits,
        (root, copy_dir): (&'a OwnedFd, &'a Path),
        cancel: &'a OwnedFd,
    ) -> Self {
        Self {
            store,
            limits,
            function: DigestFunction::Sha256,
            cancel,
            may_adopt: true,
            copy_dir,
            root,
            overlay: None,
            hashed_files: HashedFiles::new(),
            adopted_executables: HashSet::new(),
            batch: Vec::new(),
            batch_bytes: 0,
            entries: 0,
            file_bytes: 0,
            left_out: LeftOutFiles::default(),
            secrets: None,
        }
    }

    /// Checks the size of a file before it is read.
    pub(crate) fn add_file_size(&mut self, name: &str, size: u64) -> Result<(), ExecError> {
        if size > self.limits.output_bytes_max {
            let message =
                format!("output {name:?} is too large: {size} bytes (execution.output_bytes_max)");
            return Err(ExecError::TooLarge(message));
        }
        self.file_bytes = self.file_bytes.saturating_add(size);
        let bytes_max = self.bytes_max();
        if self.file_bytes > bytes_max {
            let message = format!(
                "the outputs exceed {bytes_max} bytes (the larger of execution.input_bytes_max and \
                 execution.output_bytes_max)"
            );
            return Err(ExecError::TooLarge(message));
        }
        Ok(())
    }

    /// Whether the link target or the name of the output `name` has a secret.
    pub(crate) fn has_secret(&mut self, name: &str, text: &str) -> Result<bool, ExecError> {
        self.secrets.as_mut().map_or(Ok(false), |guard| guard.finds(name, text.as_bytes()))
    }

    /// The limit for all files together: another action has to be able to use them as inputs.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.limits.input_bytes_max.max(self.limits.output_bytes_max)
    }

    /// Adds the declared outputs to `result`. Missing ones are left out. After an output that can't
    /// be stored it goes on: the others tell people what the action did.
    ///
    /// # Errors
    /// `InvalidOutput` for what can't be an output, `TooLarge`, `Store`.
    pub(crate) fn collect(
        &mut self,
        action: &PreparedAction,
        result: &mut ActionResult,
    ) -> Result<(), ExecError> {
        let outputs = &action.outputs;
        let (mut are_hashed, mut collected) = (false, Ok(()));
        let mut last_parent = None;
        for (index, output) in outputs.paths.iter().enumerate() {
            if let Some(guard) = &mut self.secrets {
                guard.begin_output(action, &output.path);
            }
            let found = self.find_output(output, &mut last_parent);
            if !are_hashed
                && let Ok(Some((_, stat))) = &found
                && FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
                && u64::try_from(stat.st_size).unwrap_or(0) >= LARGE_FILE_BYTES_MIN
            {
                are_hashed = true;
                self.hash_declared_outputs(&outputs.paths[index..]);
            }
            let stored = found.and_then(|found| match found {
                Some((location, stat)) => {
                    self.collect_output(&location, &stat, outputs.format, result)
                }
                None => Ok(()),
            });
            match stored {
                Err(ExecError::InvalidOutput(_) | ExecError::TooLarge(_)) => {
                    collected = collected.and(stored);
                }
                other => other?,
            }
        }
        if action.environment.iter().any(|(name, value)| (&**name, &**value) == PLEASE_BINARY) {
            result.output_files.iter_mut().for_each(|file| file.is_executable = true);
        }
        collected
    }

    /// `None` if nothing is at the declared path. `last_parent` keeps the directory open for the
    /// next output, which is usually in the same one.
    fn find_output<'p, 'o: 'p>(
        &self,
        output: &'o OutputPath,
        last_parent: &'p mut Option<(&'o str, OwnedFd)>,
    ) -> Result<Option<(OutputLocation<'p>, Stat)>, ExecError> {
        let (directory, name) = output.location.rsplit_once('/').unwrap_or((".", &output.location));
        if last_parent.as_ref().is_none_or(|(last, _)| *last != directory) {
            *last_parent = self.open_parent(&output.location)?.map(|(fd, _)| (directory, fd));
        }
        let Some((_, parent)) = last_parent else { return Ok(None) };
        match rustix::fs::statat(&*parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            stat => Ok(Some((OutputLocation { parent, name, output }, stat?))),
        }
    }

    fn collect_output(
        &mut self,
        location: &OutputLocation<'_>,
        stat: &Stat,
        format: OutputDirectoryFormat,
        result: &mut ActionResult,
    ) -> Result<(), ExecError> {
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                result.output_files.extend(self.collect_file(location, stat)?);
            }
            FileType::Directory => {
                result.output_directories.push(self.collect_directory(location, format)?);
            }
            FileType::Symlink => self.collect_symlink(location, result)?,
            kind => self.left_out.add(&location.output.path, kind),
        }
        Ok(())
    }

    /// Stores bytes as a blob, with the next batch.
    pub(crate) fn store_bytes(&mut self, bytes: Bytes) -> Result<Digest, ExecError> {
        self.store_hashed(HashedBlob::new(self.function, bytes))
    }

    /// Stores a blob with the next batch.
    pub(crate) fn store_hashed(&mut self, blob: HashedBlob) -> Result<Digest, ExecError> {
        let digest = blob.digest();
        self.batch_bytes += digest.size();
        if !digest.is_empty() {
            self.batch.push(blob);
        }
        if self.batch_bytes >= OUTPUT_BATCH_BYTES_MAX {
            self.flush()?;
        }
        Ok(digest)
    }

    /// Sends the last batch. Only after this does the store have everything.
    pub(crate) fn flush(&mut self) -> Result<(), ExecError> {
        self.batch_bytes = 0;
        let batch = std::mem::take(&mut self.batch);
        if batch.is_empty() {
            return Ok(());
        }
        for stored in block_on(self.store.put_batch(batch.into()))? {
            stored?;
        }
        Ok(())
    }

    /// Opens the directory that holds `path`, and returns the last name of the path. Symlinks on
    /// the way may lead anywhere below the execution root, but not out of it.
    pub(crate) fn open_parent<'p>(
        &self,
        path: &'p str,
    ) -> Result<Option<(OwnedFd, &'p str)>, ExecError> {
        let (parent, name) = path.rsplit_once('/').unwrap_or((".", path));
        match resolve_below(self.root, parent, OFlags::DIRECTORY) {
            Ok(parent) => Ok(Some((parent, name))),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(Errno::XDEV | Errno::LOOP) => {
                let message = format!("output path {path:?} resolves outside the action's root");
                Err(ExecError::InvalidOutput(message))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn collect_file(
        &mut self,
        location: &OutputLocation<'_>,
        stat: &Stat,
    ) -> Result<Option<OutputFile>, ExecError> {
        let OutputLocation { parent, name, output, .. } = location;
        if output.kind == OutputKind::Directory {
            return Err(wrong_kind_error(&output.path, "a file"));
        }
        let digest = self.store_file(parent, name, u64::try_from(stat.st_size).unwrap_or(0))?;
        Ok(digest.map(|digest| OutputFile {
            path: output.path.clone(),
            digest: Some(digest_message(&digest)),
            is_executable: self.is_executable(stat),
            ..OutputFile::default()
        }))
    }

    fn collect_symlink(
        &mut self,
        location: &OutputLocation<'_>,
        result: &mut ActionResult,
    ) -> Result<(), ExecError> {
        let OutputLocation { parent, name, output, .. } = location;
        let target = read_link(parent, name)?;
        if self.has_secret(name, &target)? {
            return Ok(());
        }
        let symlink = OutputSymlink { path: output.path.clone(), target, ..Default::default() };
        let is_directory = match (output.kind, symlink_target_type(self.root, output)?) {
            (OutputKind::Any, target) => {
                // The node also offers API 2.0, so it has to fill both forms. reclient and Please
                // send `output_paths` but read only the older fields.
                result.output_symlinks.push(symlink.clone());
                target == Some(FileType::Directory)
            }
            (OutputKind::File, None | Some(FileType::RegularFile)) => false,
            (OutputKind::Directory, None | Some(FileType::Directory)) => true,
            _ => return Err(wrong_kind_error(&output.path, "a symlink to a different file type")),
        };
        #[expect(deprecated, reason = "what clients of API 2.0 read")]
        match is_directory {
            true => result.output_directory_symlinks.push(symlink),
            false => result.output_file_symlinks.push(symlink),
        }
        Ok(())
    }
}

/// The type of the file that a symlink leads to; `None` if it dangles or leads out of the root.
fn symlink_target_type(root: &OwnedFd, output: &OutputPath) -> Result<Option<FileType>, ExecError> {
    let target = resolve_below(root, &output.location, OFlags::empty());
    let Ok(target) = target else { return Ok(None) };
    Ok(Some(FileType::from_raw_mode(rustix::fs::fstat(&target)?.st_mode)))
}

pub(crate) fn read_link(parent: &OwnedFd, name: &str) -> Result<String, ExecError> {
    let target = rustix::fs::readlinkat(parent, name, Vec::new())?;
    let not_utf8 =
        |_| ExecError::InvalidOutput(format!("the target of symlink {name:?} is not UTF-8"));
    target.into_string().map_err(not_utf8)
}

/// Joins two relative paths; `.` and the empty path stand for the directory itself.
pub(crate) fn join_paths(directory: &str, path: &str) -> String {
    match (directory, path) {
        ("", "." | "") => ".".to_owned(),
        ("", path) => path.to_owned(),
        (directory, "" | ".") => directory.to_owned(),
        (directory, path) => format!("{directory}/{path}"),
    }
}

pub(crate) fn wrong_kind_error(path: &str, found: &str) -> ExecError {
    let message = format!("output {path:?} is {found}, which does not match its declared type");
    ExecError::InvalidOutput(message)
}
