//! `ringforge run`: executes an action on a running node, prints its output and a summary. The exit
//! status is never 0 for an action that failed.

pub(crate) mod action;
pub(crate) mod arguments;
pub(crate) mod download;
pub(crate) mod execute;
pub(crate) mod input_root;
pub(crate) mod output_stream;
pub(crate) mod signals;
pub(crate) mod timing;
pub(crate) mod upload;

use crate::{
    node_client::{self, NodeClient},
    output::print_message,
    run::{
        action::NewAction, arguments::RunArguments, execute::RunningOperation,
        output_stream::PrintError, timing::LocalTimes, upload::UploadSummary,
    },
};
use anyhow::Context;
use base::{digest::Digest, text::printable, tier::TierError};
use prost::Message;
use proto::{
    reapi::{ActionResult, ExecuteRequest, ExecuteResponse, ExecutionPolicy},
    rpc::{self, PreconditionFailure},
};
use protocol::reapi::{digest_function_to_proto, digest_to_proto};
use std::{
    future::ready,
    io::{self, IsTerminal},
    pin::pin,
    process::ExitCode,
    time::Instant,
};
use tonic::Code;

/// The command line is wrong.
const EXIT_USAGE: u8 = 2;
/// The command succeeded but did not write all its outputs.
const EXIT_OUTPUT_MISSING: u8 = 123;
/// The action ran for longer than its timeout.
const EXIT_TIMEOUT: u8 = 124;
/// There is no result.
const EXIT_NO_RESULT: u8 = 125;
/// Added to the number of the signal that stopped this program.
const EXIT_SIGNAL_BASIS: u8 = 128;
/// Nobody reads the output: the status that SIGPIPE gives.
const EXIT_BROKEN_PIPE: u8 = EXIT_SIGNAL_BASIS + 13;
/// Missing blobs and outputs that are listed.
const MISSING_SHOWN_MAX: usize = 10;

/// Runs the command; errors go to standard error.
pub(crate) fn run(arguments: &RunArguments) -> ExitCode {
    let exit_status = node_client::new_runtime().map(|runtime| {
        let status = runtime.block_on(run_action(arguments));
        // Do not wait for a thread that still prints into a full pipe.
        runtime.shutdown_background();
        status
    });
    ExitCode::from(exit_status.unwrap_or_else(|error| error_status(&error)))
}

/// Reports an error and returns its exit status.
fn error_status(error: &anyhow::Error) -> u8 {
    if error.downcast_ref().is_some_and(PrintError::is_broken_pipe) {
        return EXIT_BROKEN_PIPE;
    }
    print_message(&format!("{error:#}"));
    EXIT_NO_RESULT
}

async fn run_action(arguments: &RunArguments) -> u8 {
    let started_at = Instant::now();
    let node = match arguments.check().and_then(|()| NodeClient::open(&arguments.node)) {
        Ok(node) => node,
        Err(error) => {
            print_message(&format!("{error:#}"));
            return EXIT_USAGE;
        }
    };
    // Until here a signal may simply end the process: nothing runs on the node yet.
    let (action, uploaded) = match upload_action(arguments, &node).await {
        Ok(sent) => sent,
        Err(error) if error.is::<TierError>() => {
            return error_status(&node.explain_failure(error).await);
        }
        Err(error) => return error_status(&error),
    };
    if !arguments.quiet {
        print_message(&format!("action {action}"));
    }
    let operation = RunningOperation::default();
    let mut execution =
        pin!(execute_and_download(arguments, &node, (action, &operation), (uploaded, started_at)));
    let exit_status = tokio::select! {
        exit_status = &mut execution => {
            if exit_status.is_err() {
                operation.cancel(&node, ready(())).await;
            }
            exit_status
        }
        signal = signals::wait_for_signal() => {
            operation.cancel(&node, execution).await;
            signal.map(|number| EXIT_SIGNAL_BASIS + number).context("waiting for a signal")
        }
    };
    exit_status.unwrap_or_else(|error| error_status(&error))
}

/// Uploads the action if it is new. Returns its digest, and what was uploaded.
async fn upload_action(
    arguments: &RunArguments,
    node: &NodeClient,
) -> anyhow::Result<(Digest, Option<UploadSummary>)> {
    if let Some(action) = arguments.action {
        return Ok((action, None));
    }
    let NewAction { action, blobs } = action::build_action(&arguments.made)?;
    Ok((action, Some(upload::upload(node, blobs).await?)))
}

/// Executes the action and downloads its outputs; returns the exit status.
async fn execute_and_download(
    arguments: &RunArguments,
    node: &NodeClient,
    (action, operation): (Digest, &RunningOperation),
    (uploaded, started_at): (Option<UploadSummary>, Instant),
) -> anyhow::Result<u8> {
    let function = action.function();
    let request = ExecuteRequest {
        instance_name: node.instance.clone(),
        skip_cache_lookup: arguments.again,
        action_digest: Some(digest_to_proto(&action)),
        execution_policy: Some(ExecutionPolicy { priority: arguments.priority }),
        digest_function: digest_function_to_proto(function),
        ..ExecuteRequest::default()
    };
    // A warm run may be discarded, and a program that reads the output can't be told.
    let is_warm = arguments.made.platform.iter().any(|it| it.name == "recycle-runner");
    let holds_stdout = is_warm && !io::stdout().is_terminal();
    let response = execute::execute(node, (function, request), operation, holds_stdout).await?;
    let status = response_status(&response, &arguments.made.outputs);
    let fetched = match (&arguments.download, &response.result) {
        (Some(to), Some(result)) => {
            if download::output_names(result).is_empty() && arguments.made.outputs.is_empty() {
                print_message(
                    "nothing to download: the action has no outputs; declare them with --output",
                );
            }
            download::download_outputs(node, (function, result), to)
                .await
                .with_context(|| to.display().to_string())
        }
        _ => Ok(()),
    };
    if !arguments.quiet {
        print_message(&timing::summary_line(
            &response,
            &LocalTimes { uploaded, total: started_at.elapsed() },
        ));
    }
    fetched.map(|()| status)
}

/// The exit status for a response; its messages go to standard error.
fn response_status(response: &ExecuteResponse, outputs: &[String]) -> u8 {
    let status = response.status.clone().unwrap_or_default();
    match (Code::from_i32(status.code), &response.result) {
        (Code::Ok, Some(result)) => {
            if !response.message.is_empty() {
                print_message(&printable(&response.message));
            }
            let output_names = download::output_names(result);
            let absent = outputs.iter().filter(|path| !output_names.contains(path.as_str()));
            let absent = first_lines("missing output", absent.map(String::as_str));
            absent.iter().for_each(|line| print_message(line));
            match exit_status(result) {
                0 if !absent.is_empty() => EXIT_OUTPUT_MISSING,
                status => status,
            }
        }
        (Code::Ok, None) => {
            print_message("the node returned neither a result nor an error");
            EXIT_NO_RESULT
        }
        (Code::DeadlineExceeded, _) => {
            print_message(&printable(&status.message));
            EXIT_TIMEOUT
        }
        (code, _) => {
            print_message(&format!("{code:?}: {}", printable(&status.message)));
            missing_blobs(&status).iter().for_each(|line| print_message(line));
            EXIT_NO_RESULT
        }
    }
}

/// An exit status has eight bits; a code beyond them must not become 0.
fn exit_status(result: &ActionResult) -> u8 {
    match result.exit_code.to_le_bytes() {
        [0, more @ ..] => u8::from(more != [0; 3]),
        [low, ..] => low,
    }
}

/// The missing blobs in a status.
fn missing_blobs(status: &rpc::Status) -> Vec<String> {
    let details = status.details.iter().filter(|any| any.type_url.ends_with("PreconditionFailure"));
    let failures = details.filter_map(|any| PreconditionFailure::decode(&*any.value).ok());
    let subjects: Vec<String> = failures
        .flat_map(|failure| failure.violations)
        .map(|violation| violation.subject)
        .collect();
    first_lines("missing", subjects.iter().map(String::as_str))
}

/// One line for each of the first entries, and one with the number of the others.
fn first_lines<'a>(what: &str, all: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut lines: Vec<String> = all.map(|entry| format!("{what}: {}", printable(entry))).collect();
    let left_out = lines.len().saturating_sub(MISSING_SHOWN_MAX);
    if left_out > 0 {
        lines.truncate(MISSING_SHOWN_MAX);
        lines.push(format!("{what}: {left_out} more"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_that_failed_never_becomes_a_success() {
        for (exit_code, expect) in
            [(0, 0), (1, 1), (137, 137), (255, 255), (256, 1), (257, 1), (-1, 255), (i32::MIN, 1)]
        {
            let result = ActionResult { exit_code, ..ActionResult::default() };
            assert_eq!(exit_status(&result), expect, "{exit_code}");
        }
    }

    #[test]
    fn a_response_has_its_status() {
        let of = |code: Code, exit_code: Option<i32>| {
            let result =
                exit_code.map(|exit_code| ActionResult { exit_code, ..Default::default() });
            let status = Some(rpc::Status { code: code as i32, ..Default::default() });
            response_status(&ExecuteResponse { result, status, ..Default::default() }, &[])
        };
        assert_eq!(of(Code::Ok, Some(3)), 3);
        assert_eq!(of(Code::Ok, None), EXIT_NO_RESULT);
        assert_eq!(of(Code::DeadlineExceeded, Some(0)), EXIT_TIMEOUT);
        assert_eq!(of(Code::FailedPrecondition, Some(0)), EXIT_NO_RESULT);
        assert_eq!(of(Code::Internal, None), EXIT_NO_RESULT);
    }

    #[test]
    fn of_what_is_missing_the_first_are_named() {
        let names: Vec<String> = (0..12).map(|n| n.to_string()).collect();
        let lines = first_lines("missing output", names.iter().map(String::as_str));
        assert_eq!(
            (lines.len(), &*lines[0], &*lines[10]),
            (11, "missing output: 0", "missing output: 2 more")
        );
        assert!(first_lines("missing output", std::iter::empty()).is_empty());
    }
}
