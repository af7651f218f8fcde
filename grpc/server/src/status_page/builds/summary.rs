//! The page of one build: failures first, then console, targets, timeline and cache statistics.

use crate::status_page::{
    StatusPages,
    builds::{OpenBuild, calls, timeline::timeline_view},
    page::{Page, PageError, PageRequest, PageResult, message_json},
    templates::template,
};
use config::text::query_value;
use http::StatusCode;
use proto::node::{BuildReport, GetInvocationRequest, invocation_target::Status};
use serde_json::{Value, json};

const TARGETS_LISTED_MAX: u32 = 50;
/// Failed actions, and failed tests, whose output the page shows. It links to the others.
const OUTPUTS_MAX: usize = 5;
/// Bytes of each such output, and of the console log.
const OUTPUT_BYTES_MAX: usize = 16 << 10;
const CONSOLE_BYTES_MAX: u32 = 64 << 10;

pub(in crate::status_page) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let query = GetInvocationRequest { target_count: TARGETS_LISTED_MAX, ..Default::default() };
    let build = match OpenBuild::open(pages, request, query).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => None,
        opened => Some(opened?),
    };
    let build = match build {
        Some(build) if build.name.id == request.argument() => build,
        // Both sources also match prefixes of IDs, and an exact match in either one wins.
        by_prefix => {
            let instance = query_value(&request.query, "instance");
            let report = calls::find(pages, request, request.argument(), instance).await?;
            let is_exact = report.as_ref().is_some_and(|one| has_id(one, request.argument()));
            match by_prefix.filter(|_| !is_exact) {
                Some(build) => build,
                None => return calls_page(pages, report),
            }
        }
    };
    let report = find_calls(&build).await?;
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
        "profile": invocation.profile.as_ref().map(message_json),
        "options": invocation.options,
        "calls": report.map(|report| calls::report_view(pages, report)),
    });
    Page::view(template!("build.html"), view)
}

/// The page of a build without build events.
fn calls_page(pages: &StatusPages, report: Option<BuildReport>) -> PageResult {
    let report = report.ok_or_else(|| {
        PageError::not_found("There is no such build in the instances that you may read.")
    })?;
    Page::view(template!("build_calls.html"), json!({"calls": calls::report_view(pages, report)}))
}

/// The REAPI calls of an invocation. `--bes_instance_name` may put its events in another instance.
async fn find_calls(build: &OpenBuild<'_>) -> Result<Option<BuildReport>, PageError> {
    for instance in [build.name.instance_name.clone(), None] {
        let report = calls::find(build.pages, build.request, &build.name.id, instance).await?;
        if report.as_ref().is_some_and(|report| has_id(report, &build.name.id)) {
            return Ok(report);
        }
    }
    Ok(None)
}

fn has_id(report: &BuildReport, id: &str) -> bool {
    report.summary.as_ref().is_some_and(|summary| summary.id == id)
}

async fn failures_view(build: &OpenBuild<'_>) -> Vec<Value> {
    let mut views = Vec::new();
    let mut outputs_left = OUTPUTS_MAX;
    for failure in &build.invocation.failures {
        if outputs_left > 0 && (failure.stderr.is_some() || failure.stdout.is_some()) {
            outputs_left -= 1;
            views.push(build.failure_view(failure, OUTPUT_BYTES_MAX).await);
        } else {
            views.push(message_json(failure));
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
