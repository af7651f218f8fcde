//! The caches of the other nodes: blobs by the calls that clients use, action results, and which
//! blobs there are, by `ringforge.v1.NodeCache`.

use crate::peers::{PeerConnection, PeerNetwork, link_check::error_text};
use async_trait::async_trait;
use base::{
    digest::Digest,
    tier::{Tier, TierError, TierResult},
};
use bytes::Bytes;
use cache::cluster::{ClusterNodes, NodeCache, ResultCopy, ResultKey, ShareError, SourceQuery};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use net::protocol::packed_digests::{PACKED_DIGESTS_MAX, pack_digests};
use proto::node::{
    self, AssignSourceRequest, CopyLeasesRequest, FindBlobByHashRequest, FindBlobsRequest,
    GetResultCopiesRequest, GetResultCopyRequest, PutResultCopiesRequest, ShareDeletionsRequest,
    ShareDeletionsResponse, node_cache_client::NodeCacheClient,
};
use protocol::connection::Disconnects;
use remote::CallKind;
use std::{
    collections::HashSet,
    error::Error as _,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tonic::{Code, Status};

/// The time for a node to answer. It reads or writes a few kilobytes.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How results are read.
const READ_TERMS: (CallKind, Duration) = (CallKind::GetActionResult, CALL_TIMEOUT);
/// The time for a presence query, for which the node may query its upstream cache.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a node to merge and save deletions.
const DELETIONS_TIMEOUT: Duration = Duration::from_secs(30);
/// Calls at the same time to a node of an earlier version, for results that others answer in one.
const SINGLE_CALLS_MAX: usize = 32;
/// Bytes of the largest message: a result with inline outputs.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// All other nodes.
pub struct PeerCaches {
    /// Weak, because the connections of the network hold upstreams too.
    peers: Weak<PeerNetwork>,
    disconnects: Disconnects,
}

impl PeerCaches {
    pub fn new(peers: &Arc<PeerNetwork>) -> Self {
        Self { peers: Arc::downgrade(peers), disconnects: peers.disconnects.clone() }
    }
}

impl ClusterNodes for PeerCaches {
    fn find(&self, node_id: &str) -> Option<Arc<dyn NodeCache>> {
        let network = self.peers.upgrade()?;
        network.peers().get(node_id)?.state.filter(|state| !state.stalled)?;
        Some(network.connection_to(node_id)?)
    }

    fn disconnects(&self) -> u64 {
        self.disconnects.count()
    }
}

/// How a node has answered a call.
#[derive(Debug, PartialEq, Eq)]
enum NodeAnswer<T> {
    Message(T),
    /// It has an earlier version, which does not know the call.
    UnknownCall,
    /// The request or the answer has more bytes than a message may have.
    TooLarge,
}

impl<T> NodeAnswer<T> {
    fn read(answer: Result<tonic::Response<T>, Status>) -> TierResult<Self> {
        let status = match answer {
            Ok(message) => return Ok(Self::Message(message.into_inner())),
            Err(status) => status,
        };
        let why = || status.message().to_owned();
        match status.code() {
            Code::Unimplemented => Ok(Self::UnknownCall),
            Code::OutOfRange => Ok(Self::TooLarge),
            Code::InvalidArgument
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::FailedPrecondition => Err(TierError::Refused(why())),
            Code::ResourceExhausted => Err(TierError::Busy { why: why(), retry_after: None }),
            _ => Err(TierError::Unreachable(why())),
        }
    }
}

impl PeerConnection {
    /// Waits for the answer to a call. The circuit breaker of the node's blobs counts it too.
    async fn call_node_cache<T>(
        &self,
        (kind, time): (CallKind, Duration),
        call: impl Future<Output = Result<tonic::Response<T>, Status>> + Send,
    ) -> TierResult<NodeAnswer<T>> {
        let terms = (kind, time * self.timeout_scale);
        self.client.call_once(terms, async { NodeAnswer::read(call.await) }).await
    }

    /// Which of these blobs the node has; `None` from one of an earlier version.
    async fn find_packed_blobs(&self, digests: &[Digest]) -> TierResult<Option<Vec<bool>>> {
        let mut found = Vec::with_capacity(digests.len());
        for digests in digests.chunks(PACKED_DIGESTS_MAX) {
            if self.is_older.load(Relaxed) {
                return Ok(None);
            }
            let request = FindBlobsRequest {
                instance_name: self.instance.clone(),
                digests: pack_digests(digests),
            };
            let mut client = NodeCacheClient::new(self.presence_connection.clone());
            let call = client.find_blobs(request);
            let terms = (CallKind::FindMissing, 2 * FIND_TIMEOUT);
            // Dropped before it times out: a node that waits for its upstream cache does not hang.
            let call = self.call_node_cache(terms, call);
            let call = tokio::time::timeout(FIND_TIMEOUT * self.timeout_scale, call);
            let answer = match call.await.map_err(|_| TierError::TimedOut)?? {
                NodeAnswer::Message(answer) => answer,
                NodeAnswer::UnknownCall => {
                    self.is_older.store(true, Relaxed);
                    return Ok(None);
                }
                NodeAnswer::TooLarge => {
                    return Err(TierError::Refused("too many digests".to_owned()));
                }
            };
            if answer.found.len() != digests.len() {
                return Err(TierError::Unreachable("it answered for other blobs".to_owned()));
            }
            found.extend(answer.found.iter().map(|found| *found != 0));
        }
        Ok(Some(found))
    }

    /// The next of these results, at least one; none from a node of an earlier version.
    async fn get_next_results(&self, keys: &[ResultKey]) -> TierResult<Vec<Option<Bytes>>> {
        if self.is_older.load(Relaxed) {
            return Ok(Vec::new());
        }
        let mut client = self.node_cache_client();
        let call = client.get_results(GetResultCopiesRequest { keys: keys.concat() });
        match self.call_node_cache(READ_TERMS, call).await? {
            NodeAnswer::Message(answer) => {
                let results = answer.results.into_iter().map(|answer| answer.result);
                Ok(results.take(keys.len()).collect())
            }
            NodeAnswer::UnknownCall => {
                self.is_older.store(true, Relaxed);
                Ok(Vec::new())
            }
            // Only one that is alone in an answer can be too large.
            NodeAnswer::TooLarge => Ok(vec![None]),
        }
    }

    async fn get_single_result(&self, key: ResultKey) -> TierResult<Option<Bytes>> {
        let mut client = self.node_cache_client();
        let call = client.get_result(GetResultCopyRequest { key: key.to_vec() });
        Ok(match self.call_node_cache(READ_TERMS, call).await? {
            NodeAnswer::Message(answer) => answer.result,
            NodeAnswer::UnknownCall | NodeAnswer::TooLarge => None,
        })
    }

    /// Whether the node refuses calls because gossip has not told it of this node yet. The circuit
    /// breaker does not count this.
    pub async fn is_unaware_of_this_node(&self) -> bool {
        let request = GetResultCopiesRequest::default();
        let refusal = self.node_cache_client().get_results(request).await.err();
        // A failure of the connection has a source.
        refusal
            .is_some_and(|status| status.code() == Code::Unavailable && status.source().is_none())
    }

    fn node_cache_client(&self) -> NodeCacheClient<protocol::connection::GrpcConnection> {
        NodeCacheClient::new(self.connection.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

#[async_trait]
impl NodeCache for PeerConnection {
    fn blobs(&self) -> &dyn Tier {
        &self.client
    }

    fn blobs_in_background(&self) -> &dyn Tier {
        &self.background_client
    }

    async fn find_blobs(&self, digests: Vec<Digest>) -> TierResult<Vec<bool>> {
        if let Some(found) = self.find_packed_blobs(&digests).await? {
            return Ok(found);
        }
        let missing = self.client.find_missing(digests.clone()).await?;
        let missing: HashSet<Digest> = missing.into_iter().collect();
        Ok(digests.iter().map(|digest| !missing.contains(digest)).collect())
    }

    async fn find_by_hash(&self, named: Digest) -> TierResult<Digest> {
        let mut client = self.node_cache_client();
        let request = FindBlobByHashRequest { digest: pack_digests(&[named]).into() };
        let terms = (CallKind::FindMissing, CALL_TIMEOUT);
        match self.call_node_cache(terms, client.find_blob_by_hash(request)).await? {
            NodeAnswer::Message(found) => {
                let size = found.size.ok_or(TierError::NotFound)?;
                Ok(Digest::from_parts(named.function(), *named.hash(), size))
            }
            _ => Err(TierError::Inconclusive("the node's version is too old".to_owned())),
        }
    }

    async fn copy_leases(&self, leases: &[(Digest, u32)]) -> TierResult<()> {
        // This keeps the calls on the transfer threads.
        let mut client = NodeCacheClient::new(self.blob_client.call_connection());
        for leases in leases.chunks(PACKED_DIGESTS_MAX) {
            let (digests, seconds): (Vec<_>, _) = leases.iter().copied().unzip();
            let request = CopyLeasesRequest { digests: pack_digests(&digests).into(), seconds };
            let call = async { NodeAnswer::read(client.copy_leases(request).await) };
            let terms = (CallKind::FindMissing, CALL_TIMEOUT * self.timeout_scale);
            self.background_client.call_once(terms, call).await?;
        }
        Ok(())
    }

    async fn assign_source(&self, query: SourceQuery) -> Option<Arc<str>> {
        // Older versions lack the call.
        self.shares_cache.then_some(())?;
        let request = AssignSourceRequest {
            digest: pack_digests(&[query.digest]).into(),
            zone: query.zone.to_string(),
            replicas: query.replicas.iter().map(ToString::to_string).collect(),
            is_proxy: query.is_proxy,
        };
        // Every large blob makes this call, so it stays on the blob's transfer thread.
        let mut client = NodeCacheClient::new(self.blob_client.call_connection());
        let response = client.assign_source(request).await.ok()?;
        Some(response.into_inner().node_id.into())
    }

    async fn get_results(&self, mut keys: Vec<ResultKey>) -> TierResult<Vec<Option<Bytes>>> {
        let mut results = Vec::with_capacity(keys.len());
        while keys.len() - results.len() > 1 {
            let mut next = self.get_next_results(&keys[results.len()..]).await?;
            if next.is_empty() {
                break;
            }
            results.append(&mut next);
        }
        let rest = stream::iter(keys.split_off(results.len()));
        let rest = rest.map(|key| self.get_single_result(key)).buffered(SINGLE_CALLS_MAX);
        results.extend(rest.try_collect::<Vec<_>>().await?);
        Ok(results)
    }

    async fn put_results(&self, results: Vec<ResultCopy>) -> TierResult<()> {
        let results = results.into_iter();
        let results = results
            .map(|copy| node::ResultCopy { key: copy.key.to_vec(), result: copy.bytes })
            .collect();
        let mut client = self.node_cache_client();
        let call = client.put_results(PutResultCopiesRequest { results });
        let terms = (CallKind::PutActionResult, CALL_TIMEOUT);
        // A result that is too large for the other node would stop all copies behind it.
        self.call_node_cache(terms, call).await.map(drop)
    }

    /// It passes the circuit breaker, which would hide that the node is back.
    async fn share_deletions(
        &self,
        request: ShareDeletionsRequest,
    ) -> Result<ShareDeletionsResponse, ShareError> {
        let time = if request.buckets.is_empty() { FIND_TIMEOUT } else { DELETIONS_TIMEOUT };
        let mut client = self.node_cache_client();
        let call = tokio::time::timeout(time * self.timeout_scale, client.share_deletions(request));
        match call.await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Err(ShareError::Unsupported),
            Ok(Err(status)) => Err(ShareError::Failed(error_text(&status))),
            Err(_) => Err(ShareError::Failed("it does not respond".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_call_tells_an_earlier_version() {
        for (code, expected) in [
            (Code::Unimplemented, Ok(NodeAnswer::UnknownCall)),
            (Code::OutOfRange, Ok(NodeAnswer::TooLarge)),
            (Code::FailedPrecondition, Err(false)),
            (Code::ResourceExhausted, Err(true)),
            (Code::Unavailable, Err(true)),
        ] {
            let answer = NodeAnswer::<()>::read(Err(Status::new(code, "why")));
            assert_eq!(answer.map_err(|error| error.is_outage()), expected, "{code:?}");
        }
    }
}
