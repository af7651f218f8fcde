//! Deletes action results: first on this node and in its upstream cache, then on the other nodes.

use crate::{BuildContext, results_client::call_peer};
use base::digest::{Digest, DigestFunction};
use cache::{
    Access, Cas,
    action_cache::{ResultDeletion, is_private_instance, private_instance, shared_original},
};
use futures_util::{
    future::join_all,
    stream::{self, StreamExt, TryStreamExt},
};
use proto::{
    node::{DeleteResultsRequest, DeleteResultsResponse},
    reapi,
};
use protocol::{
    error_status::{blob_status, stopping_status},
    reapi::{digest_function_to_proto, digest_to_proto, parse_digest, parse_digest_function},
};
use std::{sync::Arc, time::Duration};
use tonic::Status;

/// How long another node may search its results.
const PEER_TIMEOUT: Duration = Duration::from_secs(600);
/// Results that are deleted concurrently if each takes its own calls.
const CONCURRENT_DELETIONS: usize = 32;
/// Failures in a response. Further ones probably have the same cause.
const FAILURES_MAX: usize = 100;

/// The request that deletes the result of one action.
pub fn deletion_of(instance: &str, action: Digest) -> DeleteResultsRequest {
    DeleteResultsRequest {
        instance_name: instance.to_owned(),
        action_digest: Some(digest_to_proto(&action)),
        digest_function: digest_function_to_proto(action.function()),
        ..DeleteResultsRequest::default()
    }
}

/// Deletes what a client has named, everywhere. If several actions share the result by reuse, it
/// is deleted for all: first the original, so that no further copies are made.
///
/// # Errors
/// As [`delete_results`].
pub async fn delete_with_copies(
    context: &BuildContext,
    request: DeleteResultsRequest,
) -> Result<DeleteResultsResponse, Status> {
    let request = DeleteResultsRequest { only_copies: false, ..request };
    let (Some(named), None) = (&request.action_digest, &request.output_digest) else {
        return delete_in_cluster(context, request).await;
    };
    let instance = &request.instance_name;
    let cas = context.node.cache.cas(instance, Access::Operator).for_other_threads();
    let action = find_digest(&cas, parse_digest_function(request.digest_function)?, named).await?;
    let record = cas.action_cache().find_record(action).await.map_err(blob_status)?;
    // Copies may outlive their original.
    let reuses = context.node.executions.iter().any(|all| all.limits().reuses_results);
    let original = record.and_then(|record| shared_original(action, &record.result));
    let original = original.or(reuses.then_some(action));
    let (runtime, context, instance) =
        (&context.node.control_runtime, context.clone(), instance.clone());
    // It goes on if the client goes away.
    let delete = async move {
        let mut total = DeleteResultsResponse::default();
        for action in original.filter(|original| *original != action).into_iter().chain([action]) {
            add_response(&mut total, delete_action(&context, &instance, action).await?);
        }
        if let Some(original) = original {
            let search =
                DeleteResultsRequest { only_copies: true, ..deletion_of(&instance, original) };
            add_response(&mut total, delete_in_cluster(&context, search).await?);
        }
        Ok(total)
    };
    runtime.spawn(delete).await.map_err(|_| stopping_status())?
}

fn add_response(total: &mut DeleteResultsResponse, response: DeleteResultsResponse) {
    total.deleted += response.deleted;
    for why in response.failures {
        if total.failures.len() < FAILURES_MAX && !total.failures.contains(&why) {
            total.failures.push(why);
        }
    }
}

/// Deletes the result of an action everywhere, and also its private result.
///
/// # Errors
/// As [`delete_results`].
pub async fn delete_action(
    context: &BuildContext,
    instance: &str,
    action: Digest,
) -> Result<DeleteResultsResponse, Status> {
    let mut total = DeleteResultsResponse::default();
    for instance in [instance.to_owned(), private_instance(instance)] {
        add_response(&mut total, delete_actions(context, vec![(instance, action)]).await?);
    }
    Ok(total)
}

/// Deletes the results of actions, each named with its instance, everywhere.
///
/// # Errors
/// As [`delete_results`].
pub(super) async fn delete_actions(
    context: &BuildContext,
    actions: Vec<(String, Digest)>,
) -> Result<DeleteResultsResponse, Status> {
    let cas = context.node.cache.cas("", Access::Operator).for_other_threads();
    let (mut total, is_batch) = (absent_nodes(context), actions.len() > 1);
    let deletion = cas.action_cache().delete_everywhere(actions.clone(), live_nodes(context));
    if let Some(ResultDeletion { deleted, failures, .. }) = deletion.await.map_err(blob_status)? {
        add_response(&mut total, DeleteResultsResponse { deleted, failures });
    } else {
        let requests: Vec<_> = actions.iter().map(|(name, it)| deletion_of(name, *it)).collect();
        let deletions = stream::iter(requests).map(|it| delete_results(context, it, false));
        let mut deletions = deletions.buffer_unordered(CONCURRENT_DELETIONS);
        while let Some(response) = deletions.try_next().await? {
            let deleted = if is_batch { 1 } else { response.deleted };
            add_response(&mut total, DeleteResultsResponse { deleted, ..response });
        }
        cas.action_cache().note_deleted(&actions).await;
    }
    // A node may have failed meanwhile.
    add_response(&mut total, absent_nodes(context));
    Ok(total)
}

/// As [`delete_results`], and also names the storage nodes that it can't call.
async fn delete_in_cluster(
    context: &BuildContext,
    request: DeleteResultsRequest,
) -> Result<DeleteResultsResponse, Status> {
    let mut total = absent_nodes(context);
    add_response(&mut total, delete_results(context, request, false).await?);
    Ok(total)
}

fn live_nodes(context: &BuildContext) -> Vec<Arc<str>> {
    let snapshot = context.node.peers.0.as_ref().map(|network| network.peers().snapshot());
    snapshot.iter().flat_map(|snapshot| snapshot.peers.keys().cloned()).collect()
}

/// A failure for each storage node that may be serving without contact to this one.
fn absent_nodes(context: &BuildContext) -> DeleteResultsResponse {
    let view = context.node.peers.0.as_ref().map(|it| it.peers().storage().borrow().clone());
    let describe = |node| {
        format!(
            "{node}: it is down or cut off; repeat this when it is back, or after `ringforge \
             decommission {node}`"
        )
    };
    let failures = view.iter().flat_map(|view| view.absent.iter().map(describe)).collect();
    DeleteResultsResponse { deleted: 0, failures }
}

/// Has each running node delete results by itself, for a caller who may do so. `is_from_peer`: the
/// other nodes and the upstream cache are left to the node that sends the request.
///
/// # Errors
/// INVALID_ARGUMENT, and those of the store. Failures elsewhere are in the response.
pub async fn delete_results(
    context: &BuildContext,
    request: DeleteResultsRequest,
    is_from_peer: bool,
) -> Result<DeleteResultsResponse, Status> {
    let cas = context.node.cache.cas(&request.instance_name, Access::Operator).for_other_threads();
    // Only this node may know the copies that it finds.
    let only_copies = request.only_copies;
    let cas = if is_from_peer && !only_copies { cas.without_upstream() } else { cas };
    let function = parse_digest_function(request.digest_function)?;
    let (named, is_action) = match (&request.action_digest, &request.output_digest) {
        (Some(action), None) => (action, true),
        (None, Some(output)) => (output, false),
        _ => return Err(Status::invalid_argument("specify either an action or an output")),
    };
    let digest = find_digest(&cas, function, named).await?;
    let delete = async move {
        let results = cas.action_cache();
        match is_action {
            true if only_copies => results.delete_copies(digest).await,
            true => results.delete(digest).await,
            false => results.delete_naming(digest).await,
        }
    };
    // It goes on if the client goes away: half a deletion helps nobody.
    let deletion = context.node.control_runtime.spawn(delete).await;
    let deletion = deletion.map_err(|_| stopping_status())?.map_err(blob_status)?;
    let mut response =
        DeleteResultsResponse { deleted: deletion.deleted, failures: deletion.failures };
    // No request can name a private instance. Its tombstone reaches the replicas all the same.
    if !is_from_peer && !is_private_instance(&request.instance_name) {
        delete_on_peers(context, live_nodes(context), &request, &mut response).await;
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
