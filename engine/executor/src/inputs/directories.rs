//! Directories of actions on disk: creates them for the action's user, and removes them whatever
//! the action has left there. No symlink is followed.

use action::{ExecError, PreparedAction};
use rustix::{
    fd::{AsFd, OwnedFd},
    fs::{AtFlags, Dir, DirEntry, FileType, Gid, Mode, OFlags, ResolveFlags, Uid},
    io::Errno,
};
use sandbox::HostUser;
use std::{
    ffi::{CStr, CString},
    fs, io,
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// Mode of the directories that an action may write in.
pub(crate) const DIRECTORY_MODE: u32 = 0o755;
/// Mode of the directory that holds the execution roots. Its parent is closed to other users; the
/// users of actions have to pass through it to their root.
const ROOTS_DIR_MODE: u32 = 0o711;
/// Levels of a directory that are removed where they are.
const REMOVAL_DEPTH_MAX: usize = 16;
/// Entries that are read together and removed in inode order, which is cheaper on ext4.
const SORTED_ENTRIES_MAX: usize = 8192;
const RESOLVE_ATTEMPTS_MAX: usize = 10_000;

/// The user that directories belong to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DirectoryOwner {
    /// User ID on the host. The group ID is the same number.
    pub(crate) uid: u32,
}

impl DirectoryOwner {
    /// The user of this process, which never changes it.
    pub(crate) fn of_this_process() -> Self {
        Self { uid: HostUser::of_this_process().uid }
    }

    /// Whether this is not the user of this process. Only then is what this process owns safe from
    /// the action.
    pub(crate) fn is_other_user(self) -> bool {
        Self::of_this_process().uid != self.uid
    }

    /// The user with its group.
    pub(crate) fn host_user(self) -> HostUser {
        match self.is_other_user() {
            true => HostUser { uid: self.uid, gid: self.uid },
            false => HostUser::of_this_process(),
        }
    }

    /// Gives an open file to the user.
    pub(crate) fn chown(self, file: impl AsFd) -> Result<(), ExecError> {
        if self.is_other_user() {
            let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.uid));
            rustix::fs::fchown(file, Some(uid), Some(gid))?;
        }
        Ok(())
    }

    /// Gives an entry of a directory to the user, a symlink itself.
    pub(crate) fn chown_entry(
        self,
        parent: impl AsFd,
        name: impl rustix::path::Arg,
    ) -> Result<(), ExecError> {
        if self.is_other_user() {
            let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.uid));
            let flags = AtFlags::SYMLINK_NOFOLLOW;
            rustix::fs::chownat(parent, name, Some(uid), Some(gid), flags)?;
        }
        Ok(())
    }
}

/// Creates a directory that belongs to the user.
pub(crate) fn create_directory(
    parent: impl AsFd,
    name: impl rustix::path::Arg + Copy,
    owner: DirectoryOwner,
) -> Result<(), ExecError> {
    rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(DIRECTORY_MODE))?;
    owner.chown_entry(&parent, name)
}

/// Opens a directory; fails for a symlink.
pub(crate) fn open_directory(
    parent: impl AsFd,
    name: impl rustix::path::Arg,
) -> Result<OwnedFd, ExecError> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?)
}

/// Creates the directories that an action expects beside its inputs: those on the way to its
/// outputs, its working directory where it has outputs, and declared output directories.
pub(crate) fn create_output_directories(
    root: &OwnedFd,
    action: &PreparedAction,
    owner: DirectoryOwner,
) -> Result<(), ExecError> {
    let PreparedAction { working_directory, outputs, .. } = action;
    if !outputs.paths.is_empty() {
        create_directories(root, working_directory, owner)?;
    }
    if !working_directory.is_empty() && open_below(root, working_directory).is_err() {
        let message = format!("working directory {working_directory:?} is not in the inputs");
        return Err(ExecError::Invalid(message));
    }
    let mut last_created = working_directory.as_str();
    for output in &outputs.paths {
        let directory = output.directory_to_create(&action.requester);
        if directory != last_created {
            create_directories(root, directory, owner)?;
            last_created = directory;
        }
    }
    Ok(())
}

/// Creates the missing directories of a path. Symlinks among the inputs may lead anywhere below
/// `root`. Stops at a file or at another symlink in its way: the action may fail for that, the node
/// does not.
fn create_directories(root: &OwnedFd, path: &str, owner: DirectoryOwner) -> Result<(), ExecError> {
    if open_below(root, path).is_ok() {
        return Ok(());
    }
    let (mut parent, mut start) = (open_below(root, "")?, 0);
    for end in path.match_indices('/').map(|(at, _)| at).chain([path.len()]) {
        match create_directory(&parent, &path[start..end], owner) {
            Ok(()) => {}
            Err(ExecError::Disk(error)) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(other) => return Err(other),
        }
        match open_below(root, &path[..end]) {
            Ok(directory) => (parent, start) = (directory, end + 1),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Opens the directory at a path, which no symlink may lead out of `root`.
fn open_below(root: &OwnedFd, path: &str) -> rustix::io::Result<OwnedFd> {
    let path = if path.is_empty() { "." } else { path };
    resolve_below(root, path, OFlags::DIRECTORY)
}

/// Opens a path with `O_PATH`. Symlinks may lead anywhere below `root`, but not out of it.
///
/// # Errors
/// As openat2(2).
pub(crate) fn resolve_below(
    root: &OwnedFd,
    path: &str,
    flags: OFlags,
) -> rustix::io::Result<OwnedFd> {
    let flags = flags | OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    // The kernel gives up at `..` if anything on the machine is renamed or mounted meanwhile.
    (0..RESOLVE_ATTEMPTS_MAX)
        .map(|_| rustix::fs::openat2(root, path, flags, Mode::empty(), resolve))
        .find(|opened| !matches!(opened, Err(Errno::AGAIN)))
        .unwrap_or(Err(Errno::AGAIN))
}

pub(crate) const TREES_DIRECTORY: &str = "trees/laid";
pub(crate) const PINS_DIRECTORY: &str = "trees/data";
pub(crate) const POOL_DIRECTORY: &str = "trees/pool";

/// Creates the directories of the input cache on a disk. Later, it may have no room for them.
pub fn create_input_cache(disk: &Path) -> io::Result<()> {
    let names = [TREES_DIRECTORY, PINS_DIRECTORY, POOL_DIRECTORY];
    names.into_iter().try_for_each(|name| fs::create_dir_all(disk.join(name)))
}

/// Creates the directory of the execution roots, open for the users of actions.
///
/// # Errors
/// As mkdir(2), chmod(2).
pub fn create_execution_roots(roots_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(roots_dir)?;
    fs::set_permissions(roots_dir, fs::Permissions::from_mode(ROOTS_DIR_MODE))
}

/// Removes a directory with everything in it, however deep and whatever its modes.
///
/// # Errors
/// As openat(2), unlinkat(2), renameat(2).
pub(crate) fn remove_directory(parent: &Path, name: &str) -> Result<(), ExecError> {
    DirectoryRemoval::in_path(parent, name, &mut || Ok(()))?.run()
}

/// The removal of a directory. Deep subdirectories are moved up beside it before they are emptied,
/// so that neither the stack nor the number of open files grows with the depth.
pub(crate) struct DirectoryRemoval<'a> {
    parent: OwnedFd,
    name: &'a str,
    /// Directories in `parent` that are still to be removed.
    pending: Vec<CString>,
    /// Subdirectories that were moved up.
    moved: u64,
    /// Called after each entry; an error ends the removal.
    after_entry: &'a mut dyn FnMut() -> Result<(), ExecError>,
}

impl<'a> DirectoryRemoval<'a> {
    /// Of the directory `name` in `parent`.
    ///
    /// # Errors
    /// As openat(2).
    pub(crate) fn in_path(
        parent: &Path,
        name: &'a str,
        after_entry: &'a mut dyn FnMut() -> Result<(), ExecError>,
    ) -> Result<Self, ExecError> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self::new(rustix::fs::open(parent, flags, Mode::empty())?, name, after_entry)
    }

    /// Of the directory `name` in the open directory `parent`.
    ///
    /// # Errors
    /// For a name with a NUL.
    pub(crate) fn new(
        parent: OwnedFd,
        name: &'a str,
        after_entry: &'a mut dyn FnMut() -> Result<(), ExecError>,
    ) -> Result<Self, ExecError> {
        let pending = vec![CString::new(name).map_err(|_| Errno::INVAL)?];
        Ok(Self { parent, name, pending, moved: 0, after_entry })
    }

    /// Removes the directory.
    ///
    /// # Errors
    /// As openat(2), unlinkat(2), renameat(2), and those of `after_entry`.
    pub(crate) fn run(mut self) -> Result<(), ExecError> {
        let parent = self.parent.try_clone()?;
        while let Some(directory) = self.pending.pop() {
            self.remove(&parent, &directory, 1)?;
        }
        Ok(())
    }

    /// Removes a directory at this depth, and moves up what is too deep in it.
    fn remove(
        &mut self,
        parent: &OwnedFd,
        directory: &CStr,
        depth: usize,
    ) -> Result<(), ExecError> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = match rustix::fs::openat(parent, directory, flags, Mode::empty()) {
            Err(Errno::ACCESS) => {
                // The owner has removed its own access. As the owner this process can restore it.
                rustix::fs::chmodat(parent, directory, Mode::RWXU, AtFlags::empty())?;
                rustix::fs::openat(parent, directory, flags, Mode::empty())?
            }
            other => other?,
        };
        let mode = Mode::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode);
        if !mode.contains(Mode::RWXU) {
            rustix::fs::fchmod(&fd, Mode::RWXU)?;
        }
        let mut listing = Dir::read_from(&fd)?;
        loop {
            let entries = listing.by_ref().take(SORTED_ENTRIES_MAX);
            let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
            entries.sort_unstable_by_key(DirEntry::ino);
            entries.iter().try_for_each(|entry| self.remove_entry(&fd, entry, depth))?;
            if entries.len() < SORTED_ENTRIES_MAX {
                return Ok(rustix::fs::unlinkat(parent, directory, AtFlags::REMOVEDIR)?);
            }
        }
    }

    fn remove_entry(
        &mut self,
        directory: &OwnedFd,
        entry: &DirEntry,
        depth: usize,
    ) -> Result<(), ExecError> {
        let name = entry.file_name();
        if name == c"." || name == c".." {
            return Ok(());
        }
        if file_type(directory, entry)? != FileType::Directory {
            rustix::fs::unlinkat(directory, name, AtFlags::empty())?;
        } else if depth < REMOVAL_DEPTH_MAX {
            self.remove(directory, name, depth + 1)?;
        } else {
            self.move_up(directory, name)?;
        }
        (self.after_entry)()
    }

    fn move_up(&mut self, directory: &OwnedFd, name: &CStr) -> Result<(), ExecError> {
        loop {
            self.moved += 1;
            let new_name = CString::new(format!("{}.{}", self.name, self.moved));
            let new_name = new_name.map_err(|_| Errno::INVAL)?;
            match rustix::fs::renameat(directory, name, &self.parent, &new_name) {
                Ok(()) => {
                    self.pending.push(new_name);
                    return Ok(());
                }
                // Moving a directory changes its `..` entry, which its mode may forbid.
                Err(Errno::ACCESS) => {
                    rustix::fs::chmodat(directory, name, Mode::RWXU, AtFlags::empty())?;
                    rustix::fs::renameat(directory, name, &self.parent, &new_name)?;
                    self.pending.push(new_name);
                    return Ok(());
                }
                // Left by a removal that was interrupted.
                Err(Errno::NOTEMPTY | Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The type of an entry of a directory, also where the file system does not list it.
fn file_type(directory: &OwnedFd, entry: &DirEntry) -> rustix::io::Result<FileType> {
    match entry.file_type() {
        FileType::Unknown => {
            let name = entry.file_name();
            let stat = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
            Ok(FileType::from_raw_mode(stat.st_mode))
        }
        known => Ok(known),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::setfsuid;
    use std::{
        fs::{self, Permissions},
        os::unix::fs::{PermissionsExt, symlink},
    };

    #[test]
    fn a_path_with_dots_is_resolved_while_other_files_are_renamed() {
        let directory = tempfile::tempdir().unwrap();
        let [kept, one, other] = ["kept", "one", "other"].map(|name| directory.path().join(name));
        fs::create_dir(kept).and_then(|()| fs::create_dir(&one)).unwrap();
        let root = fs::File::open(&directory).unwrap().into();
        let resolver = std::thread::spawn(move || {
            (0..20_000).try_for_each(|_| open_below(&root, "kept/../kept").map(drop))
        });
        while !resolver.is_finished() {
            fs::rename(&one, &other).and_then(|()| fs::rename(&other, &one)).unwrap();
        }
        assert_eq!(resolver.join().unwrap(), Ok(()));
    }

    #[test]
    fn a_hostile_directory_is_removed_and_nothing_beside_it() {
        let directory = tempfile::tempdir().unwrap();
        let kept = directory.path().join("kept");
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "kept").unwrap();
        let root = directory.path().join("root");
        fs::create_dir(&root).unwrap();
        symlink(&kept, root.join("link")).unwrap();
        let closed = root.join("closed");
        fs::create_dir_all(closed.join("inner")).unwrap();
        fs::write(closed.join("inner/file"), "x").unwrap();
        fs::set_permissions(&closed, Permissions::from_mode(0o000)).unwrap();
        // Deeper than any path that a system call accepts.
        let mut deep = rustix::fs::open(&root, OFlags::DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..5000 {
            rustix::fs::mkdirat(&deep, "d", Mode::RWXU).unwrap();
            deep = rustix::fs::openat(&deep, "d", OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        drop(deep);
        remove_directory(directory.path(), "root").unwrap();
        let left: Vec<_> = fs::read_dir(directory.path()).unwrap().collect();
        assert_eq!(left.len(), 1);
        assert_eq!(fs::read_to_string(kept.join("file")).unwrap(), "kept");
    }

    #[test]
    fn a_directory_is_removed_however_its_entries_fall_into_batches() {
        let directory = tempfile::tempdir().unwrap();
        let (root, file) = (directory.path().join("root"), directory.path().join("file"));
        fs::write(&file, "").unwrap();
        // The listing also has `.` and `..`.
        for count in [0, SORTED_ENTRIES_MAX - 2, 2 * SORTED_ENTRIES_MAX + 5] {
            fs::create_dir(&root).unwrap();
            (0..count).for_each(|name| fs::hard_link(&file, root.join(name.to_string())).unwrap());
            remove_directory(directory.path(), "root").unwrap();
            assert!(!root.exists(), "{count} entries");
        }
    }

    #[test]
    fn a_user_can_remove_its_own_read_only_directories() {
        let directory = tempfile::tempdir().unwrap();
        let owner = nix::unistd::Uid::from_raw(match rustix::process::geteuid().as_raw() {
            0 => 65534,
            own => own,
        });
        let paths = ["", "root", "root/mod", "root/mod/inner"].map(|path| {
            let path = directory.path().join(path);
            fs::create_dir_all(&path).unwrap();
            path
        });
        fs::write(paths[3].join("file"), "x").unwrap();
        for path in &paths {
            std::os::unix::fs::chown(path, Some(owner.as_raw()), None).unwrap();
        }
        for path in &paths[2..] {
            fs::set_permissions(path, Permissions::from_mode(0o555)).unwrap();
        }
        // Changes the user of this thread only, which ends with the test.
        std::thread::scope(|scope| {
            let removed = scope.spawn(|| {
                setfsuid(owner);
                remove_directory(directory.path(), "root")
            });
            removed.join().unwrap().unwrap();
        });
        assert!(!paths[1].exists());
    }
}
