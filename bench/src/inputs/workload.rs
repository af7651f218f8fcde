//! Uploads and executes the actions of one shape, one at a time.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use proto::reapi;

use crate::{
    cluster::actions::successful_result,
    inputs::{
        shapes::{FileGenerator, RootGenerator, Shape},
        tree::EncodedTree,
    },
    layout::Scale,
};
use load::{
    call::execute,
    grpc_client::GrpcClient,
    payload::Seed,
    rows::PROGRAM,
    setup::{ServerSetup, encode_message},
};

/// Length of an output file, in bytes.
const OUTPUT_LEN: usize = 100;
const ACTION_TIMEOUT: Duration = Duration::from_secs(600);

/// The command of an action.
#[derive(Clone, Copy)]
pub(super) enum Task {
    /// Creates the shape's outputs, or does nothing if it has none.
    Build,
    /// Fails unless the action sees as many files and symlinks as its root has.
    CountInputs,
    /// A shell script.
    Script(&'static str),
}

/// An action whose blobs are on the server.
pub(super) struct UploadedAction {
    request: Bytes,
    outputs: usize,
    pub files: usize,
}

/// The times of an action by the node's clock, in milliseconds.
pub(super) struct ActionTimes {
    pub command_ms: f64,
    /// From queueing to completion, without the command.
    pub overhead_ms: f64,
}

pub(super) struct Workload {
    setup: ServerSetup,
    files: FileGenerator,
    next_root: RootGenerator,
    outputs: usize,
    actions: usize,
}

impl Workload {
    /// The content is new in each run, so that nothing is cached from an earlier one.
    pub(super) async fn new(server: &str, shape: Shape, scale: Scale) -> Result<Self> {
        let seed = Seed::random();
        let mut files = FileGenerator::new(seed);
        let next_root = shape.prepare(&mut files, scale);
        let setup = ServerSetup::new(GrpcClient::connect(server).await?, seed);
        Ok(Self { setup, files, next_root, outputs: shape.outputs(scale), actions: 0 })
    }

    /// Uploads and executes an action with a new input root.
    pub(super) async fn run(&mut self, task: Task) -> Result<ActionTimes> {
        let action = self.upload(task).await?;
        self.execute(action).await
    }

    pub(super) async fn upload(&mut self, task: Task) -> Result<UploadedAction> {
        let root = (self.next_root)(&mut self.files, self.actions);
        self.actions += 1;
        let root = root.encode(&mut self.files.uploads);
        let command = self.command(task, root);
        let uploads = &mut self.files.uploads;
        let action = reapi::Action {
            command_digest: Some(uploads.add(encode_message(&command))),
            input_root_digest: Some(root.digest.clone()),
            ..Default::default()
        };
        let request = encode_message(&reapi::ExecuteRequest {
            action_digest: Some(uploads.add(encode_message(&action))),
            ..Default::default()
        });
        self.setup.store(uploads.take()).await.context("uploading an action")?;
        Ok(UploadedAction { request, outputs: command.output_paths.len(), files: root.files })
    }

    fn command(&self, task: Task, root: &EncodedTree) -> reapi::Command {
        let shell = |script: &str| ["/bin/sh", "-c", script].map(str::to_owned).into();
        let mut command = reapi::Command::default();
        command.environment_variables.push(reapi::command::EnvironmentVariable {
            name: "PATH".to_owned(),
            value: "/usr/bin:/bin".to_owned(),
        });
        command.arguments = match task {
            Task::Build if self.outputs == 0 => vec![PROGRAM.to_owned()],
            Task::Build => {
                let path = |number| format!("out/part{number:04}");
                command.output_paths = (0..self.outputs).map(path).collect();
                let len = self.outputs * OUTPUT_LEN;
                shell(&format!(
                    "head -c {len} /dev/urandom | split -b {OUTPUT_LEN} -d -a 4 - out/part"
                ))
            }
            Task::CountInputs => shell(&format!(
                "test $(find . -type f -o -type l | wc -l) = {}",
                root.files + root.symlinks
            )),
            Task::Script(script) => shell(script),
        };
        command
    }

    pub(super) async fn execute(&self, action: UploadedAction) -> Result<ActionTimes> {
        let operation = execute(&self.setup.client, action.request);
        let operation = tokio::time::timeout(ACTION_TIMEOUT, operation).await;
        let result = successful_result(operation.context("an action did not finish")??)?;
        let outputs = result.output_files.len();
        ensure!(outputs == action.outputs, "an action has {outputs} of {} outputs", action.outputs);
        let times = result.execution_metadata.unwrap_or_default();
        let command_ms =
            millis_between(times.execution_start_timestamp, times.execution_completed_timestamp)?;
        let total_ms = millis_between(times.queued_timestamp, times.worker_completed_timestamp)?;
        Ok(ActionTimes { command_ms, overhead_ms: total_ms - command_ms })
    }
}

fn millis_between(
    start: Option<prost_types::Timestamp>,
    end: Option<prost_types::Timestamp>,
) -> Result<f64> {
    let (start, end) = start.zip(end).context("the action result lacks a timestamp")?;
    let time = SystemTime::try_from(end)?.duration_since(start.try_into()?);
    Ok(1e3 * time.context("the node's clock went backwards")?.as_secs_f64())
}
