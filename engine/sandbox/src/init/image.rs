//! Opens the entries of an image, a directory on the host that becomes the action's root. Entries
//! that the sandbox has itself are left out, and symlinks of the image are not followed.

use std::{
    ffi::{CStr, OsStr},
    os::{
        fd::{AsFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{CWD, Dir, Mode, OFlags},
    io::Errno,
};

use crate::{
    DEFAULT_HOME, EXEC_ROOT, EXEC_ROOT_LINK,
    init::{
        etc_files,
        mounts::{HostEntry, open_host_entry},
    },
    sandbox_step::{SandboxStep, StepContext, StepFailure},
};

/// Entries of the root that always come from the sandbox.
const SANDBOX_DIRECTORIES: [&str; 7] =
    ["/dev", "/proc", "/sys", "/tmp", DEFAULT_HOME, EXEC_ROOT, EXEC_ROOT_LINK];

/// Directories that hold entries of both the image and the sandbox, with the names that belong to
/// the sandbox. The other entries are mounted one by one.
const MERGED_DIRECTORIES: [(&str, &[&str]); 2] =
    [("/etc", &etc_files::FILE_NAMES), ("/var", &["empty", "tmp"])];

/// Largest number of entries of an image. Each one is a mount in every sandbox.
pub(crate) const ENTRIES_MAX: usize = 2000;

/// Entries, and where each one goes in the new root.
pub(crate) type ImageEntries = Vec<(PathBuf, HostEntry)>;

/// Opens every entry with the rights of the node.
pub(crate) fn open_image(image: &Path) -> Result<ImageEntries, StepFailure> {
    let mut entries = Vec::new();
    // The operator configures the path of the image, so it may be a symlink.
    let collected = open_directory(CWD, image, OFlags::empty()).and_then(|root| {
        collect_entries(&root, Path::new("/"), &SANDBOX_DIRECTORIES, &mut entries)
    });
    collected.at_path(SandboxStep::OpenSources, image)?;
    Ok(entries)
}

fn collect_entries(
    from: &OwnedFd,
    parent: &Path,
    sandbox_names: &[&str],
    entries: &mut ImageEntries,
) -> rustix::io::Result<()> {
    for entry in Dir::read_from(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..")
            || sandbox_names.iter().any(|own| is_named(name, own))
        {
            continue;
        }
        let target = parent.join(OsStr::from_bytes(name.to_bytes()));
        if let Some((_, sandbox_names)) =
            MERGED_DIRECTORIES.iter().find(|(shared, _)| Path::new(shared) == target)
        {
            match open_directory(from, name, OFlags::NOFOLLOW) {
                Ok(inner) => {
                    collect_entries(&inner, &target, sandbox_names, entries)?;
                    continue;
                }
                Err(Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error),
            }
        }
        if entries.len() == ENTRIES_MAX {
            return Err(Errno::TOOBIG);
        }
        entries.push((target, open_host_entry(from.as_fd(), name)?));
    }
    Ok(())
}

fn is_named(name: &CStr, other: &str) -> bool {
    name.to_bytes() == other.trim_start_matches('/').as_bytes()
}

fn open_directory(
    at: impl AsFd,
    path: impl rustix::path::Arg,
    more_flags: OFlags,
) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | more_flags;
    rustix::fs::openat(at, path, flags, Mode::empty())
}
