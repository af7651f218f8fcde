//! Stores what a row needs on the server before its measurement.

use std::{cell::Cell, collections::HashSet, rc::Rc};

use anyhow::{Context, Result};
use bytes::Bytes;
use prost::Message;
use proto::{bytestream, reapi};
use uuid::Uuid;

use crate::{
    call::{ExpectedReply, RpcCall, RpcReply},
    grpc_client::{GrpcClient, RpcMethod, UploadFrame},
    input_roots::input_root,
    payload::{Blob, PayloadSequence, Seed, digest_of},
    rows::PROGRAM,
};

/// Payload of one BatchUpdateBlobs, in bytes: far below the limit of any server.
const BATCH_LEN_MAX: usize = 512 * 1024;
/// Blobs of one BatchUpdateBlobs.
const BATCH_COUNT_MAX: usize = 500;

/// Blobs that a run has left on the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uploaded {
    /// Their number.
    pub blobs: u64,
    /// Their size together.
    pub bytes: u64,
}

/// A server, with the instance name and the seed of the run.
pub struct ServerSetup {
    pub client: GrpcClient,
    pub instance: String,
    pub seed: Seed,
    /// Length of one message of an upload, in bytes.
    pub chunk_len: usize,
    /// Shared by all rows that count together.
    pub uploaded: Rc<Cell<Uploaded>>,
}

impl ServerSetup {
    /// For the instance without a name, with upload messages of 1 MiB.
    pub fn new(client: GrpcClient, seed: Seed) -> Self {
        Self { client, instance: String::new(), seed, chunk_len: 1 << 20, uploaded: Rc::default() }
    }

    /// Counts blobs that the server has stored.
    pub(crate) fn count_uploads(&self, more: Uploaded) {
        let Uploaded { blobs, bytes } = self.uploaded.get();
        self.uploaded.set(Uploaded { blobs: blobs + more.blobs, bytes: bytes + more.bytes });
    }

    /// Stores blobs: small ones in batches, the others as streams.
    pub async fn store(&self, blobs: Vec<Blob>) -> Result<()> {
        let (mut batch, mut batch_len) = (Vec::new(), 0);
        for blob in blobs {
            let len = blob.pieces.iter().map(Bytes::len).sum::<usize>();
            if len == 0 {
                // Every server has the empty blob.
                continue;
            }
            if len > BATCH_LEN_MAX {
                let expect = ExpectedReply::Committed(blob.digest.size_bytes);
                let reply =
                    RpcCall::Write(self.write_messages(&blob)).run(&self.client, false).await?;
                expect.check(reply, true)?;
                self.count_uploads(Uploaded { blobs: 1, bytes: len as u64 });
                continue;
            }
            if batch_len + len > BATCH_LEN_MAX || batch.len() == BATCH_COUNT_MAX {
                self.store_batch(std::mem::take(&mut batch)).await?;
                batch_len = 0;
            }
            batch_len += len;
            batch.push(blob);
        }
        if batch.is_empty() { Ok(()) } else { self.store_batch(batch).await }
    }

    /// Stores those of `blobs` that the server lacks: some servers need a millisecond for each.
    pub async fn store_missing(&self, mut blobs: Vec<Blob>) -> Result<()> {
        let digests: Vec<_> = blobs.iter().map(|blob| blob.digest.clone()).collect();
        let missing = self.find_missing(&digests).await?;
        let missing: HashSet<String> = missing.into_iter().map(|digest| digest.hash).collect();
        blobs.retain(|blob| missing.contains(&blob.digest.hash));
        self.store(blobs).await
    }

    pub async fn find_missing(&self, digests: &[reapi::Digest]) -> Result<Vec<reapi::Digest>> {
        let request = encode_message(&reapi::FindMissingBlobsRequest {
            instance_name: self.instance.clone(),
            blob_digests: digests.to_vec(),
            ..Default::default()
        });
        let reply = self.client.unary(RpcMethod::FindMissingBlobs, request).await?;
        Ok(reapi::FindMissingBlobsResponse::decode(reply)?.missing_blob_digests)
    }

    async fn store_batch(&self, blobs: Vec<Blob>) -> Result<()> {
        let expect = ExpectedReply::Stored { count: blobs.len() };
        let bytes = blobs.iter().map(|blob| blob.digest.size_bytes.unsigned_abs()).sum();
        let uploads = Uploaded { blobs: blobs.len() as u64, bytes };
        let message = self.batch_update(blobs);
        let reply = self.client.unary(RpcMethod::BatchUpdateBlobs, message).await?;
        expect.check(RpcReply::Message(reply), true)?;
        self.count_uploads(uploads);
        Ok(())
    }

    /// The encoded BatchUpdateBlobs of blobs that are one piece each.
    pub(crate) fn batch_update(&self, blobs: Vec<Blob>) -> Bytes {
        let request = |blob: Blob| reapi::batch_update_blobs_request::Request {
            digest: Some(blob.digest),
            data: blob.pieces.into_iter().next().unwrap_or_default(),
            ..Default::default()
        };
        encode_message(&reapi::BatchUpdateBlobsRequest {
            instance_name: self.instance.clone(),
            requests: blobs.into_iter().map(request).collect(),
            ..Default::default()
        })
    }

    /// The messages of a ByteStream.Write.
    pub fn write_messages(&self, blob: &Blob) -> Vec<UploadFrame> {
        self.write_messages_of("blobs", &blob.digest, &blob.pieces)
    }

    /// The same where `kind` stands before the hash in the resource name.
    pub fn write_messages_of(
        &self,
        kind: &str,
        digest: &reapi::Digest,
        pieces: &[Bytes],
    ) -> Vec<UploadFrame> {
        let tail = format!("{kind}/{}/{}", digest.hash, digest.size_bytes);
        let name = format!("{}uploads/{}/{tail}", self.prefix(), Uuid::new_v4());
        write_frames(&name, pieces, self.chunk_len)
    }

    /// Stores a blob that is compressed with zstd.
    pub(crate) async fn store_compressed(
        &self,
        digest: &reapi::Digest,
        compressed: Bytes,
    ) -> Result<()> {
        let messages = self.write_messages_of("compressed-blobs/zstd", digest, &[compressed]);
        RpcCall::Write(messages).run(&self.client, false).await?;
        self.count_uploads(Uploaded { blobs: 1, bytes: digest.size_bytes.unsigned_abs() });
        Ok(())
    }

    /// The encoded ByteStream.Read of a whole blob.
    pub fn read_request(&self, digest: &reapi::Digest) -> Bytes {
        self.read_request_of("blobs", digest)
    }

    /// The same for the blob as zstd.
    pub(crate) fn compressed_read_request(&self, digest: &reapi::Digest) -> Bytes {
        self.read_request_of("compressed-blobs/zstd", digest)
    }

    fn read_request_of(&self, kind: &str, digest: &reapi::Digest) -> Bytes {
        let reapi::Digest { hash, size_bytes } = digest;
        let resource_name = format!("{}{kind}/{hash}/{size_bytes}", self.prefix());
        encode_message(&bytestream::ReadRequest { resource_name, read_offset: 0, read_limit: 0 })
    }

    fn prefix(&self) -> String {
        if self.instance.is_empty() { String::new() } else { format!("{}/", self.instance) }
    }

    /// Stores an action result under `key`; its outputs are already stored.
    pub async fn store_result(&self, key: &reapi::Digest, outputs: &[reapi::Digest]) -> Result<()> {
        let message = self.result_update(key, outputs);
        let reply = self.client.unary(RpcMethod::UpdateActionResult, message).await?;
        ExpectedReply::Outputs(outputs.len()).check(RpcReply::Message(reply), true)?;
        Ok(())
    }

    /// The encoded GetActionResult of `key`.
    pub(crate) fn result_lookup(&self, key: reapi::Digest) -> Bytes {
        encode_message(&reapi::GetActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(key),
            ..Default::default()
        })
    }

    /// The encoded UpdateActionResult of a result with these outputs.
    pub(crate) fn result_update(&self, key: &reapi::Digest, outputs: &[reapi::Digest]) -> Bytes {
        let output = |(number, digest): (usize, &reapi::Digest)| reapi::OutputFile {
            path: format!("out/file{number:03}.o"),
            digest: Some(digest.clone()),
            ..Default::default()
        };
        encode_message(&reapi::UpdateActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(key.clone()),
            action_result: Some(reapi::ActionResult {
                output_files: outputs.iter().enumerate().map(output).collect(),
                execution_metadata: Some(reapi::ExecutedActionMetadata {
                    worker: "reapi-load".to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    /// Stores the command `/bin/true` and an input root of `inputs` files; returns both digests.
    pub async fn store_true_command(
        &self,
        inputs: usize,
    ) -> Result<(reapi::Digest, reapi::Digest)> {
        let command = Blob::whole(encode_message(&reapi::Command {
            arguments: vec![PROGRAM.to_owned()],
            ..Default::default()
        }));
        let mut blobs = vec![command.clone()];
        let root = input_root(self.seed, inputs, &|_| None, &mut blobs);
        self.store(blobs).await.context("storing an input root")?;
        Ok((command.digest, root))
    }
}

/// A message, encoded.
pub fn encode_message(message: &impl Message) -> Bytes {
    Bytes::from(message.encode_to_vec())
}

/// Splits a blob into the messages of one ByteStream.Write. The payload is not copied: it follows
/// the encoded rest of its message as field 10.
pub(crate) fn write_frames(name: &str, pieces: &[Bytes], chunk_len: usize) -> Vec<UploadFrame> {
    const DATA_FIELD: u8 = (10 << 3) | 2;
    let total: usize = pieces.iter().map(Bytes::len).sum();
    let (mut frames, mut offset) = (Vec::new(), 0);
    for piece in pieces {
        let mut rest = piece.clone();
        while !rest.is_empty() {
            let payload = rest.split_to(rest.len().min(chunk_len));
            let mut head = bytestream::WriteRequest {
                resource_name: if offset == 0 { name.to_owned() } else { String::new() },
                write_offset: offset as i64,
                finish_write: offset + payload.len() == total,
                data: Bytes::new(),
            }
            .encode_to_vec();
            head.push(DATA_FIELD);
            let mut len = payload.len();
            // A 64-bit length has at most ten groups of seven bits.
            while len > 0x7f {
                head.push((len & 0x7f) as u8 | 0x80);
                len >>= 7;
            }
            head.push(len as u8);
            offset += payload.len();
            frames.push(UploadFrame { head: Bytes::from(head), payload });
        }
    }
    frames
}

/// A key or a salt that is unique to the row.
pub fn unique_key(seed: Seed, row: &str, index: u64) -> Vec<u8> {
    let mut out = row.as_bytes().to_vec();
    out.extend_from_slice(&seed.bytes(PayloadSequence::Action, index, 16));
    out
}

/// The key of an action result without an action.
pub fn result_key(seed: Seed, row: &str, index: u64) -> reapi::Digest {
    digest_of(&unique_key(seed, row, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_decode_to_the_messages_of_one_upload() {
        let table: [(&[usize], usize, usize); 5] =
            [(&[1], 10, 1), (&[10], 10, 1), (&[11], 10, 2), (&[300, 5], 200, 3), (&[], 10, 0)];
        for (lens, chunk_len, count) in table {
            let pieces: Vec<Bytes> = lens.iter().map(|&len| Bytes::from(vec![7; len])).collect();
            let total: usize = lens.iter().sum();
            let frames = write_frames("a/b", &pieces, chunk_len);
            assert_eq!(frames.len(), count, "{lens:?}");
            let mut offset = 0;
            for frame in frames {
                let wire = [frame.head, frame.payload].concat();
                let message = bytestream::WriteRequest::decode(wire.as_slice()).unwrap();
                assert_eq!(message.resource_name.is_empty(), offset > 0);
                assert_eq!(message.write_offset, offset as i64);
                offset += message.data.len();
                assert_eq!(message.finish_write, offset == total);
            }
            assert_eq!(offset, total);
        }
    }

    #[test]
    fn keys_differ_by_row_and_index() {
        let key = |row, index| result_key(Seed(1), row, index);
        assert_ne!(key("a", 0), key("b", 0));
        assert_ne!(key("a", 0), key("a", 1));
    }
}
