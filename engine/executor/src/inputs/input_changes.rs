//! Finds an input whose bytes an action has changed in place on an overlay. The kernel copies a
//! file to the upper layer when it is first opened for writing, and a mapping made before then
//! keeps the old bytes. So the result of such a run may differ from that in a plain directory.
//!
//! 1. List the input directories of the upper layer. Moving or linking an input leaves an entry at
//!    its path or at that of a parent; only then list all other directories too.
//! 2. Skip new files, also those that replace an input, and stubs.
//! 3. Compare each remaining file with its input. SQLite, for one, opens files for writing that it
//!    only reads. A file whose input is unknown counts as changed.
//! 4. If an input was touched at all, ask the [`WriteWatch`]. It also knows of one that the action
//!    has written and then deleted, replaced or restored.

use crate::inputs::{
    tree::{Node, Tree},
    tree_writer::InputTime,
};
use base::digest::{Digest, DigestFunction};
use foldhash::HashMap;
use runtime::file_system::File as StoredFile;
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{Dir, FileType, Mode, OFlags},
};
use sandbox::{InputMark, WriteWatch};
use std::{collections::hash_map::Entry, ffi::CStr, fs::File, io};

/// Levels of directories; each takes two file descriptors.
const DEPTH_MAX: usize = 300;

/// Why a run on an overlay is discarded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RerunCause {
    #[error("it changed the input {0:?} in place")]
    ChangedInput(String),
    #[error("the node could not check whether it changed an input ({0})")]
    Unchecked(String),
}

impl RerunCause {
    /// The position in [`RERUN_CAUSES`].
    pub(crate) const fn index(&self) -> usize {
        match self {
            Self::ChangedInput(_) => 0,
            Self::Unchecked(_) => 1,
        }
    }
}

/// `upper` is the action's root in the upper layer. While the action `is_running`, the search is
/// incomplete: it stays in input directories and reads no large file.
pub(crate) fn find_changed_input(
    upper: BorrowedFd<'_>,
    writes: &WriteWatch,
    inputs: &Tree,
    is_running: bool,
) -> Option<RerunCause> {
    let mut search = Search {
        inputs,
        is_running,
        includes_new: false,
        may_have_moved: false,
        hashed: HashMap::default(),
    };
    let mut found = search.directory(upper, Some(inputs), 0);
    if matches!(found, Ok(None)) && search.may_have_moved && !is_running {
        search.includes_new = true;
        found = search.directory(upper, Some(inputs), 0);
    }
    // Reading the events of many outputs takes time, which the client need not wait for. During a
    // run it frees the deleted files that they keep alive.
    if (search.may_have_moved || is_running) && !matches!(found, Ok(Some(_))) {
        found = writes.written_input().and_then(|path| path.map_or(found, |path| Ok(Some(path))));
    }
    match found {
        Ok(path) => path.map(RerunCause::ChangedInput),
        Err(_) if is_running => None,
        Err(error) => Some(RerunCause::Unchecked(error.to_string())),
    }
}

/// The digest function, and the start of the hash.
pub(crate) fn mark_of(digest: Digest) -> InputMark {
    let mut mark = digest.hash_prefix().to_le_bytes();
    mark[0] = u8::from(digest.function() == DigestFunction::Blake3);
    mark
}

/// Whether the bytes of an input that was open for writing have changed.
pub(crate) fn differs_from_mark(file: BorrowedFd<'_>, mark: InputMark) -> io::Result<bool> {
    if rustix::fs::fstat(file)?.st_mtime == InputTime::DEFAULT.0 {
        return Ok(false);
    }
    let function = if mark[0] == 0 { DigestFunction::Sha256 } else { DigestFunction::Blake3 };
    let file = StoredFile::from(File::from(file.try_clone_to_owned()?));
    Ok(mark_of(file.hash_content(function, |_| io::Result::Ok(()))?) != mark)
}

struct Search<'a> {
    inputs: &'a Tree,
    is_running: bool,
    /// Whether it examines entries whose names no input has.
    includes_new: bool,
    /// Whether it has found a trace that moving, linking, deleting or opening an input for writing
    /// would leave.
    may_have_moved: bool,
    /// By inode number, because a file may have many names.
    hashed: HashMap<u64, Digest>,
}

impl<'a> Search<'a> {
    /// The path of a changed input below `directory`. `inputs` is its original.
    fn directory(
        &mut self,
        directory: BorrowedFd<'_>,
        inputs: Option<&'a Tree>,
        depth: usize,
    ) -> io::Result<Option<String>> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other("its directories are nested too deeply"));
        }
        let has_inputs = depth == 0 || sandbox::may_contain_inputs(directory)?;
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let is_new = || inputs.is_none_or(|inputs| inputs.entry(name.to_bytes()).is_none());
            if name == c"." || name == c".." || !self.includes_new && is_new() {
                continue;
            }
            let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let open = || rustix::fs::openat(directory, name, flags, Mode::empty());
            self.may_have_moved |= entry.file_type() != FileType::Directory;
            match entry.file_type() {
                FileType::Directory => {
                    let child = open()?;
                    self.may_have_moved = self.may_have_moved || !sandbox::is_merged(&child)?;
                    let original = self.original(&child, inputs, name);
                    let inputs = original.and_then(Node::directory).map(AsRef::as_ref);
                    if let Some(path) = self.directory(child.as_fd(), inputs, depth + 1)? {
                        return Ok(Some(format!("{}/{path}", name.to_string_lossy())));
                    }
                }
                FileType::RegularFile
                    if has_inputs && self.is_changed(open()?, inputs, name)? =>
                {
                    return Ok(Some(name.to_string_lossy().into_owned()));
                }
                FileType::Unknown => return Err(io::Error::other("the disk lists no file types")),
                _ => {}
            }
        }
        Ok(None)
    }

    /// The input that `entry` stands for, if it stands for any. It is named `name` in a directory
    /// whose original is `parent`.
    fn original(&self, entry: &OwnedFd, parent: Option<&'a Tree>, name: &CStr) -> Option<&'a Node> {
        let redirect = sandbox::read_redirect(entry);
        let path = redirect.as_deref().unwrap_or(name.to_bytes());
        if !path.starts_with(b"/") {
            return Some(&parent?.entry(path)?.node);
        }
        // The first name is that of the action's root.
        let mut names = path[1..].split(|byte| *byte == b'/').skip(1);
        let first = &self.inputs.entry(names.next()?)?.node;
        names.try_fold(first, |node, name| Some(&node.directory()?.entry(name)?.node))
    }

    fn is_changed(
        &mut self,
        file: OwnedFd,
        parent: Option<&'a Tree>,
        name: &CStr,
    ) -> io::Result<bool> {
        if !sandbox::is_copied_up(&file)? {
            return Ok(false);
        }
        let Some(Node::File(input)) = self.original(&file, parent, name) else { return Ok(true) };
        let stat = rustix::fs::fstat(&file)?;
        let may_read = !self.is_running || !input.is_large();
        Ok(stat.st_size.cast_unsigned() != input.digest.size()
            || may_read && self.digest(file, stat.st_ino)? != input.digest)
    }

    fn digest(&mut self, file: OwnedFd, inode: u64) -> io::Result<Digest> {
        let function = self.inputs.digest.function();
        Ok(match self.hashed.entry(inode) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let file = StoredFile::from(File::from(file));
                *unknown.insert(file.hash_content(function, |_| io::Result::Ok(()))?)
            }
        })
    }
}
