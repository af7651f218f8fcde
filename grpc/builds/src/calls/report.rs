//! What people want to know of a build, from its record; and of a build that several nodes served,
//! from their reports.

use crate::calls::{BuildKey, executions, record::add_usage};
use proto::node::{
    BuildAction, BuildCounts, BuildReport, BuildSummary, ExecutionFilter, StoredBuild,
    StoredTarget, TargetAction,
};
use reports::label::is_target;
use std::{cmp::Reverse, collections::BTreeMap};

/// Targets in a report.
const TARGETS_MAX: usize = 500;
/// Actions in each list of a report.
const ACTIONS_MAX: usize = 20;

/// Results that were there, and that were not.
fn lookups(target: &StoredTarget) -> [u64; 2] {
    match [target.hits, target.misses] {
        // Earlier versions counted Execute calls separately.
        [0, 0] => [target.execute_hits, target.execute_misses],
        lookups => lookups,
    }
}

fn run_ms(action: &BuildAction) -> i64 {
    i64::try_from(action.run_ms).unwrap_or(i64::MAX)
}

const fn looked_up_ms(action: &BuildAction) -> i64 {
    action.looked_up_ms
}

pub(crate) fn has_failed(action: &BuildAction) -> bool {
    !action.refused && (action.exit_code != 0 || !action.error.is_empty())
}

pub(crate) fn summarize(build: &StoredBuild) -> BuildSummary {
    let mut counts = BuildCounts::default();
    build.targets.iter().for_each(|target| add_target(&mut counts, target));
    let actions = build.targets.iter().flat_map(|target| &target.actions);
    BuildSummary {
        in_progress: actions.clone().filter(|action| action.waiting_since_ms > 0).count() as u64,
        counts: Some(counts),
        reused: actions.clone().filter(|action| action.saved_ms > 0).count() as u64,
        saved_ms: actions.clone().map(|action| action.saved_ms).fold(0, u64::saturating_add),
        failed: actions.filter(|action| has_failed(action)).count() as u64,
        refused: build.refused.iter().map(|refused| refused.count).sum(),
        ..build.summary.clone().unwrap_or_default()
    }
}

pub(crate) fn report(build: &StoredBuild, filter: Option<&ExecutionFilter>) -> BuildReport {
    let (executions, execution_count) =
        filter.map(|filter| executions::list(build, filter)).unwrap_or_default();
    let (mut kinds, mut targets) = (BTreeMap::new(), BTreeMap::new());
    for target in &build.targets {
        add_target(kinds.entry(&target.mnemonic).or_default(), target);
        add_target(targets.entry(&target.target).or_default(), target);
    }
    let named = |counts: BTreeMap<&String, BuildCounts>| {
        // Calls that belong to no action have no name.
        let has_name =
            |name: &String, one: &BuildCounts| !name.is_empty() || one.hits + one.misses > 0;
        let named = counts.into_iter().filter(|(name, counts)| has_name(name, counts));
        named.map(|(name, counts)| BuildCounts { name: name.clone(), ..counts }).collect()
    };
    let first_actions = |is_listed: fn(&BuildAction) -> bool, rank: fn(&BuildAction) -> i64| {
        let targets = build.targets.iter();
        let all = targets.flat_map(|target| target.actions.iter().map(move |one| (target, one)));
        let mut listed: Vec<_> = all.filter(|(_, action)| is_listed(action)).collect();
        listed.sort_by_key(|(_, action)| Reverse(rank(action)));
        let first = listed.into_iter().take(ACTIONS_MAX);
        first.map(|(target, action)| target_action(build, target, action)).collect()
    };
    let mut report = BuildReport {
        summary: Some(summarize(build)),
        kinds: named(kinds),
        targets: named(targets),
        more_targets: 0,
        slowest: first_actions(|action| action.run_ms > 0, run_ms),
        failed: first_actions(has_failed, looked_up_ms),
        refused: build.refused.clone(),
        failed_downloads: build.failed_downloads.clone(),
        gaps: Vec::new(),
        executions,
        execution_count,
    };
    sort_and_cut(&mut report);
    report
}

/// The actions of a target, the latest last.
pub(crate) fn actions_of(build: &StoredBuild, asked: &str) -> Vec<TargetAction> {
    let targets = build.targets.iter().filter(|target| is_target(&target.target, asked));
    let actions = targets.flat_map(|target| {
        target.actions.iter().map(move |action| target_action(build, target, action))
    });
    actions.collect()
}

pub(super) fn target_action(
    build: &StoredBuild,
    target: &StoredTarget,
    action: &BuildAction,
) -> TargetAction {
    let summary = build.summary.clone().unwrap_or_default();
    let name = if target.target.is_empty() { &action.output } else { &target.target };
    TargetAction {
        target: name.clone(),
        mnemonic: target.mnemonic.clone(),
        action: Some(action.clone()),
        build: summary.id,
        instance_name: summary.instance_name,
        build_started_ms: summary.started_ms,
    }
}

fn add_target(counts: &mut BuildCounts, target: &StoredTarget) {
    let [hits, misses] = lookups(target);
    let (received_bytes, sent_bytes) = (target.received_bytes, target.sent_bytes);
    add_counts(
        counts,
        &BuildCounts { hits, misses, received_bytes, sent_bytes, ..Default::default() },
    );
}

fn add_counts(counts: &mut BuildCounts, more: &BuildCounts) {
    counts.hits += more.hits;
    counts.misses += more.misses;
    counts.received_bytes += more.received_bytes;
    counts.sent_bytes += more.sent_bytes;
}

fn sort_and_cut(report: &mut BuildReport) {
    for counts in [&mut report.kinds, &mut report.targets] {
        counts.sort_by_key(|one| Reverse((one.misses, one.hits, one.received_bytes)));
    }
    report.more_targets += report.targets.len().saturating_sub(TARGETS_MAX) as u64;
    report.targets.truncate(TARGETS_MAX);
    report.slowest.sort_by_key(|one| Reverse(one.action.as_ref().map(run_ms)));
    report.failed.sort_by_key(|one| Reverse(one.action.as_ref().map(looked_up_ms)));
    report.executions.sort_by_key(|one| one.action.as_ref().map(executions::rank));
    report.slowest.truncate(ACTIONS_MAX);
    report.failed.truncate(ACTIONS_MAX);
}

/// Joins the summaries of records into those of builds, the latest first. Each comes with its
/// records, and each record with its replicas, the most recent first.
pub(crate) fn merge_records<N>(mut all: Vec<(N, BuildSummary)>) -> Vec<MergedBuild<N>> {
    fn order(one: &BuildSummary) -> impl Ord + use<'_> {
        let recency = Reverse((one.revision, one.in_progress));
        (&one.id, &one.instance_name, one.without_instance, one.record_id, recency)
    }
    all.sort_by(|(_, one), (_, other)| order(one).cmp(&order(other)));
    let mut builds: Vec<MergedBuild<N>> = Vec::new();
    for (node, record) in all {
        let is_same =
            |build: &MergedBuild<N>| BuildKey::of(&build.summary) == BuildKey::of(&record);
        if !builds.last().is_some_and(is_same) {
            let summary = BuildSummary { record_id: 0, revision: 0, ..record.clone() };
            builds.push(MergedBuild { summary, records: Vec::new() });
        }
        let Some(build) = builds.last_mut() else { continue };
        match build.records.last_mut() {
            // A node of an earlier version has one record, without an ID or replicas.
            Some((id, nodes)) if *id == record.record_id && *id != 0 => nodes.push(node),
            previous => {
                if previous.is_some() {
                    merge_summary(&mut build.summary, &record);
                }
                build.records.push((record.record_id, vec![node]));
            }
        }
    }
    builds.sort_by_key(|build| Reverse((build.summary.started_ms, build.summary.ended_ms)));
    builds
}

/// The calls of a build on all nodes.
#[derive(Clone)]
pub(crate) struct MergedBuild<N> {
    pub summary: BuildSummary,
    /// The ID of each record, and where it is stored.
    pub records: Vec<(u64, Vec<N>)>,
}

fn merge_summary(known: &mut BuildSummary, other: &BuildSummary) {
    known.started_ms = known.started_ms.min(other.started_ms);
    known.ended_ms = known.ended_ms.max(other.ended_ms);
    known.failed += other.failed;
    known.refused += other.refused;
    known.in_progress += other.in_progress;
    other.pools.iter().for_each(|usage| add_usage(&mut known.pools, usage));
    known.reused += other.reused;
    known.saved_ms = known.saved_ms.saturating_add(other.saved_ms);
    known.failed_download_count += other.failed_download_count;
    let counts = other.counts.clone().unwrap_or_default();
    add_counts(known.counts.get_or_insert_default(), &counts);
}

/// Joins the reports of several nodes about one build, and ignores those about other builds.
pub(crate) fn merge_reports(key: BuildKey<'_>, reports: Vec<BuildReport>) -> Option<BuildReport> {
    let is_wanted = |report: &BuildReport| report.summary.as_ref().map(BuildKey::of) == Some(key);
    let mut reports = reports.into_iter().filter(is_wanted);
    let mut merged = reports.next()?;
    for report in reports {
        merge_summary(merged.summary.get_or_insert_default(), &report.summary.unwrap_or_default());
        merge_counts(&mut merged.kinds, report.kinds);
        merge_counts(&mut merged.targets, report.targets);
        merged.more_targets = merged.more_targets.max(report.more_targets);
        merged.executions.extend(report.executions);
        merged.execution_count += report.execution_count;
        merged.slowest.extend(report.slowest);
        merged.failed.extend(report.failed);
        merged.refused.extend(report.refused);
        merged.failed_downloads.extend(report.failed_downloads);
    }
    sort_and_cut(&mut merged);
    merged.summary.iter_mut().for_each(|summary| (summary.record_id, summary.revision) = (0, 0));
    Some(merged)
}

fn merge_counts(merged: &mut Vec<BuildCounts>, others: Vec<BuildCounts>) {
    let places = merged.iter().enumerate().map(|(place, one)| (one.name.clone(), place));
    let places: BTreeMap<String, usize> = places.collect();
    for other in others {
        match places.get(&other.name) {
            Some(&place) => add_counts(&mut merged[place], &other),
            None => merged.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(name: &str, [hits, misses]: [u64; 2], actions: Vec<BuildAction>) -> StoredTarget {
        let (target, mnemonic) = (name.to_owned(), "Genrule".to_owned());
        StoredTarget { target, mnemonic, hits, misses, actions, ..StoredTarget::default() }
    }

    #[test]
    fn a_build_of_two_nodes_has_one_report() {
        let summary = |id: &str, started_ms, ended_ms| {
            Some(BuildSummary { id: id.to_owned(), started_ms, ended_ms, ..Default::default() })
        };
        let failed = BuildAction { exit_code: 1, run_ms: 5, ..BuildAction::default() };
        let slow = BuildAction { run_ms: 9, ..BuildAction::default() };
        let [one, other, older] = [
            (
                summary("x", 10, 20),
                vec![target("a", [1, 0], vec![]), target("b", [0, 2], vec![slow])],
            ),
            (summary("x", 12, 30), vec![target("a", [0, 3], vec![failed])]),
            (summary("xy", 5, 40), vec![target("a", [0, 7], vec![])]),
        ]
        .map(|(summary, targets)| StoredBuild {
            summary,
            targets,
            ..StoredBuild::default()
        });
        let key = BuildKey { id: "x", instance: Some("") };
        let merged =
            merge_reports(key, [&one, &other, &older].map(|one| report(one, None)).to_vec())
                .unwrap();
        let summary = merged.summary.unwrap();
        let counts = summary.counts.unwrap();
        assert_eq!((summary.started_ms, summary.ended_ms, summary.failed), (10, 30, 1));
        assert_eq!((counts.hits, counts.misses, merged.kinds.len()), (1, 5, 1));
        let targets = merged.targets.iter().map(|one| (&*one.name, one.hits, one.misses));
        assert!(targets.eq([("a", 1, 3), ("b", 0, 2)]), "{:?}", merged.targets);
        let slowest = merged.slowest.iter().map(|one| one.action.as_ref().unwrap().run_ms);
        assert!(slowest.eq([9, 5]), "{:?}", merged.slowest);
        assert_eq!(merged.failed.len(), 1);
        let listed = merge_records([&older, &one, &other].map(|one| ((), summarize(one))).into());
        let ids = listed.iter().map(|build| (&*build.summary.id, build.summary.started_ms));
        assert_eq!(ids.collect::<Vec<_>>(), [("x", 10), ("xy", 5)]);
    }

    #[test]
    fn of_the_replicas_of_a_record_only_the_latest_counts() {
        let records = [('a', 7, 1, 1), ('b', 7, 2, 10), ('b', 8, 1, 100), ('c', 0, 0, 1000)];
        let records = records.into_iter().chain([('d', 0, 0, 1000)]).map(|one| {
            let (node, record_id, revision, failed) = one;
            (node, BuildSummary { record_id, revision, failed, ..BuildSummary::default() })
        });
        let [build] = &*merge_records(records.collect()) else { panic!("not one build") };
        assert_eq!(build.summary.failed, 2110);
        let expected = [(0, vec!['c']), (0, vec!['d']), (7, vec!['b', 'a']), (8, vec!['b'])];
        assert_eq!(build.records, expected);
    }
}
