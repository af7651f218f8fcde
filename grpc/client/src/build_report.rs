//! The texts of `ringforge build ID` for the node's report: failures, time and advice.

use crate::{
    node_client::{credentials::with_scheme, identity::pages_url},
    output::{format_millis, paragraphs, table},
};
use base::text::{format_percent, hide_user, printable, shell_word};
use proto::node::{
    Advice, Invocation, InvocationFile, InvocationSummary, TimeShares, invocation_summary::Status,
};
use reports::{summaries::source, terminal::plain_text, time_shares::parts};
use std::cmp::Reverse;

/// Of each output. JSON has more.
const OUTPUT_LINES_MAX: usize = 30;
/// The characters of a bar for the whole duration.
const BAR_LENGTH: u64 = 40;

/// What the failed actions and tests have printed, or else Bazel's errors.
pub(super) fn outputs_text(invocation: &Invocation, node_flags: &str) -> String {
    let Some(build) = invocation.summary.as_ref().filter(|it| it.status() == Status::Failed) else {
        return String::new();
    };
    let failures = invocation.failures.iter().flat_map(|failure| {
        failure.stderr.iter().chain(&failure.stdout).map(|file| output_text(&failure.label, file))
    });
    let tests = invocation
        .targets
        .iter()
        .filter_map(|test| Some(output_text(&test.label, test.attempts.first()?.log.as_ref()?)));
    let id = shell_word(&printable(&source(build).id));
    let more = format!("The whole log: ringforge build {id} --log{node_flags}\n");
    paragraphs(failures.chain(tests).chain([indented(invocation.errors.lines()), more]))
}

fn output_text(label: &str, file: &InvocationFile) -> String {
    let text = plain_text(file.text().as_bytes());
    let lines: Vec<&str> = text.trim().lines().collect();
    // A compiler's first error is the cause, and a test's summary comes last.
    let is_test = file.name == "test.log";
    let skipped = if is_test { lines.len().saturating_sub(OUTPUT_LINES_MAX) } else { 0 };
    let is_cut = lines.len() > OUTPUT_LINES_MAX || file.omitted_bytes > 0;
    let part = if is_cut { "part of " } else { "" };
    match indented(lines.into_iter().skip(skipped).take(OUTPUT_LINES_MAX)) {
        shown if shown.is_empty() => shown,
        shown => format!("{}, {part}{}:\n{shown}", printable(label), printable(&file.name)),
    }
}

fn indented<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines
        .flat_map(|line| ["  ".to_owned(), printable(&line.replace('\t', "    ")), "\n".to_owned()])
        .collect()
}

pub(super) fn time_text(build: &InvocationSummary) -> String {
    let parts = build.time_shares.iter().flat_map(parts).filter(|part| part.ms > 0);
    let rows = parts.map(|part| {
        let length = part.ms.saturating_mul(BAR_LENGTH) / build.duration_ms.max(part.ms);
        let share = format_percent(part.ms, build.duration_ms);
        [part.name.to_owned(), format_millis(part.ms), share, "#".repeat(length as usize)]
    });
    let is_unknown = build.time_shares.is_some_and(|it| it.unknown_ms == build.duration_ms.max(1));
    let note =
        "This needs the whole profile of a build by Bazel 7, 8 or 9 that began its analysis.\n";
    table(["WHERE THE TIME WENT", "TOOK", "SHARE", ""], rows) + if is_unknown { note } else { "" }
}

/// The parts that are at least a tenth of the time, the largest first.
pub(super) fn largest_parts(shares: &TimeShares) -> String {
    let mut parts = parts(shares);
    parts.sort_by_key(|part| Reverse(part.ms));
    let total: u64 = parts.iter().map(|part| part.ms).sum();
    let large = parts.iter().filter(|part| part.ms > 0 && part.ms >= total / 10);
    Vec::from_iter(large.map(|it| format!("{} {}", it.name, format_percent(it.ms, total))))
        .join(", ")
}

pub(super) fn advice_text(invocation: &Invocation, node: &str) -> String {
    let pages = pages_url(&with_scheme(&hide_user(node)));
    let describe = |advice: &Advice| {
        let link = advice
            .link
            .strip_prefix('/')
            .map_or(advice.link.clone(), |path| format!("{pages}{path}"));
        let lines = [&*advice.text, &format!("  {}", advice.line), &link];
        let (title, saved) = (printable(&advice.title), format_millis(advice.saved_ms));
        format!("{title}: it would save about {saved}\n{}", indented(lines.into_iter()))
    };
    let gap = invocation.advice_gap.lines().map(|line| printable(line) + "\n");
    paragraphs(invocation.advice.iter().map(describe).chain(gap))
}
