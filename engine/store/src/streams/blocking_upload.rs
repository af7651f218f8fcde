//! Like `upload_without_digest`, for a thread that is not a data core and may block.

use crate::{
    blob::{BlobError, HashedFile, Result},
    disks::OpenDisk,
    shard::disk_layout::MODE_PLAIN,
};
use base::{
    checksums::BlockChecksummer,
    digest::{Digest, DigestFunction, Hasher},
    env::file_system::{File, FileSystem},
};
use bytes::Bytes;

/// An upload whose digest is known only at its end. If it is dropped before, it leaves nothing.
pub struct BlockingUpload {
    /// A file without a name.
    file: File,
    hasher: Hasher,
    checksums: BlockChecksummer,
    size_max: u64,
}

impl BlockingUpload {
    /// Starts an upload of at most `size_max` bytes on a disk.
    pub fn create(disk: &OpenDisk, function: DigestFunction, size_max: u64) -> Result<Self> {
        let file = disk.files().create_unnamed(disk.layout().root())?;
        let (hasher, checksums) = (Hasher::new(function), BlockChecksummer::default());
        Ok(Self { file, hasher, checksums, size_max })
    }

    /// Hashes and writes the next bytes.
    pub fn write(&mut self, pieces: &[Bytes]) -> Result<()> {
        let position = self.hasher.size();
        let size = position + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        if size > self.size_max {
            return Err(BlobError::TooLarge { size, size_max: self.size_max });
        }
        for piece in pieces {
            self.hasher.update(piece);
            self.checksums.update(piece);
        }
        Ok(self.file.write_pieces_at(pieces, position)?)
    }

    /// The number of bytes so far.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.hasher.size()
    }

    /// The digest of the bytes so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// Closes the file for writing.
    pub fn finish(self) -> Result<HashedFile> {
        self.file.set_mode(MODE_PLAIN)?;
        let file = FileSystem::real().reopen(&self.file)?;
        Ok(HashedFile { digest: self.hasher.finish(), checksums: self.checksums.finish(), file })
    }
}
