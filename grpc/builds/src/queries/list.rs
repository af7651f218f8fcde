//! The list of builds, with and without build events.

use crate::{
    Builds,
    queries::{RecordedBuild, add_gaps},
};
use backends::peers::queries::Gap;
use proto::node::{BuildSummary, CallFilter, InvocationFilter, InvocationSummary};
use reports::summaries::{cpu_ms, has_all_lookups, lookups, source};
use serde::Serialize;
use std::{cmp::Reverse, collections::HashSet};
use tonic::Status;

/// Builds in one search for calls, which returns up to 1,000 records. A build may have several.
const JOINED_MAX: usize = 200;

#[derive(Default, Serialize)]
pub struct Row {
    id: String,
    instance: String,
    /// `None` without build events, which also leaves the next five empty.
    status: Option<&'static str>,
    user: String,
    command: String,
    patterns: String,
    branch: String,
    commit: String,
    tool: String,
    client: String,
    caller: String,
    pub started_ms: i64,
    duration_ms: u64,
    hits: u64,
    misses: u64,
    failed_actions: u64,
    refused_calls: u64,
    cpu_ms: u64,
}

#[derive(Serialize)]
pub struct BuildList {
    pub builds: Vec<Row>,
    pub has_more: bool,
    unreachable_nodes: Vec<String>,
}

impl Builds {
    /// The newest `count` builds that match; at most 500.
    pub async fn list(&self, filter: InvocationFilter, count: u32) -> Result<BuildList, Status> {
        self.run(|this| async move {
            let (mut invocations, mut gaps) = this.find_invocations(&filter, count + 1).await?;
            let mut others = Vec::new();
            if let Some(filter) = call_filter(&filter) {
                let (found, missing) = this.find_builds(&filter, count + 1).await?;
                others.extend(found.into_iter().take(count as usize + 1));
                gaps.extend(missing);
            }
            let is_cut = others.len() > count as usize;
            this.drop_builds_with_events(&mut others, &invocations).await?;
            let calls = this.join_calls(invocations.iter_mut().collect(), &mut gaps).await?;
            let rows = invocations.into_iter().zip(calls);
            let mut builds: Vec<_> =
                rows.map(|(one, calls)| Row::with_events(one, calls)).collect();
            builds.extend(others.iter().map(|one| Row::without_events(&one.summary)));
            builds.sort_by_key(|row| Reverse(row.started_ms));
            let has_more = is_cut || builds.len() > count as usize;
            builds.truncate(count as usize);
            let mut unreachable_nodes = Vec::new();
            add_gaps(&mut unreachable_nodes, gaps.iter().map(|gap| &gap.node));
            Ok(BuildList { builds, has_more, unreachable_nodes })
        })
        .await
    }

    /// Gives each invocation the hits and misses of its report. Adds the nodes that may have more.
    pub(super) async fn correct_lookups(
        &self,
        invocations: &mut [InvocationSummary],
        gaps: &mut Vec<Gap>,
    ) -> Result<(), Status> {
        let uncertain = invocations.iter_mut().filter(|one| !has_all_lookups(one));
        self.join_calls(uncertain.collect(), gaps).await.map(drop)
    }

    /// The same, which also returns the calls of each.
    async fn join_calls(
        &self,
        mut invocations: Vec<&mut InvocationSummary>,
        gaps: &mut Vec<Gap>,
    ) -> Result<Vec<Option<BuildSummary>>, Status> {
        let mut calls = Vec::new();
        for part in invocations.chunks_mut(JOINED_MAX) {
            let ids = part.iter().map(|one| source(one).id.clone()).collect();
            let filter = CallFilter { ids, ..CallFilter::default() };
            let (builds, mut missing) = self.find_builds(&filter, part.len() as u32).await?;
            missing.retain(|gap| gaps.iter().all(|known| known.node != gap.node));
            gaps.extend(missing);
            for one in part {
                let all = builds.iter().map(|build| &build.summary);
                // `--bes_instance_name` may put the events in another instance than the calls.
                let own = all
                    .filter(|build| build.id == source(one).id)
                    .min_by_key(|build| build.instance_name != source(one).instance_name);
                (one.cache_hits, one.cache_misses) = lookups(one, own);
                calls.push(own.cloned());
            }
        }
        Ok(calls)
    }

    /// The filter or the end of the page may have left their events out of `listed`.
    async fn drop_builds_with_events(
        &self,
        builds: &mut Vec<RecordedBuild>,
        listed: &[InvocationSummary],
    ) -> Result<(), Status> {
        let mut drop_all = |invocations: &[InvocationSummary]| {
            let ids: HashSet<_> = invocations.iter().map(|one| &source(one).id).collect();
            builds.retain(|build| !ids.contains(&build.summary.id));
            builds.iter().map(|build| build.summary.id.clone()).collect::<Vec<_>>()
        };
        let ids = drop_all(listed);
        if !ids.is_empty() {
            let count = 2 * ids.len() as u32;
            let filter = InvocationFilter { ids, ..InvocationFilter::default() };
            drop_all(&self.find_invocations(&filter, count).await?.0);
        }
        Ok(())
    }
}

/// `None` if the filter needs a field that only events provide.
fn call_filter(filter: &InvocationFilter) -> Option<CallFilter> {
    let fields =
        [&filter.user, &filter.command, &filter.branch, &filter.commit, &filter.repository];
    (fields.iter().all(|field| field.is_empty()) && filter.status == 0).then(|| CallFilter {
        instance_name: filter.instance_name.clone(),
        search: filter.search.clone(),
        since_ms: filter.since_ms,
        before_ms: filter.before_ms,
        ..CallFilter::default()
    })
}

impl Row {
    fn without_events(build: &BuildSummary) -> Self {
        let counts = build.counts.clone().unwrap_or_default();
        Self {
            id: build.id.clone(),
            instance: build.instance_name.clone(),
            tool: build.tool.clone(),
            client: build.client.clone(),
            caller: build.caller.clone(),
            started_ms: build.started_ms,
            duration_ms: build.ended_ms.saturating_sub(build.started_ms).max(0).unsigned_abs(),
            hits: counts.hits,
            misses: counts.misses,
            failed_actions: build.failed,
            refused_calls: build.refused,
            cpu_ms: cpu_ms(&build.pools),
            ..Self::default()
        }
    }

    fn with_events(summary: InvocationSummary, calls: Option<BuildSummary>) -> Self {
        let status = Some(summary.status().as_str_name());
        let source = source(&summary).clone();
        let row = calls.as_ref().map(Self::without_events).unwrap_or_default();
        let details = summary.details.unwrap_or_default();
        Self {
            id: source.id,
            instance: source.instance_name,
            caller: source.caller,
            status,
            user: details.user,
            command: details.command,
            patterns: details.patterns,
            branch: details.branch,
            commit: details.commit,
            started_ms: details.started_ms,
            duration_ms: summary.duration_ms,
            hits: summary.cache_hits,
            misses: summary.cache_misses,
            ..row
        }
    }
}
