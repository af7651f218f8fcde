//! Queries which blobs a tier lacks. Small requests share calls, by server.

use crate::{Batcher, CallInFlight, tier::context::TierContext};
use base::{blob_error::BlobError, digest::Digest};
use std::collections::{BTreeMap, HashSet};
use store::blob::Result;
use tokio::sync::oneshot;

/// Requests for more blobs are worth calls of their own.
const COMBINED_BLOBS_MAX: usize = 64;
/// Bytes of a digest.
const DIGEST_BYTES: u64 = 40;
/// Bytes of digests in one call.
pub(crate) const PRESENCE_CALL_BYTES_MAX: u64 = 10_000 * DIGEST_BYTES;

/// A query for blobs of one server.
pub(crate) struct PresenceQuery {
    digests: Vec<Digest>,
    /// Gets those that are missing.
    reply: oneshot::Sender<Result<Vec<Digest>>>,
}

/// Returns the digests that the tier lacks. Those that are corrupt there count as missing.
pub(crate) async fn find_missing(
    context: &TierContext,
    batcher: &Batcher<PresenceQuery>,
    mut digests: Vec<Digest>,
) -> Result<Vec<Digest>> {
    let corrupt: HashSet<Digest> = context.table.find_corrupt(&digests).into_iter().collect();
    let corrupt: Vec<Digest> = digests.extract_if(.., |digest| corrupt.contains(digest)).collect();
    let mut absent = context.table.find_absent(&digests);
    let mut missing = Vec::new();
    let mut by_server = BTreeMap::<_, Vec<Digest>>::new();
    for digest in &digests {
        let server = (digests.len() <= COMBINED_BLOBS_MAX).then(|| context.server_of(digest));
        by_server.entry(server.flatten()).or_default().push(*digest);
    }
    let mut responses = Vec::new();
    // The query with a call of its own comes last, so that the others do not wait for it.
    for (server, digests) in by_server.into_iter().rev() {
        let Some(server) = server else {
            missing = query(context, digests).await?;
            continue;
        };
        let (reply, response) = oneshot::channel();
        let bytes = digests.len() as u64 * DIGEST_BYTES;
        batcher.add(server, PresenceQuery { digests, reply }, bytes);
        responses.push(response);
    }
    for response in responses {
        missing.extend(response.await.map_err(|_| BlobError::Stopped)??);
    }
    missing.iter().for_each(|digest| _ = absent.remove(digest));
    absent.into_iter().for_each(|digest| context.table.mark_reported(digest));
    Ok([missing, corrupt].concat())
}

async fn query(context: &TierContext, digests: Vec<Digest>) -> Result<Vec<Digest>> {
    let first = digests[0];
    context.client.find_missing(digests).await.map_err(|error| context.blob_error(first, error))
}

/// Sends these queries in one call. In a cluster, one whose blobs are all found does not wait for
/// the others.
pub(crate) async fn query_together(
    context: TierContext,
    queries: Vec<PresenceQuery>,
    _call: CallInFlight,
) {
    let digests: Vec<Digest> = queries.iter().flat_map(|query| &query.digests).copied().collect();
    let owners = queries.iter().enumerate().flat_map(|(at, query)| vec![at; query.digests.len()]);
    let owners: Vec<usize> = owners.collect();
    let mut open: Vec<_> = queries.into_iter().map(Some).collect();
    let mut found = |position: usize| {
        let query = &mut open[owners[position]];
        query.iter_mut().for_each(|query| query.digests.retain(|one| *one != digests[position]));
        if let Some(query) = query.take_if(|query| query.digests.is_empty()) {
            // The caller may be gone.
            drop(query.reply.send(Ok(Vec::new())));
        }
    };
    let outcome = if let Some(tier) = context.client.sharded() {
        let outcome = tier.find_each(&digests, &mut found).await;
        outcome.map_err(|error| context.blob_error(digests[0], error))
    } else {
        query(&context, digests.clone()).await.map(|missing| {
            let missing: HashSet<Digest> = missing.into_iter().collect();
            (0..digests.len()).filter(|at| !missing.contains(&digests[*at])).for_each(found);
        })
    };
    for PresenceQuery { digests, reply } in open.into_iter().flatten() {
        drop(reply.send(outcome.clone().map(|()| digests)));
    }
}
