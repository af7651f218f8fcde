//! Reads standard output and error of an action with ByteStream.Read while the action runs.

use crate::services::{
    ServiceContext,
    byte_stream::{ByteStreamService, SentReadRequest},
};
use backends::execution_status::exec_status;
use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use net::{
    auth::{Caller, Permission, RequestHead},
    protocol::grpc_reply::{Reply, read_response_frames},
};
use proto::bytestream::ReadRequest;
use protocol::resource_name::{ActionOutputName, ResourceName};
use scheduler::{LiveReader, OperationOutput, OutputRange};
use std::sync::Arc;
use tonic::Status;

impl ByteStreamService {
    /// Reads from the running action. After its end, reads the stored output for as long as the
    /// operation is remembered.
    pub(crate) async fn read_action_output(
        &self,
        head: RequestHead<'_>,
        request: SentReadRequest<'_>,
        name: ActionOutputName,
    ) -> Result<Reply, Status> {
        self.context.authorize(head, &name.instance, Permission::Read)?;
        self.context.check_instance(&name.instance)?;
        let range = parse_output_range(request)?;
        let payer = (self.context.clone(), head.caller()?.clone());
        if let Some((peers, connection)) = self.context.operation_node(&name.operation, head)? {
            let SentReadRequest { resource_name, read_offset, read_limit } = request;
            let resource_name = resource_name.to_owned();
            let request = ReadRequest { resource_name, read_offset, read_limit };
            let pieces = peers.read_output_on_peer(&connection, request);
            return Ok(Reply::Stream(read_response_frames(charge_for_pieces(payer, pieces))));
        }
        let ActionOutputName { instance, operation, stream } = name;
        let executions = self.context.executions()?;
        let output = executions.read_output(&operation, &instance, stream, range).await;
        match output.map_err(exec_status)? {
            OperationOutput::Live(reader) => {
                let pieces = charge_for_pieces(payer, stream_live_output(reader));
                Ok(Reply::Stream(read_response_frames(pieces)))
            }
            OperationOutput::Stored(None) => {
                Ok(Reply::Stream(read_response_frames(stream::empty())))
            }
            OperationOutput::Stored(Some(digest)) => {
                let name = ResourceName { instance: &instance, digest, compressed: false };
                self.read_blob(head, request, name).await
            }
        }
    }
}

fn parse_output_range(request: SentReadRequest<'_>) -> Result<OutputRange, Status> {
    let number = |number: i64, what: &str| {
        u64::try_from(number).map_err(|_| Status::out_of_range(format!("{what} is negative")))
    };
    let limit = number(request.read_limit, "read_limit")?;
    let offset = number(request.read_offset, "read_offset")?;
    Ok(OutputRange { offset, limit: (limit > 0).then_some(limit) })
}

fn stream_live_output(reader: LiveReader) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold(reader, async |mut reader| {
        let piece = reader.next().await.map_err(exec_status)?;
        Ok::<_, Status>(piece.map(|piece| (piece, reader)))
    })
}

/// Counts each piece against the reader's limit. The length of a running action's output is not
/// known before.
fn charge_for_pieces<S>(
    (node, reader): (Arc<ServiceContext>, Caller),
    pieces: S,
) -> impl Stream<Item = Result<Bytes, Status>>
where
    S: Stream<Item = Result<Bytes, Status>>,
{
    let mut has_ended = false;
    let pieces = pieces.map(move |piece| {
        let piece = piece?;
        reader.charge_bytes(piece.len() as u64).map_err(|denied| node.denial_status(&denied))?;
        Ok(piece)
    });
    pieces.take_while(move |piece| {
        let continues = !has_ended;
        has_ended = piece.is_err();
        std::future::ready(continues)
    })
}
