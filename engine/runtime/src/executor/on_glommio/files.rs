//! File operations on glommio's rings.
//!
//! glommio reports a cancelled operation as a timeout. A read or write is simply repeated after
//! both, but repeating a sync would hide that the disk has lost data. So syncs do not use the ring.

use crate::executor::{cancelled, on_glommio::GlommioLoop};
use glommio::{GlommioError, io::BufferedFile};
use rustix::io::Errno;
use std::{io, os::fd::BorrowedFd, rc::Rc};
use tokio::sync::oneshot;
use uring::{Completion, FileOperation};

impl GlommioLoop {
    /// Starts a file operation. One that glommio can't run completes as cancelled.
    pub(in crate::executor) fn start(
        self: &Rc<Self>,
        file: BorrowedFd<'_>,
        operation: FileOperation,
    ) -> oneshot::Receiver<Completion> {
        let (sender, completion) = oneshot::channel();
        let file = match operation {
            FileOperation::Read { .. } | FileOperation::Write { .. } => {
                file.try_clone_to_owned().ok().map(uring::glommio_file)
            }
            _ => None,
        };
        self.spawn(Box::pin(async move { drop(sender.send(run(file, operation).await)) }));
        completion
    }
}

async fn run(file: Option<BufferedFile>, operation: FileOperation) -> Completion {
    match (file, operation) {
        (Some(file), FileOperation::Read { mut buffer, start, position }) => {
            let read = file.read_at(position, buffer.len() - start).await;
            let result = read.map_err(system_error).map(|bytes| {
                buffer[start..][..bytes.len()].copy_from_slice(&bytes);
                bytes.len()
            });
            Completion { result, buffer }
        }
        (Some(file), FileOperation::Write { buffer, position }) => {
            // glommio keeps the buffer, and the caller needs it after a short write.
            let result = file.write_at(buffer.clone(), position).await.map_err(system_error);
            Completion { result, buffer }
        }
        (_, operation) => cancelled(operation),
    }
}

/// Keeps the error number, by which callers recognize a full disk.
fn system_error(error: GlommioError<()>) -> io::Error {
    match error.raw_os_error().map(Errno::from_raw_os_error) {
        Some(Errno::TIMEDOUT) => Errno::CANCELED.into(),
        Some(errno) => errno.into(),
        None => error.into(),
    }
}
