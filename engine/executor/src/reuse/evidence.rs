//! Updates the observed runs of a command after a real run or an upload. The new result supersedes
//! each equivalent run that has another one, so that the next commit undoes no repair or failure.
//!
//! A run that is still in progress has no record yet. So a forced run, a failure or an upload first
//! changes a mark of the command, and each run checks that mark after it has recorded itself.

use super::{RUNS_BYTES_MAX, RUNS_MAX, has_equal_inputs, hash_result};
use crate::{
    inputs::tree_reader::InputReader,
    reuse::{Candidate, Reuse},
};
use action::{ExecError, ExecuteOutcome, PreparedAction};
use base::digest::parse_digest_text;
use bytes::Bytes;
use futures_lite::future::block_on;
use prost::Message;
use proto::{node::ObservedRun, reapi::ActionResult};
use scheduler::Attempt;

/// A run that has ended on this node.
pub(crate) struct EndedRun<'a> {
    /// `None` on a node that reuses nothing.
    pub(crate) reuse: Option<&'a Reuse>,
    pub(crate) inputs: InputReader<'a>,
    pub(crate) attempt: &'a Attempt,
    pub(crate) outcome: &'a ExecuteOutcome,
    /// `None` if it has taken no part in reuse.
    pub(crate) candidate: Option<&'a Candidate<'a>>,
    /// Set if it has succeeded, and was observed completely.
    pub(crate) observed: Option<ObservedRun>,
}

impl EndedRun<'_> {
    /// Call it before the client learns of the end. It also works on a node that reuses nothing.
    pub(crate) fn record(self) {
        let action = self.attempt.action.digest;
        if let Err(error) = self.update_runs() {
            tracing::warn!(%action, %error, "can't update the observed runs of a command");
        }
    }

    fn update_runs(self) -> Result<(), ExecError> {
        let Self { reuse, inputs, attempt, outcome, candidate, mut observed } = self;
        let action = &*attempt.action;
        let has_run = matches!(outcome.error, None | Some(ExecError::TimedOut));
        let Some(command) = action.reuse_key.filter(|_| has_run && action.is_isolated()) else {
            return Ok(());
        };
        let cache = action.blobs.action_cache();
        let is_unchanged = |mark: &Option<Bytes>| {
            block_on(cache.evidence_mark(command)).is_ok_and(|current| current == *mark)
        };
        let has_failed =
            outcome.error.is_some() || outcome.result.iter().any(|it| it.exit_code != 0);
        let mut mark = candidate.and_then(|candidate| candidate.mark.clone());
        if !attempt.accepts_reuse || has_failed {
            observed = observed.filter(|_| is_unchanged(&mark));
            mark = Some(block_on(cache.note_evidence(command))?);
        }
        let mut record = block_on(cache.get_observed_runs(command))?;
        let count = record.runs.len();
        let mut is_confirmed = false;
        if count > 0 {
            let tree = candidate.map_or_else(|| inputs.read(action), |it| Ok(it.tree.clone()))?;
            for run in std::mem::take(&mut record.runs) {
                let is_equivalent = has_equal_inputs(&run, &tree);
                if is_equivalent && !agrees(action, outcome, &run) {
                    block_on(cache.supersede_run(&run))?;
                    continue;
                }
                let is_same_toolchain = |new: &ObservedRun| new.toolchains == run.toolchains;
                is_confirmed |= is_equivalent && observed.as_ref().is_some_and(is_same_toolchain);
                record.runs.push(run);
            }
        }
        let observed = observed.filter(|_| !is_confirmed);
        if observed.is_none() && record.runs.len() == count {
            return Ok(());
        }
        record.runs.splice(..0, observed.clone());
        while record.runs.len() > RUNS_MAX || record.encoded_len() > RUNS_BYTES_MAX {
            record.runs.pop();
        }
        // A concurrent update may be lost. That only costs a run, because superseded ones are
        // marked apart from this record.
        block_on(cache.put_observed_runs(command, &record))?;
        match observed {
            // Its result is not cached yet, so it has not been reused meanwhile.
            Some(run) if !is_unchanged(&mark) => block_on(cache.supersede_run(&run))?,
            Some(_) => reuse.iter().for_each(|reuse| reuse.count_observed()),
            None => {}
        }
        Ok(())
    }
}

/// Whether an observed run can still be reused, and has the result of the new one.
fn agrees(action: &PreparedAction, outcome: &ExecuteOutcome, run: &ObservedRun) -> bool {
    // The new result replaces an earlier one of the same action.
    let original = parse_digest_text(&run.action).filter(|digest| *digest != action.digest);
    let (Some(original), Some(new), None) = (original, &outcome.result, &outcome.error) else {
        return false;
    };
    let cache = action.blobs.action_cache();
    let earlier = block_on(cache.find_record(original)).ok().flatten().map(|record| record.result);
    let without_metadata =
        |it: &ActionResult| ActionResult { execution_metadata: None, ..it.clone() };
    earlier.is_some_and(|earlier| {
        hash_result(&earlier) == run.result && without_metadata(&earlier) == without_metadata(new)
    }) && matches!(block_on(cache.is_superseded(run)), Ok(false))
}
