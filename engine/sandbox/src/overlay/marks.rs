//! The entries and attributes by which a layer tells overlayfs what to show from lower layers. Set
//! them before the overlay is mounted.

use std::{io, os::fd::AsFd};

use rustix::{
    fs::{FileType, Mode, XattrFlags},
    io::Errno,
};

const REDIRECT: &str = "trusted.overlay.redirect";
const OPAQUE: &str = "trusted.overlay.opaque";
const METACOPY: &str = "trusted.overlay.metacopy";
const IMPURE: &str = "trusted.overlay.impure";
const ORIGIN: &str = "trusted.overlay.origin";
/// Unlike the overlay's own attributes, root can read this one through the overlay. It is short, so
/// that it fits into the inode.
const INPUT: &str = "trusted.in";

/// A redirect has to fit into the block for a file's extended attributes.
pub(super) const REDIRECT_BYTES_MAX: usize = 2048;

/// How a directory of a layer relates to the layers below it.
#[derive(Debug, PartialEq, Eq)]
pub enum LowerLayers {
    /// It is merged with what they have at the same path, which may be nothing.
    Merged,
    /// It hides what they have there.
    Hidden,
    /// It is merged with their directory at this absolute path.
    Redirected(String),
}

/// Hides the entry `name` of lower layers.
///
/// # Errors
/// As mknodat(2).
pub fn create_whiteout(directory: impl AsFd, name: &str) -> io::Result<()> {
    Ok(rustix::fs::mknodat(directory, name, FileType::CharacterDevice, Mode::empty(), 0)?)
}

/// Hides all entries that lower layers have in this directory.
///
/// # Errors
/// As fsetxattr(2).
pub fn set_opaque(directory: impl AsFd) -> io::Result<()> {
    Ok(rustix::fs::fsetxattr(directory, OPAQUE, b"y", XattrFlags::empty())?)
}

/// Merges a directory with the one at `path`, an absolute path in a lower layer.
///
/// # Errors
/// As fsetxattr(2).
pub fn set_redirect(directory: impl AsFd, path: &str) -> io::Result<()> {
    Ok(rustix::fs::fsetxattr(directory, REDIRECT, path.as_bytes(), XattrFlags::empty())?)
}

/// Makes an empty file a stub: it has its own identity, mode and times, and the `size` bytes of the
/// file at `path`, an absolute path in a lower layer.
///
/// # Errors
/// As ftruncate(2), fsetxattr(2).
pub fn make_stub(file: impl AsFd, size: u64, path: &str) -> io::Result<()> {
    rustix::fs::ftruncate(&file, size)?;
    rustix::fs::fsetxattr(&file, METACOPY, b"", XattrFlags::empty())?;
    set_redirect(file, path)
}

/// What identifies the content of an input.
pub type InputMark = [u8; 8];

/// Marks a file of a lower layer as an input.
///
/// # Errors
/// As fsetxattr(2).
pub fn mark_input(file: impl AsFd, mark: InputMark) -> io::Result<()> {
    Ok(rustix::fs::fsetxattr(file, INPUT, &mark, XattrFlags::empty())?)
}

/// `None` for a file that an action has created.
pub(super) fn read_input_mark(file: impl AsFd) -> io::Result<Option<InputMark>> {
    let mut mark = InputMark::default();
    match rustix::fs::fgetxattr(file, INPUT, &mut mark) {
        Ok(_) => Ok(Some(mark)),
        Err(Errno::NODATA) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether a file of the upper layer is an input that the action has opened for writing.
///
/// # Errors
/// As fgetxattr(2).
pub fn is_copied_up(file: impl AsFd) -> io::Result<bool> {
    Ok(!has_mark(&file, METACOPY)? && has_mark(&file, ORIGIN)?)
}

/// Whether a directory of the upper layer is an input directory, or the action has moved or linked
/// an input into it.
///
/// # Errors
/// As fgetxattr(2).
pub fn may_contain_inputs(directory: impl AsFd) -> io::Result<bool> {
    Ok(has_mark(&directory, ORIGIN)? || has_mark(&directory, IMPURE)?)
}

/// Whether a directory of the upper layer is the input directory of its path. One that an action
/// has created or moved there is not.
///
/// # Errors
/// As fgetxattr(2).
pub fn is_merged(directory: impl AsFd) -> io::Result<bool> {
    Ok(has_mark(&directory, ORIGIN)? && !has_mark(&directory, REDIRECT)?)
}

/// Where lower layers have an entry that the action has renamed or linked: an absolute path, or a
/// name in the same directory.
pub fn read_redirect(entry: impl AsFd) -> Option<Vec<u8>> {
    let mut path = [0_u8; REDIRECT_BYTES_MAX];
    let length = rustix::fs::fgetxattr(entry, REDIRECT, &mut path).ok()?;
    Some(path[..length].to_vec())
}

fn has_mark(entry: impl AsFd, name: &str) -> io::Result<bool> {
    match rustix::fs::fgetxattr(entry, name, &mut [0_u8; 0]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Whether a file of a layer is a stub. The kernel creates one in the upper layer when an action
/// changes only the name, mode or times of an input. Outside the overlay it reads as zeros.
pub fn is_stub(file: impl AsFd) -> bool {
    rustix::fs::fgetxattr(file, METACOPY, &mut [0_u8; 0]).is_ok()
}
