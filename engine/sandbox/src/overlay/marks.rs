//! The entries and attributes by which a layer tells overlayfs what to show from lower layers. Set
//! them before the overlay is mounted. All but whiteouts need [`OverlayKind::Privileged`].
//!
//! [`OverlayKind::Privileged`]: crate::OverlayKind::Privileged

use std::{io, os::fd::AsFd};

use rustix::fs::{FileType, Mode, XattrFlags};

pub(super) const REDIRECT: &str = "trusted.overlay.redirect";
pub(super) const OPAQUE: &str = "trusted.overlay.opaque";
pub(super) const METACOPY: &str = "trusted.overlay.metacopy";
const IMPURE: &str = "trusted.overlay.impure";

/// [`OPAQUE`] in a user namespace.
const USER_OPAQUE: &str = "user.overlay.opaque";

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

/// Whether a directory of the upper layer still shows what lower layers have at its path. One that
/// an action has created or moved there does not.
pub fn is_merged(directory: impl AsFd) -> bool {
    let has = |name| rustix::fs::fgetxattr(&directory, name, &mut [0_u8; 0]).is_ok();
    ![OPAQUE, REDIRECT, USER_OPAQUE].into_iter().any(has)
}

/// Whether an action has renamed this entry of the upper layer, or has tried to.
pub fn is_redirected(entry: impl AsFd) -> bool {
    rustix::fs::fgetxattr(entry, REDIRECT, &mut [0_u8; 0]).is_ok()
}

/// Whether a directory of the upper layer has an entry that is, or links to, an input.
pub(crate) fn is_impure(directory: impl AsFd) -> bool {
    rustix::fs::fgetxattr(directory, IMPURE, &mut [0_u8; 0]).is_ok()
}

/// Whether a file of a layer is a stub. The kernel creates one in the upper layer when an action
/// changes only the name, mode or times of an input. Outside the overlay it reads as zeros.
pub fn is_stub(file: impl AsFd) -> bool {
    rustix::fs::fgetxattr(file, METACOPY, &mut [0_u8; 0]).is_ok()
}
