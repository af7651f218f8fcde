//! Finds the inputs that an action has changed on an overlay in a way that a plain directory would
//! have shown differently. A changed file is a copy in the upper layer: mappings of the original
//! stay old, and in a user namespace the copy is another inode.
//!
//! Whatever an action does to an input leaves an entry in the upper layer, at the input's path or
//! at that of a parent, and nothing removes that entry. Only these entries are harmless:
//!
//! * a directory that is still merged with the input directory;
//! * a stub, which a new mode, time or link of an unchanged file leaves;
//! * anything in the place of an empty directory, as Bazel sends for an output directory,
//!   except that directory after a failed `rename`, for which ext4 changes the time of its parent.
//!
//! None is harmless at a path that the overlay can't record. It may be left from a `rename` or
//! `link` that then failed with `EXDEV`.

use crate::inputs::{
    staging_choice::COPIED_PATHS_MAX,
    tree::{Entry, Node, Tree},
};
use rustix::{
    fd::{AsFd, BorrowedFd},
    fs::{AtFlags, Dir, FileType, Mode, OFlags},
};
use sandbox::RECORDED_PATH_BYTES_MAX;
use std::path::{Path, PathBuf};

/// The paths of the changed inputs, up to one more than [`COPIED_PATHS_MAX`]. `upper` is the
/// action's root in the upper layer. A directory that can't be read counts as changed.
pub(crate) fn find_changed_inputs(upper: BorrowedFd<'_>, inputs: &Tree) -> Vec<PathBuf> {
    let mut changed = Vec::new();
    if add_changes(upper, inputs, Path::new(""), &mut changed).is_err() {
        changed.push(PathBuf::new());
    }
    changed
}

/// Adds the changed inputs below the directory at `path`.
fn add_changes(
    directory: BorrowedFd<'_>,
    inputs: &Tree,
    path: &Path,
    changed: &mut Vec<PathBuf>,
) -> rustix::io::Result<()> {
    for entry in Dir::read_from(directory)? {
        if changed.len() > COPIED_PATHS_MAX {
            break;
        }
        let Some(input) = inputs.entry(entry?.file_name().to_bytes()) else { continue };
        let path = path.join(&*input.name);
        if is_harmless(directory, input, &path, changed) != Ok(true) {
            changed.push(path);
        }
    }
    Ok(())
}

/// Whether the upper layer's entry for `input` is harmless. Adds the changes below it.
fn is_harmless(
    parent: BorrowedFd<'_>,
    input: &Entry,
    path: &Path,
    changed: &mut Vec<PathBuf>,
) -> rustix::io::Result<bool> {
    let stat = rustix::fs::statat(parent, &*input.name, AtFlags::SYMLINK_NOFOLLOW)?;
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = || rustix::fs::openat(parent, &*input.name, flags, Mode::empty());
    Ok(match (&input.node, FileType::from_raw_mode(stat.st_mode)) {
        _ if path.as_os_str().len() > RECORDED_PATH_BYTES_MAX => false,
        (Node::File(_), FileType::RegularFile) => sandbox::is_stub(open()?),
        (Node::Directory(inputs), kind) if inputs.entries.is_empty() => {
            kind != FileType::Directory || !sandbox::is_redirected(open()?)
        }
        (Node::Directory(inputs), FileType::Directory) => {
            let directory = open()?;
            sandbox::is_merged(&directory)
                && add_changes(directory.as_fd(), inputs, path, changed).is_ok()
        }
        _ => false,
    })
}
