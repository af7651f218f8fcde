//! What the REAPI calls of a build reveal: cache statistics, failed actions and refusals.

use crate::{
    builds::report::action_digest,
    services::builds::BuildsService,
    status_page::{
        StatusPages,
        builds::is_recent,
        page::{PageError, PageRequest, message_json},
    },
};
use config::text::shell_word;
use proto::node::{
    BuildReport, BuildSummary, GetBuildRequest, ListBuildsRequest, TargetAction,
    builds_server::Builds,
};
use serde_json::{Value, json};
use tonic::Code;

const TARGETS_SHOWN_MAX: usize = 100;

/// All builds that the caller may see, newest first.
pub(super) async fn list(
    pages: &StatusPages,
    request: &PageRequest,
) -> Result<Vec<BuildSummary>, PageError> {
    let service = BuildsService { context: pages.context.clone() };
    Ok(service.list_builds(request.rpc(ListBuildsRequest::default())).await?.into_inner().builds)
}

/// The build whose ID is `id` or starts with it.
pub(super) async fn find(
    pages: &StatusPages,
    request: &PageRequest,
    id: &str,
    instance_name: Option<String>,
) -> Result<Option<BuildReport>, PageError> {
    let service = BuildsService { context: pages.context.clone() };
    let query = GetBuildRequest { id: id.to_owned(), instance_name };
    match service.get_build(request.rpc(query)).await {
        Ok(report) => Ok(Some(report.into_inner())),
        Err(error) if error.code() == Code::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn report_view(pages: &StatusPages, mut report: BuildReport) -> Value {
    report.more_targets += report.targets.len().saturating_sub(TARGETS_SHOWN_MAX) as u64;
    report.targets.truncate(TARGETS_SHOWN_MAX);
    let missed = report.targets.iter().find(|one| one.misses > 0 && !one.name.is_empty());
    let flags = pages.access.command_flags("");
    let command = missed
        .map(|missed| format!("ringforge explain {flags} --target {}", shell_word(&missed.name)));
    let mut view = message_json(&report);
    view["explain_command"] = json!(command);
    view["failed"] = report.failed.iter().map(action_view).collect();
    view["slowest"] = report.slowest.iter().map(action_view).collect();
    view["is_live"] = report.summary.is_some_and(|build| is_recent(build.ended_ms)).into();
    view
}

fn action_view(action: &TargetAction) -> Value {
    let mut view = message_json(action);
    let digest = action.action.as_ref().and_then(action_digest);
    view["digest"] = json!(digest.map(|digest| digest.to_string()));
    view
}
