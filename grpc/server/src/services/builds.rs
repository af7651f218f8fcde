//! `ringforge.v1.Builds`: the builds that this node and the others of its cluster have served. A
//! client's connections may lead to several nodes, and each counts its own calls. Callers see the
//! builds of the instances in which they may read, and administrators all.

use crate::{
    builds::{BuildKey, explain, report},
    services::{ServiceContext, peer_calls::is_from_peer, viewer::Viewer},
};
use net::auth::RequestHead;
use proto::node::{
    BuildExplanation, BuildReport, BuildSummary, ExplainBuildRequest, FindActionsRequest,
    FindActionsResponse, GetBuildRecordRequest, GetBuildRecordResponse, GetBuildRequest,
    ListBuildsRequest, ListBuildsResponse, builds_client::BuildsClient, builds_server::Builds,
};
use std::cmp::Reverse;
use tonic::{Request, Response, Status};

/// The largest record that is accepted from another node.
const RECORD_BYTES_MAX: usize = 256 << 20;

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
        let (viewer, is_from_peer) = (Viewer::of(&request)?, is_from_peer(&request));
        let ListBuildsRequest { count } = request.into_inner();
        // Any of the latest may be hidden from this caller.
        let searched = if viewer.is_admin { count } else { 0 };
        let mut builds = list_builds(&self.context, searched, is_from_peer).await;
        builds.retain(|build| may_see(&viewer, build));
        if count > 0 {
            builds.truncate(count as usize);
        }
        Ok(Response::new(ListBuildsResponse { builds }))
    }

    async fn get_build(
        &self,
        request: Request<GetBuildRequest>,
    ) -> Result<Response<BuildReport>, Status> {
        let (viewer, is_from_peer) = (Viewer::of(&request)?, is_from_peer(&request));
        let GetBuildRequest { id, instance_name } = request.into_inner();
        let mut builds = list_builds(&self.context, 0, is_from_peer).await;
        builds.retain(|build| may_see(&viewer, build) && is_in(build, instance_name.as_deref()));
        let build = report::select(&builds, &id).ok_or_else(no_such_build)?;
        let report = build_report(&self.context, BuildKey::of(build), is_from_peer).await;
        report.map(Response::new).ok_or_else(no_such_build)
    }

    async fn explain_build(
        &self,
        request: Request<ExplainBuildRequest>,
    ) -> Result<Response<BuildExplanation>, Status> {
        let viewer = Viewer::of(&request)?;
        let mut builds = list_builds(&self.context, 0, false).await;
        builds.retain(|build| !build.without_instance && viewer.may_see(&build.instance_name));
        explain::explain(&self.context, builds, request.into_inner()).await.map(Response::new)
    }

    async fn get_build_record(
        &self,
        request: Request<GetBuildRecordRequest>,
    ) -> Result<Response<GetBuildRecordResponse>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        let GetBuildRecordRequest { id, instance_name } = request.into_inner();
        let key = BuildKey { id: &id, instance: Some(&instance_name) };
        let record = self.context.builds.encoded_record(key).await.ok_or_else(no_such_build)?;
        Ok(Response::new(GetBuildRecordResponse { record }))
    }

    async fn find_actions(
        &self,
        request: Request<FindActionsRequest>,
    ) -> Result<Response<FindActionsResponse>, Status> {
        let (viewer, is_from_peer) = (Viewer::of(&request)?, is_from_peer(&request));
        let request = request.into_inner();
        let mut actions = self.context.builds.actions_of(request.target.clone()).await;
        let ask = move |peer| {
            let request = request.clone();
            async move { BuildsClient::new(peer).find_actions(request).await }
        };
        let others = self.context.ask_peers(is_from_peer, ask).await;
        actions.extend(others.into_iter().flat_map(|answer| answer.actions));
        actions.retain(|action| viewer.is_admin || viewer.may_see(&action.instance_name));
        actions.sort_by_key(|action| Reverse(action.build_started_ms));
        Ok(Response::new(FindActionsResponse { actions }))
    }
}

/// The `count` latest builds of each node, in all instances, the latest first; 0 for all.
async fn list_builds(
    context: &ServiceContext,
    count: u32,
    is_from_peer: bool,
) -> Vec<BuildSummary> {
    let own = context.builds.latest(count as usize).await;
    let ask = move |peer| async move {
        BuildsClient::new(peer).list_builds(ListBuildsRequest { count }).await
    };
    let others = context.ask_peers(is_from_peer, ask).await;
    report::merge_summaries(own.into_iter().chain(others.into_iter().flat_map(|one| one.builds)))
}

/// What all nodes have recorded of a build.
async fn build_report(
    context: &ServiceContext,
    key: BuildKey<'_>,
    is_from_peer: bool,
) -> Option<BuildReport> {
    let own = context.builds.report(key).await;
    let request =
        GetBuildRequest { id: key.id.to_owned(), instance_name: key.instance.map(str::to_owned) };
    let ask = move |peer| {
        let request = request.clone();
        async move { BuildsClient::new(peer).get_build(request).await }
    };
    let mut reports = context.ask_peers(is_from_peer, ask).await;
    reports.extend(own);
    report::merge_reports(key, reports)
}

/// The encoded records of a build: one from each node that served it.
pub(crate) async fn build_records(context: &ServiceContext, build: &BuildSummary) -> Vec<Vec<u8>> {
    let own = context.builds.encoded_record(BuildKey::of(build)).await;
    let request =
        GetBuildRecordRequest { id: build.id.clone(), instance_name: build.instance_name.clone() };
    let ask = move |peer| {
        let request = request.clone();
        async move {
            BuildsClient::new(peer)
                .max_decoding_message_size(RECORD_BYTES_MAX)
                .get_build_record(request)
                .await
        }
    };
    let others = context.ask_peers(false, ask).await;
    own.into_iter().chain(others.into_iter().map(|response| response.record)).collect()
}

/// `instance`: `None` for any.
fn is_in(build: &BuildSummary, instance: Option<&str>) -> bool {
    instance.is_none() || BuildKey::of(build).instance == instance
}

fn no_such_build() -> Status {
    Status::not_found("no such build was found in the instances that you may read")
}

fn may_see(viewer: &Viewer, build: &BuildSummary) -> bool {
    viewer.is_admin || BuildKey::of(build).instance.is_some_and(|one| viewer.may_see(one))
}
