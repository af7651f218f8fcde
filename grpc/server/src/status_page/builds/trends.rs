//! Hit rate, duration and queue time of builds by day.

use crate::{
    metrics::unix_ms,
    status_page::{
        StatusPages,
        builds::{DAY_MS, parse_filter, service},
        page::{Page, PageError, PageRequest, PageResult, message_json},
        templates::template,
    },
};
use proto::node::{GetTrendsRequest, InvocationFilter};
use serde_json::{Value, json};
use std::time::SystemTime;

const DAYS_DEFAULT: i64 = 30;
const DAYS_MAX: i64 = 366;

/// `/trends?days=COUNT`
pub(in crate::status_page) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let day_count = request.number("days")?.unwrap_or(DAYS_DEFAULT);
    if !(1..=DAYS_MAX).contains(&day_count) {
        return Err(PageError::bad_request(format!("The days must be from 1 to {DAYS_MAX}.")));
    }
    let before_ms = (unix_ms(SystemTime::now()) / DAY_MS + 1) * DAY_MS;
    let since_ms = before_ms - day_count * DAY_MS;
    let filter = InvocationFilter { since_ms, before_ms, ..parse_filter(request)? };
    let mut view = json!({"day_count": day_count, "filter": message_json(&filter)});
    let trends = service(pages, request).trends(GetTrendsRequest { filter: Some(filter) }).await?;
    view["days"] = trends.days.iter().map(message_json).collect::<Value>();
    Page::view(template!("trends.html"), view)
}
