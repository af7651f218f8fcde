//! Combines the samples that nodes have of one target.
//!
//! 1. An input is unused if no run on any node opened it.
//! 2. Subtract the unused inputs from each run's fingerprint. A run is a rerun if an earlier one
//!    has the same rest and other unused inputs. So it does not matter where the two ran, or which
//!    runs between them were not sampled.
//! 3. List the unused inputs that the latest run of an action still declares.

use crate::input_samples::{InputVersion, OPENED_MAX, RUN_AGE_MAX_MILLIS, UNOPENED_MAX, hash_path};
use proto::node::{InputSamples, SampledRun, TargetUnusedInputs, UnusedInput};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap, HashSet},
};

/// The report on a target, from the samples of each node that has any. `None` if it has neither
/// unused inputs nor an action that could not be watched.
#[must_use]
pub fn find_unused_inputs(nodes: &[&InputSamples]) -> Option<TargetUnusedInputs> {
    let newest = nodes.iter().max_by_key(|samples| samples.updated_millis)?;
    let mut runs: Vec<&SampledRun> = nodes.iter().flat_map(|samples| &samples.runs).collect();
    runs.retain(|run| newest.updated_millis.saturating_sub(run.ended_millis) < RUN_AGE_MAX_MILLIS);
    runs.sort_by_key(|run| run.ended_millis);
    let latest: BTreeMap<u64, &SampledRun> =
        runs.iter().map(|run| (run.action_key, *run)).collect();
    runs.retain(|run| run.problem.is_empty());
    let mut report = TargetUnusedInputs {
        instance_name: newest.instance_name.clone(),
        target: newest.target.clone(),
        sampled_runs: u32::try_from(runs.len()).unwrap_or(u32::MAX),
        ..TargetUnusedInputs::default()
    };
    if nodes.iter().any(|samples| samples.has_too_many_inputs) {
        let problem = format!("its actions opened more than {OPENED_MAX} inputs");
        return Some(TargetUnusedInputs { problem, ..report });
    }
    if let Some(run) = latest.values().find(|run| !run.problem.is_empty()) {
        return Some(TargetUnusedInputs { problem: run.problem.clone(), ..report });
    }
    let is_unused = |path: u32| nodes.iter().all(|node| node.opened.binary_search(&path).is_err());
    let declared = latest.values().flat_map(|run| &run.unopened);
    let declared: HashSet<u32> = declared.map(|raw| InputVersion(*raw).path_hash()).collect();
    // The newest samples come last, so that their sizes count.
    let inputs = nodes.iter().chain([newest]).flat_map(|samples| &samples.unopened);
    let inputs = inputs.map(|input| (hash_path(&input.path), input.clone()));
    let mut inputs: HashMap<u32, UnusedInput> =
        inputs.filter(|(path, _)| declared.contains(path) && is_unused(*path)).collect();
    for (run, changed) in find_reruns(&runs, is_unused) {
        let causes: Vec<_> = changed.into_iter().filter(|path| inputs.contains_key(path)).collect();
        for path in &causes {
            inputs.entry(*path).and_modify(|input| input.reruns += 1);
        }
        if !causes.is_empty() {
            report.reruns += 1;
            report.rerun_millis = report.rerun_millis.saturating_add(run.run_millis);
        }
    }
    report.inputs = inputs.into_values().collect();
    let order = |input: &UnusedInput| Reverse((input.reruns, input.size_bytes));
    report.inputs.sort_by(|a, b| (order(a), &a.path).cmp(&(order(b), &b.path)));
    report.is_truncated =
        report.inputs.len() > UNOPENED_MAX || nodes.iter().any(|samples| samples.is_truncated);
    report.inputs.truncate(UNOPENED_MAX);
    report.unused_bytes =
        report.inputs.iter().map(|input| input.size_bytes).fold(0, u64::saturating_add);
    (!report.inputs.is_empty()).then_some(report)
}

/// The reruns among `runs`, which are in order, each with the hashes of the paths that had changed.
fn find_reruns<'a>(
    runs: &[&'a SampledRun],
    is_unused: impl Fn(u32) -> bool,
) -> Vec<(&'a SampledRun, HashSet<u32>)> {
    let (mut reruns, mut seen) = (Vec::new(), HashSet::new());
    let mut previous: HashMap<u64, HashSet<InputVersion>> = HashMap::new();
    for run in runs {
        let versions = run.unopened.iter().map(|raw| InputVersion(*raw));
        let unused: HashSet<_> = versions.filter(|input| is_unused(input.path_hash())).collect();
        let rest = unused.iter().fold(run.fingerprint, |sum, one| sum.wrapping_sub(one.summand()));
        // The very same action runs again for another reason, such as an evicted result.
        let is_new = seen.insert(run.fingerprint);
        if let Some(before) = previous.get(&rest).filter(|_| is_new && !run.skips_cache) {
            let changed = before.symmetric_difference(&unused).map(|input| input.path_hash());
            reruns.push((*run, changed.collect()));
        }
        previous.insert(rest, unused);
    }
    reruns
}
