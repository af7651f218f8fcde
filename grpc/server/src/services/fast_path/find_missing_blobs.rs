//! FindMissingBlobs: which blobs a client has to upload.

use crate::{
    metrics::LookupKind,
    services::{ServiceContext, failover::Isolation},
};
use base::digest::{Digest, DigestFunction, HASH_BYTES};
use bytes::Bytes;
use net::{
    auth::{Permission, RequestHead},
    protocol::encoded_message::{EncodedMessage, MessageWriter, digest_len, field_len},
};
use proto::message_fields::{InvalidMessage, read_fields};
use protocol::{
    error_status::blob_status,
    reapi::{SentDigest, decode_plain_digest, parse_digest_function},
};
use tonic::Status;

/// Bytes of a request for each digest, at least.
const ENCODED_DIGEST_BYTES: usize = 70;

pub(super) async fn serve(
    context: &ServiceContext,
    head: RequestHead<'_>,
    message: &[Bytes],
) -> Result<EncodedMessage, Status> {
    let digests_max = context.request_limits.find_missing_digests_max();
    let mut request = RequestedDigests::decode(message, DigestFunction::Sha256, digests_max)?;
    let blobs = context.cas_for(head, &request.instance, Permission::Read)?;
    let function = parse_digest_function(request.function)?;
    // The digest function comes behind the digests, and nearly always is SHA-256.
    if function != DigestFunction::Sha256 {
        request = RequestedDigests::decode(message, function, digests_max)?;
    }
    let RequestedDigests { instance, count, digests, .. } = request;
    if count > digests_max {
        return Err(Status::invalid_argument(format!(
            "the request has {count} digests, and the limit is {digests_max}: raise \
             server.find_missing_digests_max, or send smaller requests"
        )));
    }
    let missing =
        blobs.with_unknown_as_error().find_missing(digests?).await.map_err(blob_status)?;
    context.check_isolation(head, Isolation::Recent)?;
    let (absent, found) = (missing.len(), count.saturating_sub(missing.len()));
    context.lookups.add(LookupKind::Presence, &instance, found, absent);
    Ok(encode_response(&missing))
}

/// A FindMissingBlobsRequest.
struct RequestedDigests {
    instance: String,
    function: i32,
    count: usize,
    /// The first ones, or why one of them is invalid.
    digests: Result<Vec<Digest>, Status>,
}

impl RequestedDigests {
    /// Reads a request with digests by `function`, of which it keeps `digests_max`.
    fn decode(
        message: &[Bytes],
        function: DigestFunction,
        digests_max: usize,
    ) -> Result<Self, InvalidMessage> {
        let message_bytes: usize = message.iter().map(Bytes::len).sum();
        let likely_count = (message_bytes / ENCODED_DIGEST_BYTES).min(digests_max);
        let (mut count, mut digests) = (0, Ok(Vec::with_capacity(likely_count)));
        let (instance, function) = decode_request(message, |encoded| {
            count += 1;
            let digest = match decode_plain_digest(encoded, function) {
                Some(digest) => Ok(digest),
                None => Err(SentDigest::decode(encoded)?),
            };
            if count <= digests_max
                && let Ok(valid) = &mut digests
            {
                match digest.or_else(|sent| sent.parse(function)) {
                    Ok(digest) => valid.push(digest),
                    Err(status) => digests = Err(status),
                }
            }
            Ok(())
        })?;
        Ok(Self { instance, function, count, digests })
    }
}

/// Passes the encoded digests of a FindMissingBlobsRequest to `add`, where they arrived. Returns
/// the instance and the digest function.
pub(super) fn decode_request(
    message: &[Bytes],
    mut add: impl FnMut(&[u8]) -> Result<(), InvalidMessage>,
) -> Result<(String, i32), InvalidMessage> {
    let (mut instance, mut function) = (String::new(), 0);
    read_fields(message, |number, value, _| {
        match number {
            1 => value.text()?.clone_into(&mut instance),
            2 => add(value.bytes()?)?,
            3 => function = value.int32()?,
            _ => {}
        }
        Ok(())
    })?;
    Ok((instance, function))
}

/// Encodes a FindMissingBlobsResponse.
fn encode_response(missing: &[Digest]) -> EncodedMessage {
    let length_of = |digest: &Digest| field_len(digest_len(HASH_BYTES * 2, digest.size_i64()));
    let mut writer = MessageWriter::new(missing.iter().map(length_of).sum(), 0);
    for digest in missing {
        writer.digest(2, &digest.hex_characters(), digest.size_i64());
    }
    writer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use proto::reapi::FindMissingBlobsResponse;
    use protocol::{framing::encode_message, reapi::digest_to_proto};

    #[test]
    fn usual_digests_are_decoded_at_once() {
        let function = DigestFunction::Sha256;
        for (size, is_plain) in [(1, true), (127, true), (128, true), (1 << 55, true), (0, false)] {
            let digest = Digest::from_parts(function, *Digest::of(b"any").hash(), size);
            let encoded = digest_to_proto(&digest).encode_to_vec();
            let decoded = decode_plain_digest(&encoded, function);
            assert_eq!(decoded, is_plain.then_some(digest), "{size}");
        }
    }

    #[test]
    fn a_response_equals_that_of_prost() {
        let sizes = [0, 1, 127, 128, 300, 1 << 20, u64::MAX >> 1];
        let digests = sizes.map(|size| {
            let hash = *Digest::of(&size.to_le_bytes()).hash();
            Digest::from_parts(DigestFunction::Sha256, hash, size)
        });
        for missing in [&digests[..], &digests[..1], &[]] {
            let pieces: Vec<Bytes> = encode_response(missing).into_pieces().collect();
            let missing_blob_digests = missing.iter().map(digest_to_proto).collect();
            let message = FindMissingBlobsResponse { missing_blob_digests };
            assert_eq!(pieces.concat(), encode_message(&message));
        }
    }
}
