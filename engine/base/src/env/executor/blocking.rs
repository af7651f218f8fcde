//! The threads on which an executor makes system calls that may block. They start with the
//! executor, so that the store still works when the process can't create further threads.

use crate::env::executor::IoBackend;
use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    thread::{self, JoinHandle},
};
use tokio::sync::oneshot;

/// With one thread, a long sync would delay the opening of files.
const THREADS: usize = 4;
/// Without io_uring they also read what misses the page cache, so this is the queue depth that one
/// core gives the device.
const THREADS_WITHOUT_RING: usize = 16;
/// Jobs that wait for a thread. Further callers wait for a place.
const QUEUED_JOBS_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct BlockingPool {
    jobs: async_channel::Sender<Job>,
    threads: Vec<JoinHandle<()>>,
}

impl BlockingPool {
    /// The threads get the name and the CPUs of the calling one.
    pub(super) fn start(backend: IoBackend) -> io::Result<Self> {
        let (jobs, queue) = async_channel::bounded::<Job>(QUEUED_JOBS_MAX);
        let name = thread::current().name().unwrap_or("core").to_owned();
        let count = if backend == IoBackend::IoUring { THREADS } else { THREADS_WITHOUT_RING };
        let start_thread = |_| {
            let queue = queue.clone();
            let jobs = std::iter::from_fn(move || queue.recv_blocking().ok());
            thread::Builder::new().name(name.clone()).spawn(|| jobs.for_each(|job| job()))
        };
        Ok(Self { jobs, threads: (0..count).map(start_thread).collect::<io::Result<_>>()? })
    }

    /// Once queued, `work` runs even if the future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (sender, output) = oneshot::channel();
        let job = move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
        self.jobs.send(Box::new(job)).await.expect("the threads end with the pool");
        output.await.expect("each job runs").unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl Drop for BlockingPool {
    fn drop(&mut self) {
        self.jobs.close();
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}
