//! Executes an action and follows its operation until the response:
//!
//! 1. Call Execute and read the stream of operations.
//! 2. Print stdout and stderr while the action runs.
//! 3. If the connection breaks, reconnect by WaitExecution.
//! 4. Print the output that is left.
//!
//! If the user gives up, the operation is cancelled.

use crate::{
    node_client::{MESSAGE_BYTES_MAX, NodeClient},
    output::print_message,
    run::output_stream::StreamPrinter,
};
use anyhow::anyhow;
use base::{digest::DigestFunction, reapi::output_stream::OutputStream, text::printable};
use futures_util::future::select;
use proto::{
    execution::{ExecutionError, ExecutionUpdate, next_update},
    longrunning::{CancelOperationRequest, Operation, operations_client::OperationsClient},
    reapi::{
        ExecuteRequest, ExecuteResponse, WaitExecutionRequest, execution_client::ExecutionClient,
        execution_stage::Value as Stage,
    },
};
use std::{pin::pin, time::Duration};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Code, Status, Streaming};

/// How often a broken connection is replaced.
const RECONNECTS_MAX: u32 = 5;
/// The pause before each reconnection.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// Timeout to learn the name of an operation that is to be cancelled, and again of the
/// cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);
/// A message tells the user when an action is queued for this long.
const QUEUED_NOTICE_AFTER: Duration = Duration::from_secs(1);

/// The operation that this command has started.
#[derive(Default)]
pub(crate) struct RunningOperation(watch::Sender<OperationState>);

#[derive(Clone, Default)]
enum OperationState {
    /// The first message with the operation's name has not come yet.
    #[default]
    Unnamed,
    Named(String),
    Ended,
}

impl RunningOperation {
    /// Cancels the operation if it still runs. `execution` is polled until the node has sent the
    /// operation's name, without which nothing can be cancelled.
    pub(crate) async fn cancel(&self, node: &NodeClient, execution: impl Future + Unpin) {
        let mut state = self.0.subscribe();
        let named = pin!(state.wait_for(|state| !matches!(state, OperationState::Unnamed)));
        let _ = timeout(CANCEL_TIMEOUT, select(named, execution)).await;
        let OperationState::Named(name) = self.0.send_replace(OperationState::Ended) else {
            return;
        };
        let mut client = OperationsClient::new(node.connection.clone());
        let cancelled = client.cancel_operation(CancelOperationRequest { name });
        match timeout(CANCEL_TIMEOUT, cancelled).await {
            Ok(Ok(_)) => print_message("the action was cancelled"),
            // The node may finish an action whose result can be cached.
            _ => print_message("can't cancel the action; the node may continue to run it"),
        }
    }
}

/// Executes an action and prints its output. `operation` follows its state. With
/// `holds_stdout`, only the result's stdout is printed.
///
/// # Errors
/// One line: the call fails, or the output can't be printed ([`PrintError`]).
///
/// [`PrintError`]: super::output_stream::PrintError
pub(crate) async fn execute(
    node: &NodeClient,
    (function, request): (DigestFunction, ExecuteRequest),
    operation: &RunningOperation,
    holds_stdout: bool,
) -> anyhow::Result<ExecuteResponse> {
    let [stdout, stderr] = [OutputStream::Stdout, OutputStream::Stderr].map(StreamPrinter::new);
    let queued_notice = JoinSet::new();
    let mut execution =
        ExecutionStream { node, operation, stdout, stderr, holds_stdout, queued_notice };
    let response = execution.wait_for_response(request).await?;
    operation.0.send_replace(OperationState::Ended);
    execution.print_remaining_output(function, &response).await?;
    Ok(response)
}

/// A running execution.
struct ExecutionStream<'a> {
    node: &'a NodeClient,
    operation: &'a RunningOperation,
    stdout: StreamPrinter,
    stderr: StreamPrinter,
    holds_stdout: bool,
    /// Prints a message after a while in the queue.
    queued_notice: JoinSet<()>,
}

impl ExecutionStream<'_> {
    fn execution_client(&self) -> ExecutionClient<protocol::connection::GrpcConnection> {
        ExecutionClient::new(self.node.connection.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    async fn wait_for_response(
        &mut self,
        request: ExecuteRequest,
    ) -> anyhow::Result<ExecuteResponse> {
        let mut reconnects = 0;
        let mut operations = self.execution_client().execute(request.clone()).await;
        loop {
            let broken = match operations {
                Ok(response) => match self.follow_stream(&mut response.into_inner()).await? {
                    Ok(response) => return Ok(response),
                    Err(status) => status,
                },
                Err(status) if is_connection_error(&status) => status,
                Err(status) => return Err(self.node.refusal_error(&status)),
            };
            let state = self.operation.0.borrow().clone();
            if reconnects == RECONNECTS_MAX || matches!(state, OperationState::Ended) {
                return Err(self.node.refusal_error(&broken));
            }
            reconnects += 1;
            sleep(RECONNECT_PAUSE).await;
            operations = match state {
                OperationState::Named(name) => {
                    let wait = WaitExecutionRequest { name };
                    self.execution_client().wait_execution(wait).await
                }
                // The node names an operation only when it has run for a moment.
                _ => Err(Status::not_found("the operation has no name yet")),
            };
            if matches!(&operations, Err(status) if status.code() == Code::NotFound) {
                // The node has restarted.
                operations = self.execution_client().execute(request.clone()).await;
            }
        }
    }

    /// Follows one stream of operations until the response, or until the stream breaks.
    async fn follow_stream(
        &mut self,
        operations: &mut Streaming<Operation>,
    ) -> anyhow::Result<Result<ExecuteResponse, Status>> {
        let mut previous = None;
        loop {
            let update = tokio::select! {
                update = next_update(operations) => update,
                error = self.stdout.wait_for_print_error() => return Err(error.into()),
                error = self.stderr.wait_for_print_error() => return Err(error.into()),
            };
            let ExecutionUpdate { operation, metadata, response } = match update {
                Ok(update) => update,
                Err(ExecutionError::Incomplete) => {
                    return Ok(Err(Status::unavailable("the stream ended early")));
                }
                Err(ExecutionError::Call(status)) if is_connection_error(&status) => {
                    return Ok(Err(status));
                }
                Err(ExecutionError::Call(status)) => return Err(self.node.refusal_error(&status)),
                Err(error) => {
                    let error = printable(&error.to_string());
                    return Err(anyhow!("{}: {error}", self.node.address));
                }
            };
            if let Some(response) = response {
                return Ok(Ok(response));
            }
            if previous.replace(metadata.clone()).is_some_and(|previous| previous == metadata) {
                // A heartbeat.
                continue;
            }
            self.operation.0.send_replace(OperationState::Named(operation));
            self.queued_notice.abort_all();
            if metadata.stage == Stage::Queued as i32 {
                self.queued_notice.spawn(async {
                    sleep(QUEUED_NOTICE_AFTER).await;
                    print_message("queued: the node has no capacity for the action yet");
                });
                self.stdout.restart().await?;
                self.stderr.restart().await?;
            }
            if metadata.stage == Stage::Executing as i32 {
                if !self.holds_stdout {
                    self.stdout.start(self.node, &metadata.stdout_stream_name).await?;
                }
                self.stderr.start(self.node, &metadata.stderr_stream_name).await?;
            }
        }
    }

    /// Prints the output that was not printed while the action ran.
    async fn print_remaining_output(
        mut self,
        function: DigestFunction,
        response: &ExecuteResponse,
    ) -> anyhow::Result<()> {
        let result = response.result.clone().unwrap_or_default();
        let has_output = result.stdout_digest.is_some() || result.stderr_digest.is_some();
        if !has_output && response.status.as_ref().is_some_and(|status| status.code != 0) {
            // The node has given the action up, so nothing replaces what was printed.
            self.stdout.end().await?;
            return Ok(self.stderr.end().await?);
        }
        let (stdout, stderr) = (result.stdout_digest.as_ref(), result.stderr_digest.as_ref());
        self.stdout.finish(self.node, &result.stdout_raw, (function, stdout)).await?;
        self.stderr.finish(self.node, &result.stderr_raw, (function, stderr)).await
    }
}

/// Whether the connection failed, rather than the node refused.
fn is_connection_error(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled)
}
