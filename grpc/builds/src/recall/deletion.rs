//! Deletes action results: first on this node and in its upstream cache, then on the other nodes.

use crate::{BuildContext, results_client::call_peer};
use base::digest::{Digest, DigestFunction};
use cache::{Access, Cas};
use futures_util::future::join_all;
use net::protocol::{
    error_status::{blob_status, stopping_status},
    reapi::{parse_digest, parse_digest_function},
};
use proto::{
    node::{DeleteResultsRequest, DeleteResultsResponse},
    reapi,
};
use std::{sync::Arc, time::Duration};
use tonic::Status;

/// How long another node may search its results.
const PEER_TIMEOUT: Duration = Duration::from_secs(600);

/// Deletes results for a caller who may do so. `is_from_peer`: the other nodes and the upstream
/// cache are left to the node that sends the request.
///
/// # Errors
/// INVALID_ARGUMENT, and those of the store. Failures elsewhere are in the response.
pub async fn delete_results(
    context: &BuildContext,
    request: DeleteResultsRequest,
    is_from_peer: bool,
) -> Result<DeleteResultsResponse, Status> {
    let cas = context.node.cache.cas(&request.instance_name, Access::Operator).for_other_threads();
    let cas = if is_from_peer { cas.without_upstream() } else { cas };
    let function = parse_digest_function(request.digest_function)?;
    let (named, is_action) = match (&request.action_digest, &request.output_digest) {
        (Some(action), None) => (action, true),
        (None, Some(output)) => (output, false),
        _ => return Err(Status::invalid_argument("specify either an action or an output")),
    };
    let digest = find_digest(&cas, function, named).await?;
    let delete = async move {
        let results = cas.action_cache();
        if is_action { results.delete(digest).await } else { results.delete_naming(digest).await }
    };
    // It goes on if the client goes away: half a deletion helps nobody.
    let deletion = context.node.control_runtime.spawn(delete).await;
    let deletion = deletion.map_err(|_| stopping_status())?.map_err(blob_status)?;
    let mut response =
        DeleteResultsResponse { deleted: deletion.deleted, failures: deletion.failures };
    if let Some(network) = context.node.peers.0.as_ref().filter(|_| !is_from_peer) {
        // A node that is down gets the tombstone when it returns.
        let live = network.peers().snapshot().peers.keys().cloned().collect();
        delete_on_peers(context, live, &request, &mut response).await;
        response.deleted = response.deleted.max(deletion.was_at_replica.into());
    }
    Ok(response)
}

/// The digest that a client named, perhaps by its hash alone.
async fn find_digest(
    cas: &Cas,
    function: DigestFunction,
    named: &reapi::Digest,
) -> Result<Digest, Status> {
    let wire = reapi::Digest { size_bytes: named.size_bytes.max(1), ..named.clone() };
    let digest = parse_digest(Some(&wire), function)?;
    if named.size_bytes > 0 {
        return Ok(digest);
    }
    let stored = cas.find_size(digest).await.map_err(blob_status)?;
    Ok(stored.unwrap_or(digest))
}

async fn delete_on_peers(
    context: &BuildContext,
    nodes: Vec<Arc<str>>,
    request: &DeleteResultsRequest,
    response: &mut DeleteResultsResponse,
) {
    let calls = nodes.iter().map(|node| {
        let request = request.clone();
        call_peer(context, node, PEER_TIMEOUT, |mut peer| async move { peer.delete(request).await })
    });
    for answer in join_all(calls.collect::<Vec<_>>()).await {
        match answer {
            Ok(answer) => {
                response.deleted += answer.deleted;
                response.failures.extend(answer.failures);
            }
            Err(why) => response.failures.push(why),
        }
    }
}
