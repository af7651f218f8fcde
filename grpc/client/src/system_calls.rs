//! The system calls that differ between Unix and Windows.

pub(crate) use self::current::*;

#[cfg(unix)]
mod current {
    use std::{
        fs::{self, File, Metadata},
        io,
        os::{
            fd::AsFd,
            unix::fs::{
                DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown,
            },
        },
        path::Path,
    };

    pub(crate) use std::os::unix::fs::symlink;

    pub(crate) fn mode_of(file: &Metadata) -> u32 {
        file.permissions().mode()
    }

    pub(crate) fn create_file(path: &Path, mode: u32) -> io::Result<File> {
        File::options().write(true).create_new(true).mode(mode).open(path)
    }

    pub(crate) fn create_private_directories(path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    /// Creates a directory in which all users of its parent can write, such as root in a container
    /// and the owner of a checkout.
    pub(crate) fn create_directory_like_parent(path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        let parent = fs::metadata(path.parent().unwrap_or(path))?;
        fs::create_dir(path)?;
        // Only root may do this, and some shared file systems have neither owners nor modes.
        let _ = chown(path, Some(parent.uid()), Some(parent.gid()));
        let _ = fs::set_permissions(path, parent.permissions());
        Ok(())
    }

    /// Whether standard input is a terminal or /dev/null.
    pub(crate) fn is_input_a_device() -> bool {
        let input = io::stdin().as_fd().try_clone_to_owned().map(File::from);
        input.and_then(|it| it.metadata()).is_ok_and(|it| it.file_type().is_char_device())
    }
}

/// Files have no modes, and inherit the access list of their directory. That of a user's profile
/// admits no other user.
#[cfg(windows)]
mod current {
    use std::{
        fs::{File, Metadata},
        io::{self, IsTerminal},
        os::windows::fs::{symlink_dir, symlink_file},
        path::Path,
    };

    pub(crate) use std::fs::{
        create_dir_all as create_directory_like_parent,
        create_dir_all as create_private_directories,
    };

    pub(crate) fn symlink(target: &str, path: &Path) -> io::Result<()> {
        let target = target.replace('/', "\\");
        match path.with_file_name(&target).is_dir() {
            true => symlink_dir(target, path),
            false => symlink_file(target, path),
        }
    }

    pub(crate) fn mode_of(_: &Metadata) -> u32 {
        0
    }

    pub(crate) fn create_file(path: &Path, _mode: u32) -> io::Result<File> {
        File::create_new(path)
    }

    pub(crate) fn is_input_a_device() -> bool {
        io::stdin().is_terminal()
    }
}
