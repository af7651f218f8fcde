//! The system calls that the store makes on files, one function for each, so that a simulation can
//! replace them. All may block.

#[cfg(any(test, feature = "simulation"))]
use crate::simulated::{SimulatedFile, SimulatedMachine};
use crate::{
    compressed_file::CompressedLayout,
    device::{Device, is_unreadable, with_retry},
    direct_writer::{read_direct_at, reopen_direct},
    executor,
};
use base::{
    digest::{Digest, DigestFunction, Hasher},
    limits::BLOB_READ_BYTES,
};
use bytes::Bytes;
use rustix::{
    fs::{Advice, AtFlags, CWD, Mode, OFlags, Timespec, Timestamps},
    io::{Errno, ReadWriteFlags},
};
use std::{
    ffi::OsString,
    fs,
    io::{self, IoSlice, IoSliceMut},
    ops::Range,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, MetadataExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

/// The times of the files that actions read, 2000-01-01. What an action sees of an input must not
/// depend on when it was uploaded.
pub const BLOB_FILE_TIME: i64 = 946_684_800;

/// The file system of a machine or of a simulation. Cheap to clone.
#[derive(Clone, Debug)]
pub struct FileSystem {
    pub(crate) kind: FileSystemKind,
    /// Set for the files of a disk in service.
    pub(crate) device: Option<Device>,
}

#[derive(Clone, Debug)]
pub(crate) enum FileSystemKind {
    Real,
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedMachine),
}

/// An open file.
#[derive(Debug)]
pub struct File {
    kind: FileKind,
    /// Set if the content lies compressed: reads return it as it was.
    compressed: Option<Arc<CompressedLayout>>,
    /// Whether reads bypass the page cache, and so have to be aligned.
    is_direct: bool,
    device: Option<Device>,
}

#[derive(Debug)]
enum FileKind {
    Real(fs::File),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedFile),
}

/// An entry of a directory. The times are in seconds since 1970.
#[derive(Debug)]
pub struct DirectoryEntry {
    /// The name within its directory.
    pub name: OsString,
    /// The size in bytes.
    pub length: u64,
    /// The time of the last status change.
    pub ctime: i64,
    /// The time of the last modification.
    pub mtime: i64,
}

/// What an unprivileged process can still use of a file system.
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    /// Bytes for the content of files.
    pub bytes: u64,
    /// `None` if the file system does not count files.
    pub files: Option<u64>,
    /// The size of the whole file system.
    pub total_bytes: u64,
    /// All its inodes; 0 if it does not count them.
    pub total_files: u64,
}

impl FileSystem {
    /// The file system of this machine.
    #[must_use]
    pub const fn real() -> Self {
        Self { kind: FileSystemKind::Real, device: None }
    }

    /// The file system of a simulated machine.
    #[cfg(any(test, feature = "simulation"))]
    pub const fn simulated(world: SimulatedMachine) -> Self {
        Self { kind: FileSystemKind::Simulated(world), device: None }
    }

    /// The same file system, for the files of one disk.
    #[must_use]
    pub fn on_device(&self, device: Device) -> Self {
        Self { kind: self.kind.clone(), device: Some(device) }
    }

    /// The disk of these files, if it is known.
    pub const fn device(&self) -> Option<&Device> {
        self.device.as_ref()
    }

    /// Reports the error of a call on `path` to the disk.
    fn checked<T>(&self, path: &Path, outcome: io::Result<T>) -> io::Result<T> {
        outcome.inspect_err(|error| self.device.iter().for_each(|it| it.note_error(path, error)))
    }

    fn opened(&self, path: &Path, file: io::Result<File>) -> io::Result<File> {
        self.checked(path, file).map(|file| file.on_device(self.device.clone()))
    }

    /// Wall time, to compare with the times of files.
    pub fn wall_time(&self) -> SystemTime {
        match &self.kind {
            FileSystemKind::Real => base::clock::Clock::start().wall_time(),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.wall_time(),
        }
    }

    /// open(2) for reading.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        let file = with_retry(|| match &self.kind {
            FileSystemKind::Real => fs::File::open(path).map(File::from),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.open(path).map(File::simulated),
        });
        self.opened(path, file)
    }

    /// open(2) of an existing file for writing.
    pub fn open_to_write(&self, path: &Path) -> io::Result<File> {
        let file = match &self.kind {
            FileSystemKind::Real => fs::OpenOptions::new().write(true).open(path).map(File::from),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.open(path).map(File::simulated),
        };
        self.opened(path, file)
    }

    /// open(2) of a new file for writing, with mode 0600.
    pub fn create(&self, path: &Path) -> io::Result<File> {
        let file = match &self.kind {
            FileSystemKind::Real => create_private(path, OFlags::CREATE | OFlags::EXCL),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.create(path).map(File::simulated),
        };
        self.opened(path, file)
    }

    /// open(2) with O_TMPFILE: a file without a name, with mode 0600.
    pub fn create_unnamed(&self, directory: &Path) -> io::Result<File> {
        let file = match &self.kind {
            FileSystemKind::Real => create_private(directory, OFlags::TMPFILE),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.create_unnamed().map(File::simulated),
        };
        self.opened(directory, file)
    }

    /// Opens the same file again for reading.
    pub fn reopen(&self, file: &File) -> io::Result<File> {
        let reopened = match &file.kind {
            FileKind::Real(file) => fs::File::open(proc_path(file)).map(File::from),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.reopen().map(File::simulated),
        };
        file.checked(reopened).map(|reopened| reopened.on_device(file.device.clone()))
    }

    /// As [`Self::reopen`], for reads that bypass the page cache and block.
    pub fn reopen_direct(&self, file: &File) -> io::Result<File> {
        let mut reopened = match &file.kind {
            FileKind::Real(real) => {
                let mut direct = File::from(reopen_direct(real, OFlags::RDONLY)?);
                direct.is_direct = true;
                direct.on_device(file.device.clone())
            }
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(_) => self.reopen(file)?,
        };
        reopened.compressed.clone_from(&file.compressed);
        Ok(reopened)
    }

    /// readdir(3), and stat(2) of each entry. An entry with an unreadable inode has only its name.
    pub fn list_directory(
        &self,
        directory: &Path,
        each: &mut dyn FnMut(DirectoryEntry) -> io::Result<()>,
    ) -> io::Result<()> {
        match &self.kind {
            FileSystemKind::Real => {
                for entry in self.checked(directory, with_retry(|| fs::read_dir(directory)))? {
                    let entry = self.checked(directory, entry)?;
                    let name = entry.file_name();
                    let [length, ctime, mtime] = match with_retry(|| entry.metadata()) {
                        Ok(stat) => [stat.len().cast_signed(), stat.ctime(), stat.mtime()],
                        Err(error) if is_unreadable(&error) => {
                            self.checked(&entry.path(), Err(error)).unwrap_or_default()
                        }
                        Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                        Err(error) => return Err(error),
                    };
                    each(DirectoryEntry { name, length: length.cast_unsigned(), ctime, mtime })?;
                }
                Ok(())
            }
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => {
                with_retry(|| world.list(directory))?.into_iter().try_for_each(each)
            }
        }
    }

    /// linkat(2) of an open file.
    pub(crate) fn link_open_file(&self, file: &File, path: &Path) -> io::Result<()> {
        let linked = match &file.kind {
            FileKind::Real(file) => {
                let (from, follow) = (proc_path(file), AtFlags::SYMLINK_FOLLOW);
                rustix::fs::linkat(CWD, &from, CWD, path, follow).map_err(io::Error::from)
            }
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.link(path),
        };
        self.checked(path, linked)
    }

    /// rename(2), within one directory.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let renamed = match &self.kind {
            FileSystemKind::Real => fs::rename(from, to),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.rename(from, to),
        };
        self.checked(to, renamed)
    }

    /// unlink(2).
    pub fn unlink(&self, path: &Path) -> io::Result<()> {
        let removed = match &self.kind {
            FileSystemKind::Real => fs::remove_file(path),
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.unlink(path),
        };
        self.checked(path, removed)
    }

    /// Device and inode of the file with this name.
    pub(crate) fn inode_of_path(&self, path: &Path) -> io::Result<(u64, u64)> {
        match &self.kind {
            FileSystemKind::Real => {
                fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
            }
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.inode_identity(path),
        }
    }

    /// What is free where a directory lies.
    ///
    /// # Errors
    /// As statvfs(3).
    pub fn free_space(&self, directory: &Path) -> io::Result<FreeSpace> {
        match &self.kind {
            FileSystemKind::Real => {
                let stat = rustix::fs::statvfs(directory)?;
                Ok(FreeSpace {
                    bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
                    files: (stat.f_files > 0).then_some(stat.f_favail),
                    total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
                    total_files: stat.f_files,
                })
            }
            #[cfg(any(test, feature = "simulation"))]
            FileSystemKind::Simulated(world) => world.free_space(),
        }
    }
}

impl From<fs::File> for File {
    fn from(file: fs::File) -> Self {
        Self { kind: FileKind::Real(file), compressed: None, is_direct: false, device: None }
    }
}

impl Drop for File {
    /// The last close of a deleted file writes to its disk. A core leaves that to a blocking thread
    /// if the disk may hang.
    fn drop(&mut self) {
        if let Some(device) = self.device.as_ref().filter(|device| device.is_slow())
            && let Some(Ok(last)) = self.descriptor().map(fs::File::try_clone)
        {
            executor::close_in_background(device.number(), last);
        }
    }
}

impl File {
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) const fn simulated(handle: SimulatedFile) -> Self {
        Self { kind: FileKind::Simulated(handle), compressed: None, is_direct: false, device: None }
    }

    pub(crate) fn on_device(mut self, device: Option<Device>) -> Self {
        self.device = device;
        self
    }

    /// The disk of this file, if it was opened as a file of one.
    pub const fn device(&self) -> Option<&Device> {
        self.device.as_ref()
    }

    /// The file system that has this file.
    pub(crate) fn file_system(&self) -> FileSystem {
        let kind = match &self.kind {
            FileKind::Real(_) => FileSystemKind::Real,
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => FileSystemKind::Simulated(handle.machine()),
        };
        FileSystem { kind, device: self.device.clone() }
    }

    /// Reports the error of a call on this file to its disk.
    pub(crate) fn checked<T>(&self, outcome: io::Result<T>) -> io::Result<T> {
        if let (Err(error), Some(device)) = (&outcome, &self.device) {
            let path = self.descriptor().and_then(|file| fs::read_link(proc_path(file)).ok());
            device.note_error(&path.unwrap_or_default(), error);
        }
        outcome
    }

    /// The same file, for reading the content that lies compressed in it. If its table is damaged,
    /// it has no content.
    pub fn decompressed(&self) -> io::Result<Self> {
        let mut file = self.duplicate()?;
        file.compressed = Some(Arc::new(CompressedLayout::read(self)?));
        Ok(file)
    }

    /// How the content lies in a compressed file that was opened for it.
    pub fn compressed_layout(&self) -> Option<&CompressedLayout> {
        self.compressed.as_deref()
    }

    /// The kernel's file, if reads return what lies in it; `None` in a simulation.
    pub(crate) const fn real(&self) -> Option<&fs::File> {
        if self.compressed.is_some() || self.is_direct { None } else { self.descriptor() }
    }

    const fn descriptor(&self) -> Option<&fs::File> {
        match &self.kind {
            FileKind::Real(file) => Some(file),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(_) => None,
        }
    }

    /// preadv2(2) with RWF_NOWAIT: reads what is in the page cache, at most as much as one call
    /// returns. Compressed content has to be read by a thread that may be busy for a while.
    pub(crate) fn read_cached_at(&self, into: &mut [u8], position: u64) -> Result<usize, Errno> {
        match &self.kind {
            _ if self.compressed.is_some() || self.is_direct => Err(Errno::AGAIN),
            FileKind::Real(file) => {
                let mut slices = [IoSliceMut::new(into)];
                rustix::io::preadv2(file, &mut slices, position, ReadWriteFlags::NOWAIT)
            }
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.read_cached_at(into, position),
        }
    }

    /// Fills `into` with the bytes from `position` on.
    ///
    /// # Errors
    /// As pread(2); `UnexpectedEof` if the file is shorter, or damaged compressed content.
    pub fn read_exact_at(&self, into: &mut [u8], position: u64) -> io::Result<()> {
        match &self.compressed {
            Some(content) => {
                content.read_content(into, position, |into, at| self.read_stored(into, at))
            }
            None => self.read_stored(into, position),
        }
    }

    /// The same for what lies in the file.
    fn read_stored(&self, into: &mut [u8], position: u64) -> io::Result<()> {
        self.checked(with_retry(|| match &self.kind {
            FileKind::Real(file) if self.is_direct => read_direct_at(file, into, position),
            FileKind::Real(file) => file.read_exact_at(into, position),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.read_exact_at(into, position),
        }))
    }

    /// Reads `range` in pieces and passes each to `take`.
    ///
    /// # Errors
    /// As pread(2); `UnexpectedEof` if the file ends before the range does; the errors of `take`.
    pub fn read_pieces<E: From<io::Error>>(
        &self,
        range: Range<u64>,
        mut take: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut buffer, mut position) = (vec![0; BLOB_READ_BYTES], range.start);
        while position < range.end {
            let length = (range.end - position).min(BLOB_READ_BYTES as u64);
            let piece = &mut buffer[..length as usize];
            self.read_exact_at(piece, position)?;
            take(piece)?;
            position += length;
        }
        Ok(())
    }

    /// Reads the whole file in pieces, passes each to `take`, and returns the digest of all by
    /// `function`.
    ///
    /// # Errors
    /// As [`Self::read_pieces`].
    pub fn hash_content<E: From<io::Error>>(
        &self,
        function: DigestFunction,
        mut take: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Digest, E> {
        let mut hasher = Hasher::new(function);
        self.read_pieces(0..self.length()?, |piece| {
            hasher.update(piece);
            take(piece)
        })?;
        Ok(hasher.finish())
    }

    /// Writes all of `bytes` at `position`.
    pub fn write_all_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.checked(match &self.kind {
            FileKind::Real(file) => file.write_all_at(bytes, position),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.write_all_at(bytes, position),
        })
    }

    /// Writes `pieces` one behind the other, from `position` on.
    pub fn write_pieces_at(&self, pieces: &[Bytes], position: u64) -> io::Result<()> {
        self.checked(match &self.kind {
            FileKind::Real(file) => write_pieces_at(file, pieces, position),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.write_all_at(&pieces.concat(), position),
        })
    }

    /// The length of what reads return, in bytes.
    ///
    /// # Errors
    /// As fstat(2).
    pub fn length(&self) -> io::Result<u64> {
        if let Some(content) = &self.compressed {
            return Ok(content.size());
        }
        self.checked(with_retry(|| match &self.kind {
            FileKind::Real(file) => file.metadata().map(|metadata| metadata.len()),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.length(),
        }))
    }

    /// When the content changed last, in seconds since 1970.
    pub fn mtime(&self) -> io::Result<i64> {
        self.checked(with_retry(|| match &self.kind {
            FileKind::Real(file) => file.metadata().map(|metadata| metadata.mtime()),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.mtime(),
        }))
    }

    /// Device and inode.
    pub fn inode(&self) -> io::Result<(u64, u64)> {
        self.checked(with_retry(|| match &self.kind {
            FileKind::Real(file) => {
                file.metadata().map(|metadata| (metadata.dev(), metadata.ino()))
            }
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.inode_identity(),
        }))
    }

    /// The number of names that the file has.
    pub fn link_count(&self) -> io::Result<u64> {
        match &self.kind {
            FileKind::Real(file) => file.metadata().map(|metadata| metadata.nlink()),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.link_count(),
        }
    }

    /// ftruncate(2).
    pub fn set_length(&self, length: u64) -> io::Result<()> {
        match &self.kind {
            FileKind::Real(file) => file.set_len(length),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.set_length(length),
        }
    }

    /// fdatasync(2).
    pub fn fdatasync(&self) -> io::Result<()> {
        self.checked(match &self.kind {
            FileKind::Real(file) => file.sync_data(),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.sync(),
        })
    }

    /// fsync(2) of a directory.
    pub fn fsync_directory(&self) -> io::Result<()> {
        self.checked(match &self.kind {
            FileKind::Real(file) => file.sync_all(),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.sync_names(),
        })
    }

    /// syncfs(2).
    pub fn sync_file_system(&self) -> io::Result<()> {
        let synced = match &self.kind {
            FileKind::Real(file) => rustix::fs::syncfs(file).map_err(io::Error::from),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.sync_file_system(),
        };
        self.device.iter().for_each(|device| device.count_sync(synced.is_err()));
        self.checked(synced)
    }

    /// posix_fadvise(2) for everything from `position` on: `DontNeed` drops clean pages, `WillNeed`
    /// starts to read them. Mapped pages stay.
    pub fn advise(&self, position: u64, advice: Advice) {
        match &self.kind {
            FileKind::Real(file) => drop(rustix::fs::fadvise(file, position, None, advice)),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) if advice == Advice::DontNeed => handle.drop_page_cache(),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(_) => {}
        }
    }

    /// dup(2). Reads return what lies in the file.
    pub fn duplicate(&self) -> io::Result<Self> {
        let kind = match &self.kind {
            FileKind::Real(file) => FileKind::Real(file.try_clone()?),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => FileKind::Simulated(handle.clone()),
        };
        Ok(Self { kind, compressed: None, is_direct: self.is_direct, device: self.device.clone() })
    }

    /// fchmod(2).
    pub fn set_mode(&self, mode: u32) -> io::Result<()> {
        match &self.kind {
            FileKind::Real(file) => file.set_permissions(fs::Permissions::from_mode(mode)),
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.change_status(),
        }
    }

    /// Sets the times of access and modification, in seconds since 1970.
    pub(crate) fn set_times(&self, seconds: i64) -> io::Result<()> {
        match &self.kind {
            FileKind::Real(file) => {
                let time = Timespec { tv_sec: seconds, tv_nsec: 0 };
                let times = Timestamps { last_access: time, last_modification: time };
                Ok(rustix::fs::futimens(file, &times)?)
            }
            #[cfg(any(test, feature = "simulation"))]
            FileKind::Simulated(handle) => handle.set_mtime(seconds),
        }
    }

    /// Appends the content of `source`.
    pub(crate) fn copy_from(&self, source: &Self) -> io::Result<()> {
        if source.compressed.is_some() {
            let mut position = 0;
            return source.read_pieces(0..source.length()?, |piece| {
                self.write_all_at(piece, position)?;
                position += piece.len() as u64;
                Ok(())
            });
        }
        match (&self.kind, &source.kind) {
            (FileKind::Real(file), FileKind::Real(source)) => {
                let (mut from, mut to): (&fs::File, &fs::File) = (source, file);
                io::copy(&mut from, &mut to).map(drop)
            }
            #[cfg(any(test, feature = "simulation"))]
            (_, FileKind::Simulated(source)) => self.write_all_at(&source.read_all()?, 0),
            #[cfg(any(test, feature = "simulation"))]
            (FileKind::Simulated(_), FileKind::Real(_)) => {
                Err(io::ErrorKind::CrossesDevices.into())
            }
        }
    }
}

fn create_private(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::WRONLY | OFlags::CLOEXEC;
    Ok(fs::File::from(rustix::fs::open(path, flags, Mode::from_raw_mode(0o600))?).into())
}

pub(crate) fn proc_path(file: &fs::File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn write_pieces_at(file: &fs::File, pieces: &[Bytes], mut position: u64) -> io::Result<()> {
    let mut slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut left = &mut slices[..];
    // Removes those without bytes.
    IoSlice::advance_slices(&mut left, 0);
    while !left.is_empty() {
        match rustix::io::pwritev(file, left, position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut left, written);
                position += written as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
