//! The records of reuse by observed inputs. Clients can't name their instance, and they never
//! reach the upstream.

use crate::{ActionCache, Cas};
use base::digest::{Digest, DigestFunction, parse_digest_text};
use bytes::Bytes;
use prost::Message;
use proto::{
    any::{any, of_any},
    node::{ActionUsage, ObservedRun, ObservedRuns, ReusedRun},
    reapi::{Action, ActionResult, ExecutedActionMetadata},
};
use store::blob::Result;
use uuid::Uuid;

const RUNS_INSTANCE: &str = "\0observed";
/// The marks of excluded commands, superseded runs and new evidence. They are records of their own,
/// so that a concurrent update of the runs can't erase one.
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

    /// Ends the reuse of a run, because a newer result contradicts it.
    pub async fn supersede_run(self, run: &ObservedRun) -> Result<()> {
        let records = self.internal(EXCLUSIONS_INSTANCE);
        records.action_cache().put_entry(run_key(run), &ActionResult::default()).await
    }

    /// Whether [`Self::supersede_run`] was called for a run.
    pub async fn is_superseded(self, run: &ObservedRun) -> Result<bool> {
        self.is_excluded_from_reuse(run_key(run)).await
    }

    /// Ends the reuse of the runs of a command for which `is_superseded` holds.
    pub async fn supersede_runs(
        self,
        command: Digest,
        is_superseded: impl Fn(&ObservedRun) -> bool,
    ) -> Result<()> {
        let all = self.get_observed_runs(command).await?.runs;
        let (superseded, runs): (Vec<_>, _) = all.into_iter().partition(is_superseded);
        if superseded.is_empty() {
            return Ok(());
        }
        for run in &superseded {
            self.supersede_run(run).await?;
        }
        self.put_observed_runs(command, &ObservedRuns { runs }).await
    }

    /// A value that changes with each [`Self::note_evidence`] for a command.
    pub async fn evidence_mark(self, command: Digest) -> Result<Option<Bytes>> {
        let records = self.internal(EXCLUSIONS_INSTANCE);
        records.action_cache().get_record(mark_key(command), |it| Some(it.stdout_raw)).await
    }

    /// Tells the runs of a command that are still in progress of a forced run, a failure or an
    /// upload. Call it before superseding the recorded ones. Returns the new mark.
    pub async fn note_evidence(self, command: Digest) -> Result<Bytes> {
        let stdout_raw = Bytes::copy_from_slice(Uuid::new_v4().as_bytes());
        let record = ActionResult { stdout_raw, ..ActionResult::default() };
        let records = self.internal(EXCLUSIONS_INSTANCE);
        records.action_cache().put_entry(mark_key(command), &record).await?;
        Ok(record.stdout_raw)
    }

    pub(super) fn internal(self, instance: &str) -> Cas {
        self.cas.in_instance(instance).without_upstream()
    }
}

/// The key of a command's observed runs: the digest of an action without its inputs.
/// Bazel sets `do_not_cache` for a forced rerun of a test, which is evidence on the same command.
#[must_use]
pub fn command_key(instance: &str, action: &Action, function: DigestFunction) -> Digest {
    let rest = Action { input_root_digest: None, do_not_cache: false, ..action.clone() };
    Digest::of(&[instance.as_bytes(), &[0, function as u8], &rest.encode_to_vec()].concat())
}

fn run_key(run: &ObservedRun) -> Digest {
    Digest::of(&[run.action.as_bytes(), &run.result].concat())
}

fn mark_key(command: Digest) -> Digest {
    Digest::of(&[&b"evidence"[..], command.hash()].concat())
}

pub(super) fn usage_of(result: &ActionResult) -> Option<ActionUsage> {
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
