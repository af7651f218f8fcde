//! Merges the findings of all nodes, and keeps them inside the instances that a caller may read.

use super::{
    Findings, run_of,
    runs::{merge_runs, single_run, sum_by_target, target_key},
    table::{Key, Row},
};
use crate::{BuildContext, Builds, Viewer, results_client::call_peers};
use base::{digest::Digest, text::format_percent};
use net::auth::Permission;
use proto::node::{
    ActionRuns, InstanceAction, ListFindingsRequest, ListFlakyTestsResponse,
    ListNonReproducibleResponse, ListRunsRequest, NonReproducibleAction, ResultWriter,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

/// Findings in one response to a client.
const LISTED_MAX: usize = 1_000;
/// Actions in one request for runs.
const ACTIONS_PER_REQUEST: usize = 2_000;
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the response to a failed action waits for each node, and for its note in all.
const NOTE_PEER_TIMEOUT: Duration = Duration::from_secs(2);
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

fn is_listed(viewer: &Viewer, request: &ListFindingsRequest, instance: &str, target: &str) -> bool {
    viewer.may_see(instance)
        && request.instance_name.as_deref().is_none_or(|wanted| wanted == instance)
        && (request.target.is_empty() || request.target == target)
}

/// Only administrators of an instance learn who wrote a result there.
fn redact(viewer: &Viewer, instance: &str, writer: &mut Option<ResultWriter>) {
    if let Some(writer) =
        writer.as_mut().filter(|_| !viewer.has_permission(Permission::Admin, instance))
    {
        writer.hide_callers();
    }
}

impl Findings {
    /// The non-reproducible actions that this node has found.
    pub async fn own_non_reproducible(&self) -> ListNonReproducibleResponse {
        let actions =
            self.blocking(|state| state.current_non_reproducible().rows().cloned().collect());
        ListNonReproducibleResponse { actions: actions.await, gaps: self.own_gaps(), more: 0 }
    }

    /// The runs that this node has counted.
    pub async fn own_runs(&self, request: ListRunsRequest) -> Vec<ActionRuns> {
        self.blocking(move |state| {
            if request.all_failed {
                // A queued pair may be a pass and a failure.
                drop(state.current_non_reproducible());
            }
            state.current_runs().list(request)
        })
        .await
    }

    fn own_gaps(&self) -> Vec<String> {
        let dropped = self.0.cache.result_events().dropped();
        let gap = format!("{dropped} results arrived too quickly to be analyzed");
        (dropped > 0).then_some(gap).into_iter().collect()
    }
}

/// The non-reproducible actions of the cluster. Must not run on a data core.
pub async fn list_non_reproducible(
    context: &BuildContext,
    viewer: &Viewer,
    request: &ListFindingsRequest,
) -> ListNonReproducibleResponse {
    let own = context.node.findings.own_non_reproducible().await;
    let (others, mut gaps) = call_peers(context, PEER_TIMEOUT, |mut peer| async move {
        peer.list_non_reproducible(ListFindingsRequest::default()).await
    })
    .await;
    let mut actions = Vec::new();
    for response in others.into_iter().chain([own]) {
        actions.extend(response.actions);
        gaps.extend(response.gaps);
    }
    actions.retain(|one| is_listed(viewer, request, &one.instance_name, &one.target));
    // Each replica finds the same pair. The newest pair of an action stays.
    actions.sort_by_key(Row::time_ms);
    let actions: BTreeMap<Key, _> = actions.into_iter().map(|one| (one.key(), one)).collect();
    let mut actions: Vec<NonReproducibleAction> = actions.into_values().collect();
    actions.sort_by_key(|one| Reverse(one.time_ms()));
    let more = truncate(&mut actions, request);
    for action in &mut actions {
        for version in [&mut action.earlier, &mut action.later].into_iter().flatten() {
            redact(viewer, &action.instance_name, &mut version.writer);
        }
    }
    ListNonReproducibleResponse { actions, gaps, more }
}

/// The actions that both passed and failed in the cluster. Must not run on a data core.
pub async fn list_flaky_tests(
    context: &BuildContext,
    viewer: &Viewer,
    request: &ListFindingsRequest,
) -> ListFlakyTestsResponse {
    let mut sum = ClusterRuns { gaps: context.node.findings.own_gaps(), ..ClusterRuns::default() };
    let failed = ListRunsRequest { all_failed: true, ..ListRunsRequest::default() };
    sum.add(context, failed, PEER_TIMEOUT).await;
    sum.runs.retain(|_, runs| is_listed(viewer, request, &runs.instance_name, &runs.target));
    // An action may have failed on one node, and only passed on another.
    let keys = sum.runs.keys().cloned();
    let keys: Vec<_> =
        keys.map(|(instance_name, action)| InstanceAction { instance_name, action }).collect();
    for actions in keys.chunks(ACTIONS_PER_REQUEST).map(<[_]>::to_vec) {
        let passed = ListRunsRequest { actions, omit_failed: true, ..Default::default() };
        sum.add(context, passed, PEER_TIMEOUT).await;
    }
    let mut tests: Vec<_> = sum.runs.into_values().filter(|runs| runs.passed > 0).collect();
    tests.sort_by_key(|test| Reverse(test.last_failure.as_ref().map(|run| run.time_ms)));
    let flakes = sum_by_target(tests.iter(), |test| test.failed);
    // A node of an earlier version does not count by target.
    let runs_min = sum_by_target(tests.iter(), |test| test.passed.saturating_add(test.failed));
    let more = truncate(&mut tests, request);
    let without_runs =
        |test: ActionRuns| ActionRuns { last_pass: None, last_failure: None, ..test };
    let targets: Vec<ActionRuns> = tests.iter().cloned().map(without_runs).collect();
    sum.runs = BTreeMap::new();
    if !targets.is_empty() {
        sum.add(context, ListRunsRequest { targets, ..Default::default() }, PEER_TIMEOUT).await;
    }
    for test in &mut tests {
        let (key, counted) = (target_key(test), sum.runs.get(&test.key()));
        test.target_flakes = flakes[&key];
        test.target_runs = runs_min[&key].max(counted.map_or(0, |runs| runs.target_runs));
        for run in [&mut test.last_pass, &mut test.last_failure].into_iter().flatten() {
            redact(viewer, &test.instance_name, &mut run.writer);
        }
    }
    let builds = Builds::new(context.clone(), viewer.clone());
    let reported = builds.reported_flaky_tests(request.clone()).await;
    let (mut reported, gaps) =
        reported.unwrap_or_else(|error| (Vec::new(), vec![error.message().to_owned()]));
    let more = more + truncate(&mut reported, request);
    sum.gaps.extend(gaps);
    sum.gaps.sort();
    sum.gaps.dedup();
    ListFlakyTestsResponse { tests, gaps: sum.gaps, more, reported }
}

/// Returns the number of findings that were cut off.
fn truncate<T>(findings: &mut Vec<T>, request: &ListFindingsRequest) -> u64 {
    let count = match request.count as usize {
        0 => LISTED_MAX,
        count => count.min(LISTED_MAX),
    };
    findings.drain(count.min(findings.len())..).count() as u64
}

#[derive(Default)]
struct ClusterRuns {
    runs: BTreeMap<Key, ActionRuns>,
    gaps: Vec<String>,
}

impl ClusterRuns {
    /// Adds the responses of all nodes.
    async fn add(&mut self, context: &BuildContext, request: ListRunsRequest, timeout: Duration) {
        let own = context.node.findings.own_runs(request.clone()).await;
        let (others, gaps) = call_peers(context, timeout, |mut peer| {
            let request = request.clone();
            async move { peer.list_runs(request).await }
        })
        .await;
        self.gaps.extend(gaps);
        for runs in others.into_iter().flat_map(|response| response.runs).chain(own) {
            match self.runs.entry(runs.key()) {
                Entry::Vacant(entry) => drop(entry.insert(runs)),
                Entry::Occupied(entry) => merge_runs(entry.into_mut(), runs),
            }
        }
    }
}

/// A sentence for the response to an action that has just failed, if the same digest has passed.
pub async fn flakiness_note(
    context: &BuildContext,
    instance: &str,
    action: Digest,
) -> Option<String> {
    let (own, instance) = (context.clone(), instance.to_owned());
    let lookup = context.node.control_runtime.spawn(async move {
        let _permit = own.node.findings.0.lookups.try_acquire().ok()?;
        tokio::time::timeout(NOTE_TIMEOUT, find_proof(&own, instance, action)).await.ok()?
    });
    let ActionRuns { passed, failed, last_pass, .. } = lookup.await.ok()??;
    // A node of an earlier version does not count its runs.
    let failed = failed.max(1);
    let runs = passed.saturating_add(failed);
    let build = last_pass.and_then(|run| run.writer).map(|writer| writer.build);
    let build = build.filter(|id| !id.is_empty()).map(|id| format!(", last in build {id}"));
    Some(format!(
        "flaky: this action failed in {failed} of {runs} runs ({}), and passed with the same \
         inputs{}; `ringforge flaky --logs` shows both logs",
        format_percent(failed, runs),
        build.unwrap_or_default()
    ))
}

/// The build in which an action failed last, on any node.
pub async fn build_of_failure(
    context: &BuildContext,
    instance: &str,
    action: Digest,
) -> Option<String> {
    Some(runs_of(context, instance, action).await.last_failure?.writer?.build)
}

async fn runs_of(context: &BuildContext, instance: &str, action: Digest) -> ActionRuns {
    let key = (instance.to_owned(), action.to_string());
    let actions = vec![InstanceAction { instance_name: key.0.clone(), action: key.1.clone() }];
    let mut sum = ClusterRuns::default();
    sum.add(context, ListRunsRequest { actions, ..Default::default() }, NOTE_PEER_TIMEOUT).await;
    sum.runs.remove(&key).unwrap_or_default()
}

/// The runs of an action, if one of them passed.
async fn find_proof(
    context: &BuildContext,
    instance: String,
    action: Digest,
) -> Option<ActionRuns> {
    let (findings, key) = (&context.node.findings, (instance.clone(), action.to_string()));
    let mut runs = runs_of(context, &instance, action).await;
    if runs.passed == 0 {
        // No node remembers a pass, but the action cache may.
        let cached = findings.0.cas(&instance).action_cache().find_record(action).await.ok()??;
        let pass = Some(run_of(&cached)).filter(|run| run.exit_code == 0)?;
        merge_runs(&mut runs, single_run(key.clone(), pass.clone()));
        findings.blocking(move |state| state.current_runs().count_cached_pass(key, pass)).await;
    }
    Some(runs)
}
