//! Makes `/run` and the home directory of an image writable. Each sandbox gets its own copy of them
//! in its scratch space, which needs no privileges and no overlay file system.
//!
//! 1. [`WritableDirectories::plan`] walks the directories breadth first, up to [`ENTRIES_MAX`] and
//!    [`BYTES_MAX`]. A directory is copied with all its direct entries or not at all.
//! 2. [`WritableDirectories::copy_to`] creates the copies in the scratch tmpfs, which is larger by
//!    their size.
//! 3. [`WritableDirectories::mount_originals`] mounts what exceeded the limits into the copies,
//!    read-only. So a toolchain of gigabytes in a home directory costs no memory.

use std::{
    collections::VecDeque,
    fs::{self, File, Metadata},
    io,
    os::{
        fd::AsFd,
        unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink},
    },
    path::{Component, Path, PathBuf},
};

use rustix::{
    fs::{AtFlags, CWD, Timespec, Timestamps},
    mount::OpenTreeFlags,
};

use crate::{
    DEFAULT_HOME, EXEC_ROOT, EXEC_ROOT_LINK,
    init::mounts::{CLONE_TREE, EMPTY_DIRECTORY, attach_mount},
    spec::SandboxTemplate,
};

/// Where servers put their sockets and locks. Old images have a real directory at the second path.
pub(crate) const RUN_DIRECTORIES: [&str; 2] = ["/run", "/var/run"];

/// Limits of the copies of one sandbox. They bound the time to build it, and its memory.
const ENTRIES_MAX: usize = 2000;
const BYTES_MAX: u64 = 4 << 20;
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Directories that belong to the sandbox with everything below them.
const SANDBOX_TREES: [&str; 9] = [
    "/dev",
    "/proc",
    "/sys",
    "/tmp",
    "/var/tmp",
    DEFAULT_HOME,
    EMPTY_DIRECTORY,
    EXEC_ROOT,
    EXEC_ROOT_LINK,
];

/// Whether a directory of an image can become the writable home directory of its actions: the path
/// is absolute, has no `..`, and neither contains nor lies in a directory of the sandbox.
#[must_use]
pub fn can_be_home(path: &Path) -> bool {
    let overlaps = |tree: &&str| path.starts_with(tree) || Path::new(tree).starts_with(path);
    path.is_absolute()
        && path.components().all(|part| part != Component::ParentDir)
        && !SANDBOX_TREES.iter().any(overlaps)
}

/// The directories of an image that its actions may change. Empty without an image.
#[derive(Default)]
pub(crate) struct WritableDirectories {
    /// Paths without symlinks, and the read-only originals, which the copies will cover.
    roots: Vec<(PathBuf, File)>,
    /// The roots and their entries, parents first.
    entries: Vec<PlannedEntry>,
    /// Memory that the copies take.
    bytes: u64,
}

struct PlannedEntry {
    /// Index in `roots`.
    root: usize,
    path: PathBuf,
    metadata: Metadata,
    /// If false, the original is mounted.
    is_copied: bool,
}

impl WritableDirectories {
    /// Decides what is copied. The root of the sandbox must be built.
    pub(crate) fn plan(template: &SandboxTemplate) -> WritableDirectories {
        let mut plan = WritableDirectories::default();
        if template.image.is_none() {
            return plan;
        }
        let wanted = RUN_DIRECTORIES.iter().map(Path::new).chain(template.user.home.as_deref());
        // The image chooses the symlinks, so only the resolved path says where a directory is.
        let resolved = wanted.filter_map(|path| fs::canonicalize(path).ok());
        let mut paths: Vec<_> =
            resolved.filter(|path| can_be_home(path) && path.is_dir()).collect();
        paths.sort();
        paths.dedup_by(|inner, outer| inner.starts_with(outer));
        let mut directories = VecDeque::new();
        for path in paths {
            let original = File::options().read(true).custom_flags(nix::libc::O_PATH).open(&path);
            let (Ok(original), Ok(metadata)) = (original, fs::metadata(&path)) else { continue };
            directories.push_back(plan.entries.len());
            let root = plan.roots.len();
            plan.entries.push(PlannedEntry {
                root,
                path: path.clone(),
                metadata,
                is_copied: false,
            });
            plan.roots.push((path, original));
        }
        while let Some(directory) = directories.pop_front() {
            directories.extend(plan.add_children(directory));
        }
        plan
    }

    /// Plans the copy of a directory if its entries fit. Returns the indexes of its subdirectories.
    fn add_children(&mut self, directory: usize) -> Vec<usize> {
        let PlannedEntry { root, path, .. } = &self.entries[directory];
        let (root, capacity) = (*root, ENTRIES_MAX.saturating_sub(self.entries.len()));
        let Ok(Some(children)) = list_children(path, capacity) else { return Vec::new() };
        self.entries[directory].is_copied = true;
        let page_bytes = page_bytes();
        let mut subdirectories = Vec::new();
        for (path, metadata) in children {
            let bytes = metadata.len().next_multiple_of(page_bytes);
            let fits = bytes <= FILE_BYTES_MAX && self.bytes + bytes <= BYTES_MAX;
            let is_copied =
                metadata.is_symlink() || metadata.is_file() && fits && File::open(&path).is_ok();
            if is_copied {
                self.bytes += bytes;
            } else if metadata.is_dir() {
                subdirectories.push(self.entries.len());
            }
            self.entries.push(PlannedEntry { root, path, metadata, is_copied });
        }
        subdirectories
    }

    /// Bytes that the copies need in the scratch tmpfs.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Inodes that the copies need in the scratch tmpfs.
    pub(crate) fn inodes(&self) -> u64 {
        self.entries.len() as u64
    }

    /// The paths of everything that an action can change.
    pub(crate) fn copied_paths(&self) -> Vec<PathBuf> {
        let copied = self.entries.iter().filter(|entry| entry.is_copied);
        copied.map(|entry| entry.path.clone()).collect()
    }

    /// Creates the copies below `scratch`. Returns each root's copy, and the path to mount it at.
    pub(crate) fn copy_to(&self, scratch: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
        let copy_of = |entry: &PlannedEntry| {
            let root = scratch.join(format!("image-{}", entry.root));
            self.relative_path(entry).iter().fold(root, |path, name| path.join(name))
        };
        for entry in &self.entries {
            entry.create(&copy_of(entry))?;
        }
        // Afterwards, because each new entry changes the time of its directory.
        for entry in &self.entries {
            let (tv_sec, tv_nsec) = (entry.metadata.mtime(), entry.metadata.mtime_nsec());
            let time = Timespec { tv_sec, tv_nsec };
            let times = Timestamps { last_access: time, last_modification: time };
            rustix::fs::utimensat(CWD, copy_of(entry), &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        let roots = self.entries.iter().take(self.roots.len());
        Ok(roots.map(|root| (copy_of(root), root.path.clone())).collect())
    }

    /// Mounts the entries that were not copied. The copies must be mounted already. The new mounts
    /// are read-only like the image.
    pub(crate) fn mount_originals(&self) -> io::Result<()> {
        let flags = CLONE_TREE | OpenTreeFlags::AT_SYMLINK_NOFOLLOW | OpenTreeFlags::AT_EMPTY_PATH;
        for entry in self.entries.iter().filter(|entry| !entry.is_copied) {
            let root = &self.roots[entry.root].1;
            let original = rustix::mount::open_tree(root, self.relative_path(entry), flags)?;
            attach_mount(original.as_fd(), &entry.path)?;
        }
        Ok(())
    }

    fn relative_path<'a>(&self, entry: &'a PlannedEntry) -> &'a Path {
        entry.path.strip_prefix(&self.roots[entry.root].0).unwrap_or(Path::new(""))
    }
}

impl PlannedEntry {
    /// Creates the copy, or an empty mount point.
    fn create(&self, copy: &Path) -> io::Result<()> {
        let mode = self.metadata.mode() & 0o777;
        if self.metadata.is_dir() {
            return fs::DirBuilder::new().mode(mode | 0o700).create(copy);
        }
        if self.metadata.is_symlink() {
            return symlink(fs::read_link(&self.path)?, copy);
        }
        let mut file =
            File::options().write(true).create_new(true).mode(mode | 0o600).open(copy)?;
        if self.is_copied {
            io::copy(&mut File::open(&self.path)?, &mut file)?;
        }
        Ok(())
    }
}

/// The unit in which a tmpfs, such as the root of the sandbox, allocates memory.
fn page_bytes() -> u64 {
    rustix::fs::statvfs("/").map_or(4096, |tmpfs| tmpfs.f_bsize)
}

/// The files, directories and symlinks in a directory, sorted. None if it has more than `capacity`
/// entries. Sockets, pipes and devices are left out.
fn list_children(path: &Path, capacity: usize) -> io::Result<Option<Vec<(PathBuf, Metadata)>>> {
    let listed = fs::read_dir(path)?.take(capacity + 1).collect::<io::Result<Vec<_>>>()?;
    if listed.len() > capacity {
        return Ok(None);
    }
    let mut children = Vec::new();
    for child in listed {
        let metadata = child.metadata()?;
        if metadata.is_file() || metadata.is_dir() || metadata.is_symlink() {
            children.push((child.path(), metadata));
        }
    }
    children.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(Some(children))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_directory_never_overlaps_a_directory_of_the_sandbox() {
        for path in ["/root", "/home/ci", "/var/lib/postgresql", "/run/user", "/temporary"] {
            assert!(can_be_home(Path::new(path)), "{path}");
        }
        for path in ["", "home", "/", "/var", "/exec", "/exec/1-0", "/tmp/ci", "/a/../proc"] {
            assert!(!can_be_home(Path::new(path)), "{path}");
        }
    }
}
