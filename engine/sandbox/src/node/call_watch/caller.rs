//! Access to a thread that is stopped in a watched call: its memory, descriptors and paths.
//!
//! The node may do this without `CAP_SYS_PTRACE`, because it owns the sandbox's user namespace.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, BorrowedFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::FileExt},
    },
    path::{Path, PathBuf},
};

use nix::libc;
use rustix::{
    fs::{AtFlags, Mode, OFlags, ResolveFlags, Stat},
    io::Errno,
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};

use crate::sys;

/// The thread of one call.
pub(super) struct Caller<'a> {
    listener: BorrowedFd<'a>,
    call: &'a libc::seccomp_notif,
    /// Its directory in /proc.
    directory: OwnedFd,
}

impl<'a> Caller<'a> {
    pub(super) fn open(
        listener: BorrowedFd<'a>,
        call: &'a libc::seccomp_notif,
    ) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(format!("/proc/{}", call.pid), flags, Mode::empty())?;
        // Otherwise the pid might be that of another process by now.
        sys::ensure_call_waits(listener, call.id)?;
        Ok(Self { listener, call, directory })
    }

    fn open_entry(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.directory, name, flags, Mode::empty())?.into())
    }

    /// Its address space, as a file.
    pub(super) fn memory(&self) -> io::Result<File> {
        self.open_entry("mem", OFlags::RDWR)
    }

    /// The file behind one of its descriptors; `None` if that is not open.
    pub(super) fn stat(&self, descriptor: i32) -> io::Result<Option<Stat>> {
        match rustix::fs::statat(&self.directory, format!("fd/{descriptor}"), AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(None),
            stat => Ok(Some(stat?)),
        }
    }

    /// A duplicate of one of its descriptors, which has to be of the file `expected`.
    pub(super) fn duplicate(&self, descriptor: i32, expected: &Stat) -> io::Result<File> {
        let open = |pid| pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty());
        // Only the first thread of a process has a pidfd.
        let process = match open(self.call.pid.cast_signed()) {
            Ok(process) => process,
            Err(_) => open(status_field(&self.status()?, "Tgid:", 10)? as i32)?,
        };
        sys::ensure_call_waits(self.listener, self.call.id)?;
        let file = pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty())?;
        let found = rustix::fs::fstat(&file)?;
        match (found.st_dev, found.st_ino) == (expected.st_dev, expected.st_ino) {
            true => Ok(file.into()),
            false => Err(Errno::BADF.into()),
        }
    }

    /// Opens the path at `address`, relative to its descriptor `at`, with `O_PATH` and `flags`.
    /// `None` if the caller will not find it either.
    pub(super) fn look_up(
        &self,
        at: i32,
        address: u64,
        flags: OFlags,
    ) -> io::Result<Option<OwnedFd>> {
        self.open_path(&self.read_path(at, address)?, flags)
    }

    /// As [`Self::look_up`], for the directory that has the last name of the path.
    pub(super) fn look_up_parent(&self, at: i32, address: u64) -> io::Result<Option<OwnedFd>> {
        let path = self.read_path(at, address)?;
        path.parent().map_or(Ok(None), |parent| self.open_path(parent, OFlags::DIRECTORY))
    }

    /// The absolute form of the path at `address`.
    fn read_path(&self, at: i32, address: u64) -> io::Result<PathBuf> {
        let mut bytes = [0; libc::PATH_MAX as usize];
        // The read ends early where the mapping does.
        let length = self.memory()?.read_at(&mut bytes, address)?;
        let length =
            bytes[..length].iter().position(|byte| *byte == 0).ok_or(Errno::NAMETOOLONG)?;
        let mut path = PathBuf::from(OsStr::from_bytes(&bytes[..length]));
        if path.is_relative() {
            let link = if at == libc::AT_FDCWD { "cwd".to_owned() } else { format!("fd/{at}") };
            let base = rustix::fs::readlinkat(&self.directory, link, Vec::new())?;
            path = Path::new(OsStr::from_bytes(base.as_bytes())).join(path);
        }
        Ok(path)
    }

    fn open_path(&self, path: &Path, flags: OFlags) -> io::Result<Option<OwnedFd>> {
        let root = self.open_entry("root", OFlags::PATH)?;
        let open = |resolve| {
            let flags = flags | OFlags::PATH | OFlags::CLOEXEC;
            rustix::fs::openat2(&root, path, flags, Mode::empty(), resolve | ResolveFlags::IN_ROOT)
        };
        match open(ResolveFlags::NO_SYMLINKS) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => Ok(None),
            // Behind a symlink, a missing file proves nothing: /proc/self does not exist for the
            // node.
            Err(Errno::LOOP) => Ok(Some(open(ResolveFlags::NO_MAGICLINKS)?)),
            file => Ok(Some(file?)),
        }
    }

    /// Whether a signal waits for one of its handlers.
    pub(super) fn has_pending_signal(&self) -> io::Result<bool> {
        let status = self.status()?;
        let mask = |name| status_field(&status, name, 16);
        Ok((mask("SigPnd:")? | mask("ShdPnd:")?) & mask("SigCgt:")? & !mask("SigBlk:")? != 0)
    }

    fn status(&self) -> io::Result<String> {
        let mut bytes = Vec::with_capacity(4096);
        io::Read::read_to_end(&mut self.open_entry("status", OFlags::RDONLY)?, &mut bytes)?;
        // The name of a thread may be any bytes.
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn status_field(status: &str, name: &str, radix: u32) -> io::Result<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    let value = value.and_then(|value| u64::from_str_radix(value.trim(), radix).ok());
    value.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The path of an open file in its own mount namespace.
pub(super) fn path_of(file: BorrowedFd<'_>) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}
