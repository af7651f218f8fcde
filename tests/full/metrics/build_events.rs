//! Publishes build events as Bazel does, with any text in the fields that a client controls.

use crate::metrics::Fixture;
use proto::{
    any::any,
    bep::{
        self, TestStatus,
        build_event::Payload,
        build_event_id::{self as ids, Id},
    },
    bes::{
        self, PublishBuildToolEventStreamRequest, PublishBuildToolEventStreamResponse,
        build_event::Event, publish_build_event_client::PublishBuildEventClient,
    },
};
use ringforge_tests::client::digest;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Streaming};

/// An open stream of events.
pub(crate) struct Publisher {
    requests: Requests,
    acknowledgements: Streaming<PublishBuildToolEventStreamResponse>,
}

struct Requests {
    id: String,
    instance: String,
    sender: mpsc::UnboundedSender<PublishBuildToolEventStreamRequest>,
    sequence: i64,
}

impl Requests {
    fn push(&mut self, event: Event) {
        self.sequence += 1;
        let stream_id = bes::StreamId { invocation_id: self.id.clone(), ..Default::default() };
        let ordered_build_event = Some(bes::OrderedBuildEvent {
            stream_id: Some(stream_id),
            sequence_number: self.sequence,
            event: Some(bes::BuildEvent { event: Some(event) }),
        });
        let project_id = self.instance.clone();
        let request = PublishBuildToolEventStreamRequest { ordered_build_event, project_id };
        self.sender.send(request).unwrap();
    }
}

impl Publisher {
    /// Starts a build whose user, host, command and version are `text`.
    pub(crate) async fn start(fixture: &Fixture, id: &str, instance: &str, text: &str) -> Self {
        Self::start_as(fixture, [id, instance, text], None).await
    }

    pub(crate) async fn start_as(
        fixture: &Fixture,
        [id, instance, text]: [&str; 3],
        token: Option<String>,
    ) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut requests =
            Requests { id: id.into(), instance: instance.into(), sender, sequence: 0 };
        let started = Payload::Started(bep::BuildStarted {
            start_time_millis: now_ms(),
            build_tool_version: text.into(),
            command: text.into(),
            host: text.into(),
            user: text.into(),
            ..Default::default()
        });
        requests.push(event(None, started));
        let mut request = Request::new(UnboundedReceiverStream::new(receiver));
        if let Some(token) = token {
            let header = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", header);
        }
        let mut client = PublishBuildEventClient::new(fixture.client.channel.clone());
        let response = client.publish_build_tool_event_stream(request).await.unwrap();
        let mut publisher = Self { requests, acknowledgements: response.into_inner() };
        publisher.send([]).await;
        publisher
    }

    /// Returns when the node has acknowledged all events.
    pub(crate) async fn send(&mut self, events: impl IntoIterator<Item = Event>) {
        events.into_iter().for_each(|event| self.requests.push(event));
        let last = self.requests.sequence;
        while self.acknowledgements.message().await.unwrap().unwrap().sequence_number < last {}
    }

    /// Sends the last events.
    pub(crate) async fn finish(mut self, events: impl IntoIterator<Item = Event>, code: i32) {
        let name = if code == 0 { "SUCCESS" } else { "BUILD_FAILURE" }.into();
        let finished = Payload::Finished(bep::BuildFinished {
            finish_time_millis: now_ms(),
            exit_code: Some(bep::build_finished::ExitCode { name, code }),
            ..Default::default()
        });
        let last = [event(None, finished), Event::ComponentStreamFinished(Default::default())];
        self.send(events.into_iter().chain(last)).await;
    }
}

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

fn event(id: Option<Id>, payload: Payload) -> Event {
    let id = Some(bep::BuildEventId { id });
    Event::BazelEvent(any(&bep::BuildEvent { id, payload: Some(payload) }))
}

/// Names a blob, which need not be in the CAS.
pub(crate) fn file(name: &str, instance: &str, content: &str) -> bep::File {
    let (hash, size) = (digest(content.as_bytes()).hash, content.len());
    let uri = format!("bytestream://localhost/{instance}/blobs/{hash}/{size}");
    bep::File { name: name.into(), uri }
}

pub(crate) fn console(text: &str) -> Event {
    event(None, Payload::Progress(bep::Progress { stderr: text.into(), stdout: String::new() }))
}

/// Patterns, branch, commit, repository, an option and a kind of runner.
pub(crate) fn details(text: &str) -> [Event; 3] {
    let keys = ["BRANCH_NAME", "COMMIT_SHA", "REPO_URL", "JOB_URL"];
    let metadata = keys.map(|key| (key.to_owned(), text.to_owned())).into();
    let pattern = Id::Pattern(ids::PatternExpandedId { pattern: vec![text.into()] });
    let runner = bep::build_metrics::action_summary::RunnerCount { name: text.into(), count: 1 };
    let action_summary = Some(bep::build_metrics::ActionSummary { runner_count: vec![runner] });
    let cmd_line = vec![text.to_owned()];
    let options = bep::OptionsParsed { explicit_cmd_line: cmd_line.clone(), cmd_line };
    [
        event(Some(pattern), Payload::BuildMetadata(bep::BuildMetadata { metadata })),
        event(None, Payload::OptionsParsed(options)),
        event(
            None,
            Payload::BuildMetrics(bep::BuildMetrics { action_summary, ..Default::default() }),
        ),
    ]
}

pub(crate) fn built_target(label: &str, kind: &str, output: bep::File) -> [Event; 3] {
    let set = ids::NamedSetOfFilesId { id: label.into() };
    let files = bep::NamedSetOfFiles { files: vec![output], file_sets: Vec::new() };
    let group = bep::OutputGroup { name: "default".into(), file_sets: vec![set.clone()] };
    let (label, aspect) = (label.to_owned(), String::new());
    let configured = ids::TargetConfiguredId { label: label.clone(), aspect: aspect.clone() };
    [
        event(
            Some(Id::TargetConfigured(configured)),
            Payload::Configured(bep::TargetConfigured { target_kind: kind.into() }),
        ),
        event(Some(Id::NamedSet(set)), Payload::NamedSetOfFiles(files)),
        event(
            Some(Id::TargetCompleted(ids::TargetCompletedId { label, aspect })),
            Payload::Completed(bep::TargetComplete {
                success: true,
                output_group: vec![group],
                failure_detail: None,
            }),
        ),
    ]
}

pub(crate) fn failed_action(label: &str, stderr: bep::File) -> Event {
    let id = ids::ActionCompletedId { label: label.into(), ..Default::default() };
    let action = bep::ActionExecuted {
        exit_code: 1,
        stderr: Some(stderr),
        label: label.into(),
        r#type: label.into(),
        ..Default::default()
    };
    event(Some(Id::ActionCompleted(id)), Payload::Action(action))
}

/// A failed test with one shard for each list of outputs.
pub(crate) fn failed_test(label: &str, shards: Vec<Vec<bep::File>>) -> Vec<Event> {
    let attempts = (1..).zip(shards).map(|(shard, outputs)| {
        let id = ids::TestResultId { label: label.into(), run: 1, shard, attempt: 1 };
        let result = bep::TestResult {
            test_action_output: outputs,
            status: TestStatus::Failed.into(),
            execution_info: Some(bep::test_result::ExecutionInfo {
                strategy: label.into(),
                cached_remotely: false,
            }),
            ..Default::default()
        };
        event(Some(Id::TestResult(id)), Payload::TestResult(result))
    });
    let summary = bep::TestSummary {
        overall_status: TestStatus::Failed.into(),
        total_run_duration_millis: 1500,
        ..Default::default()
    };
    let id = Id::TestSummary(ids::TestSummaryId { label: label.into() });
    attempts.chain([event(Some(id), Payload::TestSummary(summary))]).collect()
}

pub(crate) fn tool_logs(log: Vec<bep::File>) -> Event {
    event(None, Payload::BuildToolLogs(bep::BuildToolLogs { log }))
}

pub(crate) fn test_summary(label: &str, status: TestStatus) -> Event {
    let summary = bep::TestSummary { overall_status: status.into(), ..Default::default() };
    let id = Id::TestSummary(ids::TestSummaryId { label: label.into() });
    event(Some(id), Payload::TestSummary(summary))
}
