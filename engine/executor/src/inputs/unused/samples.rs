//! Adds a run to the samples of its target, within their limits. A limit may hide an unused input
//! or a rerun, but never makes one up.

use crate::inputs::unused::observation::Observation;
use prost::Message;
use proto::node::{InputSamples, SampledRun, UnusedInput};
use scheduler::{InputVersion, OPENED_MAX, RUN_AGE_MAX_MILLIS, UNOPENED_MAX, hash_path};
use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

/// The encoded size of a target's samples. Runs take what the two lists of inputs leave.
pub(super) const TARGET_BYTES_MAX: usize = 256 << 10;
/// The size of the paths of a target's unopened inputs.
const UNOPENED_BYTES_MAX: usize = 64 << 10;

/// `run` is `None` for a run that proves only that its opened inputs are used.
pub(super) fn add(
    target: &mut InputSamples,
    Observation { opened, unopened, .. }: Observation,
    run: Option<SampledRun>,
    now_millis: i64,
) {
    target.updated_millis = now_millis;
    target.opened.extend(opened);
    target.opened.sort();
    target.opened.dedup();
    target.has_too_many_inputs |= target.opened.len() > OPENED_MAX;
    if target.has_too_many_inputs {
        (target.opened, target.unopened, target.runs) = Default::default();
        return;
    }
    target.runs.retain(|run| now_millis.saturating_sub(run.ended_millis) < RUN_AGE_MAX_MILLIS);
    if let Some(mut run) = run {
        target.runs.retain(|old| old.problem.is_empty() || old.action_key != run.action_key);
        run.unopened = unopened.iter().map(|(version, _)| version.0).collect();
        target.runs.push(run);
        target.unopened.extend(unopened.into_iter().map(|(_, input)| input));
    }
    limit_unopened(target);
    limit_runs(target);
}

/// Keeps the inputs that a run declares and none opened: those of the main repository first, and
/// then the largest.
fn limit_unopened(target: &mut InputSamples) {
    let versions = target.runs.iter().flat_map(|run| &run.unopened);
    let declared: HashSet<u32> = versions.map(|raw| InputVersion(*raw).path_hash()).collect();
    // Of two entries for a path, the later one has the current size.
    let inputs = target.unopened.drain(..).map(|input| (hash_path(&input.path), input));
    let mut inputs: Vec<_> = inputs.collect::<HashMap<_, _>>().into_iter().collect();
    inputs
        .retain(|(path, _)| declared.contains(path) && target.opened.binary_search(path).is_err());
    let order = |input: &UnusedInput| (input.path.contains("external/"), Reverse(input.size_bytes));
    inputs.sort_by(|(_, a), (_, b)| (order(a), &a.path).cmp(&(order(b), &b.path)));
    let mut bytes = 0;
    let fitting = inputs.iter().take(UNOPENED_MAX).take_while(|(_, input)| {
        bytes += input.path.len();
        bytes <= UNOPENED_BYTES_MAX
    });
    let count = fitting.count();
    target.is_truncated |= count < inputs.len();
    inputs.truncate(count);
    let kept: HashSet<u32> = inputs.iter().map(|(path, _)| *path).collect();
    for run in &mut target.runs {
        run.unopened.retain(|raw| kept.contains(&InputVersion(*raw).path_hash()));
        run.unopened.shrink_to_fit();
    }
    target.unopened = inputs.into_iter().map(|(_, input)| input).collect();
}

/// Drops the oldest runs. Those that could not be watched go last, because they hide inputs that
/// the others would report.
fn limit_runs(target: &mut InputSamples) {
    let mut bytes = target.encoded_len();
    while bytes > TARGET_BYTES_MAX && !target.runs.is_empty() {
        let oldest = target.runs.iter().position(|run| run.problem.is_empty()).unwrap_or(0);
        bytes -= target.runs.remove(oldest).encoded_len();
    }
}
