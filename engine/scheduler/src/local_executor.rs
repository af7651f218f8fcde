//! What the scheduler knows of the executor of its own node: its channels, and its counters.

use crate::{
    attempt::{AttemptId, AttemptProgress, WorkerJob},
    input_samples::table::InputSampleTable,
    job_queue::JobReceiver,
    live_output::FollowerInbox,
    request::SchedulerRequest,
};
use action::ExecuteOutcome;
use base::clock::Clock;
use sandbox::EnforcedLimits;
use std::sync::{Arc, atomic::AtomicU64};

/// The names of the causes of reruns, for metrics and results.
pub const RERUN_CAUSES: [&str; 2] = ["changed_input", "unchecked"];

/// Totals since the start, and what the input cache holds now.
#[derive(Clone, Copy, Debug, Default)]
pub struct InputTotals {
    /// Files that were linked or copied, into execution roots and into the cache.
    pub linked_files: u64,
    /// Cached directories that were mounted or moved into execution roots.
    pub mounted_directories: u64,
    /// Directories that were added to the cache.
    pub created_directories: u64,
    /// Lookups that found a directory in the cache. Directories below it are not counted.
    pub reused_directories: u64,
    /// Directories that were evicted from the cache.
    pub evicted_directories: u64,
    /// Runs on an overlay that were repeated with copied inputs, for each of [`RERUN_CAUSES`].
    pub repeated_runs: [u64; RERUN_CAUSES.len()],
    /// Directories in the cache.
    pub cached_directories: u64,
    /// Files, directories and symlinks in the cache.
    pub cached_entries: u64,
    /// The disk space that they take.
    pub cached_disk_bytes: u64,
}

/// Totals since the node started.
#[derive(Debug, Default)]
pub struct ReuseCounters {
    /// Runs whose used inputs were recorded.
    pub observed: AtomicU64,
    /// Actions that got the result of another one.
    pub reused: AtomicU64,
    /// The run time of those results.
    pub saved_microseconds: AtomicU64,
    /// Searches for a result to reuse.
    pub lookups: AtomicU64,
    /// Their duration, with that of reading the input directories.
    pub lookup_microseconds: AtomicU64,
    /// Reused results that were compared with real runs.
    pub checked: AtomicU64,
    /// Those that differed.
    pub wrong: AtomicU64,
}

/// Counts of persistent workers, and of actions that asked for one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PersistentWorkerCounts {
    /// Workers that run.
    pub running: u64,
    /// Workers that were started.
    pub started: u64,
    /// Workers that were ended after a failure.
    pub failed: u64,
    /// Actions that workers have run.
    pub done: u64,
    /// Actions that asked for a worker and ran in their own sandbox.
    pub fallbacks: u64,
}

/// The counters of an executor.
pub trait ExecutorStatus: Send + Sync {
    /// How actions got their inputs, and what the input cache holds.
    fn input_totals(&self) -> InputTotals;

    /// Which resource limits are enforced, and how often the spawner was restarted.
    fn sandbox_status(&self) -> (EnforcedLimits, u64);

    /// Counts persistent workers, and the actions that they ran.
    fn persistent_worker_counts(&self) -> PersistentWorkerCounts;
}

/// The executor of this node. The default stands for none.
#[derive(Clone, Default)]
pub struct LocalExecutor {
    pub status: Option<Arc<dyn ExecutorStatus>>,
    pub reuse_counters: Arc<ReuseCounters>,
    pub input_samples: Option<Arc<InputSampleTable>>,
    pub has_persistent_workers: bool,
}

/// Tells the scheduler loop about the attempts of a worker. Once the node stops, reports are lost.
#[derive(Clone)]
pub struct AttemptReporter(pub(crate) async_channel::Sender<SchedulerRequest>);

impl AttemptReporter {
    pub fn report_progress(&self, attempt: AttemptId, progress: AttemptProgress) {
        drop(self.0.send_blocking(Box::new(move |queue| queue.update_attempt(attempt, progress))));
    }

    pub fn report_end(&self, attempt: AttemptId, outcome: ExecuteOutcome) {
        drop(self.0.send_blocking(Box::new(move |queue| queue.end_attempt(attempt, outcome))));
    }
}

/// What connects the workers to the scheduler loop.
pub struct WorkerChannels {
    pub reporter: AttemptReporter,
    pub jobs: JobReceiver<WorkerJob>,
    pub follower_inbox: FollowerInbox,
    pub clock: Clock,
}
