//! Reads a large blob with ByteStream.Read. It does not use tonic's codec, so that the payload of
//! each frame is forwarded immediately, without a copy.

use crate::{
    connection::GrpcConnection,
    framing::encode_message,
    reapi_client::{
        ReapiClient,
        capabilities::CapabilitiesCache,
        errors::{http_error, upstream_error},
        progress_timeout::ProgressTimeout,
        read_response::ReadResponseParser,
    },
    zstd_stream::{UPSTREAM_WINDOW_LOG_MAX, ZstdDecompressor},
};
use base::{
    digest::Digest,
    tier::{TierError, TierResult, UnverifiedBlobStream},
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Frame;
use proto::bytestream::ReadRequest;
use std::{collections::VecDeque, future::poll_fn, sync::Arc};
use tokio::time::timeout;
use tonic::{Code, Status, body::Body, client::GrpcService};

const READ_METHOD: &str = "/google.bytestream.ByteStream/Read";

impl ReapiClient {
    /// Reads a blob from `offset` on. Returns when the first piece has arrived, by which time most
    /// errors have shown.
    pub async fn read_blob(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        let Some(left) = digest.size().checked_sub(offset) else {
            return Err(TierError::Refused(format!(
                "offset {offset} is out of range for {digest}"
            )));
        };
        if left == 0 {
            return Ok(stream::empty().boxed());
        }
        if !self.supports(digest.function()).await {
            return Err(TierError::NotFound);
        }
        let started = timeout(self.settings.call_deadline, async {
            let mut blob = self.open_blob(digest, offset).await?;
            let first = blob.next_piece().await?;
            TierResult::Ok((blob, first))
        });
        let (blob, first) = started.await.map_err(|_| TierError::TimedOut)??;
        let pieces = stream::try_unfold((blob, first), |(mut blob, first)| async move {
            let piece = match first {
                Some(piece) => Some(piece),
                None => blob.next_piece().await?,
            };
            Ok(piece.map(|piece| (piece, (blob, None))))
        });
        Ok(pieces.boxed())
    }

    async fn open_blob(&self, digest: Digest, offset: u64) -> TierResult<IncomingBlob> {
        // Only whole blobs: servers disagree on what an offset means in a compressed blob.
        let compressed = offset == 0 && self.uses_compression(digest).await;
        let (kind, decompressor) = if compressed {
            let decompressor = ZstdDecompressor::new(digest.size(), UPSTREAM_WINDOW_LOG_MAX);
            ("compressed-blobs/zstd", Some(decompressor.map_err(|_| TierError::Corrupt(digest))?))
        } else {
            ("blobs", None)
        };
        let request = ReadRequest {
            resource_name: self.resource_name(&format!("{kind}/{digest}")),
            read_offset: i64::try_from(offset).unwrap_or(i64::MAX),
            read_limit: 0,
        };
        let response = timeout(
            self.settings.call_deadline,
            call_read(self.own_connection(|all| &all.reads), &request),
        );
        let response = response.await.map_err(|_| TierError::TimedOut)?;
        let response = response.map_err(|error| self.capabilities.forget_if_unreachable(error))?;
        Ok(IncomingBlob {
            body: Body::new(response.into_body()),
            parser: ReadResponseParser::default(),
            payloads: VecDeque::new(),
            decompressor,
            digest,
            left: digest.size() - offset,
            progress_timeout: ProgressTimeout::new(self.settings.idle_deadline),
            capabilities: Arc::clone(&self.capabilities),
        })
    }
}

/// Sends the request, and returns the response once its headers have arrived.
async fn call_read(
    mut server: GrpcConnection,
    request: &ReadRequest,
) -> TierResult<Response<Body>> {
    let mut message = Request::new(Body::new(Full::new(encode_message(request))));
    *message.method_mut() = http::Method::POST;
    *message.uri_mut() = http::Uri::from_static(READ_METHOD);
    *message.version_mut() = Version::HTTP_2;
    message.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    let grpc = HeaderValue::from_static("application/grpc");
    message.headers_mut().insert(header::CONTENT_TYPE, grpc);
    let failed = |error| upstream_error(&Status::from_error(error));
    poll_fn(|context| server.poll_ready(context)).await.map_err(|error| failed(error.into()))?;
    let response = server.call(message).await.map_err(|error| failed(error.into()))?;
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(upstream_error(&status)),
        None if response.status() != StatusCode::OK => Err(http_error(response.status())),
        _ => Ok(response.map(Body::new)),
    }
}

/// A blob that is being received.
struct IncomingBlob {
    body: Body,
    parser: ReadResponseParser,
    /// Payload of the last frame that was not passed on yet.
    payloads: VecDeque<Bytes>,
    decompressor: Option<ZstdDecompressor>,
    digest: Digest,
    /// The rest of the blob in bytes, uncompressed.
    left: u64,
    progress_timeout: ProgressTimeout,
    capabilities: Arc<CapabilitiesCache>,
}

impl IncomingBlob {
    /// Returns the next piece, which is never empty; `None` after the last one.
    async fn next_piece(&mut self) -> TierResult<Option<Bytes>> {
        loop {
            if let Some(piece) = self.next_decompressed()? {
                return Ok(Some(piece));
            }
            match (self.payloads.pop_front(), &mut self.decompressor) {
                (Some(piece), Some(decompressor)) => {
                    decompressor.feed(piece).map_err(|_| TierError::Corrupt(self.digest))?;
                    continue;
                }
                (Some(piece), None) => return self.count_bytes(piece).map(Some),
                (None, _) => {}
            }
            let Some(frame) = self.progress_timeout.wait(self.body.frame()).await? else {
                return self.finish(None);
            };
            let frame = frame.map_err(|status| {
                self.capabilities.forget_if_unreachable(upstream_error(&status))
            })?;
            match frame.into_data() {
                Ok(bytes) => self.feed(bytes)?,
                Err(frame) => return self.finish(Some(&frame)),
            }
        }
    }

    fn feed(&mut self, bytes: Bytes) -> TierResult<()> {
        let (ready, progress_timeout) = (&mut self.payloads, &mut self.progress_timeout);
        let parsed = self.parser.feed(bytes, |piece| {
            progress_timeout.add_bytes(piece.len());
            ready.push_back(piece);
        });
        parsed.map_err(|_| TierError::Unreachable("malformed ReadResponse".to_owned()))
    }

    fn next_decompressed(&mut self) -> TierResult<Option<Bytes>> {
        let Some(decompressor) = &mut self.decompressor else { return Ok(None) };
        let piece = decompressor.next().map_err(|_| TierError::Corrupt(self.digest))?;
        piece.map(|piece| self.count_bytes(piece)).transpose()
    }

    fn count_bytes(&mut self, piece: Bytes) -> TierResult<Bytes> {
        let left = self.left.checked_sub(piece.len() as u64);
        self.left = left.ok_or(TierError::Corrupt(self.digest))?;
        Ok(piece)
    }

    /// Handles the end of the stream. Only a status says that the server has sent everything.
    /// Without one the stream broke: proxies often end a broken stream like that.
    fn finish(&mut self, trailers: Option<&Frame<Bytes>>) -> TierResult<Option<Bytes>> {
        let status = trailers.and_then(Frame::trailers_ref).and_then(Status::from_header_map);
        let is_whole =
            self.left == 0 && self.decompressor.as_ref().is_none_or(ZstdDecompressor::is_complete);
        match status {
            Some(status) if status.code() != Code::Ok => {
                Err(self.capabilities.forget_if_unreachable(upstream_error(&status)))
            }
            Some(_) if !self.parser.is_at_message_boundary() => self.early_end_error(),
            Some(_) if is_whole => Ok(None),
            Some(_) => Err(TierError::Corrupt(self.digest)),
            None => self.early_end_error(),
        }
    }

    fn early_end_error<T>(&self) -> TierResult<T> {
        let why = format!("{} ended {} bytes early, without a status", self.digest, self.left);
        Err(self.capabilities.forget_if_unreachable(TierError::Unreachable(why)))
    }
}

#[cfg(test)]
mod tests;
