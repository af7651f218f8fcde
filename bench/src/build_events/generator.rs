//! Generates the build events of a made-up Bazel command, and publishes them.

use proto::{
    any::any,
    bep::{self, TestStatus, build_event::Payload, build_event_id as id},
    bes::{
        BuildEvent, OrderedBuildEvent, PublishBuildToolEventStreamRequest as Request, StreamId,
        build_event::{BuildComponentStreamFinished, Event},
        publish_build_event_client::PublishBuildEventClient,
    },
};
use std::time::{SystemTime, UNIX_EPOCH};
use tonic::{Status, transport::Channel};

/// One in so many targets is a test.
const TARGETS_PER_TEST: u32 = 5;
/// Console output is sent after so many targets.
const TARGETS_PER_PROGRESS: u32 = 10;
const CONSOLE_LINE: &str =
    "\u{1b}[32mINFO: \u{1b}[0mFrom Compiling lib/file.cc: warning: unused variable\n";

/// `bazel test //...` with the targets `//package_N:target_N`, of which every fifth is a test.
#[derive(Clone, Debug, Default)]
pub struct GeneratedBuild {
    /// The invocation ID.
    pub id: String,
    /// `--bes_instance_name`.
    pub instance: String,
    /// The number of targets.
    pub targets: u32,
    /// The approximate size of the console log.
    pub console_bytes: u64,
    /// If set, the first test fails and has a log with this URI.
    pub failed_log: Option<String>,
    /// The line with which Bazel counts its processes; may be empty.
    pub processes: &'static str,
}

impl GeneratedBuild {
    /// The requests of the whole stream.
    pub fn requests(&self) -> impl Iterator<Item = Request> + Send + use<> {
        let (build, envelope) = (self.clone(), self.clone());
        let targets = (0..self.targets).flat_map(move |number| build.target_events(number));
        let events = self.first_events().into_iter().chain(targets).chain([self.last_event()]);
        let finished = Event::ComponentStreamFinished(BuildComponentStreamFinished {});
        let events = events.map(|event| Event::BazelEvent(any(&event))).chain([finished]);
        events.zip(1..).map(move |(event, number)| envelope.request(number, event))
    }

    /// A request of this build's stream with any event.
    #[must_use]
    pub fn request(&self, sequence_number: i64, event: Event) -> Request {
        let stream_id = StreamId { invocation_id: self.id.clone(), ..StreamId::default() };
        let event = Some(BuildEvent { event: Some(event) });
        let ordered = OrderedBuildEvent { stream_id: Some(stream_id), sequence_number, event };
        Request { ordered_build_event: Some(ordered), project_id: self.instance.clone() }
    }

    fn first_events(&self) -> [bep::BuildEvent; 2] {
        let started = bep::BuildStarted {
            start_time_millis: now_ms(),
            command: "test".to_owned(),
            user: "developer".to_owned(),
            ..Default::default()
        };
        let metadata = [("BRANCH_NAME".to_owned(), format!("branch-{}", self.id))].into();
        [Payload::Started(started), Payload::BuildMetadata(bep::BuildMetadata { metadata })]
            .map(|payload| event(None, payload))
    }

    fn last_event(&self) -> bep::BuildEvent {
        let (name, code) =
            if self.failed_log.is_some() { ("TESTS_FAILED", 3) } else { ("SUCCESS", 0) };
        let exit_code = Some(bep::build_finished::ExitCode { name: name.to_owned(), code });
        event(None, Payload::Finished(bep::BuildFinished { exit_code, ..Default::default() }))
    }

    fn target_events(&self, number: u32) -> Vec<bep::BuildEvent> {
        let (label, aspect) = (format!("//package_{number}:target_{number}"), String::new());
        let set = id::NamedSetOfFilesId { id: number.to_string() };
        let output = file(&format!("package_{number}/libtarget_{number}.a"), blob_uri(number));
        let group = bep::OutputGroup { name: "default".to_owned(), file_sets: vec![set.clone()] };
        let configured = id::TargetConfiguredId { label: label.clone(), aspect: aspect.clone() };
        let mut events = vec![
            event(
                Some(id::Id::TargetConfigured(configured)),
                Payload::Configured(bep::TargetConfigured {
                    target_kind: "cc_library rule".to_owned(),
                }),
            ),
            event(
                Some(id::Id::NamedSet(set)),
                Payload::NamedSetOfFiles(bep::NamedSetOfFiles {
                    files: vec![output],
                    file_sets: Vec::new(),
                }),
            ),
            event(
                Some(id::Id::TargetCompleted(id::TargetCompletedId {
                    label: label.clone(),
                    aspect,
                })),
                Payload::Completed(bep::TargetComplete {
                    success: true,
                    output_group: vec![group],
                    failure_detail: None,
                }),
            ),
        ];
        if number.is_multiple_of(TARGETS_PER_TEST) {
            events.extend(self.test_events(number, label));
        }
        if number.is_multiple_of(TARGETS_PER_PROGRESS) {
            let bytes = self.console_bytes / u64::from(self.targets.div_ceil(TARGETS_PER_PROGRESS));
            let lines = CONSOLE_LINE.repeat((bytes as usize).div_ceil(CONSOLE_LINE.len()));
            let stderr = format!("{lines}[{number} / {}]\n{}", self.targets, self.processes);
            events.push(event(
                None,
                Payload::Progress(bep::Progress { stderr, stdout: String::new() }),
            ));
        }
        events
    }

    fn test_events(&self, number: u32, label: String) -> [bep::BuildEvent; 2] {
        let (status, log) = match self.failed_log.clone().filter(|_| number == 0) {
            Some(uri) => (TestStatus::Failed, uri),
            None => (TestStatus::Passed, blob_uri(number)),
        };
        let result = bep::TestResult {
            status: status.into(),
            test_attempt_duration_millis: 1200,
            test_action_output: vec![file("test.log", log), file("test.xml", blob_uri(number))],
            ..Default::default()
        };
        let summary = bep::TestSummary {
            overall_status: status.into(),
            total_run_count: 1,
            total_run_duration_millis: 1200,
            ..Default::default()
        };
        let attempt = id::TestResultId { label: label.clone(), run: 1, shard: 1, attempt: 1 };
        [
            event(Some(id::Id::TestResult(attempt)), Payload::TestResult(result)),
            event(
                Some(id::Id::TestSummary(id::TestSummaryId { label })),
                Payload::TestSummary(summary),
            ),
        ]
    }
}

/// Sends one stream, and returns how many of its events were acknowledged.
///
/// # Errors
/// The status of the stream, or INTERNAL if the acknowledgements are not consecutive.
pub async fn publish_events(
    channel: Channel,
    requests: impl tonic::IntoStreamingRequest<Message = Request>,
) -> Result<u64, Status> {
    let mut client = PublishBuildEventClient::new(channel);
    let mut responses = client.publish_build_tool_event_stream(requests).await?.into_inner();
    let (mut count, mut previous) = (0, None);
    while let Some(response) = responses.message().await? {
        let number = response.sequence_number;
        if previous.replace(number).is_some_and(|previous| previous + 1 != number) {
            return Err(Status::internal(format!("acknowledgement {number} is out of order")));
        }
        count += 1;
    }
    Ok(count)
}

fn event(id: Option<id::Id>, payload: Payload) -> bep::BuildEvent {
    bep::BuildEvent { id: Some(bep::BuildEventId { id }), payload: Some(payload) }
}

fn file(name: &str, uri: String) -> bep::File {
    bep::File { name: name.to_owned(), uri }
}

/// A blob that no CAS has.
fn blob_uri(number: u32) -> String {
    format!("bytestream://127.0.0.1:8980/blobs/{number:064x}/1000")
}

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as i64)
}
