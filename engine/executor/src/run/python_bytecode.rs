//! Keeps the bytecode in a warm state valid, although each run's inputs have another time.
//!
//! Python notes the time and size of a source in its bytecode. It also accepts a hash of the source
//! in their place, and then keeps to that form (PEP 552), but has no option to begin with it. So
//! the node rewrites the header of each new file below `PYTHONPYCACHEPREFIX` whose source is an
//! input, if `bytecode_check.rs` confirms it. Whatever it leaves alone is only compiled again.
//!
//! Python can be told not to check such hashes, so the node also does, before each run. A run that
//! then changes such a source, even for a moment, is repeated without the state. A command that
//! always does so gets no hash for that source, and thus runs once.

use crate::inputs::tree::{Node, Tree};
use action::{ExecError, PreparedAction};
use memchr::memmem;
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, Mode, OFlags, ResolveFlags},
};
use sandbox::EXEC_ROOT;
use siphasher::sip::{SipHasher13, SipHasher24};
use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt},
};

/// The magic numbers with which Python 3.7 got hashes, and 3.11 another hash function.
const FIRST_MAGIC: u16 = 3392;
const FIRST_SIPHASH_13_MAGIC: u16 = 3450;
/// The flags of a header with a hash that Python checks.
const CHECKED_HASH: u32 = 0b11;
/// No flags, and a time and a size that no source has.
const OUTDATED_TIME: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255];
const HEADER_BYTES: usize = 16;
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A file below `PYTHONPYCACHEPREFIX` that a run has written for a source in the exec root.
pub(super) struct NewBytecode<'a> {
    /// In the scratch directories, like `prefix`.
    pub(super) path: &'a str,
    prefix: &'a str,
    /// Relative to the exec root.
    pub(super) source: String,
    /// `315` for Python 3.15.
    version: &'a str,
    /// Of Python's option `-O`.
    pub(super) level: u8,
}

/// What a check gets for a file.
pub(super) struct Module {
    pub(super) source: Vec<u8>,
    /// With the source's hash in place of its time, and without its path. Each of Bazel's tests has
    /// its libraries at another path, and yet all get equal bytes.
    pub(super) code: Vec<u8>,
}

impl NewBytecode<'_> {
    /// The path in the sandbox of the Python that may have written it. The prefix also has the
    /// bytecode of its standard library, in a directory such as `PREFIX/usr/lib/python3.15`.
    pub(super) fn interpreter(&self, library: &str) -> Option<String> {
        let (parent, name) = library.strip_prefix(self.prefix)?.rsplit_once('/')?;
        let version = name.strip_prefix("python")?.trim_end_matches('t').replace('.', "");
        let installation = parent.rsplit_once('/')?.0;
        (version == self.version).then(|| format!("{installation}/bin/{name}"))
    }
}

/// The digests of the Pythons among the inputs. Only runs with the same ones share bytecode,
/// because a patch release keeps the magic number, but may reject a source.
pub(super) fn interpreter_digests(inputs: &Tree) -> Vec<u8> {
    let is_version = |rest: &str| rest.chars().all(|it| matches!(it, '0'..='9' | '.' | 't'));
    let is_python = |name: &str| {
        name.starts_with("libpython") || name.strip_prefix("python").is_some_and(is_version)
    };
    let entries = inputs.directories("").flat_map(|(_, tree)| &tree.entries);
    let hashes = entries.filter_map(|entry| match &entry.node {
        Node::File(file) if is_python(&entry.name) => Some(file.digest.hash()),
        _ => None,
    });
    hashes.flatten().copied().collect()
}

/// The directories of a run, while none of its processes is alive.
pub(super) struct Bytecode<'a> {
    scratch: &'a OwnedFd,
    exec_root: &'a OwnedFd,
    /// Where the action sees `exec_root`.
    pub(super) exec_root_path: &'a str,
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

    /// `path` is that of a `.pyc` file in `scratch`. `None` for those of pytest and other import
    /// hooks, which have longer tags and must keep their times.
    pub(super) fn parse<'b>(&self, path: &'b str) -> Option<NewBytecode<'b>> {
        let (prefix, source, tag) = self.split(path)?;
        let (version, level) = tag.split_once(".opt-").unwrap_or((tag, "0"));
        let level = version.parse::<u16>().and(level.parse()).ok()?;
        Some(NewBytecode { path, prefix, source, version, level })
    }

    /// The prefix, the source and the tag in the path of a `.pyc` file. Below the prefix, Python
    /// repeats the absolute path of the source's directory.
    fn split<'b>(&self, path: &'b str) -> Option<(&'b str, String, &'b str)> {
        let (prefix, rest) = path.split_once(&format!("{}/", self.exec_root_path))?;
        let (module, tag) = rest.strip_suffix(".pyc")?.rsplit_once(".cpython-")?;
        Some((prefix, format!("{module}.py"), tag))
    }

    /// Makes a new file outdated if the run itself has given it a hash, as `compileall` may.
    pub(super) fn unbind(&self, path: &str) -> io::Result<()> {
        if !path.contains(".cpython-") {
            return Ok(());
        }
        let Some((file, code)) = read(self.scratch, path, OFlags::RDWR) else {
            return Ok(rustix::fs::unlinkat(self.scratch, path, AtFlags::empty())?);
        };
        let has_hash = header(&code).is_some_and(|[_, flags, ..]| flags != 0);
        if has_hash { file.write_all_at(&OUTDATED_TIME, 4) } else { Ok(()) }
    }

    /// `None` unless the bytecode has a time, and no second name that would get its hash too.
    pub(super) fn read_module(&self, file: &NewBytecode<'_>) -> Option<Module> {
        let (opened, mut code) = read(self.scratch, file.path, OFlags::RDONLY)?;
        opened.metadata().ok().filter(|it| it.nlink() == 1)?;
        let [magic, ..] = header(&code).filter(|[_, flags, ..]| *flags == 0)?;
        let source = read(self.exec_root, &file.source, OFlags::RDONLY)?.1;
        let hash = source_hash(magic, &source)?;
        code[4..8].copy_from_slice(&CHECKED_HASH.to_le_bytes());
        code[8..HEADER_BYTES].copy_from_slice(&hash.to_le_bytes());
        remove_path(&mut code, &format!("{}/{}", self.exec_root_path, file.source));
        Some(Module { source, code })
    }

    /// Gives the file at `path` the header of its module.
    pub(super) fn bind(&self, path: &str, module: &Module) -> io::Result<()> {
        let (file, _) = read(self.scratch, path, OFlags::RDWR).ok_or(io::ErrorKind::NotFound)?;
        file.write_all_at(&module.code[..HEADER_BYTES], 0)
    }

    /// Removes the staged files that have the hash of another source than the input. Returns the
    /// sources of those with the right hash.
    pub(super) fn remove_outdated(&self, state: &Tree) -> Result<Vec<String>, ExecError> {
        let mut sources = Vec::new();
        for (parent, tree) in state.directories(".") {
            let files = tree.entries.iter().filter(|entry| matches!(entry.node, Node::File(_)));
            for entry in files.filter(|entry| entry.name.ends_with(".pyc")) {
                let path = format!("{parent}/{}", entry.name);
                match self.check(&path) {
                    Some((source, true)) => sources.push(source),
                    Some(_) => rustix::fs::unlinkat(self.scratch, path, AtFlags::empty())?,
                    None => {}
                }
            }
        }
        Ok(sources)
    }

    /// The source of bytecode with a hash, and whether it has that hash.
    fn check(&self, path: &str) -> Option<(String, bool)> {
        let (_, source_path, _) = self.split(path)?;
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

/// Empties the string `path` in marshalled code. Its length comes before it, in four bytes or, for
/// a short one in ASCII, in one. The check sees the result, so a false match only loses the module.
fn remove_path(code: &mut Vec<u8>, path: &str) {
    let width = if path.is_ascii() && path.len() < 256 { 1 } else { 4 };
    let string = [&path.len().to_le_bytes()[..width], path.as_bytes()].concat();
    if let Some(start) = memmem::find(&code[HEADER_BYTES..], &string) {
        let start = HEADER_BYTES + start;
        code.splice(start..start + string.len(), vec![0; width]);
    }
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
