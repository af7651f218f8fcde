//! Operations of other nodes. The name of an operation starts with the name of its node, so that
//! any node can pass a client's request on to the right one.

use crate::peers::{PeerConnection, PeerNetwork};
use base::trace;
use bytes::Bytes;
use futures_util::{
    FutureExt,
    stream::{self, StreamExt},
};
use net::auth::RequestHead;
use proto::{
    bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
    longrunning::Operation,
    reapi::{WaitExecutionRequest, execution_client::ExecutionClient},
};
use protocol::error_status;
use std::{sync::Arc, time::Duration};
use tokio::sync::mpsc;
use tonic::{Code, Status};

/// Messages of an operation that are buffered on this node.
const MESSAGES_MAX: usize = 16;

/// The time for a node to accept WaitExecution.
const WAIT_CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Pieces of an action's output that are buffered for one reader.
const PIECES_MAX: usize = 4;

/// The output of an action on another node.
pub(crate) type PeerOutputStream = stream::BoxStream<'static, Result<Bytes, Status>>;

/// The states of an operation on another node.
pub(crate) type PeerOperationStream = stream::BoxStream<'static, Result<Operation, Status>>;

impl PeerNetwork {
    /// Returns the connection to the node of an operation; `None` where that is this node.
    ///
    /// # Errors
    /// NOT_FOUND where the node is not known, or where a peer asks for the operation of a third
    /// node.
    pub fn connection_for_operation(
        &self,
        operation: &str,
        head: RequestHead<'_>,
    ) -> Result<Option<Arc<PeerConnection>>, Status> {
        let not_found = || operation_not_found(operation);
        match operation.split_once(':') {
            Some((node, _)) if node == &**self.node_id() => Ok(None),
            // The name is malformed, which this node reports itself.
            None => Ok(None),
            Some(_) if self.authenticate_peer(head)?.is_some() => Err(not_found()),
            Some((node, _)) => self.connection_to(node).map(Some).ok_or_else(not_found),
        }
    }

    /// Follows an operation on another node, for WaitExecution. If that node can't be called, the
    /// operation is NOT_FOUND: the client then executes again, which joins the run. Its retries
    /// would end before gossip drops the node.
    pub fn wait_execution_on_peer(
        &self,
        peer: &PeerConnection,
        name: String,
    ) -> PeerOperationStream {
        let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
        let mut client =
            ExecutionClient::new(peer.connection.clone()).max_decoding_message_size(usize::MAX);
        let patience = WAIT_CALL_TIMEOUT * self.config.timeout_scale;
        let relay = async move {
            let call = client.wait_execution(WaitExecutionRequest { name: name.clone() });
            let response = tokio::time::timeout(patience, call).await;
            let response = response.unwrap_or_else(|_| Err(Status::unavailable("")));
            let mut stream = match response.map_err(|status| relay_status(&status)) {
                Ok(response) => response.into_inner(),
                Err(status) if matches!(status.code(), Code::Unavailable | Code::Cancelled) => {
                    return drop(sender.send(Err(operation_not_found(&name))).await);
                }
                Err(status) => return drop(sender.send(Err(status)).await),
            };
            loop {
                let message = match stream.message().await {
                    Ok(Some(operation)) => Ok(operation),
                    Ok(None) => return,
                    Err(status) => Err(relay_status(&status)),
                };
                let ended = message.is_err();
                // An error means that the client has gone.
                if sender.send(message).await.is_err() || ended {
                    return;
                }
            }
        };
        self.runtime().spawn(trace::in_context(trace::current_context(), relay));
        let messages = stream::unfold(receiver, async |mut receiver| {
            receiver.recv().await.map(|message| (message, receiver))
        });
        messages.boxed()
    }

    /// Reads the output of an action while it runs on another node.
    pub fn read_output_on_peer(
        &self,
        peer: &PeerConnection,
        request: ReadRequest,
    ) -> PeerOutputStream {
        let (sender, receiver) = mpsc::channel(PIECES_MAX);
        let mut client = ByteStreamClient::new(peer.connection.clone());
        self.runtime().spawn(async move {
            let read = async {
                let mut stream = client.read(request).await?.into_inner();
                while let Some(message) = stream.message().await? {
                    if sender.send(Ok(Some(message.data))).await.is_err() {
                        break;
                    }
                }
                Ok(None)
            };
            // The action may write nothing for a long time after the client has gone.
            let read: Result<Option<Bytes>, Status> = tokio::select! {
                read = read => read,
                () = sender.closed() => return,
            };
            // An error means that the client has gone.
            let _ = sender.send(read.map_err(|status| relay_status(&status))).await;
        });
        let pieces = stream::try_unfold(receiver, async |mut receiver| {
            // A channel that closes without an end means that this node is stopping.
            let stopping = || {
                Err(error_status::retryable_status(Code::Unavailable, "the node stops".to_owned()))
            };
            let piece: Option<Bytes> = receiver.recv().await.unwrap_or_else(stopping)?;
            Ok::<_, Status>(piece.map(|piece| (piece, receiver)))
        });
        pieces.boxed()
    }

    /// Makes one call to another node.
    ///
    /// # Errors
    /// The other node's, or UNAVAILABLE.
    pub async fn call_peer<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>> + Send + 'static,
    ) -> Result<tonic::Response<T>, Status> {
        // Without the box, each call would compile its own copy of the runtime's task.
        let call = trace::in_context(trace::current_context(), call).boxed();
        match self.runtime().spawn(call).await {
            Ok(answer) => answer.map_err(|status| relay_status(&status)),
            // The runtime is shutting down, and with it this node.
            Err(_) => {
                Err(error_status::retryable_status(Code::Unavailable, "the node stops".to_owned()))
            }
        }
    }
}

fn operation_not_found(operation: &str) -> Status {
    let message = format!("no node has the operation {operation:?}; execute again");
    Status::not_found(error_status::shorten_message(message))
}

/// Passes the status of another node to a client. A broken connection becomes UNAVAILABLE, which
/// the client retries.
fn relay_status(status: &Status) -> Status {
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::Internal if status.details().is_empty() => {
            error_status::retryable_status(Code::Unavailable, status.message().to_owned())
        }
        code => Status::with_details(code, status.message(), status.details().to_vec().into()),
    }
}
