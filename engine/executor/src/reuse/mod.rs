//! Gives an action the result of an earlier one that differs only in files which it never looked
//! up. Before the inputs are staged, a worker does this:
//!
//! 1. Read the observed runs of the command. Find one with the same [`toolchain`], the same shape
//!    of inputs, and the same contents of those that it used ([`key`]).
//! 2. If that run's result is still cached and unchanged, store a copy under the new action.
//! 3. Look the original up again. A deletion searches for copies after it has removed the original,
//!    so either it finds this copy, or this step does not find the original.
//! 4. Otherwise run the action, with an [`Observer`] if the [`budget`] allows that. Record it, and
//!    let it supersede the runs that it contradicts ([`evidence`]). A forced run starts here.
//!
//! After any error the action simply runs.

mod budget;
pub(crate) mod evidence;
pub(crate) mod key;
pub(crate) mod toolchain;
mod toolchain_mount_points;
pub(crate) mod toolchain_scan;

use crate::{
    inputs::{
        change_history::ChangeHistory,
        observer::Observer,
        staging_choice::Staging,
        tree::{Tree, shape},
        tree_reader::InputReader,
        unused::InputSampler,
        used_inputs::UsedInputs,
    },
    reuse::{
        budget::Budget, key::environment_hash, toolchain::HostToolchain,
        toolchain_scan::ToolchainScan,
    },
};
use action::{ExecuteOutcome, PreparedAction};
use base::{
    clock::{Clock, unix_ms},
    digest::{Digest, DigestFunction, parse_digest_text},
    reapi::stages::{Timestamps, usage_from_metadata},
};
use bytes::Bytes;
use futures_lite::future::block_on;
use prost::Message;
use proto::{
    any::any,
    node::{ActionUsage, ObservedRun, ReusedRun},
    reapi::ActionResult,
};
use sandbox::SandboxLimits;
use scheduler::{Attempt, ReuseCounters};
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// Runs that are kept of one command, and their encoded size.
const RUNS_MAX: usize = 16;
const RUNS_BYTES_MAX: usize = 128 << 10;

/// What reuse needs to know of its node.
#[derive(Clone, Copy, Debug)]
pub struct ReuseConfig {
    /// Whether other nodes read its records.
    pub is_in_cluster: bool,
    /// Checks a result from the upstream.
    pub is_valid_result: fn(&ActionResult, DigestFunction) -> bool,
}

/// What the workers of a node share.
pub(crate) struct Reuse {
    config: ReuseConfig,
    toolchain: Arc<HostToolchain>,
    budget: Budget,
    changes: ChangeHistory,
    pub(crate) counters: Arc<ReuseCounters>,
}

/// What reuse needs of a worker.
#[derive(Clone, Copy)]
pub(crate) struct ReuseContext<'a> {
    pub(crate) inputs: InputReader<'a>,
    pub(crate) input_sampler: Option<&'a InputSampler>,
    pub(crate) sandbox_limits: SandboxLimits,
    pub(crate) node_id: &'a str,
    pub(crate) clock: Clock,
}

/// An action that may reuse a result, or leave one for reuse.
pub(crate) struct Candidate<'a> {
    reuse: &'a Reuse,
    context: ReuseContext<'a>,
    action: &'a PreparedAction,
    pub(crate) tree: Arc<Tree>,
    /// `None` for a fetched image.
    host_files: Option<Arc<ToolchainScan>>,
    /// The run time of the command's latest observed run.
    last_run_time: Option<Duration>,
    /// Whether no observed run of the command had the same names of inputs.
    has_new_shape: bool,
    /// The command's mark of evidence before the run.
    mark: Option<Bytes>,
    /// The run that step 1 has found, and its result.
    found: Option<(ObservedRun, ActionResult)>,
}

impl Reuse {
    pub(crate) fn start(config: ReuseConfig, toolchain: Arc<HostToolchain>) -> Self {
        let changes = ChangeHistory::default();
        Self { config, toolchain, budget: Budget::new(), changes, counters: Arc::default() }
    }

    fn count_observed(&self) {
        self.counters.observed.fetch_add(1, Relaxed);
    }

    /// Step 1. `None` if the action takes no part in reuse.
    pub(crate) fn look_up<'a>(
        &'a self,
        context: ReuseContext<'a>,
        attempt: &'a Attempt,
    ) -> Option<Candidate<'a>> {
        let action = &*attempt.action;
        let command = action.reuse_key.filter(|_| action.cacheable && action.is_isolated())?;
        let started = context.clock.now();
        let is_fetched = action.image.as_ref().is_some_and(|image| !image.digest.is_empty());
        let host_files = if is_fetched { None } else { Some(self.toolchain.current()?) };
        let cache = action.blobs.action_cache();
        let runs = block_on(cache.get_observed_runs(command)).ok()?.runs;
        let tree = context.inputs.read(action).ok()?;
        let mut candidate = Candidate {
            reuse: self,
            context,
            action,
            has_new_shape: runs.iter().all(|run| run.shape != shape(&tree)),
            tree,
            host_files,
            last_run_time: runs.first().map(|run| Duration::from_micros(run.run_microseconds)),
            mark: block_on(cache.evidence_mark(command)).ok()?,
            found: None,
        };
        if !attempt.accepts_reuse {
            return Some(candidate);
        }
        candidate.found = candidate.find_equivalent(runs);
        let is_excluded =
            candidate.found.is_some() && block_on(cache.is_excluded_from_reuse(command)).ok()?;
        let time = context.clock.now().saturating_sub(started);
        self.counters.lookups.fetch_add(1, Relaxed);
        self.counters.lookup_microseconds.fetch_add(time.as_micros() as u64, Relaxed);
        (!is_excluded).then_some(candidate)
    }
}

impl Candidate<'_> {
    fn toolchains(&self) -> Vec<Vec<u8>> {
        let limits = self.context.sandbox_limits;
        let hash = |toolchain: &[u8]| environment_hash(self.action, limits, toolchain);
        match &self.host_files {
            Some(scan) => {
                [&scan.inodes].into_iter().chain(scan.contents.get()).map(|it| hash(it)).collect()
            }
            None => self.action.image.iter().map(|image| hash(image.digest.as_bytes())).collect(),
        }
    }

    fn find_equivalent(&self, runs: Vec<ObservedRun>) -> Option<(ObservedRun, ActionResult)> {
        let toolchains = self.toolchains();
        let own = self.action.digest.to_string();
        let mut matching = runs.into_iter().filter(|run| {
            run.action != own
                && run.toolchains.iter().any(|hash| toolchains.contains(hash))
                && has_equal_inputs(run, &self.tree)
        });
        matching.find_map(|run| self.result_of(&run).map(|result| (run, result)))
    }

    /// `None` if it was evicted, deleted, overwritten or superseded, or lacks an output.
    fn result_of(&self, run: &ObservedRun) -> Option<ActionResult> {
        let cache = self.action.blobs.action_cache();
        let found = cache.get(parse_digest_text(&run.action)?, self.reuse.config.is_valid_result);
        let result = block_on(found).ok()??.into_message()?;
        let is_current =
            hash_result(&result) == run.result && !block_on(cache.is_superseded(run)).ok()?;
        is_current.then_some(result)
    }

    /// Steps 2 and 3.
    pub(crate) fn reuse_result(&mut self) -> Option<ExecuteOutcome> {
        let (run, mut result) = self.found.take()?;
        let writer = run.writer.clone()?;
        let metadata = result.execution_metadata.as_mut()?;
        let reused = Some(ReusedRun {
            action: run.action.clone(),
            build: writer.build.clone(),
            ended_ms: unix_ms(Timestamps::from_metadata(metadata).worker_completed?),
            saved_microseconds: run.run_microseconds,
        });
        let usage = ActionUsage { reused, ..usage_from_metadata(metadata)? };
        metadata.auxiliary_metadata = vec![any(&usage)];
        let cas = self.action.blobs.clone().with_writer(writer);
        let digest = self.action.digest;
        if let Err(error) = block_on(cas.action_cache().put(digest, &result)) {
            tracing::warn!(action = %digest, %error, "can't cache a reused result");
        }
        if self.result_of(&run).is_none() {
            if let Err(error) = block_on(cas.action_cache().delete(digest)) {
                tracing::error!(action = %digest, %error, "the copy of a deleted result remains");
            }
            return None;
        }
        cas.action_cache().report_reuse(digest);
        let Reuse { counters, budget, .. } = self.reuse;
        counters.reused.fetch_add(1, Relaxed);
        counters.saved_microseconds.fetch_add(run.run_microseconds, Relaxed);
        budget.account(self.action).add_saving(Duration::from_micros(run.run_microseconds));
        Some(ExecuteOutcome { result: Some(result), cached: true, ..ExecuteOutcome::default() })
    }

    /// The observer for a run, unless it is not worth its cost.
    pub(crate) fn observer(&self, staging: Staging) -> Option<Observer> {
        let account = self.reuse.budget.account(self.action);
        let has_files = self.tree.size.entries > self.tree.size.directories;
        if staging != Staging::Overlay || !has_files || !account.is_positive() {
            return None;
        }
        let is_sampled = self.context.input_sampler.iter().any(|it| it.is_sampled(self.action));
        let mut stable = self.reuse.changes.stable_directories(&self.tree);
        // The history can't tell yet which packages will change, so the next edit would miss.
        let whole = budget::cost(self.tree.size);
        let is_short = |cost: Duration| self.last_run_time.is_some_and(|time| time < cost);
        if is_sampled || self.has_new_shape && account.can_spare(whole) && !is_short(whole) {
            stable.clear();
        }
        let observer = Observer::new(self.tree.clone(), stable);
        let cost = budget::cost(observer.size());
        // One in 16 is observed anyway, because the command may have become slower.
        if is_short(cost) && !self.action.digest.hash_prefix().is_multiple_of(16) {
            return None;
        }
        account.spend(cost);
        Some(observer)
    }

    /// What step 4 records of the run. `used` is `None` unless it was observed completely.
    pub(crate) fn observed_run(
        &self,
        used: Option<UsedInputs>,
        outcome: &ExecuteOutcome,
    ) -> Option<ObservedRun> {
        let run_time = outcome.measured.map(|size| size.duration).unwrap_or_default();
        self.reuse.budget.account(self.action).add_run(run_time);
        let (used, result) = used.zip(outcome.result.as_ref())?;
        let has_succeeded = outcome.error.is_none() && result.exit_code == 0;
        let is_toolchain_known = self.host_files.as_ref().is_none_or(|scan| scan.is_current());
        (has_succeeded && is_toolchain_known).then(|| ObservedRun {
            shape: shape(&self.tree).to_vec(),
            used: used.to_differences(),
            contents: used.contents(&self.tree).to_vec(),
            toolchains: self.toolchains(),
            action: self.action.digest.to_string(),
            result: hash_result(result),
            writer: Some(self.action.writer_of(result, self.context.node_id)),
            run_microseconds: run_time.as_micros() as u64,
        })
    }
}

/// Whether `tree` differs from the inputs of a run only in the contents of unused files.
fn has_equal_inputs(run: &ObservedRun, tree: &Tree) -> bool {
    run.shape == shape(tree)
        && run.contents == UsedInputs::from_differences(&run.used).contents(tree)
}

fn hash_result(result: &ActionResult) -> Vec<u8> {
    Digest::of(&result.encode_to_vec()).hash().to_vec()
}
