//! The interface between the cache and replication. The cache reaches the other nodes through
//! [`Replicas`], and replication reaches this node through [`LocalReplica`].

mod arriving_blob;
mod leases;
mod local_replica;
mod nodes;

pub use self::{
    leases::{ClusterLeases, requests_take_leases, with_leases},
    local_replica::LocalReplica,
    nodes::{
        BlobCopies, ClusterNodes, DirectQuery, NodeCache, NodeQueries, NodeQuery, ResultCopy,
        ResultKey, ShareError, SourceQuery, WriteCallback,
    },
};

use crate::TierHandle;
use async_trait::async_trait;
use base::{clock::Clock, digest::Digest};
use bytes::Bytes;
use std::sync::Arc;
use store::{BlobUpload, blob::Result};

/// What this node has replicated since it started, and what is left.
#[derive(Clone, Copy, Debug)]
pub struct ReplicationStatus {
    /// Blobs sent.
    pub blobs: u64,
    /// Their bytes.
    pub blob_bytes: u64,
    /// Action results sent.
    pub results: u64,
    /// Copies that another node refused.
    pub refused: u64,
    /// Copies that other nodes may lack.
    pub uncopied: usize,
    /// Whether this node is rebalancing.
    pub is_rebalancing: bool,
    /// Whether another node accepts replicas.
    pub has_other_replicas: bool,
}

/// What [`Replicas::replicate`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitFor {
    /// Replication continues in the background.
    Nothing,
    /// As many replicas as the `CopyMode` requires.
    Replicas,
    /// Those, and another node even if this one is a replica.
    OtherNode,
}

/// What this node is for one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// An owner, and no newer version can be on its way.
    Owner,
    /// Another node that lookups query: a substitute, a former replica, or an owner catching up.
    Replica,
    /// No lookup queries it, and no newer version is sent to it.
    Other,
}

/// The other nodes of a cluster that shares its cache.
#[async_trait]
pub trait Replicas: Send + Sync {
    /// Whether no other node serves replicas.
    fn is_alone(&self) -> bool;

    /// The same cluster for one data core, and the queries that this core must send itself.
    fn for_core(&self, has_upstream: bool) -> (Arc<dyn Replicas>, NodeQueries);

    /// The same cluster for a caller that leases nothing at other nodes.
    fn without_leases(&self) -> &dyn Replicas;

    /// The blobs of the other nodes, for reading.
    fn tier(&self) -> &TierHandle;

    /// The clock for the timestamps of records.
    fn clock(&self) -> Clock;

    /// The counters, for metrics.
    fn status(&self) -> ReplicationStatus;

    /// What this node is for a record.
    fn role(&self, key: &ResultKey) -> Role;

    /// Those of the non-empty blobs of which this node is no replica.
    fn owned_elsewhere(&self, digests: &[Digest]) -> Vec<Digest>;

    /// Whether all nodes find a blob that only this node has.
    fn is_found_here(&self, digest: &Digest) -> bool;

    /// Those of the blobs that this node owns; none while rebalancing may still deliver them.
    fn expected_here(&self, digests: &[Digest]) -> Vec<Digest>;

    /// How long the blobs stay that other nodes report present.
    fn leases(&self) -> ClusterLeases;

    /// The stored bytes of a record, if another node has it.
    async fn find_result(&self, key: ResultKey) -> Option<Bytes>;

    /// The blob with the function and hash of `named`, if a replica has it.
    async fn find_by_hash(&self, named: Digest) -> Option<Digest>;

    /// Replicates blobs and a record of this node. Without `blobs`, those that the record names
    /// are replicated, unless that was done a moment ago.
    async fn replicate(
        &self,
        blobs: Vec<Digest>,
        result: Option<ResultKey>,
        wait: WaitFor,
    ) -> Result<()>;

    /// As [`Self::replicate`], for non-empty blobs whose bytes the caller has in memory.
    async fn replicate_contents(&self, blobs: Vec<(Digest, Bytes)>) -> Result<()>;

    /// The node from which the node `reader` should read a large blob.
    fn assign_source(&self, reader: Arc<str>, query: SourceQuery) -> Option<Arc<str>>;

    /// Starts to replicate a large blob while it arrives. [`Self::replicate`] waits for the rest.
    fn replicate_upload(&self, upload: &BlobUpload);

    /// Writes blobs that this node cannot store to their replicas. Each succeeds if enough
    /// replicas have it, and fails with `Full` only if a retry would not help.
    async fn forward_blobs(&self, blobs: Vec<(Digest, Bytes)>) -> Vec<Result<()>>;

    /// Sends a record that another node has written to its other replicas, without its blobs.
    fn pass_on(&self, key: ResultKey);

    /// Merges this node's deletions with those of `nodes`, in both directions. Returns the nodes
    /// that may lack some.
    async fn share_deletions(&self, nodes: Vec<Arc<str>>) -> Vec<(Arc<str>, ShareError)>;

    /// Redirects an upload that this node has refused to its replicas, and to `upstream`.
    fn forward_upload(
        &self,
        refused: BlobUpload,
        upstream: Option<TierHandle>,
    ) -> Result<BlobUpload>;
}

/// Small requests that a data core sends to other nodes itself. Passing one to the tier thread and
/// back would cost more CPU time than the request. `None` leaves a request to that thread.
#[async_trait]
pub trait DirectCalls: Send + Sync {
    /// Reads those small blobs that `is_read` allows, each from one replica.
    async fn read_blobs(
        &self,
        digests: &[Digest],
        is_read: &(dyn Fn(Digest) -> bool + Sync),
    ) -> Vec<Option<Bytes>>;

    /// The blobs that no replica has.
    async fn find_missing(&self, digests: &[Digest]) -> Option<Vec<Digest>>;
}
