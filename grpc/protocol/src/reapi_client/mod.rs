//! An upstream that is another server of the Remote Execution API: a cache, or another node. Checks
//! only the form of its responses; callers handle hashing and retries.

mod batch;
mod capabilities;
mod digest_functions;
mod errors;
mod progress_timeout;
mod read;
mod read_response;
mod results;
mod write;

use crate::{
    connection::{GrpcConnection, GrpcTarget},
    reapi_client::{
        capabilities::CapabilitiesCache, digest_functions::call_each_function,
        errors::upstream_error,
    },
};
use async_trait::async_trait;
use base::{
    digest::Digest,
    shared_lock::SharedLock,
    tier::{
        BlobStream, Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream,
        results::InlineOutputs, threads, transfer_time,
    },
};
use bytes::Bytes;
use proto::reapi::{
    ActionResult, content_addressable_storage_client::ContentAddressableStorageClient,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};
use tonic::{Code, Request, Response, Status};

/// Bytes of the largest request: the default limit of gRPC servers.
const SENT_MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Bytes of the largest response. Batches are smaller, but the server decides how large an action
/// result with inline output and the pieces of a stream are.
const RECEIVED_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Smaller blobs are not compressed, because they fit into a few packets.
const COMPRESSED_BLOB_BYTES_MIN: u64 = 64 << 10;

/// How to use the server.
#[derive(Clone, Debug)]
pub struct ReapiClientSettings {
    /// The instance for all blobs; may be empty.
    pub instance: String,
    /// The clients' instance whose results are stored under `instance` alone.
    pub default_instance: String,
    /// Whether to compress large blobs with zstd, where the server supports that.
    pub compression: bool,
    /// The time for a response, or for the first piece of a stream.
    pub call_deadline: Duration,
    /// The time for each [`progress_timeout::PROGRESS_BYTES_MIN`] of a stream, and for its end.
    pub idle_deadline: Duration,
}

/// The client of one server. Blobs use the configured instance; [`results`] says what action
/// results use.
#[derive(Debug)]
pub struct ReapiClient {
    name: String,
    settings: ReapiClientSettings,
    target: GrpcTarget,
    /// Those of the tier thread, then those of each transfer thread. Each opens its own.
    connections: Box<[SharedLock<Option<Connections>>]>,
    /// Grows when a call times out, which makes each thread connect again. A load balancer then
    /// chooses another server, while TCP would stay with one that hangs.
    generation: AtomicU64,
    capabilities: Arc<CapabilitiesCache>,
}

/// Connections to the server. The runtime in which they are created serves their sockets.
#[derive(Debug)]
struct Connections {
    generation: u64,
    /// For calls with small responses.
    calls: GrpcConnection,
    /// Streams of blobs have connections of their own: one stream that stalls can use up the window
    /// of its connection, which is often 64 KiB, and a lost packet delays everything behind it.
    reads: GrpcConnection,
    writes: GrpcConnection,
}

impl ReapiClient {
    /// Prepares the connections, which are opened by the first calls. Needs a tokio runtime.
    pub fn new(target: &GrpcTarget, settings: ReapiClientSettings) -> Self {
        let name = match settings.instance.as_str() {
            "" => target.name().to_owned(),
            instance => format!("{}/{instance}", target.name()),
        };
        let connections = (0..=threads::THREADS_MAX).map(|_| SharedLock::default()).collect();
        let (target, generation, capabilities) = (target.clone(), 0.into(), Arc::default());
        let client = Self { name, settings, target, connections, generation, capabilities };
        client.connection(None, |all| &all.calls);
        client
    }

    /// A connection of the calling thread.
    fn own_connection(&self, kind: fn(&Connections) -> &GrpcConnection) -> GrpcConnection {
        self.connection(threads::current_thread(), kind)
    }

    /// A transfer thread has no small calls that reads could delay, and our window holds all
    /// streams that it reads, so those two share a connection.
    fn connection(
        &self,
        transfer_thread: Option<usize>,
        kind: fn(&Connections) -> &GrpcConnection,
    ) -> GrpcConnection {
        let generation = self.generation.load(Relaxed);
        let mut slot = self.connections[transfer_thread.map_or(0, |thread| thread + 1)].lock();
        slot.take_if(|connections| connections.generation != generation);
        let open = || {
            let reads = self.target.open();
            let calls = if transfer_thread.is_some() { reads.clone() } else { self.target.open() };
            Connections { generation, calls, reads, writes: self.target.open() }
        };
        kind(slot.get_or_insert_with(open)).clone()
    }

    /// The calling thread's connection for small calls.
    pub fn call_connection(&self) -> GrpcConnection {
        self.own_connection(|all| &all.calls)
    }

    /// Makes a request with a deadline.
    fn with_deadline<T>(&self, message: T) -> Request<T> {
        self.with_time_for(0, message)
    }

    /// Makes a request with the time that it needs for `bytes` of blobs.
    fn with_time_for<T>(&self, bytes: u64, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.settings.call_deadline + transfer_time(bytes));
        request
    }

    /// Waits for a response until the deadline.
    async fn await_response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> TierResult<T> {
        let generation = self.generation.load(Relaxed);
        let error = match tokio::time::timeout(self.settings.call_deadline, call).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => self.capabilities.forget_if_unreachable(upstream_error(&status)),
            Err(_) => TierError::TimedOut,
        };
        if matches!(error, TierError::TimedOut) {
            self.generation.fetch_max(generation + 1, Relaxed);
        }
        Err(error)
    }

    /// Whether to compress a blob.
    async fn uses_compression(&self, digest: Digest) -> bool {
        let is_worthwhile = self.settings.compression && digest.size() >= COMPRESSED_BLOB_BYTES_MIN;
        is_worthwhile && self.server_features().await.zstd
    }

    /// Adds the instance to a resource name.
    fn resource_name(&self, rest: &str) -> String {
        match self.settings.instance.as_str() {
            "" => rest.to_owned(),
            instance => format!("{instance}/{rest}"),
        }
    }

    fn cas_client(&self) -> ContentAddressableStorageClient<GrpcConnection> {
        ContentAddressableStorageClient::new(self.call_connection())
            .max_decoding_message_size(RECEIVED_MESSAGE_BYTES_MAX)
    }
}

#[async_trait]
impl Tier for ReapiClient {
    fn name(&self) -> &str {
        &self.name
    }

    fn properties(&self) -> TierProperties {
        TierProperties {
            has_batch_calls: true,
            ..TierProperties::new(self.capabilities.features_or_basic().batch_bytes_max)
        }
    }

    async fn probe(&self) -> TierResult<()> {
        self.request_capabilities().await.map(drop)
    }

    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        self.find_missing_blobs(digests).await
    }

    async fn read(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        self.read_blob(digest, offset).await
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        let read = |function, digests| self.read_blobs(function, digests);
        call_each_function(digests, Digest::function, read).await
    }

    async fn write(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        self.write_blob(digest, bytes).await
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        let write = |function, blobs| self.write_blobs(function, blobs);
        call_each_function(blobs, |(digest, _)| digest.function(), write).await
    }

    async fn get_action_result(
        &self,
        instance: &str,
        action: Digest,
        inline: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        self.fetch_action_result(instance, action, inline).await
    }

    async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
    ) -> TierResult<()> {
        self.store_action_result(instance, action, result, None).await
    }

    async fn put_delayed_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
        written_at: SystemTime,
    ) -> TierResult<()> {
        self.store_action_result(instance, action, result, Some(written_at)).await
    }
}

/// Whether the server has the blob after a write.
fn is_stored_code(code: Code) -> bool {
    matches!(code, Code::Ok | Code::AlreadyExists)
}

#[cfg(test)]
pub(crate) mod tests;
