//! Counts the steps of a recovery, and logs them if it takes long.

use base::clock::Clock;
use std::{
    fmt,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

/// The time between two lines. A shorter recovery logs nothing.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// One for each first byte of a hash.
const BLOB_DIRECTORIES: usize = 256;

/// How far a recovery is. All its threads share it.
pub struct RecoveryProgress {
    clock: Clock,
    /// How many lines are due by now, one for each interval.
    lines: AtomicU64,
    segments_found: AtomicUsize,
    segments_read: AtomicUsize,
    directories_read: AtomicUsize,
    disks: usize,
}

impl RecoveryProgress {
    /// The start of a recovery of so many disks.
    #[must_use]
    pub fn new(disks: usize) -> Self {
        let (lines, segments_found, segments_read, directories_read) = Default::default();
        let clock = Clock::start();
        Self { clock, lines, segments_found, segments_read, directories_read, disks }
    }

    /// A number that grows while the recovery makes progress.
    #[must_use]
    pub fn steps_done(&self) -> usize {
        self.counts().iter().sum()
    }

    fn counts(&self) -> [usize; 3] {
        [&self.segments_found, &self.segments_read, &self.directories_read]
            .map(|count| count.load(Ordering::Relaxed))
    }

    pub(crate) fn count_found_segment(&self) {
        self.count(&self.segments_found);
    }

    pub(crate) fn count_segment(&self) {
        self.count(&self.segments_read);
    }

    pub(crate) fn count_directory(&self) {
        self.count(&self.directories_read);
    }

    /// Logs the progress, if nothing was logged for a while.
    fn count(&self, steps: &AtomicUsize) {
        steps.fetch_add(1, Ordering::Relaxed);
        let due = self.clock.now().as_secs() / LOG_INTERVAL.as_secs();
        if self.lines.fetch_max(due, Ordering::Relaxed) < due {
            tracing::info!("reading the store: {self}");
        }
    }
}

impl fmt::Display for RecoveryProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [found, read, directories] = self.counts();
        let all = BLOB_DIRECTORIES * self.disks;
        write!(f, "{read} of {found} segments, {directories} of {all} blob directories")
    }
}
