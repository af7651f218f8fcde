//! `ringforge.v1.Results`: checks and audits requests to delete and recall action results, and
//! serves findings. `builds::recall` and `builds::findings` do the work.

use crate::services::ServiceContext;
use builds::{
    Viewer,
    blocking::run_blocking,
    findings::{misses::count_misses, queries},
    recall::{
        self,
        deletion::{delete_results, delete_with_copies},
    },
};
use futures_lite::future::block_on;
use net::auth::{AuditEntry, Permission, RequestHead};
use proto::node::{
    DeleteResultsRequest, DeleteResultsResponse, FindConsumersRequest, ListBuildsResponse,
    ListFindingsRequest, ListFlakyTestsResponse, ListNonReproducibleResponse, ListRunsRequest,
    ListRunsResponse, ListStoredResultsResponse, RecallRequest, RecallResponse,
    StoredResultsCursor, results_server::Results,
};
use protocol::error_status::{blob_status, shorten_message, stopping_status};
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub struct ResultsService {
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
                Ok(()) => recall::recall(&context.builds, &request).await,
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
            return Ok(Response::new(
                self.context.builds.node.findings.own_non_reproducible().await,
            ));
        }
        let (viewer, request) = (Viewer::of(&request)?, request.into_inner());
        let list = self.off_core(async move |context| {
            let mut list = queries::list_non_reproducible(&context.builds, &viewer, &request).await;
            if request.count_misses {
                count_misses(&context.builds, viewer, &mut list.actions).await;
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
            queries::list_flaky_tests(&context.builds, &viewer, &request).await
        });
        list.await.map(Response::new)
    }

    async fn list_runs(
        &self,
        request: Request<ListRunsRequest>,
    ) -> Result<Response<ListRunsResponse>, Status> {
        self.check_is_peer(&request)?;
        let runs = self.context.builds.node.findings.own_runs(request.into_inner()).await;
        Ok(Response::new(ListRunsResponse { runs }))
    }

    async fn list_stored_results(
        &self,
        request: Request<StoredResultsCursor>,
    ) -> Result<Response<ListStoredResultsResponse>, Status> {
        self.check_is_peer(&request)?;
        let cursor = request.into_inner();
        let page = self.off_core(async move |context| {
            recall::listing::list_page(&context.builds, cursor).await
        });
        page.await?.map(Response::new).map_err(blob_status)
    }

    async fn find_consumers(
        &self,
        request: Request<FindConsumersRequest>,
    ) -> Result<Response<ListBuildsResponse>, Status> {
        self.check_is_peer(&request)?;
        let request = request.into_inner();
        let builds = self
            .off_core(async move |context| recall::own_consumers(&context.builds, request).await);
        builds.await?.map(Response::new)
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
        match head.claims_to_be_peer() {
            true => delete_results(&self.context.builds, request, true).await,
            false => delete_with_copies(&self.context.builds, request).await,
        }
    }
}
