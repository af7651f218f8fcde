//! Keeps the bytecode in a warm state valid, although each run's inputs have another time.
//!
//! Python notes the time and size of a source in its bytecode. It also accepts a hash of the source
//! in their place, and then keeps to that form (PEP 552), but has no option to begin with it. So
//! the node rewrites the header of each new file below `PYTHONPYCACHEPREFIX` whose source is an
//! input. Whatever it leaves alone is only compiled again.

use crate::inputs::tree_writer::InputTime;
use rustix::{
    fd::OwnedFd,
    fs::{Mode, OFlags, ResolveFlags},
};
use siphasher::sip::{SipHasher13, SipHasher24};
use std::{
    fs::File,
    io::Read,
    os::unix::fs::{FileExt, MetadataExt},
};

/// The magic numbers with which Python 3.7 got hashes, and 3.11 another hash function.
const FIRST_MAGIC: u16 = 3392;
const FIRST_SIPHASH_13_MAGIC: u16 = 3450;
/// The flags of a header with a hash that Python checks.
const CHECKED_HASH: u32 = 0b11;
const FILE_BYTES_MAX: u64 = 16 << 20;

/// What a run has left. It must not have moved an input or set a time, because then the source
/// at a path may not be the one that was compiled.
pub(super) struct BytecodeRun<'a> {
    pub(super) scratch: &'a OwnedFd,
    pub(super) exec_root: &'a OwnedFd,
    /// Where the action has seen `exec_root`.
    pub(super) exec_root_path: &'a str,
    pub(super) input_time: InputTime,
}

impl BytecodeRun<'_> {
    /// `path` is that of a `.pyc` file in `scratch`. `None` if it stays as it is.
    pub(super) fn bind_to_content(&self, path: &str) -> Option<()> {
        let source_path = source_of(path, self.exec_root_path)?;
        let (file, code) = read(self.scratch, path, OFlags::RDWR)?;
        let (source_file, source) = read(self.exec_root, &source_path, OFlags::RDONLY)?;
        let [magic, flags, time, size] = code.as_chunks().0.first_chunk()?.map(u32::from_le_bytes);
        let is_current = (flags, i64::from(time), size as usize)
            == (0, self.input_time.0, source.len())
            && source_file.metadata().ok()?.mtime() == self.input_time.0
            && has_text(&code, &format!("{}/{source_path}", self.exec_root_path));
        let hash = match is_current.then_some(magic as u16)? {
            ..FIRST_MAGIC => return None,
            FIRST_MAGIC..FIRST_SIPHASH_13_MAGIC => {
                SipHasher24::new_with_keys(magic.into(), 0).hash(&source)
            }
            _ => SipHasher13::new_with_keys(magic.into(), 0).hash(&source),
        };
        file.write_all_at(&[&CHECKED_HASH.to_le_bytes()[..], &hash.to_le_bytes()].concat(), 4).ok()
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

/// The action has chosen the path and the symlinks on it, so they must not leave `directory`.
fn read(directory: &OwnedFd, path: &str, access: OFlags) -> Option<(File, Vec<u8>)> {
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = rustix::fs::openat2(directory, path, flags, Mode::empty(), ResolveFlags::BENEATH);
    let mut file = File::from(opened.ok()?);
    file.metadata().ok().filter(|it| it.is_file() && it.len() <= FILE_BYTES_MAX)?;
    let mut content = Vec::new();
    file.read_to_end(&mut content).ok().map(|_| (file, content))
}
