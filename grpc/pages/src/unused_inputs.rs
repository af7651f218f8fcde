//! The page that lists the inputs that each target's actions never opened.

use crate::{
    StatusPages,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use builds::unused_inputs::{InputUsage, report_json};
use proto::node::UnusedInputsRequest;

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let service = InputUsage { context: pages.context.builds.clone() };
    let prefix = request.parameter("prefix");
    let query = UnusedInputsRequest { target_prefix: prefix.clone() };
    let mut view = report_json(&service.report(request.viewer(), query).await?);
    view["prefix"] = prefix.into();
    Page::view(template!("unused_inputs.html"), view)
}
