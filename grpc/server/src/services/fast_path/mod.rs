//! The calls that make up nearly all traffic of a cache, without tonic and message objects. A
//! request is read where it arrived, and a reply refers to the store's own buffers.
//!
//! 1. [`FastPathCall::of_path`] finds the call,
//! 2. [`serve`] passes its message to the file of the call,
//! 3. which checks it, asks the store, and encodes the reply.
//!
//! The pipeline has authenticated the caller before.

mod batch_read_blobs;
mod batch_update_blobs;
mod blobs_request;
mod find_missing_blobs;
mod get_action_result;
mod get_capabilities;
#[cfg(test)]
mod tests;

pub(super) use get_action_result::NO_RESULT;

use crate::services::{
    RequestMessages, ServiceContext,
    byte_stream::{ByteStreamService, NO_MESSAGE, PLAIN_MESSAGE_LIMIT, invalid_message_status},
    node_cache::{self, NODE_REQUEST_BYTES_MAX},
};
use builds::calls::BuildCall;
use bytes::Bytes;
use http::Extensions;
use http_body_util::{Either, Full};
use net::{
    auth::RequestHead,
    protocol::{
        encoded_message::EncodedMessage,
        grpc_messages::{GrpcMessageReader, MessageLimit, RawWriteRequest, single_message},
        grpc_reply::Reply,
    },
};
use tonic::Status;

/// A call with one request message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FastPathCall {
    FindMissingBlobs,
    BatchReadBlobs,
    BatchUpdateBlobs,
    GetActionResult,
    GetCapabilities,
    /// ByteStream.Read.
    Read,
    /// ByteStream.Write with a single message.
    Write,
    QueryWriteStatus,
    /// NodeCache.FindBlobs.
    FindBlobs,
    /// NodeCache.GetResults.
    GetResults,
}

impl FastPathCall {
    /// `None` for calls that other services serve.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        Some(match path {
            "/google.bytestream.ByteStream/Read" => Self::Read,
            "/google.bytestream.ByteStream/Write" => Self::Write,
            "/google.bytestream.ByteStream/QueryWriteStatus" => Self::QueryWriteStatus,
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs" => {
                Self::FindMissingBlobs
            }
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs" => {
                Self::BatchReadBlobs
            }
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs" => {
                Self::BatchUpdateBlobs
            }
            "/build.bazel.remote.execution.v2.ActionCache/GetActionResult" => Self::GetActionResult,
            "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities" => {
                Self::GetCapabilities
            }
            "/ringforge.v1.NodeCache/FindBlobs" => Self::FindBlobs,
            "/ringforge.v1.NodeCache/GetResults" => Self::GetResults,
            _ => return None,
        })
    }

    /// Largest request message.
    const fn message_limit(self, context: &ServiceContext) -> MessageLimit {
        match self {
            Self::Read | Self::QueryWriteStatus => PLAIN_MESSAGE_LIMIT,
            Self::FindBlobs | Self::GetResults => MessageLimit::Fixed(NODE_REQUEST_BYTES_MAX),
            _ => MessageLimit::Configured(context.request_limits.message_bytes_max),
        }
    }
}

/// Serves a call whose only message has arrived, in these pieces. `byte_stream` also has the
/// context of the other services. What a call needs while it waits is in a box of its own: the
/// future would have room for the largest, and is moved several times.
pub(crate) async fn serve(
    byte_stream: &ByteStreamService,
    head: RequestHead<'_>,
    call: FastPathCall,
    build: Option<&BuildCall>,
    message: &[Bytes],
) -> Result<Reply, Status> {
    let (context, env) = (&byte_stream.context, &byte_stream.core.env);
    let whole = || match message {
        [whole] => whole.clone(),
        pieces => pieces.concat().into(),
    };
    let reply = match call {
        FastPathCall::FindMissingBlobs => {
            Box::pin(find_missing_blobs::serve(context, head, message)).await
        }
        FastPathCall::BatchReadBlobs => {
            Box::pin(batch_read_blobs::serve(context, head, env, message)).await
        }
        FastPathCall::BatchUpdateBlobs => {
            Box::pin(batch_update_blobs::serve(context, head, env, message)).await
        }
        FastPathCall::GetActionResult => {
            Box::pin(get_action_result::serve(context, head, build, &whole())).await
        }
        FastPathCall::GetCapabilities => return get_capabilities::serve(context, head, &whole()),
        FastPathCall::FindBlobs => Box::pin(node_cache::find_blobs(context, head, whole())).await,
        FastPathCall::GetResults => Box::pin(node_cache::get_results(context, head, whole())).await,
        FastPathCall::QueryWriteStatus => {
            let status = Box::pin(byte_stream.query_write_status(head, whole())).await;
            status.map(|response| EncodedMessage::encode(&response))
        }
        FastPathCall::Read => return Box::pin(byte_stream.read(head, &whole())).await,
        FastPathCall::Write => {
            let request = RawWriteRequest::decode(&whole()).map_err(invalid_message_status)?;
            let written = byte_stream.write(head, request, no_further_messages());
            Box::pin(written).await.map(|response| EncodedMessage::encode(&response))
        }
    };
    reply.map(Reply::Message)
}

/// Serves a call whose request has arrived whole.
pub(crate) async fn serve_received(
    byte_stream: &ByteStreamService,
    head: RequestHead<'_>,
    call: FastPathCall,
    build: Option<&BuildCall>,
    body: Bytes,
) -> Result<Reply, Status> {
    if let Some(message) = single_message(&body)
        && message.len() <= call.message_limit(&byte_stream.context).bytes()
    {
        return serve(byte_stream, head, call, build, &[message]).await;
    }
    Box::pin(serve_messages(byte_stream, head, call, build, Either::Right(Full::new(body)))).await
}

/// Receives the messages of a call and serves it.
pub(crate) async fn serve_messages(
    byte_stream: &ByteStreamService,
    head: RequestHead<'_>,
    call: FastPathCall,
    build: Option<&BuildCall>,
    body: RequestMessages,
) -> Result<Reply, Status> {
    let limit = call.message_limit(&byte_stream.context);
    let mut reader = GrpcMessageReader::new(body, limit, head.extensions());
    let no_message = || Status::invalid_argument(NO_MESSAGE);
    if call == FastPathCall::Write {
        let first = reader.next_write_request().await?.ok_or_else(no_message)?;
        let written = Box::pin(byte_stream.write(head, first, reader)).await?;
        return Ok(Reply::Message(EncodedMessage::encode(&written)));
    }
    let first = reader.next().await?.ok_or_else(no_message)?;
    // A client that goes on sending is not answered before it stops.
    while reader.next().await?.is_some() {}
    serve(byte_stream, head, call, build, &first.into_pieces()).await
}

/// The rest of a request that has arrived.
fn no_further_messages() -> GrpcMessageReader<RequestMessages> {
    GrpcMessageReader::new(
        Either::Right(Full::default()),
        MessageLimit::Fixed(0),
        &Extensions::new(),
    )
}
