//! Queries about the events of builds.

use crate::{
    Builds,
    events::{summary::merge_replicas, targets::TARGET_BYTES, view},
    nodes::{Gathered, events_client, gap_status, gap_texts},
    queries::{add_gaps, with_gaps},
    store::BuildStore,
};
use backends::peers::queries::Gap;
use proto::node::{
    ConsoleChunk, GetHistoryRequest, GetHistoryResponse, GetInvocationRequest, Invocation,
    InvocationFilter, InvocationName, InvocationSource, InvocationSummary, KeptFile,
    ListInvocationsRequest, ListInvocationsResponse, ListOutputsRequest, ListOutputsResponse,
    ReadConsoleRequest, ReadKeptFileRequest,
};
use protocol::connection::GrpcConnection;
use reports::summaries::source;
use tonic::{Response, Status};

const LISTED_MAX: u32 = 20_000;

/// A request about one invocation.
struct Query<R, T, A> {
    name: fn(&mut R) -> &mut Option<InvocationName>,
    /// Whether it keeps something of each target in memory.
    holds_targets: bool,
    local: fn(&BuildStore, &InvocationSource, &R) -> Result<T, Status>,
    remote: fn(GrpcConnection, R) -> A,
}

impl Builds {
    pub async fn list_invocations(
        &self,
        request: ListInvocationsRequest,
    ) -> Result<ListInvocationsResponse, Status> {
        let count = if request.count == 0 { 100 } else { request.count.min(LISTED_MAX) };
        self.run(|this| async move {
            let filter = request.filter.unwrap_or_default();
            let (mut invocations, mut gaps) = this.find_invocations(&filter, count).await?;
            if !this.is_from_peer {
                this.correct_lookups(&mut invocations, &mut gaps).await?;
            }
            let unreachable_nodes = gaps.iter().map(|gap| gap.node.to_string()).collect();
            Ok(ListInvocationsResponse { invocations, unreachable_nodes })
        })
        .await
    }

    pub async fn history(&self, request: GetHistoryRequest) -> Result<GetHistoryResponse, Status> {
        self.run(|this| async move {
            let (own, count) = (request.clone(), view::page_length(request.count));
            let local = this.context.query_store(0, move |store| {
                store.history(&own.target, &own.filter.unwrap_or_default(), count)
            });
            let remote = |peer| {
                let request = request.clone();
                async { events_client(peer).get_history(request).await }
            };
            let all = this.context.gather(this.is_from_peer, local, remote).await?;
            let (mut entries, mut gaps) = (Vec::new(), gap_texts(&all.gaps));
            for (_, response) in all.responses {
                entries.extend(response.entries.into_iter().filter(|one| one.invocation.is_some()));
                add_gaps(&mut gaps, response.gaps);
            }
            this.merge(&mut entries, count, |entry| {
                entry.invocation.as_ref().expect("the others were removed")
            });
            Ok(GetHistoryResponse { entries, gaps })
        })
        .await
    }

    /// Its messages are not masked: see [`crate::report`].
    pub async fn invocation(&self, request: GetInvocationRequest) -> Result<Invocation, Status> {
        let query = Query::<GetInvocationRequest, _, _> {
            name: |request| &mut request.name,
            holds_targets: true,
            local: |store, source, request| {
                view::invocation(store.overview(source)?, store.open_log(source)?, request)
            },
            remote: |peer, request| async { events_client(peer).get_invocation(request).await },
        };
        let (invocation, gaps) = self.query(request, query).await?;
        Ok(Invocation { gaps, ..invocation })
    }

    pub async fn unmasked_console(
        &self,
        request: ReadConsoleRequest,
    ) -> Result<ConsoleChunk, Status> {
        let query = Query::<ReadConsoleRequest, _, _> {
            name: |request| &mut request.name,
            holds_targets: false,
            local: |store, source, request| view::console(&store.open_log(source)?, request),
            remote: |peer, request| async { events_client(peer).read_console(request).await },
        };
        Ok(self.query(request, query).await?.0)
    }

    pub async fn unmasked_kept_file(
        &self,
        request: ReadKeptFileRequest,
    ) -> Result<KeptFile, Status> {
        let query = Query::<ReadKeptFileRequest, _, _> {
            name: |request| &mut request.name,
            holds_targets: false,
            local: |store, source, request| {
                view::kept_file(&store.open_log(source)?, &request.hash)
            },
            remote: |peer, request| async { events_client(peer).read_kept_file(request).await },
        };
        Ok(self.query(request, query).await?.0)
    }

    pub async fn outputs(
        &self,
        request: ListOutputsRequest,
    ) -> Result<ListOutputsResponse, Status> {
        let query = Query::<ListOutputsRequest, _, _> {
            name: |request| &mut request.name,
            holds_targets: true,
            local: |store, source, request| {
                view::outputs(&store.open_log(source)?, &request.target)
            },
            remote: |peer, request| async { events_client(peer).list_outputs(request).await },
        };
        Ok(self.query(request, query).await?.0)
    }

    /// The newest `count` invocations that match.
    pub(crate) async fn find_invocations(
        &self,
        filter: &InvocationFilter,
        count: u32,
    ) -> Result<(Vec<InvocationSummary>, Vec<Gap>), Status> {
        let lists = self.context.gather_invocations(filter, count, self.is_from_peer).await?;
        let mut invocations = lists.responses.into_iter().flat_map(|(_, list)| list).collect();
        self.merge(&mut invocations, count as usize, |summary| summary);
        Ok((invocations, lists.gaps))
    }

    /// Reduces the lists of all nodes to the newest `count` items that the viewer may see.
    fn merge<T>(&self, items: &mut Vec<T>, count: usize, summary: fn(&T) -> &InvocationSummary) {
        items.retain(|item| self.viewer.may_see(&source(summary(item)).instance_name));
        merge_replicas(items, summary);
        if !self.is_from_peer {
            items.truncate(count);
        }
    }

    /// Runs a query on the most complete replica that can answer it. Also returns the gaps.
    async fn query<R, T, A>(
        &self,
        mut request: R,
        query: Query<R, T, A>,
    ) -> Result<(T, Vec<String>), Status>
    where
        R: Clone + Send + 'static,
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let Query { name, holds_targets, local, remote } = query;
        self.run(|this| async move {
            let replicas = this.locate(name(&mut request).take().unwrap_or_default()).await?;
            let (mut gaps, mut first_error) = (gap_texts(&replicas.gaps), None);
            for (node, summary) in replicas.responses {
                let source = source(&summary).clone();
                let instance_name = Some(source.instance_name.clone());
                *name(&mut request) = Some(InvocationName { id: source.id.clone(), instance_name });
                let (own, sent) = (request.clone(), request.clone());
                let memory_bytes = if holds_targets { summary.targets * TARGET_BYTES } else { 0 };
                let local = this
                    .context
                    .query_store(memory_bytes, move |store| local(store, &source, &own));
                match this.context.call(&node, local, move |peer| remote(peer, sent)).await {
                    Ok(response) => return Ok((response, gaps)),
                    Err(gap) => {
                        gaps.push(gap.to_string());
                        first_error.get_or_insert(gap_status(gap));
                    }
                }
            }
            let none = "no events of such a build were found in the instances that you may read";
            Err(first_error.unwrap_or_else(|| with_gaps(Status::not_found(none), &gaps)))
        })
        .await
    }

    /// The replicas of an invocation. The first one gets the events that only the others have.
    async fn locate(&self, name: InvocationName) -> Result<Gathered<InvocationSummary>, Status> {
        let is_visible = |source: &InvocationSource| self.viewer.may_see(&source.instance_name);
        let mut replicas = self.context.find_replicas(name, self.is_from_peer, is_visible).await?;
        if let Some((best, others)) = replicas.responses.split_first_mut() {
            for other in others {
                // If this fails, the summary shows how many events are missing.
                let _ = self.context.copy_events(other, best).await;
            }
        }
        Ok(replicas)
    }
}
