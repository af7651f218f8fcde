//! Creates, replaces and removes the names of files. The system calls run on the executor's
//! blocking threads.

use crate::{
    disk::{Disk, UnnamedFile},
    file_system::{BLOB_FILE_TIME, File, FileSystem, FileSystemKind},
};
use bytes::Bytes;
use rustix::io::Errno;
use std::{
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Size of the names of one file's extended attributes (Linux, XATTR_LIST_MAX).
const XATTR_NAMES_BYTES_MAX: usize = 64 << 10;

impl Disk {
    /// Links a file without a name under `path`, with its final mode. Replaces a file that has the
    /// name: the index does not know it.
    ///
    /// # Errors
    /// As linkat(2), renameat(2).
    pub async fn name_unnamed_file(
        &self,
        file: UnnamedFile,
        path: PathBuf,
        mode: u32,
    ) -> io::Result<()> {
        self.run_blocking_with_files(move |files| name_with_mode(files, &file.file, &path, mode))
            .await
    }

    /// The same for a compressed file, which no action reads. Its times say when the blob was last
    /// used, in seconds since 1970.
    ///
    /// # Errors
    /// As [`Self::name_unnamed_file`].
    pub async fn name_compressed_file(
        &self,
        file: UnnamedFile,
        path: PathBuf,
        (mode, last_use): (u32, i64),
    ) -> io::Result<()> {
        self.run_blocking_with_files(move |files| {
            file.file.set_mode(mode)?;
            file.file.set_times(last_use)?;
            name_replacing(files, &file.file, &path)
        })
        .await
    }

    /// Creates a file with these bytes.
    ///
    /// # Errors
    /// As open(2), write(2), linkat(2).
    pub async fn write_named_file(&self, bytes: Bytes, path: PathBuf, mode: u32) -> io::Result<()> {
        self.run_blocking_with_files(move |files| {
            let file = files.create_unnamed(path.parent().ok_or(Errno::INVAL)?)?;
            file.write_all_at(&bytes, 0)?;
            name_with_mode(files, &file, &path, mode)
        })
        .await
    }

    /// Creates a file with the content that lies compressed in another one.
    ///
    /// # Errors
    /// As open(2), linkat(2); `UnexpectedEof` if the compressed file is damaged.
    pub async fn decompress(&self, from: PathBuf, to: PathBuf, mode: u32) -> io::Result<()> {
        self.run_blocking_with_files(move |files| {
            let file = copy_to_unnamed(files, &files.open(&from)?.decompressed()?, &to)?;
            name_with_mode(files, &file, &to, mode)
        })
        .await
    }

    /// Links a file that an action wrote, on the same file system. Keeps its mode and removes its
    /// extended attributes.
    ///
    /// # Errors
    /// As linkat(2), renameat(2), fremovexattr(2).
    pub async fn name_foreign_file(&self, file: File, path: PathBuf) -> io::Result<()> {
        self.run_blocking_with_files(move |files| name_foreign(files, &file, &path)).await
    }

    /// Renames a file within its directory.
    ///
    /// # Errors
    /// As renameat(2).
    pub async fn rename(&self, from: PathBuf, to: PathBuf) -> io::Result<()> {
        self.run_blocking_with_files(move |files| files.rename(&from, &to)).await
    }

    /// Removes a name, if it exists.
    ///
    /// # Errors
    /// As unlink(2).
    pub async fn remove_name(&self, path: PathBuf) -> io::Result<()> {
        self.run_blocking_with_files(move |files| remove_if_present(files, &path)).await
    }

    /// Removes several names, if they exist, in one task.
    ///
    /// # Errors
    /// As unlink(2), the last error. The other names are removed nevertheless.
    pub async fn remove_names(&self, paths: Vec<PathBuf>) -> io::Result<()> {
        self.run_blocking_with_files(move |files| {
            let mut failed = Ok(());
            for path in paths {
                failed = remove_if_present(files, &path).and(failed);
            }
            failed
        })
        .await
    }

    /// Removes a name if it belongs to `file`. Returns false if another file has it.
    ///
    /// # Errors
    /// As unlinkat(2).
    pub async fn remove_name_of(&self, file: Arc<File>, path: PathBuf) -> io::Result<bool> {
        self.run_blocking_with_files(move |files| remove_if_same_inode(files, &file, &path)).await
    }
}

impl FileSystem {
    /// Whether this is the machine's file system and no simulation.
    pub const fn is_real(&self) -> bool {
        matches!(self.kind, FileSystemKind::Real)
    }

    /// Links an open file under `path` with this mode and the times of all blobs. Replaces a file
    /// that has the name. May block.
    ///
    /// # Errors
    /// As fchmod(2), linkat(2), renameat(2).
    pub fn name_blob_file(&self, file: &File, path: &Path, mode: u32) -> io::Result<()> {
        name_with_mode(self, file, path, mode)
    }

    /// Creates an empty file, unless there is one. May block.
    ///
    /// # Errors
    /// As open(2).
    pub fn create_empty_file(&self, path: &Path) -> io::Result<()> {
        let made = match &self.kind {
            FileSystemKind::Real => std::fs::File::create_new(path).map(drop),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.create(path).map(drop),
        };
        made.or_else(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Ok(()),
            _ => Err(error),
        })
    }

    /// Links an open file under `path` and changes nothing else of it. Replaces a file that has the
    /// name. May block.
    ///
    /// # Errors
    /// As linkat(2), renameat(2).
    pub fn name_file_over(&self, file: &File, path: &Path) -> io::Result<()> {
        name_replacing(self, file, path)
    }
}

/// Copies `source` to a file without a name, in the directory of `to`.
fn copy_to_unnamed(files: &FileSystem, source: &File, to: &Path) -> io::Result<File> {
    let file = files.create_unnamed(to.parent().ok_or(Errno::INVAL)?)?;
    file.copy_from(source)?;
    Ok(file)
}

/// Links a file that an action wrote.
fn name_foreign(files: &FileSystem, file: &File, path: &Path) -> io::Result<()> {
    remove_user_xattrs(file)?;
    file.set_times(BLOB_FILE_TIME)?;
    name_replacing(files, file, path)
}

/// Removes the extended attributes that an action may have set.
fn remove_user_xattrs(file: &File) -> io::Result<()> {
    let Some(file) = file.real() else { return Ok(()) };
    let mut names = vec![0; XATTR_NAMES_BYTES_MAX];
    let length = match rustix::fs::flistxattr(file, &mut names[..]) {
        Ok(length) => length,
        // The file system has none.
        Err(Errno::OPNOTSUPP) => 0,
        Err(error) => return Err(error.into()),
    };
    for name in names[..length].split(|&byte| byte == 0).filter(|name| name.starts_with(b"user.")) {
        rustix::fs::fremovexattr(file, name)?;
    }
    Ok(())
}

/// Links an open file with this mode and the times of all blobs.
fn name_with_mode(files: &FileSystem, file: &File, path: &Path, mode: u32) -> io::Result<()> {
    file.set_mode(mode)?;
    file.set_times(BLOB_FILE_TIME)?;
    name_replacing(files, file, path)
}

/// Links an open file, and replaces a file that has the name.
fn name_replacing(files: &FileSystem, file: &File, path: &Path) -> io::Result<()> {
    match files.link_open_file(file, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let mut beside = path.as_os_str().to_owned();
            // The descriptor makes the name unique if two files of one blob are linked at the same
            // time.
            let number = file.real().map_or(0, AsRawFd::as_raw_fd);
            beside.push(format!(".{number}.over"));
            match files.unlink(beside.as_ref()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            files.link_open_file(file, beside.as_ref())?;
            files.rename(beside.as_ref(), path)
        }
        other => other,
    }
}

/// Removes a name, if it exists.
fn remove_if_present(files: &FileSystem, path: &Path) -> io::Result<()> {
    match files.unlink(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Removes a name if it belongs to `file`. The caller keeps others from changing the name
/// meanwhile.
fn remove_if_same_inode(files: &FileSystem, file: &File, path: &Path) -> io::Result<bool> {
    let found = match files.inode_of_path(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        other => other?,
    };
    if found != file.inode()? {
        return Ok(false);
    }
    remove_if_present(files, path).map(|()| true)
}
