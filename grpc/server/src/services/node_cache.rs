//! `ringforge.v1.NodeCache`: the action results that nodes of a cluster keep for each other, and
//! which blobs a node has. `fast_path` receives the frequent calls. Blobs take the services that
//! clients use, too.

use crate::{metrics::LookupKind, services::ServiceContext};
use base::{
    blob_error::BlobError,
    digest::{Digest, HASH_BYTES},
};
use bytes::Bytes;
use cache::{
    action_cache,
    cluster::{LocalReplica, ResultKey, SourceQuery},
};
use futures_util::future::join_all;
use net::{
    auth::{AuditEntry, Permission, RequestHead},
    protocol::{encoded_message::EncodedMessage, packed_digests::unpack_digests},
};
use prost::Message;
use proto::{
    message_fields::InvalidMessage,
    node::{
        AssignSourceRequest, AssignSourceResponse, CopyLeasesRequest, CopyLeasesResponse,
        FindBlobByHashRequest, FindBlobByHashResponse, FindBlobsRequest, FindBlobsResponse,
        GetResultCopiesRequest, GetResultCopiesResponse, GetResultCopyRequest,
        GetResultCopyResponse, PutResultCopiesRequest, PutResultCopiesResponse,
        ShareDeletionsRequest, ShareDeletionsResponse, node_cache_server::NodeCache,
    },
};
use protocol::error_status::{blob_status, stopping_status};
use std::collections::HashSet;
use tonic::{Request, Response, Status};

/// Results that are read or written at the same time. One after the other, those of a message would
/// take longer than its sender waits.
const RESULTS_TOGETHER_MAX: usize = 32;
/// Bytes of results in one answer, unless the first one is larger.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Bytes of the longest name of a node or a zone.
const NAME_BYTES_MAX: usize = 256;
/// Bytes of a query from another node: all digests or keys that it may have, and the instance.
pub(crate) const NODE_REQUEST_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct NodeCacheService {
    pub context: ServiceContext,
}

/// This node's own data, if another node sends the request.
fn replica_for(context: &ServiceContext, head: RequestHead<'_>) -> Result<LocalReplica, Status> {
    context.check_is_peer(head)?;
    let replica = context.cache.replica();
    Ok(if head.is_unleased() { replica.without_leases() } else { replica })
}

/// FindBlobs: which of some blobs this node has.
pub(crate) async fn find_blobs(
    context: &ServiceContext,
    head: RequestHead<'_>,
    message: Bytes,
) -> Result<EncodedMessage, Status> {
    let request = FindBlobsRequest::decode(message).map_err(|_| InvalidMessage)?;
    context.check_is_peer(head)?;
    let instance = &request.instance_name;
    let blobs = context.cas_for(head, instance, Permission::Read)?;
    let malformed = || Status::invalid_argument("the digests are malformed or too many");
    let digests = unpack_digests(&request.digests).ok_or_else(malformed)?;
    let missing = blobs.find_missing(digests.clone()).await.map_err(blob_status)?;
    // Only requests of clients cause this call, never replication.
    blobs.wait_for_writes(&digests).await;
    let (absent, found) = (missing.len(), digests.len().saturating_sub(missing.len()));
    context.lookups.add(LookupKind::Presence, instance, found, absent);
    let found = mark_found(&digests, &missing, blobs.is_local());
    Ok(EncodedMessage::encode(&FindBlobsResponse { found: found.into() }))
}

/// GetResults: results that this node has stored.
pub(crate) async fn get_results(
    context: &ServiceContext,
    head: RequestHead<'_>,
    message: Bytes,
) -> Result<EncodedMessage, Status> {
    let request = GetResultCopiesRequest::decode(message).map_err(|_| InvalidMessage)?;
    let replica = replica_for(context, head)?;
    let keys: Result<Vec<ResultKey>, Status> =
        request.keys.chunks(HASH_BYTES).map(parse_key).collect();
    let (mut results, mut bytes) = (Vec::new(), 0);
    'answer: for keys in keys?.chunks(RESULTS_TOGETHER_MAX) {
        let reads = keys.iter().map(|key| replica.get_result(*key));
        for stored in join_all(reads).await {
            let result = stored.map_err(blob_status)?;
            bytes += result.as_ref().map_or(0, |result| result.len());
            if bytes > ANSWER_BYTES_MAX && !results.is_empty() {
                break 'answer;
            }
            results.push(GetResultCopyResponse { result });
        }
    }
    Ok(EncodedMessage::encode(&GetResultCopiesResponse { results }))
}

#[tonic::async_trait]
impl NodeCache for NodeCacheService {
    async fn find_blob_by_hash(
        &self,
        request: Request<FindBlobByHashRequest>,
    ) -> Result<Response<FindBlobByHashResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let replica = replica_for(&self.context, RequestHead::of(&metadata, &extensions))?;
        let named = parse_single_digest(&request.digest)?;
        let found = replica.cas().find_by_hash(named).await.map_err(blob_status)?;
        Ok(Response::new(FindBlobByHashResponse { size: found.as_ref().map(Digest::size) }))
    }

    async fn assign_source(
        &self,
        request: Request<AssignSourceRequest>,
    ) -> Result<Response<AssignSourceResponse>, Status> {
        let (metadata, extensions, AssignSourceRequest { digest, zone, replicas, is_proxy }) =
            request.into_parts();
        let reader = self.context.check_is_peer(RequestHead::of(&metadata, &extensions))?;
        if replicas.iter().chain([&zone]).any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(Status::invalid_argument("the name of a node or zone is too long"));
        }
        let replicas = replicas.into_iter().map(Into::into).collect();
        let query = SourceQuery {
            digest: parse_single_digest(&digest)?,
            zone: zone.into(),
            replicas,
            is_proxy,
        };
        let source = self.context.cache.replicas().and_then(|all| all.assign_source(reader, query));
        let source = source.ok_or_else(|| Status::not_found("no source is known"))?;
        Ok(Response::new(AssignSourceResponse { node_id: source.to_string() }))
    }

    async fn copy_leases(
        &self,
        request: Request<CopyLeasesRequest>,
    ) -> Result<Response<CopyLeasesResponse>, Status> {
        let (metadata, extensions, CopyLeasesRequest { digests, seconds }) = request.into_parts();
        let replica = replica_for(&self.context, RequestHead::of(&metadata, &extensions))?;
        let digests = unpack_digests(&digests).filter(|digests| digests.len() == seconds.len());
        let digests =
            digests.ok_or_else(|| Status::invalid_argument("the leases are malformed"))?;
        replica
            .add_leases(digests.into_iter().zip(seconds).collect())
            .await
            .map_err(blob_status)?;
        Ok(Response::new(CopyLeasesResponse {}))
    }

    async fn share_deletions(
        &self,
        request: Request<ShareDeletionsRequest>,
    ) -> Result<Response<ShareDeletionsResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let replica = replica_for(&self.context, RequestHead::of(&metadata, &extensions))?;
        if self.context.cache.replicas().is_none() {
            return Err(Status::unimplemented("this node has a separate cache (cluster.share)"));
        }
        // A large merge would delay the requests of this core.
        let (replica, runtime) = (replica.for_background(), &self.context.control_runtime);
        let shared = runtime.spawn(async move { replica.share_deletions(request).await }).await;
        shared.map_err(|_| stopping_status())?.map(Response::new).map_err(Status::internal)
    }

    async fn get_result(
        &self,
        request: Request<GetResultCopyRequest>,
    ) -> Result<Response<GetResultCopyResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let replica = replica_for(&self.context, RequestHead::of(&metadata, &extensions))?;
        let stored = replica.get_result(parse_key(&request.key)?).await;
        let result = stored.map_err(blob_status)?;
        Ok(Response::new(GetResultCopyResponse { result }))
    }

    async fn put_results(
        &self,
        request: Request<PutResultCopiesRequest>,
    ) -> Result<Response<PutResultCopiesResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        let replica = replica_for(&self.context, head).inspect_err(|status| {
            let (method, outcome) = ("PutResults", status.message());
            self.context
                .record_audit(head, AuditEntry { method, instance: None, digest: None, outcome });
        })?;
        let mut copies = Vec::with_capacity(request.results.len());
        for copy in request.results {
            let key = parse_key(&copy.key)?;
            if !action_cache::is_copy_for(&copy.result, &key) {
                return Err(Status::invalid_argument("an action result does not match its key"));
            }
            copies.push((key, copy.result));
        }
        let mut outcome = Ok(());
        while !copies.is_empty() {
            let batch = copies.split_off(copies.len().saturating_sub(RESULTS_TOGETHER_MAX));
            let writes = batch.into_iter().map(|(key, copy)| replica.merge_result(key, copy));
            // A node without space processes all of them, because it deletes its older results.
            let stored = join_all(writes).await.into_iter();
            outcome = stored.fold(outcome, |outcome, stored| outcome.and(stored));
        }
        outcome.map_err(copy_status)?;
        Ok(Response::new(PutResultCopiesResponse {}))
    }
}

/// The status for a copy that was not stored. A store that is full will refuse it again for a
/// while, unlike one that has too much to do.
fn copy_status(error: BlobError) -> Status {
    let status = blob_status(&error);
    match error {
        BlobError::Full => Status::failed_precondition(status.message()),
        _ => status,
    }
}

/// A byte for each digest: 0 if it is among the missing ones, otherwise 1. The store names a
/// missing digest as often as it was asked for it, and an upstream may name it once.
fn mark_found(digests: &[Digest], missing: &[Digest], is_of_store: bool) -> Vec<u8> {
    if is_of_store {
        // Each shard has answered in the order of the digests, and most nodes have one.
        let mut rest = missing.iter().peekable();
        let mark = |digest: &Digest| u8::from(rest.next_if_eq(&digest).is_none());
        let found = digests.iter().map(mark).collect();
        if rest.next().is_none() {
            return found;
        }
    }
    let missing: HashSet<&Digest> = missing.iter().collect();
    digests.iter().map(|digest| u8::from(!missing.contains(digest))).collect()
}

fn parse_single_digest(packed: &[u8]) -> Result<Digest, Status> {
    match unpack_digests(packed).as_deref() {
        Some(&[digest]) => Ok(digest),
        _ => Err(Status::invalid_argument("the request must have one valid digest")),
    }
}

fn parse_key(key: &[u8]) -> Result<ResultKey, Status> {
    key.try_into()
        .map_err(|_| Status::invalid_argument("an action result's key must have 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn what_is_missing_is_marked_in_whatever_order_it_comes() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|text| Digest::of(text));
        for (missing, expected) in [
            (&[][..], [1, 1, 1, 1]),
            (&[b], [1, 0, 1, 1]),
            (&[a, b, c, a], [0, 0, 0, 0]),
            (&[c, b], [1, 0, 0, 1]),
        ] {
            assert_eq!(mark_found(&[a, b, c, a], missing, true), expected, "{missing:?}");
        }
        assert_eq!(mark_found(&[a, b, c, a], &[a], false), [0, 1, 1, 0], "named once");
    }

    #[test]
    fn a_full_store_refuses_copies_and_a_busy_one_takes_them_later() {
        for (error, code) in [
            (BlobError::Full, Code::FailedPrecondition),
            (BlobError::Overloaded, Code::ResourceExhausted),
        ] {
            assert_eq!(copy_status(error).code(), code);
        }
    }
}
