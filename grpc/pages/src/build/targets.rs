//! The targets of a build, and one target with its outputs and test attempts.

use crate::{
    StatusPages,
    build::{OpenBuild, files::failure_view},
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use proto::node::{GetInvocationRequest, ListOutputsRequest};
use reports::message_json::message_json;
use serde_json::{Value, json};

const PAGE_ROWS: u32 = 200;
const LOG_BYTES_MAX: usize = 256 << 10;

/// `/build/ID/targets?search=TEXT&tests=1&offset=ROWS`
pub(crate) async fn list_page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let query = GetInvocationRequest {
        target_search: request.parameter("search").trim().to_owned(),
        only_tests: !request.parameter("tests").is_empty(),
        target_offset: request.number("offset")?.unwrap_or_default(),
        target_count: PAGE_ROWS,
        ..GetInvocationRequest::default()
    };
    let build = OpenBuild::open(pages, request, query.clone()).await?;
    let view = json!({
        "build": build.summary_view(),
        "search": query.target_search,
        "only_tests": query.only_tests,
        "offset": query.target_offset,
        "page_rows": PAGE_ROWS,
        "targets": build.invocation.targets.iter().map(message_json).collect::<Value>(),
        "target_count": build.invocation.target_count,
    });
    Page::view(template!("build_targets.html"), view)
}

/// `/build/ID/target?label=LABEL&attempt=RUN-SHARD-ATTEMPT`; a failed attempt by default.
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let label = request.parameter("label");
    if label.is_empty() {
        return Err(PageError::bad_request("The URL must name a target: ?label=LABEL."));
    }
    let query = GetInvocationRequest { target: label, ..GetInvocationRequest::default() };
    let build = OpenBuild::open(pages, request, query).await?;
    let target = build.invocation.targets.first();
    let target = target.ok_or_else(|| PageError::not_found("The build has no such target."))?;
    let chosen = request.parameter("attempt");
    let attempt = target.attempts.iter().find(|one| {
        chosen.is_empty() || chosen == format!("{}-{}-{}", one.run, one.shard, one.attempt)
    });
    let attempt = match attempt {
        Some(attempt) => build.attempt_view(attempt, LOG_BYTES_MAX).await,
        None if chosen.is_empty() => Value::Null,
        None => return Err(PageError::not_found("The test has no such attempt.")),
    };
    let mut failures = Vec::new();
    if let Some(failure) = build.invocation.failures.iter().find(|one| one.label == target.label) {
        let mut failure = failure.clone();
        for file in failure.stderr.iter_mut().chain(&mut failure.stdout) {
            build.add_text(file, LOG_BYTES_MAX).await;
        }
        failures.push(failure_view(&failure));
    }
    let query = ListOutputsRequest { name: Some(build.name.clone()), target: target.label.clone() };
    let outputs = pages.builds(request).outputs(query).await?;
    let view = json!({
        "build": build.summary_view(),
        "target": message_json(target),
        "failures": failures,
        "attempt": attempt,
        "outputs": message_json(&outputs),
    });
    Page::view(template!("build_target.html"), view)
}
