//! Creates a directory at any path of a sandbox, as the mount point of its exec root. For each
//! segment of the path that is not a directory yet:
//!
//! 1. If its parent is writable, as `/tmp` is, create it there.
//! 2. Otherwise cover the parent with a tmpfs that shows the parent's other entries, and create
//!    the rest of the path in that. The root of the sandbox is such a tmpfs already.
//!
//! The client chooses the path and the image, so no symlink is followed.

use std::{
    fs, io,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use nix::libc;
use rustix::{fs::CWD, mount::MountAttrFlags};

use crate::init::{image::ENTRIES_MAX, mounts};

/// `path` is absolute and has only normal segments. The sandbox must have a root of its own.
pub(crate) fn create_mount_point(path: &Path) -> io::Result<()> {
    let is_directory = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_dir());
    let ancestors: Vec<_> = path.ancestors().collect();
    let Some(missing) = ancestors.into_iter().rfind(|ancestor| !is_directory(ancestor)) else {
        return Ok(());
    };
    let parent = missing.parent().ok_or(io::ErrorKind::NotFound)?;
    if fs::create_dir(missing).is_ok() {
        return fs::create_dir_all(path);
    }
    if parent == Path::new("/") {
        mounts::set_root_writable(true)?;
        if missing.is_symlink() {
            fs::remove_file(missing)?;
        }
        // This fails for a file that is mounted there.
        fs::create_dir(missing)?;
        fs::create_dir_all(path)?;
        return Ok(mounts::set_root_writable(false)?);
    }
    let entries = open_entries(parent, missing)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let cover = mounts::create_filesystem("tmpfs", &[("mode", "755".to_owned())], attributes)?;
    mounts::attach_mount(cover.as_fd(), parent)?;
    entries.iter().try_for_each(|(target, entry)| mounts::place_entry(target, entry))?;
    fs::create_dir_all(path)?;
    mounts::add_mount_attributes(cover.as_fd(), libc::MOUNT_ATTR_RDONLY, false)
}

/// Detached copies of the entries of a directory, which keep the attributes of their mounts.
fn open_entries(directory: &Path, except: &Path) -> io::Result<Vec<(PathBuf, mounts::HostEntry)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if entries.len() == ENTRIES_MAX {
            return Err(io::Error::from_raw_os_error(libc::E2BIG));
        }
        if path != except {
            entries.push((path.clone(), mounts::open_host_entry(CWD, &path)?));
        }
    }
    Ok(entries)
}
