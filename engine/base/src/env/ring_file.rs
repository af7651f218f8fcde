//! File operations through io_uring, each of which the kernel may cancel before it starts.
//!
//! io_uring hands a buffered write or a sync to a worker thread. If it has none and cannot create
//! one, it cancels the operation. That happens at the limit of tasks, and before Linux 6.14
//! whenever a signal is pending. The caller then repeats the operation on a blocking thread.

use crate::env::{executor, file_system::File};
use bytes::Bytes;
use rustix::io::Errno;
use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
    sync::Arc,
};
use uring::{Completion, FileOperation};

/// A file that io_uring can read and write.
#[derive(Clone)]
pub(crate) struct RingFile(Arc<File>);

impl RingFile {
    /// `None` on the other backend, and for a simulated or compressed file.
    pub(crate) fn of(file: &Arc<File>) -> Option<Self> {
        (file.real().is_some() && executor::has_ring()).then(|| Self(file.clone()))
    }

    /// Reads at `position` into `buffer[start..]`, and truncates the buffer after what was read.
    /// `None` if cancelled.
    pub(crate) async fn read_at(
        self,
        position: u64,
        buffer: Vec<u8>,
        start: usize,
    ) -> Option<io::Result<Vec<u8>>> {
        let read = FileOperation::Read { buffer, start, position };
        let Completion { result, mut buffer } = executor::run_on_ring(self, read).await;
        Some(unless_cancelled(result)?.map(|count| {
            buffer.truncate(start + count);
            buffer
        }))
    }

    /// Writes `buffer` at `position`. Returns the number of bytes written, which is 0 if cancelled,
    /// and the buffer.
    pub(crate) async fn write_at(
        self,
        buffer: Vec<u8>,
        position: u64,
    ) -> io::Result<(usize, Vec<u8>)> {
        let write = FileOperation::Write { buffer, position };
        let Completion { result, buffer } = executor::run_on_ring(self, write).await;
        Ok((unless_cancelled(result).unwrap_or(Ok(0))?, buffer))
    }

    /// Writes to a descriptor for direct I/O. Returns the number of bytes written, which is 0 if
    /// cancelled.
    pub(crate) async fn write_direct_at(
        self,
        pieces: Vec<Bytes>,
        position: u64,
    ) -> io::Result<usize> {
        let write = FileOperation::WriteDirect { pieces, position };
        unless_cancelled(executor::run_on_ring(self, write).await.result).unwrap_or(Ok(0))
    }

    /// fdatasync(2); `None` if cancelled.
    pub(crate) async fn fdatasync(self) -> Option<io::Result<()>> {
        let synced = executor::run_on_ring(self, FileOperation::SyncData).await;
        unless_cancelled(synced.result.map(drop))
    }
}

impl AsFd for RingFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.real().expect("checked by `of`").as_fd()
    }
}

fn unless_cancelled<T>(result: io::Result<T>) -> Option<io::Result<T>> {
    let errno = result.as_ref().err().and_then(Errno::from_io_error);
    (!matches!(errno, Some(Errno::CANCELED | Errno::INTR | Errno::AGAIN))).then_some(result)
}

/// The first two numbers of a kernel release, such as `6.1.0-18-amd64`.
#[must_use]
pub fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut parts = release.split(|c: char| !c.is_ascii_digit());
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_parsed() {
        for (release, expect) in [
            ("6.1.0-18-amd64", Some((6, 1))),
            ("5.15.0-1053-aws", Some((5, 15))),
            ("4.18.0-513.el8.x86_64", Some((4, 18))),
            ("6.10-rc1", Some((6, 10))),
            ("unknown", None),
            ("", None),
        ] {
            assert_eq!(kernel_version(release), expect, "{release}");
        }
    }
}
