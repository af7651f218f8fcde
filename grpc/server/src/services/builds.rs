//! `ringforge.v1.Builds`: the builds that this node and the others of its cluster have served. A
//! client's connections may lead to several nodes, and each counts its own calls. Callers see the
//! builds of the instances in which they may read, and administrators all.

use crate::{
    builds::report,
    services::{ServiceContext, peer_calls::is_from_peer, viewer::Viewer},
};
use proto::node::{
    BuildReport, FindActionsRequest, FindActionsResponse, GetBuildRequest, ListBuildsRequest,
    ListBuildsResponse, builds_client::BuildsClient, builds_server::Builds,
};
use std::cmp::Reverse;
use tonic::{Request, Response, Status};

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
        let searched = if viewer.sees_all { count } else { 0 };
        let mut builds = self.context.builds.latest(searched as usize).await;
        let ask = move |peer| async move {
            BuildsClient::new(peer).list_builds(ListBuildsRequest { count: searched }).await
        };
        let others = self.context.ask_peers(is_from_peer, ask).await;
        builds.extend(others.into_iter().flat_map(|answer| answer.builds));
        let mut builds = report::merge_summaries(builds);
        builds.retain(|build| viewer.may_see(&build.instance_name));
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
        let request = request.into_inner();
        let own = self.context.builds.find(request.id.clone()).await;
        let ask = move |peer| {
            let request = request.clone();
            async move { BuildsClient::new(peer).get_build(request).await }
        };
        let mut reports = self.context.ask_peers(is_from_peer, ask).await;
        reports.extend(own);
        let report = report::merge_reports(reports).filter(|report| {
            report.summary.as_ref().is_some_and(|build| viewer.may_see(&build.instance_name))
        });
        let not_found =
            || Status::not_found("no such build was found in the instances that you may read");
        report.map(Response::new).ok_or_else(not_found)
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
        actions.retain(|action| viewer.may_see(&action.instance_name));
        actions.sort_by_key(|action| Reverse(action.build_started_ms));
        Ok(Response::new(FindActionsResponse { actions }))
    }
}
