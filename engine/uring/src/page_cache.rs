//! cachestat(2), which tells whether a read would come from the page cache. Unlike a read with
//! `RWF_NOWAIT`, it starts no I/O. It needs Linux 6.5.

#![expect(unsafe_code, reason = "no crate of system calls wraps this one")]

use libc::{c_int, c_long};
use std::{
    io,
    ops::Range,
    os::fd::{AsRawFd, BorrowedFd},
    sync::LazyLock,
};

/// The same on all architectures.
const SYS_CACHESTAT: c_long = 451;

/// Numbers of pages: `struct cachestat`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PageCounts {
    /// In the page cache, or being read into it.
    pub cached: u64,
    /// Changed in the page cache.
    pub dirty: u64,
    /// Being written to the disk.
    pub writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Proof that this process may call cachestat(2).
#[derive(Clone, Copy, Debug)]
pub struct PageCache(());

impl PageCache {
    /// `None` on an older kernel, or if a seccomp filter forbids the call. Under a filter the first
    /// call forks, so make it while the process is small.
    #[must_use]
    pub fn detect() -> Option<Self> {
        static IS_AVAILABLE: LazyLock<bool> = LazyLock::new(|| {
            // SAFETY: this option takes no argument.
            let has_filter = unsafe { libc::prctl(libc::PR_GET_SECCOMP) } != 0;
            if has_filter { is_available_in_child() } else { is_available() }
        });
        IS_AVAILABLE.then_some(Self(()))
    }

    /// Counts the pages that hold a range of a file. An empty range extends to the end of the file.
    ///
    /// # Errors
    /// As cachestat(2).
    pub fn count(self, file: BorrowedFd<'_>, range: Range<u64>) -> io::Result<PageCounts> {
        cachestat(file.as_raw_fd(), range)
    }
}

fn cachestat(descriptor: c_int, range: Range<u64>) -> io::Result<PageCounts> {
    let range = [range.start, range.end - range.start];
    let mut counts = PageCounts::default();
    // SAFETY: both pointers are valid during the call, and have the layout that the kernel expects.
    match unsafe { libc::syscall(SYS_CACHESTAT, descriptor, &raw const range, &raw mut counts, 0) }
    {
        0 => Ok(counts),
        _ => Err(io::Error::last_os_error()),
    }
}

fn is_available() -> bool {
    cachestat(-1, 0..0).is_err_and(|error| error.raw_os_error() == Some(libc::EBADF))
}

/// A filter may kill the caller. systemd's `@system-service` does, although it allows io_uring.
fn is_available_in_child() -> bool {
    // Without an exit signal, only a wait with `__WCLONE` sees the child.
    let flags = c_long::from(libc::CLONE_FILES);
    // SAFETY: as with fork(2), the child gets a copy of the memory. It only makes system calls, so
    // it needs no lock that another thread held.
    unsafe {
        let child = libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize);
        if child == 0 {
            libc::prctl(libc::PR_SET_DUMPABLE, 0_usize);
            libc::_exit((!is_available()).into());
        }
        let mut status = 1;
        while child > 0
            && libc::waitpid(child as libc::pid_t, &raw mut status, libc::__WCLONE) < 0
            && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
        {}
        status == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_finds_the_same_as_its_parent() {
        assert_eq!(is_available_in_child(), is_available());
    }
}
