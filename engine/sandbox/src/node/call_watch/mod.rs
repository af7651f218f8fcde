//! Examines the system calls of an action that an overlay may answer differently than a plain
//! directory. The sandbox's filter ([`crate::seccomp::watched_calls`]) stops each such call, and
//! the thread that waits for the action decides:
//!
//! 1. If the call does not concern the overlay, or the overlay is faithful to it, it continues.
//! 2. If only the file system of a layer refuses it, the node makes it instead ([`emulation`]).
//! 3. Otherwise, and whenever the node can't tell, the run has diverged, and is killed.
//!
//! A signal can interrupt a stopped call, which then fails with `EINTR`. That is a divergence too.
//! The kernel numbers the calls of a filter consecutively, so a missing number shows it.
//!
//! This is no security barrier. An action that races with these checks only misleads itself.

mod caller;
mod emulation;

use std::{
    fmt, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
};

use nix::libc;
use rustix::{
    fs::{FileType, Mode, OFlags, ResolveFlags, Stat},
    io::Errno,
};

use crate::{
    node::call_watch::caller::Caller,
    overlay::marks::{is_impure, is_merged},
    seccomp::watched_calls::{CHECKPOINT, SYS_RENAMEAT, UNNAMED_FILE, native_arch},
    sys,
};

/// Why a run on an overlay may differ from one in a plain directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Divergence {
    /// An input was written, renamed, replaced or removed.
    #[error("it changed the input {0:?}")]
    ChangedInput(PathBuf),
    /// The overlay caches the inode numbers of linked inputs in a new directory, and a further link
    /// does not update them. A listing would then show a wrong number.
    #[error("it linked several inputs into a new directory")]
    LinkedInputs,
    /// Layers in memory don't support `O_DIRECT`.
    #[error("it used direct I/O")]
    DirectIo,
    /// Overlays support `O_TMPFILE` from Linux 6.10.
    #[error("it created an unnamed file")]
    UnnamedFile,
    /// Such programs may fail on 64-bit inode numbers.
    #[error("it ran a 32-bit program")]
    CompatProgram,
    /// A process can have only one filter with a listener.
    #[error("it installed a seccomp filter with a listener")]
    SeccompListener,
    /// The only kind that another run is unlikely to repeat.
    #[error("a signal interrupted a system call that the node was examining")]
    Interrupted,
    /// For example, the caller's memory or its path can't be read.
    #[error("the node could not examine a system call: {0}")]
    Unexamined(String),
}

/// What the node knows about the overlay of a running action.
pub struct WatchedOverlay {
    /// The device number of its files.
    pub device: u64,
    /// Where the action sees its root.
    pub exec_root: PathBuf,
    /// That root in the upper layer.
    pub changes: Arc<OwnedFd>,
    /// Whether a path below that root is a directory of the inputs.
    pub is_input_directory: Box<dyn Fn(&Path) -> bool + Send + Sync>,
    /// The data of larger files is always on the disk of the upper layer.
    pub small_file_bytes_max: u64,
    /// As [`SandboxLimits::file_bytes_max`](crate::SandboxLimits::file_bytes_max).
    pub file_bytes_max: u64,
}

impl fmt::Debug for WatchedOverlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchedOverlay").field("device", &self.device).finish_non_exhaustive()
    }
}

/// The decision about one call.
enum Verdict {
    Continue,
    /// The node has made the call, with this result.
    Return(rustix::io::Result<u64>),
    Diverged(Divergence),
}

/// The listener of a sandbox's filter. It serves all actions of the sandbox.
#[derive(Debug)]
pub(crate) struct CallListener {
    listener: OwnedFd,
    /// `None` before the first call.
    next_id: Option<u64>,
}

impl CallListener {
    pub(crate) fn new(listener: OwnedFd) -> Self {
        sys::wake_callers_on_this_cpu(listener.as_fd());
        Self { listener, next_id: None }
    }

    /// Handles one call; the listener must be readable. After a divergence the call stays stopped.
    pub(crate) fn serve(&mut self, overlay: &WatchedOverlay) -> Result<(), Divergence> {
        let listener = self.listener.as_fd();
        let call = sys::receive_call(listener).map_err(|_| Divergence::Interrupted)?;
        if self.next_id.replace(call.id.wrapping_add(1)).is_some_and(|next| next != call.id) {
            return Err(Divergence::Interrupted);
        }
        let verdict = overlay.examine(listener, &call);
        let result = match verdict.map_err(|error| Divergence::Unexamined(error.to_string()))? {
            Verdict::Continue => None,
            Verdict::Return(result) => Some(result),
            Verdict::Diverged(divergence) => return Err(divergence),
        };
        // An error means that the caller was killed.
        let _ = sys::answer_call(listener, call.id, result);
        Ok(())
    }
}

impl AsFd for CallListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl WatchedOverlay {
    fn examine(&self, listener: BorrowedFd<'_>, call: &libc::seccomp_notif) -> io::Result<Verdict> {
        let (number, arguments) = (i64::from(call.data.nr), call.data.args);
        if native_arch() != Ok(call.data.arch) {
            return Ok(Verdict::Diverged(Divergence::CompatProgram));
        }
        if number == libc::SYS_seccomp {
            return Ok(match arguments[0] as u32 {
                CHECKPOINT => Verdict::Return(Ok(0)),
                _ => Verdict::Diverged(Divergence::SeccompListener),
            });
        }
        let caller = Caller::open(listener, call)?;
        let verdict = self.examine_file_call(&caller, number, arguments)?;
        // Before Linux 6.16, a signal that arrives before the answer can discard it.
        Ok(match verdict {
            Verdict::Continue | Verdict::Return(_) if caller.has_pending_signal()? => {
                Verdict::Diverged(Divergence::Interrupted)
            }
            verdict => verdict,
        })
    }

    fn examine_file_call(
        &self,
        caller: &Caller<'_>,
        number: i64,
        arguments: [u64; 6],
    ) -> io::Result<Verdict> {
        let [first, second, third, fourth, fifth, _] = arguments;
        match number {
            #[cfg(target_arch = "x86_64")]
            libc::SYS_rename => self.examine_rename(caller, libc::AT_FDCWD, first),
            SYS_RENAMEAT => self.examine_rename(caller, first as i32, second),
            libc::SYS_renameat2 => match self.examine_rename(caller, first as i32, second)? {
                Verdict::Continue if fifth as u32 & libc::RENAME_EXCHANGE != 0 => {
                    self.examine_rename(caller, third as i32, fourth)
                }
                verdict => Ok(verdict),
            },
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => self.examine_open(caller, libc::AT_FDCWD, first, second as i32),
            libc::SYS_openat => self.examine_open(caller, first as i32, second, third as i32),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_link => self.examine_link(caller, libc::AT_FDCWD, second),
            libc::SYS_linkat => self.examine_link(caller, third as i32, fourth),
            libc::SYS_fcntl => Ok(match caller.stat(first as i32)? {
                Some(file) if self.contains(&file) => Verdict::Diverged(Divergence::DirectIo),
                _ => Verdict::Continue,
            }),
            libc::SYS_ioctl => emulation::get_flags(self, caller, first as i32, third),
            libc::SYS_copy_file_range => emulation::copy_file_range(self, caller, arguments),
            _ => Ok(Verdict::Continue),
        }
    }

    /// In a user namespace, an overlay refuses to rename an input directory, and leaves no trace.
    fn examine_rename(&self, caller: &Caller<'_>, at: i32, path: u64) -> io::Result<Verdict> {
        let Some(source) = caller.look_up(at, path, OFlags::NOFOLLOW)? else {
            return Ok(Verdict::Continue);
        };
        let stat = rustix::fs::fstat(&source)?;
        if !self.contains(&stat) || FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            return Ok(Verdict::Continue);
        }
        let path = caller::path_of(source.as_fd())?;
        let path = path.strip_prefix(&self.exec_root).map_err(io::Error::other)?;
        Ok(match (self.is_input_directory)(path) {
            true => Verdict::Diverged(Divergence::ChangedInput(path.to_owned())),
            false => Verdict::Continue,
        })
    }

    /// See [`Divergence::LinkedInputs`]. `path` is the new name.
    fn examine_link(&self, caller: &Caller<'_>, at: i32, path: u64) -> io::Result<Verdict> {
        let Some(parent) = caller.look_up_parent(at, path)? else { return Ok(Verdict::Continue) };
        if !self.contains(&rustix::fs::fstat(&parent)?) {
            return Ok(Verdict::Continue);
        }
        let path = caller::path_of(parent.as_fd())?;
        let path = path.strip_prefix(&self.exec_root).map_err(io::Error::other)?;
        let (below, flags) = (Path::new(".").join(path), OFlags::DIRECTORY | OFlags::CLOEXEC);
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let upper = match rustix::fs::openat2(&self.changes, below, flags, Mode::empty(), resolve) {
            Err(Errno::NOENT) => return Ok(Verdict::Continue),
            upper => upper?,
        };
        let is_new = !((self.is_input_directory)(path) && is_merged(&upper));
        Ok(match is_new && is_impure(&upper) {
            true => Verdict::Diverged(Divergence::LinkedInputs),
            false => Verdict::Continue,
        })
    }

    fn examine_open(
        &self,
        caller: &Caller<'_>,
        at: i32,
        path: u64,
        flags: i32,
    ) -> io::Result<Verdict> {
        let file = caller.look_up(at, path, OFlags::empty())?;
        Ok(match file.map(rustix::fs::fstat).transpose()? {
            Some(file) if self.contains(&file) => Verdict::Diverged(match flags & UNNAMED_FILE {
                0 => Divergence::DirectIo,
                _ => Divergence::UnnamedFile,
            }),
            _ => Verdict::Continue,
        })
    }

    const fn contains(&self, file: &Stat) -> bool {
        file.st_dev == self.device
    }
}
