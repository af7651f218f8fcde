//! Blobs as files on this node: inputs that actions link, and files that become blobs.

use crate::{Cas, stored_blob::read_piece};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
    limits::BLOB_READ_BYTES,
};
use bytes::Bytes;
use runtime::file_system::File;
use std::sync::Arc;
use store::blob::{HashedFile, LinkSource, Result};

impl Cas {
    /// The files of these blobs, for actions to link or copy. The blobs must be on this node
    /// ([`Self::fetch_missing`]).
    pub async fn prepare_links(&self, digests: Vec<Digest>) -> Result<Vec<LinkSource>> {
        self.upstream().inspect(|upstream| upstream.renew(&digests));
        self.store.prepare_links(digests).await
    }

    /// Verifies the file with this hash in hex, and removes it if it is corrupt.
    pub async fn verify_file(
        &self,
        function: DigestFunction,
        hash: &str,
        executable: bool,
    ) -> Result<()> {
        self.store.verify_file_of_hash((function, hash), executable).await
    }

    /// A number that grows when a blob turns out to be damaged. Earlier reads may have been wrong.
    #[must_use]
    pub fn damage_generation(&self) -> u64 {
        self.store.damage_generation()
    }

    /// A number that grows when this node loses a leased blob. Linked inputs are valid until then.
    #[must_use]
    pub fn loss_generation(&self) -> u64 {
        self.store.loss_generation()
    }

    /// Writes a file as a blob, by a hard link instead of a copy. The file must belong to this
    /// process. A handle that reaches other nodes needs a tokio runtime for this.
    pub async fn put_file(&self, file: HashedFile) -> Result<()> {
        self.put_file_with(file, read_piece).await
    }

    /// As [`Self::put_file`]. If this node is full, it forwards the blob, which `read` reads.
    pub(super) async fn put_file_with<F: Future<Output = Result<Bytes>>>(
        &self,
        HashedFile { digest, checksums, file }: HashedFile,
        read: impl Fn(Arc<File>, u64, usize) -> F,
    ) -> Result<()> {
        let spare = self.other_nodes().map(|_| file.duplicate()).transpose()?;
        let write = self.begin_write([digest]);
        let file = match (self.store.adopt_file((digest, checksums), file).await, spare) {
            (Ok(()), _) => return self.publish_write(vec![digest], write).await,
            (Err(BlobError::Full), Some(file)) => Arc::new(file),
            (Err(error), _) => return Err(error),
        };
        drop(write);
        let mut upload = self.upload(None, digest).await?;
        for offset in (0..digest.size()).step_by(BLOB_READ_BYTES) {
            let length = (digest.size() - offset).min(BLOB_READ_BYTES as u64) as usize;
            upload.write(vec![read(file.clone(), offset, length).await?]).await?;
        }
        upload.finish().await
    }
}
