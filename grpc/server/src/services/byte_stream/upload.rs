//! Receives a blob that a client uploads in several messages, and decompresses it where needed.

use base::{blob_error::BlobError, digest::Digest};
use bytes::{Buf, Bytes};
use cache::{CompressedUpload, Upload};
use net::protocol::connection_memory::{ConnectionMemory, MemoryBudget};
use protocol::{
    error_status::{blob_status, retryable_status},
    zstd_stream::{CLIENT_WINDOW_LOG_MAX, ZstdDecompressor},
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

/// Memory of one decompressor besides its window, in bytes: tables, and input that was not decoded
/// yet.
const DECOMPRESSOR_BYTES: usize = 256 << 10;

/// The memory of one decompressor.
pub(crate) struct DecompressionPermit {
    _of_connection: Option<OwnedSemaphorePermit>,
    _of_core: OwnedSemaphorePermit,
}

impl DecompressionPermit {
    /// Waits until the connection and the core have memory for a blob of `size` bytes. The uploads
    /// that hold it either advance or end after `limits.upload_idle`.
    pub(crate) async fn reserve(
        core: &MemoryBudget,
        connection: Option<&ConnectionMemory>,
        size: u64,
    ) -> Self {
        let bytes = size.min(1 << CLIENT_WINDOW_LOG_MAX) as usize + DECOMPRESSOR_BYTES;
        let of_connection = match connection {
            Some(connection) => Some(connection.decompressors.reserve(bytes).await),
            None => None,
        };
        Self { _of_connection: of_connection, _of_core: core.reserve(bytes).await }
    }
}

/// Where in its blob of `size` bytes a call starts to write whose first message has `offset`. Bytes
/// that are already here are dropped: a client starts again at 0, or at a size that it asked for
/// while its broken call still delivered.
///
/// # Errors
/// ABORTED if bytes before `offset` are missing, as where another node has them. Bazel then asks
/// again how many there are, and ends its build at INVALID_ARGUMENT, which an offset outside the
/// blob gets.
pub(crate) fn start_offset(offset: i64, committed: u64, size: u64) -> Result<u64, Status> {
    match u64::try_from(offset) {
        Ok(start) if start <= committed => Ok(start),
        Ok(start) if start <= size => {
            let message = format!(
                "write_offset is {start}, but this node has only {committed} bytes: call \
                 QueryWriteStatus again, or restart at 0"
            );
            Err(retryable_status(Code::Aborted, message))
        }
        _ => Err(wrong_offset(offset, committed)),
    }
}

pub(crate) fn wrong_offset(offset: i64, position: u64) -> Status {
    let message = format!("write_offset is {offset}; {position} bytes are committed");
    Status::invalid_argument(message)
}

/// A blob on its way from a client into the store.
pub(crate) struct ClientUpload {
    target: UploadTarget,
    decompressor: Option<(ZstdDecompressor, DecompressionPermit)>,
    /// Keeps what arrives compressed as it came.
    stream: Option<CompressedUpload>,
}

struct UploadTarget {
    digest: Digest,
    upload: Upload,
    /// Where in the blob the received bytes end.
    received_end: u64,
}

impl ClientUpload {
    /// `start`: bytes that were received before. `permit`: `None` for an uncompressed upload.
    ///
    /// # Errors
    /// Where the decompressor gets no memory.
    pub(crate) fn new(
        digest: Digest,
        upload: Upload,
        start: u64,
        permit: Option<DecompressionPermit>,
    ) -> Result<Self, Status> {
        let bytes_left = digest.size().saturating_sub(start);
        let decompressor = permit.map(|permit| {
            Ok::<_, Status>((ZstdDecompressor::new(bytes_left, CLIENT_WINDOW_LOG_MAX)?, permit))
        });
        let decompressor = decompressor.transpose()?;
        let target = UploadTarget { digest, upload, received_end: start };
        Ok(Self { target, decompressor, stream: None })
    }

    /// Also keeps what arrives compressed. This call brings the whole blob.
    pub(crate) fn keeping(self, stream: Option<CompressedUpload>) -> Self {
        Self { stream, ..self }
    }

    /// Adds the payload of one message.
    ///
    /// # Errors
    /// INVALID_ARGUMENT where the bytes can't be the blob; otherwise errors of the store.
    pub(crate) async fn write(&mut self, pieces: Vec<Bytes>) -> Result<(), Status> {
        let Some((unpacker, _)) = &mut self.decompressor else {
            return self.target.write_new(pieces).await;
        };
        for piece in pieces {
            let mut packed = piece.clone();
            while let Some(piece) = unpacker.decompress(&mut packed).await? {
                self.target.write_new(vec![piece]).await?;
            }
            if let Some(stream) = &mut self.stream
                && stream.write(&piece).await.is_err()
            {
                // It saves no space, or there is none.
                self.stream = None;
            }
        }
        Ok(())
    }

    /// Bytes of the blob that the store has received.
    pub(crate) fn committed(&self) -> u64 {
        self.target.upload.committed_bytes()
    }

    /// Whether as many bytes have arrived as the blob has.
    pub(crate) const fn has_all_bytes(&self) -> bool {
        self.target.received_end == self.target.digest.size()
    }

    /// Removes what the store has received.
    pub(crate) async fn abort(self) {
        // To finish early fails and removes the file. To drop the upload would keep the file for
        // the client's next try.
        drop(self.target.upload.finish().await);
    }

    /// Returns when the blob is stored, as [`Upload::finish`].
    ///
    /// # Errors
    /// INVALID_ARGUMENT where bytes are missing; otherwise errors of the store.
    pub(crate) async fn finish(self) -> Result<(), Status> {
        let Self { target, decompressor, stream } = self;
        if decompressor.as_ref().is_some_and(|(unpacker, _)| !unpacker.is_complete()) {
            return Err(blob_status(BlobError::Mismatch(target.digest)));
        }
        // Frees the decompressor before the wait for the disk and the upstream.
        let is_for_others = decompressor.is_some_and(|(unpacker, _)| unpacker.is_for_others());
        target.upload.finish().await.map_err(blob_status)?;
        if let Some(stream) = stream
            && is_for_others
        {
            // The blob is stored. If this fails, it only takes more space.
            drop(stream.finish().await);
        }
        Ok(())
    }
}

impl UploadTarget {
    /// Sends the store the bytes that it does not have yet.
    async fn write_new(&mut self, mut pieces: Vec<Bytes>) -> Result<(), Status> {
        self.received_end += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        if self.received_end > self.digest.size() {
            return Err(blob_status(BlobError::Mismatch(self.digest)));
        }
        let mut new_bytes = self.received_end.saturating_sub(self.upload.committed_bytes());
        pieces.reverse();
        pieces.retain_mut(|piece| {
            let length = usize::try_from(new_bytes).unwrap_or(usize::MAX).min(piece.len());
            new_bytes -= length as u64;
            piece.advance(piece.len() - length);
            !piece.is_empty()
        });
        pieces.reverse();
        if pieces.is_empty() {
            return Ok(());
        }
        self.upload.write(pieces).await.map_err(blob_status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_starts_at_any_offset_without_a_gap() {
        for (offset, committed, start) in [
            (0, 0, Ok(0)),
            (0, 400, Ok(0)),
            (300, 400, Ok(300)),
            (400, 400, Ok(400)),
            (401, 400, Err(Code::Aborted)),
            (1000, 0, Err(Code::Aborted)),
            (1001, 400, Err(Code::InvalidArgument)),
            (-1, 400, Err(Code::InvalidArgument)),
            (i64::MAX, 400, Err(Code::InvalidArgument)),
        ] {
            let found = start_offset(offset, committed, 1000).map_err(|status| status.code());
            assert_eq!(found, start, "{offset} {committed}");
        }
    }
}
