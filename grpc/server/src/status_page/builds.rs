//! Pages about builds: which there were, and what one of them found in the cache.

use crate::{
    builds::report::action_digest,
    services::builds::BuildsService,
    status_page::{
        StatusPages,
        page::{Page, PageError, PageRequest, PageResult, message_json},
        templates::template,
    },
};
use config::text::shell_word;
use proto::node::{GetBuildRequest, ListBuildsRequest, TargetAction, builds_server::Builds};
use serde_json::{Value, json};

/// Targets on the page of a build.
const TARGETS_SHOWN_MAX: usize = 100;

/// The latest builds that the caller may see; `count` 0 for all.
pub(super) async fn latest(
    pages: &StatusPages,
    request: &PageRequest,
    count: u32,
) -> Result<Value, PageError> {
    let service = BuildsService { context: pages.context.clone() };
    let listed = service.list_builds(request.rpc(ListBuildsRequest { count })).await?;
    Ok(listed.get_ref().builds.iter().map(message_json).collect())
}

pub(super) async fn list_page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    Page::view(template!("builds.html"), json!({"builds": latest(pages, request, 0).await?}))
}

pub(super) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let service = BuildsService { context: pages.context.clone() };
    let id = request.argument().to_owned();
    let mut report = service
        .get_build(request.rpc(GetBuildRequest { id, instance_name: None }))
        .await?
        .into_inner();
    report.more_targets += report.targets.len().saturating_sub(TARGETS_SHOWN_MAX) as u64;
    report.targets.truncate(TARGETS_SHOWN_MAX);
    let missed = report.targets.iter().find(|one| one.misses > 0 && !one.name.is_empty());
    let flags = pages.access.command_flags("");
    let mut view = message_json(&report);
    view["explain_command"] = json!(missed.map(|missed| {
        format!("ringforge explain {flags} --target {}", shell_word(&missed.name))
    }));
    view["failed"] = report.failed.iter().map(action_view).collect();
    view["slowest"] = report.slowest.iter().map(action_view).collect();
    Page::view(template!("build.html"), json!({"calls": view}))
}

fn action_view(action: &TargetAction) -> Value {
    let mut view = message_json(action);
    let digest = action.action.as_ref().and_then(action_digest);
    view["digest"] = json!(digest.map(|digest| digest.to_string()));
    view
}
