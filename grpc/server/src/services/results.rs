//! `ringforge.v1.Results`: deletes results of actions, first on this node and in its upstream
//! cache, then on the other nodes of the cluster. The HTTP cache deletes in the same way.
//! `crate::recall` and `crate::findings` do the work of the other methods.

use crate::{
    blocking::run_blocking,
    findings::{misses::count_misses, queries},
    recall,
    services::{ServiceContext, peer_calls::ask_peer, stopping_status, viewer::Viewer},
};
use base::digest::{Digest, DigestFunction};
use cache::{Access, Cas};
use futures_lite::future::block_on;
use futures_util::future::join_all;
use net::{
    auth::{AuditEntry, Permission, RequestHead},
    protocol::{
        error_status::{blob_status, shorten_message},
        reapi::{parse_digest, parse_digest_function},
    },
    transport::client::GrpcConnection,
};
use proto::{
    node::{
        DeleteResultsRequest, DeleteResultsResponse, FindConsumersRequest, ListBuildsResponse,
        ListFindingsRequest, ListFlakyTestsResponse, ListNonReproducibleResponse, ListRunsRequest,
        ListRunsResponse, ListStoredResultsResponse, RecallRequest, RecallResponse,
        StoredResultsCursor, results_client::ResultsClient, results_server::Results,
    },
    reapi,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tonic::{Code, Request, Response, Status};

/// How long another node may search its results.
const PEER_TIMEOUT: Duration = Duration::from_secs(600);
/// The largest response of another node.
const PEER_MESSAGE_BYTES_MAX: usize = 64 << 20;

#[derive(Clone)]
pub(crate) struct ResultsService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Results for ResultsService {
    async fn delete(
        &self,
        request: Request<DeleteResultsRequest>,
    ) -> Result<Response<DeleteResultsResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        let instance = shorten_message(request.instance_name.clone());
        let digest = request.action_digest.as_ref().or(request.output_digest.as_ref());
        let digest = digest.map(|digest| shorten_message(digest.hash.clone()));
        let method =
            if request.action_digest.is_some() { "DeleteResult" } else { "DeleteResultsNaming" };
        let deletion = self.delete_if_allowed(head, request).await;
        let outcome = match &deletion {
            Ok(deletion) if deletion.failures.is_empty() => "ok".to_owned(),
            Ok(deletion) => shorten_message(deletion.failures.join("; ")),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        };
        let (instance, digest) = (Some(&*instance), digest.as_deref());
        self.context.record_audit(head, AuditEntry { method, instance, digest, outcome: &outcome });
        deletion.map(Response::new)
    }

    async fn recall(
        &self,
        request: Request<RecallRequest>,
    ) -> Result<Response<RecallResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        // It goes on and is audited even if the client goes away.
        let recall = self.off_core(async move |context| {
            let head = RequestHead::of(&metadata, &extensions);
            let response = match authorize_recall(context, head, &request) {
                Ok(()) => recall::recall(context, &request).await,
                Err(status) => Err(status),
            };
            audit_recall(context, head, &request, &response);
            response
        });
        recall.await?.map(Response::new)
    }

    async fn list_non_reproducible(
        &self,
        request: Request<ListFindingsRequest>,
    ) -> Result<Response<ListNonReproducibleResponse>, Status> {
        if self.check_is_peer(&request).is_ok() {
            return Ok(Response::new(self.context.findings.own_non_reproducible().await));
        }
        let caller = RequestHead::of(request.metadata(), request.extensions()).caller()?.clone();
        let (viewer, request) = (Viewer::new(caller.clone()), request.into_inner());
        let list = self.off_core(async move |context| {
            let mut list = queries::list_non_reproducible(context, &viewer, &request).await;
            if request.count_misses {
                count_misses(context, &caller, &mut list.actions).await;
            }
            list
        });
        list.await.map(Response::new)
    }

    async fn list_flaky_tests(
        &self,
        request: Request<ListFindingsRequest>,
    ) -> Result<Response<ListFlakyTestsResponse>, Status> {
        let (viewer, request) = (Viewer::of(&request)?, request.into_inner());
        let list = self.off_core(async move |context| {
            queries::list_flaky_tests(context, &viewer, &request).await
        });
        list.await.map(Response::new)
    }

    async fn list_runs(
        &self,
        request: Request<ListRunsRequest>,
    ) -> Result<Response<ListRunsResponse>, Status> {
        self.check_is_peer(&request)?;
        let runs = self.context.findings.own_runs(request.into_inner()).await;
        Ok(Response::new(ListRunsResponse { runs }))
    }

    async fn list_stored_results(
        &self,
        request: Request<StoredResultsCursor>,
    ) -> Result<Response<ListStoredResultsResponse>, Status> {
        self.check_is_peer(&request)?;
        let cursor = request.into_inner();
        let page = self.off_core(async move |context| {
            recall::listing::list_page(&context.cache, cursor).await
        });
        page.await?.map(Response::new).map_err(blob_status)
    }

    async fn find_consumers(
        &self,
        request: Request<FindConsumersRequest>,
    ) -> Result<Response<ListBuildsResponse>, Status> {
        self.check_is_peer(&request)?;
        let request = request.into_inner();
        let builds =
            self.off_core(async move |context| recall::own_consumers(context, request).await);
        Ok(Response::new(ListBuildsResponse { builds: builds.await? }))
    }
}

fn authorize_recall(
    context: &ServiceContext,
    head: RequestHead<'_>,
    request: &RecallRequest,
) -> Result<(), Status> {
    let Some(instance) = &request.instance_name else {
        let allowed = head.caller()?.check_permission_everywhere(Permission::Admin);
        return allowed.map_err(|denied| context.denial_status(&denied));
    };
    context.authorize(head, instance, Permission::Admin)?;
    context.check_instance(instance)
}

fn audit_recall(
    context: &ServiceContext,
    head: RequestHead<'_>,
    request: &RecallRequest,
    response: &Result<RecallResponse, Status>,
) {
    let time = |ms: Option<i64>| ms.map(|ms| ms.to_string()).unwrap_or_default();
    let conditions = [
        ("caller", request.caller.clone()),
        ("node", request.node.clone()),
        ("image", request.image.clone()),
        ("build", request.build.clone()),
        ("since_ms", time(request.since_ms)),
        ("until_ms", time(request.until_ms)),
    ];
    let conditions = conditions.iter().filter(|(_, value)| !value.is_empty());
    let conditions: String =
        conditions.map(|(name, value)| [" ", name, "=", value].concat()).collect();
    let outcome = match response {
        Ok(done) => format!("ok: {} deleted, {} gaps;{conditions}", done.deleted, done.gaps.len()),
        Err(status) => format!("{:?}: {};{conditions}", status.code(), status.message()),
    };
    let instance = shorten_message(request.instance_name.as_deref().unwrap_or("*"));
    let method = if request.dry_run { "RecallDryRun" } else { "Recall" };
    let outcome = &shorten_message(outcome);
    context.record_audit(
        head,
        AuditEntry { method, instance: Some(&instance), digest: None, outcome },
    );
}

impl ResultsService {
    fn check_is_peer<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let head = RequestHead::of(request.metadata(), request.extensions());
        self.context.check_is_peer(head).map(drop)
    }

    /// Runs long work on a blocking thread, where it delays neither requests nor the scheduler.
    async fn off_core<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&ServiceContext) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let context = self.context.clone();
        let done = run_blocking(&self.context.control_runtime, move || block_on(work(&context)));
        done.await.ok_or_else(stopping_status)
    }

    async fn delete_if_allowed(
        &self,
        head: RequestHead<'_>,
        request: DeleteResultsRequest,
    ) -> Result<DeleteResultsResponse, Status> {
        let caller = self.context.authorize(head, &request.instance_name, Permission::Admin)?;
        if request.output_digest.is_some() {
            let allowed = caller.check_permission_everywhere(Permission::Admin);
            allowed.map_err(|denied| self.context.denial_status(&denied))?;
        }
        self.context.check_instance(&request.instance_name)?;
        delete_results(&self.context, request, head.claims_to_be_peer()).await
    }
}

/// Deletes results for a caller who may do so. `is_from_peer`: the other nodes and the upstream
/// cache are left to the node that sends the request.
///
/// # Errors
/// INVALID_ARGUMENT, and those of the store. Failures elsewhere are in the response.
pub(crate) async fn delete_results(
    context: &ServiceContext,
    request: DeleteResultsRequest,
    is_from_peer: bool,
) -> Result<DeleteResultsResponse, Status> {
    let cas = context.cache.cas(&request.instance_name, Access::Operator).for_other_threads();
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
    let deletion = context.control_runtime.spawn(delete).await;
    let deletion = deletion.map_err(|_| stopping_status())?.map_err(blob_status)?;
    let mut response =
        DeleteResultsResponse { deleted: deletion.deleted, failures: deletion.failures };
    if let Some(network) = context.peering.as_ref().filter(|_| !is_from_peer) {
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
    context: &ServiceContext,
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

/// The other nodes, including storage nodes that are down.
pub(crate) fn other_nodes(context: &ServiceContext) -> BTreeSet<Arc<str>> {
    let Some(network) = &context.peering else { return BTreeSet::new() };
    let storage = network.peers().storage().borrow().clone();
    let snapshot = network.peers().snapshot();
    snapshot
        .peers
        .keys()
        .chain(storage.down())
        .filter(|node| **node != context.node_id)
        .cloned()
        .collect()
}

/// Calls this service on another node. The error names the node, and says why it did not respond.
pub(crate) async fn call_peer<T, C>(
    context: &ServiceContext,
    node: &str,
    timeout: Duration,
    call: impl FnOnce(ResultsClient<GrpcConnection>) -> C,
) -> Result<T, String>
where
    T: Send + 'static,
    C: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let network = context.peering.as_ref().filter(|network| network.peers().get(node).is_some());
    let network = network.ok_or_else(|| format!("{node}: it is down"))?;
    let ask = |connection| {
        call(ResultsClient::new(connection).max_decoding_message_size(PEER_MESSAGE_BYTES_MAX))
    };
    ask_peer(network, node, timeout, ask).await.map_err(|status| match status.code() {
        Code::Unimplemented => format!("{node}: its version does not support this"),
        _ => shorten_message(format!("{node}: {}", status.message())),
    })
}

/// Calls all [`other_nodes`] concurrently. Returns the responses, and the errors of [`call_peer`].
pub(crate) async fn call_peers<T, C>(
    context: &ServiceContext,
    timeout: Duration,
    call: impl Fn(ResultsClient<GrpcConnection>) -> C,
) -> (Vec<T>, Vec<String>)
where
    T: Send + 'static,
    C: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let (nodes, mut calls) = (other_nodes(context), Vec::new());
    for node in &nodes {
        calls.push(call_peer(context, node, timeout, &call));
    }
    let (mut responses, mut errors) = (Vec::new(), Vec::new());
    for response in join_all(calls).await {
        match response {
            Ok(response) => responses.push(response),
            Err(why) => errors.push(why),
        }
    }
    (responses, errors)
}
