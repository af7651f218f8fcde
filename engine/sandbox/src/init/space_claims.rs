//! The space that allowed calls of fallocate(2) are about to take, across all sandboxes. Two calls
//! that each fit the disk may not fit together.
//!
//! A claim is a lock on a range of that length, in an empty file that all inits share. The kernel
//! keeps the ranges apart, and releases those of an init that dies.

use std::{
    io,
    os::fd::{BorrowedFd, OwnedFd},
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};
use rustix::fs::MemfdFlags;

/// Claims that one search passes over. A sandbox has at most one.
const STEPS_MAX: usize = 1 << 14;

/// Creates the file for the claims of a spawner's sandboxes.
pub(crate) fn create_file() -> io::Result<OwnedFd> {
    Ok(rustix::fs::memfd_create("space-claims", MemfdFlags::CLOEXEC)?)
}

/// One init's view of the claims.
#[derive(Clone, Copy)]
pub(crate) struct SpaceClaims<'a>(pub(crate) BorrowedFd<'a>);

impl SpaceClaims<'_> {
    /// Replaces this init's claim by one of `bytes`, which is not 0. Returns a number that is no
    /// smaller than the sum of all claims, or `None` on an error.
    pub(crate) fn claim(self, bytes: u64) -> Option<u64> {
        let (mut start, length) = (0, i64::try_from(bytes).ok()?);
        let mut steps = 0..STEPS_MAX;
        // The first gap, so that overlapping calls do not push the claims ever higher.
        loop {
            steps.next()?;
            match self.end_of_other(start, length)? {
                Some(end) => start = end,
                None if self.set(libc::F_WRLCK, start, length).is_ok() => break,
                None => {}
            }
        }
        let mut end = start.checked_add(length)?;
        self.set(libc::F_UNLCK, end, 0).ok()?;
        if start > 0 {
            self.set(libc::F_UNLCK, 0, start).ok()?;
        }
        while let Some(later) = self.end_of_other(end, 0)? {
            steps.next()?;
            end = later;
        }
        u64::try_from(end).ok()
    }

    /// Ends this init's claim.
    pub(crate) fn release(self) {
        // Unlocking everything allocates nothing, so it does not fail.
        let _ = self.set(libc::F_UNLCK, 0, 0);
    }

    /// The end of another init's claim within a range. The length 0 means no limit.
    fn end_of_other(self, start: i64, length: i64) -> Option<Option<i64>> {
        let mut lock = range(libc::F_WRLCK, start, length);
        fcntl(self.0, FcntlArg::F_GETLK(&mut lock)).ok()?;
        let is_claimed = i32::from(lock.l_type) != libc::F_UNLCK;
        Some(is_claimed.then(|| lock.l_start.saturating_add(lock.l_len)))
    }

    fn set(self, kind: i32, start: i64, length: i64) -> Result<(), Errno> {
        fcntl(self.0, FcntlArg::F_SETLK(&range(kind, start, length))).map(drop)
    }
}

const fn range(kind: i32, start: i64, length: i64) -> libc::flock {
    let l_whence = libc::SEEK_SET as i16;
    libc::flock { l_type: kind as i16, l_whence, l_start: start, l_len: length, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs::File,
        os::fd::{AsFd, AsRawFd},
    };

    #[test]
    fn a_claim_takes_the_first_gap_and_counts_all_others() {
        let file = create_file().unwrap();
        let claims = SpaceClaims(file.as_fd());
        // A lock of another open file stands in for another process.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let other = File::options().write(true).open(path).unwrap();
        let lock = |kind, start, length| {
            fcntl(&other, FcntlArg::F_OFD_SETLK(&range(kind, start, length))).is_ok()
        };
        assert!(lock(libc::F_WRLCK, 100, 50) && lock(libc::F_WRLCK, 200, 50));
        for (bytes, sum) in [(100, Some(250)), (101, Some(351)), (1, Some(250)), (u64::MAX, None)] {
            assert_eq!(claims.claim(bytes), sum, "{bytes}");
        }
        assert!(lock(libc::F_WRLCK, 1, 0) && !lock(libc::F_WRLCK, 0, 1));
        claims.release();
        assert!(lock(libc::F_WRLCK, 0, 1));
    }
}
