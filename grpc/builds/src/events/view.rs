//! Queries about one invocation. Each makes one pass over the log, and then reads only the data
//! that it returns. All functions block.

use super::bottleneck::{agrees_with_options, jobs};
use crate::{
    events::{
        log::{DataSpan, EventLog},
        targets::Targets,
        timeline::{self, ProfileContext},
    },
    io_status,
};
use base::text::shell_word;
use bytes::Bytes;
use foldhash::HashMap;
use proto::node::{
    ConsoleChunk, FileSet, GetInvocationRequest, Invocation, InvocationFailure, InvocationFile,
    InvocationSummary, KeptFile, ListOutputsResponse, OptionList, ReadConsoleRequest, Timeline,
    stored_event::Content,
};
use reports::{label::label_parts, summaries::details};
use std::io;
use tonic::Status;

const FAILURES_MAX: usize = 100;
/// Attempts of each test in a list, and of a single test.
const LISTED_ATTEMPTS_MAX: usize = 10;
const ATTEMPTS_MAX: usize = 1000;
const CONSOLE_BYTES: u64 = 256 << 10;
const CONSOLE_BYTES_MAX: u64 = 2 << 20;
const OUTPUTS_MAX: usize = 1000;
/// File sets that are read for the outputs of one target.
const FILE_SETS_MAX: usize = 10_000;
/// The commands whose arguments are all options and target patterns.
pub(crate) const BUILD_COMMANDS: [&str; 3] = ["build", "test", "coverage"];

/// The length of a page of targets or of history.
pub(crate) fn page_length(requested: u32) -> usize {
    if requested == 0 { 100 } else { requested.min(1000) as usize }
}

/// What one pass finds in a log.
#[derive(Default)]
pub(crate) struct Contents {
    pub targets: Targets,
    options: OptionList,
    patterns: Option<OptionList>,
    coverage: Option<InvocationFile>,
    execution_log: Option<InvocationFile>,
    failures: Vec<InvocationFailure>,
    failure_count: u64,
    profile: Option<InvocationFile>,
}

impl Contents {
    pub(crate) fn read(log: &EventLog, is_wanted: impl Fn(&str) -> bool) -> io::Result<Self> {
        let mut contents = Self::default();
        log.scan(|event, data| match event.content {
            Some(Content::Target(target)) if is_wanted(&target.label) => {
                contents.targets.add(&target, data)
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
            Some(Content::ExecutionLog(file)) => contents.execution_log = Some(file),
            Some(Content::Profile(profile)) => contents.profile = Some(profile),
            _ => {}
        })?;
        Ok(contents)
    }

    /// Other commands have arguments that no stored event names.
    fn command_line(&self, command: &str) -> Option<String> {
        let OptionList { arguments, explicit, .. } = &self.options;
        let options = arguments.as_ref().or(explicit.as_ref()).filter(|list| !list.is_cut)?;
        BUILD_COMMANDS.contains(&command).then_some(())?;
        let mut words: Vec<&str> = options.options.iter().map(String::as_str).collect();
        // With the same ID, the command would replace the page of this build.
        words.retain(|word| !word.starts_with("--invocation_id="));
        // The reader may not have a pattern file, so its patterns replace it if they all fit.
        let is_file = |word: &&str| word.starts_with("--target_pattern_file=");
        let has_file = words.iter().any(is_file);
        match self.patterns.as_ref().filter(|patterns| !patterns.is_cut) {
            Some(patterns) if has_file || arguments.is_none() => {
                words.retain(|word| !is_file(word) && *word != "--");
                words.extend(patterns.options.iter().any(|it| it.starts_with('-')).then_some("--"));
                words.extend(patterns.options.iter().map(String::as_str));
            }
            None if !has_file && arguments.is_none() => return None,
            _ => {}
        }
        let words = words.into_iter().map(|word| {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_=/.:,@+".contains(&byte);
            if word.bytes().all(is_plain) { word.to_owned() } else { shell_word(word) }
        });
        Some(format!("bazel {command} {}", words.collect::<Vec<_>>().join(" ")))
    }

    pub(crate) fn read_timeline(
        &self,
        log: &EventLog,
        summary: &InvocationSummary,
    ) -> io::Result<Option<Timeline>> {
        let digest = self.profile.as_ref().and_then(|profile| profile.digest.as_ref());
        let profile = digest.map_or(Ok(None), |digest| find_kept_file(log, &digest.hash))?;
        let Some(profile) = profile else { return Ok(None) };
        let (duration_ms, version) = (summary.duration_ms, &*details(summary).tool_version);
        let is_cut_short = !reports::summaries::has_built_all(summary);
        let context =
            ProfileContext { duration_ms, version, jobs: jobs(&self.options), is_cut_short };
        let mut timeline = timeline::parse(&profile, &context);
        timeline.limit = timeline.limit.filter(|limit| agrees_with_options(limit, &self.options));
        Ok(Some(timeline))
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
    // The invocation is not indexed yet, or an earlier version has indexed it.
    if timeline.as_ref().is_none_or(|timeline| timeline.shares.is_none()) {
        timeline = contents.read_timeline(&log, &summary).map_err(io_status)?.or(timeline);
        summary.queue_ms = timeline.as_ref().map_or(0, |timeline| timeline.queue_ms);
        summary.time_shares = timeline.as_ref().and_then(|timeline| timeline.shares);
    }
    let command_line = contents.command_line(&details(&summary).command).unwrap_or_default();
    let Contents { targets, options, failures, failure_count, profile, coverage, .. } = contents;
    let offset = request.target_offset as usize;
    let page = offset..offset + page_length(request.target_count);
    let attempts_max = if named.is_some() { ATTEMPTS_MAX } else { LISTED_ATTEMPTS_MAX };
    let (targets, target_count) =
        targets.read_page(&log, page, request.only_tests, attempts_max).map_err(io_status)?;
    Ok(Invocation {
        summary: Some(summary),
        options: options.options,
        are_options_cut: options.is_cut,
        command_line,
        coverage,
        execution_log: contents.execution_log,
        failures,
        failure_count,
        targets,
        target_count,
        timeline,
        profile,
        ..Invocation::default()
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
    Ok(ConsoleChunk { end: offset + data.len() as u64, data: data.into(), offset, total_bytes })
}

pub(crate) fn kept_file(log: &EventLog, hash: &str) -> Result<KeptFile, Status> {
    let data = find_kept_file(log, hash).map_err(io_status)?;
    let data = data.ok_or_else(|| Status::not_found("this file is not kept with the build"))?;
    Ok(KeptFile { data })
}

/// The latest file with this name.
fn find_kept_file(log: &EventLog, hash: &str) -> io::Result<Option<Bytes>> {
    let mut found: Option<(u64, DataSpan)> = None;
    log.scan_outline(|event, data| {
        let is_later = found.is_none_or(|(sequence, _)| sequence <= event.sequence);
        if !hash.is_empty() && event.kept_file == hash && is_later {
            found = Some((event.sequence, data));
        }
    })?;
    found.map(|(_, span)| log.read(span)).transpose()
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
