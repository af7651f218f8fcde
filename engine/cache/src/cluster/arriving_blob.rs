//! Streams a large blob to another node while a client uploads it to this one. The bytes come from
//! the store's latest buffers, or else from its file, so that a slow node does not slow down the
//! client.

use crate::stored_blob::read_piece;
use base::{blob_error::BlobError, digest::Digest, limits::BLOB_READ_BYTES, tier::BlobStream};
use futures_util::stream::{self, StreamExt};
use store::{
    Store,
    blob::{BlobContent, FillProgress},
};
use tokio::sync::watch;

/// The pieces of a blob as they arrive. The last one comes only after the whole blob has matched
/// its digest.
pub(super) fn stream_arriving_blob(
    store: Store,
    digest: Digest,
    progress: watch::Receiver<FillProgress>,
) -> BlobStream {
    let pieces = stream::try_unfold((store, progress, 0), move |(store, mut progress, offset)| {
        async move {
            if offset == digest.size() {
                return Ok(None);
            }
            let end = digest.size().min(offset + BLOB_READ_BYTES as u64);
            let has_arrived = |progress: &FillProgress| {
                let is_readable = (progress.file.is_some() && end <= progress.written_bytes)
                    || progress.recent_piece(offset..end).is_some();
                progress.outcome.is_some() || (is_readable && end < digest.size())
            };
            let (outcome, recent, file) = {
                let reached = progress.wait_for(has_arrived).await;
                // The store has stopped.
                let reached = reached.map_err(|_| BlobError::Incomplete(digest))?;
                (reached.outcome.clone(), reached.recent_piece(offset..end), reached.file.clone())
            };
            outcome.transpose()?;
            if let Some(piece) = recent {
                let end = offset + piece.len() as u64;
                return Ok(Some((piece, (store, progress, end))));
            }
            let file = if let Some(file) = file {
                file
            } else {
                // No reader followed the upload when it began.
                let stored = store.get(digest).await?;
                match stored {
                    BlobContent::File(stored) => stored.file,
                    BlobContent::Bytes(bytes) => {
                        return Ok(Some((bytes, (store, progress, digest.size()))));
                    }
                }
            };
            let length = usize::try_from(end - offset).unwrap_or(BLOB_READ_BYTES);
            let piece = read_piece(file, offset, length).await?;
            Ok(Some((piece, (store, progress, end))))
        }
    });
    pieces.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures_util::{FutureExt, TryStreamExt};
    use runtime::file_system::FileSystem;
    use std::{io::Write as _, sync::Arc};

    #[tokio::test]
    async fn pieces_come_as_they_are_written_and_the_last_one_after_the_check() {
        let bytes = Bytes::from(vec![7; 2 * BLOB_READ_BYTES + 9]);
        let digest = Digest::of(&bytes);
        let mut written = tempfile::NamedTempFile::new().unwrap();
        written.write_all(&bytes).unwrap();
        let file = Arc::new(FileSystem::real().open(written.path()).unwrap());
        for (outcome, expected) in
            [(Ok(()), Some(bytes.clone())), (Err(BlobError::Mismatch(digest)), None)]
        {
            let (sender, progress) = watch::channel(FillProgress::default());
            let store = Store::new(1, &base::limits::Limits::FOR_TESTS).0;
            let mut pieces = stream_arriving_blob(store, digest, progress);
            let first_bytes = BLOB_READ_BYTES as u64;
            sender.send_modify(|progress| {
                (progress.file, progress.written_bytes) = (Some(file.clone()), first_bytes);
            });
            let first = pieces.next().await.unwrap().unwrap();
            assert_eq!(first.len(), BLOB_READ_BYTES);
            // All bytes have arrived, but are not verified yet.
            sender.send_modify(|progress| progress.written_bytes = digest.size());
            let second = pieces.next().await.unwrap().unwrap();
            assert!(pieces.next().now_or_never().is_none());
            sender.send_modify(|progress| progress.outcome = Some(outcome));
            let rest: Result<Vec<Bytes>, _> = pieces.try_collect().await;
            let whole = rest.ok().map(|rest| [first, second, rest.concat().into()].concat());
            assert_eq!(whole.map(Bytes::from), expected);
        }
    }
}
