//! Whether a server keeps bytes under a digest that is not theirs. It may not: one such upload, by
//! a broken client, and every build that asks for the blob gets something else. A server that does
//! not hash also has less to do, so its writes can't be compared.

use anyhow::{Context, Result};
use prost::Message;
use proto::reapi;
use serde::Serialize;

use crate::{
    call::RpcCall,
    grpc_client::RpcMethod,
    payload::{Blob, PayloadSequence, digest_of},
    setup::{ServerSetup, encode_message},
};

/// Length of the blobs, in bytes.
const LEN: usize = 1024;

/// What became of bytes under a wrong digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WrongBytes {
    /// They can't be read afterwards.
    Refused,
    /// The server serves them.
    Kept,
    /// The server did not answer.
    Unknown,
}

impl WrongBytes {
    /// For the table.
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Kept => "**kept** ⚠",
            Self::Unknown => "not tried",
        }
    }
}

/// Uploads two blobs under wrong digests, one in a batch and one as a stream, and tries to read
/// them. Nobody ever asks for those digests: they are of random bytes that are never sent.
pub(crate) async fn try_upload(setup: &ServerSetup) -> Result<WrongBytes> {
    let bytes = |index| setup.seed.bytes(PayloadSequence::Absent, u64::MAX - index, LEN);
    let [batched, streamed] = [0, 2].map(|index| {
        let digest = digest_of(&bytes(index));
        Blob { digest, pieces: vec![bytes(index + 1)] }
    });
    let digests = vec![batched.digest.clone(), streamed.digest.clone()];
    // An error is the right answer, so only what can be read afterwards counts.
    let batch = setup.batch_update(vec![batched]);
    let _ = setup.client.unary(RpcMethod::BatchUpdateBlobs, batch).await;
    let stream = RpcCall::Write(setup.write_messages(&streamed));
    let _ = stream.run(&setup.client, false).await;
    let request = encode_message(&reapi::BatchReadBlobsRequest {
        instance_name: setup.instance.clone(),
        digests,
        ..Default::default()
    });
    let reply = setup.client.unary(RpcMethod::BatchReadBlobs, request).await;
    let reply = reapi::BatchReadBlobsResponse::decode(reply.context("reading them")?)?;
    Ok(verdict(&reply))
}

fn verdict(reply: &reapi::BatchReadBlobsResponse) -> WrongBytes {
    let was_read = |response: &reapi::batch_read_blobs_response::Response| {
        response.status.as_ref().is_none_or(|status| status.code == 0) && !response.data.is_empty()
    };
    if reply.responses.iter().any(was_read) { WrongBytes::Kept } else { WrongBytes::Refused }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proto::rpc;

    #[test]
    fn bytes_count_as_kept_if_they_can_be_read() {
        let response = |code, data: &'static [u8]| reapi::batch_read_blobs_response::Response {
            status: Some(rpc::Status { code, ..Default::default() }),
            data: Bytes::from_static(data),
            ..Default::default()
        };
        let table = [
            (vec![], WrongBytes::Refused),
            (vec![response(5, b""), response(5, b"")], WrongBytes::Refused),
            (vec![response(5, b""), response(0, b"x")], WrongBytes::Kept),
            (vec![response(0, b"")], WrongBytes::Refused),
        ];
        for (responses, expect) in table {
            assert_eq!(verdict(&reapi::BatchReadBlobsResponse { responses }), expect);
        }
    }
}
