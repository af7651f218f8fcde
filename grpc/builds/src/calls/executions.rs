//! Lists the actions of a build that ran, are running or reused a run.

use crate::calls::{
    filter::search_words,
    report::{has_failed, target_action},
};
use proto::node::{BuildAction, ExecutionFilter, StoredBuild, StoredTarget, TargetAction};
use reports::summaries::action_digest;
use std::cmp::Reverse;

const LISTED_MAX: u32 = 10_000;

/// The first executions that match, and the number of all.
pub(super) fn list(build: &StoredBuild, filter: &ExecutionFilter) -> (Vec<TargetAction>, u64) {
    let words = search_words(&filter.search);
    let targets = build.targets.iter();
    let all = targets.flat_map(|target| target.actions.iter().map(move |one| (target, one)));
    let listed = all.filter(|(target, action)| has_run(action) && matches(&words, target, action));
    let mut listed: Vec<_> = listed.collect();
    listed.sort_by_key(|(_, action)| rank(action));
    let first = listed.iter().take(filter.count.min(LISTED_MAX) as usize);
    let first = first.map(|(target, action)| target_action(build, target, action));
    (first.collect(), listed.len() as u64)
}

/// The order of the list.
pub(super) fn rank(action: &BuildAction) -> impl Ord + use<> {
    let is_waiting = action.waiting_since_ms > 0;
    (Reverse((is_waiting, has_failed(action))), action.waiting_since_ms, Reverse(action.run_ms))
}

fn has_run(action: &BuildAction) -> bool {
    action.waiting_since_ms > 0
        || action.run_ms > 0
        || action.saved_ms > 0
        || !action.worker.is_empty()
        || has_failed(action)
}

fn matches(words: &[String], target: &StoredTarget, action: &BuildAction) -> bool {
    if words.is_empty() {
        return true;
    }
    let digest = action_digest(action).map(|digest| digest.to_string()).unwrap_or_default();
    let fields =
        [&target.target, &target.mnemonic, &action.output, &action.worker, &action.pool, &digest];
    let text = fields.map(String::as_str).join(" ").to_lowercase();
    words.iter().all(|word| text.contains(word))
}
