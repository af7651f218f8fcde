//! The page that groups the misses of a build by root cause.

use crate::{
    StatusPages,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use base::text::query_value;
use builds::explain::DIFF_HIDDEN;
use proto::node::ExplainBuildRequest;
use reports::explain::{effect_text, explanation_json};

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let query = ExplainBuildRequest {
        id: request.argument().to_owned(),
        instance_name: query_value(&request.query, "instance"),
        target: request.parameter("target"),
    };
    let explanation = pages.builds(request).explain(query).await?;
    let mut view = explanation_json(&explanation);
    view["target"] = request.parameter("target").into();
    for (place, cause) in explanation.causes.iter().enumerate() {
        view["causes"][place]["effect"] = effect_text(cause).into();
        // Pages without a login give everybody all permissions.
        if request.caller.is_anonymous() && !cause.diff.is_empty() {
            view["causes"][place]["diff"] = vec![DIFF_HIDDEN].into();
        }
    }
    Page::view(template!("explain.html"), view)
}
