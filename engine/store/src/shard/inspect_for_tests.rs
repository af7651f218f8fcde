//! What tests can see of a shard from outside.

use crate::{
    blob::{BlobLocation, LinkSource, Result},
    shard::{Shard, SpaceUsage, index::blob_index::INDEX_PARTS},
};
use base::digest::Digest;
use bytes::Bytes;
use futures_util::future::join_all;

impl Shard {
    /// The digests of absent blobs. Renews the leases of the others.
    pub(crate) fn find_missing(&self, mut digests: Vec<Digest>) -> Vec<Digest> {
        self.retain_missing(&mut digests);
        digests
    }

    /// The bytes of several blobs, read as a batch is.
    pub(crate) async fn read_many(&self, digests: Vec<Digest>) -> Vec<Result<Bytes>> {
        let cached = self.read_many_cached(&digests).into_iter().zip(digests);
        let read = cached.map(|(answer, digest)| async move {
            match answer {
                Some(answer) => answer,
                None => self.read(digest, u64::MAX).await,
            }
        });
        join_all(read).await
    }

    /// The files of these blobs.
    pub(crate) async fn prepare_links(&self, digests: Vec<Digest>) -> Result<Vec<LinkSource>> {
        let mut links = Vec::new();
        for digest in digests {
            links.push(self.link_source(digest).await?);
        }
        Ok(links)
    }

    /// Every location of every blob; for a record its segment.
    pub(crate) fn blob_locations(&self) -> Vec<(Digest, BlobLocation, Option<u32>)> {
        let index = self.index.borrow();
        let entries = (0..INDEX_PARTS).flat_map(|part| index.part(part));
        let locations = entries.flat_map(|entry| {
            let segment = entry.record_location().map(|place| place.segment);
            let has = move |location: &BlobLocation| entry.is_in(*location);
            let locations = BlobLocation::ALL.into_iter().filter(has);
            locations.map(move |location| {
                (entry.digest(), location, segment.filter(|_| location == BlobLocation::Segment))
            })
        });
        locations.collect()
    }

    /// Grows with each failed sync.
    pub(crate) fn failure_epoch(&self) -> u64 {
        self.sync_state.failure_epoch()
    }

    /// Writes that a power failure would lose, and evictions during a lease. [`Shard::counts`] has
    /// both, but is too slow to be called after every step of a simulation.
    pub(crate) fn unsynced_writes_and_broken_leases(&self) -> (u64, u64) {
        (self.unsynced_writes(), self.evictions.get().leases_broken)
    }

    /// What all shards use and may keep.
    pub(crate) fn usage(&self) -> SpaceUsage {
        self.space.usage()
    }
}
