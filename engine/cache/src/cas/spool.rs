//! Writes of blobs whose digest is known only at their end: HTTP bodies and downloads. The content
//! goes to a temporary file, which counts toward the limits of the store as it grows.

use crate::{Cas, MODE_PLAIN, stored_blob::read_piece};
use base::{
    blob_error::BlobError,
    checksums::BlockChecksummer,
    digest::{Digest, DigestFunction, Hasher},
    limits::BLOB_READ_BYTES,
};
use bytes::Bytes;
use futures_lite::future::block_on;
use runtime::{
    Env,
    file_system::{File, FileSystem},
};
use std::{rc::Rc, sync::Arc};
use store::{
    UploadWithoutDigest,
    blob::{HashedFile, Result},
    disks::OpenDisk,
    shard::{TemporaryRequest, TemporarySpace},
};

/// Bytes that need no reservation. The callers limit the number of spools.
const UNRESERVED_BYTES: u64 = 1 << 20;
/// The smallest and the largest step by which a reservation grows.
const STEP_BYTES: (u64, u64) = (1 << 20, 64 << 20);

/// The disk space of one temporary file.
struct Reservation {
    cas: Cas,
    disk: Arc<OpenDisk>,
    declared: Option<u64>,
    bytes: u64,
    parts: Vec<TemporarySpace>,
}

impl Reservation {
    /// Fails if the declared size exceeds the limit for a blob.
    fn new(cas: &Cas, declared: Option<u64>) -> Result<Self> {
        let size_max = cas.tiers.blob_bytes_max;
        match declared {
            Some(size) if size > size_max => Err(BlobError::TooLarge { size, size_max }),
            _ => {
                let disk = cas.tiers.disks.for_temporary_file()?;
                Ok(Self { cas: cas.clone(), disk, declared, bytes: 0, parts: Vec::new() })
            }
        }
    }

    async fn grow_to(&mut self, size: u64) -> Result<()> {
        let size_max = self.cas.tiers.blob_bytes_max;
        if size > size_max {
            return Err(BlobError::TooLarge { size, size_max });
        }
        if size <= self.bytes.max(UNRESERVED_BYTES) {
            return Ok(());
        }
        let declared = self.declared.filter(|declared| size <= *declared);
        let step = (size / 16).clamp(STEP_BYTES.0, STEP_BYTES.1);
        let end = (size + step).min(declared.unwrap_or(u64::MAX));
        let (held, may_overdraw) = (self.bytes, self.cas.other_nodes().is_some());
        let request = TemporaryRequest {
            disk: self.disk.number,
            held,
            wanted: end - held,
            declared,
            may_overdraw,
        };
        self.parts.push(self.cas.store.reserve_temporary(request).await?);
        self.bytes = end;
        Ok(())
    }

    /// Releases the space, which the store reserves again for the blob.
    fn release(self) -> Cas {
        self.cas
    }
}

/// A blob of unknown digest that a data core receives. Dropping it leaves nothing behind.
pub struct Spool {
    file: UploadWithoutDigest,
    space: Reservation,
    env: Rc<Env>,
}

impl Spool {
    /// Starts a blob. `declared` is its size, if the sender has announced it.
    pub async fn open(
        cas: &Cas,
        env: Rc<Env>,
        function: DigestFunction,
        declared: Option<u64>,
    ) -> Result<Self> {
        let space = Reservation::new(cas, declared)?;
        let env = env.on_disk(space.disk.files().clone());
        let (directory, size_max) =
            (space.disk.layout().root().to_owned(), cas.tiers.blob_bytes_max);
        let file = UploadWithoutDigest::open(env.clone(), directory, function, size_max).await?;
        Ok(Self { file, space, env })
    }

    /// Appends bytes.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.space.grow_to(self.file.size() + bytes.len() as u64).await?;
        self.file.write(bytes).await
    }

    /// The digest of the bytes so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.file.digest()
    }

    /// Writes the blob to the CAS.
    pub async fn finish(self) -> Result<()> {
        let (cas, disk) = (self.space.release(), &self.env.disk);
        if cas.is_already_stored(self.file.digest()).await? {
            return Ok(());
        }
        let read =
            |file, offset, length| async move { Ok(disk.read(&file, offset, length).await?) };
        cas.put_file_with(self.file.finish().await?, read).await
    }
}

/// As [`Spool`], for a thread that may block.
pub struct BlockingSpool {
    file: File,
    hasher: Hasher,
    checksums: BlockChecksummer,
    space: Reservation,
}

impl BlockingSpool {
    /// Starts a blob. `declared` is its size, if the sender has announced it.
    pub fn create(cas: &Cas, function: DigestFunction, declared: Option<u64>) -> Result<Self> {
        let space = Reservation::new(cas, declared)?;
        let file = space.disk.files().create_unnamed(space.disk.layout().root())?;
        Ok(Self { file, hasher: Hasher::new(function), checksums: Default::default(), space })
    }

    /// Appends bytes.
    pub fn write(&mut self, pieces: &[Bytes]) -> Result<()> {
        let length: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        block_on(self.space.grow_to(self.hasher.size() + length))?;
        self.file.write_pieces_at(pieces, self.hasher.size())?;
        for piece in pieces {
            self.hasher.update(piece);
            self.checksums.update(piece);
        }
        Ok(())
    }

    /// The digest of the bytes so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// Returns the content for reading, instead of storing it.
    pub fn into_file(self) -> Result<File> {
        reopen_for_reading(self.file)
    }

    /// Writes the blob to the CAS. This does not block, and needs a tokio runtime.
    pub async fn finish(self) -> Result<Digest> {
        let cas = self.space.release();
        let digest = self.hasher.finish();
        let file = reopen_for_reading(self.file)?;
        if digest.size() > BLOB_READ_BYTES as u64 {
            cas.put_file(HashedFile { digest, checksums: self.checksums.finish(), file }).await?;
        } else {
            // The store decides where it keeps a small blob.
            cas.put(digest, read_piece(file.into(), 0, digest.size() as usize).await?).await?;
        }
        Ok(digest)
    }
}

fn reopen_for_reading(file: File) -> Result<File> {
    file.set_mode(MODE_PLAIN)?;
    Ok(FileSystem::real().reopen(&file)?)
}
