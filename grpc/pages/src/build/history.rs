//! The results of one target or test in past builds.

use crate::{
    StatusPages,
    build::parse_filter,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use proto::node::GetHistoryRequest;
use reports::message_json::message_json;
use serde_json::{Value, json};

const ENTRIES_MAX: u32 = 100;

/// `/history?target=LABEL`
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (target, filter) = (request.parameter("target").trim().to_owned(), parse_filter(request)?);
    let mut view = json!({"target": target, "filter": message_json(&filter), "entries": []});
    if !target.is_empty() {
        let query = GetHistoryRequest { target, filter: Some(filter), count: ENTRIES_MAX };
        let history = pages.builds(request).history(query).await?;
        view["entries"] = history.entries.iter().map(message_json).collect::<Value>();
        view["gaps"] = json!(history.gaps);
    }
    Page::view(template!("history.html"), view)
}
