//! BatchReadBlobs: the content of several small blobs.

use crate::services::failover::Isolation;
use crate::{
    metrics::LookupKind,
    services::{
        ServiceContext,
        batch_compression::BatchCompressor,
        fast_path::blobs_request::{BlobsRequest, FieldNumbers, check_batch_bytes},
    },
};
use base::{blob_error::BlobError, digest::Digest};
use bytes::Bytes;
use cache::Cas;
use net::{
    auth::{Permission, RequestHead},
    protocol::encoded_message::{
        EncodedMessage, MessageWriter, bytes_len, digest_len, field_len, number_len, separate_bytes,
    },
};
use prost::Message;
use proto::reapi::compressor::Value as Compressor;
use protocol::{
    error_status::{blob_status, status_to_proto},
    reapi::SentDigest,
};
use runtime::Env;
use std::rc::Rc;
use tonic::Status;

pub(super) const FIELDS: FieldNumbers =
    FieldNumbers { digest_function: 4, acceptable_compressors: Some(3) };

/// A digest of the request, and what it means.
type RequestedBlob<'a> = (SentDigest<'a>, Result<Digest, Status>);

/// The answer for one blob: `BatchReadBlobsResponse.Response`.
struct BlobResponse<'a> {
    digest: SentDigest<'a>,
    data: Bytes,
    /// Encoded; empty means OK.
    status: Vec<u8>,
    compressor: usize,
}

pub(super) async fn serve(
    context: &ServiceContext,
    head: RequestHead<'_>,
    env: &Rc<Env>,
    message: &[Bytes],
) -> Result<EncodedMessage, Status> {
    let blobs_max = context.request_limits.find_missing_digests_max();
    let request = BlobsRequest::decode(message, FIELDS, blobs_max)?;
    let blobs = context.cas_for(head, &request.instance, Permission::Read)?;
    let function = request.digest_function()?;
    let mut requested = Vec::with_capacity(request.blobs.len());
    let mut digests: Vec<Digest> = Vec::with_capacity(request.blobs.len());
    for digest in &request.blobs {
        let digest = SentDigest::decode(digest)?;
        let parsed = digest.parse(function);
        digests.extend(parsed.as_ref().ok());
        requested.push((digest, parsed));
    }
    let total = digests.iter().map(Digest::size).fold(0, u64::saturating_add);
    check_batch_bytes(total, &context.request_limits)?;
    context.charge_bytes(head, total)?;
    let compressed = match request.accepts_zstd {
        true => take_compressed_blobs(&blobs, env, &mut digests).await,
        false => Vec::new(),
    };
    let read = blobs.get_many(digests).await.map_err(blob_status)?;
    let found = compressed.len() + read.iter().filter(|read| read.is_ok()).count();
    let absent = read.iter().filter(|read| matches!(read, Err(BlobError::NotFound(_)))).count();
    context.check_batch(head, &read)?;
    if absent > 0 {
        context.check_isolation(head, Isolation::Lasting)?;
    }
    context.lookups.add(LookupKind::Blob, &request.instance, found, absent);
    let batch = BatchCompressor::new(request.accepts_zstd);
    Ok(encode_response(&make_responses(requested, read, (compressed, batch)).await))
}

/// The blobs that lie compressed, as they lie. Removes them from `digests`.
async fn take_compressed_blobs(
    blobs: &Cas,
    env: &Rc<Env>,
    digests: &mut Vec<Digest>,
) -> Vec<(Digest, Bytes)> {
    let mut found = Vec::new();
    for digest in &*digests {
        // After an error the blob is read like any other.
        if let Some(frames) = blobs.open_compressed(env, *digest, 0).await
            && let Ok(stream) = frames.read_all().await
        {
            found.push((*digest, stream));
        }
    }
    digests.retain(|digest| !found.iter().any(|(other, _)| other == digest));
    found
}

/// The response is as large as it gets: Buck2 counts the blobs alone, takes messages of twice the
/// announced size, and fails where one blob of a batch is refused.
async fn make_responses(
    requested: Vec<RequestedBlob<'_>>,
    read: Vec<Result<Bytes, BlobError>>,
    (compressed, mut batch): (Vec<(Digest, Bytes)>, BatchCompressor),
) -> Vec<BlobResponse<'_>> {
    let mut read = read.into_iter();
    let mut responses = Vec::with_capacity(requested.len());
    for (digest, parsed) in requested {
        let is_requested =
            |(blob, _): &&(Digest, Bytes)| parsed.as_ref().is_ok_and(|it| it == blob);
        if let Some((_, stream)) = compressed.iter().find(is_requested) {
            let (data, compressor) = (stream.clone(), Compressor::Zstd as usize);
            responses.push(BlobResponse { digest, data, status: Vec::new(), compressor });
            continue;
        }
        let read_next = |_| read.next().unwrap_or(Err(BlobError::Stopped)).map_err(blob_status);
        let (blob, status) = match parsed.and_then(read_next) {
            Ok(blob) => (blob, Vec::new()),
            Err(refused) => (Bytes::new(), status_to_proto(&refused).encode_to_vec()),
        };
        let (data, compressor) = batch.compress(blob).await;
        responses.push(BlobResponse { digest, data, status, compressor: compressor as usize });
    }
    responses
}

impl BlobResponse<'_> {
    fn encoded_len(&self) -> usize {
        field_len(digest_len(self.digest.hash.len(), self.digest.size_bytes))
            + bytes_len(self.data.len())
            + field_len(self.status.len())
            + number_len(self.compressor)
    }
}

/// Encodes a BatchReadBlobsResponse.
fn encode_response(responses: &[BlobResponse<'_>]) -> EncodedMessage {
    let length = responses.iter().map(|response| field_len(response.encoded_len())).sum();
    let separate = responses.iter().map(|response| separate_bytes(response.data.len())).sum();
    let mut writer = MessageWriter::new(length, separate);
    for response in responses {
        writer.begin_field(1, response.encoded_len());
        writer.digest(1, response.digest.hash.as_bytes(), response.digest.size_bytes);
        writer.blob(2, response.data.clone());
        writer.message(3, &response.status);
        writer.number(4, response.compressor);
    }
    writer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{
        reapi::{self, BatchReadBlobsResponse, batch_read_blobs_response::Response},
        rpc,
    };
    use protocol::framing::encode_message;

    #[test]
    fn a_response_equals_that_of_prost() {
        let refused = rpc::Status { code: 5, message: "absent".to_owned(), ..Default::default() };
        let hash = Digest::of(b"any").hex();
        let sizes = [0, 1, 1000, 16 << 10, (16 << 10) + 1, 100_000, 3];
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for (at, size) in sizes.into_iter().enumerate() {
            let hash = if at == 2 { "" } else { hash.as_str() };
            let size_bytes = i64::try_from(size).unwrap() - 1;
            let (data, compressor) = (Bytes::from(vec![7; size]), at % 2);
            let status = if size == 0 { refused.clone() } else { rpc::Status::default() };
            ours.push(BlobResponse {
                digest: SentDigest { hash, size_bytes },
                data: data.clone(),
                status: status.encode_to_vec(),
                compressor,
            });
            theirs.push(Response {
                digest: Some(reapi::Digest { hash: hash.to_owned(), size_bytes }),
                data,
                compressor: i32::try_from(compressor).unwrap(),
                status: Some(status),
            });
        }
        for count in 0..=sizes.len() {
            let pieces: Vec<Bytes> = encode_response(&ours[..count]).into_pieces().collect();
            let message = BatchReadBlobsResponse { responses: theirs[..count].to_vec() };
            assert_eq!(pieces.concat(), encode_message(&message), "{count} blobs");
        }
    }
}
