//! Finds the input files that actions declare and never open. It only reports: neither an action
//! nor the cache can tell whether a run is sampled.
//!
//! 1. Decide by build and target whether to sample a run, so that all nodes sample the same
//!    targets of a build, with all of their actions.
//! 2. Watch each input file while the action runs ([`watch`]), unless reuse observes the run.
//! 3. Add what it opened, and what it did not, to the samples of its target ([`samples`]). A run
//!    that can't be watched completely is recorded as such, and hides the target's unused inputs.
//! 4. Keep the samples of the latest targets in memory and in a file ([`InputSampleTable`]).
//! 5. On request, combine the samples that all nodes have of a target (`find_unused_inputs`).

mod observation;
mod samples;
#[cfg(test)]
mod tests;
mod watch;

use crate::inputs::{
    tree::Tree,
    unused::{
        observation::{Observation, WatchedInput, list_inputs},
        watch::{InputWatch, Watchers},
    },
    used_inputs::UsedInputs,
};
use action::{PreparedAction, size::hash_parts};
use base::clock::{Clock, unix_ms};
use cache::StateDisk;
use proto::node::SampledRun;
use scheduler::InputSampleTable;
use std::{os::fd::BorrowedFd, sync::Arc, time::Duration};

/// Which runs a node samples.
#[derive(Clone, Debug)]
pub struct InputSamplingConfig {
    /// Percentage of a build's targets; 0 = none.
    pub percent: u64,
    /// Holds the file of samples.
    pub disk: StateDisk,
}

/// Samples the runs of a node's workers. Dropping it saves the samples.
pub(crate) struct InputSampler {
    percent: u64,
    watchers: Arc<Watchers>,
    pub(crate) table: Arc<InputSampleTable>,
    clock: Clock,
}

/// The watch on the inputs of a sampled run, or why there is none.
pub(crate) type Sample = Result<InputWatch, String>;

impl InputSampler {
    /// Loads the samples of earlier processes. `None` if sampling is disabled.
    pub(crate) fn open(config: &InputSamplingConfig, clock: Clock) -> Option<Self> {
        (config.percent > 0).then(|| Self {
            percent: config.percent,
            watchers: Arc::new(Watchers::new()),
            table: Arc::new(InputSampleTable::load(config.disk.clone(), clock)),
            clock,
        })
    }

    pub(crate) fn is_sampled(&self, action: &PreparedAction) -> bool {
        let (target, build) = (&action.requester.target, &action.requester.invocation);
        let build = if build.is_empty() { &action.digest.hash()[..] } else { build.as_bytes() };
        !target.is_empty() && hash_parts([build, target.as_bytes()]) % 100 < self.percent
    }

    /// Starts to watch the inputs in `root`, if the run is sampled.
    pub(crate) fn start(
        &self,
        action: &PreparedAction,
        tree: &Tree,
        root: BorrowedFd<'_>,
    ) -> Option<Sample> {
        self.is_sampled(action).then(|| match action.sandbox.mode.namespaces {
            // Older kernels report no open of a file through an overlay that the action mounts.
            true => Err("an action may mount file systems of its own".to_owned()),
            false => self.watchers.watch(tree, root),
        })
    }

    /// Records a run whose processes have ended. `run_time` is `None` unless it succeeded: a failed
    /// run may have ended before it needed an input.
    pub(crate) fn finish(
        &self,
        action: &PreparedAction,
        sample: Sample,
        run_time: Option<Duration>,
    ) {
        self.add(action, sample.and_then(InputWatch::finish), run_time);
    }

    /// As [`Self::finish`], for a run that was observed for reuse.
    pub(crate) fn add_observed(
        &self,
        action: &PreparedAction,
        tree: &Tree,
        used: &UsedInputs,
        run_time: Option<Duration>,
    ) {
        if self.is_sampled(action) {
            self.add(action, Ok(list_inputs(tree, &|number| used.contains(number))), run_time);
        }
    }

    fn add(
        &self,
        action: &PreparedAction,
        inputs: Result<Vec<WatchedInput>, String>,
        run_time: Option<Duration>,
    ) {
        let mut run = self.new_run(action);
        let inputs = inputs.map(|inputs| Observation::of(&inputs));
        let (run, observation) = match (inputs, run_time) {
            (Err(problem), _) => (Some(SampledRun { problem, ..run }), Observation::default()),
            (Ok(observation), None) => (None, observation),
            (Ok(observation), Some(run_time)) => {
                run.run_millis = u64::try_from(run_time.as_millis()).unwrap_or(u64::MAX);
                run.fingerprint = run.fingerprint.wrapping_add(observation.fingerprint);
                (Some(run), observation)
            }
        };
        let now = unix_ms(self.clock.wall_time());
        self.table.update(&action.instance, &action.requester.target, |target| {
            samples::add(target, observation, run, now);
        });
    }

    /// Records a run in a persistent worker, which may have read an input for an earlier action.
    pub(crate) fn note_persistent_worker(&self, action: &PreparedAction) {
        if self.is_sampled(action) {
            self.finish(action, Err("an action ran in a persistent worker".to_owned()), None);
        }
    }

    /// A run that ends now, with the fingerprint of all but its inputs.
    fn new_run(&self, action: &PreparedAction) -> SampledRun {
        let command = &action.command_digest.hash()[..];
        let output = action.outputs.paths.first().map(|first| first.location.as_bytes());
        let [platform, salt] = [action.platform_hash, action.salt_hash].map(u64::to_le_bytes);
        let timeout = action.timeout.as_millis().to_le_bytes();
        SampledRun {
            action_key: hash_parts([output.unwrap_or(command)]),
            ended_millis: unix_ms(self.clock.wall_time()),
            fingerprint: hash_parts([command, &platform, &salt, &timeout]),
            skips_cache: action.is_forced || !action.cacheable,
            ..SampledRun::default()
        }
    }
}

impl Drop for InputSampler {
    fn drop(&mut self) {
        self.table.save();
    }
}
