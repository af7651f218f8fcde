//! The connection's side of an upload. Another connection can resume it.

use crate::{
    blob::{
        FillProgress, Result,
        source::{UploadChunk, UploadPieces},
    },
    handle::Store,
    request::{UploadConnection, UploadName},
};
use base::{blob_error::BlobError, digest::Digest, trace::Span};
use bytes::Bytes;
use std::sync::{Arc, atomic::Ordering};
use tokio::sync::watch;

/// Chunks of a redirected upload that wait. Each has about 256 KiB.
const REDIRECTED_CHUNKS_MAX: usize = 4;

/// An upload in chunks. If it is dropped before its end, the owner keeps it for a while, so that
/// the client can resume it.
pub struct BlobUpload {
    store: Store,
    digest: Digest,
    /// `None` once the upload has ended.
    connection: Option<(UploadName, UploadConnection)>,
    /// Whether the blob goes elsewhere than to this node's store.
    is_redirected: bool,
    /// Ends with the upload.
    _span: Option<Span>,
}

/// The other end of an upload that goes elsewhere than to this node's store.
pub struct RedirectedUpload {
    /// The bytes that the client sends.
    pub chunks: async_channel::Receiver<UploadChunk>,
    /// Whether the blob was stored there.
    pub outcome: watch::Sender<Option<Result<()>>>,
}

impl BlobUpload {
    pub(crate) const fn new(
        store: Store,
        name: UploadName,
        digest: Digest,
        connection: UploadConnection,
    ) -> Self {
        Self {
            store,
            digest,
            connection: Some((name, connection)),
            is_redirected: false,
            _span: None,
        }
    }

    /// The same upload, traced by `span`.
    pub(crate) fn with_span(mut self, span: Option<Span>) -> Self {
        self._span = span;
        self
    }

    /// Bytes that were uploaded so far, by this connection and earlier ones.
    #[must_use]
    pub fn committed_bytes(&self) -> u64 {
        let connection = self.connection.as_ref();
        connection.map_or(0, |(_, connection)| connection.committed_bytes.load(Ordering::Acquire))
    }

    /// The digest of the blob.
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    /// How much has arrived, for a reader that follows the upload. A reader that comes after the
    /// first bytes can read them only when the blob is complete.
    pub fn progress(&self) -> Option<watch::Receiver<FillProgress>> {
        self.connection.as_ref().map(|(_, connection)| connection.progress.subscribe())
    }

    /// Waits until the store has disk space for the blob.
    ///
    /// # Errors
    /// `Full`, or another reason for which the owner gave up the upload.
    pub async fn wait_for_room(&self) -> Result<()> {
        let Some(mut progress) = self.progress().filter(|_| !self.digest.is_empty()) else {
            return Ok(());
        };
        let is_known = |progress: &FillProgress| progress.has_room || progress.outcome.is_some();
        let known = progress.wait_for(is_known).await.map(|known| known.outcome.clone());
        known.map_err(|_| BlobError::Stopped)?.unwrap_or(Ok(()))
    }

    /// Whether the blob goes elsewhere than to this node's store.
    pub const fn is_redirected(&self) -> bool {
        self.is_redirected
    }

    /// Begins the upload again, to somebody else. The caller limits the number of such uploads.
    pub fn redirect(mut self) -> (Self, RedirectedUpload) {
        let (chunks, receiver) = async_channel::bounded(REDIRECTED_CHUNKS_MAX);
        let (sender, outcome) = watch::channel(None);
        let progress = Arc::new(watch::Sender::new(FillProgress::default()));
        let connection =
            UploadConnection { chunks, committed_bytes: Arc::default(), outcome, progress };
        // No owner knows this name, so that nobody can resume the upload.
        self.connection = Some((Box::new(*self.digest.hash()), connection));
        self.is_redirected = true;
        (self, RedirectedUpload { chunks: receiver, outcome: sender })
    }

    /// Sends the next bytes. Waits while the owner is behind.
    ///
    /// # Errors
    /// The reason for which the owner gave up the upload.
    pub async fn write(&mut self, pieces: Vec<Bytes>) -> Result<()> {
        let length = pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        // Chunks that wait for another node must not use up the memory for those that come from it:
        // it may be full, too, and wait for this one.
        let reservation = match self.is_redirected {
            true => None,
            false => self.store.reserve_upload_bytes(length).await,
        };
        let Some((_, connection)) = &self.connection else { return Err(BlobError::Stopped) };
        let chunk = UploadChunk::Bytes(UploadPieces::new(pieces, reservation));
        if connection.chunks.send(chunk).await.is_err() {
            return Err(self.refusal_reason().await);
        }
        connection.committed_bytes.fetch_add(length, Ordering::Release);
        Ok(())
    }

    /// Ends the upload; returns when the blob is stored.
    pub async fn finish(mut self) -> Result<()> {
        let Some((_, connection)) = &self.connection else { return Err(BlobError::Stopped) };
        if connection.chunks.send(UploadChunk::End).await.is_err() {
            return Err(self.refusal_reason().await);
        }
        self.wait_for_outcome().await.unwrap_or(Err(BlobError::Stopped))
    }

    /// Why the owner takes no more chunks.
    async fn refusal_reason(&mut self) -> BlobError {
        match self.wait_for_outcome().await {
            Some(Err(error)) => error,
            _ => BlobError::Incomplete(self.digest),
        }
    }

    async fn wait_for_outcome(&mut self) -> Option<Result<()>> {
        let (_, mut connection) = self.connection.take()?;
        let outcome = connection.outcome.wait_for(Option::is_some).await.ok()?;
        outcome.clone()
    }
}

impl Drop for BlobUpload {
    fn drop(&mut self) {
        if let Some((name, connection)) = self.connection.take() {
            self.store.park_upload(&self.digest, name, connection);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn an_upload_that_goes_elsewhere_does_not_wait_for_others() {
        let store = Store::new(1, &base::limits::Limits::FOR_TESTS).0;
        let (chunks, _receiver) = async_channel::bounded(1);
        let connection = UploadConnection {
            chunks,
            committed_bytes: Arc::default(),
            outcome: watch::channel(None).1,
            progress: Arc::new(watch::Sender::new(FillProgress::default())),
        };
        let digest = Digest::of(b"blob");
        let mut upload = BlobUpload::new(store.clone(), Box::default(), digest, connection);
        let _others = store.reserve_upload_bytes(u64::MAX).await;
        let pieces = || vec![Bytes::from_static(b"blob")];
        assert!(upload.write(pieces()).now_or_never().is_none());
        let (mut upload, redirected) = upload.redirect();
        upload.write(pieces()).now_or_never().unwrap().unwrap();
        assert!(matches!(redirected.chunks.try_recv(), Ok(UploadChunk::Bytes(_))));
    }
}
