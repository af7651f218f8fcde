//! `ringforge.v1.Invocations`: queries about build events, for commands and other nodes.

use crate::services::ServiceContext;
use builds::report::MaskedBuild;
use net::auth::RequestHead;
use proto::node::{
    ConsoleChunk, EventBatch, GetHistoryRequest, GetHistoryResponse, GetInvocationRequest,
    GetTrendsRequest, GetTrendsResponse, Invocation, InvocationName, InvocationSummary, KeptFile,
    ListInvocationsRequest, ListInvocationsResponse, ListOutputsRequest, ListOutputsResponse,
    ReadConsoleRequest, ReadEventsRequest, ReadEventsResponse, ReadKeptFileRequest,
    invocations_server::Invocations,
};
use reports::secrets::FINGERPRINTS_FILE;
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(crate) struct InvocationsService {
    pub context: ServiceContext,
}

impl InvocationsService {
    /// Only a node gets stored texts as they are. It masks them for its own caller.
    fn is_from_node<T>(&self, request: &Request<T>) -> bool {
        let head = RequestHead::of(request.metadata(), request.extensions());
        self.context.check_is_peer(head).is_ok()
    }

    async fn open<T>(
        &self,
        request: &Request<T>,
        name: Option<InvocationName>,
    ) -> Result<MaskedBuild, Status> {
        let query = GetInvocationRequest { name, target_count: 1, ..Default::default() };
        self.context.builds_for(request)?.open(query, String::new()).await
    }
}

#[tonic::async_trait]
impl Invocations for InvocationsService {
    async fn list_invocations(
        &self,
        request: Request<ListInvocationsRequest>,
    ) -> Result<Response<ListInvocationsResponse>, Status> {
        self.context
            .builds_for(&request)?
            .list_invocations(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_invocation(
        &self,
        request: Request<GetInvocationRequest>,
    ) -> Result<Response<Invocation>, Status> {
        let (builds, is_from_node) =
            (self.context.builds_for(&request)?, self.is_from_node(&request));
        let request = request.into_inner();
        Ok(Response::new(if is_from_node {
            builds.invocation(request).await?
        } else if request.with_report {
            let events = builds.report(request).await?.events;
            events.ok_or_else(|| Status::not_found("the build has no events"))?.invocation
        } else {
            builds.open(request, String::new()).await?.invocation
        }))
    }

    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Response<ConsoleChunk>, Status> {
        let query = request.get_ref().clone();
        Ok(Response::new(match self.is_from_node(&request) {
            true => self.context.builds_for(&request)?.unmasked_console(query).await?,
            false => self.open(&request, query.name.clone()).await?.console(query).await?,
        }))
    }

    async fn read_kept_file(
        &self,
        request: Request<ReadKeptFileRequest>,
    ) -> Result<Response<KeptFile>, Status> {
        if request.get_ref().hash == FINGERPRINTS_FILE {
            self.context
                .check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        }
        let query = request.get_ref().clone();
        if self.is_from_node(&request) {
            return self
                .context
                .builds_for(&request)?
                .unmasked_kept_file(query)
                .await
                .map(Response::new);
        }
        let data = self.open(&request, query.name).await?.read_kept(query.hash).await?;
        Ok(Response::new(KeptFile { data }))
    }

    async fn list_outputs(
        &self,
        request: Request<ListOutputsRequest>,
    ) -> Result<Response<ListOutputsResponse>, Status> {
        self.context.builds_for(&request)?.outputs(request.into_inner()).await.map(Response::new)
    }

    async fn get_history(
        &self,
        request: Request<GetHistoryRequest>,
    ) -> Result<Response<GetHistoryResponse>, Status> {
        self.context.builds_for(&request)?.history(request.into_inner()).await.map(Response::new)
    }

    async fn get_trends(
        &self,
        request: Request<GetTrendsRequest>,
    ) -> Result<Response<GetTrendsResponse>, Status> {
        self.context.builds_for(&request)?.trends(request.into_inner()).await.map(Response::new)
    }

    async fn append_events(
        &self,
        request: Request<EventBatch>,
    ) -> Result<Response<InvocationSummary>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        self.context.builds.append_events(request.into_inner()).await.map(Response::new)
    }

    async fn read_events(
        &self,
        request: Request<ReadEventsRequest>,
    ) -> Result<Response<ReadEventsResponse>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        self.context.builds.read_events(request.into_inner()).await.map(Response::new)
    }
}
