//! Hit rate, duration and queue time of builds by day.

use crate::{
    StatusPages,
    build::{parse_days, parse_filter},
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use proto::node::{GetTrendsRequest, InvocationFilter};
use reports::message_json::message_json;
use serde_json::{Value, json};
use std::ops::Range;

/// `/trends?days=COUNT`
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (Range { start: since_ms, end: before_ms }, day_count) = parse_days(request)?;
    let filter = InvocationFilter { since_ms, before_ms, ..parse_filter(request)? };
    let mut view = json!({"day_count": day_count, "filter": message_json(&filter)});
    let trends = pages.builds(request).trends(GetTrendsRequest { filter: Some(filter) }).await?;
    view["days"] = trends.days.iter().map(message_json).collect::<Value>();
    view["gaps"] = json!(trends.gaps);
    Page::view(template!("trends.html"), view)
}
