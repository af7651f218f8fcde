//! The requests of one row on one server. Each is cheap to make, because the client shares the
//! machine with the server.

use std::{cell::Cell, collections::VecDeque, rc::Rc};

use anyhow::{Context, Result};
use prost::Message;
use proto::reapi;

use crate::{
    build_mix,
    call::{ExpectedReply, RpcCall, RpcReply},
    grpc_client::RpcMethod,
    input_roots::InputRoots,
    payload::{Blob, BlobGenerator, PayloadSequence, digest_of},
    rows::{BATCH_BLOB_LEN, BATCH_BLOBS, COLD_BLOBS, OperationKind, PROGRAM, Row, SMALL_LEN},
    setup::{ServerSetup, Uploaded, encode_message, result_key, unique_key},
};

/// Different requests of a row that repeats them.
const DISTINCT_REQUESTS: u64 = 100;
/// Different FindMissingBlobs requests; each has 0.7 MB.
const DISTINCT_FIND_REQUESTS: u64 = 4;

/// One request, ready to send, and the reply that it must get.
pub struct PreparedRequest {
    pub call: RpcCall,
    expect: ExpectedReply,
    /// What the server has stored afterwards.
    pub uploads: Uploaded,
    right_reply: RightReply,
}

/// Length and payload bytes of a reply that was found right. All right replies to a request are
/// equally long, and a blob that fails or is left out changes the length: so one check of all
/// fields is enough for many replies, and the client has time to send.
type RightReply = Rc<Cell<Option<(usize, u64)>>>;

impl PreparedRequest {
    pub(crate) fn new(call: RpcCall, expect: ExpectedReply) -> Rc<Self> {
        Self::uploading(call, expect, Uploaded::default())
    }

    /// A request that stores new blobs.
    pub(crate) fn uploading(call: RpcCall, expect: ExpectedReply, uploads: Uploaded) -> Rc<Self> {
        Rc::new(Self { call, expect, uploads, right_reply: RightReply::default() })
    }

    /// A FindMissingBlobs to which the server has to respond with `absent`.
    pub(crate) fn find_missing(
        setup: &ServerSetup,
        present: &[reapi::Digest],
        absent: Vec<reapi::Digest>,
    ) -> Rc<Self> {
        let request = reapi::FindMissingBlobsRequest {
            instance_name: setup.instance.clone(),
            blob_digests: [present, &absent].concat(),
            ..Default::default()
        };
        let count = absent.len();
        let reply = reapi::FindMissingBlobsResponse { missing_blob_digests: absent };
        let call = RpcCall::Unary(RpcMethod::FindMissingBlobs, encode_message(&request));
        Self::new(call, ExpectedReply::Missing { count, encoded_len: reply.encoded_len() })
    }

    /// A ByteStream.Read of a stored blob.
    pub(crate) fn read(setup: &ServerSetup, digest: reapi::Digest) -> Rc<Self> {
        Self::new(RpcCall::Read(setup.read_request(&digest)), ExpectedReply::Stream(digest))
    }

    /// A ByteStream.Write of a new blob.
    pub(crate) fn write(setup: &ServerSetup, blob: &Blob) -> Rc<Self> {
        let (size, call) = (blob.digest.size_bytes, RpcCall::Write(setup.write_messages(blob)));
        let uploads = Uploaded { blobs: 1, bytes: size.unsigned_abs() };
        Self::uploading(call, ExpectedReply::Committed(size), uploads)
    }

    /// A GetActionResult of a stored result.
    pub(crate) fn hit(setup: &ServerSetup, key: reapi::Digest, outputs: usize) -> Rc<Self> {
        let call = RpcCall::Unary(RpcMethod::GetActionResult, setup.result_lookup(key));
        Self::new(call, ExpectedReply::Outputs(outputs))
    }

    /// A GetActionResult of an unknown action.
    pub(crate) fn miss(setup: &ServerSetup, key: reapi::Digest) -> Rc<Self> {
        Self::new(RpcCall::Miss(setup.result_lookup(key)), ExpectedReply::Checked)
    }

    /// Checks a reply, as [`ExpectedReply::check`] does.
    pub(crate) fn check(&self, reply: RpcReply, deep: bool) -> Result<u64> {
        let RpcReply::Message(message) = &reply else { return self.expect.check(reply, deep) };
        let len = message.len();
        match self.right_reply.get() {
            Some((right, bytes)) if right == len && !deep && self.expect.has_fixed_length() => {
                Ok(bytes)
            }
            _ => {
                let bytes = self.expect.check(reply, deep)?;
                self.right_reply.set(Some((len, bytes)));
                Ok(bytes)
            }
        }
    }
}

/// The requests of one row.
pub struct RequestSupply {
    row: Row,
    setup: ServerSetup,
    source: RequestSource,
    next_number: u64,
}

enum RequestSource {
    /// The same requests in turn.
    Repeat(Vec<Rc<PreparedRequest>>),
    /// New blobs, in batches, whose replies are equally long.
    Batches(BlobGenerator, RightReply),
    /// New blobs in streams.
    Writes(BlobGenerator),
    /// New actions that ran on the client.
    UploadedActions,
    /// Stored actions that were not executed yet, and what the next ones are made of.
    Actions { ready: VecDeque<Rc<PreparedRequest>>, command: reapi::Digest, root: InputRoots },
}

impl RequestSupply {
    /// Uploads what the row needs.
    pub async fn prepare(row: Row, mut setup: ServerSetup) -> Result<Self> {
        let source = match row.kind {
            OperationKind::Capabilities => capabilities_requests(&setup),
            OperationKind::FindMissing { present, absent } => {
                find_missing_requests(&setup, present, absent).await?
            }
            OperationKind::BatchRead => batch_read_requests(&setup).await?,
            OperationKind::StreamRead { len, blobs } => {
                read_requests(&setup, store_present_blobs(&setup, blobs, len).await?)
            }
            OperationKind::CompressedRead { len, blobs } => {
                compressed_read_requests(&setup, len, blobs).await?
            }
            OperationKind::ActionHit { outputs } => {
                action_hit_requests(&setup, row.name, outputs).await?
            }
            OperationKind::ActionMiss => {
                let miss = |number| {
                    PreparedRequest::miss(&setup, result_key(setup.seed, row.name, number))
                };
                RequestSource::Repeat((0..DISTINCT_REQUESTS).map(miss).collect())
            }
            OperationKind::ColdRead => {
                let sequence = PayloadSequence::Cold(row.streams);
                let mut digests = store_blobs(&setup, sequence, COLD_BLOBS, SMALL_LEN).await?;
                // A random order, so that read-ahead does not help.
                digests.sort_unstable_by(|one, other| one.hash.cmp(&other.hash));
                read_requests(&setup, digests)
            }
            OperationKind::CachedAction => {
                RequestSource::Repeat(build_mix::cached_actions(&setup).await?)
            }
            OperationKind::UploadedAction => {
                setup.chunk_len = build_mix::UPLOAD_MESSAGE_LEN;
                RequestSource::UploadedActions
            }
            OperationKind::BatchUpdate => {
                let blobs = blob_generator(&setup, BATCH_BLOB_LEN);
                RequestSource::Batches(blobs, RightReply::default())
            }
            OperationKind::StreamWrite { len } => {
                RequestSource::Writes(blob_generator(&setup, len))
            }
            OperationKind::LocalProgram => local_program_requests(),
            OperationKind::Execute { inputs, .. } => {
                let (command, root) = setup.store_true_command(inputs).await?;
                let root = InputRoots::new(&setup, row.kind, root);
                RequestSource::Actions { ready: VecDeque::new(), command, root }
            }
        };
        Ok(Self { row, setup, source, next_number: 0 })
    }

    /// Prepares `count` requests. Rows that write have a limited number.
    pub async fn refill(&mut self, count: u64) -> Result<()> {
        let RequestSource::Actions { ready, command, root } = &mut self.source else {
            return Ok(());
        };
        let mut blobs = Vec::new();
        while (ready.len() as u64) < count {
            let action = Blob::whole(encode_message(&reapi::Action {
                command_digest: Some(command.clone()),
                input_root_digest: Some(root.next_root(
                    self.setup.seed,
                    self.next_number,
                    &mut blobs,
                )),
                do_not_cache: true,
                salt: unique_key(self.setup.seed, self.row.name, self.next_number),
                ..Default::default()
            }));
            self.next_number += 1;
            let request = encode_message(&reapi::ExecuteRequest {
                instance_name: self.setup.instance.clone(),
                action_digest: Some(action.digest.clone()),
                skip_cache_lookup: true,
                ..Default::default()
            });
            blobs.push(action);
            let call = RpcCall::Execute(request);
            ready.push_back(PreparedRequest::new(call, ExpectedReply::ExecutedRemotely));
        }
        self.setup.store(blobs).await.context("storing actions")
    }

    /// Counts what a request has stored.
    pub(crate) fn count_uploads(&self, uploads: Uploaded) {
        self.setup.count_uploads(uploads);
    }

    /// The next request; `None` when the prepared ones are used up.
    pub(crate) fn next_request(&mut self) -> Option<Rc<PreparedRequest>> {
        if let RequestSource::Actions { ready, .. } = &mut self.source {
            return ready.pop_front();
        }
        let number = self.next_number;
        self.next_number += 1;
        Some(match &self.source {
            RequestSource::Actions { .. } => return None,
            RequestSource::Repeat(requests) => {
                Rc::clone(&requests[(number % requests.len() as u64) as usize])
            }
            RequestSource::Batches(source, right_reply) => {
                self.batch_update(source, number, right_reply)
            }
            RequestSource::Writes(source) => {
                PreparedRequest::write(&self.setup, &source.blob(number))
            }
            RequestSource::UploadedActions => build_mix::uploaded_action(&self.setup, number),
        })
    }

    fn batch_update(
        &self,
        source: &BlobGenerator,
        number: u64,
        right_reply: &RightReply,
    ) -> Rc<PreparedRequest> {
        let count = BATCH_BLOBS as u64;
        let blobs =
            (number * count..(number + 1) * count).map(|index| source.blob(index)).collect();
        let call = RpcCall::Unary(RpcMethod::BatchUpdateBlobs, self.setup.batch_update(blobs));
        Rc::new(PreparedRequest {
            call,
            expect: ExpectedReply::Stored { count: BATCH_BLOBS },
            uploads: Uploaded { blobs: count, bytes: count * BATCH_BLOB_LEN as u64 },
            right_reply: Rc::clone(right_reply),
        })
    }
}

fn blob_generator(setup: &ServerSetup, len: usize) -> BlobGenerator {
    BlobGenerator::new(setup.seed, PayloadSequence::Fresh(len), len)
}

fn capabilities_requests(setup: &ServerSetup) -> RequestSource {
    let request = reapi::GetCapabilitiesRequest { instance_name: setup.instance.clone() };
    let call = RpcCall::Unary(RpcMethod::GetCapabilities, encode_message(&request));
    RequestSource::Repeat(vec![PreparedRequest::new(call, ExpectedReply::Capabilities)])
}

fn local_program_requests() -> RequestSource {
    let call = RpcCall::LocalProgram(PROGRAM);
    RequestSource::Repeat(vec![PreparedRequest::new(call, ExpectedReply::ExecutedLocally)])
}

/// Stores `count` blobs of `len` bytes, from number 0 on.
async fn store_present_blobs(
    setup: &ServerSetup,
    count: u64,
    len: usize,
) -> Result<Vec<reapi::Digest>> {
    store_blobs(setup, PayloadSequence::Present, count, len).await
}

async fn store_blobs(
    setup: &ServerSetup,
    sequence: PayloadSequence,
    count: u64,
    len: usize,
) -> Result<Vec<reapi::Digest>> {
    let source = BlobGenerator::new(setup.seed, sequence, len);
    let mut digests = Vec::new();
    for first in (0..count).step_by(1_000) {
        let blobs: Vec<Blob> =
            (first..count.min(first + 1_000)).map(|index| source.blob(index)).collect();
        digests.extend(blobs.iter().map(|blob| blob.digest.clone()));
        setup.store_missing(blobs).await.context("storing the blobs to be read")?;
    }
    Ok(digests)
}

async fn find_missing_requests(
    setup: &ServerSetup,
    present: usize,
    absent: usize,
) -> Result<RequestSource> {
    let present = store_present_blobs(setup, present as u64, BATCH_BLOB_LEN).await?;
    let request = |turn: u64| {
        let first = turn * absent as u64;
        let absent_digest =
            |index| digest_of(&setup.seed.bytes(PayloadSequence::Absent, index, 1_000));
        let absent = (first..first + absent as u64).map(absent_digest).collect();
        PreparedRequest::find_missing(setup, &present, absent)
    };
    let turns = if absent == 0 { 1 } else { DISTINCT_FIND_REQUESTS };
    Ok(RequestSource::Repeat((0..turns).map(request).collect()))
}

async fn batch_read_requests(setup: &ServerSetup) -> Result<RequestSource> {
    let digests =
        store_present_blobs(setup, DISTINCT_REQUESTS * BATCH_BLOBS as u64, BATCH_BLOB_LEN).await?;
    let request = |digests: &[reapi::Digest]| {
        let request = reapi::BatchReadBlobsRequest {
            instance_name: setup.instance.clone(),
            digests: digests.to_vec(),
            ..Default::default()
        };
        let call = RpcCall::Unary(RpcMethod::BatchReadBlobs, encode_message(&request));
        PreparedRequest::new(call, ExpectedReply::Blobs { count: BATCH_BLOBS, len: BATCH_BLOB_LEN })
    };
    Ok(RequestSource::Repeat(digests.chunks(BATCH_BLOBS).map(request).collect()))
}

fn read_requests(setup: &ServerSetup, digests: Vec<reapi::Digest>) -> RequestSource {
    let read = |digest| PreparedRequest::read(setup, digest);
    RequestSource::Repeat(digests.into_iter().map(read).collect())
}

async fn compressed_read_requests(
    setup: &ServerSetup,
    len: usize,
    count: u64,
) -> Result<RequestSource> {
    let mut requests = Vec::new();
    for index in 0..count {
        let random = setup.seed.bytes(PayloadSequence::Compressed, index, len);
        // Sixteen letters take four bits each.
        let blob: Vec<u8> = random.iter().map(|byte| b'a' + byte % 16).collect();
        // Of a single frame a node might not keep this much.
        let frames = blob.chunks(1 << 20).map(|piece| zstd::bulk::compress(piece, 3));
        let compressed = frames.collect::<std::io::Result<Vec<_>>>()?.concat();
        let digest = digest_of(&blob);
        let stored = setup.store_compressed(&digest, compressed.into()).await;
        stored.context("storing the compressed blobs to be read")?;
        let call = RpcCall::Read(setup.compressed_read_request(&digest));
        requests.push(PreparedRequest::new(call, ExpectedReply::CompressedStream(digest)));
    }
    Ok(RequestSource::Repeat(requests))
}

async fn action_hit_requests(
    setup: &ServerSetup,
    row: &str,
    outputs: usize,
) -> Result<RequestSource> {
    let present =
        store_present_blobs(setup, DISTINCT_REQUESTS * outputs as u64, BATCH_BLOB_LEN).await?;
    let mut requests = Vec::new();
    for (number, outputs) in (0..).zip(present.chunks(outputs)) {
        let key = result_key(setup.seed, row, number);
        setup.store_result(&key, outputs).await.context("storing an action result")?;
        requests.push(PreparedRequest::hit(setup, key, outputs.len()));
    }
    Ok(RequestSource::Repeat(requests))
}
