//! A blob that arrives from an upstream cache, and that clients read meanwhile.
//!
//! [`CacheFill`] sends the bytes to the core that owns the digest. That core hashes and writes them
//! and reports the progress. One reader gets the pieces as soon as they are hashed; further
//! readers, and one that can't keep up, read the file up to its end. No reader gets the last piece
//! before the whole blob matched its digest.

use crate::{
    blob::{
        FillProgress, Result,
        source::{FillObserver, UploadChunk, UploadPieces},
    },
    handle::Store,
    request::Request,
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    limits::{BLOB_READ_BYTES, UPLOAD_QUEUE_CHUNKS_MAX},
};
use bytes::Bytes;
use runtime::Env;
use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex},
};
use tokio::sync::watch;

/// Writes whose pieces wait for the reader that gets them at once; if it falls further behind, it
/// reads the file.
const LIVE_PIECES_MAX: usize = 16;

/// Pieces of a blob as they arrive, after they were hashed.
type PieceReceiver = async_channel::Receiver<Vec<Bytes>>;

/// The sending end. If it is dropped before its end, the store keeps nothing.
pub struct CacheFill {
    store: Store,
    chunks: async_channel::Sender<UploadChunk>,
    partial: PartialBlob,
}

/// The view that readers have of a blob while it arrives.
#[derive(Clone)]
pub struct PartialBlob {
    progress: watch::Receiver<FillProgress>,
    /// The pieces from the first one on, for the first reader that takes them.
    live_pieces: Arc<Mutex<Option<PieceReceiver>>>,
}

impl Store {
    /// Starts to store a blob from an upstream cache.
    pub fn start_fill(&self, digest: Digest) -> Result<CacheFill> {
        let (sender, chunks) = async_channel::bounded(UPLOAD_QUEUE_CHUNKS_MAX);
        let (report, progress) = watch::channel(FillProgress::default());
        let (pieces, live_pieces) = async_channel::bounded(LIVE_PIECES_MAX);
        let observer = FillObserver { progress: Arc::new(report), pieces: Some(pieces) };
        let request = Request::Fill { digest, chunks, observer };
        self.enqueue_request(self.owner_shard(&digest), request)?;
        let live_pieces = Arc::new(Mutex::new(Some(live_pieces)));
        let partial = PartialBlob { progress, live_pieces };
        Ok(CacheFill { store: self.clone(), chunks: sender, partial })
    }
}

impl CacheFill {
    /// What has arrived so far, for readers.
    #[must_use]
    pub fn partial_blob(&self) -> PartialBlob {
        self.partial.clone()
    }

    /// Sends the next bytes. Waits while the owner is behind.
    ///
    /// # Errors
    /// The reason for which the owner gave up the blob.
    pub async fn write(&mut self, pieces: Vec<Bytes>) -> Result<()> {
        let length = pieces.iter().map(|piece| piece.len() as u64).sum();
        let reservation = self.store.reserve_upload_bytes(length).await;
        let chunk = UploadChunk::Bytes(UploadPieces::new(pieces, reservation));
        if self.chunks.send(chunk).await.is_err() {
            return self.partial.wait_for_outcome().await.and(Err(BlobError::Stopped));
        }
        Ok(())
    }

    /// Ends the transfer; returns when the blob is stored.
    ///
    /// # Errors
    /// `Mismatch` if the bytes do not match the digest; `Full`, `Disk`, `Stopped`.
    pub async fn finish(mut self) -> Result<()> {
        // If the owner has closed the channel, the outcome says why.
        drop(self.chunks.send(UploadChunk::End).await);
        self.partial.wait_for_outcome().await
    }

    /// Tells the owner that the bytes are wrong: it keeps nothing, and the readers get an error.
    pub async fn abort_as_invalid(self) {
        // An owner that takes no more chunks has found an error itself.
        drop(self.chunks.send(UploadChunk::Invalid).await);
    }
}

impl PartialBlob {
    /// Waits until the owner has stored the blob or given it up.
    pub async fn wait_for_outcome(&mut self) -> Result<()> {
        let ended = self.progress.wait_for(|progress| progress.outcome.is_some()).await;
        let outcome = ended.ok().and_then(|progress| progress.outcome.clone());
        outcome.unwrap_or(Err(BlobError::Stopped))
    }
}

/// Reads a range of a blob while it arrives.
pub(crate) struct PartialBlobReader {
    partial: PartialBlob,
    digest: Digest,
    range: Range<u64>,
    live_pieces: Option<LivePieces>,
    /// Keeps the transfer going.
    _fill_guard: Box<dyn Send>,
}

/// The pieces that one reader gets at once.
struct LivePieces {
    receiver: PieceReceiver,
    queue: VecDeque<Bytes>,
    /// The position of the next piece in the blob.
    position: u64,
}

impl LivePieces {
    /// The next piece and its position; `None` after the last, or if the reader fell behind.
    async fn next(&mut self) -> Option<(Bytes, u64)> {
        while self.queue.is_empty() {
            self.queue = self.receiver.recv().await.ok()?.into();
        }
        let piece = self.queue.pop_front()?;
        let start = self.position;
        self.position += piece.len() as u64;
        Some((piece, start))
    }
}

/// What [`PartialBlobReader::next`] finds.
pub(crate) enum PartialRead {
    /// The next bytes.
    Piece(Bytes),
    /// The blob is stored and too small for a file: the rest of the range is to be read from the
    /// store.
    Stored(Range<u64>),
    /// The range was read.
    End,
}

impl PartialBlobReader {
    pub(crate) fn new(
        partial: PartialBlob,
        digest: Digest,
        range: Range<u64>,
        fill_guard: Box<dyn Send>,
    ) -> Self {
        let receiver = partial.live_pieces.lock().ok().and_then(|mut pieces| pieces.take());
        let live_pieces =
            receiver.map(|receiver| LivePieces { receiver, queue: VecDeque::new(), position: 0 });
        Self { partial, digest, range, live_pieces, _fill_guard: fill_guard }
    }

    pub(crate) const fn digest(&self) -> Digest {
        self.digest
    }

    pub(crate) async fn next(&mut self, env: &Env) -> Result<PartialRead> {
        if self.range.is_empty() {
            return Ok(PartialRead::End);
        }
        while let Some(live_pieces) = &mut self.live_pieces {
            let Some((piece, start)) = live_pieces.next().await else {
                self.live_pieces = None;
                break;
            };
            let end = self.range.end.min(start + piece.len() as u64);
            if self.range.start < start || self.range.start >= end {
                // The range begins in a later piece.
                continue;
            }
            let piece = slice_piece(&piece, self.range.start - start..end - start);
            if end == self.digest.size() {
                self.partial.wait_for_outcome().await.map_err(|error| self.client_error(error))?;
            }
            self.range.start = end;
            return Ok(PartialRead::Piece(piece));
        }
        self.next_from_file(env).await
    }

    async fn next_from_file(&mut self, env: &Env) -> Result<PartialRead> {
        loop {
            let FillProgress { file, written_bytes, outcome, .. } =
                self.partial.progress.borrow_and_update().clone();
            let is_stored = match outcome {
                Some(Ok(())) => true,
                Some(Err(error)) => return Err(self.client_error(error)),
                None => false,
            };
            let length = (self.range.end - self.range.start).min(BLOB_READ_BYTES as u64);
            let end = self.range.start + length;
            if is_stored || (end <= written_bytes && end < self.digest.size()) {
                let Some(file) = file else { return Ok(PartialRead::Stored(self.range.clone())) };
                let bytes = env.disk.read(&file, self.range.start, length as usize).await?;
                self.range.start = end;
                return Ok(PartialRead::Piece(bytes));
            }
            if self.partial.progress.changed().await.is_err() {
                return Err(BlobError::Stopped);
            }
        }
    }

    /// The error for the client, who did not send the bytes: wrong bytes mean that there is no such
    /// blob, and an interrupted transfer may work later.
    fn client_error(&self, error: BlobError) -> BlobError {
        match error {
            BlobError::Mismatch(_) => BlobError::NotFound(self.digest),
            BlobError::Incomplete(_) => BlobError::upstream_interrupted(),
            other => other,
        }
    }
}

/// The bytes of `range`, which lies within the piece.
pub(crate) fn slice_piece(piece: &Bytes, range: Range<u64>) -> Bytes {
    let clamp = |at: u64| usize::try_from(at).unwrap_or(piece.len()).min(piece.len());
    piece.slice(clamp(range.start)..clamp(range.end))
}
