//! Detects whether a name was looked up on an overlay, without intercepting any system call.
//!
//! The kernel caches that a name is absent from a directory, as a negative dentry. When overlayfs
//! looks a name up, it drops the negative dentry of the upper layer (`ovl_lookup_single`, since
//! Linux 5.8). So one that was cached before an action, and still is, proves that the action has
//! not reached the file. If the kernel evicts it, the file only seems to be used.

use rustix::{
    fd::{AsFd, OwnedFd},
    fs::{AtFlags, Mode, OFlags, ResolveFlags},
    io::Errno,
};

/// Caches that a directory of the upper layer lacks `name`. False if it has that name.
pub fn cache_absence(upper: impl AsFd, name: &str) -> bool {
    matches!(rustix::fs::statat(upper, name, AtFlags::SYMLINK_NOFOLLOW), Err(Errno::NOENT))
}

/// Whether the entry of [`cache_absence`] still exists. This does not create it.
pub fn is_absence_cached(upper: impl AsFd, name: &str) -> bool {
    matches!(open_cached(upper, name), Err(Errno::NOENT))
}

/// Whether nothing has looked up `name` in a directory of the overlay since [`cache_absence`].
///
/// A rename or a copy-up that fails in the upper file system caches the absence again. So the
/// overlay must not have a dentry of its own either.
pub fn was_never_looked_up(merged: impl AsFd, upper: impl AsFd, name: &str) -> bool {
    is_absence_cached(upper, name) && matches!(open_cached(merged, name), Err(Errno::AGAIN))
}

fn open_cached(directory: impl AsFd, name: &str) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat2(directory, name, flags, Mode::empty(), ResolveFlags::CACHED)
}
