//! Calls `ringforge.v1.Results` on other nodes. An error names the node, and says why it failed.

use crate::{
    BuildContext,
    nodes::{MESSAGE_BYTES_MAX, gap_texts},
};
use proto::node::results_client::ResultsClient;
use protocol::connection::GrpcConnection;
use std::{sync::Arc, time::Duration};
use tonic::{Response, Status};

pub(crate) async fn call_peer<T, C>(
    context: &BuildContext,
    node: &Arc<str>,
    timeout: Duration,
    call: impl FnOnce(ResultsClient<GrpcConnection>) -> C,
) -> Result<T, String>
where
    T: Send + 'static,
    C: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let response = context.node.peers.query(node, timeout, |peer| call(results_client(peer)));
    response.await.map_err(|gap| gap.to_string())
}

pub(crate) async fn call_peers<T, C>(
    context: &BuildContext,
    timeout: Duration,
    call: impl Fn(ResultsClient<GrpcConnection>) -> C,
) -> (Vec<T>, Vec<String>)
where
    T: Send + 'static,
    C: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let all = context.node.peers.query_all(timeout, |peer| call(results_client(peer))).await;
    (all.by_node.into_iter().map(|(_, response)| response).collect(), gap_texts(&all.gaps))
}

fn results_client(peer: GrpcConnection) -> ResultsClient<GrpcConnection> {
    ResultsClient::new(peer).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
