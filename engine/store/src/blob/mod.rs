//! The store's blob types: a blob's bytes or open file, its location, and errors.

pub(crate) mod hash_queue;
pub mod source;

pub use crate::blob::source::{BlobSource, FillProgress};

use base::{blob_error::BlobError, checksums::BlockChecksums, digest::Digest};
use bytes::Bytes;
use runtime::file_system::File;
use std::{path::PathBuf, sync::Arc};

/// The result of a request to the store.
pub type Result<T> = std::result::Result<T, BlobError>;

/// A blob as the store hands it out. Both variants cross between threads without a copy.
#[derive(Clone, Debug)]
pub enum BlobContent {
    /// All bytes of a small blob, already verified.
    Bytes(Bytes),
    /// The open file of a large blob, which the caller reads.
    File(OpenBlobFile),
}

/// The open file of a large blob. It stays readable while this value lives, even after eviction.
#[derive(Clone, Debug)]
pub struct OpenBlobFile {
    /// The file; the blob begins at its first byte.
    pub file: Arc<File>,
    /// The digest of the blob.
    pub digest: Digest,
    /// Which of the blob's files this is.
    pub location: BlobLocation,
    /// What the reader compares each block with. `None` if the file was not hashed since the node
    /// started: the reader hashes it before it sends the last byte.
    pub checksums: Option<BlockChecksums>,
}

/// A file that is closed for writing and can become a blob without a copy.
#[derive(Debug)]
pub struct HashedFile {
    /// The digest of its content.
    pub digest: Digest,
    /// The checksums of its blocks.
    pub checksums: BlockChecksums,
    /// The file, with mode 0644 or 0755.
    pub file: File,
}

/// A place where the store keeps a blob. A blob can be in several, and each is verified by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobLocation {
    /// A record in a segment.
    Segment,
    /// A file with mode 0644.
    PlainFile,
    /// A file with mode 0755, for actions that execute the blob.
    ExecutableFile,
    /// A compressed file. A blob that has one has no record.
    CompressedFile,
}

impl BlobLocation {
    /// All locations, the cheapest to read first.
    pub(crate) const ALL: [Self; 4] =
        [Self::Segment, Self::PlainFile, Self::ExecutableFile, Self::CompressedFile];

    /// Those that are files of the blob alone.
    pub(crate) const FILES: [Self; 3] =
        [Self::PlainFile, Self::ExecutableFile, Self::CompressedFile];

    /// Those that actions can link.
    pub(crate) const LINKED_FILES: [Self; 2] = [Self::PlainFile, Self::ExecutableFile];

    /// The location of a file with or without execute permission.
    pub(crate) const fn of_file(executable: bool) -> Self {
        if executable { Self::ExecutableFile } else { Self::PlainFile }
    }

    /// The bit of this location in a set of locations. Record and compressed file share one.
    pub(crate) const fn bit(self) -> u8 {
        match self {
            Self::Segment | Self::CompressedFile => 1,
            Self::PlainFile => 2,
            Self::ExecutableFile => 4,
        }
    }
}

/// A file of the store that an action's input root may hard-link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkSource {
    /// Path of the file, which exists while the blob's lease runs.
    pub path: PathBuf,
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;
    use std::io;

    #[test]
    fn a_full_disk_or_quota_is_full_and_other_errors_are_disk_errors() {
        for full in [Errno::NOSPC, Errno::DQUOT] {
            assert!(matches!(BlobError::from(io::Error::from(full)), BlobError::Full));
        }
        for other in [Errno::IO, Errno::ROFS, Errno::MLINK, Errno::MFILE] {
            assert!(matches!(BlobError::from(io::Error::from(other)), BlobError::Disk(_)));
        }
    }
}
