//! The list of builds, with and without build events.

use crate::status_page::{
    StatusPages,
    builds::{DAY_MS, calls, parse_filter, service},
    page::{Page, PageError, PageRequest, PageResult, message_json},
    templates::{template, url_encode},
};
use proto::node::{BuildSummary, InvocationFilter, InvocationSummary, ListInvocationsRequest};
use serde::Serialize;
use serde_json::json;
use std::{cmp::Reverse, collections::HashSet};

const PAGE_ROWS: usize = 100;
/// Invocations that are searched for the IDs of one page of builds.
const MATCHED_INVOCATIONS_MAX: u32 = 2000;

#[derive(Default, Serialize)]
struct Row {
    id: String,
    instance: String,
    /// `None` without build events, which also leaves the next five empty.
    status: Option<&'static str>,
    user: String,
    command: String,
    patterns: String,
    branch: String,
    commit: String,
    tool: String,
    client: String,
    started_ms: i64,
    duration_ms: u64,
    hits: u64,
    misses: u64,
    failed_actions: u64,
    refused_calls: u64,
}

#[derive(Serialize)]
pub(in crate::status_page) struct BuildList {
    builds: Vec<Row>,
    has_more: bool,
    unreachable_nodes: Vec<String>,
}

pub(in crate::status_page) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let filter = parse_filter(request)?;
    let list = latest(pages, request, filter.clone(), PAGE_ROWS).await?;
    let older = list.builds.last().filter(|_| list.has_more).map(|last| {
        let fields = ["search", "instance", "user", "command", "branch", "commit", "status"];
        let fields = fields.map(|name| format!("{name}={}&", url_encode(&request.parameter(name))));
        format!("/builds?{}before={}", fields.concat(), last.started_ms)
    });
    let mut view = json!(list);
    (view["filter"], view["older"]) = (message_json(&filter), json!(older));
    Page::view(template!("builds.html"), view)
}

/// The newest `count` builds that match.
pub(in crate::status_page) async fn latest(
    pages: &StatusPages,
    request: &PageRequest,
    filter: InvocationFilter,
    count: usize,
) -> Result<BuildList, PageError> {
    let list = async |filter, count| {
        service(pages, request).list(ListInvocationsRequest { filter: Some(filter), count }).await
    };
    let listed = list(filter.clone(), count as u32 + 1).await?;
    let calls = calls::list(pages, request).await?;
    let mut builds: Vec<_> =
        listed.invocations.into_iter().map(|one| Row::with_events(one, &calls)).collect();

    let ids: HashSet<_> = builds.iter().map(|row| &*row.id).collect();
    let others = calls.iter().filter(|one| !ids.contains(&*one.id) && matches(&filter, one));
    let oldest_ms = builds.get(count).map_or(i64::MIN, |row| row.started_ms);
    let mut others: Vec<_> = others.filter(|build| build.started_ms >= oldest_ms).collect();
    let starts = others.iter().map(|build| build.started_ms);
    if let (Some(first), Some(last)) = (starts.clone().min(), starts.max()) {
        // Some of them have build events, which the filter or the end of the page left out.
        let (since_ms, before_ms) = (first.saturating_sub(DAY_MS), last.saturating_add(DAY_MS));
        let around = InvocationFilter { since_ms, before_ms, ..InvocationFilter::default() };
        let around = list(around, MATCHED_INVOCATIONS_MAX).await?.invocations;
        let ids: HashSet<_> = around.into_iter().filter_map(|one| Some(one.source?.id)).collect();
        others.retain(|build| !ids.contains(&build.id));
    }
    builds.extend(others.into_iter().map(Row::without_events));
    builds.sort_by_key(|row| Reverse(row.started_ms));
    let has_more = builds.len() > count;
    builds.truncate(count);
    Ok(BuildList { builds, has_more, unreachable_nodes: listed.unreachable_nodes })
}

/// Whether a build without events matches. It has none of the fields that only events provide.
fn matches(filter: &InvocationFilter, build: &BuildSummary) -> bool {
    let fields = [&filter.user, &filter.command, &filter.branch, &filter.commit];
    let text = format!("{} {} {}", build.id, build.tool, build.client).to_lowercase();
    fields.iter().all(|field| field.is_empty())
        && filter.status == 0
        && filter.instance_name.as_ref().is_none_or(|name| *name == build.instance_name)
        && (filter.before_ms == 0 || build.started_ms < filter.before_ms)
        && filter.search.to_lowercase().split_whitespace().all(|word| text.contains(word))
}

impl Row {
    fn without_events(build: &BuildSummary) -> Self {
        let counts = build.counts.clone().unwrap_or_default();
        Self {
            id: build.id.clone(),
            instance: build.instance_name.clone(),
            tool: build.tool.clone(),
            client: build.client.clone(),
            started_ms: build.started_ms,
            duration_ms: build.ended_ms.saturating_sub(build.started_ms).max(0).unsigned_abs(),
            hits: counts.hits,
            misses: counts.misses,
            failed_actions: build.failed,
            refused_calls: build.refused,
            ..Self::default()
        }
    }

    fn with_events(summary: InvocationSummary, calls: &[BuildSummary]) -> Self {
        let status = Some(summary.status().as_str_name());
        let source = summary.source.unwrap_or_default();
        let details = summary.details.unwrap_or_default();
        // `--bes_instance_name` may put the events in another instance than the calls.
        let own_calls = calls.iter().filter(|build| build.id == source.id);
        let own_calls = own_calls.min_by_key(|build| build.instance_name != source.instance_name);
        let row = own_calls.map(Self::without_events).unwrap_or_default();
        // Bazel reports its counts at the end. Until then, the node's own are shown.
        let (hits, misses) = match (summary.cache_hits, summary.cache_misses) {
            (0, 0) => (row.hits, row.misses),
            counts => counts,
        };
        Self {
            id: source.id,
            instance: source.instance_name,
            status,
            user: details.user,
            command: details.command,
            patterns: details.patterns,
            branch: details.branch,
            commit: details.commit,
            started_ms: details.started_ms,
            duration_ms: summary.duration_ms,
            hits,
            misses,
            ..row
        }
    }
}
