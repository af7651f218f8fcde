//! The requests that a node sends to the caches of other nodes.

use async_trait::async_trait;
use base::{
    digest::{Digest, HASH_BYTES},
    tier::{Tier, TierResult},
    trace::SpanContext,
};
use bytes::Bytes;
use proto::node::{ShareDeletionsRequest, ShareDeletionsResponse};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The key of an action result in the store of every node.
pub type ResultKey = [u8; HASH_BYTES];

/// An action result as a node stores it, with its origin and time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultCopy {
    /// Its key.
    pub key: ResultKey,
    /// The stored bytes.
    pub bytes: Bytes,
}

/// A request for the node from which to read a large blob.
#[derive(Clone, Debug)]
pub struct SourceQuery {
    /// The blob.
    pub digest: Digest,
    /// The reader's zone; may be empty.
    pub zone: Arc<str>,
    /// The replicas that are nearest to the reader.
    pub replicas: Vec<Arc<str>>,
    /// Whether the reader will not store the blob. Only the first reader then gets a source.
    pub is_proxy: bool,
}

/// Why deletions were not shared with a node.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ShareError {
    /// It has an earlier version, or a separate cache.
    #[error("it keeps no deletions")]
    Unsupported,
    /// The call has failed.
    #[error("{0}")]
    Failed(String),
}

/// The other nodes of the cluster, by name.
pub trait ClusterNodes: Send + Sync + 'static {
    /// `None` if the node has left, is stalled, or has not announced its address yet.
    fn find(&self, node_id: &str) -> Option<Arc<dyn NodeCache>>;

    /// Grows when a connection ends on which a node has reported blobs present. A crash shows here
    /// seconds before gossip notices it.
    fn disconnects(&self) -> u64 {
        0
    }
}

/// The cache of one other node. It never queries a third node, so that requests cannot loop.
#[async_trait]
pub trait NodeCache: Send + Sync + 'static {
    /// Its blobs, for requests of clients.
    fn blobs(&self) -> &dyn Tier;

    /// Its blobs, for work in the background: queries and copies lease nothing there.
    fn blobs_in_background(&self) -> &dyn Tier;

    /// Returns for each blob whether the node has it, and leases those that it has.
    async fn find_blobs(&self, digests: Vec<Digest>) -> TierResult<Vec<bool>>;

    /// The blob with the function and hash of `named`. `NotFound` if the node has none.
    async fn find_by_hash(&self, named: Digest) -> TierResult<Digest>;

    /// Leases each blob that the node has for so many seconds. An older version does nothing.
    async fn copy_leases(&self, leases: &[(Digest, u32)]) -> TierResult<()>;

    /// The node from which to read a large blob; `None` after any failure.
    async fn assign_source(&self, query: SourceQuery) -> Option<Arc<str>>;

    /// Reads a result. Also `None` if the node's version lacks this RPC.
    async fn get_result(&self, key: ResultKey) -> TierResult<Option<Bytes>> {
        Ok(self.get_results(vec![key]).await?.pop().flatten())
    }

    /// Reads results; one answer for each, in order, as of [`Self::get_result`].
    async fn get_results(&self, keys: Vec<ResultKey>) -> TierResult<Vec<Option<Bytes>>>;

    /// Writes results. The node keeps its own if they are newer.
    async fn put_results(&self, results: Vec<ResultCopy>) -> TierResult<()>;

    /// Exchanges some deletions.
    async fn share_deletions(
        &self,
        request: ShareDeletionsRequest,
    ) -> Result<ShareDeletionsResponse, ShareError>;
}

/// A query to one other node. It is dropped if there is no response.
pub enum NodeQuery {
    /// The bytes of a small blob, hashed.
    Blob(Digest, oneshot::Sender<Bytes>),
    /// Which of these blobs the node has.
    Presence(Vec<Digest>, oneshot::Sender<Vec<bool>>),
    /// The stored bytes of an action result, if the node has it.
    Result(ResultKey, oneshot::Sender<Option<Bytes>>),
    /// Stores small blobs.
    Write(BlobCopies),
}

/// Small blobs for one of their replicas.
pub struct BlobCopies {
    /// At least one, and all of one digest function.
    pub blobs: Vec<(Digest, Bytes)>,
    /// A callback, because the client may not wait for these copies.
    pub on_response: WriteCallback,
}

/// Gets for each blob of a write whether the node has stored it.
pub type WriteCallback = Box<dyn FnOnce(&[bool]) + Send>;

/// A query that a data core sends itself.
pub struct DirectQuery {
    /// The name of the node.
    pub node: Arc<str>,
    /// Whether the node leases what it finds.
    pub takes_leases: bool,
    /// The trace of the request, if it is recorded.
    pub trace: Option<SpanContext>,
    /// The query.
    pub query: NodeQuery,
}

/// The queries of one core.
pub type NodeQueries = async_channel::Receiver<DirectQuery>;
