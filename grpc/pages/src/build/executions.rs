//! The actions of a build that ran or are in progress.

use crate::{
    StatusPages,
    build::{build_name, calls, header_view},
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use builds::queries::Build;
use proto::node::{ExecutionFilter, GetInvocationRequest};
use serde_json::{Value, json};

const PAGE_ROWS: u32 = 200;
/// Beyond this row, a search has to narrow the list.
const ROWS_MAX: u32 = 10_000;

/// `/build/ID/executions?search=WORDS&offset=ROWS`
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (search, offset) = (request.parameter("search"), request.number("offset")?.unwrap_or(0));
    if offset > ROWS_MAX - PAGE_ROWS {
        return Err(PageError::bad_request("Only the first 10,000 rows are listed. Use a search."));
    }
    let filter = ExecutionFilter { search: search.clone(), count: offset + PAGE_ROWS };
    let query =
        GetInvocationRequest { name: build_name(request), target_count: 1, ..Default::default() };
    let Build { events, mut calls } = pages.builds(request).get(query, Some(filter)).await?;
    let rows = calls.as_mut().map(|all| std::mem::take(&mut all.executions)).unwrap_or_default();
    let view = json!({
        "build": events.map(|events| header_view(&events, request)),
        "search": search,
        "offset": offset,
        "page_rows": PAGE_ROWS,
        "executions": rows.iter().skip(offset as usize).map(calls::action_view).collect::<Value>(),
        "execution_count": calls.as_ref().map_or(0, |report| report.execution_count),
        "calls": calls.map(|report| calls::report_view(pages, report)),
    });
    Page::view(template!("build_executions.html"), view)
}
