//! The records of reuse by observed inputs. Clients can't name their instance, and they never
//! reach the upstream.

use crate::{ActionCache, Cas};
use base::digest::{Digest, parse_digest_text};
use proto::{
    any::{any, of_any},
    node::{ActionUsage, ObservedRuns, ReusedRun},
    reapi::{ActionResult, ExecutedActionMetadata},
};
use store::blob::Result;

const RUNS_INSTANCE: &str = "\0observed";
/// Apart from the runs, so that a concurrent update of those can't erase an exclusion.
const EXCLUSIONS_INSTANCE: &str = "\0not-reused";

impl ActionCache<'_> {
    /// The observed runs of a command.
    pub async fn get_observed_runs(self, command: Digest) -> Result<ObservedRuns> {
        let decode = |record: ActionResult| {
            record.execution_metadata?.auxiliary_metadata.iter().find_map(of_any)
        };
        let records = self.internal(RUNS_INSTANCE);
        Ok(records.action_cache().get_record(command, decode).await?.unwrap_or_default())
    }

    /// Replaces the observed runs of a command.
    pub async fn put_observed_runs(self, command: Digest, runs: &ObservedRuns) -> Result<()> {
        let metadata =
            ExecutedActionMetadata { auxiliary_metadata: vec![any(runs)], ..Default::default() };
        let record = ActionResult { execution_metadata: Some(metadata), ..Default::default() };
        self.internal(RUNS_INSTANCE).action_cache().put_entry(command, &record).await
    }

    /// Turns reuse off for a command.
    pub async fn exclude_from_reuse(self, command: Digest) -> Result<()> {
        let records = self.internal(EXCLUSIONS_INSTANCE);
        records.action_cache().put_entry(command, &ActionResult::default()).await?;
        self.put_observed_runs(command, &ObservedRuns::default()).await
    }

    /// Whether reuse was turned off for a command.
    pub async fn is_excluded_from_reuse(self, command: Digest) -> Result<bool> {
        let records = self.internal(EXCLUSIONS_INSTANCE);
        Ok(records.action_cache().get_record(command, Some).await?.is_some())
    }

    fn internal(self, instance: &str) -> Cas {
        self.cas.in_instance(instance).without_upstream()
    }
}

fn usage_of(result: &ActionResult) -> Option<ActionUsage> {
    result.execution_metadata.as_ref()?.auxiliary_metadata.iter().find_map(of_any)
}

/// The run that a result was copied from, if it is a reused one.
#[must_use]
pub fn reused_run(result: &ActionResult) -> Option<ReusedRun> {
    usage_of(result)?.reused
}

/// The action whose run produced the result of `action`, if other actions may have copies of it.
#[must_use]
pub fn shared_original(action: Digest, result: &ActionResult) -> Option<Digest> {
    let usage = usage_of(result)?;
    match usage.reused {
        Some(run) => parse_digest_text(&run.action),
        None => usage.may_be_reused.then_some(action),
    }
}
