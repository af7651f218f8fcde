//! The list of builds.

use crate::{
    StatusPages,
    build::parse_filter,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use base::text::url_encode;
use reports::message_json::message_json;
use serde_json::json;

const PAGE_ROWS: u32 = 100;
const FILTERS: [&str; 8] =
    ["search", "instance", "user", "command", "branch", "commit", "repository", "status"];

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let filter = parse_filter(request)?;
    let list = pages.builds(request).list(filter.clone(), PAGE_ROWS).await?;
    let older = list.builds.last().filter(|_| list.has_more).map(|last| {
        let fields =
            FILTERS.map(|name| format!("{name}={}&", url_encode(&request.parameter(name))));
        format!("/builds?{}before={}", fields.concat(), last.started_ms)
    });
    let mut view = json!(list);
    (view["filter"], view["older"]) = (message_json(&filter), json!(older));
    Page::view(template!("builds.html"), view)
}
