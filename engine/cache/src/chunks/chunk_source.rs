//! Reads blobs that this node stores only as chunks. As the first tier, they are reassembled in the
//! store, hashed on the way, and can be read while that happens.

use super::chunk_list::{CHUNK_BYTES_MAX, StoredList};
use crate::{TierConfig, TierHandle};
use async_trait::async_trait;
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream},
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use std::sync::Arc;
use store::Store;

/// Opens the tier. The future must run on the tier thread.
pub(crate) fn open_chunk_source(
    store: Store,
    config: TierConfig,
) -> (TierHandle, impl Future<Output = ()> + Send) {
    TierHandle::new("the store", Arc::new(ChunkSource { store: store.clone() }), store, config)
}

pub(super) struct ChunkSource {
    pub(super) store: Store,
}

impl ChunkSource {
    async fn read_blob(&self, blob: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        let list = StoredList::find_renewed(&self.store, blob)
            .await?
            .filter(|list| list.blob == blob)
            .ok_or(TierError::NotFound)?;
        let (store, mut position) = (self.store.clone(), 0);
        let parts = list.chunks.into_iter().filter_map(move |chunk| {
            let skipped = offset.saturating_sub(position);
            position += chunk.size();
            (skipped < chunk.size()).then_some((chunk, skipped as usize))
        });
        let pieces = stream::iter(parts).then(move |(chunk, skipped)| {
            let store = store.clone();
            async move {
                match store.read(chunk, CHUNK_BYTES_MAX).await {
                    Ok(bytes) => Ok(bytes.slice(skipped..)),
                    // The chunk was corrupt.
                    Err(BlobError::NotFound(_)) => Err(TierError::NotFound),
                    Err(error) => Err(error.into()),
                }
            }
        });
        Ok(pieces.boxed())
    }
}

#[async_trait]
impl Tier for ChunkSource {
    fn name(&self) -> &'static str {
        "chunks"
    }

    fn properties(&self) -> TierProperties {
        TierProperties {
            blob_bytes_min: CHUNK_BYTES_MAX + 1,
            ..TierProperties::new(CHUNK_BYTES_MAX)
        }
    }

    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        Ok(super::find_missing(&self.store, digests).await?)
    }

    async fn read(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        self.read_blob(digest, offset).await
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        // Small blobs are always stored whole.
        Ok(digests.iter().map(|_| Err(TierError::NotFound)).collect())
    }
}
