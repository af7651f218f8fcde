//! Turns a request for blobs into new and joined fetches. It runs on the tier thread, or on a
//! transfer thread if the request has enough bytes.

use crate::{
    Batcher,
    tier::{
        context::TierContext,
        fetch::{self, SmallFetch},
        fetch_table::Admission,
        handle::{FetchOptions, FetchPhase, FetchSubscription, Reply},
    },
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{batches::split_into_batches, threads::current_thread},
};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use store::blob::Result;
use tokio::sync::watch;

/// A request for small blobs.
pub(crate) struct SmallRequest {
    pub(crate) digests: Vec<Digest>,
    pub(crate) options: FetchOptions,
    /// Whether the store needs only the blobs that are read often.
    pub(crate) is_read: bool,
}

/// Joins the fetch of a large blob, or runs it. The subscription is sent before any waiting.
pub(crate) async fn serve_large(
    context: TierContext,
    digest: Digest,
    options: FetchOptions,
    reply: Reply<FetchSubscription>,
) {
    let failed = |error: BlobError| watch::channel(FetchPhase::Failed(error)).1;
    let (subscription, started) = match context.table.admit_large(digest, options) {
        Admission::Start(phase, subscription) => (subscription, Some(phase)),
        Admission::Join(subscription) => {
            context.counters.fetches_joined.add(1);
            (subscription, None)
        }
        Admission::KnownAbsent => {
            context.counters.absence_cache_hits.add(1);
            (failed(BlobError::NotFound(digest)), None)
        }
        Admission::Refused(error) => (failed(error), None),
    };
    drop(reply.send(subscription));
    if let Some(phase) = started {
        let store = context.store.for_user(options.user);
        fetch::fetch_large(&TierContext { store, ..context }, digest, &phase).await;
    }
}

/// Fetches small blobs or joins their fetches, and returns one result for each.
pub(crate) async fn serve_small(
    context: &TierContext,
    batcher: &Batcher<SmallFetch>,
    SmallRequest { digests, options, is_read }: SmallRequest,
) -> Vec<Result<Bytes>> {
    let mut unshared = BTreeMap::<_, Vec<SmallFetch>>::new();
    let mut responses = Vec::with_capacity(digests.len());
    for digest in digests {
        let response = match context.table.admit_small(digest, options) {
            Admission::Start(answer, response) => {
                let is_stored = !is_read || is_read_often(context, &digest);
                let stored_for = is_stored.then_some(options.user);
                let fetch = SmallFetch { digest, stored_for, inconclusive: None, answer };
                // A request on a transfer thread has enough bytes for calls of its own.
                match (context.server_of(&digest), current_thread()) {
                    (Some(server), None) => batcher.add(server, fetch, digest.size()),
                    (server, _) => unshared.entry(server).or_default().push(fetch),
                }
                Ok(response)
            }
            Admission::Join(response) => {
                context.counters.fetches_joined.add(1);
                Ok(response)
            }
            Admission::KnownAbsent => {
                context.counters.absence_cache_hits.add(1);
                Err(BlobError::NotFound(digest))
            }
            Admission::Refused(error) => Err(error),
        };
        responses.push(async move {
            let mut response = response?;
            let ended = response.wait_for(Option::is_some).await;
            ended.ok().and_then(|blob| blob.clone()).unwrap_or(Err(BlobError::Stopped))
        });
    }
    let mut calls = Vec::new();
    let size = |fetch: &SmallFetch| fetch.digest.size();
    for fetches in unshared.into_values() {
        for batch in split_into_batches(fetches, size, context.properties.batch_bytes_max) {
            calls.push(fetch::fetch_small(context.clone(), batch, None));
        }
    }
    join_all(calls).await;
    join_all(responses).await
}

/// Whether to store a blob that is read. Always store a blob that the tier may evict.
fn is_read_often(context: &TierContext, digest: &Digest) -> bool {
    if !context.client.sharded().is_some_and(|tier| tier.keeps(digest)) {
        return true;
    }
    let was_read = context.table.history.was_read(digest);
    context.table.history.note_read(digest);
    was_read
}
