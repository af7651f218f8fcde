//! Finds the replicas of an invocation, appends to them, and copies events between them.

use crate::{
    BuildContext,
    events::{
        ranges,
        summary::{self, Matcher},
    },
    nodes::{Gathered, Node, events_client, gap_status},
};
use proto::node::{
    EventBatch, InvocationFilter, InvocationName, InvocationSource, InvocationSummary,
    ListInvocationsRequest, ReadEventsRequest, ReadEventsResponse, event_batch::StreamState,
};
use reports::summaries::source;
use std::{cmp::Reverse, time::Duration};
use tonic::{Code, Status};

/// Invocations of each instance that a prefix of an ID is compared with.
const PREFIX_MATCHES_MAX: u32 = 100;
/// How long a stream waits for this node's disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(15);

impl BuildContext {
    /// The newest `count` matches of each instance on each node.
    pub(crate) async fn gather_invocations(
        &self,
        filter: &InvocationFilter,
        count: u32,
        is_local: bool,
    ) -> Result<Gathered<Vec<InvocationSummary>>, Status> {
        let own = filter.clone();
        let local = self.with_store(move |store| store.list_invocations(&own, count as usize));
        let remote = |peer| {
            let request = ListInvocationsRequest { filter: Some(filter.clone()), count };
            async {
                let response = events_client(peer).list_invocations(request).await?;
                Ok(response.map(|response| response.invocations))
            }
        };
        let mut lists = self.gather(is_local, local, remote).await?;
        // Earlier versions ignore some conditions.
        let matcher = Matcher::new(filter);
        for (_, list) in lists.responses.iter_mut().filter(|(node, _)| *node != Node::This) {
            list.retain(|summary| matcher.matches(summary));
        }
        Ok(lists)
    }

    /// The replicas of the visible invocation that a name refers to, the most complete first.
    pub(crate) async fn find_replicas(
        &self,
        name: InvocationName,
        is_local: bool,
        is_visible: impl Fn(&InvocationSource) -> bool,
    ) -> Result<Gathered<InvocationSummary>, Status> {
        let InvocationName { id, instance_name } = name;
        let filter = InvocationFilter { id, instance_name, ..InvocationFilter::default() };
        let lists = self.gather_invocations(&filter, PREFIX_MATCHES_MAX, is_local).await?;
        let mut replicas = Vec::new();
        for (node, list) in lists.responses {
            let visible = list.into_iter().filter(|summary| is_visible(source(summary)));
            replicas.extend(visible.map(|summary| (node.clone(), summary)));
        }
        let preferred = replicas.iter().map(|(_, summary)| summary);
        let preferred = preferred.max_by_key(|one| (source(one).id == filter.id, one.updated_ms));
        let preferred = preferred.and_then(|summary| summary.source.clone());
        replicas.retain(|(_, summary)| summary.source == preferred);
        replicas.sort_by_key(|(_, summary)| Reverse(summary::completeness(summary)));
        Ok(Gathered { responses: replicas, gaps: lists.gaps })
    }

    /// Serves `AppendEvents`.
    pub async fn append_events(&self, batch: EventBatch) -> Result<InvocationSummary, Status> {
        self.with_store(move |store| store.append(batch)).await
    }

    /// Serves `ReadEvents`.
    pub async fn read_events(
        &self,
        request: ReadEventsRequest,
    ) -> Result<ReadEventsResponse, Status> {
        self.with_store(move |store| store.read_events(&request)).await
    }

    pub(crate) async fn append_on(
        &self,
        node: &Node,
        batch: EventBatch,
    ) -> Result<InvocationSummary, Status> {
        let (own, sent) = match node {
            Node::This => (batch, EventBatch::default()),
            Node::Peer(_) => (EventBatch::default(), batch),
        };
        let local = async {
            let stalled = |_| Status::unavailable("the disk does not respond");
            let append = async |batch| {
                tokio::time::timeout(DISK_TIMEOUT, self.append_events(batch))
                    .await
                    .map_err(stalled)?
            };
            let root = self.state_disk.current();
            let appended = append(own.clone()).await;
            let code = appended.as_ref().map_or_else(Status::code, |_| Code::Ok);
            if matches!(code, Code::Internal | Code::Unavailable)
                && self.state_disk.wait_for_successor(&root).await
            {
                return append(own).await;
            }
            appended
        };
        let remote = |peer| async { events_client(peer).append_events(sent).await };
        self.call(node, local, remote).await.map_err(gap_status)
    }

    /// Gives a replica the events that it lacks. Fails if it is worth trying again.
    pub(super) async fn complete_replica(
        &self,
        own: &InvocationSummary,
        replica: &Node,
    ) -> Result<(), Status> {
        let query = EventBatch { source: own.source.clone(), ..EventBatch::default() };
        let copied = async {
            let known = match self.append_on(replica, query).await {
                // It has another command with the same ID, and keeps the later one.
                Err(status) if status.code() == Code::FailedPrecondition => Default::default(),
                known => known?,
            };
            self.copy_events(&(Node::This, own.clone()), &mut (replica.clone(), known)).await
        };
        let is_final = |code| {
            matches!(
                code,
                Code::AlreadyExists
                    | Code::FailedPrecondition
                    | Code::InvalidArgument
                    | Code::NotFound
            )
        };
        copied.await.or_else(|status| if is_final(status.code()) { Ok(()) } else { Err(status) })
    }

    /// Copies the events that `to` lacks from another replica, as far as that can read them. Each
    /// comes with its summary.
    pub(crate) async fn copy_events(
        &self,
        (from, source): &(Node, InvocationSummary),
        (to, target): &mut (Node, InvocationSummary),
    ) -> Result<(), Status> {
        let mut position = 0;
        while !ranges::is_subset(&source.received, &target.received) {
            let known = target.received.clone();
            let request = ReadEventsRequest { source: source.source.clone(), position, known };
            let local = self.read_events(request.clone());
            let remote = |peer| async { events_client(peer).read_events(request).await };
            let Ok(response) = self.call(from, local, remote).await else { break };
            let Some(mut batch) = response.batch.filter(|_| response.position > position) else {
                break;
            };
            if batch.state() != StreamState::Complete {
                batch.set_state(StreamState::Unchanged);
            }
            (position, *target) = (response.position, self.append_on(to, batch).await?);
        }
        Ok(())
    }
}
