//! The loop over the tiers, which every read of a blob that the store lacks goes through.
//!
//! 1. Give each tier in turn the blobs that are still unavailable, if it can have them.
//! 2. Any other error of a blob, such as a full store, ends the search for that blob.
//! 3. A blob is `NotFound` only if no tier has failed.

use crate::TierHandle;
use base::{blob_error::BlobError, digest::Digest};
use futures_util::{FutureExt, TryFutureExt};
use store::blob::Result;

/// Returns the items that no tier has supplied. `visit` returns those that remain after one tier.
async fn visit_tiers<'a, Item, F: Future<Output = Result<Vec<Item>>>>(
    tiers: impl Iterator<Item = &'a TierHandle>,
    mut pending: Vec<Item>,
    digest_of: impl Fn(&Item) -> Digest,
    visit: impl Fn(&'a TierHandle, Vec<Item>) -> F,
) -> Result<Vec<Item>> {
    for tier in tiers {
        let skipped: Vec<Item> =
            pending.extract_if(.., |it| !tier.may_have(&digest_of(it))).collect();
        if !pending.is_empty() {
            pending = visit(tier, pending).await?;
        }
        pending.extend(skipped);
    }
    Ok(pending)
}

/// Replaces `answers`, one for each digest, with those of the tiers. `read` returns one answer for
/// each digest that it gets, in order.
pub(super) async fn search_tiers<'a, T, F: Future<Output = Result<Vec<Result<T>>>>>(
    tiers: impl Iterator<Item = &'a TierHandle>,
    digests: &[Digest],
    answers: &mut [Result<T>],
    read: impl Fn(&'a TierHandle, Vec<Digest>) -> F,
) -> Result<()> {
    let all = digests.iter().copied().zip(answers);
    let pending: Vec<_> = all.filter(|(_, answer)| is_pending(answer)).collect();
    let visit = |tier, pending: Vec<_>| {
        let digests = pending.iter().map(|(digest, _)| *digest).collect();
        read(tier, digests).map_ok(|read| merge_answers(pending, read))
    };
    visit_tiers(tiers, pending, |(digest, _)| *digest, visit).await.map(drop)
}

/// Step 3. Returns those that are still pending.
fn merge_answers<T>(
    mut pending: Vec<(Digest, &mut Result<T>)>,
    read: Vec<Result<T>>,
) -> Vec<(Digest, &mut Result<T>)> {
    for ((_, answer), new) in pending.iter_mut().zip(read) {
        let has_failed = matches!(answer, Err(BlobError::Upstream(_)));
        if !(has_failed && matches!(new, Err(BlobError::NotFound(_)))) {
            **answer = new;
        }
    }
    pending.retain(|(_, answer)| is_pending(answer));
    pending
}

fn is_pending<T>(answer: &Result<T>) -> bool {
    answer.as_ref().is_err_and(is_unavailable)
}

/// Searches for a blob that the store has failed to supply with `error`.
pub(super) async fn search_tiers_for_one<'a, T, F: Future<Output = Result<T>>>(
    tiers: impl Iterator<Item = &'a TierHandle>,
    digest: Digest,
    error: BlobError,
    read: impl Fn(&'a TierHandle) -> F,
) -> Result<T> {
    let mut answers = [Err(error)];
    let read_one = |tier, _| read(tier).map(|answer| Ok(vec![answer]));
    search_tiers(tiers, &[digest], &mut answers, read_one).await?;
    let [answer] = answers;
    answer
}

/// Returns the digests that remain missing. `query` returns those that remain after one tier.
pub(super) async fn search_tiers_for_missing<'a, F: Future<Output = Result<Vec<Digest>>>>(
    tiers: impl Iterator<Item = &'a TierHandle>,
    missing: Vec<Digest>,
    query: impl Fn(&'a TierHandle, Vec<Digest>) -> F,
) -> Result<Vec<Digest>> {
    visit_tiers(tiers, missing, |digest| *digest, query).await
}

/// Whether the next tier may have the blob.
pub(super) const fn is_unavailable(error: &BlobError) -> bool {
    matches!(error, BlobError::NotFound(_) | BlobError::Upstream(_))
}
