//! Large blobs as lists of chunks: a client that has most chunks fetches or sends only the others.
//!
//! It gets such a list by GetChunkMapping and sends one by RegisterChunkMapping. Clients that know
//! REAPI up to 2.12 call SplitBlob and SpliceBlob, whose lists are one message.
//!
//! To read, cut and hash a large blob takes seconds, so it is done on threads that may block. Of
//! several clients that ask for the same blob one has it split, and the others get its answer.

use crate::services::ServiceContext;
use base::{
    blob_error::BlobError,
    chunking::ChunkingFunction,
    digest::Digest,
    shared_lock::{SharedLock, SharedLockGuard},
    single_flight::{Joined, SingleFlight},
    trace,
};
use builds::blocking::run_blocking;
use cache::{
    Result as BlobResult,
    chunks::{CHUNKS_MAX, ChunkList, ChunkedBlobs, can_be_split},
};
use futures_lite::future::block_on;
use net::auth::{Permission, RequestHead};
use proto::reapi::{
    GetChunkMappingRequest, GetChunkMappingResponse, RegisterChunkMappingRequest,
    RegisterChunkMappingResponse, SpliceBlobRequest, SpliceBlobResponse, SplitBlobRequest,
    SplitBlobResponse, chunking_function::Value as WireFunction,
};
use protocol::{
    error_status::{blob_status, missing_chunks_status, read_status, too_large_status},
    reapi::{digest_to_proto, parse_digest, parse_digest_function},
};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tonic::{Status, Streaming};

/// Blobs that are split at the same time, and as many that are spliced.
const JOBS_MAX: usize = 4;
/// Blobs with a running or waiting job, and requests that wait for one such job. Further requests
/// only wait for a free slot.
const WAITING_MAX: usize = 10_000;
/// Chunks in one message of GetChunkMapping: less than 1 MiB.
const CHUNKS_PER_MESSAGE: usize = 10_000;

/// The long-running jobs of all cores.
#[derive(Default)]
pub struct ChunkJobs {
    splits: Arc<JobQueue>,
    splices: Arc<JobQueue>,
}

struct JobQueue {
    flights: SharedLock<SingleFlight<Digest, ()>>,
    slots: Arc<Semaphore>,
}

impl Default for JobQueue {
    fn default() -> Self {
        let flights = SharedLock::new(SingleFlight::new(WAITING_MAX, WAITING_MAX));
        Self { flights, slots: Arc::new(Semaphore::new(JOBS_MAX)) }
    }
}

impl JobQueue {
    fn flights(&self) -> SharedLockGuard<'_, SingleFlight<Digest, ()>> {
        self.flights.lock()
    }
}

/// Wakes the requests that wait for the job of a blob when it is dropped.
struct Flight(Arc<JobQueue>, Digest);

impl Drop for Flight {
    fn drop(&mut self) {
        self.0.flights().finish(&self.1, &());
    }
}

/// The right to run a job.
type Turn = (Option<Flight>, Option<OwnedSemaphorePermit>);

/// Waits for an earlier job for the same blob, then for a free slot. The outcome is not shared,
/// because it depends on the request and its instance: the caller looks into the cache again.
async fn wait_for_turn(queue: &Arc<JobQueue>, blob: Digest) -> Turn {
    let (reply, finished) = oneshot::channel();
    let is_first = matches!(queue.flights().join(blob, reply), Joined::First);
    let flight = is_first.then(|| Flight(queue.clone(), blob));
    if !is_first {
        _ = finished.await;
    }
    (flight, queue.slots.clone().acquire_owned().await.ok())
}

/// Runs a job on a thread that may block. It goes on if the client leaves: the next one who asks
/// gets its result.
async fn run_job<T: Send + 'static, F: Future<Output = BlobResult<T>>>(
    context: &ServiceContext,
    turn: Turn,
    job: impl FnOnce() -> F + Send + 'static,
) -> BlobResult<T> {
    let span = trace::sampled_context();
    let work = move || {
        let _turn = turn;
        block_on(trace::in_context(span, job()))
    };
    run_blocking(&context.control_runtime, work).await.unwrap_or(Err(BlobError::Stopped))
}

pub(super) async fn split_blob(
    context: &ServiceContext,
    head: RequestHead<'_>,
    request: SplitBlobRequest,
) -> Result<SplitBlobResponse, Status> {
    let request = GetChunkMappingRequest {
        instance_name: request.instance_name,
        blob_digest: request.blob_digest,
        digest_function: request.digest_function,
        chunking_function: request.chunking_function,
    };
    let list = find_or_make_chunks(context, head, request).await?;
    Ok(SplitBlobResponse {
        chunk_digests: list.chunks.iter().map(digest_to_proto).collect(),
        chunking_function: chunking_function_to_proto(list.function),
    })
}

/// The chunks of a blob, which is split if that was not done before.
pub(super) async fn find_or_make_chunks(
    context: &ServiceContext,
    head: RequestHead<'_>,
    request: GetChunkMappingRequest,
) -> Result<ChunkList, Status> {
    let blobs = context.cas_for(head, &request.instance_name, Permission::Read)?;
    let digest_function = parse_digest_function(request.digest_function)?;
    let blob = parse_digest(request.blob_digest.as_ref(), digest_function)?;
    if !blobs.find_missing(vec![blob]).await.map_err(blob_status)?.is_empty() {
        return Err(read_status(BlobError::NotFound(blob)));
    }
    let requested = parse_chunking_function(request.chunking_function);
    let chunked = ChunkedBlobs::new(blobs);
    if let Some(list) = chunked.find(blob, requested).await.map_err(blob_status)? {
        return Ok(list);
    }
    let function = requested.unwrap_or(ChunkingFunction::ALL[0]);
    if blob.size() <= *function.chunk_bytes().end() {
        let chunks = Vec::from_iter((!blob.is_empty()).then_some(blob));
        return Ok(ChunkList { chunks, function: Some(function) });
    }
    if !can_be_split(blob, function) {
        return Err(no_chunks_status(blob, "it would have too many chunks"));
    }
    if !chunked.may_split() {
        return Err(no_chunks_status(blob, "the caller may not write them to the upstream"));
    }
    let turn = wait_for_turn(&context.chunk_jobs.splits, blob).await;
    if let Some(list) = chunked.find(blob, requested).await.map_err(blob_status)? {
        return Ok(list);
    }
    context.charge_bytes(head, blob.size())?;
    let chunked = chunked.for_other_threads();
    let split = move || async move { chunked.split(blob, function).await };
    run_job(context, turn, split).await.map_err(|error| match error {
        BlobError::Full => no_chunks_status(blob, "the store has no space for the chunks"),
        BlobError::Upstream(_) => no_chunks_status(blob, "the upstream did not take them"),
        error => blob_status(error),
    })
}

/// Clients then read the blob as a whole.
fn no_chunks_status(blob: Digest, why: &str) -> Status {
    Status::not_found(format!("{blob} can't be split: {why}. Read the whole blob instead"))
}

pub(super) async fn splice_blob(
    context: &ServiceContext,
    head: RequestHead<'_>,
    request: SpliceBlobRequest,
) -> Result<SpliceBlobResponse, Status> {
    let blobs = context.cas_for(head, &request.instance_name, Permission::WriteCas)?;
    let digest_function = parse_digest_function(request.digest_function)?;
    let blob = parse_digest(request.blob_digest.as_ref(), digest_function)?;
    let (count, size_max) = (request.chunk_digests.len(), context.blob_bytes_max());
    if count > CHUNKS_MAX {
        let message = format!("the blob has {count} chunks, and the limit is {CHUNKS_MAX}");
        return Err(Status::invalid_argument(message));
    }
    if blob.size() > size_max {
        return Err(too_large_status(blob.size(), size_max));
    }
    let chunks = request.chunk_digests.iter();
    let chunks = chunks.map(|chunk| parse_digest(Some(chunk), digest_function));
    let mut chunks: Vec<Digest> = chunks.collect::<Result<_, _>>()?;
    chunks.retain(|chunk| !chunk.is_empty());
    let bytes = chunks.iter().fold(0_u64, |sum, chunk| sum.saturating_add(chunk.size()));
    if bytes != blob.size() {
        let message = format!("the chunks total {bytes} bytes, but the blob has {}", blob.size());
        return Err(Status::invalid_argument(message));
    }
    let response = SpliceBlobResponse { blob_digest: Some(digest_to_proto(&blob)) };
    if blobs.is_already_stored(blob).await.map_err(blob_status)? {
        ChunkedBlobs::new(blobs).release(chunks);
        return Ok(response);
    }
    let turn = wait_for_turn(&context.chunk_jobs.splices, blob).await;
    if blobs.is_already_stored(blob).await.map_err(blob_status)? {
        return Ok(response);
    }
    context.charge_bytes(head, blob.size())?;
    let list = ChunkList { chunks, function: parse_chunking_function(request.chunking_function) };
    let chunked = ChunkedBlobs::new(blobs);
    let chunked = chunked.for_other_threads();
    let splice = move || async move { chunked.splice(blob, list).await };
    let missing = run_job(context, turn, splice).await.map_err(blob_status)?;
    if missing.is_empty() { Ok(response) } else { Err(missing_chunks_status(&missing)) }
}

/// Collects the list that a client sends in pieces. The blob is stored when all have arrived.
pub(super) async fn register_chunk_mapping(
    context: &ServiceContext,
    head: RequestHead<'_>,
    mut requests: Streaming<RegisterChunkMappingRequest>,
) -> Result<RegisterChunkMappingResponse, Status> {
    let Some(first) = requests.message().await? else {
        return Err(Status::invalid_argument("the request has no message"));
    };
    let mut splice = SpliceBlobRequest {
        instance_name: first.instance_name,
        blob_digest: first.blob_digest,
        chunk_digests: first.chunk_digests,
        digest_function: first.digest_function,
        chunking_function: first.chunking_function,
    };
    // A list that is longer is refused below, without the rest of it.
    while splice.chunk_digests.len() <= CHUNKS_MAX
        && let Some(mut next) = requests.message().await?
    {
        splice.chunk_digests.append(&mut next.chunk_digests);
    }
    let SpliceBlobResponse { blob_digest } = splice_blob(context, head, splice).await?;
    Ok(RegisterChunkMappingResponse { blob_digest })
}

/// The messages that together have all chunks. There is always one, for the function.
pub(super) fn mapping_messages(list: ChunkList) -> impl Iterator<Item = GetChunkMappingResponse> {
    let count = list.chunks.len().div_ceil(CHUNKS_PER_MESSAGE).max(1);
    (0..count).map(move |number| {
        let chunks = list.chunks.iter().skip(number * CHUNKS_PER_MESSAGE).take(CHUNKS_PER_MESSAGE);
        let function = if number == 0 { list.function } else { None };
        GetChunkMappingResponse {
            chunk_digests: chunks.map(digest_to_proto).collect(),
            chunking_function: chunking_function_to_proto(function),
        }
    })
}

fn chunking_function_to_proto(function: Option<ChunkingFunction>) -> i32 {
    let function = match function {
        None => WireFunction::Unknown,
        Some(ChunkingFunction::FastCdc2020) => WireFunction::FastCdc2020,
        Some(ChunkingFunction::RepMaxCdc) => WireFunction::RepMaxCdc,
    };
    function as i32
}

/// `None` for any function. REAPI lets a node answer with another one than it was asked for.
fn parse_chunking_function(wire: i32) -> Option<ChunkingFunction> {
    match WireFunction::try_from(wire) {
        Ok(WireFunction::FastCdc2020) => Some(ChunkingFunction::FastCdc2020),
        Ok(WireFunction::RepMaxCdc) => Some(ChunkingFunction::RepMaxCdc),
        Ok(WireFunction::Unknown) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::DigestFunction;

    #[test]
    fn a_job_waits_for_the_same_blob_and_for_a_free_slot_only() {
        use futures_util::FutureExt;
        let queue = Arc::default();
        let turn = |number: usize| {
            Box::pin(wait_for_turn(&queue, DigestFunction::Sha256.digest(&number.to_le_bytes())))
        };
        let first = turn(0).now_or_never().unwrap();
        let mut same_blob = turn(0);
        assert!((&mut same_blob).now_or_never().is_none());
        let others: Vec<_> = (1..JOBS_MAX).map(|n| turn(n).now_or_never().unwrap()).collect();
        assert!(turn(JOBS_MAX).now_or_never().is_none());
        drop(first);
        assert!(same_blob.now_or_never().is_some());
        assert!(turn(JOBS_MAX).now_or_never().is_some(), "a cancelled request left its flight");
        drop(others);
    }

    #[test]
    fn a_mapping_is_sent_in_messages_of_bounded_size() {
        for (count, sizes) in [
            (0, vec![0]),
            (1, vec![1]),
            (CHUNKS_PER_MESSAGE, vec![CHUNKS_PER_MESSAGE]),
            (2 * CHUNKS_PER_MESSAGE + 1, vec![CHUNKS_PER_MESSAGE, CHUNKS_PER_MESSAGE, 1]),
        ] {
            let chunks: Vec<_> =
                (0..count).map(|n| DigestFunction::Sha256.digest(&n.to_le_bytes())).collect();
            let function = Some(ChunkingFunction::RepMaxCdc);
            let messages: Vec<_> =
                mapping_messages(ChunkList { chunks: chunks.clone(), function }).collect();
            let found: Vec<_> = messages.iter().map(|one| one.chunk_digests.len()).collect();
            assert_eq!(found, sizes);
            assert_eq!(messages[0].chunking_function, WireFunction::RepMaxCdc as i32);
            assert!(messages[1..].iter().all(|one| one.chunking_function == 0));
            let sent: Vec<_> = messages.into_iter().flat_map(|one| one.chunk_digests).collect();
            assert_eq!(sent, chunks.iter().map(digest_to_proto).collect::<Vec<_>>());
        }
    }
}
