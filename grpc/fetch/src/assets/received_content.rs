//! Content on its way to the store. Another thread writes it to a file without a name, and hashes
//! it.

use crate::assets::checksum::{Checksum, ChecksumHasher};
use base::{blob_error::BlobError, digest::DigestFunction, limits::BLOB_WRITE_BYTES};
use bytes::Bytes;
use cache::{BlockingSpool, Cas};
use std::mem;
use tokio::task::spawn_blocking;

/// Content as far as it has arrived.
pub(crate) struct ReceivedContent {
    /// `None` after an error of the store.
    file: Option<ReceivedFile>,
    written_bytes: u64,
    /// What is written next.
    pieces: Vec<Bytes>,
    pieces_bytes: usize,
}

/// Content that has arrived completely.
pub(crate) struct CompleteContent {
    pub upload: BlockingSpool,
    /// The hash of the content, if it does not match the checksum.
    pub(crate) mismatch: Option<String>,
}

struct ReceivedFile {
    upload: BlockingSpool,
    /// Where the digest does not have the hash of the checksum.
    checksum_hasher: Option<ChecksumHasher>,
}

impl ReceivedContent {
    /// Starts content. `declared` is its size, if the server has announced it.
    pub(crate) async fn begin(
        cas: &Cas,
        function: DigestFunction,
        declared: Option<u64>,
        checksum: Option<&Checksum>,
    ) -> Result<Self, BlobError> {
        let checksum_hasher = checksum.and_then(|checksum| checksum.hasher(function));
        let cas = cas.clone();
        let create = move || BlockingSpool::create(&cas, function, declared);
        let upload = spawn_blocking(create).await.map_err(|_| BlobError::Stopped)??;
        let file = Some(ReceivedFile { upload, checksum_hasher });
        Ok(Self { file, written_bytes: 0, pieces: Vec::new(), pieces_bytes: 0 })
    }

    pub(crate) const fn length(&self) -> u64 {
        self.written_bytes + self.pieces_bytes as u64
    }

    /// # Errors
    /// `TooLarge`, `Disk`, `Full`.
    pub(crate) async fn add(&mut self, piece: Bytes) -> Result<(), BlobError> {
        self.pieces_bytes += piece.len();
        self.pieces.extend(Some(piece).filter(|piece| !piece.is_empty()));
        if self.pieces_bytes >= BLOB_WRITE_BYTES { self.write_pieces().await } else { Ok(()) }
    }

    async fn write_pieces(&mut self) -> Result<(), BlobError> {
        let mut file = self.file.take().ok_or(BlobError::Stopped)?;
        let pieces = mem::take(&mut self.pieces);
        let written = spawn_blocking(move || file.write(&pieces).map(|()| file)).await;
        self.file = Some(written.map_err(|_| BlobError::Stopped)??);
        self.written_bytes += mem::take(&mut self.pieces_bytes) as u64;
        Ok(())
    }

    /// Writes the rest, and compares the content with the checksum that it was begun with.
    pub(crate) async fn finish(
        mut self,
        checksum: Option<&Checksum>,
    ) -> Result<CompleteContent, BlobError> {
        self.write_pieces().await?;
        let ReceivedFile { upload, checksum_hasher } = self.file.ok_or(BlobError::Stopped)?;
        let hash = || match checksum_hasher {
            Some(hasher) => hasher.finish(),
            None => upload.digest().hash().to_vec(),
        };
        let mismatch = checksum.and_then(|checksum| checksum.verify(&hash()).err());
        Ok(CompleteContent { upload, mismatch })
    }
}

impl ReceivedFile {
    fn write(&mut self, pieces: &[Bytes]) -> Result<(), BlobError> {
        if let Some(hasher) = &mut self.checksum_hasher {
            pieces.iter().for_each(|piece| hasher.update(piece));
        }
        self.upload.write(pieces)
    }
}
