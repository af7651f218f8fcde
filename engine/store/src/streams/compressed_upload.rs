//! Writes a client's compressed bytes to a separate file. Meanwhile, the blob itself is
//! decompressed, hashed and stored like any other. `shard/files/compressed_uploads.rs` describes
//! what happens to the two files.

use crate::{
    blob::Result,
    handle::Store,
    shard::files::{compressed_uploads::UploadedStream, compression::saves_enough},
    streams::unnamed_file_writer::UnnamedFileWriter,
};
use base::{blob_error::BlobError, checksums::BlockChecksummer, digest::Digest};
use runtime::{Env, compressed_file::stream_table};
use std::rc::Rc;

/// The compressed bytes of a blob that is being uploaded. If this is dropped before its end, it
/// leaves nothing.
pub struct CompressedUpload {
    store: Store,
    env: Rc<Env>,
    digest: Digest,
    file: UnnamedFileWriter,
    length: u64,
    /// The failure epoch of the owner before the first byte was written.
    epoch: u64,
}

impl CompressedUpload {
    /// Starts to keep what comes compressed; `None` if the store does not want it.
    pub async fn open(store: &Store, env: &Rc<Env>, digest: Digest) -> Result<Option<Self>> {
        let Some((file, epoch)) = store.start_compressed_upload(digest).await? else {
            return Ok(None);
        };
        let file = UnnamedFileWriter::new(env.clone(), file);
        let (store, env) = (store.clone(), env.clone());
        Ok(Some(Self { store, env, digest, file, length: 0, epoch }))
    }

    /// Takes the next bytes as they came.
    ///
    /// # Errors
    /// `TooLarge` if they save too little; `Disk`, `Full`.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.length += bytes.len() as u64;
        if !saves_enough(self.digest.size(), self.length) {
            let (size, size_max) = (self.length, self.digest.size());
            return Err(BlobError::TooLarge { size, size_max });
        }
        self.file.write(bytes).await
    }

    /// Has the store keep the bytes. The caller has stored the blob, and every decoder gets exactly
    /// that blob from them.
    pub async fn finish(self) -> Result<()> {
        let Self { store, env, digest, file, length, epoch } = self;
        let (file, checksums) = file.finish().await?;
        let table = stream_table(digest.size(), &checksums);
        let file_bytes = length + table.len() as u64;
        let (pieces, checksums) = (vec![table.into()], BlockChecksummer::default());
        env.disk.write_unnamed_file(&file, pieces, length, checksums).await?;
        store.adopt_compressed_upload(digest, UploadedStream { file, file_bytes, epoch }).await
    }
}
