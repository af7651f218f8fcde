//! Keeps the bytecode in a warm state valid, although each run's inputs have another time.
//!
//! Python notes the time and size of a source in its bytecode. It also accepts a hash of the source
//! in their place, and then keeps to that form (PEP 552), but has no option to begin with it. So
//! the node rewrites the header of each new file below `PYTHONPYCACHEPREFIX` whose source is an
//! input. Whatever it leaves alone is only compiled again.
//!
//! Python can be told not to check such hashes, so the node also does, before each run. A run that
//! then changes such a source, even for a moment, is repeated without the state. A command that
//! always does so gets no hash for that source, and thus runs once.

use crate::inputs::{
    python_sources::SourceChanges,
    tree::{Node, Tree},
    tree_writer::InputTime,
};
use action::{ExecError, PreparedAction};
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, Mode, OFlags, ResolveFlags},
};
use sandbox::EXEC_ROOT;
use scheduler::OutputFiles;
use siphasher::sip::{SipHasher13, SipHasher24};
use std::{
    collections::HashSet,
    fs::File,
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt},
};

/// The magic numbers with which Python 3.7 got hashes, and 3.11 another hash function.
const FIRST_MAGIC: u16 = 3392;
const FIRST_SIPHASH_13_MAGIC: u16 = 3450;
/// The flags of a header with a hash that Python checks.
const CHECKED_HASH: u32 = 0b11;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// Those of pytest, and of Python itself.
const SETTINGS_FILES: [&str; 9] = [
    "pytest.ini",
    ".pytest.ini",
    "pytest.toml",
    ".pytest.toml",
    "pyproject.toml",
    "setup.cfg",
    "tox.ini",
    "conftest.py",
    "sitecustomize.py",
];

/// What is known of a run that has written bytecode.
pub(super) struct CompilingRun<'a> {
    pub(super) input_time: InputTime,
    pub(super) changes: SourceChanges<'a>,
    /// Whether it has moved or linked an input, or set a time.
    pub(super) has_placed_inputs: bool,
    /// See [`find_warned_files`].
    pub(super) warned_files: HashSet<String>,
}

impl CompilingRun<'_> {
    /// Whether its bytecode for this path can stand for the source that is there now.
    fn is_reliable(&self, source: &str) -> bool {
        !self.changes.affect(source)
            && (self.changes.is_input(source) || !self.has_placed_inputs)
            && !self.warned_files.contains(source.rsplit('/').next().unwrap_or(source))
    }
}

/// The names of the files about which a run has printed a warning, as `m.py:3: SyntaxWarning: …`.
/// Bytecode does not repeat the compiler's warnings, although a later run may make them errors.
pub(super) fn find_warned_files(output: &OutputFiles) -> io::Result<HashSet<String>> {
    let mut names = HashSet::new();
    for file in [&output.stdout, &output.stderr] {
        let mut bytes = vec![0; file.metadata()?.len().min(FILE_BYTES_MAX) as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let text = String::from_utf8_lossy(&bytes);
        let paths =
            text.lines().filter_map(|line| line.split_once("Warning: ")?.0.rsplit_once(".py:"));
        let stems = paths.filter_map(|(path, _)| path.rsplit(['/', ' ']).next());
        names.extend(stems.map(|stem| format!("{stem}.py")));
    }
    Ok(names)
}

/// The digests of the inputs that may choose which warnings are errors. Only runs with the same
/// ones share bytecode, because an earlier run may have ignored a warning.
pub(super) fn warning_settings(inputs: &Tree) -> Vec<u8> {
    let (mut directories, mut hashes) = (vec![inputs], Vec::new());
    while let Some(tree) = directories.pop() {
        for entry in &tree.entries {
            match &entry.node {
                Node::Directory(child) => directories.push(child),
                Node::File(file) if SETTINGS_FILES.contains(&&*entry.name) => {
                    hashes.extend(file.digest.hash());
                }
                _ => {}
            }
        }
    }
    hashes
}

/// The directories of a run, while none of its processes is alive.
pub(super) struct Bytecode<'a> {
    scratch: &'a OwnedFd,
    exec_root: &'a OwnedFd,
    /// Where the action sees `exec_root`.
    exec_root_path: &'a str,
}

impl<'a> Bytecode<'a> {
    pub(super) fn new(
        action: &'a PreparedAction,
        scratch: &'a OwnedFd,
        exec_root: &'a OwnedFd,
    ) -> Self {
        let path = action.sandbox.exec_root_path.as_ref().and_then(|path| path.to_str());
        Self { scratch, exec_root, exec_root_path: path.unwrap_or(EXEC_ROOT) }
    }

    /// `path` is that of a `.pyc` file in `scratch`. `None` if it stays as it is.
    pub(super) fn bind_to_content(&self, path: &str, run: &CompilingRun<'_>) -> Option<()> {
        let source_path = source_of(path, self.exec_root_path).filter(|it| run.is_reliable(it))?;
        let input_time = run.input_time;
        let (file, code) = read(self.scratch, path, OFlags::RDWR)?;
        let (source_file, source) = read(self.exec_root, &source_path, OFlags::RDONLY)?;
        let [magic, flags, time, size] = header(&code)?;
        let is_current = (flags, i64::from(time), size as usize) == (0, input_time.0, source.len())
            && source_file.metadata().ok()?.mtime() == input_time.0
            && has_text(&code, &format!("{}/{source_path}", self.exec_root_path));
        let hash = is_current.then(|| source_hash(magic, &source))??;
        file.write_all_at(&[&CHECKED_HASH.to_le_bytes()[..], &hash.to_le_bytes()].concat(), 4).ok()
    }

    /// Removes the staged files that have the hash of another source than the input. Returns the
    /// sources of those with the right hash.
    pub(super) fn remove_outdated(&self, state: &Tree) -> Result<Vec<String>, ExecError> {
        let (mut directories, mut sources) = (vec![(String::new(), state)], Vec::new());
        while let Some((parent, tree)) = directories.pop() {
            for entry in &tree.entries {
                let path = || format!("{parent}{}", entry.name);
                match &entry.node {
                    Node::Directory(child) => directories.push((path() + "/", child)),
                    Node::File(_) if entry.name.ends_with(".pyc") => match self.check(&path()) {
                        Some((source, true)) => sources.push(source),
                        Some(_) => rustix::fs::unlinkat(self.scratch, path(), AtFlags::empty())?,
                        None => {}
                    },
                    _ => {}
                }
            }
        }
        Ok(sources)
    }

    /// The source of bytecode with a hash, and whether it has that hash.
    fn check(&self, path: &str) -> Option<(String, bool)> {
        let source_path = source_of(path, self.exec_root_path)?;
        let code = read(self.scratch, path, OFlags::RDONLY)?.1;
        let [magic, _, low, high] = header(&code).filter(|[_, flags, ..]| *flags != 0)?;
        let source = read(self.exec_root, &source_path, OFlags::RDONLY);
        let hash = source.and_then(|(_, source)| source_hash(magic, &source));
        Some((source_path, hash == Some(u64::from(high) << 32 | u64::from(low))))
    }
}

/// The magic number, the flags, and either a time and a size or the halves of a hash.
fn header(code: &[u8]) -> Option<[u32; 4]> {
    Some(code.as_chunks().0.first_chunk()?.map(u32::from_le_bytes))
}

fn source_hash(magic: u32, source: &[u8]) -> Option<u64> {
    let key = u64::from(magic);
    match magic as u16 {
        ..FIRST_MAGIC => None,
        FIRST_MAGIC..FIRST_SIPHASH_13_MAGIC => {
            Some(SipHasher24::new_with_keys(key, 0).hash(source))
        }
        _ => Some(SipHasher13::new_with_keys(key, 0).hash(source)),
    }
}

/// Below the prefix, Python repeats the absolute path of the source's directory. pytest's own files
/// have a longer tag, and must keep their times.
fn source_of(path: &str, exec_root_path: &str) -> Option<String> {
    let (module, tag) =
        path.split_once(&format!("{exec_root_path}/"))?.1.rsplit_once(".cpython-")?;
    (!tag.contains("pytest")).then(|| format!("{module}.py"))
}

/// Whether marshalled code has this whole string, as it has the path of its source.
fn has_text(code: &[u8], text: &str) -> bool {
    let length = (text.len() as u32).to_le_bytes();
    let width = if text.is_ascii() && text.len() < 256 { 1 } else { 4 };
    memchr::memmem::find(code, &[&length[..width], text.as_bytes()].concat()).is_some()
}

/// The action has chosen the path and the symlinks on it, so they must not leave `directory`. The
/// last name is no symlink, because only files that are named `.py` are checked for changes.
fn read(directory: &OwnedFd, path: &str, access: OFlags) -> Option<(File, Vec<u8>)> {
    let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = rustix::fs::openat2(directory, path, flags, Mode::empty(), ResolveFlags::BENEATH);
    let mut file = File::from(opened.ok()?);
    file.metadata().ok().filter(|it| it.is_file() && it.len() <= FILE_BYTES_MAX)?;
    let mut content = Vec::new();
    file.read_to_end(&mut content).ok().map(|_| (file, content))
}
