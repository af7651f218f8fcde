//! Compares the options and the circumstances of two builds.

use crate::{
    StatusPages,
    build::{OpenBuild, summary_view},
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use proto::node::{
    GetInvocationRequest, Invocation, InvocationDetails, InvocationFilter, InvocationName,
    ListInvocationsRequest,
};
use reports::{
    secrets::REDACTED,
    summaries::{details, source},
};
use serde_json::{Value, json};
use similar::{Algorithm, ChangeTag, capture_diff_slices};

/// `/build/ID/compare?with=ID`; by default the user's previous build with the same command.
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let build = OpenBuild::open_summary(pages, request).await?;
    let name = match request.parameter("with").trim() {
        "" => previous_build(&build).await?,
        id => Some(InvocationName { id: id.to_owned(), instance_name: None }),
    };
    let mut view = json!({"build": build.summary_view()});
    if name.is_some() {
        let query = GetInvocationRequest { name, target_count: 1, ..Default::default() };
        let other = pages.builds(request).invocation(query).await?;
        let sides = [&other, &build.invocation];
        view["other"] = json!(other.summary.as_ref().map(summary_view));
        view["details"] = changed_details(sides);
        view["options"] = changed_options(&other.options, &build.invocation.options);
        view["are_options_cut"] = sides.iter().any(|side| side.are_options_cut).into();
        let mut options = build.invocation.options.iter();
        view["has_secrets"] = options.any(|option| option.contains(REDACTED)).into();
    }
    Page::view(template!("build_compare.html"), view)
}

async fn previous_build(build: &OpenBuild<'_>) -> Result<Option<InvocationName>, PageError> {
    let InvocationDetails { user, command, started_ms, .. } = details_of(&build.invocation);
    let instance_name = build.name.instance_name.clone();
    let filter = InvocationFilter {
        user,
        command,
        instance_name,
        before_ms: started_ms,
        ..Default::default()
    };
    let request = ListInvocationsRequest { filter: Some(filter), count: 1 };
    let earlier = build.pages.builds(build.request).list_invocations(request).await?.invocations;
    Ok(earlier
        .first()
        .map(|one| InvocationName { id: source(one).id.clone(), ..build.name.clone() }))
}

fn details_of(invocation: &Invocation) -> InvocationDetails {
    invocation.summary.as_ref().map(details).cloned().unwrap_or_default()
}

fn changed_details(sides: [&Invocation; 2]) -> Value {
    let names = ["command", "patterns", "Bazel", "user", "host", "repository", "branch", "commit"];
    let [other, own] = sides.map(details_of).map(|one| {
        let InvocationDetails { command, patterns, user, host, branch, commit, .. } = one;
        [command, patterns, one.tool_version, user, host, one.repository, branch, commit]
    });
    let rows = names.into_iter().zip(other.into_iter().zip(own)).filter(|(_, (a, b))| a != b);
    rows.map(|(name, (other, own))| json!({"name": name, "other": other, "own": own})).collect()
}

/// A moved option counts, because the last value of an option wins.
fn changed_options(other: &[String], own: &[String]) -> Value {
    let operations = capture_diff_slices(Algorithm::Myers, other, own);
    let changes = operations.iter().flat_map(|operation| operation.iter_changes(other, own));
    let changes = changes.filter(|change| change.tag() != ChangeTag::Equal);
    changes
        .map(|one| json!({"option": one.value(), "is_own": one.tag() == ChangeTag::Insert}))
        .collect()
}
