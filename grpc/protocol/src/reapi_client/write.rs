//! Writes a large blob with ByteStream.Write. The write is not finished where the source fails, or
//! has more or fewer bytes than the digest says.

use crate::{
    framing::encode_write_request,
    reapi_client::{
        ReapiClient, errors::upstream_error, is_stored_code, progress_timeout::ProgressTimeout,
    },
    zstd_stream::ZstdStreamCompressor,
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{BlobStream, TierError, TierResult, completion_time},
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::Request;
use http_body_util::StreamBody;
use hyper::body::Frame;
use proto::bytestream::{WriteRequest, WriteResponse, byte_stream_client::ByteStreamClient};
use std::pin::pin;
use tokio::{sync::mpsc, time::timeout};
use tonic::{Response, Status, body::Body};
use tower::ServiceExt;
use uuid::Uuid;

/// Bytes of one message: as many as the store reads at a time. Larger messages are not faster, and
/// show later that a slow connection makes progress.
const PIECE_BYTES_MAX: usize = 256 << 10;
/// Messages that wait for the connection.
const PIECES_WAITING_MAX: usize = 1;

impl ReapiClient {
    pub(crate) async fn write_blob(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        if !self.supports(digest.function()).await {
            return Err(TierError::Unsupported(digest.function()));
        }
        let compressed = self.uses_compression(digest).await;
        let (sender, receiver) = mpsc::channel(PIECES_WAITING_MAX);
        let messages = stream::unfold(receiver, |mut receiver| async move {
            receiver.recv().await.map(|message| (message, receiver))
        });
        // tonic's encoder would copy the payload, so it gets no messages and its body is replaced.
        let frames = messages.flat_map(|message| stream::iter(encode_write_request(message)));
        let mut body = Body::new(StreamBody::new(frames.map(Frame::data).map(Ok::<_, Status>)));
        let with_body = move |request: Request<Body>| request.map(|_| std::mem::take(&mut body));
        let connection = self.own_connection(|all| &all.writes).map_request(with_body);
        let mut client = ByteStreamClient::new(connection);
        let writer = WriteMessages {
            name: self.upload_name(digest, compressed),
            sender,
            offset: 0,
            progress_timeout: ProgressTimeout::new(self.settings.idle_deadline),
        };
        // The call is declared last, so that it is dropped first: the server then sees that an
        // abandoned write was reset, and not that it ended.
        let mut sending = pin!(writer.send_all(digest, bytes, compressed));
        let mut call = pin!(client.write(stream::empty()));
        let first = tokio::select! {
            biased;
            response = &mut call => Err(response),
            sent = &mut sending => Ok(sent?),
        };
        let (sent, response) = match first {
            Err(response) => (None, response),
            Ok(sent) => {
                let time = self.settings.call_deadline + completion_time(digest.size());
                let response = timeout(time, call).await;
                (Some(sent), response.map_err(|_| TierError::TimedOut)?)
            }
        };
        self.check_write_response(digest, compressed, sent, response)
    }

    fn upload_name(&self, digest: Digest, compressed: bool) -> String {
        let kind = if compressed { "compressed-blobs/zstd" } else { "blobs" };
        self.resource_name(&format!("uploads/{}/{kind}/{digest}", Uuid::new_v4()))
    }

    /// Checks that the server has stored the whole blob.
    fn check_write_response(
        &self,
        digest: Digest,
        compressed: bool,
        sent: Option<u64>,
        response: Result<Response<WriteResponse>, Status>,
    ) -> TierResult<()> {
        let committed = match response {
            Ok(response) => response.into_inner().committed_size,
            Err(status) if is_stored_code(status.code()) => return Ok(()),
            Err(status) => {
                return Err(self.capabilities.forget_if_unreachable(upstream_error(&status)));
            }
        };
        let is_whole = committed == digest.size_i64();
        // For a compressed blob REAPI defines the size as the bytes sent, or -1 where the server
        // had the blob already. Some servers return the uncompressed size.
        let is_whole_compressed =
            committed == -1 || sent.is_some_and(|sent| u64::try_from(committed) == Ok(sent));
        if is_whole || (compressed && is_whole_compressed) {
            return Ok(());
        }
        Err(TierError::Unreachable(format!("it committed {committed} bytes of {digest}")))
    }
}

/// Sends the messages of one write.
struct WriteMessages {
    /// The resource name for the first message; then empty.
    name: String,
    sender: mpsc::Sender<WriteRequest>,
    offset: u64,
    progress_timeout: ProgressTimeout,
}

/// The call has ended early. Its response says why.
struct CallEnded;

impl WriteMessages {
    /// Sends the whole blob, and returns the number of bytes sent.
    async fn send_all(
        mut self,
        digest: Digest,
        mut source: BlobStream,
        compressed: bool,
    ) -> TierResult<u64> {
        let mut compressor = if compressed {
            Some(ZstdStreamCompressor::new().map_err(BlobError::from)?)
        } else {
            None
        };
        let mut left = digest.size();
        // The last piece is sent only after the source has ended without an error.
        let mut pending = Bytes::new();
        while let Some(piece) = source.next().await {
            let piece = piece?;
            left = left.checked_sub(piece.len() as u64).ok_or(BlobError::Mismatch(digest))?;
            let piece = match &mut compressor {
                Some(compressor) => compressor.compress(&piece).map_err(BlobError::from)?,
                None => piece,
            };
            if piece.is_empty() {
                continue;
            }
            if self.send_piece(std::mem::replace(&mut pending, piece), false).await?.is_err() {
                return Ok(self.offset);
            }
        }
        if left > 0 {
            return Err(BlobError::Incomplete(digest).into());
        }
        if let Some(compressor) = compressor {
            let rest = compressor.finish().map_err(BlobError::from)?;
            if self.send_piece(std::mem::replace(&mut pending, rest), false).await?.is_err() {
                return Ok(self.offset);
            }
        }
        // The response says whether the server got it.
        let _ = self.send_piece(pending, true).await?;
        Ok(self.offset)
    }

    /// Sends one piece, in several messages where it is large.
    async fn send_piece(
        &mut self,
        mut bytes: Bytes,
        finish: bool,
    ) -> TierResult<Result<(), CallEnded>> {
        while finish || !bytes.is_empty() {
            let rest = bytes.split_off(bytes.len().min(PIECE_BYTES_MAX));
            let (length, last) = (bytes.len(), rest.is_empty());
            let message = WriteRequest {
                resource_name: std::mem::take(&mut self.name),
                write_offset: i64::try_from(self.offset).unwrap_or(i64::MAX),
                finish_write: finish && last,
                data: std::mem::replace(&mut bytes, rest),
            };
            self.offset += length as u64;
            if self.progress_timeout.wait(self.sender.send(message)).await?.is_err() {
                return Ok(Err(CallEnded));
            }
            self.progress_timeout.add_bytes(length);
            if last {
                break;
            }
        }
        Ok(Ok(()))
    }
}
