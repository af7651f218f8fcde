//! The page of one build: failures first, then console, targets, timeline and cache statistics.

use crate::{
    StatusPages,
    build::{
        OpenBuild, build_name, calls,
        timeline::{limit_view, timeline_view},
    },
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use builds::queries::Build;
use proto::node::{GetInvocationRequest, invocation_target::Status};
use reports::message_json::message_json;
use serde_json::{Value, json};

const TARGETS_LISTED_MAX: u32 = 50;
/// Failed actions, and failed tests, whose output the page shows. It links to the others.
const OUTPUTS_MAX: usize = 5;
/// Bytes of each such output, and of the console log.
const OUTPUT_BYTES_MAX: usize = 16 << 10;
const CONSOLE_BYTES_MAX: u32 = 64 << 10;

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let name = build_name(request);
    let query =
        GetInvocationRequest { name, target_count: TARGETS_LISTED_MAX, ..Default::default() };
    let Build { events, calls } = pages.builds(request).get(query, None).await?;
    let calls = calls.map(|report| calls::report_view(pages, report));
    let Some(events) = events else {
        return Page::view(template!("build_calls.html"), json!({"calls": calls}));
    };
    let build = OpenBuild::new(pages, request, events);
    let invocation = &build.invocation;
    let view = json!({
        "build": build.summary_view(),
        "failures": failures_view(&build).await,
        "failure_count": invocation.failure_count,
        "failed_tests": failed_tests_view(&build).await,
        "console": build.console_view(None, CONSOLE_BYTES_MAX).await?,
        "targets": invocation.targets.iter().map(message_json).collect::<Value>(),
        "target_count": invocation.target_count,
        "timeline": invocation.timeline.as_ref().map(timeline_view),
        "limit": limit_view(pages, invocation.timeline.as_ref()).await,
        "profile": invocation.profile.as_ref().map(message_json),
        "options": invocation.options,
        "are_options_cut": invocation.are_options_cut,
        "command_line": invocation.command_line,
        "calls": calls,
    });
    Page::view(template!("build.html"), view)
}

async fn failures_view(build: &OpenBuild<'_>) -> Vec<Value> {
    let mut views = Vec::new();
    let mut outputs_left = OUTPUTS_MAX;
    for failure in &build.invocation.failures {
        if outputs_left > 0 && (failure.stderr.is_some() || failure.stdout.is_some()) {
            outputs_left -= 1;
            views.push(build.failure_view(failure, OUTPUT_BYTES_MAX).await);
        } else {
            views.push(build.failure_message_view(failure).await);
        }
    }
    views
}

/// The first tests that did not pass, each with a failed attempt.
async fn failed_tests_view(build: &OpenBuild<'_>) -> Vec<Value> {
    let mut views = Vec::new();
    let tests = build.invocation.targets.iter();
    let failed = tests.filter(|test| matches!(test.status(), Status::Failed | Status::TimedOut));
    let failed = failed.filter_map(|test| Some((test, test.attempts.first()?)));
    for (test, attempt) in failed.take(OUTPUTS_MAX) {
        views.push(json!({
            "label": test.label,
            "status": test.status().as_str_name(),
            "attempt_count": test.attempt_count,
            "attempt": build.attempt_view(attempt, OUTPUT_BYTES_MAX).await,
        }));
    }
    views
}
