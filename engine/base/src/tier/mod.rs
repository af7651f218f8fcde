//! [`Tier`]: another cache that this process reads and writes. It is a REAPI server, an object
//! store, or other nodes of the cluster.
//!
//! A read has three outcomes: found (`Ok`), absent ([`TierError::NotFound`]) and unknown (any other
//! error). Only absence is cached, or reported to a client as a miss.

pub mod batches;
pub mod results;
pub mod threads;

use crate::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
    tier::results::InlineOutputs,
};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use proto::reapi::ActionResult;
use std::time::{Duration, SystemTime};

/// The result of a call to a tier.
pub type TierResult<T> = Result<T, TierError>;

/// A blob from a tier, in order, in pieces of any size. Its hash has not been checked.
pub type UnverifiedBlobStream = BoxStream<'static, TierResult<Bytes>>;

/// A blob of this node's store on its way to a tier. An error here is the store's own: the
/// client must not complete the write.
pub type BlobStream = BoxStream<'static, Result<Bytes, BlobError>>;

/// One of the servers of a [`ShardedTier`]. If the servers change, a combined call may have to be
/// split between two of them.
pub type ServerNumber = u16;

/// Bytes in a millisecond on the slowest connection that counts as working, 0.5 Mbit/s.
const SLOWEST_BYTES_PER_MILLISECOND: u64 = 64;
/// Bytes in a millisecond that the disk of a tier takes at least.
const DISK_BYTES_PER_MILLISECOND: u64 = 16 << 10;
/// Bytes that are still on their way after a connection has taken them.
const BUFFERED_BYTES_MAX: u64 = 4 << 20;
/// More bytes need no more time, so that times can be added.
const TIMED_BYTES_MAX: u64 = 1 << 40;

/// The time that bytes may need on a slow connection, in addition to the timeout of their call.
#[must_use]
pub fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.min(TIMED_BYTES_MAX) / SLOWEST_BYTES_PER_MILLISECOND)
}

/// The time that a tier may need after the last byte of a blob was sent: to receive what is
/// still on its way, and to write the blob to its disk. It adds to the timeout of a call.
#[must_use]
pub fn completion_time(blob_bytes: u64) -> Duration {
    let written = blob_bytes.min(TIMED_BYTES_MAX) / DISK_BYTES_PER_MILLISECOND;
    transfer_time(blob_bytes.min(BUFFERED_BYTES_MAX)) + Duration::from_millis(written)
}

/// Why a call to a tier failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TierError {
    /// The tier answered that it does not have the blob. This is no outage.
    #[error("not found")]
    NotFound,
    /// A server of a [`ShardedTier`] failed, and the others lack the blob. This is no outage of the
    /// tier: each server has its own circuit breaker.
    #[error("{0}")]
    Inconclusive(String),
    /// The tier answered that it is overloaded.
    #[error("busy: {why}")]
    Busy {
        /// The tier's message.
        why: String,
        /// When to call again, if the tier said so (`google.rpc.RetryInfo`, `Retry-After`).
        retry_after: Option<Duration>,
    },
    /// The tier has no capacity for what is written, and may have some later.
    #[error("is full: {0}")]
    Full(String),
    /// No connection, or a broken one: TCP, TLS, a reset, an answer that breaks the protocol.
    #[error("can't be reached: {0}")]
    Unreachable(String),
    /// The tier did not answer, or stopped sending, within its time.
    #[error("timed out (backing.timeout, backing.idle_timeout)")]
    TimedOut,
    /// The tier refused, and would again: permissions, an unknown instance, a limit.
    #[error("refused: {0}")]
    Refused(String),
    /// The tier has no digests by this function. It lacks all such blobs and results, and is
    /// left out when they are written.
    #[error("does not support digests by {0}")]
    Unsupported(DigestFunction),
    /// The tier sent bytes that do not match the digest.
    #[error("sent other bytes than those of {0}")]
    Corrupt(Digest),
    /// This node's own store failed during the call.
    #[error("this node's store: {0}")]
    LocalStore(#[from] BlobError),
}

impl TierError {
    /// The error for an item that a response has left out.
    #[must_use]
    pub fn incomplete_response() -> Self {
        Self::Unreachable("its response omits a blob".to_owned())
    }

    /// Whether the error is about the tier as a whole, and not about one blob or one request.
    /// The circuit breaker counts these.
    #[must_use]
    pub const fn is_outage(&self) -> bool {
        match self {
            Self::Busy { .. } | Self::Full(_) | Self::Unreachable(_) | Self::TimedOut => true,
            Self::NotFound
            | Self::Inconclusive(_)
            | Self::Refused(_)
            | Self::Unsupported(_)
            | Self::Corrupt(_)
            | Self::LocalStore(_) => false,
        }
    }

    /// Whether the same call may succeed a little later. A full tier has waited for capacity
    /// itself.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        self.is_outage() && !matches!(self, Self::Full(_))
    }
}

/// How callers have to treat a tier.
#[derive(Clone, Copy, Debug, Default)]
pub struct TierProperties {
    /// Bytes of blobs that one `read_many` or `write_many` may carry.
    pub batch_bytes_max: u64,
    /// Whether many blobs take one request, so that callers gain by sharing calls.
    pub has_batch_calls: bool,
    /// The tier has no smaller blobs.
    pub blob_bytes_min: u64,
    /// Whether the client itself ends a write that makes no progress. Only it can tell if it sends
    /// several pieces of a blob concurrently.
    pub ends_stalled_writes: bool,
}

impl TierProperties {
    /// The defaults, with this limit.
    #[must_use]
    pub fn new(batch_bytes_max: u64) -> Self {
        Self { batch_bytes_max, ..Self::default() }
    }
}

/// A client of another cache. All calls run in a tokio runtime, on the tier thread or on a
/// transfer thread. Callers never request the empty blob. Dropping a future cancels its call.
#[async_trait]
pub trait Tier: Send + Sync + 'static {
    /// The name in logs and metrics: a URL without secrets.
    fn name(&self) -> &str;

    /// Its limits and abilities.
    fn properties(&self) -> TierProperties;

    /// The tier as a set of servers, if it has several.
    fn sharded(&self) -> Option<&dyn ShardedTier> {
        None
    }

    /// A cheap call without side effects. A half-open circuit breaker sends it first.
    async fn probe(&self) -> TierResult<()> {
        Ok(())
    }

    /// Returns the digests that the tier does not have.
    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>>;

    /// Reads a blob from byte `offset` on.
    async fn read(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream>;

    /// Reads small blobs whole; one answer for each digest, in order. Their sizes add up to
    /// `batch_bytes_max` at most. Their hashes have not been checked.
    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>>;

    /// Writes a blob, and returns once the tier has stored it. It may have it already. Some
    /// tiers are only read.
    async fn write(&self, _: Digest, _: BlobStream) -> TierResult<()> {
        refuse_write()
    }

    /// Writes small blobs; one answer for each, in order. The limit is that of `read_many`.
    async fn write_many(&self, _: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        refuse_write()
    }

    /// Reads the result of an action under an instance. Its blobs may be missing. With the last
    /// argument, it also asks for these outputs and for a check of the others.
    async fn get_action_result(
        &self,
        _: &str,
        _: Digest,
        _: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        Ok(None)
    }

    /// Tells the client that a blob from this tier failed its hash check.
    fn report_corrupt_blob(&self) {}

    /// Stores the result of an action, and replaces an earlier one.
    async fn put_action_result(&self, _: &str, _: Digest, _: ActionResult) -> TierResult<()> {
        refuse_write()
    }

    /// Stores a result that a client wrote at `written_at`, by this node's clock. A ringforge
    /// upstream drops it if the action was deleted since.
    async fn put_delayed_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
        _written_at: SystemTime,
    ) -> TierResult<()> {
        self.put_action_result(instance, action, result).await
    }
}

/// A tier that spreads its blobs over several servers: the replicas in a cluster. Each server has
/// its own limits and circuit breaker.
#[async_trait]
pub trait ShardedTier: Send + Sync {
    /// Whether the tier keeps a blob reliably, so that this node's copy may be evicted first.
    fn keeps(&self, digest: &Digest) -> bool;

    /// The first server to query for a blob. Small queries to one server share calls.
    fn server_of(&self, digest: &Digest) -> Option<ServerNumber>;

    /// Passes the position of each blob to `found` as soon as a server reports it. The others are
    /// absent at each server that has responded. It fails if none has.
    async fn find_each(
        &self,
        digests: &[Digest],
        found: &mut (dyn FnMut(usize) + Send),
    ) -> TierResult<()>;

    /// Whether a blob may be read without storing it. Not if other nodes read it too, and could get
    /// it from this one.
    async fn may_proxy(&self, digest: Digest) -> bool;

    /// Reads a whole blob from a server that has verified it. If its bytes are wrong, the stream
    /// fails before the last of them.
    async fn read_verified(&self, digest: Digest) -> TierResult<UnverifiedBlobStream>;

    /// Reads from further servers the small blobs that [`Tier::read_many`] has not found. This is a
    /// separate call, so that requests for other blobs do not wait for it.
    async fn read_elsewhere(&self, digests: Vec<Digest>) -> Vec<TierResult<Bytes>>;
}

fn refuse_write<T>() -> TierResult<T> {
    Err(TierError::Refused("this tier is read-only".to_owned()))
}
