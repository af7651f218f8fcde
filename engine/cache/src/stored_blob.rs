//! Reads the files of stored blobs on a tokio runtime.

use base::{blob_error::BlobError, digest::Digest, limits::BLOB_READ_BYTES, tier::BlobStream};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use runtime::file_system::File;
use std::{io::ErrorKind, sync::Arc};
use store::{
    Store,
    blob::{BlobContent, Result},
};

/// Streams a blob of this node. Files are read on the runtime's blocking threads.
pub(crate) async fn stream_stored_blob(store: &Store, digest: Digest) -> Result<BlobStream> {
    let file = match store.get(digest).await? {
        BlobContent::Bytes(bytes) => return Ok(stream::iter([Ok(bytes)]).boxed()),
        BlobContent::File(file) => file,
    };
    let pieces = stream::try_unfold((store.clone(), file, 0_u64), |state| async move {
        let (store, file, offset) = state;
        let rest = file.digest.size() - offset;
        if rest == 0 {
            return Ok(None);
        }
        let length = usize::try_from(rest).unwrap_or(usize::MAX).min(BLOB_READ_BYTES);
        let piece = match read_piece(file.file.clone(), offset, length).await {
            // The file was cut off, or compressed content is damaged.
            Err(BlobError::Disk(error)) if error.kind() == ErrorKind::UnexpectedEof => None,
            read => Some(read?),
        };
        // Without checksums the upstream finds the damage.
        let is_right = |piece: &Bytes| {
            file.checksums.as_ref().is_none_or(|known| known.matches(offset, piece))
        };
        let Some(piece) = piece.filter(is_right) else {
            store.verify_file(&file).await?;
            return Err(BlobError::NotFound(file.digest));
        };
        Ok(Some((piece, (store, file, offset + length as u64))))
    });
    Ok(pieces.boxed())
}

/// Reads a part of a file on one of the runtime's blocking threads.
pub(crate) async fn read_piece(file: Arc<File>, offset: u64, length: usize) -> Result<Bytes> {
    let read = tokio::task::spawn_blocking(move || {
        let mut piece = vec![0; length];
        file.read_exact_at(&mut piece, offset)?;
        Ok(Bytes::from(piece))
    });
    match read.await {
        Ok(read) => read.map_err(|error: std::io::Error| error.into()),
        // The runtime is shutting down.
        Err(_) => Err(BlobError::Stopped),
    }
}
