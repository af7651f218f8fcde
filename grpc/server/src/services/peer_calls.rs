//! Queries that a node forwards to other nodes, to report on the whole cluster.

use crate::services::ServiceContext;
use backends::peers::PeerNetwork;
use futures_util::future::join_all;
use net::{auth::RequestHead, transport::client::GrpcConnection};
use std::{sync::Arc, time::Duration};
use tonic::{Request, Response, Status};

/// How long another node may take for a query.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether another node sends the request, which wants to know about this node alone.
pub(crate) fn is_from_peer<T>(request: &Request<T>) -> bool {
    RequestHead::of(request.metadata(), request.extensions()).claims_to_be_peer()
}

/// Calls one node.
pub(crate) async fn ask_peer<T, A>(
    network: &Arc<PeerNetwork>,
    node: &str,
    timeout: Duration,
    ask: impl FnOnce(GrpcConnection) -> A,
) -> Result<T, Status>
where
    T: Send + 'static,
    A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let unknown = || Status::unavailable(format!("the address of {node} is not known"));
    let response = ask(network.connection_to(node).ok_or_else(unknown)?.connection.clone());
    let call = async move {
        let late = |_| Status::deadline_exceeded("the peer timed out");
        tokio::time::timeout(timeout, response).await.map_err(late)?
    };
    network.call_peer(call).await.map(Response::into_inner)
}

impl ServiceContext {
    /// The responses of the other nodes. One that is down, or has no such service, is left out.
    pub(crate) async fn ask_peers<T, A>(
        &self,
        is_from_peer: bool,
        ask: impl Fn(GrpcConnection) -> A + Send + Sync,
    ) -> Vec<T>
    where
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let network = self.peering.as_ref().filter(|_| !is_from_peer);
        let Some(network) = network else { return Vec::new() };
        let snapshot = network.peers().snapshot();
        let calls: Vec<_> =
            snapshot.peers.keys().map(|node| ask_peer(network, node, PEER_TIMEOUT, &ask)).collect();
        join_all(calls).await.into_iter().flatten().collect()
    }
}
