//! Queries that a node sends to the other nodes, to report on the whole cluster.

use crate::peers::PeerNetwork;
use futures_util::future::join_all;
use protocol::{connection::GrpcConnection, error_status::shorten_message};
use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};
use tonic::{Code, Response, Status};

/// How long another node may take for an ordinary query.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The other nodes of the cluster. A standalone node has none.
#[derive(Clone)]
pub struct Peers(pub Option<Arc<PeerNetwork>>);

/// A node that is missing from a report.
#[derive(Clone, Debug)]
pub struct Gap {
    pub node: Arc<str>,
    /// `None` if the node is down.
    pub error: Option<Status>,
}

impl fmt::Display for Gap {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match &self.error {
            None => "it is down",
            Some(error) if error.code() == Code::Unimplemented => {
                "its version does not support this"
            }
            Some(error) => error.message(),
        };
        formatter.write_str(&shorten_message(format!("{}: {reason}", self.node)))
    }
}

/// What the nodes returned for a query.
pub struct Responses<T> {
    pub by_node: Vec<(Arc<str>, T)>,
    pub gaps: Vec<Gap>,
}

impl Peers {
    /// The names of the other nodes, including storage nodes that are down.
    pub fn names(&self) -> BTreeSet<Arc<str>> {
        let Some(network) = &self.0 else { return BTreeSet::new() };
        let storage = network.peers().storage().borrow().clone();
        let snapshot = network.peers().snapshot();
        let all = snapshot.peers.keys().chain(storage.down());
        all.filter(|node| *node != network.node_id()).cloned().collect()
    }

    /// Calls one node.
    pub async fn query<T, A>(
        &self,
        node: &Arc<str>,
        timeout: Duration,
        query: impl FnOnce(GrpcConnection) -> A,
    ) -> Result<T, Gap>
    where
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let gap = |error: Option<Status>| Gap { node: node.clone(), error };
        let network = self.0.as_ref().filter(|network| network.peers().get(node).is_some());
        let network = network.ok_or_else(|| gap(None))?;
        let unknown = || gap(Some(Status::unavailable("its address is not known")));
        let response = query(network.connection_to(node).ok_or_else(unknown)?.connection.clone());
        let call = async move {
            let late = |_| Status::deadline_exceeded("the peer timed out");
            tokio::time::timeout(timeout, response).await.map_err(late)?
        };
        network.call_peer(call).await.map(Response::into_inner).map_err(|error| gap(Some(error)))
    }

    /// Calls all nodes of [`Self::names`] concurrently.
    pub async fn query_all<T, A>(
        &self,
        timeout: Duration,
        query: impl Fn(GrpcConnection) -> A,
    ) -> Responses<T>
    where
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let nodes = self.names();
        let calls: Vec<_> = nodes.iter().map(|node| self.query(node, timeout, &query)).collect();
        let outcomes = join_all(calls).await;
        let mut responses = Responses { by_node: Vec::new(), gaps: Vec::new() };
        for (node, outcome) in nodes.into_iter().zip(outcomes) {
            match outcome {
                Ok(response) => responses.by_node.push((node, response)),
                Err(gap) => responses.gaps.push(gap),
            }
        }
        responses
    }
}
