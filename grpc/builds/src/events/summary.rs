//! The summary of an invocation: how events change it, and how summaries are filtered and merged.

use crate::{calls::filter::search_words, events::ranges, now_ms};
use prost::Message;
use proto::node::{
    EventBatch, InvocationDetails, InvocationFilter, InvocationSummary, InvocationTarget,
    event_batch::StreamState, invocation_summary::Status,
    invocation_target::Status as TargetStatus, stored_event::Content,
};
use reports::summaries::{details, source};
use std::cmp::Reverse;

/// An open stream reports every 30 s. After this time without a report, its node has died.
const SILENCE_MS_MAX: i64 = 100_000;
/// Bazel's exit code after Ctrl-C.
const INTERRUPTED: i32 = 8;
/// Runners that did not look in the remote cache.
const OTHER_RUNNERS: [&str; 3] = ["internal", "action cache hit", "disk cache hit"];

/// Adds a batch, none of whose events the summary has seen.
pub(crate) fn apply(summary: &mut InvocationSummary, batch: &EventBatch) {
    for event in &batch.events {
        match &event.content {
            Some(Content::Details(new)) => {
                merge_details(summary.details.get_or_insert_default(), new)
            }
            Some(Content::Target(target)) => count_target(summary, target),
            Some(Content::Failure(failure)) if !failure.mnemonic.is_empty() => {
                summary.failed_actions += 1;
            }
            Some(Content::Console(_)) => summary.console_bytes += u64::from(event.data_bytes),
            Some(Content::Dropped(count)) => summary.dropped_events += count,
            _ => {}
        }
    }
    if let Some(range) = batch.range {
        ranges::insert(&mut summary.received, range);
    }
    let latest = summary.received.last().map_or(0, |range| range.last);
    summary.missing_events = latest - ranges::count(&summary.received);
    if summary.updated_ms == 0 {
        summary.arrived_ms = batch.received_ms;
    }
    summary.updated_ms = summary.updated_ms.max(batch.received_ms);
    summary.is_complete |= batch.state() == StreamState::Complete;
    let details = summary.details.get_or_insert_default();
    if details.started_ms == 0 {
        details.started_ms = batch.received_ms;
    }
    let ended_ms = if details.finished_ms > 0 { details.finished_ms } else { summary.updated_ms };
    summary.duration_ms = u64::try_from(ended_ms - details.started_ms).unwrap_or(0);
    let runners = details.runners.iter().filter(|runner| !OTHER_RUNNERS.contains(&&*runner.name));
    let count = |is_hit| {
        let runners = runners.clone().filter(|one| (one.name == "remote cache hit") == is_hit);
        runners.map(|runner| runner.count).sum::<u64>()
    };
    (summary.cache_hits, summary.cache_misses) =
        (count(true), count(false) + summary.failed_actions);
    let exit_code = (!details.exit_name.is_empty()).then_some(details.exit_code);
    summary.set_status(match (exit_code, batch.state()) {
        (Some(0), _) => Status::Succeeded,
        (Some(INTERRUPTED), _) => Status::Interrupted,
        (Some(_), _) => Status::Failed,
        // After an error in its options or in MODULE.bazel, Bazel ends the stream without a result.
        (None, _)
            if summary.is_complete && summary.missing_events + summary.dropped_events == 0 =>
        {
            Status::Failed
        }
        (None, _) if summary.is_complete => Status::Disconnected,
        (None, StreamState::Broken) => Status::Disconnected,
        (None, _) => Status::Running,
    });
}

fn merge_details(details: &mut InvocationDetails, new: &InvocationDetails) {
    if !new.runners.is_empty() {
        details.runners.clear();
    }
    details.merge(&*new.encode_to_vec()).expect("an encoded message can be decoded");
}

fn count_target(summary: &mut InvocationSummary, target: &InvocationTarget) {
    let counter = match (target.is_test, target.status()) {
        _ if target.attempt_count > 0 => return,
        (false, TargetStatus::Pending) => &mut summary.targets,
        (false, TargetStatus::FailedToBuild) => &mut summary.failed_targets,
        (true, TargetStatus::Passed) => &mut summary.passed_tests,
        (true, TargetStatus::Flaky) => &mut summary.flaky_tests,
        (true, status) if status > TargetStatus::Flaky => &mut summary.failed_tests,
        _ => return,
    };
    *counter += 1;
}

fn status_at(summary: &InvocationSummary, now_ms: i64) -> Status {
    match summary.status() {
        Status::Running if !is_streaming(summary, now_ms) => Status::Disconnected,
        status => status,
    }
}

/// Whether more events are expected.
pub(crate) fn is_streaming(summary: &InvocationSummary, now_ms: i64) -> bool {
    !summary.is_complete
        && summary.status() != Status::Disconnected
        && now_ms - summary.updated_ms <= SILENCE_MS_MAX
}

/// The summary as a caller gets it.
pub(crate) fn current(mut summary: InvocationSummary) -> InvocationSummary {
    let now_ms = now_ms();
    summary.set_status(status_at(&summary, now_ms));
    if summary.status() == Status::Running {
        summary.duration_ms += u64::try_from(now_ms - summary.updated_ms).unwrap_or(0);
    }
    summary
}

/// Mark fields in the search text, so that a filter by one of them finds its candidates there. No
/// field has control characters.
const USER: char = '\u{1}';
const COMMAND: char = '\u{2}';
const BRANCH: char = '\u{3}';
const COMMIT: char = '\u{4}';
const REPOSITORY: char = '\u{5}';
const HAS_TESTS: &str = "\u{6}";
const HAS_FLAKY_TESTS: &str = "\u{7}";

/// A running build becomes disconnected without a change of its summary.
const fn status_mark(status: Status) -> &'static str {
    match status {
        Status::Unknown => "",
        Status::Running | Status::Disconnected => "\u{10}",
        Status::Succeeded => "\u{11}",
        Status::Failed => "\u{12}",
        Status::Interrupted => "\u{13}",
    }
}

/// The text that a search looks in.
pub(crate) fn search_text(summary: &InvocationSummary) -> String {
    let InvocationDetails { user, host, command, patterns, branch, commit, repository, .. } =
        details(summary);
    let has_tests = summary.passed_tests + summary.flaky_tests + summary.failed_tests > 0
        || details(summary).test_count > 0;
    let text = format!(
        "{} {host} {patterns} {USER}{user}{USER}{COMMAND}{command}{COMMAND}{BRANCH}{branch}{BRANCH}\
         {COMMIT}{commit}{REPOSITORY}{repository}{REPOSITORY}{}{}{} {}",
        source(summary).id,
        status_mark(summary.status()),
        if has_tests { HAS_TESTS } else { "" },
        if summary.flaky_tests > 0 { HAS_FLAKY_TESTS } else { "" },
        source(summary).caller,
    );
    text.to_lowercase()
}

/// A filter that is prepared for many summaries.
pub(crate) struct Matcher<'a> {
    filter: &'a InvocationFilter,
    /// What the search text of a match contains.
    pub needles: Vec<String>,
    now_ms: i64,
}

impl<'a> Matcher<'a> {
    pub(crate) fn new(filter: &'a InvocationFilter) -> Self {
        let fields = [
            (USER, &filter.user),
            (COMMAND, &filter.command),
            (BRANCH, &filter.branch),
            (REPOSITORY, &filter.repository),
        ];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        let mut needles = search_words(&filter.search);
        needles.extend(fields.map(|(mark, value)| format!("{mark}{value}{mark}").to_lowercase()));
        let commit = format!("{COMMIT}{}", filter.commit).to_lowercase();
        let others = [
            (!filter.commit.is_empty(), &*commit),
            (filter.status() != Status::Unknown, status_mark(filter.status())),
            (filter.has_tests, HAS_TESTS),
            (filter.has_flaky_tests, HAS_FLAKY_TESTS),
        ];
        needles.extend(others.iter().filter(|(is_set, _)| *is_set).map(|one| one.1.to_owned()));
        Self { filter, needles, now_ms: now_ms() }
    }

    pub(crate) fn matches(&self, summary: &InvocationSummary) -> bool {
        let (filter, source, details) = (self.filter, source(summary), details(summary));
        let equals = |wanted: &str, value: &str| wanted.is_empty() || wanted == value;
        let has_needles = |text: String| self.needles.iter().all(|needle| text.contains(needle));
        source.id.starts_with(&filter.id)
            && (filter.ids.is_empty() || filter.ids.contains(&source.id))
            && filter.instance_name.as_ref().is_none_or(|name| *name == source.instance_name)
            && equals(&filter.user, &details.user)
            && equals(&filter.command, &details.command)
            && equals(&filter.branch, &details.branch)
            && equals(&filter.repository, &details.repository)
            && details.commit.starts_with(&filter.commit)
            && [Status::Unknown, status_at(summary, self.now_ms)].contains(&filter.status())
            && details.started_ms >= filter.since_ms
            && (filter.before_ms == 0 || details.started_ms < filter.before_ms)
            && (self.needles.is_empty() || has_needles(search_text(summary)))
    }
}

/// Of two replicas of an invocation, the one with the greater value is read.
pub(crate) fn completeness(summary: &InvocationSummary) -> (u64, u64, bool, i64) {
    let is_divided = summary.time_shares.is_some();
    (ranges::count(&summary.received), summary.queue_ms, is_divided, summary.updated_ms)
}

/// Keeps the most complete replica of each invocation, and sorts the newest first.
pub(crate) fn merge_replicas<T>(items: &mut Vec<T>, summary: impl Fn(&T) -> &InvocationSummary) {
    fn name(summary: &InvocationSummary) -> (&str, &str) {
        (&source(summary).id, &source(summary).instance_name)
    }
    items.sort_by(|one, other| {
        let (one, other) = (summary(one), summary(other));
        name(one).cmp(&name(other)).then_with(|| completeness(other).cmp(&completeness(one)))
    });
    items.dedup_by(|one, other| name(summary(one)) == name(summary(other)));
    items.sort_by_key(|item| Reverse(details(summary(item)).started_ms));
}
