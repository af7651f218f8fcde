//! Turns a request for blobs into new and joined fetches. It runs on the tier thread, or on a
//! transfer thread if the request has enough bytes.

use crate::{
    split_into_batches,
    tier::{
        fetch::{self, SmallFetch},
        fetch_table::Admission,
        handle::{FetchOptions, FetchPhase, FetchSubscription, Reply},
        request_loop::TierContext,
    },
};
use base::digest::Digest;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use std::collections::BTreeMap;
use store::blob::{BlobError, Result};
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

/// Returns the fetches that the caller has to run, and a future that replies once these and the
/// joined ones have ended.
pub(crate) fn admit_small(
    context: &TierContext,
    SmallRequest { digests, options, is_read }: SmallRequest,
    reply: Reply<Vec<Result<Bytes>>>,
) -> (Vec<SmallFetch>, impl Future<Output = ()> + Send + use<>) {
    let mut fetches = Vec::new();
    let mut responses = Vec::with_capacity(digests.len());
    for digest in digests {
        let response = match context.table.admit_small(digest, options) {
            Admission::Start(answer, response) => {
                let is_stored = !is_read || is_read_often(context, &digest);
                let stored_for = is_stored.then_some(options.user);
                fetches.push(SmallFetch { digest, stored_for, inconclusive: None, answer });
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
    (fetches, async move { drop(reply.send(join_all(responses).await)) })
}

/// Serves a request with calls of its own, which other requests do not share.
pub(crate) async fn serve_small(
    context: TierContext,
    request: SmallRequest,
    reply: Reply<Vec<Result<Bytes>>>,
) {
    let (fetches, respond) = admit_small(&context, request, reply);
    let mut by_server = BTreeMap::<_, Vec<SmallFetch>>::new();
    for fetch in fetches {
        let server = context.client.sharded().and_then(|tier| tier.server_of(&fetch.digest));
        by_server.entry(server).or_default().push(fetch);
    }
    let mut calls = Vec::new();
    for fetches in by_server.into_values() {
        for batch in into_batches(&context, fetches) {
            calls.push(async {
                let open = fetch::fetch_small(&context, batch).await;
                fetch::fetch_elsewhere(&context, open).await;
            });
        }
    }
    join(join_all(calls), respond).await;
}

/// Divides fetches into the calls that the tier accepts.
pub(crate) fn into_batches(
    context: &TierContext,
    fetches: Vec<SmallFetch>,
) -> Vec<Vec<SmallFetch>> {
    split_into_batches(fetches, |fetch| fetch.digest.size(), context.client.batch_bytes_max())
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
