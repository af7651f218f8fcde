//! The CPU time of remote executions by build, caller and pool.

use crate::{
    StatusPages,
    build::parse_days,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use proto::node::CallFilter;
use serde_json::json;

/// `/usage?days=COUNT&instance=NAME`
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let ((days, day_count), instance) = (parse_days(request)?, request.parameter("instance"));
    let instance_name = Some(instance.clone()).filter(|name| !name.is_empty());
    let filter = CallFilter { instance_name, since_ms: days.start, ..CallFilter::default() };
    let mut view = json!(pages.builds(request).usage(filter).await?);
    (view["day_count"], view["instance"]) = (day_count.into(), instance.into());
    Page::view(template!("usage.html"), view)
}
