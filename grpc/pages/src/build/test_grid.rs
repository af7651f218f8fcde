//! The results of all tests in the latest commits.

use crate::{
    StatusPages,
    build::parse_filter,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use reports::message_json::message_json;
use serde_json::json;

/// `/tests?label=TEXT`, with the filters of `/builds`.
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (filter, label) = (parse_filter(request)?, request.parameter("label").trim().to_owned());
    let mut view = json!(pages.builds(request).test_grid(filter.clone(), label.clone()).await?);
    (view["filter"], view["label"]) = (message_json(&filter), label.into());
    Page::view(template!("test_grid.html"), view)
}
