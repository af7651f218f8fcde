//! The requests that a thread can send to the core that owns a digest, and their metrics and spans.

use crate::{
    blob::{
        BlobContent, FillProgress, LinkSource, Result,
        source::{FillObserver, UploadChunk},
    },
    core_loop::CoreLoop,
    shard::{MergeResults, ShardCounts, StoreUser, UpdateResult},
    shard_set::ShardSet,
    upload_slots::UploadSlot,
};
use base::{
    checksums::BlockChecksums,
    digest::{Digest, HASH_BYTES, ShardId},
    trace::{self, Span, SpanContext},
};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use runtime::{file_system::File, timers::StallCounts};
use std::{
    ops::Range,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio::sync::{oneshot, watch};

/// Where the core sends its answer. A client that went away has dropped the receiver.
pub(crate) type Reply<T> = oneshot::Sender<T>;

/// The hash of an upload's resource name.
pub(crate) type UploadName = Box<[u8; 32]>;

/// The key of an action result: a hash of the instance and the action's digest.
pub(crate) type ActionResultKey = Box<[u8; 32]>;

type Task = Box<dyn FnOnce(&ShardSet) -> LocalBoxFuture<'_, ()> + Send>;

/// A request to the core that owns a digest. The methods of [`Store`](crate::Store) say what
/// each one does. A request has its own variant if it is frequent, if the loop itself serves it, or
/// if the simulated store of a cluster has to.
pub(crate) enum Request {
    /// Runs as soon as the core receives it. The text is the name of its span.
    Call(&'static str, Box<dyn FnOnce(&CoreLoop) + Send>),
    /// Joins the work in flight.
    Task(&'static str, Task),
    FindMissing {
        digests: Vec<Digest>,
        reply: Reply<Result<Vec<Digest>>>,
    },
    Get {
        digest: Digest,
        reply: Reply<Result<BlobContent>>,
    },
    GetMany {
        digests: Vec<Digest>,
        reply: Reply<Vec<Result<Bytes>>>,
    },
    Put {
        digest: Digest,
        bytes: Bytes,
        reply: Reply<Result<()>>,
    },
    PutMany {
        blobs: Vec<(Digest, Bytes)>,
        /// Whether this process has computed the digests.
        is_hashed: bool,
        reply: Reply<Vec<Result<()>>>,
    },
    Read {
        digest: Digest,
        size_max: u64,
        reply: Reply<Result<Bytes>>,
    },
    /// Starts or resumes an upload.
    AttachUpload {
        name: UploadName,
        digest: Digest,
        slot: Option<UploadSlot>,
        reply: Reply<Result<UploadConnection>>,
    },
    /// Stores a blob that arrives from an upstream cache.
    Fill {
        digest: Digest,
        chunks: async_channel::Receiver<UploadChunk>,
        observer: FillObserver,
    },
    /// Other nodes keep these blobs; here they may go first.
    MarkSpare {
        digests: Vec<Digest>,
    },
    FindLeased {
        digests: Vec<Digest>,
        reply: Reply<Vec<(Digest, u32)>>,
    },
    /// The blobs in some parts of the index, with the seconds since their last uses.
    ListBlobs {
        parts: Range<usize>,
        reply: Reply<Vec<(Digest, u32)>>,
    },
    PrepareLinks {
        digests: Vec<Digest>,
        reply: Reply<Result<Vec<LinkSource>>>,
    },
    AdoptFile {
        digest: Digest,
        checksums: BlockChecksums,
        file: Box<File>,
        reply: Reply<Result<()>>,
    },
    GetActionResult {
        key: ActionResultKey,
        reply: Reply<Result<Option<Bytes>>>,
    },
    PutActionResult {
        key: ActionResultKey,
        bytes: Bytes,
        /// `None` replaces an earlier result.
        update: Option<UpdateResult>,
        /// With `update`, the result that was stored before.
        reply: Reply<Result<Option<Bytes>>>,
    },
    /// Reads a result, which does not count as a use.
    PeekActionResult {
        key: ActionResultKey,
        reply: Reply<Result<Option<Bytes>>>,
    },
    DeleteActionResult {
        key: ActionResultKey,
        /// Only a result that would be replaced by this one.
        newer: Option<(Bytes, MergeResults)>,
        reply: Reply<Result<bool>>,
    },
    /// The keys of the results in some parts of the index, with the seconds since their last uses.
    ListActionResults {
        parts: Range<usize>,
        reply: Reply<Vec<([u8; HASH_BYTES], u32)>>,
    },
    CoreCounts {
        reply: Reply<CoreCounts>,
    },
}

// Each inbox has room for thousands of requests, and a request is moved twice.
const _: () = assert!(size_of::<Request>() <= 96);

/// A request in a core's inbox.
pub(crate) struct QueuedRequest {
    pub(crate) origin: RequestOrigin,
    /// The span to which the core's work for this request belongs.
    pub(crate) span: Option<SpanContext>,
    pub(crate) request: Request,
}

/// Who sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestOrigin {
    pub(crate) thread: OriginThread,
    pub(crate) user: StoreUser,
}

/// The kind of thread that sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OriginThread {
    /// The data core with this number.
    Core(u16),
    /// A thread that is no data core, such as the control core or a worker.
    Other,
}

/// The sending end of an upload. One connection has it at a time.
pub(crate) struct UploadConnection {
    pub(crate) chunks: async_channel::Sender<UploadChunk>,
    pub(crate) committed_bytes: Arc<AtomicU64>,
    pub(crate) outcome: watch::Receiver<Option<Result<()>>>,
    /// For readers that follow the upload.
    pub(crate) progress: Arc<watch::Sender<FillProgress>>,
}

/// Requests that a core has received since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// From connections on the same core.
    pub from_this_core: u64,
    /// From connections on other cores.
    pub from_other_cores: u64,
    /// From threads that are no data cores.
    pub from_other_threads: u64,
}

impl RequestCounts {
    /// Counts a request that `core` received.
    pub(crate) fn count_request(&mut self, origin: OriginThread, core: u16) {
        match origin {
            OriginThread::Core(from) if from == core => self.from_this_core += 1,
            OriginThread::Core(_) => self.from_other_cores += 1,
            OriginThread::Other => self.from_other_threads += 1,
        }
    }
}

/// What a core does and stores at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounts {
    /// Time that the core has worked since it started, without the time it waited.
    pub busy_time: Duration,
    /// Time that it has polled for events instead of sleeping.
    pub busy_poll_time: Duration,
    /// The most CPU time for which one task has kept the core.
    pub longest_turn: Duration,
    /// How often one task kept the core for too long.
    pub stalls: StallCounts,
    /// Requests received.
    pub requests: RequestCounts,
    /// Requests in service.
    pub in_flight: usize,
    /// Open uploads.
    pub uploads: usize,
    /// What the core's shards store.
    pub shard: ShardCounts,
}

/// The state of a core's inbox at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InboxCounts {
    /// Requests that wait in it.
    pub len: usize,
    /// Requests that fit into it.
    pub len_max: usize,
    /// Blobs that the core's shard has lost since the start: damaged, or evicted during their
    /// lease.
    pub lost_blobs: u64,
}

/// The span from sending a request to its reply.
pub(crate) fn request_span(shard: ShardId, request: &Request) -> Option<Span> {
    let mut span = trace::start_span(request.span_name())?;
    span.set("ringforge.shard", u64::from(shard.0));
    let blobs = match request {
        Request::FindMissing { digests, .. } | Request::GetMany { digests, .. } => digests.len(),
        Request::PutMany { blobs, .. } => blobs.len(),
        Request::PrepareLinks { digests, .. } => digests.len(),
        _ => 1,
    };
    span.set("ringforge.blobs", blobs as u64);
    let bytes = match request {
        Request::Get { digest, .. } | Request::Read { digest, .. } => Some(digest.size()),
        Request::Put { digest, .. } | Request::AdoptFile { digest, .. } => Some(digest.size()),
        Request::GetMany { digests, .. } => Some(digests.iter().map(|one| one.size()).sum()),
        Request::PutMany { blobs, .. } => Some(blobs.iter().map(|one| one.0.size()).sum()),
        Request::PutActionResult { bytes, .. } => Some(bytes.len() as u64),
        _ => None,
    };
    if let Some(bytes) = bytes {
        span.set("ringforge.bytes", bytes);
    }
    Some(span)
}

impl Request {
    pub(crate) fn task(
        name: &'static str,
        task: impl AsyncFnOnce(&ShardSet) + Send + 'static,
    ) -> Self {
        Self::Task(name, Box::new(|shards| Box::pin(async move { task(shards).await })))
    }

    /// The name of the request's span. Users see these names in their traces.
    const fn span_name(&self) -> &'static str {
        match self {
            Self::FindMissing { .. } => "shard.find_missing",
            Self::Call(name, _) | Self::Task(name, _) => name,
            Self::Get { .. } => "shard.get",
            Self::GetMany { .. } => "shard.get_many",
            Self::Put { .. } => "shard.put",
            Self::PutMany { .. } => "shard.put_many",
            Self::Read { .. } => "shard.read",
            Self::AttachUpload { .. } => "shard.upload",
            Self::Fill { .. } => "shard.fill",
            Self::MarkSpare { .. } => "shard.mark_spare",
            Self::ListBlobs { .. } | Self::FindLeased { .. } => "shard.list_blobs",
            Self::PrepareLinks { .. } => "shard.link",
            Self::AdoptFile { .. } => "shard.adopt",
            Self::GetActionResult { .. } => "shard.get_action",
            Self::PutActionResult { .. } => "shard.put_action",
            Self::PeekActionResult { .. } => "shard.peek_action",
            Self::DeleteActionResult { .. } => "shard.delete_action",
            Self::ListActionResults { .. } => "shard.list_actions",
            Self::CoreCounts { .. } => "shard.count",
        }
    }
}
