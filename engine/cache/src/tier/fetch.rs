//! Fetches blobs from a tier: a large one is streamed into the store while readers follow it,
//! small ones come many at a time. No byte is handed out before it was hashed. Where the store has
//! no capacity for a large blob, its reader gets it directly, and hashes it. The first read from a
//! replica is [proxied](super::proxy) instead.

use crate::{
    CallInFlight,
    tier::{
        context::TierContext,
        fetch_table::{FetchResult, SmallResponse},
        handle::{FetchPhase, Reply},
    },
    transfer_threads::{TransferKey, run_transfer},
};
use base::{
    blob_error::BlobError,
    digest::{Digest, Hasher},
    tier::{TierError, TierResult, UnverifiedBlobStream, results::InlineOutputs},
};
use bytes::Bytes;
use futures_util::{
    future::{Either, select},
    stream::{ReadyChunks, StreamExt},
};
use proto::reapi::ActionResult;
use std::{pin::pin, time::Duration};
use store::{CacheFill, blob::Result, shard::StoreUser};
use tokio::sync::watch;

/// How often one fetch resumes after its stream broke.
pub(super) const RESUMES_MAX: u32 = 3;
/// Pieces that are sent to the store at once: each send wakes a core.
const WRITE_PIECES_MAX: usize = 8;

/// A small blob that requests wait for.
pub(crate) struct SmallFetch {
    pub(crate) digest: Digest,
    /// On whose behalf the blob is stored; `None` if it is only read.
    pub(crate) stored_for: Option<StoreUser>,
    /// Why an earlier call could not tell whether the tier has the blob.
    pub(crate) inconclusive: Option<TierError>,
    /// To the requests.
    pub(crate) answer: watch::Sender<SmallResponse>,
}

/// A fetch and what the tier has answered.
type AnsweredFetch = (SmallFetch, TierResult<Bytes>);

/// A received small blob, and its position in the batch.
type FetchedBlob = (usize, Digest, Bytes);

/// Streams one blob into the store. Ends early when its last subscriber has gone.
pub(crate) async fn fetch_large(
    context: &TierContext,
    digest: Digest,
    phase: &watch::Sender<FetchPhase>,
) {
    let mut fetch = pin!(fetch_into_store(context, digest, phase));
    let fetched = loop {
        if let Either::Left((fetched, _)) = select(&mut fetch, pin!(phase.closed())).await {
            break fetched;
        }
        if context.table.abandon(&digest, phase) {
            context.counters.abandoned.add(1);
            return;
        }
    };
    if fetched.is_ok() {
        mark_spare(context, vec![digest]);
    }
    record_end(context, digest, fetched.as_ref().err());
    if let Err(error) = fetched {
        let error = context.blob_error(digest, error);
        // A subscriber that already reads gets the error from the partial blob.
        phase.send_modify(|phase| {
            if matches!(phase, FetchPhase::Requested) {
                *phase = FetchPhase::Failed(error);
            }
        });
    }
}

async fn fetch_into_store(
    context: &TierContext,
    digest: Digest,
    phase: &watch::Sender<FetchPhase>,
) -> TierResult<()> {
    let mut fill: Option<CacheFill> = None;
    let receive = async {
        let mut read = ResumableRead::start(context, digest).await?;
        while let Some(pieces) = read.next().await? {
            let fill = match &mut fill {
                Some(fill) => fill,
                empty => {
                    let started = empty.insert(context.store.start_fill(digest)?);
                    phase.send_replace(FetchPhase::Receiving(started.partial_blob()));
                    started
                }
            };
            fill.write(pieces).await.map_err(|error| store_error(context, error, digest))?;
        }
        Ok(())
    };
    match (receive.await, fill) {
        (Ok(()), Some(fill)) => {
            fill.finish().await.map_err(|error| store_error(context, error, digest))
        }
        (Ok(()), None) => Err(report_corrupt(context, digest)),
        (Err(TierError::Corrupt(_)), Some(fill)) => {
            // Readers that follow the blob learn that it is corrupt, and not that a retry may help.
            fill.abort_as_invalid().await;
            Err(TierError::Corrupt(digest))
        }
        (Err(error), _) => Err(error),
    }
}

/// Streams a blob to one reader, which hashes it, and stores nothing.
pub(crate) async fn stream_to_reader(
    context: &TierContext,
    digest: Digest,
    reader: &async_channel::Sender<Result<Bytes>>,
) {
    let send = async {
        let mut read = ResumableRead::start(context, digest).await?;
        while read.received < digest.size() {
            for piece in read.next().await?.unwrap_or_default() {
                if reader.send(Ok(piece)).await.is_err() {
                    context.counters.abandoned.add(1);
                    return Ok(());
                }
            }
        }
        context.counters.count_fetched(digest);
        Ok(())
    };
    if let Err(error) = send.await {
        // The reader may be gone.
        drop(reader.send(Err(context.blob_error(digest, error))).await);
    }
}

/// A read that resumes where its stream breaks, and checks the size of the blob.
struct ResumableRead<'a> {
    context: &'a TierContext,
    digest: Digest,
    stream: ReadyChunks<UnverifiedBlobStream>,
    received: u64,
    resumes: u32,
    /// The error that followed the last pieces.
    error: Option<TierError>,
}

impl<'a> ResumableRead<'a> {
    async fn start(context: &'a TierContext, digest: Digest) -> TierResult<Self> {
        let stream = context.client.read(digest, 0).await?.ready_chunks(WRITE_PIECES_MAX);
        Ok(Self { context, digest, stream, received: 0, resumes: 0, error: None })
    }

    /// The next pieces; `None` after the last one.
    async fn next(&mut self) -> TierResult<Option<Vec<Bytes>>> {
        let (context, digest) = (self.context, self.digest);
        loop {
            let is_whole = self.received == digest.size();
            match self.error.take() {
                Some(TierError::Corrupt(_)) if is_whole => break,
                // An error after the last byte does not matter.
                Some(_) if is_whole => return Ok(None),
                Some(error) if error.is_retryable() && self.resumes < RESUMES_MAX => {
                    self.resumes += 1;
                    context.counters.resumed.add(1);
                    let rest = context.client.read(digest, self.received).await?;
                    self.stream = rest.ready_chunks(WRITE_PIECES_MAX);
                }
                Some(error) => return Err(error),
                None => {}
            }
            let (ready, mut pieces) = (self.stream.next().await, Vec::new());
            let has_ended = ready.is_none();
            let mut ready = ready.into_iter().flatten();
            self.error = ready.try_for_each(|piece| piece.map(|piece| pieces.push(piece))).err();
            let length: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
            self.received += length;
            if self.received > digest.size() || (has_ended && !is_whole) {
                break;
            } else if length > 0 {
                return Ok(Some(pieces));
            } else if is_whole && self.error.is_none() {
                return Ok(None);
            }
        }
        Err(report_corrupt(context, digest))
    }
}

fn store_error(context: &TierContext, error: BlobError, digest: Digest) -> TierError {
    match error {
        BlobError::Mismatch(_) => report_corrupt(context, digest),
        other => TierError::LocalStore(other),
    }
}

/// Tells the resilient client of corrupt bytes that were found here. It counts by itself those that
/// come as an error.
fn report_corrupt(context: &TierContext, digest: Digest) -> TierError {
    context.client.report_corrupt_blob();
    TierError::Corrupt(digest)
}

fn digests_of(fetches: &[SmallFetch]) -> Vec<Digest> {
    fetches.iter().map(|fetch| fetch.digest).collect()
}

/// Fetches small blobs in one call, and from further servers those that it does not supply.
pub(crate) async fn fetch_small(
    context: TierContext,
    fetches: Vec<SmallFetch>,
    shared_call: Option<CallInFlight>,
) {
    let key = TransferKey::of(fetches.iter().map(|fetch| &fetch.digest));
    run_transfer(key, async move {
        let (answered, open) = read_small(&context, fetches).await;
        finish_fetches(&context, answered).await;
        // The next call to this server does not wait for the search at other servers.
        drop(shared_call);
        fetch_elsewhere(&context, open).await;
    })
    .await;
}

/// Returns the answered fetches, and those for further servers.
async fn read_small(
    context: &TierContext,
    fetches: Vec<SmallFetch>,
) -> (Vec<AnsweredFetch>, Vec<SmallFetch>) {
    let read = context.client.read_many(digests_of(&fetches)).await;
    let (mut answered, mut open) = (Vec::new(), Vec::new());
    for (fetch, answer) in with_answers(fetches, read) {
        match answer {
            Err(TierError::NotFound) if context.client.sharded().is_some() => open.push(fetch),
            Err(error @ TierError::Inconclusive(_)) => {
                open.push(SmallFetch { inconclusive: Some(error), ..fetch });
            }
            answer => answered.push((fetch, answer)),
        }
    }
    (answered, open)
}

/// Fetches the blobs that their first server did not supply.
async fn fetch_elsewhere(context: &TierContext, fetches: Vec<SmallFetch>) {
    let read = match context.client.sharded().filter(|_| !fetches.is_empty()) {
        Some(tier) => Ok(tier.read_elsewhere(digests_of(&fetches)).await),
        None => Err(TierError::NotFound),
    };
    let mut answered = with_answers(fetches, read);
    for (fetch, answer) in &mut answered {
        if let (Some(error), Err(TierError::NotFound)) = (fetch.inconclusive.take(), &*answer) {
            *answer = Err(error);
        }
    }
    finish_fetches(context, answered).await;
}

/// The answer to each fetch. If the call failed, all have its error.
fn with_answers(
    fetches: Vec<SmallFetch>,
    answers: TierResult<Vec<TierResult<Bytes>>>,
) -> Vec<AnsweredFetch> {
    let mut answers = answers.unwrap_or_else(|error| vec![Err(error); fetches.len()]);
    answers.resize_with(fetches.len(), || Err(TierError::incomplete_response()));
    fetches.into_iter().zip(answers).collect()
}

/// Answers the requests that wait for these blobs.
async fn finish_fetches(context: &TierContext, fetches: Vec<AnsweredFetch>) {
    let are_right = store_and_check(context, &fetches).await;
    for ((fetch, answer), is_right) in fetches.into_iter().zip(are_right) {
        let digest = fetch.digest;
        let answer = match answer {
            Ok(_) if !is_right => Err(report_corrupt(context, digest)),
            answer => answer,
        };
        record_end(context, digest, answer.as_ref().err());
        fetch.answer.send_replace(Some(answer.map_err(|error| context.blob_error(digest, error))));
    }
}

/// Stores the blobs that are to be stored. Returns for each answer whether it has the right bytes.
async fn store_and_check(context: &TierContext, fetches: &[AnsweredFetch]) -> Vec<bool> {
    let mut are_right = vec![false; fetches.len()];
    let (mut unchecked, mut by_user) = (Vec::new(), Vec::<(StoreUser, Vec<FetchedBlob>)>::new());
    for (at, (fetch, answer)) in fetches.iter().enumerate() {
        let Ok(bytes) = answer else { continue };
        let blob = (at, fetch.digest, bytes.clone());
        match (fetch.stored_for, by_user.last_mut()) {
            (None, _) => unchecked.push(blob),
            (Some(user), Some((last, blobs))) if user == *last => blobs.push(blob),
            (Some(user), _) => by_user.push((user, vec![blob])),
        }
    }
    for (user, stored) in by_user {
        let blobs = stored.iter().map(|(_, digest, bytes)| (*digest, bytes.clone()));
        let outcomes = context.store.for_user(user).put_many(blobs.collect()).await;
        let outcomes = outcomes.unwrap_or_else(|error| vec![Err(error); stored.len()]);
        let mut kept = Vec::with_capacity(stored.len());
        for (blob, outcome) in stored.into_iter().zip(outcomes) {
            match outcome {
                Ok(()) => {
                    are_right[blob.0] = true;
                    kept.push(blob.1);
                }
                Err(BlobError::Mismatch(_)) => {}
                // The requests get the bytes even where the store is too full to keep them.
                Err(error) => {
                    tracing::debug!(%error, "the store did not keep a fetched blob");
                    unchecked.push(blob);
                }
            }
        }
        mark_spare(context, kept);
    }
    for (at, is_right) in check_each(&unchecked) {
        are_right[at] = is_right;
    }
    are_right
}

/// Hashes the received bytes in parallel lanes. Returns each position, and whether they are right.
fn check_each(blobs: &[FetchedBlob]) -> Vec<(usize, bool)> {
    let hashers = blobs.iter().map(|(_, digest, _)| Hasher::new(digest.function()));
    let mut hashers: Vec<Hasher> = hashers.collect();
    Hasher::update_each(hashers.iter_mut().zip(blobs.iter().map(|(_, _, bytes)| &bytes[..])));
    let found = blobs.iter().zip(Hasher::finish_each(hashers));
    found.map(|((at, digest, _), found)| (*at, found == *digest)).collect()
}

/// Marks the blobs that the tier keeps, so that they are evicted first unless they are used again.
fn mark_spare(context: &TierContext, mut stored: Vec<Digest>) {
    stored.retain(|digest| context.client.sharded().is_some_and(|tier| tier.keeps(digest)));
    if !stored.is_empty() {
        context.store.mark_spare(stored);
    }
}

/// Reads an action result. A caller with `patience` gets an error when that has passed. The call
/// goes on, so that the circuit breaker sees how it ends.
pub(crate) async fn fetch_action_result(
    context: &TierContext,
    instance: &str,
    action: Digest,
    inline: Option<InlineOutputs>,
    patience: Option<Duration>,
    reply: Reply<Result<Option<ActionResult>>>,
) {
    let mut call = context.client.get_action_result(instance, action, inline.as_ref());
    let answer = match patience {
        None => Ok((&mut call).await),
        Some(patience) => tokio::time::timeout(patience, &mut call).await,
    };
    let unknown = |why: TierError| Err(BlobError::Upstream(why.to_string().into()));
    match answer {
        Ok(Err(TierError::Unsupported(_))) if patience.is_none() => drop(reply.send(Ok(None))),
        Ok(Err(error @ TierError::Unsupported(_))) => drop(reply.send(unknown(error))),
        Ok(answer) => drop(reply.send(answer.map_err(|error| context.blob_error(action, error)))),
        Err(_) => {
            drop(reply.send(unknown(TierError::TimedOut)));
            drop(call.await);
        }
    }
}

/// Counts a fetch, and removes it from the table.
fn record_end(context: &TierContext, digest: Digest, error: Option<&TierError>) {
    let result = match error {
        None => {
            context.counters.count_fetched(digest);
            FetchResult::Fetched
        }
        Some(TierError::NotFound) => {
            context.counters.absent.add(1);
            FetchResult::Absent
        }
        Some(TierError::Corrupt(_)) => {
            context.counters.corrupt.add(1);
            tracing::error!(tier = context.client.name(), %digest, "a tier sent a corrupt blob");
            FetchResult::Corrupt
        }
        Some(_) => FetchResult::Unknown,
    };
    context.table.finish(digest, result);
}
