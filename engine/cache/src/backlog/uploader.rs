//! Uploads items of the backlog: blobs that the upstream lacks, and a result only after all blobs
//! that it refers to. Each item gets an outcome; the queue decides what follows from it.

use super::{
    BacklogItem, BacklogSource, log::NumberedItem, queue::event::UploadOutcome,
    source::PendingResult,
};
use crate::{
    Transfer, TransferReport,
    transfer_threads::{TransferKey, run_transfer},
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{Tier, TierError},
};
use std::sync::Arc;

/// Blobs in one call.
pub(super) const UPLOAD_BATCH_LEN_MAX: usize = 512;
/// Calls for one batch that the upstream refuses as a whole. They are enough to find two or three
/// bad blobs among 512. Where the upstream refuses all blobs, the rest waits as in an outage.
const SPLIT_CALLS_MAX: usize = 40;

#[derive(Clone)]
pub(super) struct BacklogUploader {
    pub(super) client: Arc<dyn Tier>,
    pub(super) source: Arc<dyn BacklogSource>,
    /// Bytes of the largest blob that is sent together with others.
    pub(super) small_bytes_max: u64,
}

impl BacklogUploader {
    /// Uploads items, and returns an outcome for each.
    pub(super) async fn upload(self, items: Vec<NumberedItem>) -> Vec<(u64, UploadOutcome)> {
        let Some((_, first)) = items.first() else { return Vec::new() };
        let (BacklogItem::Blob(digest) | BacklogItem::ActionResult { action: digest, .. }) =
            &**first;
        run_transfer(TransferKey::of_unknown_size(*digest), self.upload_here(items)).await
    }

    async fn upload_here(self, items: Vec<NumberedItem>) -> Vec<(u64, UploadOutcome)> {
        let (mut numbers, mut blobs) = (Vec::new(), Vec::new());
        let mut outcomes = Vec::with_capacity(items.len());
        for (number, item) in items {
            match &*item {
                BacklogItem::Blob(digest) => {
                    numbers.push(number);
                    blobs.push(*digest);
                }
                BacklogItem::ActionResult { instance, action } => {
                    let uploaded = self.upload_action_result(instance, *action).await;
                    outcomes.push((number, uploaded.err().unwrap_or(UploadOutcome::Stored)));
                }
            }
        }
        if !blobs.is_empty() {
            let uploaded = self.upload_blobs(&blobs).await;
            let failed = |error| vec![outcome_for_each(&error, blobs.len()); blobs.len()];
            outcomes.extend(numbers.into_iter().zip(uploaded.unwrap_or_else(failed)));
        }
        outcomes
    }

    /// Uploads the blobs of a result, then the result. The error is the outcome of the failure.
    async fn upload_action_result(
        &self,
        instance: &str,
        action: Digest,
    ) -> Result<(), UploadOutcome> {
        let stored = self.source.read_action_result(instance, action).await;
        let stored = stored.map_err(|error| store_error_outcome(&error))?;
        let PendingResult { result, blobs, written_at } =
            stored.ok_or(UploadOutcome::MissingLocally)?;
        for digests in blobs.chunks(UPLOAD_BATCH_LEN_MAX) {
            let outcomes = self.upload_blobs(digests).await;
            let outcomes = outcomes.map_err(|error| upstream_error_outcome(&error))?;
            let failure = outcomes.into_iter().find(|outcome| *outcome != UploadOutcome::Stored);
            failure.map_or(Ok(()), Err)?;
        }
        let written = self.client.put_delayed_result(instance, action, result, written_at).await;
        written.map_err(|error| upstream_error_outcome(&error))
    }

    /// Writes the blobs that the upstream lacks, or has corrupt. If it refuses a whole batch, each
    /// half is retried, so that one bad blob does not block the others.
    async fn upload_blobs(&self, blobs: &[Digest]) -> Result<Vec<UploadOutcome>, TierError> {
        let corrupt = self.source.find_corrupt_upstream(blobs);
        let transfer = Transfer::new(self.source.blobs(), &*self.client);
        let transfer = Transfer { small_bytes_max: self.small_bytes_max, ..transfer };
        let (mut outcomes, mut written) = (vec![UploadOutcome::Stored; blobs.len()], Vec::new());
        let (mut parts, mut calls) = (vec![Vec::from_iter(0..blobs.len())], 0);
        while let Some(part) = parts.pop() {
            calls += 1;
            let digests: Vec<Digest> = part.iter().map(|&at| blobs[at]).collect();
            let is_checked = |digest: &Digest| calls == 1 && !corrupt.contains(digest);
            let TransferReport { blobs: results, failure } =
                transfer.run(&digests, is_checked).await?;
            let mut rest = Vec::new();
            for (at, result) in part.into_iter().zip(results) {
                match result {
                    Some(Ok(is_written)) => written.extend(is_written.then_some(blobs[at])),
                    Some(Err(error)) => outcomes[at] = upstream_error_outcome(&error),
                    None => rest.push(at),
                }
            }
            let Some(error) = failure else { continue };
            let is_refused = matches!(upstream_error_outcome(&error), UploadOutcome::Refused(_));
            if is_refused && rest.len() > 1 && calls < SPLIT_CALLS_MAX {
                let second_half = rest.split_off(rest.len() / 2);
                parts.extend([second_half, rest]);
            } else {
                rest.iter().for_each(|&at| outcomes[at] = outcome_for_each(&error, rest.len()));
            }
        }
        if !written.is_empty() {
            self.source.mark_written_upstream(&written);
        }
        Ok(outcomes)
    }
}

/// The outcome for each of the `count` items of a call that failed as a whole. An upstream that
/// refuses a batch may still accept each of its items.
fn outcome_for_each(error: &TierError, count: usize) -> UploadOutcome {
    match upstream_error_outcome(error) {
        UploadOutcome::Refused(why) if count > 1 => failed_outcome(&why),
        other => other,
    }
}

fn failed_outcome(why: &str) -> UploadOutcome {
    UploadOutcome::Failed { why: why.to_owned(), retry_after: None }
}

fn upstream_error_outcome(error: &TierError) -> UploadOutcome {
    match error {
        TierError::Busy { retry_after, .. } => {
            UploadOutcome::Failed { why: error.to_string(), retry_after: *retry_after }
        }
        TierError::Full(_)
        | TierError::Unreachable(_)
        | TierError::TimedOut
        | TierError::Inconclusive(_) => failed_outcome(&error.to_string()),
        TierError::LocalStore(error) => store_error_outcome(error),
        // There is nothing left to do.
        TierError::Unsupported(_) => UploadOutcome::Stored,
        TierError::NotFound | TierError::Refused(_) | TierError::Corrupt(_) => {
            UploadOutcome::Refused(error.to_string())
        }
    }
}

fn store_error_outcome(error: &BlobError) -> UploadOutcome {
    match error {
        BlobError::NotFound(_) => UploadOutcome::MissingLocally,
        // Only this blob is unreadable, and another upload may repair it.
        BlobError::Mismatch(_)
        | BlobError::Incomplete(_)
        | BlobError::TooLarge { .. }
        | BlobError::Disk(_) => UploadOutcome::Refused(format!("this node's store: {error}")),
        BlobError::Overloaded | BlobError::Full | BlobError::Stopped | BlobError::Upstream(_) => {
            failed_outcome(&format!("this node's store: {error}"))
        }
    }
}
