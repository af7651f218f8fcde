//! The bytes of a blob on their way into the store. [`UploadReceiver`] hashes them as they arrive
//! and reports an error at the end if they do not match the digest.

use crate::blob::{
    Result,
    hash_queue::{HashQueue, QueuedHasher},
};
use base::{blob_error::BlobError, digest::Digest, limits::UPLOAD_PIECE_BYTES};
use bytes::Bytes;
use futures_util::future::{Either, select};
use runtime::{file_system::File, timers::Timers};
use std::{collections::VecDeque, ops::Range, pin::pin, rc::Rc, sync::Arc, time::Duration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Buffers of one upload that stay in memory for its readers.
const RECENT_PIECES_MAX: usize = 24;

/// Where the store takes a blob's bytes from.
pub enum BlobSource {
    /// All bytes at once.
    Bytes(Bytes),
    /// One chunk after the other.
    Chunks(UploadReceiver),
}

impl BlobSource {
    /// Whether another disk can still get all bytes after a failed write.
    pub(crate) const fn can_be_repeated(&self) -> bool {
        match self {
            Self::Bytes(_) => true,
            Self::Chunks(chunks) => chunks.is_at_start,
        }
    }
}

/// What an uploader sends to the core that owns the digest.
#[derive(Debug)]
pub enum UploadChunk {
    /// The next bytes.
    Bytes(UploadPieces),
    /// The upload is complete.
    End,
    /// The sender found out that the bytes are wrong: the store must not keep them.
    Invalid,
}

/// Bytes in the pieces in which the network delivered them. They count against the bound on waiting
/// upload bytes until they are dropped.
#[derive(Debug)]
pub struct UploadPieces {
    bytes: Vec<Bytes>,
    reservation: Option<OwnedSemaphorePermit>,
}

impl UploadPieces {
    /// Pieces with the permit that accounts for them.
    #[must_use]
    pub const fn new(bytes: Vec<Bytes>, reservation: Option<OwnedSemaphorePermit>) -> Self {
        Self { bytes, reservation }
    }

    /// The pieces in order, and the permit.
    pub(crate) fn into_parts(self) -> (Vec<Bytes>, Option<OwnedSemaphorePermit>) {
        (self.bytes, self.reservation)
    }

    /// The pieces in order.
    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.bytes.iter()
    }

    fn length(&self) -> usize {
        self.bytes.iter().map(Bytes::len).sum()
    }

    /// Adds the pieces that follow.
    fn append(&mut self, mut next: Self) {
        self.bytes.append(&mut next.bytes);
        match (&mut self.reservation, next.reservation) {
            (Some(reservation), Some(next)) => {
                // A client may go on at another core, which has a budget of its own. That one gets
                // these few bytes back earlier.
                if Arc::ptr_eq(reservation.semaphore(), next.semaphore()) {
                    reservation.merge(next);
                }
            }
            (reservation, next) => *reservation = reservation.take().or(next),
        }
    }
}

/// How much of a blob has arrived from a client or an upstream cache. It can be read before it is
/// complete.
#[derive(Clone, Debug, Default)]
pub struct FillProgress {
    /// Whether the store has disk space for it.
    pub has_room: bool,
    /// The file that the blob is written to; a small blob has none.
    pub file: Option<Arc<File>>,
    /// Bytes that can be read from the file. Whether they are right is known only after the last
    /// byte.
    pub written_bytes: u64,
    /// The latest bytes of a file that bypasses the page cache. They may not be written yet.
    pub recent_pieces: VecDeque<Arc<RecentPiece>>,
    /// Set at the end: whether the store kept the blob.
    pub outcome: Option<Result<()>>,
}

/// Bytes of a blob that stay in memory for its readers.
#[derive(Debug)]
pub struct RecentPiece {
    position: u64,
    bytes: Bytes,
    _memory: OwnedSemaphorePermit,
}

impl FillProgress {
    /// The first bytes of `range`, if they are still in memory.
    #[must_use]
    pub fn recent_piece(&self, range: Range<u64>) -> Option<Bytes> {
        self.recent_pieces.iter().find_map(|piece| {
            let start = range.start.checked_sub(piece.position)?;
            let end = (range.end - piece.position).min(piece.bytes.len() as u64);
            (start < end).then(|| piece.bytes.slice(start as usize..end as usize))
        })
    }
}

/// Where the store reports the progress of a blob that others read while it arrives.
pub struct FillObserver {
    /// The progress, for any number of readers.
    pub progress: Arc<watch::Sender<FillProgress>>,
    /// Every piece after it was hashed, for one reader that keeps up; the others read the file.
    pub pieces: Option<async_channel::Sender<Vec<Bytes>>>,
}

/// Reports the progress of writing a blob to those who read it meanwhile, if there are any.
#[derive(Clone, Default)]
pub struct ProgressReporter {
    progress: Option<Arc<watch::Sender<FillProgress>>>,
}

impl ProgressReporter {
    /// Whether clients read the blob while it arrives.
    #[must_use]
    pub fn has_observer(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.receiver_count() > 0)
    }

    /// Reports that there is disk space for the blob.
    pub fn report_room(&self) {
        if let Some(progress) = &self.progress {
            progress.send_modify(|progress| progress.has_room = true);
        }
    }

    /// Reports the file that the blob is written to.
    pub fn report_file(&self, file: Arc<File>) {
        if let Some(progress) = &self.progress {
            progress.send_modify(|progress| progress.file = Some(file));
        }
    }

    /// Keeps a piece for readers if `memory` has a permit for it, or else in place of the oldest.
    pub fn report_piece(&self, position: u64, bytes: &Bytes, memory: &Arc<Semaphore>) {
        let Some(progress) = self.progress.as_ref().filter(|_| self.has_observer()) else { return };
        progress.send_modify(|FillProgress { recent_pieces, .. }| {
            if recent_pieces.len() == RECENT_PIECES_MAX || memory.available_permits() == 0 {
                recent_pieces.pop_front();
            }
            if let Ok(_memory) = memory.clone().try_acquire_owned() {
                let piece = RecentPiece { position, bytes: bytes.clone(), _memory };
                recent_pieces.push_back(Arc::new(piece));
            }
        });
    }

    /// Reports how many bytes of the file can be read.
    pub fn report_written(&self, written_bytes: u64) {
        if let Some(progress) = &self.progress {
            progress.send_modify(|progress| progress.written_bytes = written_bytes);
        }
    }
}

/// The receiving end of an upload.
pub struct UploadReceiver {
    digest: Digest,
    chunks: async_channel::Receiver<UploadChunk>,
    /// Was in the channel behind the bytes that were received last.
    following: Option<UploadChunk>,
    timers: Timers,
    idle_max: Duration,
    hasher: QueuedHasher,
    observer: Option<FillObserver>,
    /// Hashed bytes that a disk did not take.
    returned: Option<UploadPieces>,
    /// Whether the next bytes are the first of the blob.
    is_at_start: bool,
    has_ended: bool,
    /// Whether another disk could take the blob, so that a lack of space should show early.
    pub(crate) has_other_disk: bool,
}

impl UploadReceiver {
    /// Receives the blob `digest` from `chunks`; the upload fails after `idle_max` without a chunk.
    #[must_use]
    pub fn new(
        digest: Digest,
        chunks: async_channel::Receiver<UploadChunk>,
        timers: Timers,
        idle_max: Duration,
    ) -> Self {
        let hasher = QueuedHasher::new(digest.function(), Rc::default());
        Self {
            digest,
            chunks,
            following: None,
            timers,
            idle_max,
            hasher,
            observer: None,
            returned: None,
            is_at_start: true,
            has_ended: false,
            has_other_disk: false,
        }
    }

    /// The same upload, observed by clients that read the blob while it arrives.
    #[must_use]
    pub fn with_observer(mut self, observer: FillObserver) -> Self {
        self.observer = Some(observer);
        self
    }

    /// Hashes the upload together with what else is in `queue`, unless hashing has begun.
    pub(crate) fn hash_in(&mut self, queue: &Rc<HashQueue>) {
        if self.hasher.size() == 0 {
            self.hasher = QueuedHasher::new(self.digest.function(), queue.clone());
        }
    }

    /// Takes back all bytes that [`Self::next`] has returned.
    pub(crate) fn rewind(&mut self, received: Option<UploadPieces>) {
        (self.returned, self.is_at_start) = (received, true);
    }

    /// Whether the blob is fetched from another cache, for a client or an action that waits for it.
    pub(crate) fn is_fill(&self) -> bool {
        self.observer.as_ref().is_some_and(|observer| observer.pieces.is_some())
    }

    /// Reports to the observer of this upload.
    #[must_use]
    pub fn progress_reporter(&self) -> ProgressReporter {
        let progress = self.observer.as_ref().map(|observer| observer.progress.clone());
        ProgressReporter { progress }
    }

    /// The next bytes; `None` after the last, when the whole blob matched its digest.
    ///
    /// # Errors
    /// `Incomplete` if the sender left or sent nothing for too long, `Mismatch` if the bytes do not
    /// match the digest.
    pub async fn next(&mut self) -> Result<Option<UploadPieces>> {
        self.is_at_start = false;
        if self.returned.is_some() || self.has_ended {
            return Ok(self.returned.take());
        }
        match self.receive().await {
            None => Err(BlobError::Incomplete(self.digest)),
            Some(UploadChunk::Invalid) => Err(BlobError::Mismatch(self.digest)),
            Some(UploadChunk::End) => {
                self.has_ended = self.hasher.digest().await == self.digest;
                if self.has_ended { Ok(None) } else { Err(BlobError::Mismatch(self.digest)) }
            }
            Some(UploadChunk::Bytes(mut pieces)) => {
                // Some clients send 16 KiB at a time.
                while pieces.length() < UPLOAD_PIECE_BYTES && self.following.is_none() {
                    match self.chunks.try_recv() {
                        Ok(UploadChunk::Bytes(next)) => pieces.append(next),
                        Ok(other) => self.following = Some(other),
                        Err(_) => break,
                    }
                }
                self.hash_pieces(&pieces).await?;
                Ok(Some(pieces))
            }
        }
    }

    /// `None` if the sender left or sent nothing for too long.
    async fn receive(&mut self) -> Option<UploadChunk> {
        if let Some(chunk) = self.following.take().or_else(|| self.chunks.try_recv().ok()) {
            return Some(chunk);
        }
        let next = pin!(self.chunks.recv());
        let timeout = pin!(self.timers.sleep(self.idle_max));
        match select(next, timeout).await {
            Either::Left((chunk, _)) => chunk.ok(),
            Either::Right(_) => None,
        }
    }

    async fn hash_pieces(&self, pieces: &UploadPieces) -> Result<()> {
        if self.hasher.size() + pieces.length() as u64 > self.digest.size() {
            return Err(BlobError::Mismatch(self.digest));
        }
        self.hasher.update(pieces.iter().cloned()).await;
        if let Some(FillObserver { pieces: Some(reader), .. }) = &self.observer {
            // A reader that can't keep up continues from the file.
            if !reader.is_closed() && reader.try_send(pieces.bytes.clone()).is_err() {
                reader.close();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::Semaphore;

    #[test]
    fn an_upload_may_go_on_at_another_core() {
        let budgets = [(); 2].map(|()| Arc::new(Semaphore::new(10)));
        let free = || budgets.each_ref().map(|budget| budget.available_permits());
        let pieces = |core: usize| {
            let reservation = budgets[core].clone().try_acquire_many_owned(4).ok();
            UploadPieces::new(vec![Bytes::from_static(b"four")], reservation)
        };
        let mut joined = pieces(0);
        joined.append(pieces(0));
        joined.append(pieces(1));
        assert_eq!((joined.length(), free()), (12, [2, 10]));
        drop(joined);
        assert_eq!(free(), [10, 10]);
    }
}
