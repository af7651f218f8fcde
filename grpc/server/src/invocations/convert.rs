//! Turns Bazel's events into stored events. Only the fields that are named here reach the disk.

use crate::invocations::redact::{redact_option, redact_text};
use base::digest::digest_message;
use net::protocol::{reapi::digest_function_to_proto, resource_name::parse_read_name};
use prost::Message;
use proto::{
    bep::{self, TestStatus, aborted::AbortReason, build_event::Payload, build_event_id::Id},
    node::{
        FileSet, InvocationDetails, InvocationFailure, InvocationFile, InvocationTarget,
        OptionList, RunnerCount, StoredEvent, TestAttempt, invocation_target::Status,
        stored_event::Content,
    },
};

/// Limits in bytes: of a field of the summary, of a label, path or option, and of a message.
const DETAIL_BYTES_MAX: usize = 200;
const NAME_BYTES_MAX: usize = 1000;
const MESSAGE_BYTES_MAX: usize = 8192;
/// Of one progress event, only so many bytes at the end are kept. Bazel sends up to 1 MiB.
const CONSOLE_BYTES_MAX: usize = 8 << 20;
const OPTIONS_MAX: usize = 500;
const RUNNERS_MAX: usize = 12;
/// Outputs of a test attempt besides its log and XML file, and file sets of a target.
const OUTPUTS_MAX: usize = 20;
/// Files and sets in a set. Bazel sends up to 5,000.
const SET_ENTRIES_MAX: usize = 10_000;

/// What is stored of one event.
#[derive(Default)]
pub(super) struct Converted {
    /// Without sequence numbers.
    pub events: Vec<StoredEvent>,
    /// Files that should last as long as the invocation.
    pub files_to_keep: Vec<InvocationFile>,
}

/// `metadata` remembers `--build_metadata`, which overrides the workspace status that follows it.
pub(super) fn convert(event: bep::BuildEvent, metadata: &mut InvocationDetails) -> Converted {
    let mut out = Converted::default();
    let id = event.id.and_then(|id| id.id);
    if let Some(Id::Pattern(pattern)) = &id {
        let patterns = detail(&pattern.pattern.join(" "));
        out.add_details(InvocationDetails { patterns, ..Default::default() });
    }
    match (event.payload, id) {
        (Some(Payload::Progress(progress)), _) => {
            [progress.stderr, progress.stdout].iter().for_each(|text| out.add_console(text));
        }
        (Some(Payload::Aborted(aborted)), Some(id)) => out.add_aborted(&aborted, &id),
        (Some(Payload::Configured(configured)), Some(Id::TargetConfigured(id))) => {
            let kind = detail(configured.target_kind.trim_end_matches(" rule"));
            if id.aspect.is_empty() {
                out.add(Content::Target(InvocationTarget {
                    kind,
                    ..target(&id.label, Status::Pending)
                }));
            }
        }
        (Some(Payload::Completed(completed)), Some(Id::TargetCompleted(id))) => {
            if id.aspect.is_empty() || !completed.success {
                out.add(Content::Target(completed_target(&id.label, &completed)));
            }
        }
        (Some(Payload::Action(action)), Some(Id::ActionCompleted(id))) if !action.success => {
            out.add_failed_action(&action, &id.primary_output);
        }
        (Some(Payload::TestResult(result)), Some(Id::TestResult(id))) => {
            out.add_attempt(result, &id)
        }
        (Some(Payload::TestSummary(summary)), Some(Id::TestSummary(id))) => {
            out.add(Content::Target(InvocationTarget {
                is_test: true,
                duration_ms: duration_ms(
                    summary.total_run_duration,
                    summary.total_run_duration_millis,
                ),
                is_cached: summary.total_num_cached >= summary.total_run_count.max(1),
                ..target(&id.label, test_status(summary.overall_status()))
            }));
        }
        (Some(Payload::NamedSetOfFiles(set)), Some(Id::NamedSet(id))) => {
            let files = set.files.iter().take(SET_ENTRIES_MAX).map(file).collect();
            let file_sets = set.file_sets.iter().take(SET_ENTRIES_MAX).map(|set| detail(&set.id));
            let set = FileSet { files, file_sets: file_sets.collect() };
            out.add_with_data(Content::FileSet(detail(&id.id)), set.encode_to_vec());
        }
        (Some(payload), _) => out.add_about_invocation(payload, metadata),
        (None, _) => {}
    }
    out
}

/// The `--remote_instance_name` of the first event of a build.
pub(super) fn remote_instance_name(event: &bep::BuildEvent) -> Option<&str> {
    let Some(Payload::Started(started)) = &event.payload else { return None };
    let words = started.options_description.split(' ').map(|word| word.trim_matches('\''));
    let name = words.rev().find_map(|word| word.strip_prefix("--remote_instance_name="));
    Some(name.unwrap_or_default().trim_matches('\''))
}

impl Converted {
    fn add(&mut self, content: Content) {
        self.add_with_data(content, Vec::new());
    }

    fn add_with_data(&mut self, content: Content, data: Vec<u8>) {
        self.events.push(StoredEvent {
            content: Some(content),
            data: data.into(),
            ..Default::default()
        });
    }

    fn add_details(&mut self, details: InvocationDetails) {
        self.add(Content::Details(details));
    }

    fn add_about_invocation(&mut self, payload: Payload, metadata: &mut InvocationDetails) {
        match payload {
            Payload::Started(started) => self.add_details(InvocationDetails {
                user: detail(&started.user),
                host: detail(&started.host),
                command: detail(&started.command),
                tool_version: detail(&started.build_tool_version),
                started_ms: time_ms(started.start_time, started.start_time_millis),
                ..Default::default()
            }),
            Payload::OptionsParsed(parsed) => {
                let options = parsed.cmd_line.iter().take(OPTIONS_MAX);
                let options = options.map(|option| name(&redact_option(option))).collect();
                self.add(Content::Options(OptionList { options }));
            }
            Payload::WorkspaceStatus(status) => {
                self.add_details(known_keys(
                    status.item.iter().map(|item| (&item.key, &item.value)),
                ));
                self.add_details(metadata.clone());
            }
            Payload::BuildMetadata(given) => {
                *metadata = known_keys(&given.metadata);
                self.add_details(metadata.clone());
            }
            Payload::Finished(finished) => {
                let exit = finished.exit_code.unwrap_or_default();
                self.add_details(InvocationDetails {
                    finished_ms: time_ms(finished.finish_time, finished.finish_time_millis),
                    exit_name: detail(if exit.name.is_empty() { "UNKNOWN" } else { &exit.name }),
                    exit_code: exit.code,
                    ..Default::default()
                });
            }
            Payload::BuildMetrics(metrics) => {
                let runners = metrics.action_summary.unwrap_or_default().runner_count;
                let counts =
                    runners.iter().map(|one| (&*one.name, one.count.unsigned_abs().into()));
                self.add_runners(counts);
            }
            Payload::BuildToolLogs(logs) => {
                if let Some(profile) = logs.log.iter().find(|log| log.name.contains("profile")) {
                    self.files_to_keep.push(file(profile));
                    self.add(Content::Profile(file(profile)));
                }
            }
            _ => {}
        }
    }

    fn add_runners<'a>(&mut self, counts: impl Iterator<Item = (&'a str, u64)>) {
        let counts = counts.filter(|(name, _)| *name != "total").take(RUNNERS_MAX);
        let runners = counts.map(|(name, count)| RunnerCount { name: shorten(name, 40), count });
        self.add_details(InvocationDetails { runners: runners.collect(), ..Default::default() });
    }

    fn add_console(&mut self, text: &str) {
        if text.is_empty() {
            return;
        }
        // Bazel 4 counts its processes only on the console.
        let counts = [" processes: ", " process: "].iter().find_map(|mark| {
            let (before, counts) = text.rsplit_once(mark)?;
            before.rsplit('\n').next()?.contains("INFO: ").then(|| counts.split('.').next())?
        });
        if let Some(counts) = counts {
            self.add_runners(counts.split(", ").filter_map(|count| {
                let (count, name) = count.split_once(' ')?;
                Some((name, count.parse::<u32>().ok()?.into()))
            }));
        }
        let mut text = redact_text(text).into_bytes();
        if text.len() > CONSOLE_BYTES_MAX {
            text.drain(..text.len() - CONSOLE_BYTES_MAX);
            self.add(Content::Dropped(1));
        }
        self.add_with_data(Content::Console(true), text);
    }

    fn add_aborted(&mut self, aborted: &bep::Aborted, id: &Id) {
        let reason = aborted.reason();
        let is_error = matches!(reason, AbortReason::LoadingFailure | AbortReason::AnalysisFailure);
        let status = if is_error { Status::FailedToBuild } else { Status::Skipped };
        let label = match id {
            Id::TargetConfigured(id) if id.aspect.is_empty() => &id.label,
            Id::TargetCompleted(id) if id.aspect.is_empty() => &id.label,
            Id::TestSummary(id) => &id.label,
            Id::UnconfiguredLabel(id) => &id.label,
            Id::ConfiguredLabel(id) => &id.label,
            Id::Pattern(id) => &id.pattern.join(" "),
            _ => return,
        };
        if matches!(id, Id::TargetConfigured(_)) {
            // The summary counts targets by this status.
            self.add(Content::Target(target(label, Status::Pending)));
        }
        if matches!(id, Id::TargetConfigured(_) | Id::TargetCompleted(_) | Id::TestSummary(_)) {
            let is_test = matches!(id, Id::TestSummary(_));
            self.add(Content::Target(InvocationTarget { is_test, ..target(label, status) }));
        }
        if is_error && !aborted.description.is_empty() {
            self.add(Content::Failure(InvocationFailure {
                label: name(label),
                message: shorten(&redact_text(&aborted.description), MESSAGE_BYTES_MAX),
                ..Default::default()
            }));
        }
    }

    fn add_failed_action(&mut self, action: &bep::ActionExecuted, output: &str) {
        let [stdout, stderr] = [&action.stdout, &action.stderr].map(|one| one.as_ref().map(file));
        self.files_to_keep.extend(stdout.iter().chain(&stderr).cloned());
        self.add(Content::Failure(InvocationFailure {
            label: name(&action.label),
            mnemonic: detail(&action.r#type),
            output: name(output),
            exit_code: action.exit_code,
            message: String::new(),
            stdout,
            stderr,
        }));
    }

    fn add_attempt(&mut self, result: bep::TestResult, id: &bep::build_event_id::TestResultId) {
        let status = test_status(result.status());
        let execution = result.execution_info.unwrap_or_default();
        let mut attempt = TestAttempt {
            run: id.run.unsigned_abs(),
            shard: id.shard.unsigned_abs(),
            attempt: id.attempt.unsigned_abs(),
            status: status.into(),
            duration_ms: duration_ms(
                result.test_attempt_duration,
                result.test_attempt_duration_millis,
            ),
            is_cached: result.cached_locally || execution.cached_remotely,
            strategy: detail(&execution.strategy),
            ..Default::default()
        };
        for output in &result.test_action_output {
            match &*output.name {
                "test.log" => attempt.log = Some(file(output)),
                "test.xml" => attempt.xml = Some(file(output)),
                _ if attempt.other_outputs.len() < OUTPUTS_MAX => {
                    attempt.other_outputs.push(file(output))
                }
                _ => {}
            }
        }
        if status > Status::Passed {
            self.files_to_keep.extend(attempt.log.iter().chain(&attempt.xml).cloned());
        }
        let test =
            InvocationTarget { is_test: true, attempt_count: 1, ..target(&id.label, status) };
        self.add_with_data(Content::Target(test), attempt.encode_to_vec());
    }
}

fn target(label: &str, status: Status) -> InvocationTarget {
    InvocationTarget { label: name(label), status: status.into(), ..Default::default() }
}

fn completed_target(label: &str, completed: &bep::TargetComplete) -> InvocationTarget {
    let groups = completed.output_group.iter().filter(|group| group.name == "default");
    let sets = groups.flat_map(|group| &group.file_sets).take(OUTPUTS_MAX);
    let status = if completed.success { Status::Built } else { Status::FailedToBuild };
    InvocationTarget {
        output_sets: sets.map(|set| detail(&set.id)).collect(),
        ..target(label, status)
    }
}

const fn test_status(status: TestStatus) -> Status {
    match status {
        TestStatus::Passed => Status::Passed,
        TestStatus::Flaky => Status::Flaky,
        TestStatus::Timeout => Status::TimedOut,
        TestStatus::Failed | TestStatus::RemoteFailure => Status::Failed,
        TestStatus::FailedToBuild => Status::FailedToBuild,
        TestStatus::NoStatus | TestStatus::Incomplete | TestStatus::ToolHaltedBeforeTesting => {
            Status::Skipped
        }
    }
}

/// The details in the workspace status or `--build_metadata`. Other keys may hold anything.
fn known_keys<'a>(items: impl IntoIterator<Item = (&'a String, &'a String)>) -> InvocationDetails {
    let mut details = InvocationDetails::default();
    for (key, value) in items {
        let field = match key.strip_prefix("STABLE_").unwrap_or(key) {
            "USER" | "BUILD_USER" => &mut details.user,
            "HOST" | "BUILD_HOST" => &mut details.host,
            "BRANCH_NAME" | "GIT_BRANCH" | "BUILD_SCM_BRANCH" => &mut details.branch,
            "COMMIT_SHA" | "GIT_COMMIT" | "BUILD_SCM_REVISION" => &mut details.commit,
            "REPO_URL" | "GIT_URL" | "BUILD_SCM_REMOTE" => &mut details.repository,
            _ => continue,
        };
        *field = detail(&redact_text(value));
    }
    details
}

/// Takes the digest from a `bytestream://` URI. Its host is the client's choice, and is ignored.
fn file(file: &bep::File) -> InvocationFile {
    let path = file.uri.strip_prefix("bytestream://").and_then(|rest| rest.split_once('/'));
    let mut stored = InvocationFile { name: name(&file.name), ..Default::default() };
    if let Some(blob) =
        path.and_then(|(_, path)| parse_read_name(path.trim_start_matches('/')).ok())
    {
        stored.digest = Some(digest_message(&blob.digest));
        stored.digest_function = digest_function_to_proto(blob.digest.function());
        stored.instance_name = name(blob.instance);
    }
    stored
}

/// Newer versions of Bazel send a timestamp, and older ones milliseconds.
fn time_ms(time: Option<prost_types::Timestamp>, millis: i64) -> i64 {
    time.map_or(millis, |time| to_millis(time.seconds, time.nanos)).clamp(0, 1 << 47)
}

fn duration_ms(duration: Option<prost_types::Duration>, millis: i64) -> u64 {
    let millis = duration.map_or(millis, |duration| to_millis(duration.seconds, duration.nanos));
    millis.clamp(0, u32::MAX.into()).unsigned_abs()
}

fn to_millis(seconds: i64, nanos: i32) -> i64 {
    seconds.saturating_mul(1000).saturating_add(i64::from(nanos) / 1_000_000)
}

fn shorten(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

fn detail(text: &str) -> String {
    name(&text[..text.floor_char_boundary(DETAIL_BYTES_MAX)])
}

/// One line that is safe to print on a terminal.
fn name(text: &str) -> String {
    let mut name = shorten(text, NAME_BYTES_MAX);
    name.retain(|character| !character.is_control());
    name
}
