//! Who may use the data directory. The node needs write access, and other users must not read the
//! store. The node need not own the directory:
//!
//! | The directory | What the node does |
//! |---|---|
//! | is its own | closes it to other users |
//! | is another user's, and the node is root | becomes its owner, and closes it |
//! | is another user's, or a group's (setgid) | leaves it unchanged, and closes each subdirectory |
//!
//! The last row is a volume of Kubernetes: it belongs to root and to the pod's `fsGroup`. If the
//! mode of the directory changed, the kubelet would change every file of the store at each mount.

use crate::shard::disk_layout::StoreLayout;
use rustix::{
    fs::{Access, AtFlags, CWD},
    io::Errno,
    process::{getegid, geteuid},
};
use std::{
    fs::{self, DirBuilder, Metadata, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown},
    path::{Path, PathBuf},
};

/// Mode of a directory that only its owner may use.
const MODE_PRIVATE: u32 = 0o700;
/// New entries of a directory with this bit get the directory's group.
const SETGID: u32 = 0o2000;
/// Users that are neither the owner nor in the group may enter a directory with this bit.
const OTHERS_ENTER: u32 = 0o001;

impl StoreLayout {
    /// Checks that this process may use the directory and the store in it, or may create it.
    /// Changes nothing.
    ///
    /// # Errors
    /// `PermissionDenied` or `ReadOnlyFilesystem`, with the cause and the fix as its message.
    pub fn check_access(&self) -> io::Result<()> {
        let root = std::path::absolute(self.root())?;
        let nearest = root.ancestors().find(|path| path.exists()).unwrap_or(&root);
        if nearest != root {
            return check_creation(&root, nearest);
        }
        self.check_entry(&root)?;
        if !self.exists() {
            return Ok(());
        }
        for entry in self.subdirectories().into_iter().chain(self.rewritten_files()) {
            self.check_entry(&entry)?;
        }
        // Blob files are never written again, and every user may read them.
        for directory in [self.segments_directory(), self.blobs_directory()] {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                self.check_entry(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Refuses a file or directory of the store that this process may not change.
    fn check_entry(&self, path: &Path) -> io::Result<()> {
        let Ok(metadata) = path.metadata() else { return Ok(()) };
        let enter = if metadata.is_dir() { Access::EXEC_OK } else { Access::empty() };
        match access(path, Access::READ_OK | Access::WRITE_OK | enter) {
            Err(Errno::ROFS) => Err(read_only_error()),
            Err(Errno::ACCESS) if !is_own(&metadata) => {
                Err(self.ownership_error(path, &metadata, "may not modify it"))
            }
            // The operation that needs the entry reports any other error.
            _ => Ok(()),
        }
    }

    /// Closes the directory to other users if it belongs to this process's user alone.
    pub(crate) fn close_own_root(&self) -> io::Result<()> {
        let metadata = self.root().metadata()?;
        if is_own(&metadata) && metadata.mode() & SETGID == 0 {
            set_private(self.root())?;
        }
        Ok(())
    }

    /// Makes a locked store private to this process's user, as a node does at each start. Returns
    /// the previous owner if root has taken over the directory of another user.
    ///
    /// # Errors
    /// As mkdir(2), chmod(2); or other users could still read the store.
    pub fn make_private(&self) -> io::Result<Option<u32>> {
        let before = self.root().metadata()?;
        // A sandbox is built without root's capabilities, so it reaches only root's directories.
        // The attempt fails without CAP_CHOWN, and on NFS with root_squash.
        let is_taken = geteuid().is_root() && take_ownership(self.root()).is_ok();
        if is_taken {
            set_private(self.root())?;
        }
        let is_root_open = self.root().metadata()?.mode() & OTHERS_ENTER != 0;
        for directory in self.subdirectories() {
            self.close_subdirectory(&directory, is_root_open)?;
        }
        Ok((is_taken && !is_own(&before)).then_some(before.uid()))
    }

    fn close_subdirectory(&self, directory: &Path, is_root_open: bool) -> io::Result<()> {
        let metadata = match directory.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => metadata,
            // Root must not change whatever a symlink of the previous owner points to.
            Ok(_) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // Its owner would create it with the default mode, and with the group of the parent.
            Err(_) if self.root().metadata()?.mode() & 0o7777 != MODE_PRIVATE => {
                return create_private_directory(directory);
            }
            Err(_) => return Ok(()),
        };
        if take_ownership(directory).is_ok() || is_own(&metadata) {
            return set_private(directory);
        }
        if fs::remove_dir(directory).is_ok() {
            return create_private_directory(directory);
        }
        if is_root_open && metadata.mode() & OTHERS_ENTER != 0 {
            return Err(self.ownership_error(
                directory,
                &metadata,
                "can't restrict its permissions",
            ));
        }
        Ok(())
    }

    fn subdirectories(&self) -> Vec<PathBuf> {
        let others = [
            self.segments_directory(),
            self.blobs_directory(),
            self.exec_directory(),
            self.input_cache_directory(),
            self.images_directory(),
            self.trash_directory(),
        ];
        others.into_iter().chain(self.history_directories()).collect()
    }

    /// The node's own files that tell of its users.
    pub(crate) fn history_directories(&self) -> [PathBuf; 4] {
        ["backlog", "builds", "invocations", "findings"].map(|name| self.root().join(name))
    }

    fn rewritten_files(&self) -> [PathBuf; 3] {
        [self.root().join("FORMAT"), self.lock_path(), self.retention_path()]
    }

    fn ownership_error(&self, path: &Path, metadata: &Metadata, problem: &str) -> io::Error {
        let message = format!(
            "{} belongs to user {}, and user {} {problem}; if the directory is meant for this \
             node, run as root `chown -R {} {}`, otherwise use another directory (store.directory, \
             --data)",
            path.display(),
            metadata.uid(),
            geteuid().as_raw(),
            own_ids(),
            shell_word(self.root()),
        );
        io::Error::new(io::ErrorKind::PermissionDenied, message)
    }
}

/// Creates a directory that only this process's user may use, unless it exists.
pub(crate) fn create_private_directory(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(MODE_PRIVATE).create(directory)
}

/// Checks that `root` can be created below `nearest`, the last directory of its path that exists.
fn check_creation(root: &Path, nearest: &Path) -> io::Result<()> {
    let (user, shown) = (geteuid().as_raw(), nearest.display());
    let (problem, command) = match access(nearest, Access::WRITE_OK) {
        _ if !nearest.is_dir() => return Ok(()),
        _ if access(nearest, Access::EXEC_OK) == Err(Errno::ACCESS) => {
            (format!("may not enter {shown}"), format!("chmod o+x {}", shell_word(nearest)))
        }
        Err(Errno::ROFS) => return Err(read_only_error()),
        Err(Errno::ACCESS) => {
            let (root, ids) = (shell_word(root), own_ids());
            (
                format!("may not create it in {shown}"),
                format!("mkdir -p {root} && chown {ids} {root}"),
            )
        }
        _ => return Ok(()),
    };
    let message = format!(
        "user {user} {problem}; run as root `{command}`, or use another directory \
         (store.directory, --data)"
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

fn read_only_error() -> io::Error {
    let message = "its file system is read-only for this process; mount a volume there, add it to \
        ReadWritePaths= of the systemd unit, or use another directory (store.directory, --data)";
    io::Error::new(io::ErrorKind::ReadOnlyFilesystem, message)
}

fn access(path: &Path, access: Access) -> Result<(), Errno> {
    rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS)
}

fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == geteuid().as_raw()
}

/// Gives a directory to root. Other users keep the group through which they share a volume.
fn take_ownership(directory: &Path) -> io::Result<()> {
    if !geteuid().is_root() {
        return Err(Errno::PERM.into());
    }
    chown(directory, Some(0), Some(getegid().as_raw()))
}

fn set_private(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, Permissions::from_mode(MODE_PRIVATE))
}

/// `USER:GROUP` of this process, for chown(1).
fn own_ids() -> String {
    format!("{}:{}", geteuid().as_raw(), getegid().as_raw())
}

/// A path as one word of a shell command. Symlinks are resolved: `chown -R` does not follow them.
fn shell_word(path: &Path) -> String {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let text = path.to_string_lossy();
    match text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c)) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
