//! The last line of `ringforge run`: exit status, worker, and the time of each stage that the node
//! reports.

use crate::run::upload::UploadSummary;
use base::{
    reapi::stages::{STAGES, Timestamps},
    text::{format_latency, format_size, printable},
};
use proto::reapi::{ExecuteResponse, ExecutedActionMetadata};
use std::time::Duration;

/// The times that this command has measured.
pub(crate) struct LocalTimes {
    /// `None` if the action was already on the node.
    pub(crate) uploaded: Option<UploadSummary>,
    pub(crate) total: Duration,
}

/// The summary of an execution.
pub(crate) fn summary_line(response: &ExecuteResponse, local_times: &LocalTimes) -> String {
    let mut parts = Vec::new();
    if let Some(UploadSummary { blobs, bytes, duration }) = local_times.uploaded {
        let bytes = format_size(bytes);
        parts.push(format!("upload {} ({blobs} blobs, {bytes})", format_latency(duration)));
    }
    let result = response.result.as_ref();
    let metadata = result.and_then(|result| result.execution_metadata.as_ref());
    if let Some(metadata) = metadata {
        let stages = Timestamps::from_metadata(metadata).stage_durations().into_iter().zip(STAGES);
        let stages = stages
            .filter_map(|(duration, stage)| Some(format!("{stage} {}", format_latency(duration?))));
        parts.extend(stages);
    }
    // An action that was stopped or refused has no exit status.
    let has_exit_status = response.status.as_ref().is_none_or(|status| status.code == 0);
    let mut line = match (response.cached_result, metadata) {
        (true, Some(metadata)) => {
            let times = parts.split_off(usize::from(local_times.uploaded.is_some()));
            let before = match times.as_slice() {
                [] => String::new(),
                times => format!(", where it took: {}", times.join(", ")),
            };
            format!("cached, originally ran on {}{before}", worker_name(&metadata.worker))
        }
        (true, None) => "cached".to_owned(),
        (false, Some(metadata)) if has_exit_status || has_started(metadata) => {
            format!("ran on {}", worker_name(&metadata.worker))
        }
        (false, None) if has_exit_status && result.is_some() => "executed".to_owned(),
        (false, _) => "no result".to_owned(),
    };
    if let Some(result) = result.filter(|_| has_exit_status) {
        line = format!("exit status {}, {line}", result.exit_code);
    }
    parts.push(format!("{} total", format_latency(local_times.total)));
    format!("{line}; {}", parts.join(", "))
}

/// A worker also refuses actions, such as one with a missing input.
const fn has_started(metadata: &ExecutedActionMetadata) -> bool {
    metadata.execution_start_timestamp.is_some()
}

fn worker_name(name: &str) -> String {
    match name {
        "" => "an unnamed worker".to_owned(),
        name => printable(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::ActionResult;
    use std::time::SystemTime;

    fn response(cached_result: bool) -> ExecuteResponse {
        let at = |millis| Some((SystemTime::UNIX_EPOCH + Duration::from_millis(millis)).into());
        let metadata = ExecutedActionMetadata {
            worker: "n1".to_owned(),
            queued_timestamp: at(1000),
            worker_start_timestamp: at(1002),
            execution_start_timestamp: at(1005),
            execution_completed_timestamp: at(3005),
            ..ExecutedActionMetadata::default()
        };
        let result = ActionResult {
            exit_code: 3,
            execution_metadata: Some(metadata),
            ..ActionResult::default()
        };
        ExecuteResponse { result: Some(result), cached_result, ..ExecuteResponse::default() }
    }

    #[test]
    fn only_what_the_node_said_is_shown() {
        let duration = Duration::from_micros(900);
        let uploaded = Some(UploadSummary { blobs: 3, bytes: 2048, duration });
        let total = Duration::from_millis(2100);
        let local_times = LocalTimes { uploaded, total };
        assert_eq!(
            summary_line(&response(false), &local_times),
            "exit status 3, ran on n1; upload 900 µs (3 blobs, 2.0 KiB), queue 2.0 ms, run 2.00 s, \
             2.10 s total"
        );
        assert_eq!(
            summary_line(&response(true), &local_times),
            "exit status 3, cached, originally ran on n1, where it took: queue 2.0 ms, run 2.00 s; \
             upload 900 µs (3 blobs, 2.0 KiB), 2.10 s total"
        );
        let mut timed_out = response(false);
        timed_out.status = Some(proto::rpc::Status { code: 4, ..Default::default() });
        assert!(summary_line(&timed_out, &local_times).starts_with("ran on n1; "));
    }

    #[test]
    fn a_refused_action_is_not_said_to_have_run() {
        let times = LocalTimes { uploaded: None, total: Duration::from_millis(2100) };
        let metadata = ExecutedActionMetadata { worker: "n1".to_owned(), ..Default::default() };
        let of_worker = ActionResult { execution_metadata: Some(metadata), ..Default::default() };
        for result in [None, Some(ActionResult::default()), Some(of_worker)] {
            let status = Some(proto::rpc::Status { code: 9, ..Default::default() });
            let refused = ExecuteResponse { result, status, ..ExecuteResponse::default() };
            assert_eq!(summary_line(&refused, &times), "no result; 2.10 s total");
        }
    }
}
