//! File operations through io_uring, each of which the kernel may cancel before it starts.
//!
//! io_uring hands a buffered write or a sync to a worker thread. If it has none and cannot create
//! one, it cancels the operation. That happens at the limit of tasks, and before Linux 6.14
//! whenever a signal is pending. The caller then repeats the operation on a blocking thread.
//!
//! All disks share a core's workers, and writes whose inodes have the same one of 64 hashes run one
//! after the other. So a hung disk would block writes to the others. With several disks, an
//! operation that waits is therefore cancelled, and the next writes go to blocking threads.

use crate::{device::Device, executor, file_system::File};
use base::clock::Clock;
use bytes::Bytes;
use rustix::io::Errno;
use std::{
    cell::Cell,
    io,
    os::fd::{AsFd, BorrowedFd},
    sync::Arc,
    time::Duration,
};
use uring::{Completion, FileOperation};

/// How long writes and syncs avoid the ring after a cancellation.
const RING_PAUSE: Duration = Duration::from_secs(5);

thread_local! {
    /// Started at the last cancellation.
    static SINCE_CANCELLATION: Cell<Option<Clock>> = const { Cell::new(None) };
}

/// A file that io_uring can read and write.
#[derive(Clone)]
pub(crate) struct RingFile(Arc<File>);

impl RingFile {
    /// `None` on the other backend, and for a simulated or compressed file.
    pub(crate) fn of(file: &Arc<File>) -> Option<Self> {
        (file.real().is_some() && executor::has_ring()).then(|| Self(file.clone()))
    }

    async fn run(self, operation: FileOperation) -> Completion {
        if !self.0.device().is_some_and(Device::is_one_of_several) {
            return executor::run_on_ring(self, operation).await;
        }
        let is_paused = SINCE_CANCELLATION.get().is_some_and(|clock| clock.now() < RING_PAUSE);
        if is_paused && !matches!(operation, FileOperation::Read { .. }) {
            return executor::cancelled(operation);
        }
        let completion = executor::run_on_ring_or_cancel(self, operation).await;
        if completion.result.as_ref().err().and_then(Errno::from_io_error) == Some(Errno::CANCELED)
        {
            SINCE_CANCELLATION.set(Some(Clock::start()));
        }
        completion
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
        let Completion { result, mut buffer } = self.run(read).await;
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
        let Completion { result, buffer } = self.run(write).await;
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
        unless_cancelled(self.run(write).await.result).unwrap_or(Ok(0))
    }

    /// fdatasync(2); `None` if cancelled.
    pub(crate) async fn fdatasync(self) -> Option<io::Result<()>> {
        let synced = self.run(FileOperation::SyncData).await;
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
