//! Reads a range of a blob piece by piece, on the core that serves the client's connection.
//!
//! Each piece of a file is compared with the checksums of its blocks, so that no client gets bytes
//! that the disk has changed. A file that was not hashed since the node started has none yet: it is
//! hashed while it is read. If it is damaged, the reader fails before it returns the last piece, so
//! that no client takes a damaged blob for complete.

use crate::{
    blob::{BlobContent, BlobLocation, OpenBlobFile, Result},
    handle::Store,
    streams::{
        cache_fill::{PartialBlob, PartialBlobReader, PartialRead},
        unstored_blob::UnstoredBlob,
    },
};
use base::{
    blob_error::BlobError,
    checksums::BlockChecksummer,
    digest::{Digest, Hasher},
    limits::BLOB_READ_BYTES,
    trace::{self, Span},
};
use bytes::Bytes;
use futures_lite::future::yield_now;
use runtime::{Env, device::Device};
use std::{io, ops::Range, rc::Rc};

/// A range of a blob that is being read.
pub struct BlobReader {
    store: Store,
    env: Rc<Env>,
    rest: Rest,
    /// The first piece, if it was read when the blob was opened.
    first: Option<Bytes>,
}

/// What is still to be read.
enum Rest {
    Bytes(Bytes),
    File(FileRest),
    Partial(PartialBlobReader),
    Unstored(Box<UnstoredBlob>, Range<u64>),
}

/// What is still to be read of a file.
struct FileRest {
    blob: OpenBlobFile,
    range: Range<u64>,
    /// In a box, because few files are hashed, and the state is large.
    hashing: Option<Box<FileHashing>>,
    /// Whether pieces were returned that are known to be right.
    has_right_pieces: bool,
    span: Option<Span>,
}

/// The hash of a file without checksums, so far.
pub(crate) struct FileHashing {
    hasher: Hasher,
    checksums: BlockChecksummer,
}

impl FileHashing {
    /// `None` if the file has checksums: it was hashed since the node started.
    pub(crate) fn start(blob: &OpenBlobFile) -> Option<Box<Self>> {
        blob.checksums.is_none().then(|| {
            let hasher = Hasher::new(blob.digest.function());
            Box::new(Self { hasher, checksums: BlockChecksummer::default() })
        })
    }

    pub(crate) fn update(&mut self, piece: &[u8]) {
        self.hasher.update(piece);
        self.checksums.update(piece);
    }

    /// Whether all pieces together are the blob. If so, the store gets its checksums.
    pub(crate) fn finish(&mut self, store: &Store, blob: &OpenBlobFile) -> bool {
        let is_right = self.hasher.clone().finish() == blob.digest;
        if is_right {
            store.report_verification(blob, std::mem::take(&mut self.checksums).finish());
        }
        is_right
    }
}

impl BlobReader {
    /// Opens `range` of the blob, which lies within the blob's size, and reads the first piece. So
    /// a blob that is damaged there is absent, and the caller can look for it elsewhere.
    pub async fn open(
        store: Store,
        env: Rc<Env>,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<Self> {
        for _ in BlobLocation::ALL {
            let blob = match store.get(digest).await? {
                BlobContent::Bytes(bytes) => {
                    return Ok(Self::from_bytes(store, env, &bytes, &range));
                }
                BlobContent::File(blob) => blob,
            };
            match Box::pin(Self::open_file(&store, &env, blob, range.clone())).await {
                // This file was damaged and is removed; the blob may have another one.
                Err(BlobError::NotFound(_)) => {}
                opened => return opened,
            }
        }
        Err(BlobError::NotFound(digest))
    }

    async fn open_file(
        store: &Store,
        env: &Rc<Env>,
        mut blob: OpenBlobFile,
        range: Range<u64>,
    ) -> Result<Self> {
        let is_whole = range.start == 0 && range.end == blob.digest.size();
        if blob.checksums.is_none() && !is_whole {
            hash_file(store, env, &mut blob).await?;
        }
        let hashing = FileHashing::start(&blob);
        let span = trace::start_span_with_bytes("disk.read", range.end - range.start);
        let rest = Rest::File(FileRest { blob, range, hashing, has_right_pieces: false, span });
        Self { store: store.clone(), env: env.clone(), rest, first: None }.read_first().await
    }

    /// Reads the first piece, so that the caller can look elsewhere if that fails.
    pub async fn read_first(mut self) -> Result<Self> {
        self.first = self.next().await?;
        Ok(self)
    }

    /// Reads `range` of a blob whose bytes the caller has.
    #[must_use]
    pub fn from_bytes(store: Store, env: Rc<Env>, bytes: &Bytes, range: &Range<u64>) -> Self {
        let rest = Rest::Bytes(bytes.slice(clamp_range(range, bytes.len())));
        Self { store, env, rest, first: None }
    }

    /// Reads `range` of a blob while it arrives from an upstream cache. The last piece of the blob
    /// is returned only when the whole blob proved to be right. `fill_guard` keeps the transfer
    /// going.
    #[must_use]
    pub fn from_partial_blob(
        store: Store,
        env: Rc<Env>,
        (digest, range): (Digest, Range<u64>),
        partial: PartialBlob,
        fill_guard: Box<dyn Send>,
    ) -> Self {
        let reader = PartialBlobReader::new(partial, digest, range, fill_guard);
        Self { store, env, rest: Rest::Partial(reader), first: None }
    }

    /// Reads `range` of a blob that the store does not get.
    #[must_use]
    pub fn from_unstored_blob(
        store: Store,
        env: Rc<Env>,
        blob: UnstoredBlob,
        range: Range<u64>,
    ) -> Self {
        Self { store, env, rest: Rest::Unstored(Box::new(blob), range), first: None }
    }

    /// The next piece; `None` after the last.
    ///
    /// # Errors
    /// `Disk`, also if the rest of the blob is damaged: the pieces so far are right, and the caller
    /// may get the others by another request. `NotFound` if any piece of it may be damaged.
    /// `Upstream` if its transfer is interrupted.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        match &mut self.rest {
            Rest::Bytes(bytes) if bytes.is_empty() => Ok(None),
            Rest::Bytes(bytes) => Ok(Some(bytes.split_to(bytes.len().min(BLOB_READ_BYTES)))),
            Rest::File(file) => file.next(&self.store, &self.env).await,
            Rest::Unstored(blob, range) => blob.next_of(range).await,
            Rest::Partial(reader) => {
                let range = match reader.next(&self.env).await? {
                    PartialRead::Piece(piece) => return Ok(Some(piece)),
                    PartialRead::End => return Ok(None),
                    PartialRead::Stored(range) => range,
                };
                let digest = reader.digest();
                let bytes = self.store.read(digest, digest.size()).await?;
                let mut bytes = bytes.slice(clamp_range(&range, bytes.len()));
                let piece = bytes.split_to(bytes.len().min(BLOB_READ_BYTES));
                self.rest = Rest::Bytes(bytes);
                Ok(Some(piece))
            }
        }
    }
}

impl FileRest {
    async fn next(&mut self, store: &Store, env: &Env) -> Result<Option<Bytes>> {
        if self.range.is_empty() {
            return Ok(None);
        }
        let blob = &self.blob;
        let check = (blob.digest.size(), blob.checksums.as_ref());
        let piece = match env.disk.read_piece(&blob.file, &self.range, check).await {
            Err(_) if blob.file.device().is_some_and(Device::is_retired) => None,
            read => read?,
        };
        let Some(bytes) = piece else {
            return Err(Box::pin(damage_error(store, blob, self.has_right_pieces)).await);
        };
        self.range.start += bytes.len() as u64;
        if self.range.is_empty() {
            // The span covers reading, not sending.
            drop(self.span.take());
        }
        let Some(hashing) = &mut self.hashing else {
            self.has_right_pieces = true;
            return Ok(Some(bytes));
        };
        hashing.update(&bytes);
        if self.range.is_empty() && !hashing.finish(store, blob) {
            return Err(damage_error(store, blob, false).await);
        }
        Ok(Some(bytes))
    }
}

/// Hashes the whole file before a part of it is sent.
async fn hash_file(store: &Store, env: &Env, blob: &mut OpenBlobFile) -> Result<()> {
    let yield_after_piece = async |_| yield_now().await;
    let (hashed, checksums) =
        env.disk.hash_file(&blob.file, &blob.digest, yield_after_piece).await?;
    if hashed != blob.digest {
        return Err(damage_error(store, blob, false).await);
    }
    store.report_verification(blob, checksums.clone());
    blob.checksums = Some(checksums);
    Ok(())
}

/// Has a damaged file removed, and returns the error for the caller. A caller that has right pieces
/// may try again and continue behind them; any other has to take the blob for absent.
pub(crate) async fn damage_error(
    store: &Store,
    blob: &OpenBlobFile,
    has_right_pieces: bool,
) -> BlobError {
    if let Err(error @ (BlobError::Stopped | BlobError::Overloaded)) = store.verify_file(blob).await
    {
        return error;
    }
    if !has_right_pieces {
        return BlobError::NotFound(blob.digest);
    }
    io::Error::other("the rest of the blob was damaged; try again").into()
}

fn clamp_range(range: &Range<u64>, length: usize) -> Range<usize> {
    let clamp = |position: u64| usize::try_from(position).unwrap_or(length).min(length);
    clamp(range.start)..clamp(range.end)
}
