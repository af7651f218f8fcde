//! Writes blobs from memory to a tier. Small requests share calls, so that a distant upstream takes
//! many of them in one round trip.

use crate::{
    Batcher, MemoryBlobs,
    tier::{batcher::CallInFlight, context::TierContext, handle::Reply},
};
use base::{blob_error::BlobError, digest::Digest, tier::threads::current_thread};
use bytes::Bytes;
use store::blob::Result;
use tokio::sync::oneshot;

/// The blobs of one request.
pub(crate) struct SmallWrite {
    blobs: Vec<(Digest, Bytes)>,
    reply: Reply<Vec<Result<()>>>,
}

/// Returns one result for each blob.
pub(crate) async fn write(
    context: &TierContext,
    batcher: &Batcher<SmallWrite>,
    blobs: Vec<(Digest, Bytes)>,
) -> Result<Vec<Result<()>>> {
    let server = blobs.first().and_then(|(digest, _)| context.server_of(digest));
    // A request on a transfer thread has enough bytes for calls of its own.
    let (Some(server), None) = (server, current_thread()) else {
        return Ok(send(context, blobs).await);
    };
    let bytes = blobs.iter().map(|(digest, _)| digest.size()).sum();
    let (reply, results) = oneshot::channel();
    batcher.add(server, SmallWrite { blobs, reply }, bytes);
    results.await.map_err(|_| BlobError::Stopped)
}

pub(crate) async fn write_together(
    context: TierContext,
    writes: Vec<SmallWrite>,
    _call: CallInFlight,
) {
    let blobs = writes.iter().flat_map(|write| &write.blobs).cloned().collect();
    let mut results = send(&context, blobs).await.into_iter();
    for SmallWrite { blobs, reply } in writes {
        drop(reply.send(results.by_ref().take(blobs.len()).collect()));
    }
}

async fn send(context: &TierContext, blobs: Vec<(Digest, Bytes)>) -> Vec<Result<()>> {
    let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
    context.write(&MemoryBlobs(blobs.into_iter().collect()), &digests, false).await
}
