//! Compressed blobs in BatchUpdateBlobs and BatchReadBlobs.

use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
};
use bytes::Bytes;
use futures_lite::future::yield_now;
use proto::reapi::compressor::Value as Compressor;
use protocol::{
    error_status::blob_status,
    reapi::{SentDigest, parse_digest},
    zstd_stream::{DecompressedBlob, ZstdFrameCompressor, decompress_blob},
};
use tonic::Status;

/// Smaller blobs are sent uncompressed: compression would save less than a packet.
const COMPRESS_BYTES_MIN: usize = 1 << 10;

/// Lets other tasks of the core run after this many compressed blobs. Each takes some ten
/// microseconds, however small it is.
const BLOBS_PER_YIELD: usize = 16;

/// A blob of an upload as the client sent it: `BatchUpdateBlobsRequest.Request`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UploadedBlob<'a> {
    pub digest: Option<SentDigest<'a>>,
    pub data: Bytes,
    pub(crate) compressor: i32,
}

/// The size of an uploaded blob: the bytes sent, or for a compressed blob the larger size that its
/// digest declares.
pub(crate) fn declared_bytes(upload: &UploadedBlob<'_>) -> u64 {
    let sent = upload.data.len() as u64;
    if upload.compressor == Compressor::Identity as i32 {
        return sent;
    }
    let size = upload.digest.and_then(|digest| u64::try_from(digest.size_bytes).ok());
    size.unwrap_or_default().max(sent)
}

/// Lets other tasks run once in [`BLOBS_PER_YIELD`] blobs.
#[derive(Default)]
struct YieldBetweenBlobs {
    blobs: usize,
}

impl YieldBetweenBlobs {
    async fn count_blob(&mut self) {
        self.blobs += 1;
        if self.blobs.is_multiple_of(BLOBS_PER_YIELD) {
            yield_now().await;
        }
    }
}

/// Checks and decompresses the blobs of an upload.
pub(crate) struct BatchDecompressor {
    function: DigestFunction,
    yields: YieldBetweenBlobs,
}

impl BatchDecompressor {
    pub(crate) fn new(function: DigestFunction) -> Self {
        Self { function, yields: YieldBetweenBlobs::default() }
    }

    /// The digest of a blob, and the blob. The caller has checked the declared size before.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for a blob that does not match its digest, or an unsupported compressor.
    pub(crate) async fn decompress(
        &mut self,
        upload: UploadedBlob<'_>,
    ) -> Result<(Digest, DecompressedBlob), Status> {
        let compressor = Compressor::try_from(upload.compressor);
        if !matches!(compressor, Ok(Compressor::Identity | Compressor::Zstd)) {
            let message = "this compressor is not supported (see Capabilities)";
            return Err(Status::invalid_argument(message));
        }
        let digest = parse_digest(upload.digest, self.function)?;
        let bytes = upload.data;
        if matches!(compressor, Ok(Compressor::Zstd)) {
            self.yields.count_blob().await;
            return Ok((digest, decompress_blob(bytes, digest.size()).await?));
        }
        if digest.size() != bytes.len() as u64 {
            return Err(blob_status(BlobError::Mismatch(digest)));
        }
        Ok((digest, DecompressedBlob { bytes, stream: None }))
    }
}

/// Compresses the blobs of a response, if the client accepts zstd.
pub(crate) struct BatchCompressor {
    compressor: Option<ZstdFrameCompressor>,
    yields: YieldBetweenBlobs,
}

impl BatchCompressor {
    pub(crate) fn new(accepts_zstd: bool) -> Self {
        // Without memory for a compressor, blobs are sent uncompressed.
        let compressor = if accepts_zstd { ZstdFrameCompressor::new().ok() } else { None };
        Self { compressor, yields: YieldBetweenBlobs::default() }
    }

    /// The bytes to send, and their compressor. A blob that compresses badly is sent uncompressed.
    pub(crate) async fn compress(&mut self, blob: Bytes) -> (Bytes, Compressor) {
        if blob.len() >= COMPRESS_BYTES_MIN
            && let Some(compressor) = &mut self.compressor
        {
            self.yields.count_blob().await;
            if let Some(compressed) = compressor.compress_blob(&blob).await {
                return (compressed, Compressor::Zstd);
            }
        }
        (blob, Compressor::Identity)
    }
}
