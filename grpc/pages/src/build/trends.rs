//! Hit rate, duration and the parts of the wall time of builds, by day.

use crate::{
    StatusPages,
    build::{parse_days, parse_filter},
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use proto::node::{GetTrendsRequest, InvocationFilter, TrendDay};
use reports::{message_json::message_json, time_shares::parts};
use serde_json::{Value, json};
use std::ops::Range;

/// `/trends?days=COUNT`
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (Range { start: since_ms, end: before_ms }, day_count) = parse_days(request)?;
    let filter = InvocationFilter { since_ms, before_ms, ..parse_filter(request)? };
    let mut view = json!({"day_count": day_count, "filter": message_json(&filter)});
    let trends = pages.builds(request).trends(GetTrendsRequest { filter: Some(filter) }).await?;
    view["days"] = trends.days.iter().map(day_view).collect::<Value>();
    view["gaps"] = json!(trends.gaps);
    Page::view(template!("trends.html"), view)
}

fn day_view(day: &TrendDay) -> Value {
    let mut view = message_json(day);
    view["time_parts"] = json!(parts(&day.time_shares.unwrap_or_default()));
    view
}
