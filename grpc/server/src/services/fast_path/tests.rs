//! Decodes requests here and with prost: the values are the same, or both refuse the bytes.

use super::{
    batch_read_blobs, batch_update_blobs,
    blobs_request::{BlobsRequest, FieldNumbers},
    find_missing_blobs,
    get_action_result::ResultRequest,
    get_capabilities,
};
use crate::services::byte_stream::SentReadRequest;
use base::digest::DigestFunction;
use bytes::Bytes;
use net::protocol::grpc_messages::RawWriteRequest;
use prost::Message;
use proto::{
    bytestream::{ReadRequest, WriteRequest},
    message_fields::InvalidMessage,
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, Digest, FindMissingBlobsRequest,
        GetActionResultRequest, GetCapabilitiesRequest, batch_update_blobs_request::Request,
        compressor::Value as Compressor,
    },
};
use protocol::reapi::{SentDigest, decode_plain_digest};
use std::slice;

const ZSTD: i32 = Compressor::Zstd as i32;

fn digest(sent: SentDigest<'_>) -> Digest {
    Digest { hash: sent.hash.to_owned(), size_bytes: sent.size_bytes }
}

fn digests(request: &BlobsRequest) -> Result<Vec<Digest>, InvalidMessage> {
    request.blobs.iter().map(|blob| SentDigest::decode(blob).map(digest)).collect()
}

fn blobs_request(bytes: &Bytes, fields: FieldNumbers) -> Result<BlobsRequest, InvalidMessage> {
    let decode = |pieces: &[Bytes]| BlobsRequest::decode(pieces, fields, usize::MAX).ok();
    let request = decode(slice::from_ref(bytes));
    assert_eq!(decode(&pieces(bytes)), request, "{bytes:?}");
    request.ok_or(InvalidMessage)
}

/// The same bytes as a client may cut them.
fn pieces(bytes: &Bytes) -> Vec<Bytes> {
    bytes.chunks(29).map(|piece| bytes.slice_ref(piece)).collect()
}

fn find_missing(bytes: &Bytes) -> Result<FindMissingBlobsRequest, InvalidMessage> {
    let decode = |pieces: &[Bytes]| {
        let mut blob_digests = Vec::new();
        let add = |encoded: &[u8]| {
            let sent = SentDigest::decode(encoded);
            if let Some(plain) = decode_plain_digest(encoded, DigestFunction::Sha256) {
                assert_eq!(sent.unwrap().parse(DigestFunction::Sha256).unwrap(), plain);
            }
            blob_digests.push(digest(sent?));
            Ok(())
        };
        let (instance_name, digest_function) = find_missing_blobs::decode_request(pieces, add)?;
        Ok(FindMissingBlobsRequest { instance_name, blob_digests, digest_function })
    };
    let request = decode(slice::from_ref(bytes));
    assert_eq!(decode(&pieces(bytes)), request, "{bytes:?}");
    request
}

fn batch_read(bytes: &Bytes) -> Result<BatchReadBlobsRequest, InvalidMessage> {
    let request = blobs_request(bytes, batch_read_blobs::FIELDS)?;
    Ok(BatchReadBlobsRequest {
        digests: digests(&request)?,
        instance_name: request.instance,
        acceptable_compressors: if request.accepts_zstd { vec![ZSTD] } else { Vec::new() },
        digest_function: request.digest_function,
    })
}

fn batch_update(bytes: &Bytes) -> Result<BatchUpdateBlobsRequest, InvalidMessage> {
    let request = blobs_request(bytes, batch_update_blobs::FIELDS)?;
    let uploads = request.blobs.iter().map(|blob| {
        let upload = batch_update_blobs::decode_upload(blob)?;
        let (data, compressor) = (upload.data, upload.compressor);
        Ok(Request { digest: upload.digest.map(digest), data, compressor })
    });
    Ok(BatchUpdateBlobsRequest {
        requests: uploads.collect::<Result<_, _>>()?,
        instance_name: request.instance,
        digest_function: request.digest_function,
    })
}

fn get_result(bytes: &Bytes) -> Result<GetActionResultRequest, InvalidMessage> {
    let request = ResultRequest::decode(bytes)?;
    Ok(GetActionResultRequest {
        instance_name: request.instance.to_owned(),
        action_digest: request.action.map(digest),
        inline_stdout: request.inline.stdout,
        inline_stderr: request.inline.stderr,
        inline_output_files: request.inline.files,
        digest_function: request.digest_function,
    })
}

fn capabilities(bytes: &Bytes) -> Result<GetCapabilitiesRequest, InvalidMessage> {
    let instance_name = get_capabilities::decode_instance(bytes)?.to_owned();
    Ok(GetCapabilitiesRequest { instance_name })
}

fn read(bytes: &Bytes) -> Result<ReadRequest, InvalidMessage> {
    let SentReadRequest { resource_name, read_offset, read_limit } =
        SentReadRequest::decode(bytes)?;
    Ok(ReadRequest { resource_name: resource_name.to_owned(), read_offset, read_limit })
}

fn write(bytes: &Bytes) -> Result<WriteRequest, InvalidMessage> {
    let RawWriteRequest { resource_name, write_offset, finish_write, data, .. } =
        RawWriteRequest::decode(bytes)?;
    Ok(WriteRequest { resource_name, write_offset, finish_write, data: data.concat().into() })
}

/// Returns whether both decoders accept the bytes.
fn compare<M: Message + Default + PartialEq + std::fmt::Debug>(
    bytes: &Bytes,
    ours: fn(&Bytes) -> Result<M, InvalidMessage>,
    simplify: fn(M) -> M,
) -> bool {
    let theirs = M::decode(bytes.clone()).ok().map(simplify);
    let ours = ours(bytes).ok();
    assert_eq!(ours, theirs, "{bytes:?}");
    ours.is_some()
}

/// Reads the bytes as each of the messages. Returns how many accept them.
fn compare_all(bytes: &Bytes) -> usize {
    let only_zstd = |mut request: BatchReadBlobsRequest| {
        request.acceptable_compressors.retain(|&compressor| compressor == ZSTD);
        request.acceptable_compressors.truncate(1);
        request
    };
    let accepted = [
        compare(bytes, find_missing, |request| request),
        compare(bytes, batch_read, only_zstd),
        compare(bytes, batch_update, |request| request),
        compare(bytes, get_result, |request| request),
        compare(bytes, capabilities, |request| request),
        compare(bytes, read, |request| request),
        compare(bytes, write, |request| request),
    ];
    accepted.into_iter().filter(|&is_accepted| is_accepted).count()
}

#[test]
fn unusual_messages_mean_what_prost_reads() {
    for (bytes, accepting) in [
        (&b""[..], 7),
        // The last instance counts. Unknown fields of all types are skipped.
        (b"\x0a\x01a\x0a\x01b\xa0\x06\x01\xa1\x0612345678\xa2\x06\x03abc\xa5\x061234", 7),
        // An unknown group with a field in it.
        (b"\xa3\x06\x08\x01\xa4\x06", 7),
        // A digest in two parts: a result has one, the batches two.
        (b"\x12\x04\x0a\x02ab\x12\x02\x10\x07", 4),
        // Compressors one by one and packed, with an unknown one.
        (b"\x18\x01\x1a\x02\x09\x01", 3),
        // Text that is not UTF-8, a field beyond the end, field 0, an endless varint.
        (b"\x0a\x02\xff\xfe", 0),
        (b"\x0a\xff\x7f", 0),
        (b"\x02\x01a", 0),
        (b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff", 0),
        // A digest that is longer than the message around it.
        (b"\x12\x04\x0a\x06abcdef", 0),
    ] {
        assert_eq!(compare_all(&Bytes::copy_from_slice(bytes)), accepting, "{bytes:?}");
    }
}

/// xorshift64: the same messages for the same seed.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 11).unwrap() % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn text(&mut self) -> String {
        let hash = "0123456789abcdef".repeat(4);
        self.pick(&["", "main", "blobs/ab/1", "ü", &hash]).to_owned()
    }

    fn number(&mut self) -> i64 {
        self.pick(&[0, 1, 127, 128, 70_000, -1, i64::MAX])
    }

    fn digest(&mut self) -> Digest {
        Digest { hash: self.text(), size_bytes: self.number() }
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(4)).map(|_| item(self)).collect()
    }

    fn data(&mut self) -> Bytes {
        Bytes::from(vec![0x5a; self.pick(&[0, 1, 200])])
    }

    fn message(&mut self) -> Vec<u8> {
        let (instance_name, digest_function) = (self.text(), self.pick(&[0, 1, 9, -1]));
        match self.below(6) {
            0 => {
                let blob_digests = self.list(Self::digest);
                FindMissingBlobsRequest { instance_name, blob_digests, digest_function }
                    .encode_to_vec()
            }
            1 => BatchReadBlobsRequest {
                instance_name,
                digests: self.list(Self::digest),
                acceptable_compressors: self.list(|rng| rng.pick(&[0, ZSTD, 2, -1])),
                digest_function,
            }
            .encode_to_vec(),
            2 => {
                let upload = |rng: &mut Self| Request {
                    digest: rng.list(Self::digest).pop(),
                    data: rng.data(),
                    compressor: rng.pick(&[0, ZSTD, 300]),
                };
                let requests = self.list(upload);
                BatchUpdateBlobsRequest { instance_name, requests, digest_function }.encode_to_vec()
            }
            3 => GetActionResultRequest {
                instance_name,
                action_digest: self.list(Self::digest).pop(),
                inline_stdout: self.below(2) == 0,
                inline_stderr: self.below(2) == 0,
                inline_output_files: self.list(Self::text),
                digest_function,
            }
            .encode_to_vec(),
            4 => ReadRequest {
                resource_name: self.text(),
                read_offset: self.number(),
                read_limit: self.number(),
            }
            .encode_to_vec(),
            _ => WriteRequest {
                resource_name: self.text(),
                write_offset: self.number(),
                finish_write: self.below(2) == 0,
                data: self.data(),
            }
            .encode_to_vec(),
        }
    }
}

#[test]
fn random_and_damaged_messages_are_read_as_prost_reads_them() {
    let mut rng = Rng(0x5eed_0019);
    let (mut accepted, mut refused) = (0, 0);
    for _ in 0..20_000 {
        let mut bytes = rng.message();
        if rng.below(3) == 0 {
            // Fields in another order, and some of them twice.
            bytes.extend(rng.message());
        }
        if rng.below(4) == 0 {
            let end = rng.below(bytes.len() + 1);
            bytes.truncate(end);
        }
        for _ in 0..rng.below(3) {
            if !bytes.is_empty() {
                let at = rng.below(bytes.len());
                bytes[at] ^= 1 << rng.below(8);
            }
        }
        let accepting = compare_all(&bytes.into());
        accepted += accepting;
        refused += 7 - accepting;
    }
    assert!(accepted > 10_000 && refused > 10_000, "{accepted} accepted, {refused} refused");
}
