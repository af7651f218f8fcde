//! `ringforge.v1.Invocations`: queries about build events, for commands and other nodes.

use crate::services::ServiceContext;
use net::auth::RequestHead;
use proto::node::{
    ConsoleChunk, EventBatch, GetHistoryRequest, GetHistoryResponse, GetInvocationRequest,
    GetTrendsRequest, GetTrendsResponse, Invocation, InvocationSummary, KeptFile,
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
        self.context.builds_for(&request)?.invocation(request.into_inner()).await.map(Response::new)
    }

    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Response<ConsoleChunk>, Status> {
        self.context.builds_for(&request)?.console(request.into_inner()).await.map(Response::new)
    }

    async fn read_kept_file(
        &self,
        request: Request<ReadKeptFileRequest>,
    ) -> Result<Response<KeptFile>, Status> {
        if request.get_ref().hash == FINGERPRINTS_FILE {
            self.context
                .check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        }
        self.context.builds_for(&request)?.kept_file(request.into_inner()).await.map(Response::new)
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
