//! Writes a large blob to its file, while the next bytes are received and hashed.
//!
//! * **Through the page cache,** what is enough for a write is written from where it arrived, and
//!   less is gathered in a buffer.
//! * **With direct I/O,** all bytes are copied to aligned buffers. Those that fill during one write
//!   form the next. Only the last partial page goes through the page cache.

use crate::blob::{
    Result,
    source::{ProgressReporter, UploadPieces},
};
use base::{
    blob_error::BlobError,
    checksums::{BlockChecksummer, BlockChecksums},
    limits::BLOB_WRITE_BYTES,
};
use bytes::Bytes;
use futures_util::future::try_join;
use runtime::{
    buffer_pool::PooledBuffer,
    direct_writer::{DIRECT_WRITE_ALIGNMENT, DirectWriter},
    disk::{Disk, UnnamedFile},
    executor::yield_if_needed,
};
use std::{collections::VecDeque, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A write that ends within a page makes the next one touch it again.
const PAGE_BYTES: usize = DIRECT_WRITE_ALIGNMENT;
const _: () = assert!(BLOB_WRITE_BYTES.is_multiple_of(PAGE_BYTES));

/// Writes of one blob that wait for the one before them. One is enough for the page cache, because
/// hashing takes longer than writing.
const WAITING_WRITES_MAX: usize = 1;
/// The buffers of one direct write.
const WAITING_BUFFERS_MAX: usize = 8;
/// Buffers of one shard that wait for the disk, and as many that wait for a replica.
const SHARD_BUFFERS_MAX: usize = 32;

/// Limits the memory of a shard's direct writes. Each permit is a buffer.
pub(crate) struct DirectBuffers {
    unwritten: Arc<Semaphore>,
    for_readers: Arc<Semaphore>,
}

impl Default for DirectBuffers {
    fn default() -> Self {
        let permits = || Arc::new(Semaphore::new(SHARD_BUFFERS_MAX));
        Self { unwritten: permits(), for_readers: permits() }
    }
}

/// The file of one blob, and how it is written.
pub(crate) struct FileWriter<'a> {
    pub(crate) disk: &'a Disk,
    pub(crate) buffers: &'a DirectBuffers,
    pub(crate) file: UnnamedFile,
    pub(crate) direct: Option<DirectWriter>,
}

impl FileWriter<'_> {
    /// Does the writes that `send` queues, while it queues more.
    pub(crate) async fn write(
        self,
        progress: &ProgressReporter,
        send: impl AsyncFnOnce(&mut WriteQueue<'_>) -> Result<()>,
    ) -> Result<(UnnamedFile, BlockChecksums)> {
        let (disk, permits) = (self.disk, self.direct.as_ref().map(|_| &self.buffers.unwritten));
        let waiting_max = if permits.is_some() { WAITING_BUFFERS_MAX } else { WAITING_WRITES_MAX };
        let (sender, receiver) = async_channel::bounded(waiting_max);
        let send = async move {
            let mut writes = WriteQueue { disk, permits, buffer: disk.write_buffer(), sender };
            send(&mut writes).await?;
            writes.close().await
        };
        let (rest, (position, mut checksums)) =
            try_join(send, self.write_in_order(receiver, progress)).await?;
        if !rest.is_empty() {
            self.keep_for_readers(progress, position, &rest);
            checksums =
                disk.write_unnamed_file(&self.file, vec![rest], position, checksums).await?;
        }
        Ok((self.file, checksums.finish()))
    }

    /// Does one write after the other until the channel is closed. Returns how many bytes were
    /// written, and their checksums.
    async fn write_in_order(
        &self,
        writes: async_channel::Receiver<QueuedWrite>,
        progress: &ProgressReporter,
    ) -> Result<(u64, BlockChecksummer)> {
        let (mut end, mut checksums) = (0, BlockChecksummer::default());
        while let Ok(QueuedWrite { mut pieces, reservation }) = writes.recv().await {
            let (start, mut reservations) = (end, vec![reservation]);
            if let Some(direct) = &self.direct {
                while let Ok(mut next) = writes.try_recv() {
                    pieces.append(&mut next.pieces);
                    reservations.push(next.reservation);
                }
                for piece in &pieces {
                    checksums.update(piece);
                    self.keep_for_readers(progress, end, piece);
                    end += piece.len() as u64;
                    yield_if_needed().await;
                }
                direct.write(self.disk, pieces, start).await?;
            } else {
                end += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
                checksums =
                    self.disk.write_unnamed_file(&self.file, pieces, start, checksums).await?;
            }
            drop(reservations);
            progress.report_written(end);
        }
        Ok((end, checksums))
    }

    /// Readers of a file that bypasses the page cache would otherwise wait for the disk.
    fn keep_for_readers(&self, progress: &ProgressReporter, position: u64, piece: &Bytes) {
        if self.direct.is_some() {
            progress.report_piece(position, piece, &self.buffers.for_readers);
        }
    }
}

/// One write, which counts against a limit of memory until it is done.
struct QueuedWrite {
    pieces: Vec<Bytes>,
    reservation: Option<OwnedSemaphorePermit>,
}

/// Cuts a large blob into writes of whole pages.
pub(crate) struct WriteQueue<'a> {
    disk: &'a Disk,
    /// Set for direct I/O.
    permits: Option<&'a Arc<Semaphore>>,
    /// The begin of the next write. A client that pauses keeps this buffer, and none of those in
    /// which its connection receives.
    buffer: PooledBuffer,
    sender: async_channel::Sender<QueuedWrite>,
}

impl WriteQueue<'_> {
    pub(crate) async fn push(&mut self, pieces: UploadPieces) -> Result<()> {
        let (pieces, reservation) = pieces.into_parts();
        let mut pieces = VecDeque::from(pieces);
        let buffered = self.buffer.filled().len();
        let length = buffered + pieces.iter().map(Bytes::len).sum::<usize>();
        if self.permits.is_none() && length >= BLOB_WRITE_BYTES {
            let mut write = Vec::with_capacity(1 + pieces.len());
            if buffered > 0 {
                write.push(self.take_buffer());
            }
            let pages = length - length % PAGE_BYTES;
            write.append(&mut split_front(&mut pieces, pages - buffered));
            self.send(QueuedWrite { pieces: write, reservation }).await?;
        }
        for piece in pieces {
            let mut rest = &piece[..];
            while !rest.is_empty() {
                rest = &rest[self.buffer.fill_from(rest)..];
                if self.buffer.is_full() {
                    let full = self.take_buffer();
                    self.send_direct(full).await?;
                }
            }
        }
        Ok(())
    }

    /// Ends the writes, and returns the bytes that are left for the page cache.
    async fn close(mut self) -> Result<Bytes> {
        let mut rest = self.take_buffer();
        if self.permits.is_some() && rest.len() >= PAGE_BYTES {
            self.send_direct(rest.split_to(rest.len() - rest.len() % PAGE_BYTES)).await?;
        }
        Ok(rest)
    }

    fn take_buffer(&mut self) -> Bytes {
        std::mem::replace(&mut self.buffer, self.disk.write_buffer()).into_bytes()
    }

    async fn send_direct(&self, pages: Bytes) -> Result<()> {
        let permits = self.permits.expect("only direct I/O fills a buffer").clone();
        let reservation = permits.acquire_owned().await.ok();
        self.send(QueuedWrite { pieces: vec![pages], reservation }).await
    }

    async fn send(&self, write: QueuedWrite) -> Result<()> {
        // The channel is closed only after a failed write, whose error the caller gets.
        self.sender.send(write).await.map_err(|_| BlobError::Stopped)
    }
}

/// Removes the first `length` bytes. There are at least as many.
fn split_front(pieces: &mut VecDeque<Bytes>, mut length: usize) -> Vec<Bytes> {
    let mut front = Vec::new();
    while length > 0 {
        let Some(piece) = pieces.front_mut() else { break };
        let taken = piece.split_to(piece.len().min(length));
        if piece.is_empty() {
            pieces.pop_front();
        }
        length -= taken.len();
        front.push(taken);
    }
    front
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        blob::{
            BlobContent, BlobSource, FillProgress,
            source::{FillObserver, UploadChunk, UploadReceiver},
        },
        shard::{
            Shard,
            contract_tests::{content_bytes, test_blob},
            tests::{config_with, with_shards},
        },
    };
    use base::digest::Digest;
    use futures_util::future::join_all;
    use std::time::Duration;
    use tokio::sync::watch;

    const DIRECT_BYTES_MIN: usize = 100_000;

    fn with_direct_writes(test: impl AsyncFnOnce(&Shard) + Send + 'static) {
        // The temporary directory may be a tmpfs.
        let directory = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap());
        let directory = directory.unwrap();
        let config = config_with(directory.path(), |settings| {
            settings.direct_write_bytes_min = DIRECT_BYTES_MIN as u64;
        });
        with_shards(config, 1, true, async |shards| test(&shards[0]).await);
    }

    /// Uploads a blob in messages of `message_bytes`, and returns what a reader was told last.
    async fn upload(shard: &Shard, bytes: &Bytes, message_bytes: usize) -> FillProgress {
        let (sender, chunks) = async_channel::unbounded();
        for message in bytes.chunks(message_bytes) {
            let pieces = UploadPieces::new(vec![bytes.slice_ref(message)], None);
            sender.try_send(UploadChunk::Bytes(pieces)).unwrap();
        }
        sender.try_send(UploadChunk::End).unwrap();
        let (progress, reader) = watch::channel(FillProgress::default());
        let (digest, timers) = (Digest::of(bytes), shard.env.timers.clone());
        let chunks = UploadReceiver::new(digest, chunks, timers, Duration::from_secs(600))
            .with_observer(FillObserver { progress: Arc::new(progress), pieces: None });
        shard.put(digest, BlobSource::Chunks(chunks)).await.unwrap();
        reader.borrow().clone()
    }

    #[test]
    fn a_large_blob_bypasses_the_page_cache_and_can_be_followed() {
        with_direct_writes(async |shard| {
            for (size, message_bytes) in [
                (DIRECT_BYTES_MIN - 1, 1000),
                (DIRECT_BYTES_MIN, 1000),
                (BLOB_WRITE_BYTES, 1 << 20),
                (BLOB_WRITE_BYTES + 1, 16 << 10),
                (BLOB_WRITE_BYTES + PAGE_BYTES, 70_001),
                ((33 << 20) + 5000, 3_000_001),
            ] {
                let bytes = test_blob(size);
                let progress = upload(shard, &bytes, message_bytes).await;
                let file = progress.file.as_ref().unwrap();
                let mut read = vec![0; size - 7];
                file.read_exact_at(&mut read, 7).unwrap();
                assert!(read == bytes[7..], "{size}");
                let content = shard.get(Digest::of(&bytes)).await.unwrap();
                let BlobContent::File(stored) = &content else { panic!("{size} has no file") };
                let Some(is_cached) = shard.env.disk.is_cached(&stored.file, 0, PAGE_BYTES) else {
                    return println!("SKIPPED: this kernel has no cachestat");
                };
                assert_eq!(is_cached, size < DIRECT_BYTES_MIN, "{size}");
                let last = (!is_cached).then(|| bytes.slice(size - 1..));
                assert_eq!(progress.recent_piece(size as u64 - 1..size as u64), last, "{size}");
                assert_eq!(stored.checksums, Some(BlockChecksums::of(&bytes)), "{size}");
                assert!(content_bytes(content) == bytes, "{size}");
            }
        });
    }

    #[test]
    fn more_uploads_than_buffers_take_turns() {
        with_direct_writes(async |shard| {
            let blobs: Vec<_> =
                (0..2 * SHARD_BUFFERS_MAX).map(|at| test_blob(600_000 + at)).collect();
            drop(join_all(blobs.iter().map(|bytes| upload(shard, bytes, 1 << 20))).await);
            for bytes in blobs {
                assert!(content_bytes(shard.get(Digest::of(&bytes)).await.unwrap()) == bytes);
            }
            let DirectBuffers { unwritten, for_readers } = &shard.direct_buffers;
            assert_eq!(unwritten.available_permits(), SHARD_BUFFERS_MAX);
            assert_eq!(for_readers.available_permits(), SHARD_BUFFERS_MAX);
        });
    }
}
