//! Logs the progress of a long recovery.

use base::env::clock::Clock;
use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

/// The time between two lines. A shorter recovery logs nothing.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// What was logged of one recovery. All its threads share it.
pub(crate) struct ProgressLog {
    clock: Clock,
    /// How many lines are due by now, one for each interval.
    lines: AtomicU64,
    segments: Steps,
    directories: Steps,
}

#[derive(Default)]
struct Steps {
    done: AtomicUsize,
    total: AtomicUsize,
}

impl ProgressLog {
    pub(crate) fn new() -> Self {
        let (lines, segments, directories) = Default::default();
        Self { clock: Clock::start(), lines, segments, directories }
    }

    pub(crate) fn set_totals(&self, segments: usize, directories: usize) {
        self.segments.total.store(segments, Ordering::Relaxed);
        self.directories.total.store(directories, Ordering::Relaxed);
    }

    pub(crate) fn count_segment(&self) {
        self.count("segments", &self.segments);
    }

    pub(crate) fn count_directory(&self) {
        self.count("blob directories", &self.directories);
    }

    /// Logs the progress, if nothing was logged for a while.
    fn count(&self, what: &str, steps: &Steps) {
        let done = steps.done.fetch_add(1, Ordering::Relaxed) + 1;
        let due = self.clock.now().as_secs() / LOG_INTERVAL.as_secs();
        if self.lines.fetch_max(due, Ordering::Relaxed) < due {
            let total = steps.total.load(Ordering::Relaxed);
            tracing::info!(done, total, "reading the store: {what}");
        }
    }
}
