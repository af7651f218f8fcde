//! Turns Bazel's events into stored events. Only the fields that are named here reach the disk.

use super::progress_order::ProgressOrder;
use crate::ingest::{
    ci::details_from_environment,
    command_line::{
        is_starlark_flag, join_values, restart_reason, starlark_flags, typed_arguments,
    },
    fields::{
        DETAIL_BYTES_MAX, NAME_BYTES_MAX, detail, duration_ms, known_keys, name, shorten, time_ms,
    },
};
use base::digest::digest_message;
use foldhash::{HashSet, quality::RandomState};
use prost::Message;
use proto::{
    bep::{self, TestStatus, aborted::AbortReason, build_event::Payload, build_event_id::Id},
    node::{
        FileSet, InvocationDetails, InvocationFailure, InvocationFile, InvocationTarget,
        OptionList, RunnerCount, StoredEvent, TestAttempt, invocation_target::Status,
        stored_event::Content,
    },
};
use protocol::{reapi::digest_function_to_proto, resource_name::parse_read_name};
use reports::{
    secrets::{FINGERPRINTS_FILE, Secrets, console::ConsoleState},
    terminal::repair_utf8,
};
use std::hash::BuildHasher;

const MESSAGE_BYTES_MAX: usize = 8192;
const OPTIONS_MAX: usize = 500;
const RUNNERS_MAX: usize = 12;
/// Outputs of a test attempt besides its log and XML file, and file sets of a target.
const OUTPUTS_MAX: usize = 100;
/// Files and sets in a set. Bazel sends up to 5,000.
const SET_ENTRIES_MAX: usize = 10_000;
/// Different messages of failed targets that are stored.
const FAILURE_MESSAGES_MAX: usize = 1000;
/// What versions of Bazel call the compact execution log.
const EXECUTION_LOG_NAMES: [&str; 2] = ["execution_log.binpb.zst", "execution.log"];

/// What the events of a stream say about its later ones.
#[derive(Default)]
pub(super) struct StreamFacts {
    /// `--build_metadata`, which overrides the workspace status that follows it.
    metadata: InvocationDetails,
    /// The instance of the build's files.
    instance: String,
    pub secrets: Secrets,
    /// The words of the command, until its options are parsed.
    arguments: Option<Vec<String>>,
    /// The stored options, until the Starlark flags are known.
    options: Option<OptionList>,
    pub progress: ProgressOrder,
    /// Of stderr and stdout.
    pub consoles: [ConsoleState; 2],
    /// Hashes of the messages so far. Each target repeats that of its failed dependency.
    failure_messages: HashSet<u64>,
    hasher: RandomState,
}

impl StreamFacts {
    pub(super) fn new(instance: &str) -> Self {
        Self { instance: instance.to_owned(), ..Self::default() }
    }
}

/// What is stored of one event.
pub(super) struct Converted<'a> {
    /// Without sequence numbers.
    pub events: Vec<StoredEvent>,
    /// Files that should last as long as the invocation.
    pub files_to_keep: Vec<InvocationFile>,
    pub facts: &'a mut StreamFacts,
}

pub(super) fn convert(event: bep::BuildEvent, facts: &mut StreamFacts) -> Converted<'_> {
    if let Some(instance) = remote_instance_name(&event) {
        facts.instance = instance;
    }
    let mut out = Converted { events: Vec::new(), files_to_keep: Vec::new(), facts };
    let id = event.id.and_then(|id| id.id);
    if let Some(Id::Pattern(pattern)) = &id {
        // Bazel takes a misplaced value of an option for a pattern.
        let all = name(&out.facts.secrets.redact_arguments(&pattern.pattern).join(" "));
        let patterns = detail(&all) + if all.len() > DETAIL_BYTES_MAX { "…" } else { "" };
        out.add_details(InvocationDetails { patterns, ..Default::default() });
        out.add(Content::Patterns(out.option_list(&pattern.pattern)));
    }
    match (event.payload, id) {
        (Some(Payload::Progress(progress)), Some(Id::Progress(id))) => {
            let ready = out.facts.progress.add(id.opaque_count, progress);
            out.add_progress(&ready);
        }
        (Some(Payload::Progress(progress)), _) => out.add_progress(&[progress]),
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
            out.add_completed(&id, &completed);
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
            let files = set.files.iter().take(SET_ENTRIES_MAX).map(|one| out.file(one)).collect();
            let file_sets = set.file_sets.iter().take(SET_ENTRIES_MAX).map(|set| detail(&set.id));
            out.note_cut(set.files.len().max(set.file_sets.len()) > SET_ENTRIES_MAX);
            let set = FileSet { files, file_sets: file_sets.collect() };
            out.add_with_data(Content::FileSet(detail(&id.id)), set.encode_to_vec());
        }
        (Some(payload), _) => out.add_about_invocation(payload),
        (None, _) => {}
    }
    out.add_fingerprints();
    out
}

/// The `--remote_instance_name` of the first event of a build.
pub(super) fn remote_instance_name(event: &bep::BuildEvent) -> Option<String> {
    let Some(Payload::Started(started)) = &event.payload else { return None };
    let words = shlex::Shlex::new(&started.options_description);
    let names =
        words.filter_map(|word| word.strip_prefix("--remote_instance_name=").map(str::to_owned));
    Some(names.last().unwrap_or_default())
}

impl Converted<'_> {
    pub(super) fn add(&mut self, content: Content) {
        self.add_with_data(content, Vec::new());
    }

    pub(super) fn add_with_data(&mut self, content: Content, data: Vec<u8>) {
        self.events.push(StoredEvent {
            content: Some(content),
            data: data.into(),
            ..Default::default()
        });
    }

    pub(super) fn add_details(&mut self, details: InvocationDetails) {
        self.add(Content::Details(details));
    }

    /// Pages and reports then say that the build is incomplete.
    fn note_cut(&mut self, is_cut: bool) {
        if is_cut {
            self.add(Content::Dropped(1));
        }
    }

    fn add_fingerprints(&mut self) {
        if let Some(fingerprints) = self.facts.secrets.take_fingerprints() {
            let fingerprint_bytes = fingerprints.len() as u64;
            self.add_details(InvocationDetails { fingerprint_bytes, ..Default::default() });
            self.add_with_data(Content::KeptFile(FINGERPRINTS_FILE.to_owned()), fingerprints);
        }
    }

    fn add_about_invocation(&mut self, payload: Payload) {
        match payload {
            Payload::Started(started) => {
                let options = shlex::split(&started.options_description).unwrap_or_default();
                self.facts.secrets.learn(&options);
                self.add_details(InvocationDetails {
                    user: detail(&started.user),
                    host: detail(&started.host),
                    command: detail(&started.command),
                    tool_version: detail(&started.build_tool_version),
                    started_ms: time_ms(started.start_time, started.start_time_millis),
                    ..Default::default()
                });
            }
            Payload::UnstructuredCommandLine(line) => {
                self.facts.secrets.learn(&line.args);
                // One word more than fits marks the list as cut.
                let keep =
                    |words: &[String]| words.iter().take(2 * OPTIONS_MAX + 1).cloned().collect();
                self.facts.arguments = typed_arguments(&line.args).map(keep);
                self.add_ci_details(&details_from_environment(&line.args));
                if let Some(reason) = restart_reason(&line.args) {
                    let restart_reason = detail(reason);
                    self.add_details(InvocationDetails { restart_reason, ..Default::default() });
                }
            }
            Payload::OptionsParsed(parsed) => self.add_options(&parsed),
            Payload::StructuredCommandLine(line) if line.command_line_label == "canonical" => {
                self.add_starlark_flags(&starlark_flags(line));
            }
            Payload::WorkspaceStatus(status) => {
                let items = status.item.iter().map(|item| (&item.key, &item.value));
                self.add_details(known_keys(items, &self.facts.secrets));
                self.add_details(self.facts.metadata.clone());
            }
            Payload::BuildMetadata(given) => {
                self.facts.metadata = known_keys(&given.metadata, &self.facts.secrets);
                self.add_details(self.facts.metadata.clone());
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
            Payload::BuildMetrics(metrics) => self.add_metrics(metrics),
            Payload::BuildToolLogs(logs) => self.add_tool_logs(&logs.log),
            _ => {}
        }
    }

    fn add_metrics(&mut self, metrics: bep::BuildMetrics) {
        let runners = metrics.action_summary.unwrap_or_default().runner_count;
        let counts = runners.iter().map(|one| (&*one.name, one.count.unsigned_abs().into()));
        self.add_runners(counts);
        let packages = metrics.package_metrics.unwrap_or_default().packages_loaded;
        let targets = metrics.target_metrics.unwrap_or_default().targets_configured;
        self.add_details(InvocationDetails {
            loaded_packages: packages.unsigned_abs(),
            configured_targets: targets.unsigned_abs(),
            ..Default::default()
        });
    }

    fn add_options(&mut self, parsed: &bep::OptionsParsed) {
        self.facts.secrets.learn(&parsed.cmd_line);
        let explicit = &parsed.explicit_cmd_line;
        let arguments = self.facts.arguments.take().filter(|_| explicit.len() <= OPTIONS_MAX);
        let mut options = OptionList {
            explicit: Some(Box::new(self.option_list(explicit))),
            arguments: arguments.map(|all| Box::new(self.option_list(&join_values(all, explicit)))),
            ..self.option_list(&parsed.cmd_line)
        };
        // With Bazel 4, no later event has the Starlark flags.
        let typed = options.arguments.iter().flat_map(|list| &list.options);
        options.options.extend(typed.filter(|word| is_starlark_flag(word)).cloned());
        self.facts.options = Some(options.clone());
        self.add(Content::Options(options));
    }

    /// These also include the flags from rc files.
    fn add_starlark_flags(&mut self, flags: &[String]) {
        self.facts.secrets.learn(flags);
        if let Some(mut all) = self.facts.options.take().filter(|_| !flags.is_empty()) {
            let flags = self.option_list(flags);
            all.options.retain(|option| !is_starlark_flag(option));
            all.options.extend(flags.options);
            all.is_cut |= flags.is_cut;
            self.add(Content::Options(all));
        }
    }

    fn option_list(&self, all: &[String]) -> OptionList {
        let options = self.facts.secrets.redact_arguments(all).into_iter().take(OPTIONS_MAX);
        let options = options.map(|option| name(&option)).collect();
        let is_altered =
            |one: &String| one.len() > NAME_BYTES_MAX || one.contains(char::is_control);
        let is_cut = all.len() > OPTIONS_MAX
            || all.iter().any(is_altered)
            || self.facts.secrets.is_incomplete();
        OptionList { options, is_cut, ..OptionList::default() }
    }

    /// `--build_metadata` overrides them, whichever event comes first.
    fn add_ci_details(&mut self, found: &InvocationDetails) {
        let keys = ["REPO_URL", "BRANCH_NAME", "COMMIT_SHA", "JOB_URL"].map(str::to_owned);
        let values = [&found.repository, &found.branch, &found.commit, &found.job_url];
        self.add_details(known_keys(keys.iter().zip(values), &self.facts.secrets));
        self.add_details(self.facts.metadata.clone());
    }

    fn add_tool_logs(&mut self, logs: &[bep::File]) {
        // Bazel 7 uses the name of the file that `--profile` sets.
        let is_profile = |name: &str| name.contains("profile") || name.ends_with(".json.gz");
        if let Some(profile) = logs.iter().find(|log| is_profile(&log.name)) {
            self.files_to_keep.push(self.file(profile));
            self.add(Content::Profile(self.file(profile)));
        }
        if let Some(report) = logs.iter().find(|log| log.name == "coverage_report.lcov") {
            self.files_to_keep.push(self.file(report));
            self.add(Content::Coverage(self.file(report)));
        }
        // It has the environments of all actions, so it stays in the CAS, as their commands do.
        if let Some(log) = logs.iter().find(|log| EXECUTION_LOG_NAMES.contains(&&*log.name)) {
            self.add(Content::ExecutionLog(self.file(log)));
        }
    }

    pub(super) fn add_runners<'a>(&mut self, counts: impl Iterator<Item = (&'a str, u64)>) {
        let counts = counts.filter(|(name, _)| *name != "total").take(RUNNERS_MAX);
        let runners = counts.map(|(name, count)| RunnerCount { name: shorten(name, 40), count });
        self.add_details(InvocationDetails { runners: runners.collect(), ..Default::default() });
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
            Id::Pattern(id) => &self.facts.secrets.redact_arguments(&id.pattern).join(" "),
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
                message: self.message(&aborted.description),
                ..Default::default()
            }));
        }
    }

    fn message(&self, text: &str) -> String {
        shorten(&self.facts.secrets.redact(&repair_utf8(text)), MESSAGE_BYTES_MAX)
    }

    /// Returns whether no earlier failure had this message.
    fn note_failure(&mut self, message: &str) -> bool {
        let StreamFacts { failure_messages, hasher, .. } = &mut *self.facts;
        failure_messages.len() < FAILURE_MESSAGES_MAX
            && failure_messages.insert(hasher.hash_one(message))
    }

    fn add_completed(
        &mut self,
        id: &bep::build_event_id::TargetCompletedId,
        completed: &bep::TargetComplete,
    ) {
        // Bazel's own groups begin with an underscore.
        let groups = completed.output_group.iter().filter(|group| !group.name.starts_with('_'));
        let sets = groups.flat_map(|group| &group.file_sets);
        self.note_cut(sets.clone().count() > OUTPUTS_MAX);
        let output_sets: Vec<String> = sets.take(OUTPUTS_MAX).map(|set| detail(&set.id)).collect();
        let status = if completed.success { Status::Built } else { Status::FailedToBuild };
        if id.aspect.is_empty() || !completed.success || !output_sets.is_empty() {
            self.add(Content::Target(InvocationTarget {
                output_sets,
                ..target(&id.label, status)
            }));
        }
        let message = completed.failure_detail.as_ref().map_or("", |detail| &detail.message);
        if !message.is_empty() && self.note_failure(message) {
            let (label, message) = (name(&id.label), self.message(message));
            self.add(Content::Failure(InvocationFailure { label, message, ..Default::default() }));
        }
    }

    /// Takes the digest from a `bytestream://` URI. The client's choice of host is ignored.
    fn file(&self, file: &bep::File) -> InvocationFile {
        let uri = file.uri.strip_prefix("bytestream://").and_then(|rest| rest.split_once('/'));
        let mut stored = InvocationFile { name: name(&file.name), ..Default::default() };
        if let Some((host, path)) = uri
            && let Ok(blob) = parse_read_name(path.trim_start_matches('/'))
        {
            // Without a host, the path of a Unix socket comes before the instance.
            let instance = if host.is_empty() { &self.facts.instance } else { blob.instance };
            stored.digest = Some(digest_message(&blob.digest));
            stored.digest_function = digest_function_to_proto(blob.digest.function());
            stored.instance_name = name(instance);
        }
        stored
    }

    fn add_failed_action(&mut self, action: &bep::ActionExecuted, output: &str) {
        let [stdout, stderr] =
            [&action.stdout, &action.stderr].map(|one| one.as_ref().map(|one| self.file(one)));
        let failure = action.failure_detail.clone().unwrap_or_default();
        self.note_failure(&failure.message);
        // The action's own `exit_code` is that of Bazel.
        let exit_code = failure.spawn.map(|spawn| spawn.spawn_exit_code);
        self.files_to_keep.extend(stdout.iter().chain(&stderr).cloned());
        self.add(Content::Failure(InvocationFailure {
            label: name(&action.label),
            mnemonic: detail(&action.r#type),
            output: name(output),
            exit_code: exit_code.unwrap_or(if failure.message.is_empty() {
                action.exit_code
            } else {
                0
            }),
            message: self.message(&failure.message),
            stdout,
            stderr,
            action: String::new(),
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
                "test.log" => attempt.log = Some(self.file(output)),
                "test.xml" => attempt.xml = Some(self.file(output)),
                _ if attempt.other_outputs.len() < OUTPUTS_MAX => {
                    attempt.other_outputs.push(self.file(output))
                }
                _ => attempt.more_outputs += 1,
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

#[cfg(test)]
mod tests {
    use super::*;
    use bep::build_event_id::{ActionCompletedId, NamedSetOfFilesId, TargetCompletedId};

    fn stored(facts: &mut StreamFacts, id: Id, payload: Payload) -> Vec<Content> {
        let event = bep::BuildEvent {
            id: Some(bep::BuildEventId { id: Some(id) }),
            payload: Some(payload),
        };
        convert(event, facts).events.into_iter().filter_map(|event| event.content).collect()
    }

    #[test]
    fn a_failure_has_its_reason_once_and_the_exit_code_of_its_process() {
        let spawn = Some(bep::failure_detail::Spawn { spawn_exit_code: 139 });
        let failure_detail = Some(bep::FailureDetail { message: "crashed".to_owned(), spawn });
        let uri = format!("bytestream:///run/socket/team/blobs/{}/1", "ab".repeat(32));
        let action = bep::ActionExecuted {
            exit_code: 1,
            label: "//:тест".bytes().map(char::from).collect(),
            stderr: Some(bep::File { uri, ..Default::default() }),
            failure_detail: failure_detail.clone(),
            ..Default::default()
        };
        let (facts, id) = (&mut StreamFacts::new("team"), ActionCompletedId::default());
        let events = stored(facts, Id::ActionCompleted(id), Payload::Action(action));
        let [Content::Failure(failure)] = &events[..] else { panic!("{events:?}") };
        assert_eq!(
            (&*failure.label, &*failure.message, failure.exit_code),
            ("//:тест", "crashed", 139)
        );
        assert_eq!(failure.stderr.as_ref().unwrap().instance_name, "team");
        let completed =
            Payload::Completed(bep::TargetComplete { failure_detail, ..Default::default() });
        let events = stored(facts, Id::TargetCompleted(TargetCompletedId::default()), completed);
        assert!(matches!(events[..], [Content::Target(_)]), "{events:?}");
    }

    #[test]
    fn an_aspect_adds_the_outputs_of_its_visible_groups() {
        let group = |name: &str| bep::OutputGroup {
            name: name.to_owned(),
            file_sets: vec![NamedSetOfFilesId { id: name.to_owned() }],
        };
        let output_group = ["report", "_validation"].map(group).into();
        let completed = bep::TargetComplete { success: true, output_group, failure_detail: None };
        let id = TargetCompletedId { label: "//:a".to_owned(), aspect: "lint".to_owned() };
        let events = stored(
            &mut StreamFacts::default(),
            Id::TargetCompleted(id),
            Payload::Completed(completed),
        );
        assert!(matches!(&events[..], [Content::Target(one)] if one.output_sets == ["report"]));
    }
}
