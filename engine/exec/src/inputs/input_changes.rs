//! Finds the inputs that an action has changed on an overlay in a way that a plain directory would
//! have shown differently. A changed file is a copy in the upper layer: mappings of the original
//! stay old, and in a user namespace the copy is another inode.
//!
//! Whatever an action does to an input leaves an entry in the upper layer, at the input's path or
//! at that of a parent, and nothing removes that entry. Only these entries are harmless:
//!
//! * a directory that is still merged with the input directory;
//! * a stub, which a new mode, time or link of an unchanged file leaves;
//! * anything in the place of an empty directory, as Bazel sends for an output directory.
//!
//! None is harmless at a path that the overlay can't record. It may be left from a `rename` or
//! `link` that then failed with `EXDEV`.

use crate::inputs::tree::{Node, Tree};
use rustix::{
    fd::{AsFd, BorrowedFd},
    fs::{AtFlags, Dir, FileType, Mode, OFlags},
};
use std::path::PathBuf;

/// Overlayfs records the old path of a renamed or linked input in 256 bytes, which include the
/// action's directory in the overlay.
const RECORDED_PATH_BYTES_MAX: usize = 240;

/// The path of a changed input. `upper` is the action's root in the upper layer. A directory that
/// can't be read counts as changed.
pub(crate) fn find_changed_input(upper: BorrowedFd<'_>, inputs: &Tree) -> Option<PathBuf> {
    let mut path = PathBuf::new();
    (!matches!(is_unchanged(upper, inputs, &mut path), Ok(true))).then_some(path)
}

/// `path` is that of the directory. Unless the result is true, it becomes that of the change.
fn is_unchanged(
    directory: BorrowedFd<'_>,
    inputs: &Tree,
    path: &mut PathBuf,
) -> rustix::io::Result<bool> {
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let Some(input) = inputs.entry(entry.file_name().to_bytes()) else { continue };
        path.push(&*input.name);
        let stat = rustix::fs::statat(directory, &*input.name, AtFlags::SYMLINK_NOFOLLOW)?;
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = || rustix::fs::openat(directory, &*input.name, flags, Mode::empty());
        let is_harmless = match (&input.node, FileType::from_raw_mode(stat.st_mode)) {
            _ if path.as_os_str().len() > RECORDED_PATH_BYTES_MAX => false,
            (Node::File(_), FileType::RegularFile) => sandbox::is_stub(open()?),
            (Node::Directory(inputs), _) if inputs.entries.is_empty() => true,
            (Node::Directory(inputs), FileType::Directory) => {
                let directory = open()?;
                sandbox::is_merged(&directory) && is_unchanged(directory.as_fd(), inputs, path)?
            }
            _ => false,
        };
        if !is_harmless {
            return Ok(false);
        }
        path.pop();
    }
    Ok(true)
}
