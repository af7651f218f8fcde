//! The stages of an execution: when an action went through each, and how long that took.

use prost_types::Timestamp;
use proto::{any, node::ActionUsage, reapi::ExecutedActionMetadata};
use std::time::{Duration, SystemTime};

/// The stages in their order: waiting for a worker, laying out inputs, running the command,
/// storing outputs.
pub const STAGES: [&str; 4] = ["queue", "inputs", "run", "outputs"];

/// Indices into [`STAGES`].
pub const INPUTS_STAGE: usize = 1;
pub const OUTPUTS_STAGE: usize = 3;

/// Upper bounds of the histogram's buckets: from an empty queue to a test that runs for an hour.
pub const STAGE_BUCKETS: [Duration; 13] = [
    Duration::from_millis(1),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(300),
    Duration::from_secs(1200),
    Duration::from_secs(3600),
];

/// A histogram of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurationHistogram {
    /// Counts by [`STAGE_BUCKETS`]; the last one counts durations above every bound.
    pub buckets: [u64; STAGE_BUCKETS.len() + 1],
    /// The sum of all durations.
    pub sum: Duration,
}

impl DurationHistogram {
    /// Counts one more duration.
    pub fn add(&mut self, duration: Duration) {
        self.buckets[STAGE_BUCKETS.partition_point(|&bound| bound < duration)] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// How many durations were counted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

/// When an action went through each step, by the wall clock. Steps that it has not reached are
/// `None`. The names are those of REAPI's `ExecutedActionMetadata`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timestamps {
    pub queued: Option<SystemTime>,
    pub worker_start: Option<SystemTime>,
    pub worker_completed: Option<SystemTime>,
    pub input_fetch_start: Option<SystemTime>,
    pub input_fetch_completed: Option<SystemTime>,
    pub execution_start: Option<SystemTime>,
    pub execution_completed: Option<SystemTime>,
    pub output_upload_start: Option<SystemTime>,
    pub output_upload_completed: Option<SystemTime>,
}

impl Timestamps {
    /// Of an action that was queued at this time.
    pub fn queued_at(time: SystemTime) -> Self {
        Self { queued: Some(time), ..Self::default() }
    }

    /// Of an action that left the queue without a worker.
    pub fn never_started(queued: SystemTime, ended: SystemTime) -> Self {
        Self { worker_start: Some(ended), ..Self::queued_at(queued) }
    }

    /// As a worker reported them.
    #[must_use]
    pub fn from_metadata(metadata: &ExecutedActionMetadata) -> Self {
        let time = |stamp: &Option<Timestamp>| stamp.and_then(|at| SystemTime::try_from(at).ok());
        Self {
            queued: time(&metadata.queued_timestamp),
            worker_start: time(&metadata.worker_start_timestamp),
            worker_completed: time(&metadata.worker_completed_timestamp),
            input_fetch_start: time(&metadata.input_fetch_start_timestamp),
            input_fetch_completed: time(&metadata.input_fetch_completed_timestamp),
            execution_start: time(&metadata.execution_start_timestamp),
            execution_completed: time(&metadata.execution_completed_timestamp),
            output_upload_start: time(&metadata.output_upload_start_timestamp),
            output_upload_completed: time(&metadata.output_upload_completed_timestamp),
        }
    }

    /// Start and end of each of [`STAGES`]; `None` for a stage that has not ended.
    #[must_use]
    pub fn stage_intervals(&self) -> [Option<(SystemTime, SystemTime)>; STAGES.len()] {
        [
            self.queued.zip(self.worker_start),
            self.input_fetch_start.zip(self.input_fetch_completed),
            self.execution_start.zip(self.execution_completed),
            self.output_upload_start.zip(self.output_upload_completed),
        ]
    }

    /// How long each of [`STAGES`] took; `None` for a stage that has not ended.
    #[must_use]
    pub fn stage_durations(&self) -> [Option<Duration>; STAGES.len()] {
        self.stage_intervals()
            .map(|times| times.and_then(|(start, end)| end.duration_since(start).ok()))
    }

    /// As REAPI reports them, with the name of the worker.
    #[must_use]
    pub fn metadata(&self, worker: &str) -> ExecutedActionMetadata {
        let stamp = |time: Option<SystemTime>| time.map(Timestamp::from);
        let duration = match (self.execution_start, self.execution_completed) {
            (Some(start), Some(end)) => end.duration_since(start).ok(),
            _ => None,
        };
        ExecutedActionMetadata {
            worker: worker.to_owned(),
            queued_timestamp: stamp(self.queued),
            worker_start_timestamp: stamp(self.worker_start),
            worker_completed_timestamp: stamp(self.worker_completed),
            input_fetch_start_timestamp: stamp(self.input_fetch_start),
            input_fetch_completed_timestamp: stamp(self.input_fetch_completed),
            execution_start_timestamp: stamp(self.execution_start),
            execution_completed_timestamp: stamp(self.execution_completed),
            virtual_execution_duration: duration.and_then(|duration| duration.try_into().ok()),
            output_upload_start_timestamp: stamp(self.output_upload_start),
            output_upload_completed_timestamp: stamp(self.output_upload_completed),
            auxiliary_metadata: Vec::new(),
        }
    }
}

/// The usage that a result reports; `None` for results of other executors.
#[must_use]
pub fn usage_from_metadata(metadata: &ExecutedActionMetadata) -> Option<ActionUsage> {
    metadata.auxiliary_metadata.iter().find_map(any::of_any)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_counted_in_the_first_bucket_that_holds_it() {
        let mut histogram = DurationHistogram::default();
        for (millis, bucket) in [(0, 0), (1, 0), (2, 1), (3_600_000, 12), (3_600_001, 13)] {
            let before = histogram.buckets[bucket];
            histogram.add(Duration::from_millis(millis));
            assert_eq!(histogram.buckets[bucket], before + 1, "{millis}");
        }
        assert_eq!(histogram.count(), 5);
        assert_eq!(histogram.sum, Duration::from_millis(7_200_004));
    }
}
