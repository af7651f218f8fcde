//! Like `blob_reader`, for a thread that is not a data core and may block. It reads whole blobs.

use crate::{
    blob::{BlobContent, OpenBlobFile, Result},
    handle::Store,
    streams::blob_reader::FileHashing,
};
use base::{blob_error::BlobError, digest::Digest, limits::BLOB_READ_BYTES};
use bytes::Bytes;
use runtime::device::is_damage;

/// A blob that is being read from its first byte to its last.
pub struct BlockingReader {
    store: Store,
    rest: Rest,
}

/// What is still to be read.
enum Rest {
    Bytes(Bytes),
    File(FileRest),
}

struct FileRest {
    blob: OpenBlobFile,
    position: u64,
    hashing: Option<Box<FileHashing>>,
}

impl BlockingReader {
    /// Opens a blob.
    pub async fn open(store: Store, digest: Digest) -> Result<Self> {
        let rest = match store.get(digest).await? {
            BlobContent::Bytes(bytes) => Rest::Bytes(bytes),
            BlobContent::File(blob) => {
                let hashing = FileHashing::start(&blob);
                Rest::File(FileRest { blob, position: 0, hashing })
            }
        };
        Ok(Self { store, rest })
    }

    /// The next piece; `None` after the last. Blocks while the disk reads.
    ///
    /// # Errors
    /// `NotFound` if the blob proves to be damaged: the pieces so far may be wrong. `Overloaded`,
    /// `Stopped`, `Disk`.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let file = match &mut self.rest {
            Rest::Bytes(bytes) => {
                let piece = bytes.split_to(bytes.len().min(BLOB_READ_BYTES));
                return Ok((!piece.is_empty()).then_some(piece));
            }
            Rest::File(file) => file,
        };
        let left = file.blob.digest.size() - file.position;
        if left == 0 {
            return Ok(None);
        }
        let mut piece = vec![0; left.min(BLOB_READ_BYTES as u64) as usize];
        let is_right = match file.blob.file.read_exact_at(&mut piece, file.position) {
            Ok(()) => file.accept(&self.store, &piece),
            Err(error) if is_damage(&error) => false,
            Err(error) => return Err(error.into()),
        };
        if !is_right {
            self.store.verify_file(&file.blob).await?;
            return Err(BlobError::NotFound(file.blob.digest));
        }
        Ok(Some(piece.into()))
    }
}

impl FileRest {
    /// Whether the next piece may be used. Without checksums only the last one tells.
    fn accept(&mut self, store: &Store, piece: &[u8]) -> bool {
        let start = self.position;
        self.position += piece.len() as u64;
        if let Some(checksums) = &self.blob.checksums {
            return checksums.matches(start, piece);
        }
        let Some(hashing) = &mut self.hashing else { return false };
        hashing.update(piece);
        self.position < self.blob.digest.size() || hashing.finish(store, &self.blob)
    }
}
