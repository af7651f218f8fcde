//! The messages of the calls that a data core makes to other nodes (`core_calls.rs`).

use base::digest::{Digest, HASH_BYTES};
use bytes::Bytes;
use cache::cluster::{BlobCopies, NodeQuery};
use net::protocol::{
    encoded_message::{
        EncodedMessage, MessageWriter, bytes_len, digest_len, field_len, number_len, separate_bytes,
    },
    packed_digests::pack_digests,
};
use proto::{
    bounded,
    message_fields::{InvalidMessage, MessageFields},
    node::{FindBlobsRequest, FindBlobsResponse, GetResultCopiesRequest, GetResultCopiesResponse},
    reapi::{BatchReadBlobsRequest, BatchReadBlobsResponse},
};
use protocol::reapi::{SentDigest, digest_function_to_proto, digest_to_proto};
use std::error::Error;

const READ_PATH: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";
const FIND_PATH: &str = "/ringforge.v1.NodeCache/FindBlobs";
const RESULTS_PATH: &str = "/ringforge.v1.NodeCache/GetResults";
const WRITE_PATH: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";

/// Added to the digest function in the kind of a write.
const WRITE_KIND: u16 = 1 << 8;

/// Queries of a kind go together. The bytes are those of the answer, or more where the query
/// is longer.
pub(super) fn kind_and_bytes(query: &NodeQuery) -> (u16, u64) {
    match query {
        // A call has one digest function.
        NodeQuery::Blob(digest, _) => (digest.function() as u16, 1024 + digest.size()),
        NodeQuery::Presence(digests, _) => (0, 512 * digests.len() as u64),
        NodeQuery::Result(..) => (u16::MAX, 1024),
        NodeQuery::Write(BlobCopies { blobs, .. }) => {
            let function = blobs.first().map_or(0, |(digest, _)| digest.function() as u16);
            (WRITE_KIND + function, blobs.iter().map(|blob| upload_len(blob) as u64).sum())
        }
    }
}

/// The path and the message of a call with these queries, which are of one kind.
pub(super) fn encode_call(instance: &str, queries: &[NodeQuery]) -> (&'static str, EncodedMessage) {
    let (mut digests, mut keys, mut blobs) = (Vec::new(), Vec::new(), Vec::new());
    for query in queries {
        match query {
            NodeQuery::Blob(digest, _) => digests.push(*digest),
            NodeQuery::Presence(more, _) => digests.extend_from_slice(more),
            NodeQuery::Result(key, _) => keys.extend_from_slice(key),
            NodeQuery::Write(copies) => blobs.extend(&copies.blobs),
        }
    }
    let instance_name = instance.to_owned();
    match queries.first() {
        Some(NodeQuery::Blob(first, _)) => {
            let request = BatchReadBlobsRequest {
                instance_name,
                digests: digests.iter().map(digest_to_proto).collect(),
                acceptable_compressors: Vec::new(),
                digest_function: digest_function_to_proto(first.function()),
            };
            (READ_PATH, EncodedMessage::encode(&request))
        }
        Some(NodeQuery::Presence(..)) => {
            let digests = pack_digests(&digests);
            (FIND_PATH, EncodedMessage::encode(&FindBlobsRequest { instance_name, digests }))
        }
        Some(NodeQuery::Write(_)) => (WRITE_PATH, encode_write(instance, &blobs)),
        _ => (RESULTS_PATH, EncodedMessage::encode(&GetResultCopiesRequest { keys })),
    }
}

/// The length of a `BatchUpdateBlobsRequest.Request`.
fn upload_len((digest, bytes): &(Digest, Bytes)) -> usize {
    field_len(digest_len(2 * HASH_BYTES, digest.size().cast_signed())) + bytes_len(bytes.len())
}

/// Encodes a BatchUpdateBlobsRequest. All but the smallest blobs stay in their buffers.
fn encode_write(instance: &str, blobs: &[&(Digest, Bytes)]) -> EncodedMessage {
    let function = blobs.first().map_or(0, |blob| digest_function_to_proto(blob.0.function()));
    let function = function.cast_unsigned() as usize;
    let uploads: usize = blobs.iter().map(|blob| field_len(upload_len(blob))).sum();
    let separate = blobs.iter().map(|(_, bytes)| separate_bytes(bytes.len())).sum();
    let length = bytes_len(instance.len()) + uploads + number_len(function);
    let mut writer = MessageWriter::new(length, separate);
    if !instance.is_empty() {
        writer.message(1, instance.as_bytes());
    }
    for blob @ (digest, bytes) in blobs {
        writer.begin_field(2, upload_len(blob));
        writer.digest(1, &digest.hex_characters(), digest.size().cast_signed());
        writer.blob(2, bytes.clone());
    }
    writer.number(5, function);
    writer.finish()
}

/// Whether a `BatchUpdateBlobsResponse.Response` reports success for this blob.
fn is_stored(response: &[u8], digest: &Digest) -> Result<bool, InvalidMessage> {
    let (mut is_named, mut has_error) = (false, false);
    for field in MessageFields::new(response) {
        match field? {
            (1, named) => {
                let hash = SentDigest::decode(named.bytes()?)?.hash;
                is_named = hash.as_bytes() == digest.hex_characters();
            }
            (2, status) => has_error |= !status.bytes()?.is_empty(),
            _ => {}
        }
    }
    Ok(is_named && !has_error)
}

/// Answers the queries of a call, in their order.
pub(super) fn answer_call(queries: Vec<NodeQuery>, message: Bytes) -> Result<(), Box<dyn Error>> {
    // The caller may be gone.
    match queries.first() {
        Some(NodeQuery::Blob(first, _)) => {
            let blobs = bounded::decode::<BatchReadBlobsResponse>(message)?.responses;
            let found = first.function().digest_each(blobs.iter().map(|blob| &blob.data[..]));
            for ((query, blob), found) in queries.into_iter().zip(blobs).zip(found) {
                // What the node lacks has no bytes.
                if let NodeQuery::Blob(digest, reply) = query
                    && digest == found
                {
                    drop(reply.send(blob.data));
                }
            }
        }
        Some(NodeQuery::Presence(..)) => {
            let found = bounded::decode::<FindBlobsResponse>(message)?.found;
            let mut rest = &found[..];
            for query in queries {
                let NodeQuery::Presence(digests, reply) = query else { continue };
                // What follows a gap would be the answer for other blobs.
                let Some((own, others)) = rest.split_at_checked(digests.len()) else { break };
                drop(reply.send(own.iter().map(|found| *found != 0).collect()));
                rest = others;
            }
        }
        Some(NodeQuery::Write(_)) => {
            let mut responses = MessageFields::new(&message);
            for query in queries {
                let NodeQuery::Write(BlobCopies { blobs, on_response }) = query else { continue };
                let stored =
                    blobs.iter().map(|(digest, _)| match responses.next().transpose()? {
                        Some((1, response)) => is_stored(response.bytes()?, digest),
                        _ => Ok(false),
                    });
                on_response(&stored.collect::<Result<Vec<_>, _>>()?);
            }
        }
        _ => {
            // There may be fewer answers than queries.
            let results = bounded::decode::<GetResultCopiesResponse>(message)?.results;
            for (query, copy) in queries.into_iter().zip(results) {
                if let NodeQuery::Result(_, reply) = query {
                    drop(reply.send(copy.result));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::DigestFunction;
    use prost::Message;
    use proto::{
        node::GetResultCopyResponse,
        reapi::{
            BatchUpdateBlobsRequest, BatchUpdateBlobsResponse, batch_read_blobs_response::Response,
            batch_update_blobs_request, batch_update_blobs_response,
        },
        rpc,
    };
    use protocol::framing::encode_message;
    use tokio::sync::oneshot;

    #[test]
    fn a_blob_is_an_answer_only_with_the_right_bytes() {
        for function in DigestFunction::ALL {
            let (mut queries, mut answers) = (Vec::new(), Vec::new());
            for text in ["right", "wrong", "absent"] {
                let (reply, answer) = oneshot::channel();
                queries.push(NodeQuery::Blob(function.digest(text.as_bytes()), reply));
                answers.push(answer);
            }
            let blob = |data: &'static str| Response { data: data.into(), ..Response::default() };
            let responses = ["right", "other", ""].map(blob).into();
            let message = BatchReadBlobsResponse { responses }.encode_to_vec();
            answer_call(queries, message.into()).unwrap();
            let answers = answers.iter_mut().map(|answer| answer.try_recv().ok());
            assert_eq!(answers.collect::<Vec<_>>(), [Some(Bytes::from("right")), None, None]);
        }
    }

    #[test]
    fn each_query_gets_its_part_of_an_answer() {
        let digests = [b"a", b"b", b"c"].map(|text| Digest::of(text));
        let (first, mut first_answer) = oneshot::channel();
        let (second, mut second_answer) = oneshot::channel();
        let queries = vec![
            NodeQuery::Presence(digests[..1].to_vec(), first),
            NodeQuery::Presence(digests[1..].to_vec(), second),
        ];
        let message = FindBlobsResponse { found: Bytes::from_static(&[1, 0, 1]) }.encode_to_vec();
        answer_call(queries, message.into()).unwrap();
        assert_eq!(first_answer.try_recv().unwrap(), [true]);
        assert_eq!(second_answer.try_recv().unwrap(), [false, true]);

        let (first, mut first_answer) = oneshot::channel();
        let (second, mut second_answer) = oneshot::channel();
        let queries = vec![NodeQuery::Result([1; 32], first), NodeQuery::Result([2; 32], second)];
        let results = vec![GetResultCopyResponse { result: None }];
        let message = GetResultCopiesResponse { results }.encode_to_vec();
        answer_call(queries, message.into()).unwrap();
        assert_eq!(first_answer.try_recv().unwrap(), None);
        second_answer.try_recv().unwrap_err();
    }

    fn write_query(blobs: &[(Digest, Bytes)]) -> (NodeQuery, oneshot::Receiver<Vec<bool>>) {
        let (reply, stored) = oneshot::channel();
        let on_response = Box::new(move |stored: &[bool]| drop(reply.send(stored.to_vec())));
        (NodeQuery::Write(BlobCopies { blobs: blobs.to_vec(), on_response }), stored)
    }

    fn blobs(function: DigestFunction) -> [(Digest, Bytes); 4] {
        [1, 127, 2049, 16_000].map(|size| (function.digest(&vec![7; size]), vec![7; size].into()))
    }

    #[test]
    fn a_write_request_equals_that_of_prost() {
        for (function, instance) in DigestFunction::ALL.into_iter().zip(["", "main"]) {
            let blobs = blobs(function);
            let queries = [write_query(&blobs[..1]).0, write_query(&blobs[1..]).0];
            let requests = blobs.map(|(digest, data)| batch_update_blobs_request::Request {
                digest: Some(digest_to_proto(&digest)),
                data,
                compressor: 0,
            });
            let expected = BatchUpdateBlobsRequest {
                instance_name: instance.to_owned(),
                requests: requests.into(),
                digest_function: digest_function_to_proto(function),
            };
            let pieces: Vec<Bytes> = encode_call(instance, &queries).1.into_pieces().collect();
            assert!(pieces.concat() == encode_message(&expected), "{function:?}");
        }
    }

    #[test]
    fn a_blob_is_stored_only_if_the_response_names_it_without_an_error() {
        let blobs = blobs(DigestFunction::Sha256);
        let response = |at: usize, code| batch_update_blobs_response::Response {
            digest: Some(digest_to_proto(&blobs[at].0)),
            status: Some(rpc::Status { code, ..rpc::Status::default() }),
        };
        for (responses, expected) in [
            (vec![(0, 0), (1, 0), (2, 0), (3, 0)], [true; 4]),
            (vec![(0, 8), (1, 0), (2, 9), (3, 0)], [false, true, false, true]),
            (vec![(0, 0), (2, 0), (1, 0), (3, 0)], [true, false, false, true]),
            (vec![(0, 0), (1, 0)], [true, true, false, false]),
        ] {
            let ((first, mut one), (second, mut rest)) =
                (write_query(&blobs[..1]), write_query(&blobs[1..]));
            let responses = responses.into_iter().map(|(at, code)| response(at, code)).collect();
            let message = BatchUpdateBlobsResponse { responses }.encode_to_vec();
            answer_call(vec![first, second], message.into()).unwrap();
            assert_eq!([one.try_recv().unwrap(), rest.try_recv().unwrap()].concat(), expected);
        }
    }
}
