//! Queries about one invocation. Each makes one pass over the log, and then reads only the data
//! that it returns. All functions block.

use crate::{
    events::{
        log::{DataSpan, EventLog},
        summary::details,
        timeline,
    },
    io_status,
    label::label_parts,
};
use bytes::Bytes;
use config::text::shell_word;
use foldhash::HashMap;
use proto::node::{
    ConsoleChunk, FileSet, GetInvocationRequest, HistoryEntry, Invocation, InvocationFailure,
    InvocationFile, InvocationSummary, InvocationTarget, KeptFile, ListOutputsResponse, OptionList,
    ReadConsoleRequest, TestAttempt, Timeline, invocation_target::Status as TargetStatus,
    stored_event::Content,
};
use std::{cmp::Reverse, io};
use tonic::Status;

const FAILURES_MAX: usize = 100;
/// Targets that a query tells apart, besides failed ones.
const TARGETS_MAX: usize = 2_000_000;
/// Attempts of each test in a list, and of a single test.
const LISTED_ATTEMPTS_MAX: usize = 10;
const ATTEMPTS_MAX: usize = 1000;
const CONSOLE_BYTES: u64 = 256 << 10;
const CONSOLE_BYTES_MAX: u64 = 2 << 20;
const OUTPUTS_MAX: usize = 1000;
/// File sets that are read for the outputs of one target.
const FILE_SETS_MAX: usize = 10_000;

/// The length of a page of targets or of history.
pub(crate) fn page_length(requested: u32) -> usize {
    if requested == 0 { 100 } else { requested.min(1000) as usize }
}

#[derive(Default)]
struct TargetState {
    kind: Box<str>,
    status: TargetStatus,
    is_test: bool,
    is_cached: bool,
    duration_ms: u64,
    attempts: Vec<(TargetStatus, DataSpan)>,
}

impl TargetState {
    fn add(&mut self, event: InvocationTarget, data: DataSpan) {
        let status = event.status();
        self.is_test |= event.is_test;
        if event.attempt_count > 0 {
            self.attempts.reserve_exact(usize::from(self.attempts.is_empty()));
            return self.attempts.push((status, data));
        }
        self.status = self.status.max(status);
        self.duration_ms += event.duration_ms;
        self.is_cached |= event.is_cached;
        if !event.kind.is_empty() {
            self.kind = event.kind.into();
        }
    }

    /// Failures come first, then the other tests.
    fn rank(&self) -> Reverse<(TargetStatus, bool)> {
        Reverse((self.status.max(TargetStatus::Passed), self.is_test))
    }

    fn read(
        &self,
        log: &EventLog,
        label: &str,
        attempts_max: usize,
    ) -> io::Result<InvocationTarget> {
        let mut spans = self.attempts.clone();
        spans.sort_by_key(|(status, _)| Reverse(*status));
        let attempts = spans.iter().take(attempts_max).map(|(_, span)| log.read_message(*span));
        let mut attempts: Vec<TestAttempt> = attempts.collect::<io::Result<_>>()?;
        attempts.sort_by_key(|one| (Reverse(one.status), one.run, one.shard, one.attempt));
        Ok(InvocationTarget {
            label: label.to_owned(),
            kind: self.kind.to_string(),
            status: self.status.into(),
            is_test: self.is_test,
            duration_ms: self.duration_ms,
            is_cached: self.is_cached,
            attempts,
            attempt_count: spans.len() as u32,
            output_sets: Vec::new(),
        })
    }
}

/// What one pass finds in a log.
#[derive(Default)]
pub(crate) struct Contents {
    targets: HashMap<Box<str>, TargetState>,
    options: OptionList,
    patterns: Option<OptionList>,
    coverage: Option<InvocationFile>,
    failures: Vec<InvocationFailure>,
    failure_count: u64,
    profile: Option<InvocationFile>,
}

impl Contents {
    pub(crate) fn read(log: &EventLog, is_wanted: impl Fn(&str) -> bool) -> io::Result<Self> {
        let mut contents = Self::default();
        log.scan(|event, data| match event.content {
            Some(Content::Target(target)) if is_wanted(&target.label) => {
                contents.add_target(target, data)
            }
            Some(Content::Failure(failure)) => {
                contents.failure_count += 1;
                contents
                    .failures
                    .extend((contents.failures.len() < FAILURES_MAX).then_some(failure));
            }
            Some(Content::Options(list)) => contents.options = list,
            Some(Content::Patterns(list)) => _ = contents.patterns.get_or_insert(list),
            Some(Content::Coverage(report)) => contents.coverage = Some(report),
            Some(Content::Profile(profile)) => contents.profile = Some(profile),
            _ => {}
        })?;
        Ok(contents)
    }

    fn add_target(&mut self, mut target: InvocationTarget, data: DataSpan) {
        let label = std::mem::take(&mut target.label);
        if self.targets.len() < TARGETS_MAX
            || target.status() > TargetStatus::Passed
            || self.targets.contains_key(&*label)
        {
            self.targets.entry(label.into()).or_default().add(target, data);
        }
    }

    /// Other commands have arguments that no stored event names.
    fn command_line(&self, command: &str) -> Option<String> {
        let (options, patterns) = (self.options.explicit.as_ref()?, self.patterns.as_ref()?);
        if options.is_cut || patterns.is_cut || !["build", "test", "coverage"].contains(&command) {
            return None;
        }
        let has_negation = patterns.options.iter().any(|pattern| pattern.starts_with('-'));
        // With the same ID, the command would replace the page of this build.
        let words = options.options.iter().filter(|option| !option.starts_with("--invocation_id="));
        let words = words.map(String::as_str).chain(has_negation.then_some("--"));
        let words = words.chain(patterns.options.iter().map(String::as_str)).map(|word| {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_=/.:,@+".contains(&byte);
            if word.bytes().all(is_plain) { word.to_owned() } else { shell_word(word) }
        });
        Some(format!("bazel {command} {}", words.collect::<Vec<_>>().join(" ")))
    }

    pub(crate) fn results(&self) -> impl Iterator<Item = (&str, HistoryEntry)> {
        self.targets.iter().map(|(label, target)| {
            let TargetState { status, duration_ms, is_cached, .. } = *target;
            (
                &**label,
                HistoryEntry { invocation: None, status: status.into(), duration_ms, is_cached },
            )
        })
    }

    pub(crate) fn read_timeline(&self, log: &EventLog) -> io::Result<Option<Timeline>> {
        let digest = self.profile.as_ref().and_then(|profile| profile.digest.as_ref());
        let profile = digest.map_or(Ok(None), |digest| find_kept_file(log, &digest.hash))?;
        Ok(profile.map(|profile| timeline::parse(&profile)))
    }
}

pub(crate) fn invocation(
    (mut summary, mut timeline): (InvocationSummary, Option<Timeline>),
    log: EventLog,
    request: &GetInvocationRequest,
) -> Result<Invocation, Status> {
    let named = (!request.target.is_empty()).then(|| label_parts(&request.target));
    let is_wanted = |label: &str| {
        named.is_none_or(|named| named == label_parts(label))
            && label.contains(&request.target_search)
    };
    let contents = Contents::read(&log, is_wanted).map_err(io_status)?;
    if timeline.is_none() {
        // The invocation is not indexed yet.
        timeline = contents.read_timeline(&log).map_err(io_status)?;
        summary.queue_ms = timeline.as_ref().map_or(0, |timeline| timeline.queue_ms);
    }
    let command_line = contents.command_line(&details(&summary).command).unwrap_or_default();
    let Contents { targets, options, failures, failure_count, profile, coverage, .. } = contents;
    let listed = targets.iter().filter(|(_, target)| target.is_test || !request.only_tests);
    let mut listed: Vec<_> =
        listed.map(|(label, target)| ((target.rank(), &**label), target)).collect();
    let (target_count, offset) = (listed.len(), request.target_offset as usize);
    let end = offset + page_length(request.target_count);
    if end < listed.len() {
        listed.select_nth_unstable_by_key(end, |(order, _)| *order);
        listed.truncate(end);
    }
    listed.sort_unstable_by_key(|(order, _)| *order);
    let attempts_max = if named.is_some() { ATTEMPTS_MAX } else { LISTED_ATTEMPTS_MAX };
    let page =
        listed.iter().skip(offset).map(|((_, label), one)| one.read(&log, label, attempts_max));
    Ok(Invocation {
        summary: Some(summary),
        options: options.options,
        are_options_cut: options.is_cut,
        command_line,
        coverage,
        gaps: Vec::new(),
        failures,
        failure_count,
        targets: page.collect::<io::Result<_>>().map_err(io_status)?,
        target_count: target_count as u64,
        timeline,
        profile,
    })
}

pub(crate) fn console(
    log: &EventLog,
    request: &ReadConsoleRequest,
) -> Result<ConsoleChunk, Status> {
    let mut pieces = Vec::new();
    let scanned = log.scan_outline(|event, data| {
        if event.is_console {
            pieces.push((event.sequence, data));
        }
    });
    scanned.map_err(io_status)?;
    pieces.sort_by_key(|(sequence, _)| *sequence);
    let total_bytes = pieces.iter().map(|(_, piece)| u64::from(piece.bytes)).sum::<u64>();
    let length = match request.bytes_max {
        0 => CONSOLE_BYTES,
        bytes => CONSOLE_BYTES_MAX.min(bytes.into()),
    };
    let offset = request.offset.unwrap_or(total_bytes.saturating_sub(length)).min(total_bytes);
    let (mut data, mut start) = (Vec::new(), 0);
    for (_, piece) in pieces {
        let end = start + u64::from(piece.bytes);
        let (from, to) = (start.max(offset), end.min(offset + length));
        if from < to {
            let part = DataSpan { offset: piece.offset + from - start, bytes: (to - from) as u32 };
            data.extend_from_slice(&log.read(part).map_err(io_status)?);
        }
        start = end;
    }
    Ok(ConsoleChunk { data: data.into(), offset, total_bytes })
}

pub(crate) fn kept_file(log: &EventLog, hash: &str) -> Result<KeptFile, Status> {
    let data = find_kept_file(log, hash).map_err(io_status)?;
    let data = data.ok_or_else(|| Status::not_found("this file is not kept with the build"))?;
    Ok(KeptFile { data })
}

fn find_kept_file(log: &EventLog, hash: &str) -> io::Result<Option<Bytes>> {
    let mut found = None;
    log.scan_outline(|event, data| {
        if !hash.is_empty() && event.kept_file == hash {
            found = Some(data);
        }
    })?;
    found.map(|span| log.read(span)).transpose()
}

pub(crate) fn outputs(log: &EventLog, label: &str) -> Result<ListOutputsResponse, Status> {
    let (wanted, mut sets, mut pending) = (label_parts(label), HashMap::default(), Vec::new());
    let scanned = log.scan(|event, data| match event.content {
        Some(Content::FileSet(id)) => drop(sets.insert(id, data)),
        Some(Content::Target(target)) if label_parts(&target.label) == wanted => {
            pending.extend(target.output_sets);
        }
        _ => {}
    });
    scanned.map_err(io_status)?;
    let (mut files, mut sets_read) = (Vec::new(), 0);
    while files.len() <= OUTPUTS_MAX
        && sets_read < FILE_SETS_MAX
        && let Some(id) = pending.pop()
    {
        // Removing a set also ends a cycle.
        let Some(span) = sets.remove(&id) else { continue };
        let set: FileSet = log.read_message(span).map_err(io_status)?;
        files.extend(set.files);
        pending.extend(
            set.file_sets
                .into_iter()
                .filter(|id| sets.contains_key(id))
                .take(FILE_SETS_MAX.saturating_sub(pending.len())),
        );
        sets_read += 1;
    }
    let has_more = files.len() > OUTPUTS_MAX || !pending.is_empty();
    files.sort_by(|one, other| one.name.cmp(&other.name));
    files.truncate(OUTPUTS_MAX);
    Ok(ListOutputsResponse { files, has_more })
}
