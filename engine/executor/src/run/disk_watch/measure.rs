//! Measures how much disk a running action uses. The action may move and remove files meanwhile, so
//! no symlink is followed and nothing outside of its root is entered.

use crate::{
    inputs::directories::DirectoryOwner,
    run::{
        disk_watch::{DiskUse, MeasureLimit, UNCOUNTED_FILES},
        process_tree::sandbox_processes,
    },
};
use rustix::{
    fd::{BorrowedFd, OwnedFd},
    fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Stat},
};
use std::{collections::HashSet, ffi::CString, fs, io, os::unix::fs::MetadataExt, path::Path};

/// Levels of directories; each takes a file descriptor.
const MEASURED_DEPTH_MAX: usize = 500;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Open files that are looked at, of one action.
const OPEN_FILES_MAX: usize = 1 << 20;

/// The type of overlayfs in statfs(2).
const OVERLAY_MAGIC: rustix::fs::FsWord = 0x794c_7630;

const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// An open directory, and its subdirectories that are still to be measured.
type PendingDirectory = (OwnedFd, Vec<CString>);

/// The files in the action's root that belong to its user, or to those of its containers.
///
/// # Errors
/// As open(2), where the root can't be opened.
pub(crate) fn named_files(
    root: &Path,
    owner: DirectoryOwner,
    limit: MeasureLimit<'_>,
) -> rustix::io::Result<DiskUse> {
    let root = rustix::fs::open(root, DIRECTORY_FLAGS, Mode::empty())?;
    let mut disk_use = DiskUse::default();
    let names = add_directory(&root, owner, &mut disk_use, limit);
    let mut levels: Vec<PendingDirectory> = vec![(root, names)];
    while let Some((directory, names)) = levels.last_mut()
        && !limit.is_exceeded(disk_use)
    {
        let Some(name) = names.pop() else {
            levels.pop();
            continue;
        };
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        let child =
            rustix::fs::openat2(&*directory, &name, DIRECTORY_FLAGS, Mode::empty(), resolve);
        // Removed meanwhile, or closed to this process.
        let Ok(child) = child else { continue };
        if levels.len() >= MEASURED_DEPTH_MAX {
            // What lies deeper can't be counted, so the action counts as above any limit.
            return Ok(DiskUse { files: 2 * UNCOUNTED_FILES, ..disk_use });
        }
        let names = add_directory(&child, owner, &mut disk_use, limit);
        levels.push((child, names));
    }
    Ok(disk_use)
}

/// Counts the files of one directory, and returns its subdirectories.
fn add_directory(
    directory: &OwnedFd,
    owner: DirectoryOwner,
    disk_use: &mut DiskUse,
    limit: MeasureLimit<'_>,
) -> Vec<CString> {
    let mut subdirectories = Vec::new();
    for entry in Dir::read_from(directory).into_iter().flatten().map_while(Result::ok) {
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let stat = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW);
        // Removed meanwhile.
        let Ok(stat) = stat else { continue };
        if stat.st_uid == owner.uid || (DirectoryOwner { uid: stat.st_uid }).is_other_user() {
            disk_use.bytes = disk_use.bytes.saturating_add(bytes_of_name(&stat));
            disk_use.files += 1;
            if limit.is_exceeded(*disk_use) {
                break;
            }
        }
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            subdirectories.push(name.to_owned());
        }
    }
    subdirectories
}

/// The bytes of a file, divided among its names, so that all names together count it once.
fn bytes_of_name(stat: &Stat) -> u64 {
    let bytes = u64::try_from(stat.st_blocks).unwrap_or(0) * BLOCK_BYTES;
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => bytes,
        _ => bytes / u64::from(stat.st_nlink.max(1) as u32),
    }
}

/// Files without a name that a process of the action has open or mapped. `init` is the pidfd of its
/// sandbox's init process.
///
/// # Errors
/// Where /proc can't be read, or the action has ended.
pub(crate) fn unnamed_files(init: BorrowedFd<'_>, root: &Path) -> io::Result<DiskUse> {
    let device = fs::metadata(root)?.dev();
    let (mut disk_use, mut seen, mut looked_at) = (DiskUse::default(), HashSet::new(), 0);
    for process in sandbox_processes(init)? {
        let process = Path::new("/proc").join(process.to_string());
        for files in ["fd", "map_files"].map(|kind| fs::read_dir(process.join(kind))) {
            // An error means that the process has ended, or is closed to this one.
            for file in files.into_iter().flatten().flatten() {
                looked_at += 1;
                if looked_at > OPEN_FILES_MAX {
                    return Ok(disk_use);
                }
                let Ok(metadata) = fs::metadata(file.path()) else { continue };
                // Each layer of an overlay has a device number of its own.
                let is_in_overlay = || {
                    rustix::fs::statfs(file.path()).is_ok_and(|found| found.f_type == OVERLAY_MAGIC)
                };
                let is_unnamed =
                    metadata.nlink() == 0 && (metadata.dev() == device || is_in_overlay());
                if is_unnamed && seen.insert((metadata.dev(), metadata.ino())) {
                    let bytes = metadata.blocks() * BLOCK_BYTES;
                    disk_use.bytes = disk_use.bytes.saturating_add(bytes);
                    disk_use.files += 1;
                }
            }
        }
    }
    Ok(disk_use)
}
