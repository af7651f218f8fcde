//! What the REAPI calls of a build reveal: cache statistics, failed actions and refusals.

use crate::{StatusPages, build::is_recent};
use base::text::shell_word;
use proto::node::{BuildReport, TargetAction};
use reports::{
    message_json::message_json,
    summaries::{action_digest, cpu_ms},
};
use serde_json::{Value, json};

const TARGETS_SHOWN_MAX: usize = 100;

pub(super) fn report_view(pages: &StatusPages, mut report: BuildReport) -> Value {
    report.more_targets += report.targets.len().saturating_sub(TARGETS_SHOWN_MAX) as u64;
    report.targets.truncate(TARGETS_SHOWN_MAX);
    let missed = report.targets.iter().find(|one| one.misses > 0 && !one.name.is_empty());
    let flags = pages.access.command_flags("");
    let build = shell_word(report.summary.as_ref().map_or("", |build| &build.id));
    let command = missed.map(|missed| {
        format!("ringforge explain {flags} --build {build} --target {}", shell_word(&missed.name))
    });
    let mut view = message_json(&report);
    view["explain_command"] = json!(command);
    view["failed"] = report.failed.iter().map(action_view).collect();
    view["slowest"] = report.slowest.iter().map(action_view).collect();
    let summary = report.summary.unwrap_or_default();
    view["cpu_ms"] = cpu_ms(&summary.pools).into();
    view["is_live"] = (summary.in_progress > 0 || is_recent(summary.ended_ms)).into();
    view
}

pub(super) fn action_view(action: &TargetAction) -> Value {
    let mut view = message_json(action);
    let digest = action.action.as_ref().and_then(action_digest);
    view["digest"] = json!(digest.map(|digest| digest.to_string()));
    view
}
