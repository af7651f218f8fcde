//! Sends a request to this node or to another one, or to all of them.

use crate::BuildContext;
use backends::peers::queries::{Gap, QUERY_TIMEOUT};
use futures_util::future::join;
use proto::node::{builds_client::BuildsClient, invocations_client::InvocationsClient};
use protocol::connection::GrpcConnection;
use std::sync::Arc;
use tonic::{Response, Status};

/// The largest event of a client, and the largest message between nodes. Bazel announces all
/// targets of a pattern in one event.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The largest record of calls, uncompressed.
pub(crate) const RECORD_BYTES_MAX: usize = 256 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    This,
    Peer(Arc<str>),
}

/// What the nodes returned for a query.
pub(crate) struct Gathered<T> {
    pub responses: Vec<(Node, T)>,
    pub gaps: Vec<Gap>,
}

pub(crate) fn events_client(peer: GrpcConnection) -> InvocationsClient<GrpcConnection> {
    InvocationsClient::new(peer).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn calls_client(peer: GrpcConnection) -> BuildsClient<GrpcConnection> {
    BuildsClient::new(peer).max_decoding_message_size(RECORD_BYTES_MAX)
}

pub(crate) fn gap_texts(gaps: &[Gap]) -> Vec<String> {
    gaps.iter().map(ToString::to_string).collect()
}

/// The error of a failed call.
pub(crate) fn gap_status(gap: Gap) -> Status {
    gap.error.clone().unwrap_or_else(|| Status::unavailable(gap.to_string()))
}

impl BuildContext {
    /// Sends a request to a node: by `local` if it is this one, and else by `remote`.
    pub(crate) async fn call<T, A>(
        &self,
        node: &Node,
        local: impl Future<Output = Result<T, Status>>,
        remote: impl FnOnce(GrpcConnection) -> A,
    ) -> Result<T, Gap>
    where
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        match node {
            Node::This => local.await.map_err(|error| self.own_gap(error)),
            Node::Peer(id) => self.node.peers.query(id, QUERY_TIMEOUT, remote).await,
        }
    }

    /// Queries this node and, unless `is_local`, all others. Fails only if no node responds.
    pub(crate) async fn gather<T, A>(
        &self,
        is_local: bool,
        local: impl Future<Output = Result<T, Status>>,
        remote: impl Fn(GrpcConnection) -> A,
    ) -> Result<Gathered<T>, Status>
    where
        T: Send + 'static,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        if is_local {
            return Ok(Gathered { responses: vec![(Node::This, local.await?)], gaps: Vec::new() });
        }
        let (own, others) = join(local, self.node.peers.query_all(QUERY_TIMEOUT, remote)).await;
        let responses = others.by_node.into_iter().map(|(id, response)| (Node::Peer(id), response));
        let mut gathered = Gathered { responses: responses.collect(), gaps: others.gaps };
        match own {
            Ok(own) => gathered.responses.insert(0, (Node::This, own)),
            Err(error) if gathered.responses.is_empty() => return Err(error),
            Err(error) => gathered.gaps.push(self.own_gap(error)),
        }
        Ok(gathered)
    }

    fn own_gap(&self, error: Status) -> Gap {
        Gap { node: self.node.node_id.clone(), error: Some(error) }
    }
}
