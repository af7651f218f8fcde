//! One disk for as long as it is in service, and the errors that tell of its damage.
//!
//! Each disk has its own blocking threads. Once it is retired, all operations on it
//! fail immediately, including those that wait for it. A disk that returns gets a new [`Device`].

use rustix::io::Errno;
use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
};
use tokio::sync::Notify;

/// The state of a disk that all threads share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Device(Arc<DeviceState>);

#[derive(Debug, Default)]
struct DeviceState {
    number: usize,
    errors: Arc<AtomicU64>,
    is_retired: AtomicBool,
    is_slow: AtomicBool,
    is_one_of_several: AtomicBool,
    running_jobs: AtomicUsize,
    /// Consecutive ones.
    failed_syncs: AtomicU32,
    trouble: Notify,
}

impl PartialEq for Device {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Device {
    /// `number` selects the blocking threads. I/O errors are counted in `errors`.
    #[must_use]
    pub fn new(number: usize, errors: Arc<AtomicU64>) -> Self {
        Self(Arc::new(DeviceState { number, errors, ..DeviceState::default() }))
    }

    pub(crate) fn number(&self) -> usize {
        self.0.number
    }

    /// Ends its service. Each core then calls [`Disk::interrupt`](super::disk::Disk::interrupt).
    pub fn retire(&self) {
        self.0.is_retired.store(true, Ordering::SeqCst);
        self.0.trouble.notify_one();
    }

    /// Whether its service has ended.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.0.is_retired.load(Ordering::SeqCst)
    }

    /// Whether a system call that began before the retirement may still change a file.
    #[must_use]
    pub fn has_running_jobs(&self) -> bool {
        self.0.running_jobs.load(Ordering::SeqCst) > 0
    }

    /// Notes that its store has other disks, whose hangs must not block it.
    pub fn set_one_of_several(&self) {
        self.0.is_one_of_several.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_one_of_several(&self) -> bool {
        self.0.is_one_of_several.load(Ordering::Relaxed)
    }

    /// Notes whether its probe is overdue.
    pub fn set_slow(&self, is_slow: bool) {
        self.0.is_slow.store(is_slow, Ordering::Relaxed);
    }

    /// Whether new work should avoid it.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.0.is_slow.load(Ordering::Relaxed) || self.is_retired()
    }

    /// The syncs of its file system that have failed since the last one succeeded.
    #[must_use]
    pub fn failed_syncs(&self) -> u32 {
        self.0.failed_syncs.load(Ordering::Relaxed)
    }

    /// Returns after an I/O error or the retirement. For one caller.
    pub async fn wait_for_trouble(&self) {
        self.0.trouble.notified().await;
    }

    /// Logs and counts the error of a call on `file`, if the disk is to blame.
    pub fn note_error(&self, file: &Path, error: &io::Error) {
        if is_unreadable(error) || error.kind() == io::ErrorKind::ReadOnlyFilesystem {
            tracing::error!(file = %file.display(), %error, "I/O error");
            self.0.errors.fetch_add(1, Ordering::Relaxed);
            self.0.trouble.notify_one();
        }
    }

    pub(crate) fn count_sync(&self, has_failed: bool) {
        match has_failed {
            true => _ = self.0.failed_syncs.fetch_add(1, Ordering::Relaxed),
            false => self.0.failed_syncs.store(0, Ordering::Relaxed),
        }
    }

    /// Runs a blocking job, unless the disk was retired while the job was queued.
    ///
    /// # Errors
    /// Those of `job`; the disk is retired.
    pub fn run_job<T>(&self, job: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.0.running_jobs.fetch_add(1, Ordering::SeqCst);
        let outcome = if self.is_retired() { Err(retired_error()) } else { job() };
        self.0.running_jobs.fetch_sub(1, Ordering::SeqCst);
        outcome
    }
}

/// The error of an operation on a retired disk.
#[must_use]
pub fn retired_error() -> io::Error {
    io::Error::other("the disk is out of service")
}

/// Whether the disk or the file system has lost a file or a part of it. Errors that say nothing
/// about the file, such as a lack of descriptors, do not count.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    // ext4 and XFS report corrupt metadata as EUCLEAN or EBADMSG.
    const CODES: [Errno; 8] = [
        Errno::IO,
        Errno::UCLEAN,
        Errno::BADMSG,
        Errno::NODATA,
        Errno::NXIO,
        Errno::STALE,
        Errno::ISDIR,
        Errno::LOOP,
    ];
    Errno::from_io_error(error).is_some_and(|code| CODES.contains(&code))
}

/// Whether a read has failed because the bytes are unreadable or missing.
#[must_use]
pub fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof || is_unreadable(error)
}

/// Repeats a call once before its file counts as unreadable: a reset of the link to a disk fails
/// single requests.
pub(crate) fn with_retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    call().or_else(|error| if is_unreadable(&error) { call() } else { Err(error) })
}
