//! ByteStream: reads and writes single blobs of any size.
//!
//! This service does not use tonic's codec, which would copy every blob. A write is answered when
//! the blob is stored. `fast_path` receives the first message of each call.

pub(crate) mod action_output;
mod committed_size;
pub(crate) mod compressed_read;
pub(crate) mod upload;

use crate::services::failover::Isolation;
use crate::{
    metrics::LookupKind,
    services::{
        RequestMessages, ServiceContext,
        byte_stream::{
            committed_size::{WriteOutcome, write_response},
            compressed_read::{SharedCompressor, compress_stream, stream_frames},
            upload::{ClientUpload, DecompressionPermit, start_offset, wrong_offset},
        },
    },
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction, HASH_BYTES, Hasher},
};
use bytes::{Bytes, BytesMut};
use cache::{BlobReader, Cas, CoreContext, Upload};
use futures_util::{
    future::{Either, select},
    stream::{self, Stream},
};
use net::{
    auth::{Permission, RESOURCE_NAME_HEADER, RequestHead},
    protocol::{
        connection_memory::{ConnectionMemory, MemoryBudget},
        encoded_message::EncodedMessage,
        grpc_messages::{GrpcMessageReader, MessageLimit, RawWriteRequest},
        grpc_reply::{Reply, read_response_frames},
    },
};
use prost::Message;
use proto::{
    bytestream::{QueryWriteStatusRequest, QueryWriteStatusResponse, WriteResponse},
    message_fields::{InvalidMessage, MessageFields},
};
use protocol::{
    error_status::{
        blob_status, read_status, resource_name_status, retryable_status, too_large_status,
    },
    resource_name::{ResourceName, parse_output_name, parse_read_name, parse_write_name},
    zstd_frame_start::with_window_for,
    zstd_stream::{DECOMPRESSION_BYTES_MAX, decompress_blob},
};
use std::{pin::pin, sync::Arc, time::Duration};
use tonic::{Code, Status};

/// After the last byte a client may take this long to close its stream.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
/// How long a write waits for an earlier call that has the same upload, before each new try.
const EARLIER_CALL_WAITS: [Duration; 3] =
    [Duration::from_millis(2), Duration::from_millis(20), Duration::from_millis(200)];
/// A write that has no slot by then learns the reason before Bazel's own timeout of a minute.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(30);
/// Largest request of the methods that send no blob.
pub(crate) const PLAIN_MESSAGE_LIMIT: MessageLimit = MessageLimit::Fixed(16 << 10);
/// Blobs up to this size are sent in one message, in bytes.
const SMALL_BLOB_BYTES_MAX: u64 = 64 << 10;
/// What a client is told that sends no message.
pub(crate) const NO_MESSAGE: &str = "the request has no message";
/// A compressed blob that arrives in one message is decompressed in memory up to this size, in
/// bytes.
const DECOMPRESS_WHOLE_BYTES_MAX: u64 = 1 << 20;
/// After this many bytes of an upload the service checks whether another client has stored the
/// blob: many clients often finish the same large output at once.
const DUPLICATE_CHECK_BYTES: u64 = 4 << 20;

/// A ReadRequest as a client sent it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SentReadRequest<'a> {
    pub resource_name: &'a str,
    pub read_offset: i64,
    pub read_limit: i64,
}

impl<'a> SentReadRequest<'a> {
    pub(crate) fn decode(message: &'a [u8]) -> Result<Self, InvalidMessage> {
        let mut request = Self::default();
        for field in MessageFields::new(message) {
            match field? {
                (1, value) => request.resource_name = value.text()?,
                (2, value) => request.read_offset = value.signed()?,
                (3, value) => request.read_limit = value.signed()?,
                _ => {}
            }
        }
        Ok(request)
    }
}

/// The messages of a write.
struct WriteRequests {
    first: RawWriteRequest,
    /// Has the others.
    reader: GrpcMessageReader<RequestMessages>,
}

/// The service on one core.
pub(crate) struct ByteStreamService {
    pub context: Arc<ServiceContext>,
    pub core: CoreContext,
    compressor: SharedCompressor,
    decompression_memory: MemoryBudget,
}

impl ByteStreamService {
    pub(crate) fn new(context: ServiceContext, core: CoreContext) -> Self {
        Self {
            context: Arc::new(context),
            core,
            compressor: SharedCompressor::default(),
            decompression_memory: MemoryBudget::new(DECOMPRESSION_BYTES_MAX),
        }
    }

    pub(crate) async fn read(
        &self,
        head: RequestHead<'_>,
        message: &[u8],
    ) -> Result<Reply, Status> {
        let request = SentReadRequest::decode(message).map_err(invalid_message_status)?;
        check_resource_name_header(head, request.resource_name)?;
        if let Some(name) = parse_output_name(request.resource_name) {
            return Box::pin(self.read_action_output(head, request, name)).await;
        }
        let name = parse_read_name(request.resource_name).map_err(resource_name_status)?;
        self.read_blob(head, request, name).await
    }

    /// Reads the part of a blob that `request` asks for.
    pub(crate) async fn read_blob(
        &self,
        head: RequestHead<'_>,
        request: SentReadRequest<'_>,
        name: ResourceName<'_>,
    ) -> Result<Reply, Status> {
        let blobs = self.context.cas_for(head, name.instance, Permission::Read)?;
        let size = name.digest.size();
        let start = u64::try_from(request.read_offset).ok().filter(|&start| start <= size);
        let start = start.ok_or_else(|| {
            let offset = request.read_offset;
            Status::out_of_range(format!("read_offset {offset} is outside a blob of {size} bytes"))
        })?;
        let limit = u64::try_from(request.read_limit)
            .map_err(|_| Status::out_of_range("read_limit is negative"))?;
        if name.compressed && limit != 0 {
            return Err(Status::invalid_argument(
                "read_limit is not allowed for a compressed read",
            ));
        }
        let end = if limit == 0 { size } else { start.saturating_add(limit).min(size) };
        self.context.charge_bytes(head, end - start)?;
        if name.compressed
            && let Some(frames) =
                Box::pin(blobs.open_compressed(&self.core.env, name.digest, start)).await
        {
            self.context.lookups.add(LookupKind::Blob, name.instance, 1, 0);
            return Ok(Reply::Stream(read_response_frames(stream_frames(frames))));
        }
        let first_read = async {
            let mut blob = blobs.open(self.core.env.clone(), name.digest, start..end).await?;
            // Read before the reply begins, so that a damaged blob is reported as an error of the
            // call.
            let first = blob.next().await?;
            Ok((blob, first))
        };
        let first_read = first_read.await;
        let absent = matches!(first_read, Err(BlobError::NotFound(_)));
        if absent {
            self.context.check_isolation(head, Isolation::Lasting)?;
        }
        let (found, absent) = (usize::from(first_read.is_ok()), usize::from(absent));
        self.context.lookups.add(LookupKind::Blob, name.instance, found, absent);
        let (blob, first) = first_read.map_err(read_status)?;
        if let Some(whole) = &first
            && size <= SMALL_BLOB_BYTES_MAX
            && whole.len() as u64 == end - start
            && !name.compressed
        {
            return Ok(Reply::Message(EncodedMessage::read_response(whole.clone())));
        }
        let pieces = stream_blob(blob, first);
        Ok(Reply::Stream(if name.compressed {
            read_response_frames(compress_stream(self.compressor.clone(), pieces))
        } else {
            read_response_frames(pieces)
        }))
    }

    /// Stores a blob whose first message has arrived. `reader` has the others.
    pub(crate) async fn write(
        &self,
        head: RequestHead<'_>,
        first: RawWriteRequest,
        reader: GrpcMessageReader<RequestMessages>,
    ) -> Result<WriteResponse, Status> {
        let resource_name = first.resource_name.clone();
        check_resource_name_header(head, &resource_name)?;
        let name = parse_write_name(&resource_name).map_err(resource_name_status)?;
        let blobs = self.context.cas_for(head, name.instance, Permission::WriteCas)?;
        let size_max = self.context.blob_bytes_max();
        if name.digest.size() > size_max {
            return Err(too_large_status(name.digest.size(), size_max));
        }
        if is_stored(&blobs, name.digest).await? {
            return Ok(write_response(head, &name, WriteOutcome::AlreadyStored));
        }
        self.context.charge_bytes(head, name.digest.size())?;
        let at_once = first.later_bytes == 0
            && (!name.compressed || name.digest.size() <= DECOMPRESS_WHOLE_BYTES_MAX);
        let outcome = if first.finish_write && first.write_offset == 0 && at_once {
            self.write_single_message(&blobs, &name, first, reader).await?
        } else {
            let connection = head.extension::<Arc<ConnectionMemory>>().map(Arc::as_ref);
            let (core, size) = (&self.decompression_memory, name.digest.size());
            let permit = match name.compressed {
                true => Some(DecompressionPermit::reserve(core, connection, size).await),
                false => None,
            };
            let requests = WriteRequests { first, reader };
            Box::pin(self.write_messages(&blobs, &name, permit, requests)).await?
        };
        Ok(write_response(head, &name, outcome))
    }

    /// Stores a blob that arrives in one message.
    async fn write_single_message(
        &self,
        blobs: &Cas,
        name: &ResourceName<'_>,
        message: RawWriteRequest,
        mut reader: GrpcMessageReader<RequestMessages>,
    ) -> Result<WriteOutcome, Status> {
        let (digest, sent) = (name.digest, message.data_len());
        if !name.compressed && sent != digest.size() {
            return Err(blob_status(BlobError::Mismatch(digest)));
        }
        self.expect_end(&mut reader).await?;
        let (mut bytes, mut stream) = (concatenate(message.data), None);
        if name.compressed {
            let blob = Box::pin(decompress_blob(bytes, digest.size())).await?;
            (bytes, stream) = (blob.bytes, blob.stream);
        }
        blobs.put(digest, bytes).await.map_err(blob_status)?;
        if let Some(stream) = stream {
            Box::pin(blobs.keep_whole_compressed(&self.core.env, digest, &stream)).await;
        }
        Ok(WriteOutcome::Written(sent))
    }

    /// Stores a blob that arrives in several messages, perhaps of several calls.
    async fn write_messages(
        &self,
        blobs: &Cas,
        name: &ResourceName<'_>,
        permit: Option<DecompressionPermit>,
        WriteRequests { mut first, mut reader }: WriteRequests,
    ) -> Result<WriteOutcome, Status> {
        let (digest, resource_name) = (name.digest, first.resource_name.clone());
        let (mut upload, start) = self.start_client_upload(blobs, name, permit, &mut first).await?;
        // The first offset of a compressed write counts bytes of the blob; later ones add
        // compressed bytes (REAPI, ByteStream).
        let (mut position, mut checked_at) = (start, start);
        let mut next = Some(first);
        while let Some(message) = next {
            if !message.resource_name.is_empty() && message.resource_name != resource_name {
                return Err(Status::invalid_argument("resource_name changed within a write"));
            }
            if u64::try_from(message.write_offset) != Ok(position) && !has_no_offset(&message) {
                return Err(wrong_offset(message.write_offset, position));
            }
            position += message.data_len();
            upload.write(message.data).await?;
            while let Some(part) = self.unless_idle(name, reader.next_payload_part()).await? {
                upload.write(part).await?;
            }
            if message.finish_write {
                self.expect_end(&mut reader).await?;
                upload.finish().await?;
                return Ok(WriteOutcome::Written(position));
            }
            if position - checked_at >= DUPLICATE_CHECK_BYTES {
                checked_at = position;
                if is_stored(blobs, digest).await? {
                    upload.abort().await;
                    return Ok(WriteOutcome::AlreadyStored);
                }
            }
            next = match upload.has_all_bytes() {
                true => self.message_after_all_bytes(&mut reader).await?,
                false => self.unless_idle(name, reader.next_write_request()).await?,
            };
        }
        if upload.has_all_bytes() {
            upload.finish().await?;
            return Ok(WriteOutcome::Written(position));
        }
        Ok(WriteOutcome::Incomplete(upload.committed()))
    }

    /// Waits for more of a write. A compressed one holds memory for which other uploads may wait,
    /// so its client gets no more time than the store gives an upload.
    async fn unless_idle<T>(
        &self,
        name: &ResourceName<'_>,
        receive: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        if !name.compressed {
            return receive.await;
        }
        let idle_max = self.context.limits.upload_idle;
        match select(pin!(receive), pin!(self.core.env.timers.sleep(idle_max))).await {
            Either::Left((received, _)) => received,
            Either::Right(_) => {
                let message = BlobError::Incomplete(name.digest).to_string();
                Err(retryable_status(Code::Aborted, message))
            }
        }
    }

    /// Starts or resumes the upload of a write with this first message. Also returns where in the
    /// blob the write starts.
    async fn start_client_upload(
        &self,
        blobs: &Cas,
        name: &ResourceName<'_>,
        permit: Option<DecompressionPermit>,
        first: &mut RawWriteRequest,
    ) -> Result<(ClientUpload, u64), Status> {
        let (digest, env) = (name.digest, &self.core.env);
        let stored = self.open_upload(blobs, upload_key(&first.resource_name), digest).await;
        let stored = stored.map_err(blob_status)?;
        let committed = stored.committed_bytes();
        let start = start_offset(first.write_offset, committed, digest.size())?;
        let upload = ClientUpload::new(digest, stored, start, permit)?;
        // What a resumed write sends may differ from what has arrived before.
        if !name.compressed || committed > 0 {
            return Ok((upload, start));
        }
        let stream = blobs.keep_compressed(env, digest).await;
        if stream.is_some()
            && let Some(beginning) = first.data.first_mut()
        {
            *beginning = with_window_for(digest.size(), std::mem::take(beginning));
        }
        Ok((upload.keeping(stream), start))
    }

    /// Opens an upload or resumes it. A client that cancels a write and starts again may be quicker
    /// than the end of its first call, which still has the upload then.
    async fn open_upload(
        &self,
        blobs: &Cas,
        key: [u8; HASH_BYTES],
        digest: Digest,
    ) -> Result<Upload, BlobError> {
        let open = async {
            for wait in EARLIER_CALL_WAITS {
                let opened = blobs.upload(Some(key), digest).await;
                if !matches!(opened, Err(BlobError::Overloaded))
                    || blobs.upload_status(key, digest).await?.is_none()
                {
                    return opened;
                }
                self.core.env.timers.sleep(wait).await;
            }
            blobs.upload(Some(key), digest).await
        };
        match select(pin!(open), pin!(self.core.env.timers.sleep(SLOT_WAIT_MAX))).await {
            Either::Left((opened, _)) => opened,
            Either::Right(_) => Err(BlobError::Overloaded),
        }
    }

    /// The next message of a client that has sent the whole blob without `finish_write`, as
    /// bazel-remote does. `None` if it closes its stream, is gone, or sends nothing for
    /// [`CLOSE_WAIT`]: the blob is kept.
    async fn message_after_all_bytes(
        &self,
        reader: &mut GrpcMessageReader<RequestMessages>,
    ) -> Result<Option<RawWriteRequest>, Status> {
        let next = pin!(reader.next_write_request());
        match select(next, pin!(self.core.env.timers.sleep(CLOSE_WAIT))).await {
            Either::Left((Err(status), _)) if is_gone(&status) => Ok(None),
            Either::Left((next, _)) => next,
            Either::Right(_) => Ok(None),
        }
    }

    pub(crate) async fn query_write_status(
        &self,
        head: RequestHead<'_>,
        message: Bytes,
    ) -> Result<QueryWriteStatusResponse, Status> {
        let request = QueryWriteStatusRequest::decode(message)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let name = parse_write_name(&request.resource_name).map_err(resource_name_status)?;
        let blobs = self.context.cas_for(head, name.instance, Permission::WriteCas)?;
        if is_stored(&blobs, name.digest).await? {
            let committed_size = name.digest.size_i64();
            return Ok(QueryWriteStatusResponse { committed_size, complete: true });
        }
        let key = upload_key(&request.resource_name);
        let committed = blobs.upload_status(key, name.digest).await;
        // Bazel asks after each failed call, also where the first message never arrived. It takes
        // NOT_FOUND as the end of the build, and starts again at 0.
        let committed = committed.map_err(blob_status)?.unwrap_or(0);
        if committed < name.digest.size() {
            let committed_size = i64::try_from(committed).unwrap_or(i64::MAX);
            return Ok(QueryWriteStatusResponse { committed_size, complete: false });
        }
        let complete = self.finish_interrupted(&blobs, key, name.digest).await?;
        let committed_size = if complete { name.digest.size_i64() } else { 0 };
        Ok(QueryWriteStatusResponse { committed_size, complete })
    }

    /// Stores a blob whose client has sent all bytes, and then lost its connection: Bazel can't
    /// continue an upload at its end. Returns false if the bytes were wrong.
    async fn finish_interrupted(
        &self,
        blobs: &Cas,
        key: [u8; HASH_BYTES],
        digest: Digest,
    ) -> Result<bool, Status> {
        let upload = self.open_upload(blobs, key, digest).await.map_err(blob_status)?;
        match upload.finish().await {
            // Incomplete: another connection has ended the upload meanwhile, and this one was new.
            Ok(()) | Err(BlobError::Mismatch(_) | BlobError::Incomplete(_)) => {
                is_stored(blobs, digest).await
            }
            Err(error) => Err(blob_status(error)),
        }
    }

    /// Refuses messages after `finish_write`. A client that does not close its stream gets its
    /// answer after [`CLOSE_WAIT`], and the blob of one that is gone is kept.
    async fn expect_end(
        &self,
        reader: &mut GrpcMessageReader<RequestMessages>,
    ) -> Result<(), Status> {
        let next = pin!(reader.next());
        let wait = pin!(self.core.env.timers.sleep(CLOSE_WAIT));
        match select(next, wait).await {
            Either::Left((Ok(Some(_)), _)) => {
                Err(Status::invalid_argument("received a message after finish_write"))
            }
            Either::Left((Err(status), _)) if !is_gone(&status) => Err(status),
            Either::Left((Ok(None) | Err(_), _)) | Either::Right(_) => Ok(()),
        }
    }
}

async fn is_stored(blobs: &Cas, digest: Digest) -> Result<bool, Status> {
    blobs.is_already_stored(digest).await.map_err(blob_status)
}

/// Whether the message leaves out its offset, which it may not. A bazel-remote that passes uploads
/// on (`--grpc_proxy.url`) sends all pieces so, and the digest tells whether they were in order.
const fn has_no_offset(message: &RawWriteRequest) -> bool {
    message.write_offset == 0 && !message.finish_write && message.resource_name.is_empty()
}

/// Whether a read failed because the client has closed the connection or cancelled the call.
fn is_gone(status: &Status) -> bool {
    status.code() == Code::Cancelled
}

/// The status for bytes that are no message of this service.
pub(crate) fn invalid_message_status(error: InvalidMessage) -> Status {
    Status::invalid_argument(error.to_string())
}

fn check_resource_name_header(head: RequestHead<'_>, resource_name: &str) -> Result<(), Status> {
    match head.resource_name() {
        Some(name) if name.as_bytes() != resource_name.as_bytes() => {
            let message = format!("header {RESOURCE_NAME_HEADER} differs from resource_name");
            Err(Status::invalid_argument(message))
        }
        _ => Ok(()),
    }
}

/// Identifies an unfinished write.
fn upload_key(resource_name: &str) -> [u8; HASH_BYTES] {
    let mut hasher = Hasher::new(DigestFunction::Sha256);
    hasher.update(resource_name.as_bytes());
    *hasher.finish().hash()
}

fn concatenate(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() <= 1 {
        return pieces.pop().unwrap_or_default();
    }
    let mut whole = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
    pieces.iter().for_each(|piece| whole.extend_from_slice(piece));
    whole.freeze()
}

/// The pieces of a blob, of which the first was read before. `None`: the blob is empty.
fn stream_blob(
    blob: BlobReader,
    first: Option<Bytes>,
) -> impl Stream<Item = Result<Bytes, Status>> + 'static {
    let blob = first.is_some().then_some(blob);
    stream::unfold((blob, first), async |(mut blob, first)| {
        let next = match first {
            Some(first) => Ok(Some(first)),
            None => blob.as_mut()?.next().await,
        };
        match next {
            Ok(piece) => piece.map(|piece| (Ok(piece), (blob, None))),
            Err(error) => Some((Err(blob_status(&error)), (None, None))),
        }
    })
}
