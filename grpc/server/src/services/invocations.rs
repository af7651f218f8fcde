//! `ringforge.v1.Invocations`: queries about build events, for commands, pages and other nodes.

use crate::{
    invocations::{
        INVOCATIONS_MAX, Invocations,
        replicas::{Node, PeerClient},
        store::InvocationStore,
        summary::{merge_replicas, source},
        trends, view,
    },
    services::{ServiceContext, peer_calls::is_from_peer, viewer::Viewer},
};
use net::auth::RequestHead;
use proto::node::{
    ConsoleChunk, EventBatch, GetHistoryRequest, GetHistoryResponse, GetInvocationRequest,
    GetTrendsRequest, GetTrendsResponse, Invocation, InvocationName, InvocationSource,
    InvocationSummary, KeptFile, ListInvocationsRequest, ListInvocationsResponse,
    ListOutputsRequest, ListOutputsResponse, ReadConsoleRequest, ReadEventsRequest,
    ReadEventsResponse, ReadKeptFileRequest, invocations_server,
};
use tonic::{Request, Response, Status};

/// The queries of one viewer. They may be called on any thread.
#[derive(Clone)]
pub(crate) struct InvocationService {
    invocations: Invocations,
    viewer: Viewer,
    /// Whether another node asks, which wants this node's data alone and shortens lists itself.
    is_from_peer: bool,
}

impl InvocationService {
    pub(crate) fn new(context: &ServiceContext, viewer: Viewer) -> Self {
        Self { invocations: context.invocations.clone(), viewer, is_from_peer: false }
    }

    pub(crate) async fn list(
        &self,
        request: ListInvocationsRequest,
    ) -> Result<ListInvocationsResponse, Status> {
        let this = self.clone();
        let filter = request.filter.unwrap_or_default();
        let count =
            if request.count == 0 { 100 } else { request.count.min(INVOCATIONS_MAX as u32) };
        let list = async move {
            let query = |node| this.invocations.list_on(node, &filter, count);
            let lists = this.invocations.gather(this.is_from_peer, query).await;
            let invocations = this.merge(lists.responses, count as usize, |summary| summary);
            Ok(ListInvocationsResponse { invocations, unreachable_nodes: lists.unreachable })
        };
        self.invocations.run(list).await
    }

    pub(crate) async fn history(
        &self,
        request: GetHistoryRequest,
    ) -> Result<GetHistoryResponse, Status> {
        let (this, count) = (self.clone(), view::page_length(request.count));
        let history = async move {
            let invocations = &this.invocations;
            let query = |node: Node| {
                let (own, sent) = (request.clone(), request.clone());
                let local = invocations.query_store(move |store| {
                    Ok(store.history(&own.target, &own.filter.unwrap_or_default(), count))
                });
                let remote = |mut peer: PeerClient| async move {
                    Ok(peer.get_history(sent).await?.map(|response| response.entries))
                };
                async move { invocations.call(&node, local, remote).await }
            };
            let mut lists = invocations.gather(this.is_from_peer, query).await.responses;
            lists.iter_mut().for_each(|(_, list)| list.retain(|entry| entry.invocation.is_some()));
            let entries = this.merge(lists, count, |entry| {
                entry.invocation.as_ref().expect("the others were removed")
            });
            Ok(GetHistoryResponse { entries })
        };
        self.invocations.run(history).await
    }

    pub(crate) async fn trends(
        &self,
        request: GetTrendsRequest,
    ) -> Result<GetTrendsResponse, Status> {
        let this = self.clone();
        let trends = async move {
            let all = this.list(ListInvocationsRequest { filter: request.filter, count: u32::MAX });
            Ok(GetTrendsResponse { days: trends::by_day(&all.await?.invocations) })
        };
        self.invocations.run(trends).await
    }

    pub(crate) async fn get(&self, request: GetInvocationRequest) -> Result<Invocation, Status> {
        let remote =
            |mut peer: PeerClient, request| async move { peer.get_invocation(request).await };
        self.query(request, |request| &mut request.name, view::invocation, remote).await
    }

    pub(crate) async fn console(
        &self,
        request: ReadConsoleRequest,
    ) -> Result<ConsoleChunk, Status> {
        let local: LocalQuery<_, _> =
            |store, source, request| view::console(&store.open_log(source)?, request);
        let remote =
            |mut peer: PeerClient, request| async move { peer.read_console(request).await };
        self.query(request, |request| &mut request.name, local, remote).await
    }

    pub(crate) async fn kept_file(&self, request: ReadKeptFileRequest) -> Result<KeptFile, Status> {
        let local: LocalQuery<ReadKeptFileRequest, _> =
            |store, source, request| view::kept_file(&store.open_log(source)?, &request.hash);
        let remote =
            |mut peer: PeerClient, request| async move { peer.read_kept_file(request).await };
        self.query(request, |request| &mut request.name, local, remote).await
    }

    pub(crate) async fn outputs(
        &self,
        request: ListOutputsRequest,
    ) -> Result<ListOutputsResponse, Status> {
        let local: LocalQuery<ListOutputsRequest, _> =
            |store, source, request| view::outputs(&store.open_log(source)?, &request.target);
        let remote =
            |mut peer: PeerClient, request| async move { peer.list_outputs(request).await };
        self.query(request, |request| &mut request.name, local, remote).await
    }

    /// Joins the lists of all nodes into the newest `count` items that the viewer may see.
    fn merge<T>(
        &self,
        lists: Vec<(Node, Vec<T>)>,
        count: usize,
        summary: fn(&T) -> &InvocationSummary,
    ) -> Vec<T> {
        let mut items: Vec<_> = lists.into_iter().flat_map(|(_, list)| list).collect();
        items.retain(|item| self.viewer.may_see(&source(summary(item)).instance_name));
        merge_replicas(&mut items, summary);
        if !self.is_from_peer {
            items.truncate(count);
        }
        items
    }

    /// Runs a query on the most complete replica of an invocation.
    async fn query<R, T, A>(
        &self,
        mut request: R,
        name: fn(&mut R) -> &mut Option<InvocationName>,
        local: LocalQuery<R, T>,
        remote: fn(PeerClient, R) -> A,
    ) -> Result<T, Status>
    where
        R: Clone + Send + 'static,
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let this = self.clone();
        let query = async move {
            let (node, source) = this.locate(name(&mut request).take().unwrap_or_default()).await?;
            let instance_name = Some(source.instance_name.clone());
            *name(&mut request) = Some(InvocationName { id: source.id.clone(), instance_name });
            let own = request.clone();
            let local = this.invocations.query_store(move |store| local(store, &source, &own));
            this.invocations.call(&node, local, move |peer| remote(peer, request)).await
        };
        self.invocations.run(query).await
    }

    async fn locate(&self, name: InvocationName) -> Result<(Node, InvocationSource), Status> {
        let is_visible = |source: &InvocationSource| self.viewer.may_see(&source.instance_name);
        let mut replicas =
            self.invocations.find_replicas(name, self.is_from_peer, is_visible).await;
        let Some((best, others)) = replicas.split_first_mut() else {
            return Err(Status::not_found(
                "no events of such a build were found in the instances that you may read",
            ));
        };
        for other in others {
            // If this fails, the summary shows how many events are missing.
            let _ = self.invocations.copy_events(other, best).await;
        }
        Ok((best.0.clone(), source(&best.1).clone()))
    }
}

type LocalQuery<R, T> = fn(&InvocationStore, &InvocationSource, &R) -> Result<T, Status>;

#[derive(Clone)]
pub(crate) struct InvocationsRpcs {
    pub context: ServiceContext,
}

impl InvocationsRpcs {
    fn service<T>(&self, request: &Request<T>) -> Result<InvocationService, Status> {
        let service = InvocationService::new(&self.context, Viewer::of(request)?);
        Ok(InvocationService { is_from_peer: is_from_peer(request), ..service })
    }

    /// Serves a request that only other nodes may send.
    async fn for_peer<R: Send + 'static, T: Send + 'static>(
        &self,
        request: Request<R>,
        serve: fn(&InvocationStore, R) -> Result<T, Status>,
    ) -> Result<Response<T>, Status> {
        self.context.check_is_peer(RequestHead::of(request.metadata(), request.extensions()))?;
        let (invocations, request) = (self.context.invocations.clone(), request.into_inner());
        let served =
            async move { invocations.with_store(move |store| serve(store, request)).await };
        self.context.invocations.run(served).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl invocations_server::Invocations for InvocationsRpcs {
    async fn list_invocations(
        &self,
        request: Request<ListInvocationsRequest>,
    ) -> Result<Response<ListInvocationsResponse>, Status> {
        self.service(&request)?.list(request.into_inner()).await.map(Response::new)
    }

    async fn get_invocation(
        &self,
        request: Request<GetInvocationRequest>,
    ) -> Result<Response<Invocation>, Status> {
        self.service(&request)?.get(request.into_inner()).await.map(Response::new)
    }

    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Response<ConsoleChunk>, Status> {
        self.service(&request)?.console(request.into_inner()).await.map(Response::new)
    }

    async fn read_kept_file(
        &self,
        request: Request<ReadKeptFileRequest>,
    ) -> Result<Response<KeptFile>, Status> {
        self.service(&request)?.kept_file(request.into_inner()).await.map(Response::new)
    }

    async fn list_outputs(
        &self,
        request: Request<ListOutputsRequest>,
    ) -> Result<Response<ListOutputsResponse>, Status> {
        self.service(&request)?.outputs(request.into_inner()).await.map(Response::new)
    }

    async fn get_history(
        &self,
        request: Request<GetHistoryRequest>,
    ) -> Result<Response<GetHistoryResponse>, Status> {
        self.service(&request)?.history(request.into_inner()).await.map(Response::new)
    }

    async fn get_trends(
        &self,
        request: Request<GetTrendsRequest>,
    ) -> Result<Response<GetTrendsResponse>, Status> {
        self.service(&request)?.trends(request.into_inner()).await.map(Response::new)
    }

    async fn append_events(
        &self,
        request: Request<EventBatch>,
    ) -> Result<Response<InvocationSummary>, Status> {
        self.for_peer(request, InvocationStore::append).await
    }

    async fn read_events(
        &self,
        request: Request<ReadEventsRequest>,
    ) -> Result<Response<ReadEventsResponse>, Status> {
        self.for_peer(request, |store, request| store.read_events(&request)).await
    }
}
