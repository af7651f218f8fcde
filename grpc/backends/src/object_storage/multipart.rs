//! Multipart uploads. An object becomes visible only when all of its parts are there. Memory holds
//! the parts that are being sent, and the next one.

use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{BlobStream, TierError, TierResult},
};
use futures_util::StreamExt;
use object_store::{MultipartUpload, PutPayload};
use std::time::Duration;

/// The smallest size of a part. A smaller blob is written by one request.
pub(crate) const PART_BYTES_MIN: u64 = 8 << 20;

/// Parts of one object, the limit of S3 and Google Cloud Storage.
const PARTS_MAX: u64 = 10_000;

/// Parts of one blob that are sent at the same time.
pub(crate) const PARTS_IN_FLIGHT_MAX: usize = 4;

/// The size of all parts but the last. Some stores (R2) require one size.
pub(crate) const fn part_bytes(size: u64) -> u64 {
    let needed = size.div_ceil(PARTS_MAX);
    if needed > PART_BYTES_MIN { needed } else { PART_BYTES_MIN }
}

/// Splits a blob into parts, and checks that it has as many bytes as its digest says.
pub(crate) struct PartSplitter {
    digest: Digest,
    bytes: BlobStream,
    part_bytes: u64,
    /// The rest of the blob, in bytes.
    left: u64,
    part: Vec<bytes::Bytes>,
    filled: u64,
}

impl PartSplitter {
    pub(super) const fn new(digest: Digest, bytes: BlobStream, part_bytes: u64) -> Self {
        Self { digest, bytes, part_bytes, left: digest.size(), part: Vec::new(), filled: 0 }
    }

    /// Returns the next part; `None` after the last one. The future may be dropped and called
    /// again.
    pub(crate) async fn next_part(&mut self) -> TierResult<Option<PutPayload>> {
        loop {
            if self.filled >= self.part_bytes {
                return Ok(Some(self.take_part()));
            }
            let Some(piece) = self.bytes.next().await.transpose()? else { break };
            let Some(left) = self.left.checked_sub(piece.len() as u64) else {
                return Err(BlobError::Mismatch(self.digest).into());
            };
            self.left = left;
            self.filled += piece.len() as u64;
            self.part.push(piece);
        }
        if self.left > 0 {
            return Err(BlobError::Incomplete(self.digest).into());
        }
        Ok((self.filled > 0).then(|| self.take_part()))
    }

    fn take_part(&mut self) -> PutPayload {
        let mut pieces = std::mem::take(&mut self.part);
        let excess = self.filled.saturating_sub(self.part_bytes);
        self.filled = excess;
        if let (true, Some(last)) = (excess > 0, pieces.last_mut()) {
            let kept = last.len() - usize::try_from(excess).unwrap_or(last.len()).min(last.len());
            self.part.push(last.split_off(kept));
        }
        pieces.into_iter().collect()
    }
}

/// An upload that is aborted when it is dropped unfinished. Without that the store would keep its
/// parts, which cost as much as an object.
pub(crate) struct UnfinishedUpload {
    parts: Option<Box<dyn MultipartUpload>>,
    abort_timeout: Duration,
}

impl UnfinishedUpload {
    pub(super) const fn new(parts: Box<dyn MultipartUpload>, abort_timeout: Duration) -> Self {
        Self { parts: Some(parts), abort_timeout }
    }

    /// The upload, while it is unfinished.
    pub(super) fn parts(&mut self) -> TierResult<&mut Box<dyn MultipartUpload>> {
        let ended = || TierError::Unreachable("the upload has already ended".to_owned());
        self.parts.as_mut().ok_or_else(ended)
    }

    /// The object is complete, and must not be aborted.
    pub(crate) fn mark_complete(mut self) {
        self.parts = None;
    }
}

impl Drop for UnfinishedUpload {
    fn drop(&mut self) {
        let Some(mut parts) = self.parts.take() else { return };
        // Without a runtime the node is stopping. The bucket's rule for old parts deletes them.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let abort_timeout = self.abort_timeout;
        runtime.spawn(async move {
            match tokio::time::timeout(abort_timeout, parts.abort()).await {
                Ok(Ok(())) => {}
                _ => tracing::debug!(
                    "can't delete the parts of an unfinished upload from the object store"
                ),
            }
        });
    }
}
