//! `ringforge trace`: writes the timeline of an action, as the node remembers it, in the trace
//! event format of Perfetto and Chrome.

use anyhow::{Context, bail};
use base::{
    clock::since_epoch,
    digest::{Digest, DigestFunction, digest_from_proto},
    reapi::stages::Timestamps,
    text::{escape_controls, hide_user, printable},
};
use client::{
    node_client::{self, MESSAGE_BYTES_MAX, NodeArguments, NodeClient},
    output,
};
use prost::Message;
use proto::{
    longrunning::{
        ListOperationsRequest, Operation, operation, operations_client::OperationsClient,
    },
    reapi::{
        ActionResult, ExecuteOperationMetadata, ExecuteResponse, ExecutedActionMetadata,
        GetActionResultRequest, action_cache_client::ActionCacheClient,
    },
};
use protocol::reapi::{digest_function_to_proto, digest_to_proto, parse_digest_function};
use serde_json::{Map, Value, json};
use std::{
    path::PathBuf,
    process::ExitCode,
    time::{Duration, SystemTime},
};
use tonic::{Code, Status};

/// The arguments of `ringforge trace`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The file opens in ui.perfetto.dev and in chrome://tracing.\n\
    Exit status 3: the action was not found.")]
pub(crate) struct TraceArguments {
    /// Action digest, as in logs and status pages: HASH/SIZE. HASH alone finds only recently
    /// executed actions
    #[arg(value_name = "ACTION")]
    pub(crate) action: String,
    /// File to write instead of standard output
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) node: NodeArguments,
}

/// Timeout of each call.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pages of operations to search; a node keeps a limited number.
const PAGES_MAX: usize = 1000;
/// The exit code if the node does not know the action.
const EXIT_UNKNOWN_ACTION: u8 = 3;
/// Characters of a hash.
const HASH_CHARS: usize = 64;
/// The names of the stages, in their order.
const STAGES: [&str; 4] = ["queue", "stage", "run", "collect"];

/// What the node remembers of an action.
struct ActionHistory {
    digest: Digest,
    times: ExecutedActionMetadata,
    /// Where the action was found and how it ended, for people.
    attributes: Vec<(&'static str, String)>,
}

/// Runs the command.
///
/// # Errors
/// One line: the digest is invalid, a call fails, or the file can't be written.
pub(crate) fn run(arguments: TraceArguments) -> anyhow::Result<ExitCode> {
    let (function, name) = DigestFunction::split_name(&arguments.action);
    let (hash, size) = parse_action(name)?;
    let lookup = ActionLookup { function, hash, size };
    let history = async { lookup.find(&NodeClient::open(&arguments.node)?).await };
    let Some(history) = node_client::block_on(history)? else {
        let hint = match size {
            Some(_) => "",
            None => "; give HASH/SIZE to also search the action cache",
        };
        let node = hide_user(&arguments.node.node);
        eprintln!("ringforge: {node} has no record of action {}{hint}", arguments.action);
        return Ok(ExitCode::from(EXIT_UNKNOWN_ACTION));
    };
    let text = format!("{:#}\n", trace_events(&history)?);
    match &arguments.output {
        None => output::print_text(&text)?,
        Some(file) => std::fs::write(file, &*escape_controls(&text))
            .with_context(|| format!("can't write {}", file.display()))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Splits HASH or HASH/SIZE.
fn parse_action(action: &str) -> anyhow::Result<(String, Option<i64>)> {
    let (hash, size) = match action.split_once('/') {
        Some((hash, size)) => (hash, Some(size)),
        None => (action, None),
    };
    let is_hash = hash.len() == HASH_CHARS && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    let size = size.map(str::parse::<u32>).transpose();
    match size {
        Ok(size) if is_hash => Ok((hash.to_ascii_lowercase(), size.map(i64::from))),
        _ => {
            bail!("{action:?} is not an action digest: expected HASH/SIZE, or a HASH of 64 digits")
        }
    }
}

/// The action to find.
struct ActionLookup {
    function: DigestFunction,
    hash: String,
    size: Option<i64>,
}

impl ActionLookup {
    /// Looks among running and recent operations, then in the action cache.
    async fn find(&self, node: &NodeClient) -> anyhow::Result<Option<ActionHistory>> {
        let executed =
            self.find_operation(node).await.map_err(|status| node.refusal_error(&status))?;
        match executed {
            Some(history) => Ok(Some(history)),
            None => {
                self.find_cached_result(node).await.map_err(|status| node.refusal_error(&status))
            }
        }
    }

    /// The latest operation of the action.
    async fn find_operation(&self, node: &NodeClient) -> Result<Option<ActionHistory>, Status> {
        let client = OperationsClient::new(node.connection.clone());
        let client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let (mut latest, mut page_token): (Option<ActionHistory>, _) = (None, String::new());
        for _ in 0..PAGES_MAX {
            let request = ListOperationsRequest { page_token, ..Default::default() };
            let mut client = client.clone();
            let page = match with_timeout(client.list_operations(request)).await {
                // A node that is only a cache has no operations.
                Err(status) if status.code() == Code::Unimplemented => return Ok(None),
                page => page?,
            };
            for history in page.operations.iter().filter_map(|one| self.operation_history(one)) {
                if latest.as_ref().is_none_or(|other| queued_at(other) <= queued_at(&history)) {
                    latest = Some(history);
                }
            }
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        Ok(latest)
    }

    /// Reads an operation if it belongs to the action.
    fn operation_history(&self, operation: &Operation) -> Option<ActionHistory> {
        let metadata = operation.metadata.as_ref()?;
        let metadata = ExecuteOperationMetadata::decode(&*metadata.value).ok()?;
        let function = parse_digest_function(metadata.digest_function).ok()?;
        let digest = digest_from_proto(function, metadata.action_digest.as_ref())?;
        let is_size = self.size.is_none_or(|size| size == digest.size_i64());
        if function != self.function || digest.hex() != self.hash || !is_size {
            return None;
        }
        let mut attributes = vec![("operation", operation.name.clone())];
        let times = match &operation.result {
            Some(operation::Result::Response(any)) => {
                let response = ExecuteResponse::decode(&*any.value).ok()?;
                let status = response.status.unwrap_or_default();
                attributes.push(("status", format!("{:?}", Code::from_i32(status.code))));
                attributes.push(("message", status.message));
                attributes.push(("cached", response.cached_result.to_string()));
                let result = response.result.unwrap_or_default();
                attributes.push(("exit_code", result.exit_code.to_string()));
                result.execution_metadata
            }
            _ => {
                attributes.push(("status", "not finished".to_owned()));
                metadata.partial_execution_metadata
            }
        };
        Some(ActionHistory { digest, times: times?, attributes })
    }

    /// Reads the cached result.
    async fn find_cached_result(&self, node: &NodeClient) -> Result<Option<ActionHistory>, Status> {
        let Some(size_bytes) = self.size else { return Ok(None) };
        let Ok(digest) = Digest::parse(self.function, &self.hash, size_bytes) else {
            return Ok(None);
        };
        let request = GetActionResultRequest {
            instance_name: node.instance.clone(),
            action_digest: Some(digest_to_proto(&digest)),
            digest_function: digest_function_to_proto(self.function),
            ..Default::default()
        };
        let client = ActionCacheClient::new(node.connection.clone());
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let result: ActionResult = match with_timeout(client.get_action_result(request)).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            result => result?,
        };
        let code = result.exit_code.to_string();
        let attributes = vec![("cached", "true".to_owned()), ("exit_code", code)];
        Ok(result.execution_metadata.map(|times| ActionHistory { digest, times, attributes }))
    }
}

async fn with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, call).await;
    let timeout_error =
        |_| Status::deadline_exceeded(format!("no response within {ANSWER_TIMEOUT:?}"));
    Ok(answer.map_err(timeout_error)??.into_inner())
}

fn queued_at(history: &ActionHistory) -> Option<SystemTime> {
    history.times.queued_timestamp.and_then(|at| at.try_into().ok())
}

/// One event for the whole action, and one within it for each stage that has ended.
fn trace_events(history: &ActionHistory) -> anyhow::Result<Value> {
    let ActionHistory { digest, times, attributes } = history;
    let name = digest.to_string();
    let worker = printable(&times.worker);
    let stages = Timestamps::from_metadata(times)
        .stage_intervals()
        .map(|span| span.map(|(a, b)| (micros(a), micros(b))));
    let at = |timestamp: &Option<prost_types::Timestamp>| {
        timestamp.and_then(|at| SystemTime::try_from(at).ok()).map(micros)
    };
    let ends =
        stages.iter().flatten().map(|stage| stage.1).chain(at(&times.worker_completed_timestamp));
    let starts = stages.iter().flatten().map(|stage| stage.0).chain(at(&times.queued_timestamp));
    let (Some(begin), Some(end)) = (starts.clone().min(), ends.chain(starts).max()) else {
        bail!("{name} has no timestamps: its result was stored without them");
    };
    let metadata_event = |kind: &str, name: &str| {
        let args = json!({"name": name});
        json!({"ph": "M", "pid": 1, "tid": 1, "name": kind, "args": args})
    };
    let stage_event = |name: &str, (from, to): (u64, u64), args: Value| {
        let duration = to.saturating_sub(from);
        json!({"ph": "X", "cat": "action", "pid": 1, "tid": 1, "name": name, "ts": from,
               "dur": duration, "args": args})
    };
    let in_stages: u64 = stages.iter().flatten().map(|(from, to)| to.saturating_sub(*from)).sum();
    let mut about = Map::from_iter([
        ("action".to_owned(), json!(name)),
        ("worker".to_owned(), json!(worker)),
        ("in_stages_us".to_owned(), json!(in_stages)),
        ("between_stages_us".to_owned(), json!((end - begin).saturating_sub(in_stages))),
    ]);
    let attributes = attributes.iter().filter(|(_, text)| !text.is_empty());
    about.extend(attributes.map(|(key, text)| ((*key).to_owned(), json!(text))));
    let mut events = vec![
        metadata_event("process_name", &format!("ringforge {worker}")),
        metadata_event("thread_name", "action"),
        stage_event("action", (begin, end), Value::Object(about)),
    ];
    let stages = STAGES.into_iter().zip(stages);
    events.extend(stages.filter_map(|(name, stage)| Some(stage_event(name, stage?, json!({})))));
    Ok(json!({"traceEvents": events, "displayTimeUnit": "ms"}))
}

/// Microseconds since 1970, the unit of trace events.
fn micros(at: SystemTime) -> u64 {
    u64::try_from(since_epoch(at).as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_is_taken_as_people_copy_it_and_nothing_else() {
        let hash = "A".repeat(64);
        let lower = "a".repeat(64);
        assert_eq!(parse_action(&format!("{hash}/142")).unwrap(), (lower.clone(), Some(142)));
        assert_eq!(parse_action(&hash).unwrap(), (lower, None));
        for bad in ["", "abc", &format!("{hash}/"), &format!("{hash}/-1"), &format!("{hash}/1/2")] {
            assert!(parse_action(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn stages_lie_within_the_whole_and_add_up() {
        let timestamp =
            |micros: i32| Some(prost_types::Timestamp { seconds: 10, nanos: micros * 1000 });
        let times = ExecutedActionMetadata {
            worker: "one".to_owned(),
            queued_timestamp: timestamp(0),
            worker_start_timestamp: timestamp(5),
            input_fetch_start_timestamp: timestamp(6),
            input_fetch_completed_timestamp: timestamp(10),
            execution_start_timestamp: timestamp(20),
            execution_completed_timestamp: timestamp(70),
            ..Default::default()
        };
        let digest = Digest::of(b"a");
        let history = ActionHistory { digest, times, attributes: Vec::new() };
        let trace = trace_events(&history).unwrap();
        let events = trace["traceEvents"].as_array().unwrap();
        let stages: Vec<_> =
            events[2..].iter().map(|event| event["name"].as_str().unwrap()).collect();
        assert_eq!(
            stages,
            ["action", "queue", "stage", "run"],
            "it runs: nothing is collected yet"
        );
        let duration: u64 = events[3..].iter().map(|event| event["dur"].as_u64().unwrap()).sum();
        assert_eq!((duration, &events[2]["dur"]), (59, &json!(70)));
        assert_eq!(events[2]["args"]["between_stages_us"], 11);
        let empty = ActionHistory { digest, times: Default::default(), attributes: Vec::new() };
        assert!(super::trace_events(&empty).is_err());
    }
}
