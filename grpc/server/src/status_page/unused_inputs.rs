//! The page that lists the inputs that each target's actions never opened.

use crate::{
    services::unused_inputs::{UnusedInputsService, report_json},
    status_page::{
        StatusPages,
        page::{Page, PageRequest, PageResult},
        templates::template,
    },
};
use proto::node::UnusedInputsRequest;

pub(super) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let service = UnusedInputsService { context: pages.context.clone() };
    let prefix = request.parameter("prefix");
    let query = UnusedInputsRequest { target_prefix: prefix.clone() };
    let mut view = report_json(&service.report(request.viewer(), query).await?);
    view["prefix"] = prefix.into();
    Page::view(template!("unused_inputs.html"), view)
}
