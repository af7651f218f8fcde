//! The page that groups the misses of a build by root cause.

use crate::{
    builds::explain::{effect_text, explanation_json},
    services::builds::BuildsService,
    status_page::{
        StatusPages,
        page::{Page, PageRequest, PageResult},
        templates::template,
    },
};
use config::text::query_value;
use proto::node::{ExplainBuildRequest, builds_server::Builds};

pub(super) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let query = ExplainBuildRequest {
        id: request.argument().to_owned(),
        instance_name: query_value(&request.query, "instance"),
        target: request.parameter("target"),
    };
    let service = BuildsService { context: pages.context.clone() };
    let explanation = service.explain_build(request.rpc(query)).await?.into_inner();
    let mut view = explanation_json(&explanation);
    view["target"] = request.parameter("target").into();
    for (place, cause) in explanation.causes.iter().enumerate() {
        view["causes"][place]["effect"] = effect_text(cause).into();
    }
    Page::view(template!("explain.html"), view)
}
