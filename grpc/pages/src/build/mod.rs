//! Pages about builds.

mod calls;
pub(super) mod compare;
pub(super) mod console;
pub(super) mod coverage;
pub(super) mod executions;
pub(super) mod files;
pub(super) mod history;
pub(super) mod list;
pub(super) mod summary;
pub(super) mod targets;
pub(super) mod test_grid;
mod timeline;
pub(super) mod trends;
pub(super) mod usage;

use crate::{
    StatusPages,
    page::{PageError, PageRequest},
};
use base::{clock::unix_ms, text::query_value};
use builds::report::MaskedBuild;
use proto::node::{
    GetInvocationRequest, Invocation, InvocationFilter, InvocationName, InvocationSummary,
    invocation_summary::Status,
};
use reports::message_json::message_json;
use serde_json::{Value, json};
use std::{
    ops::{Deref, Range},
    time::SystemTime,
};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;
const DAYS_DEFAULT: i64 = 30;
const DAYS_MAX: i64 = 366;
/// A page refreshes itself for this long after the last sign of a build that may go on.
const LIVE_MS: i64 = 30_000;

/// One invocation, as the caller of a page may see it.
struct OpenBuild<'a> {
    pages: &'a StatusPages,
    request: &'a PageRequest,
    masked: MaskedBuild,
}

impl Deref for OpenBuild<'_> {
    type Target = MaskedBuild;

    fn deref(&self) -> &MaskedBuild {
        &self.masked
    }
}

impl<'a> OpenBuild<'a> {
    /// The invocation that the URL names, with the targets that `query` selects.
    async fn open(
        pages: &'a StatusPages,
        request: &'a PageRequest,
        query: GetInvocationRequest,
    ) -> Result<Self, PageError> {
        let query = GetInvocationRequest { name: build_name(request), ..query };
        let masked = pages.builds(request).open(query, request.parameter("label")).await?;
        Ok(Self { pages, request, masked })
    }

    /// Opens it for a page that lists no targets.
    async fn open_summary(
        pages: &'a StatusPages,
        request: &'a PageRequest,
    ) -> Result<Self, PageError> {
        let query = GetInvocationRequest { target_count: 1, ..GetInvocationRequest::default() };
        Self::open(pages, request, query).await
    }

    fn summary_view(&self) -> Value {
        header_view(&self.invocation, self.request)
    }
}

/// What the top of each page of a build shows.
fn header_view(invocation: &Invocation, request: &PageRequest) -> Value {
    let mut view = invocation.summary.as_ref().map(summary_view).unwrap_or_default();
    view["gaps"] = json!(invocation.gaps);
    view["selected_target"] = request.parameter("label").into();
    view["has_coverage"] = invocation.coverage.is_some().into();
    view
}

fn build_name(request: &PageRequest) -> Option<InvocationName> {
    let instance_name = query_value(&request.query, "instance");
    Some(InvocationName { id: request.argument().to_owned(), instance_name })
}

/// The start and the end of the days (UTC) that `?days=COUNT` selects, and their count.
fn parse_days(request: &PageRequest) -> Result<(Range<i64>, i64), PageError> {
    let count = request.number("days")?.unwrap_or(DAYS_DEFAULT);
    if !(1..=DAYS_MAX).contains(&count) {
        return Err(PageError::bad_request(format!("The days must be from 1 to {DAYS_MAX}.")));
    }
    let end_ms = (unix_ms(SystemTime::now()) / DAY_MS + 1) * DAY_MS;
    Ok((end_ms - count * DAY_MS..end_ms, count))
}

fn summary_view(summary: &InvocationSummary) -> Value {
    let mut view = message_json(summary);
    let may_go_on = !summary.is_complete && is_recent(summary.updated_ms);
    view["is_live"] = (summary.status() == Status::Running || may_go_on).into();
    view
}

fn is_recent(at_ms: i64) -> bool {
    unix_ms(SystemTime::now()).saturating_sub(at_ms) < LIVE_MS
}

/// The filter that the form `filter_form` sends.
fn parse_filter(request: &PageRequest) -> Result<InvocationFilter, PageError> {
    let field = |name| request.parameter(name).trim().to_owned();
    let status = match &*field("status") {
        "" => Status::Unknown,
        name => Status::from_str_name(&name.to_ascii_uppercase()).ok_or_else(|| {
            PageError::bad_request(
                "The status must be running, succeeded, failed, interrupted or disconnected.",
            )
        })?,
    };
    Ok(InvocationFilter {
        search: field("search"),
        instance_name: Some(field("instance")).filter(|name| !name.is_empty()),
        user: field("user"),
        command: field("command"),
        branch: field("branch"),
        commit: field("commit"),
        repository: field("repository"),
        status: status.into(),
        before_ms: request.number("before")?.unwrap_or_default(),
        ..InvocationFilter::default()
    })
}
