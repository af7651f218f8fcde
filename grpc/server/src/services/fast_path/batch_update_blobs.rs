//! BatchUpdateBlobs: stores several small blobs.

use crate::services::{
    ServiceContext,
    batch_compression::{BatchDecompressor, UploadedBlob, declared_bytes},
    fast_path::blobs_request::{BlobsRequest, FieldNumbers, check_batch_bytes},
};
use base::blob_error::BlobError;
use bytes::Bytes;
use futures_util::future::join_all;
use net::{
    auth::{Permission, RequestHead},
    protocol::encoded_message::{EncodedMessage, MessageWriter, digest_len, field_len},
};
use prost::Message;
use proto::message_fields::{InvalidMessage, MessageFields};
use protocol::{
    error_status::{blob_status, status_to_proto},
    reapi::SentDigest,
};
use runtime::Env;
use std::rc::Rc;
use tonic::Status;

pub(super) const FIELDS: FieldNumbers =
    FieldNumbers { digest_function: 5, acceptable_compressors: None };

/// The answer for one blob: `BatchUpdateBlobsResponse.Response`.
struct BlobResponse<'a> {
    digest: Option<SentDigest<'a>>,
    /// Encoded; empty means OK.
    status: Vec<u8>,
}

pub(super) async fn serve(
    context: &ServiceContext,
    head: RequestHead<'_>,
    env: &Rc<Env>,
    message: &[Bytes],
) -> Result<EncodedMessage, Status> {
    let blobs_max = context.request_limits.find_missing_digests_max();
    let request = BlobsRequest::decode(message, FIELDS, blobs_max)?;
    let blobs = context.cas_for(head, &request.instance, Permission::WriteCas)?;
    let function = request.digest_function()?;
    let sent: Result<Vec<_>, _> = request.blobs.iter().map(decode_upload).collect();
    let sent = sent?;
    let total = sent.iter().map(declared_bytes).fold(0, u64::saturating_add);
    check_batch_bytes(total, &context.request_limits)?;
    context.charge_bytes(head, total)?;
    let (mut uploads, mut streams) = (Vec::with_capacity(sent.len()), Vec::new());
    let mut outcomes = Vec::with_capacity(sent.len());
    let mut decompressor = BatchDecompressor::new(function);
    for upload in sent {
        let digest = upload.digest;
        let checked = decompressor.decompress(upload).await;
        outcomes.push((digest, checked.as_ref().err().cloned()));
        if let Ok((digest, blob)) = checked {
            streams.extend(blob.stream.map(|stream| (uploads.len(), digest, stream)));
            uploads.push((digest, blob.bytes));
        }
    }
    let stored = blobs.put_many(uploads).await.map_err(blob_status)?;
    context.check_batch(head, &stored)?;
    streams.retain(|(at, ..)| matches!(stored.get(*at), Some(Ok(()))));
    let kept = streams.iter();
    join_all(kept.map(|(_, digest, stream)| blobs.keep_whole_compressed(env, *digest, stream)))
        .await;
    let mut stored = stored.into_iter();
    let responses = outcomes.into_iter().map(|(digest, refused)| {
        let outcome = match refused {
            Some(refused) => Err(refused),
            None => stored.next().unwrap_or(Err(BlobError::Stopped)).map_err(blob_status),
        };
        let status = outcome.err().map(|error| status_to_proto(&error).encode_to_vec());
        BlobResponse { digest, status: status.unwrap_or_default() }
    });
    Ok(encode_response(&responses.collect::<Vec<_>>()))
}

/// Decodes a `BatchUpdateBlobsRequest.Request`. The blob's bytes stay where they are.
pub(super) fn decode_upload(message: &Bytes) -> Result<UploadedBlob<'_>, InvalidMessage> {
    let mut upload = UploadedBlob::default();
    for field in MessageFields::new(message) {
        match field? {
            (1, value) => {
                let earlier = upload.digest.unwrap_or_default();
                upload.digest = Some(earlier.merge(value.bytes()?)?);
            }
            (2, value) => upload.data = message.slice_ref(value.bytes()?),
            (3, value) => upload.compressor = value.int32()?,
            _ => {}
        }
    }
    Ok(upload)
}

impl BlobResponse<'_> {
    fn encoded_len(&self) -> usize {
        let length_of = |digest: SentDigest<'_>| digest_len(digest.hash.len(), digest.size_bytes);
        self.digest.map_or(0, |digest| field_len(length_of(digest))) + field_len(self.status.len())
    }
}

/// Encodes a BatchUpdateBlobsResponse.
fn encode_response(responses: &[BlobResponse<'_>]) -> EncodedMessage {
    let length = responses.iter().map(|response| field_len(response.encoded_len())).sum();
    let mut writer = MessageWriter::new(length, 0);
    for response in responses {
        writer.begin_field(1, response.encoded_len());
        if let Some(digest) = response.digest {
            writer.digest(1, digest.hash.as_bytes(), digest.size_bytes);
        }
        writer.message(2, &response.status);
    }
    writer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{
        reapi::{BatchUpdateBlobsResponse, Digest, batch_update_blobs_response::Response},
        rpc,
    };
    use protocol::framing::encode_message;

    #[test]
    fn a_response_equals_that_of_prost() {
        let refused = rpc::Status { code: 3, message: "wrong".repeat(50), ..Default::default() };
        let hash = "ab".repeat(32);
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for (hash, size_bytes, status) in [
            (Some(&*hash), 300, rpc::Status::default()),
            (None, 0, refused.clone()),
            (Some(""), 0, refused),
            (Some(&*hash), -1, rpc::Status::default()),
        ] {
            let digest = hash.map(|hash| SentDigest { hash, size_bytes });
            ours.push(BlobResponse { digest, status: status.encode_to_vec() });
            let digest = hash.map(|hash| Digest { hash: hash.to_owned(), size_bytes });
            theirs.push(Response { digest, status: Some(status) });
        }
        let pieces: Vec<Bytes> = encode_response(&ours).into_pieces().collect();
        let message = BatchUpdateBlobsResponse { responses: theirs };
        assert_eq!(pieces.concat(), encode_message(&message));
    }
}
