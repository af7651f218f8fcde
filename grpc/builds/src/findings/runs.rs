//! Counts how often each action digest passed and failed on this node.
//!
//! An action is in one of three tables, so that neither many passing tests nor a broken build can
//! displace a proof of flakiness.

use super::{
    run_of,
    table::{Key, Row, Table, TableFile},
};
use cache::{
    DiskRoot,
    action_cache::{FinishedRun, ResultRecord, TEST_MNEMONIC},
};
use proto::node::{ActionRun, ActionRuns, ListRunsRequest, result_writer::Kind};
use std::collections::HashMap;

const PASSING_MAX: usize = 20_000;
const FAILING_MAX: usize = 5_000;
const FLAKY_MAX: usize = 2_000;

pub(super) struct RunTables {
    passing: Table<ActionRuns>,
    failing: Table<ActionRuns>,
    flaky: Table<ActionRuns>,
}

impl RunTables {
    pub(super) fn open(root: &DiskRoot) -> Self {
        Self {
            passing: Table::open(root, "passing", PASSING_MAX),
            failing: Table::open(root, "failing", FAILING_MAX),
            flaky: Table::open(root, "flaky", FLAKY_MAX),
        }
    }

    fn get(&self, key: &Key) -> Option<&ActionRuns> {
        [&self.flaky, &self.failing, &self.passing].into_iter().find_map(|table| table.get(key))
    }

    /// Counts a run. Passes of actions that are no tests count only after a failure.
    pub(super) fn count(&mut self, FinishedRun { instance, action, run, .. }: FinishedRun) {
        let runs = single_run((instance, action.to_string()), run);
        let may_be_test = runs.mnemonic.is_empty() || runs.mnemonic.to_lowercase().contains("test");
        if runs.failed > 0 || may_be_test || self.get(&runs.key()).is_some() {
            self.add(runs);
        }
    }

    /// Counts the run that produced a cached result, unless a pass is known already.
    pub(super) fn count_cached_pass(&mut self, key: Key, pass: ActionRun) {
        if self.get(&key).is_none_or(|runs| runs.passed == 0) {
            self.add(single_run(key, pass));
        }
    }

    /// Counts a pass that an uploaded failure has replaced, if this node has counted that failure
    /// and no node has counted the pass.
    pub(super) fn count_replaced_pass(&mut self, pass: &ResultRecord) {
        let key = (pass.instance.clone(), pass.action.to_string());
        let writer = pass.writer.as_ref();
        let is_uncounted =
            writer.is_none_or(|one| one.kind() == Kind::Uploaded && one.mnemonic != TEST_MNEMONIC);
        if pass.result.exit_code == 0 && is_uncounted && self.failing.get(&key).is_some() {
            self.count_cached_pass(key, run_of(pass));
        }
    }

    fn add(&mut self, mut runs: ActionRuns) {
        let key = runs.key();
        // After a crash, two files may have the action. The first one is the newer.
        let known = [&mut self.flaky, &mut self.failing, &mut self.passing];
        if let Some(known) = known.map(|table| table.remove(&key)).into_iter().flatten().next() {
            merge_runs(&mut runs, known);
        }
        match (runs.passed, runs.failed) {
            (_, 0) => self.passing.insert(runs),
            (0, _) => self.failing.insert(runs),
            _ => self.flaky.insert(runs),
        }
    }

    pub(super) fn list(&self, request: ListRunsRequest) -> Vec<ActionRuns> {
        if request.all_failed {
            let failing = self.failing.rows().filter(|runs| self.flaky.get(&runs.key()).is_none());
            return self.flaky.rows().chain(failing).cloned().collect();
        }
        if !request.targets.is_empty() {
            let all = [&self.flaky, &self.failing, &self.passing].into_iter().flat_map(Table::rows);
            let sums = sum_by_target(all, |runs| runs.passed.saturating_add(runs.failed));
            let count = |one: ActionRuns| {
                Some(ActionRuns { target_runs: *sums.get(&target_key(&one))?, ..one })
            };
            return request.targets.into_iter().filter_map(count).collect();
        }
        let keys = request.actions.into_iter().map(|one| (one.instance_name, one.action));
        let found = keys.filter_map(|key| self.get(&key));
        found.filter(|runs| !request.omit_failed || runs.failed == 0).cloned().collect()
    }

    /// The changed files. That of the passing actions is large, and changes with each test.
    pub(super) fn take_changes(&mut self, with_passing: bool) -> Vec<TableFile> {
        let passing = with_passing.then_some(&mut self.passing);
        let tables = [&mut self.flaky, &mut self.failing].into_iter().chain(passing);
        tables.filter_map(Table::take_changes).collect()
    }
}

/// An action without a target stands alone.
pub(super) fn target_key(runs: &ActionRuns) -> [String; 3] {
    let name = if runs.target.is_empty() { &runs.action } else { &runs.target };
    [&runs.instance_name, name, &runs.mnemonic].map(String::clone)
}

pub(super) fn sum_by_target<'a>(
    all: impl Iterator<Item = &'a ActionRuns>,
    count: fn(&ActionRuns) -> u64,
) -> HashMap<[String; 3], u64> {
    let mut sums = HashMap::<_, u64>::new();
    for runs in all {
        let sum = sums.entry(target_key(runs)).or_default();
        *sum = sum.saturating_add(count(runs));
    }
    sums
}

pub(super) fn single_run((instance_name, action): Key, run: ActionRun) -> ActionRuns {
    let names = run.writer.as_ref().map(|one| (one.target.clone(), one.mnemonic.clone()));
    let (target, mnemonic) = names.unwrap_or_default();
    let runs = ActionRuns { instance_name, action, target, mnemonic, ..ActionRuns::default() };
    match run.exit_code == 0 && !run.timed_out {
        true => ActionRuns { passed: 1, last_pass: Some(run), ..runs },
        false => ActionRuns { failed: 1, last_failure: Some(run), ..runs },
    }
}

/// Adds other runs of the same action.
pub(super) fn merge_runs(runs: &mut ActionRuns, other: ActionRuns) {
    runs.passed = runs.passed.saturating_add(other.passed);
    runs.failed = runs.failed.saturating_add(other.failed);
    runs.target_runs = runs.target_runs.saturating_add(other.target_runs);
    if runs.target.is_empty() {
        (runs.target, runs.mnemonic) = (other.target, other.mnemonic);
    }
    let time = |run: &Option<ActionRun>| run.as_ref().map(|run| run.time_ms);
    for (own, other) in
        [(&mut runs.last_pass, other.last_pass), (&mut runs.last_failure, other.last_failure)]
    {
        if time(&other) > time(own) {
            *own = other;
        }
    }
}
