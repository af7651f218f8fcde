//! [`ReplicaReader`]: the blobs of all other nodes as one read-only tier.
//!
//! 1. Read a large blob from the node that its owner assigns (`sources.rs`).
//! 2. Otherwise query the replicas (`fan_out.rs`).
//! 3. If they lack a blob, a read queries the other nodes too. Clients read only what they were
//!    promised, so the blob may still be on its way to its replicas.

use crate::fan_out::{Node, Peers, Route, inconclusive, is_down};
use async_trait::async_trait;
use base::{
    digest::Digest,
    tier::{
        ServerNumber, ShardedTier, Tier, TierError, TierProperties, TierResult,
        UnverifiedBlobStream,
    },
};
use bytes::Bytes;
use cache::cluster::SourceQuery;
use futures_util::{
    future::join_all,
    stream::{self, StreamExt, TryStreamExt},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::timeout;

/// Bytes of blobs in one request, to all nodes together.
const BATCH_BYTES_MAX: u64 = 3 << 20;
/// Nodes that are queried for a blob that its replicas lack.
const OTHER_NODES_MAX: usize = 16;
/// Concurrent reads from those nodes.
const READS_ELSEWHERE_MAX: usize = 16;
/// Smaller blobs are not worth a request for their source.
const RELAYED_BYTES_MIN: u64 = 1 << 20;
/// The time for an owner to assign a source, and for that source to send its first bytes.
const ASSIGN_TIMEOUT: Duration = Duration::from_millis(500);
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads blobs from other nodes.
pub struct ReplicaReader(pub Peers);

impl ReplicaReader {
    /// Asks the nearest owner of a blob for a source.
    async fn find_source(&self, digest: Digest, is_proxy: bool) -> Option<Arc<str>> {
        let placement = self.0.placement();
        let replicas = placement.nearest_owners(digest.hash());
        let tracker = self.0.node(replicas.first()?).ok()?;
        let query =
            SourceQuery { digest, zone: placement.config().zone.clone(), replicas, is_proxy };
        timeout(ASSIGN_TIMEOUT, tracker.cache.assign_source(query)).await.ok()?
    }

    /// Opens a blob at its assigned source. `None` leaves the read to the replicas.
    async fn read_from_source(&self, digest: Digest) -> Option<UnverifiedBlobStream> {
        let (source, placement) = (self.find_source(digest, false).await?, self.0.placement());
        if placement.nodes_to_query(digest.hash()).next() == Some(&source) {
            return None;
        }
        let node = self.0.node(&source).ok()?;
        let bytes = timeout(SOURCE_TIMEOUT, node.cache.blobs().read(digest, 0)).await.ok()?.ok()?;
        // After this error the caller resumes the read, at the replicas.
        let interrupted = move |error| TierError::Unreachable(format!("{source}: {error}"));
        Some(bytes.map_err(interrupted).boxed())
    }

    async fn read_from_replicas(
        &self,
        digest: Digest,
        offset: u64,
    ) -> TierResult<UnverifiedBlobStream> {
        let send =
            |node: Node, _| async move { Ok(vec![node.cache.blobs().read(digest, offset).await]) };
        self.0.query(Route::Stream, &[digest], send).await.remove(0)
    }

    /// For each digest, a node that has it although it is not a replica.
    async fn find_elsewhere(&self, digests: &[Digest]) -> Vec<Option<Node>> {
        let placement = self.0.placement();
        let was_queried = |node: &Arc<str>| {
            digests.iter().all(|digest| placement.nodes_to_query(digest.hash()).any(|n| n == node))
        };
        let others = placement.other_members().filter(|node| !was_queried(node));
        let others = others.filter_map(|node| self.0.node(node).ok()).take(OTHER_NODES_MAX);
        let queries = others.map(|node| async move {
            Some((node.cache.blobs().find_missing(digests.to_vec()).await.ok()?, node))
        });
        let responses = join_all(queries).await;
        let holder = |digest: &Digest| {
            let holder = responses.iter().flatten().find(|(missing, _)| !missing.contains(digest));
            holder.map(|(_, node)| node.clone())
        };
        digests.iter().map(holder).collect()
    }
}

async fn read_from(node: Node, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
    node.cache.blobs().read_many(digests).await
}

/// The result of a read from a node that is not a replica. `earlier` is that of the replicas.
fn or_earlier<T>(read: TierResult<T>, earlier: TierResult<T>) -> TierResult<T> {
    match read {
        Err(TierError::NotFound | TierError::Refused(_)) => earlier,
        read => read.map_err(inconclusive),
    }
}

#[async_trait]
impl Tier for ReplicaReader {
    fn name(&self) -> &'static str {
        "home"
    }

    fn properties(&self) -> TierProperties {
        TierProperties::new(BATCH_BYTES_MAX)
    }

    fn sharded(&self) -> Option<&dyn ShardedTier> {
        Some(self)
    }

    async fn find_missing(&self, mut digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        let mut are_found = vec![false; digests.len()];
        self.find_each(&digests, &mut |at| are_found[at] = true).await?;
        let mut are_found = are_found.into_iter();
        digests.retain(|_| are_found.next() == Some(false));
        Ok(digests)
    }

    async fn read(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        if offset == 0
            && digest.size() >= RELAYED_BYTES_MIN
            && let Some(bytes) = self.read_from_source(digest).await
        {
            return Ok(bytes);
        }
        let read = self.read_from_replicas(digest, offset).await;
        let Err(error) = read else { return read };
        let Some(node) = self.find_elsewhere(&[digest]).await.remove(0) else {
            return Err(error);
        };
        or_earlier(node.cache.blobs().read(digest, offset).await, Err(error))
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        Ok(self.0.query(Route::FirstRead, &digests, read_from).await)
    }
}

#[async_trait]
impl ShardedTier for ReplicaReader {
    fn keeps(&self, digest: &Digest) -> bool {
        !self.0.placement.borrow().is_own(digest.hash())
    }

    fn server_of(&self, digest: &Digest) -> Option<ServerNumber> {
        self.0.placement.borrow().first_to_query(digest.hash())
    }

    async fn find_each(
        &self,
        digests: &[Digest],
        found: &mut (dyn FnMut(usize) + Send),
    ) -> TierResult<()> {
        let has_response = &AtomicBool::new(false);
        let find = |node: Node, digests| async move {
            let are_found = node.cache.find_blobs(digests).await?.into_iter();
            has_response.store(true, Relaxed);
            Ok(are_found
                .map(|found| if found { Ok(()) } else { Err(TierError::NotFound) })
                .collect())
        };
        let outcomes = self.0.fan_out(Route::Presence, digests, find, |at, ()| found(at)).await;
        let placement = self.0.placement();
        for (digest, outcome) in digests.iter().zip(outcomes) {
            if let Err(error) = outcome
                && is_down(&error)
                && !has_response.load(Relaxed)
                && !placement.is_owner(digest.hash())
            {
                return Err(inconclusive(error));
            }
        }
        Ok(())
    }

    async fn may_proxy(&self, digest: Digest) -> bool {
        digest.size() < RELAYED_BYTES_MIN || self.find_source(digest, true).await.is_some()
    }

    async fn read_verified(&self, digest: Digest) -> TierResult<UnverifiedBlobStream> {
        self.read_from_replicas(digest, 0).await
    }

    async fn read_elsewhere(&self, digests: Vec<Digest>) -> Vec<TierResult<Bytes>> {
        let mut read = self.0.query(Route::FurtherRead, &digests, read_from).await;
        let open: Vec<usize> = (0..read.len()).filter(|&at| read[at].is_err()).collect();
        let missing: Vec<Digest> = open.iter().map(|&at| digests[at]).collect();
        let nodes = self.find_elsewhere(&missing).await;
        let reads = nodes.into_iter().zip(missing).map(|(node, digest)| async move {
            let read = read_from(node.ok_or(TierError::NotFound)?, vec![digest]).await?.pop();
            read.unwrap_or(Err(TierError::NotFound))
        });
        let reads: Vec<_> = reads.collect();
        let results: Vec<_> = stream::iter(reads).buffered(READS_ELSEWHERE_MAX).collect().await;
        for (at, result) in open.into_iter().zip(results) {
            read[at] = or_earlier(result, read[at].clone());
        }
        read
    }
}
