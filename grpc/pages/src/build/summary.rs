//! The page of one build: failures first, then its time and advice, and then the details.

use crate::{
    StatusPages,
    build::{
        OpenBuild, build_name, calls,
        files::failure_view,
        timeline::{limit_view, timeline_view},
    },
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use builds::report::{OUTPUT_BYTES_MAX, OUTPUTS_MAX, Report};
use proto::node::{GetInvocationRequest, invocation_target::Status};
use reports::{message_json::message_json, time_shares::parts};
use serde_json::{Value, json};

const TARGETS_LISTED_MAX: u32 = 50;
const CONSOLE_BYTES_MAX: u32 = 64 << 10;

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let name = build_name(request);
    let query =
        GetInvocationRequest { name, target_count: TARGETS_LISTED_MAX, ..Default::default() };
    let Report { events, calls } = pages.builds(request).report(query).await?;
    let calls = calls.map(|report| calls::report_view(pages, report));
    let Some(masked) = events else {
        return Page::view(template!("build_calls.html"), json!({"calls": calls}));
    };
    let build = OpenBuild { pages, request, masked };
    let invocation = &build.invocation;
    let shares = invocation.summary.as_ref().and_then(|summary| summary.time_shares);
    let view = json!({
        "build": build.summary_view(),
        "failures": invocation.failures.iter().map(failure_view).collect::<Value>(),
        "errors": invocation.errors,
        "time_parts": shares.as_ref().map(parts),
        "advice": invocation.advice.iter().map(message_json).collect::<Value>(),
        "advice_gap": invocation.advice_gap,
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
