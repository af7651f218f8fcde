//! Reads a compressed blob as stored, for a client that accepts zstd. This costs no more than
//! reading an uncompressed one: each part is compared with its checksum and sent.

use crate::{
    blob::{OpenBlobFile, Result},
    handle::Store,
    streams::blob_reader::damage_error,
};
use base::{blob_error::BlobError, digest::Digest};
use bytes::{Bytes, BytesMut};
use runtime::{Env, device::is_damage, file_system::File};
use std::{rc::Rc, sync::Arc};

/// The zstd frames of a blob, from a position on.
pub struct CompressedReader {
    store: Store,
    env: Rc<Env>,
    blob: OpenBlobFile,
    /// Returns the frames, while `blob` returns their content.
    file: Arc<File>,
    next_part: usize,
    /// The first part, which was read when the blob was opened.
    first: Option<Bytes>,
}

impl CompressedReader {
    /// Opens a blob from `position` on. `None` if the store has no compressed file of it, or if no
    /// decoder can begin there.
    pub async fn open(
        store: &Store,
        env: &Rc<Env>,
        digest: Digest,
        position: u64,
    ) -> Result<Option<Self>> {
        let Some(blob) = store.get_compressed(digest).await? else { return Ok(None) };
        let layout = blob.file.compressed_layout();
        let Some(next_part) = layout.and_then(|layout| layout.first_part(position)) else {
            return Ok(None);
        };
        let file = Arc::new(blob.file.duplicate()?);
        let (store, env) = (store.clone(), env.clone());
        let mut reader = Self { store, env, blob, file, next_part, first: None };
        match reader.read_next(false).await {
            Ok(first) => reader.first = first,
            // The file was damaged and is removed; the blob may have another one.
            Err(BlobError::NotFound(_)) => return Ok(None),
            Err(error) => return Err(error),
        }
        Ok(Some(reader))
    }

    /// The next bytes; `None` after the last.
    ///
    /// # Errors
    /// `Disk`, also if the rest of the blob is damaged.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => self.read_next(true).await,
        }
    }

    /// All that is left. The caller limits the size of the blob.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn read_all(mut self) -> Result<Bytes> {
        let mut all = BytesMut::new();
        while let Some(part) = self.next().await? {
            all.extend_from_slice(&part);
        }
        Ok(all.freeze())
    }

    async fn read_next(&mut self, has_right_parts: bool) -> Result<Option<Bytes>> {
        let layout = self.blob.file.compressed_layout();
        let part = layout.and_then(|layout| Some((layout, layout.part(self.next_part)?)));
        let Some((layout, part)) = part else { return Ok(None) };
        let length = (part.end - part.start) as usize;
        match self.env.disk.read(&self.file, part.start, length).await {
            Ok(bytes) if layout.is_part_intact(self.next_part, &bytes) => {
                self.next_part += 1;
                Ok(Some(bytes))
            }
            Err(error) if !is_damage(&error) => Err(error.into()),
            _ => Err(damage_error(&self.store, &self.blob, has_right_parts).await),
        }
    }
}
