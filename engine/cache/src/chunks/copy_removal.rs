//! Removes the files of unused large blobs that are also stored as chunks. Each blob was verified
//! when it was split or spliced.
//!
//! 1. Find blobs that were unused for `store.lease` and whose chunks are all present.
//! 2. Remove their files, unless an action or the input cache links them.
//! 3. Mark their chunks as used. They are now evicted in place of the blob, which had no lease.

use super::chunk_list::{CHUNK_BYTES_MAX, StoredList};
use base::{blob_error::BlobError, digest::Digest};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::time::Duration;
use store::{BLOB_PARTS, Store, blob::Result, shard::LiveSettings};

/// The shortest pause between two passes.
const PASS_PAUSE_MIN: Duration = Duration::from_secs(2);
/// Blobs whose chunks are looked up concurrently.
const LOOKUPS_MAX: usize = 32;

/// Removes copies until the store has stopped. Has to run on a tokio runtime.
pub(crate) async fn remove_unused_copies(store: Store, settings: LiveSettings) {
    loop {
        // Runs more often than compression, which would waste work on these blobs.
        let lease = settings.leases().lease;
        let pause = Duration::from_secs(u64::from(lease)) / 2;
        tokio::time::sleep(pause.max(PASS_PAUSE_MIN)).await;
        match remove_once(&store, lease).await {
            Err(BlobError::Stopped) => return,
            // The next pass tries again.
            Err(error) => tracing::debug!(%error, "copies of chunked blobs stay for now"),
            Ok(()) => {}
        }
    }
}

pub(super) async fn remove_once(store: &Store, lease_seconds: u32) -> Result<()> {
    // Checking a chunk must not count as a use.
    let background = &store.for_background();
    for part in 0..BLOB_PARTS {
        let mut blobs = store.list_blobs(0..store.shards(), part..part + 1).await?;
        blobs.retain(|(blob, unused)| blob.size() > CHUNK_BYTES_MAX && *unused >= lease_seconds);
        let lookups: Vec<_> =
            blobs.into_iter().map(|(blob, _)| find_complete(background, blob)).collect();
        let lookups = stream::iter(lookups).buffered(LOOKUPS_MAX);
        let lists: Vec<Option<StoredList>> = lookups.try_collect().await?;
        let lists: Vec<StoredList> = lists.into_iter().flatten().collect();
        if lists.is_empty() {
            continue;
        }
        let blobs = lists.iter().map(|list| list.blob).collect();
        let removed = store.remove_unused_copies(blobs).await?;
        for list in lists.iter().filter(|list| removed.contains(&list.blob)) {
            list.renew(store).await?;
        }
    }
    Ok(())
}

/// The list of a blob whose chunks are all there.
async fn find_complete(store: &Store, blob: Digest) -> Result<Option<StoredList>> {
    match StoredList::find(store, blob).await? {
        Some(list) if list.blob == blob && list.is_complete(store).await? => Ok(Some(list)),
        _ => Ok(None),
    }
}
