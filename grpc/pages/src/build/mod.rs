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
mod test_cases;
pub(super) mod test_grid;
mod timeline;
pub(super) mod trends;
pub(super) mod usage;

use crate::{
    StatusPages,
    page::{PageError, PageRequest},
};
use base::{clock::unix_ms, text::query_value};
use proto::node::{
    GetInvocationRequest, Invocation, InvocationFilter, InvocationName, InvocationSummary,
    invocation_summary::Status,
};
use reports::{message_json::message_json, secrets::Secrets};
use serde_json::{Value, json};
use std::{ops::Range, time::SystemTime};
use tokio::sync::OnceCell;

const DAY_MS: i64 = 24 * 60 * 60 * 1000;
const DAYS_DEFAULT: i64 = 30;
const DAYS_MAX: i64 = 366;
/// A page refreshes itself for this long after the last sign of a build that may go on.
const LIVE_MS: i64 = 30_000;

/// One invocation, as the caller of a page may see it.
struct OpenBuild<'a> {
    pages: &'a StatusPages,
    request: &'a PageRequest,
    /// The whole ID and the instance, so that further calls find the same invocation.
    name: InvocationName,
    invocation: Invocation,
    /// Read with the first file that comes from the CAS.
    secrets: OnceCell<Secrets>,
    /// Read with the first log. Stored logs still have these values.
    secrets_of_actions: OnceCell<Secrets>,
}

impl<'a> OpenBuild<'a> {
    /// The invocation that the URL names, with the targets that `query` selects.
    async fn open(
        pages: &'a StatusPages,
        request: &'a PageRequest,
        query: GetInvocationRequest,
    ) -> Result<Self, PageError> {
        let query = GetInvocationRequest { name: build_name(request), ..query };
        Ok(Self::new(pages, request, pages.builds(request).invocation(query).await?))
    }

    fn new(pages: &'a StatusPages, request: &'a PageRequest, invocation: Invocation) -> Self {
        let source = invocation.summary.as_ref().and_then(|summary| summary.source.clone());
        let source = source.unwrap_or_default();
        let name = InvocationName { id: source.id, instance_name: Some(source.instance_name) };
        Self {
            pages,
            request,
            name,
            invocation,
            secrets: OnceCell::new(),
            secrets_of_actions: OnceCell::new(),
        }
    }

    /// Opens it for a page that lists no targets.
    async fn open_summary(
        pages: &'a StatusPages,
        request: &'a PageRequest,
    ) -> Result<Self, PageError> {
        let query = GetInvocationRequest { target_count: 1, ..GetInvocationRequest::default() };
        Self::open(pages, request, query).await
    }

    /// Those of the failed actions, and with `?label=LABEL` those of that target.
    async fn secrets_of_actions(&self) -> &Secrets {
        let read = async || {
            let target = self.request.parameter("label");
            let has_no_failure = self.invocation.summary.as_ref().is_some_and(|summary| {
                summary.status() == Status::Succeeded && summary.flaky_tests == 0
            });
            if target.is_empty() && has_no_failure {
                return Secrets::default();
            }
            let builds = &self.pages.context.builds;
            builds.secrets_of_actions(self.name.instance_name(), &self.name.id, &target).await
        };
        self.secrets_of_actions.get_or_init(read).await
    }

    fn summary_view(&self) -> Value {
        let mut view = self.invocation.summary.as_ref().map(summary_view).unwrap_or_default();
        view["gaps"] = json!(self.invocation.gaps);
        view["selected_target"] = self.request.parameter("label").into();
        view["has_coverage"] = self.invocation.coverage.is_some().into();
        view
    }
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
