//! What the history of builds records when an action ends.

use base::{
    clock::{millis, unix_ms},
    digest::{Digest, digest_from_proto},
    reapi::stages::{Timestamps, usage_from_metadata},
};
use proto::{node::build_action::Lookup, reapi::ActionResult};
use std::time::{Duration, SystemTime};

/// Outputs of an action whose hashes are recorded.
const OUTPUT_HASHES_MAX: usize = 16;

/// How an action of a build ended.
pub struct ActionEnd {
    pub action: Digest,
    /// Names the action where the request metadata does not; may be empty.
    pub output: String,
    /// What Execute found; `None` if the client has run the action itself.
    pub lookup: Option<Lookup>,
    /// Whether the result is in the cache.
    pub is_stored: bool,
    /// Zero if it is not known.
    pub run_time: Duration,
    /// See `BuildAction.saved_ms`.
    pub saved_ms: u64,
    pub exit_code: i32,
    /// Why there is no result; may be empty.
    pub error: String,
    /// Whether the node refused the action or its result.
    pub is_refused: bool,
    /// See `BuildAction.has_secret_variables`.
    pub has_secret_variables: bool,
    /// See `BuildAction.has_printed`.
    pub has_printed: bool,
    /// See `BuildAction.output_hashes`.
    pub output_hashes: Vec<u64>,
    /// Whether this cluster executed it. Only then can the next five be trusted.
    pub is_remote: bool,
    pub worker: String,
    pub queue_time: Duration,
    pub cpu_microseconds: u64,
    /// What it has declared, or else used. Thousandths of a CPU; a use of at most one counts as 0.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// In milliseconds since 1970.
    pub ended_ms: i64,
}

/// Whether a result has standard output or standard error.
pub fn has_printed(result: &ActionResult) -> bool {
    let mut digests = result.stdout_digest.iter().chain(&result.stderr_digest);
    digests.any(|digest| digest.size_bytes > 0)
        || !result.stdout_raw.is_empty()
        || !result.stderr_raw.is_empty()
}

impl ActionEnd {
    /// The end of an action with this result.
    pub fn with_result(action: Digest, result: &ActionResult) -> Self {
        let metadata = result.execution_metadata.as_ref();
        let stages = metadata.map(|times| Timestamps::from_metadata(times).stage_durations());
        let queue_time = stages.as_ref().and_then(|stages| stages[0]).unwrap_or_default();
        let command_time = stages.as_ref().and_then(|stages| stages[2]);
        let usage = metadata.and_then(usage_from_metadata).unwrap_or_default();
        // The first stage is the queue. A client may send any times, and a sum would panic.
        let stages = stages.iter().flat_map(|stages| &stages[1..]).flatten().copied();
        let run_time = stages.fold(Duration::ZERO, Duration::saturating_add);
        let files = result.output_files.iter().map(|file| &file.digest);
        let trees = result.output_directories.iter().map(|directory| &directory.tree_digest);
        let outputs = files.chain(trees).take(OUTPUT_HASHES_MAX);
        let outputs = outputs.filter_map(|one| digest_from_proto(action.function(), one.as_ref()));
        let outputs = outputs.filter(|output| !output.is_empty());
        let cpu_microseconds = usage.user_microseconds.saturating_add(usage.system_microseconds);
        let cpu_millis = cpu_microseconds / millis(command_time.unwrap_or(run_time)).max(1);
        Self {
            action,
            is_refused: false,
            has_secret_variables: false,
            has_printed: has_printed(result),
            output_hashes: outputs.map(|output| output.hash_prefix()).collect(),
            output: String::new(),
            lookup: None,
            is_stored: false,
            run_time,
            saved_ms: 0,
            is_remote: false,
            worker: metadata.map(|metadata| metadata.worker.clone()).unwrap_or_default(),
            queue_time,
            cpu_microseconds,
            cpu_millis: if cpu_millis > 1000 { cpu_millis } else { 0 },
            memory_bytes: usage.memory_bytes_max,
            exit_code: result.exit_code,
            error: String::new(),
            ended_ms: unix_ms(SystemTime::now()),
        }
    }

    /// The end of an action that the node refused to execute, or whose result it refused to store.
    pub fn refused(action: Digest, error: String) -> Self {
        Self { error, is_refused: true, ..Self::with_result(action, &ActionResult::default()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::Timestamp;
    use proto::{any::any, node::ActionUsage, reapi::ExecutedActionMetadata};

    #[test]
    fn impossible_times_of_a_client_do_no_harm() {
        let start = Some(Timestamp::default());
        let end = Some(Timestamp { seconds: i64::MAX, nanos: 0 });
        let times = ExecutedActionMetadata {
            input_fetch_start_timestamp: start,
            input_fetch_completed_timestamp: end,
            execution_start_timestamp: start,
            execution_completed_timestamp: end,
            output_upload_start_timestamp: start,
            output_upload_completed_timestamp: end,
            ..ExecutedActionMetadata::default()
        };
        let result = ActionResult { execution_metadata: Some(times), ..ActionResult::default() };
        let ended = ActionEnd::with_result(Digest::of(b"x"), &result);
        assert_eq!(ended.run_time, Duration::MAX);
    }

    #[test]
    fn slow_staging_does_not_lower_the_cpus_that_an_action_needs() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let usage = ActionUsage { user_microseconds: 4_000_000, ..ActionUsage::default() };
        let times = ExecutedActionMetadata {
            input_fetch_start_timestamp: at(1),
            input_fetch_completed_timestamp: at(9),
            execution_start_timestamp: at(9),
            execution_completed_timestamp: at(10),
            auxiliary_metadata: vec![any(&usage)],
            ..ExecutedActionMetadata::default()
        };
        let result = ActionResult { execution_metadata: Some(times), ..ActionResult::default() };
        assert_eq!(ActionEnd::with_result(Digest::of(b"x"), &result).cpu_millis, 4000);
    }
}
