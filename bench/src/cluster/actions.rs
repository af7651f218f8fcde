//! Executes actions on a cluster and reads where and when they ran. A cached answer is an error.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use proto::{longrunning, reapi};

use load::{
    call::execute,
    grpc_client::GrpcClient,
    payload::Blob,
    rows::PROGRAM,
    setup::{ServerSetup, encode_message, unique_key},
};

/// Makes unique actions.
pub(crate) struct ActionRequests {
    setup: ServerSetup,
    root: reapi::Digest,
    next: u64,
}

/// An action that ran.
#[derive(Debug)]
pub(crate) struct ActionRun {
    /// Time from the request to the end of its stream.
    pub(crate) duration: Duration,
    /// The worker.
    pub(crate) worker: String,
    /// Start and end by the worker's clock.
    pub(crate) started: SystemTime,
    pub(crate) completed: SystemTime,
}

impl ActionRequests {
    /// Stores what all actions share.
    pub(crate) async fn prepare(setup: ServerSetup) -> Result<Self> {
        let (_, root) = setup.store_true_command(1).await?;
        Ok(Self { setup, root, next: 0 })
    }

    pub(crate) fn client(&self) -> GrpcClient {
        self.setup.client.clone()
    }

    /// `count` requests to run `/bin/true`.
    pub(crate) async fn true_requests(&mut self, count: u64) -> Result<Vec<Bytes>> {
        self.store(vec![PROGRAM.to_owned()], count).await
    }

    /// `count` requests for actions that take `seconds`.
    pub(crate) async fn sleep_requests(&mut self, count: u64, seconds: u64) -> Result<Vec<Bytes>> {
        self.store(vec!["/bin/sleep".to_owned(), seconds.to_string()], count).await
    }

    async fn store(&mut self, arguments: Vec<String>, count: u64) -> Result<Vec<Bytes>> {
        let command =
            Blob::whole(encode_message(&reapi::Command { arguments, ..Default::default() }));
        let mut requests = Vec::new();
        let mut blobs = vec![command.clone()];
        for _ in 0..count {
            let action = Blob::whole(encode_message(&reapi::Action {
                command_digest: Some(command.digest.clone()),
                input_root_digest: Some(self.root.clone()),
                do_not_cache: true,
                salt: unique_key(self.setup.seed, "cluster", self.next),
                ..Default::default()
            }));
            self.next += 1;
            requests.push(encode_message(&reapi::ExecuteRequest {
                instance_name: self.setup.instance.clone(),
                action_digest: Some(action.digest.clone()),
                skip_cache_lookup: true,
                ..Default::default()
            }));
            blobs.push(action);
        }
        self.setup.store(blobs).await.context("storing actions")?;
        Ok(requests)
    }
}

/// Executes an action and waits for the end of the stream.
pub(crate) async fn run_action(client: &GrpcClient, request: Bytes) -> Result<ActionRun> {
    let started_at = Instant::now();
    let operation = execute(client, request).await?;
    parse_action_run(started_at.elapsed(), operation)
}

fn parse_action_run(duration: Duration, operation: Bytes) -> Result<ActionRun> {
    let result = successful_result(operation)?;
    let metadata = result.execution_metadata.context("the action result has no metadata")?;
    let at = |time: Option<prost_types::Timestamp>| {
        let time = time.context("the action result has no worker timestamps")?;
        SystemTime::try_from(time).context("invalid timestamp")
    };
    Ok(ActionRun {
        duration,
        worker: metadata.worker,
        started: at(metadata.worker_start_timestamp)?,
        completed: at(metadata.worker_completed_timestamp)?,
    })
}

/// The response of an operation, if the action was executed.
pub(crate) fn executed_response(operation: Bytes) -> Result<reapi::ExecuteResponse> {
    let operation = longrunning::Operation::decode(operation)?;
    let Some(longrunning::operation::Result::Response(any)) = operation.result else {
        anyhow::bail!("Execute ended without a response");
    };
    let response = reapi::ExecuteResponse::decode(any.value.as_slice())?;
    let status = response.status.clone().unwrap_or_default();
    ensure!(status.code == 0, "Execute ended with code {}: {}", status.code, status.message);
    ensure!(
        !response.cached_result,
        "Execute returned a cached result instead of running the action"
    );
    Ok(response)
}

/// The result of an operation, if the action was executed and exited with 0.
pub(crate) fn successful_result(operation: Bytes) -> Result<reapi::ActionResult> {
    let response = executed_response(operation)?;
    let result = response.result.context("Execute returned no action result")?;
    ensure!(result.exit_code == 0, "the command exited with status {}", result.exit_code);
    Ok(result)
}
