//! The loop over the tiers, which every read of a blob that the store lacks goes through.
//!
//! 1. Give each tier in turn the blobs that are still unavailable, if it can have them.
//! 2. Any other error of a blob, such as a full store, ends the search for that blob.
//! 3. A blob is `NotFound` only if no tier has failed.

use crate::TierHandle;
use base::{blob_error::BlobError, digest::Digest};
use futures_util::{FutureExt, TryFutureExt};
use std::collections::HashSet;
use store::blob::Result;

/// Replaces `answers`, one for each digest, with those of the tiers. `read` returns one answer for
/// each digest that it gets, in order.
pub(super) async fn search_tiers<'a, T, F: Future<Output = Result<Vec<Result<T>>>>>(
    tiers: impl Iterator<Item = &'a TierHandle>,
    digests: &[Digest],
    answers: &mut [Result<T>],
    read: impl Fn(&'a TierHandle, Vec<Digest>) -> F,
) -> Result<()> {
    for tier in tiers {
        let is_wanted = |at: &usize| {
            answers[*at].as_ref().is_err_and(is_unavailable) && tier.may_have(&digests[*at])
        };
        let wanted: Vec<usize> = (0..answers.len()).filter(is_wanted).collect();
        if wanted.is_empty() {
            continue;
        }
        let read = read(tier, wanted.iter().map(|at| digests[*at]).collect()).await?;
        for (at, answer) in wanted.into_iter().zip(read) {
            let has_failed = matches!(answers[at], Err(BlobError::Upstream(_)));
            if !(has_failed && matches!(answer, Err(BlobError::NotFound(_)))) {
                answers[at] = answer;
            }
        }
    }
    Ok(())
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
    let mut answers: Vec<_> = missing.iter().map(|it| Err(BlobError::NotFound(*it))).collect();
    let read = |tier, digests: Vec<Digest>| {
        query(tier, digests.clone()).map_ok(move |remaining| {
            let remaining: HashSet<Digest> = remaining.into_iter().collect();
            let answer =
                |it| if remaining.contains(&it) { Err(BlobError::NotFound(it)) } else { Ok(()) };
            digests.into_iter().map(answer).collect()
        })
    };
    search_tiers(tiers, &missing, &mut answers, read).await?;
    Ok(missing.into_iter().zip(answers).filter(|it| it.1.is_err()).map(|it| it.0).collect())
}

/// Whether the next tier may have the blob.
pub(super) const fn is_unavailable(error: &BlobError) -> bool {
    matches!(error, BlobError::NotFound(_) | BlobError::Upstream(_))
}
