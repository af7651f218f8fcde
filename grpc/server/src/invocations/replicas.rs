//! Where the events of an invocation are stored, and how they get there.
//!
//! The replicas are the first reachable storage nodes in the rendezvous order of the invocation.
//! Readers do not depend on that order: they query all storage nodes, and complete the best replica
//! with the events of the others.

use crate::{
    invocations::{
        Invocations, MESSAGE_BYTES_MAX, ranges,
        store::Key,
        summary::{self, source},
    },
    services::peer_calls::{PEER_TIMEOUT, ask_peer},
};
use base::digest::Digest;
use futures_util::future::join_all;
use net::transport::client::GrpcConnection;
use proto::node::{
    EventBatch, InvocationFilter, InvocationName, InvocationSource, InvocationSummary,
    ListInvocationsRequest, NodeRole, NodeState, ReadEventsRequest, event_batch::StreamState,
    invocations_client::InvocationsClient,
};
use std::{sync::Arc, time::Duration};
use tonic::{Response, Status};

/// Invocations of each instance that a prefix of an ID is compared with.
const PREFIX_MATCHES_MAX: u32 = 100;
/// How long a stream waits for this node's disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) type PeerClient = InvocationsClient<GrpcConnection>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Node {
    This,
    Peer(Arc<str>),
}

/// A node that may hold replicas.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct StorageNode {
    pub node: Node,
    pub id: Arc<str>,
    /// Changes with each restart, after which its disk may be empty.
    pub started: u64,
}

/// What the nodes returned for a query, and the names of those that failed.
pub(crate) struct Gathered<T> {
    pub responses: Vec<(Node, T)>,
    pub unreachable: Vec<String>,
}

/// Sorts nodes by their preference for an invocation.
pub(super) fn rank(nodes: &mut [StorageNode], key: &Key) {
    nodes.sort_by_cached_key(|node| *Digest::of(format!("{}{}", key.0, node.id).as_bytes()).hash());
}

impl Invocations {
    pub(super) fn storage_nodes(&self) -> Vec<StorageNode> {
        let Some(network) = &self.peering else { return Vec::new() };
        let stores = |state: &NodeState| matches!(state.role(), NodeRole::Both | NodeRole::Storage);
        let snapshot = network.peers().snapshot();
        let peers =
            snapshot.peers.values().filter(|peer| peer.state.as_deref().is_some_and(stores));
        let peers = peers.map(|peer| StorageNode {
            node: Node::Peer(peer.node_id.clone()),
            id: peer.node_id.clone(),
            started: peer.started,
        });
        let this = StorageNode { node: Node::This, id: network.node_id().clone(), started: 0 };
        peers.chain(stores(&snapshot.own).then_some(this)).collect()
    }

    /// Sends a request to a node: by `local` if it is this one, and else by `remote`.
    pub(crate) async fn call<T, A>(
        &self,
        node: &Node,
        local: impl Future<Output = Result<T, Status>>,
        remote: impl FnOnce(PeerClient) -> A,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let (Node::Peer(id), Some(network)) = (node, &self.peering) else { return local.await };
        let remote =
            |peer| remote(PeerClient::new(peer).max_decoding_message_size(MESSAGE_BYTES_MAX));
        ask_peer(network, id, PEER_TIMEOUT, remote).await
    }

    /// Queries this node and, unless `is_local`, all storage nodes.
    pub(crate) async fn gather<T, A>(
        &self,
        is_local: bool,
        query: impl Fn(Node) -> A,
    ) -> Gathered<T>
    where
        A: Future<Output = Result<T, Status>>,
    {
        let mut nodes = vec![Node::This];
        if !is_local {
            nodes.extend(
                self.storage_nodes()
                    .into_iter()
                    .map(|one| one.node)
                    .filter(|node| *node != Node::This),
            );
        }
        let queries: Vec<_> = nodes.iter().cloned().map(query).collect();
        let mut gathered = Gathered { responses: Vec::new(), unreachable: Vec::new() };
        for (node, response) in nodes.into_iter().zip(join_all(queries).await) {
            match (response, node) {
                (Ok(response), node) => gathered.responses.push((node, response)),
                (Err(_), Node::Peer(id)) => gathered.unreachable.push(id.to_string()),
                (Err(_), Node::This) => {}
            }
        }
        gathered
    }

    /// The newest `count` matches of each instance on a node.
    pub(crate) async fn list_on(
        &self,
        node: Node,
        filter: &InvocationFilter,
        count: u32,
    ) -> Result<Vec<InvocationSummary>, Status> {
        let (own, request) =
            (filter.clone(), ListInvocationsRequest { filter: Some(filter.clone()), count });
        let local = self.with_store(move |store| Ok(store.list(&own, count as usize)));
        let remote = |mut peer: PeerClient| async move {
            Ok(peer.list_invocations(request).await?.map(|response| response.invocations))
        };
        self.call(&node, local, remote).await
    }

    /// The replicas of the visible invocation that a name refers to, the most complete first.
    pub(crate) async fn find_replicas(
        &self,
        name: InvocationName,
        is_local: bool,
        is_visible: impl Fn(&InvocationSource) -> bool,
    ) -> Vec<(Node, InvocationSummary)> {
        let InvocationName { id, instance_name } = name;
        let filter = InvocationFilter { id, instance_name, ..InvocationFilter::default() };
        let lists =
            self.gather(is_local, |node| self.list_on(node, &filter, PREFIX_MATCHES_MAX)).await;
        let mut replicas = Vec::new();
        for (node, list) in lists.responses {
            let visible = list.into_iter().filter(|summary| is_visible(source(summary)));
            replicas.extend(visible.map(|summary| (node.clone(), summary)));
        }
        let preferred = replicas.iter().map(|(_, summary)| summary);
        let preferred = preferred.max_by_key(|one| (source(one).id == filter.id, one.updated_ms));
        let preferred = preferred.and_then(|summary| summary.source.clone());
        replicas.retain(|(_, summary)| summary.source == preferred);
        replicas.sort_by_key(|(_, summary)| std::cmp::Reverse(summary::completeness(summary)));
        replicas
    }

    pub(super) async fn append_on(
        &self,
        node: &Node,
        batch: EventBatch,
    ) -> Result<InvocationSummary, Status> {
        let (own, sent) = if *node == Node::This {
            (batch, EventBatch::default())
        } else {
            (EventBatch::default(), batch)
        };
        let local = async {
            let appended = self.with_store(move |store| store.append(own));
            let stalled = |_| Status::unavailable("the disk does not respond");
            tokio::time::timeout(DISK_TIMEOUT, appended).await.map_err(stalled)?
        };
        self.call(node, local, |mut peer| async move { peer.append_events(sent).await }).await
    }

    /// Copies the events that `to` lacks from another replica. Each comes with its summary.
    pub(crate) async fn copy_events(
        &self,
        (from, source): &(Node, InvocationSummary),
        (to, target): &mut (Node, InvocationSummary),
    ) -> Result<(), Status> {
        let mut position = 0;
        while !ranges::is_subset(&source.received, &target.received) {
            let known = target.received.clone();
            let request = ReadEventsRequest { source: source.source.clone(), position, known };
            let own = request.clone();
            let local = self.with_store(move |store| store.read_events(&own));
            let remote = |mut peer: PeerClient| async move { peer.read_events(request).await };
            let response = self.call(from, local, remote).await?;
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
