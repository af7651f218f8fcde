//! `ringforge.v1.Builds`: the calls of builds. Callers see those of the instances in which they may
//! read, and administrators all.

use crate::services::ServiceContext;
use net::auth::RequestHead;
use proto::node::{
    BuildExplanation, BuildReport, ExplainBuildRequest, FindActionsRequest, FindActionsResponse,
    GetBuildRecordRequest, GetBuildRecordResponse, GetBuildRequest, GetPlacedViewRequest,
    GetPlacedViewResponse, ListBuildsRequest, ListBuildsResponse, PutBuildRecordRequest,
    PutBuildRecordResponse, builds_server::Builds,
};
use protocol::headers::{
    CALLER_HEADER, DOWNLOADS_HEADER, PAGES_HEADER, PERSISTENT_WORKERS_HEADER, ROLE_HEADER,
};
use tonic::{Request, Response, Status, metadata::MetadataValue};

#[derive(Clone)]
pub(crate) struct BuildsService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Builds for BuildsService {
    async fn list_builds(
        &self,
        request: Request<ListBuildsRequest>,
    ) -> Result<Response<ListBuildsResponse>, Status> {
        let caller = RequestHead::of(request.metadata(), request.extensions()).caller()?;
        let role = MetadataValue::from_bytes(caller.role().unwrap_or_default().as_bytes());
        let caller = MetadataValue::from_bytes(caller.to_string().as_bytes());
        let builds = self.context.builds_for(&request)?.list_calls(request.into_inner()).await?;
        let mut response = Response::new(builds);
        response.metadata_mut().insert_bin(CALLER_HEADER, caller);
        response.metadata_mut().insert_bin(ROLE_HEADER, role);
        let features = [
            (PAGES_HEADER, self.context.pages.is_some()),
            (PERSISTENT_WORKERS_HEADER, self.context.has_persistent_workers()),
            (DOWNLOADS_HEADER, self.context.downloads.is_some()),
        ];
        for (header, _) in features.into_iter().filter(|(_, is_present)| *is_present) {
            response.metadata_mut().insert(header, MetadataValue::from_static("true"));
        }
        Ok(response)
    }

    async fn get_build(
        &self,
        request: Request<GetBuildRequest>,
    ) -> Result<Response<BuildReport>, Status> {
        self.context.builds_for(&request)?.calls(request.into_inner()).await.map(Response::new)
    }

    async fn explain_build(
        &self,
        request: Request<ExplainBuildRequest>,
    ) -> Result<Response<BuildExplanation>, Status> {
        self.context.builds_for(&request)?.explain(request.into_inner()).await.map(Response::new)
    }

    async fn find_actions(
        &self,
        request: Request<FindActionsRequest>,
    ) -> Result<Response<FindActionsResponse>, Status> {
        self.context
            .builds_for(&request)?
            .find_actions(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_build_record(
        &self,
        request: Request<GetBuildRecordRequest>,
    ) -> Result<Response<GetBuildRecordResponse>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        let record = self.context.builds.encoded_record(request.into_inner()).await?;
        Ok(Response::new(GetBuildRecordResponse { record }))
    }

    async fn put_build_record(
        &self,
        request: Request<PutBuildRecordRequest>,
    ) -> Result<Response<PutBuildRecordResponse>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        self.context.builds.receive_record(request.into_inner()).await?;
        Ok(Response::new(PutBuildRecordResponse {}))
    }

    async fn get_placed_view(
        &self,
        request: Request<GetPlacedViewRequest>,
    ) -> Result<Response<GetPlacedViewResponse>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        Ok(Response::new(GetPlacedViewResponse { view: self.context.builds.placed_view() }))
    }
}
