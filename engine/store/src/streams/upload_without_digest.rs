//! An upload whose client does not say the digest beforehand, as over HTTP. Only the digest tells
//! which shard owns the blob, so the bytes go to a file without a name and are hashed on the way;
//! at the end the owner links the file.

use crate::{
    blob::{HashedFile, Result},
    shard::disk_layout::MODE_PLAIN,
    streams::unnamed_file_writer::UnnamedFileWriter,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction, Hasher},
};
use runtime::Env;
use std::{path::PathBuf, rc::Rc};

/// An upload without a digest. If it is dropped before its end, it leaves nothing.
pub struct UploadWithoutDigest {
    env: Rc<Env>,
    file: UnnamedFileWriter,
    hasher: Hasher,
    size_max: u64,
}

impl UploadWithoutDigest {
    /// Starts an upload of at most `size_max` bytes, which gets a digest by `function`, in
    /// `directory`, which is on the disk of `env`.
    pub async fn open(
        env: Rc<Env>,
        directory: PathBuf,
        function: DigestFunction,
        size_max: u64,
    ) -> Result<Self> {
        let file = env.disk.create_unnamed_file(directory).await?;
        let file = UnnamedFileWriter::new(env.clone(), file);
        Ok(Self { env, file, hasher: Hasher::new(function), size_max })
    }

    /// Takes the next bytes.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let size = self.hasher.size() + bytes.len() as u64;
        if size > self.size_max {
            return Err(BlobError::TooLarge { size, size_max: self.size_max });
        }
        self.hasher.update(bytes);
        self.file.write(bytes).await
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
    pub async fn finish(self) -> Result<HashedFile> {
        let (file, checksums) = self.file.finish().await?;
        let file = self.env.disk.finish_unnamed_file(file, MODE_PLAIN).await?;
        Ok(HashedFile { digest: self.hasher.finish(), checksums, file })
    }
}
