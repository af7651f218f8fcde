//! Recovers from a failed sync.
//!
//! After a sync has failed, the kernel marks the unwritten pages clean and may drop them at any
//! time. Reads still return them from the page cache, and the next sync succeeds without writing
//! them. So nothing that is unsynced can be trusted:
//!
//! 1. Abandon the active segment: later records go to a new one.
//! 2. Raise the failure epoch. Reads and writes that are under way notice it; blobs count as
//!    unverified.
//! 3. Remove the unsynced files from the index and from the disk.
//! 4. Drop the page cache of the open segments, so that reads return what the disk has.
//! 5. Read the abandoned segments and forget the records that the next start would not find.
//! 6. If an action result is lost, go back to the older one that the next start would find.
//! 7. Raise the epoch again: from here on, reads can be trusted once they are verified.

use crate::{
    blob::BlobLocation,
    shard::{
        Shard,
        index::{action_result_index::ActionResultEntry, blob_index::INDEX_PARTS},
        segments::{
            format::{RecordEntry, RecordKind, RecordLocation},
            read_segment::{read_records, scan_record_payloads},
        },
    },
};
use base::digest::{Digest, HASH_BYTES};
use futures_lite::future::yield_now;
use rustix::fs::Advice;
use std::{
    collections::{HashMap, HashSet},
    io,
    ops::Range,
};

impl Shard {
    /// Recovers from a failed sync. Unsynced records are in the segment `first` and later ones.
    pub(crate) async fn recover_from_failed_sync(&self, first: u32) {
        let abandoned = first..self.segments.abandon_active_segment();
        self.mark_all_unverified();
        let lost = self.sync_state.take_unsynced_files();
        lost.iter().for_each(|(digest, location)| self.forget_unsynced_file(digest, *location));
        self.env.disk.drop_page_cache(self.segments.set.open_files()).await;
        for (digest, location) in lost {
            self.remove_unsynced_file(digest, location).await;
        }
        self.check_unsynced_records(abandoned).await;
        // What was verified since step 2 may have come from the page cache.
        self.mark_all_unverified();
    }

    /// Has everything that was read so far verified again before it is served.
    fn mark_all_unverified(&self) {
        self.sync_state.advance_failure_epoch();
        self.index.borrow_mut().clear_all_verified();
        self.hot_records.clear();
    }

    /// Removes a file that may be lost from the index.
    fn forget_unsynced_file(&self, digest: &Digest, location: BlobLocation) {
        let mut index = self.index.borrow_mut();
        let entry = index.get(digest).filter(|entry| entry.is_in(location));
        let Some(entry) = entry else { return };
        self.core.lost_blobs.add();
        self.space.sub_file(entry.file_bytes(location));
        index.remove_location(digest, location);
    }

    /// Removes the name, too, so that the next start does not find the file.
    async fn remove_unsynced_file(&self, digest: Digest, location: BlobLocation) {
        let _alone = self.name_locks.lock_to_remove(digest.hash()).await;
        if self.index.borrow().get(&digest).is_some_and(|entry| entry.is_in(location)) {
            // A new file has the name by now.
            return;
        }
        let path = self.context.layout.blob_path(&digest, location);
        if let Err(error) = self.env.disk.remove_name(path).await {
            tracing::error!(%digest, %error, "can't remove a blob after a failed sync");
        }
    }

    /// Reads the abandoned segments and forgets the records that are not on the disk, or that the
    /// next start would not find there.
    async fn check_unsynced_records(&self, abandoned: Range<u32>) {
        let mut lost = Vec::new();
        for id in self.segments.set.ids_in(abandoned.clone()) {
            let Some(records) = self.records_on_disk(id, true).await else { continue };
            let found = records.iter().map(|one| (one.kind, one.hash, one.offset)).collect();
            lost.extend(self.forget_records_not_on_disk(id, &found).await);
        }
        if !lost.is_empty() {
            self.restore_older_results(lost, abandoned).await;
        }
    }

    /// The records that the next start would find in a segment; `None` if it can't be read.
    /// `unsealed` reads all records even if there is a footer.
    async fn records_on_disk(&self, id: u32, unsealed: bool) -> Option<Vec<RecordEntry>> {
        let path = self.context.layout.segment_path(id);
        let records = async {
            let Some(segment) = self.segments.open(id).await? else { return Ok(Vec::new()) };
            let path = path.clone();
            let read = move || match unsealed {
                true => {
                    segment.file.advise(0, Advice::DontNeed);
                    scan_record_payloads(&path, &segment.file)
                }
                false => read_records(&path, &segment.file),
            };
            self.env.disk.run_blocking(read).await
        };
        match records.await {
            Ok(records) => Some(records),
            // The next start ignores a segment with a damaged header.
            Err(error) if is_damage(&error) => Some(Vec::new()),
            Err(error) => {
                let segment = path.display();
                tracing::error!(%segment, %error, "the segment can't be read after a failed sync");
                None
            }
        }
    }

    /// Forgets the blobs whose records are not among `found`. Returns the action results for which
    /// that is true.
    async fn forget_records_not_on_disk(
        &self,
        id: u32,
        found: &HashSet<(RecordKind, [u8; HASH_BYTES], u32)>,
    ) -> Vec<([u8; HASH_BYTES], RecordLocation)> {
        let is_lost = |kind, hash: &[u8; HASH_BYTES], location: RecordLocation| {
            location.segment == id && !found.contains(&(kind, *hash, location.offset))
        };
        let mut results = Vec::new();
        for part in 0..INDEX_PARTS {
            let blobs: Vec<_> = {
                let index = self.index.borrow();
                let records =
                    index.part(part).filter_map(|one| Some((one.digest(), one.record_location()?)));
                records
                    .filter(|(digest, at)| is_lost(RecordKind::Blob, digest.hash(), *at))
                    .collect()
            };
            blobs
                .iter()
                .for_each(|(digest, location)| self.forget_damaged_record(digest, *location));
            {
                let index = self.action_results.borrow();
                let records = index.part(part).map(|result| (result.key, result.location));
                results.extend(
                    records.filter(|(key, location)| {
                        is_lost(RecordKind::ActionResult, key, *location)
                    }),
                );
            }
            yield_now().await;
        }
        results
    }

    /// Replaces lost action results by the older ones that the next start would find. They must be
    /// in the index: compaction could otherwise remove the segment with the latest of them first,
    /// and an even older result would come back.
    async fn restore_older_results(
        &self,
        lost: Vec<([u8; HASH_BYTES], RecordLocation)>,
        abandoned: Range<u32>,
    ) {
        let lost: HashMap<_, _> = lost.into_iter().collect();
        let mut older: HashMap<_, Vec<ActionResultEntry>> = HashMap::new();
        // A segment that can't be read may have newer results than those that are found.
        let mut is_certain = true;
        for id in self.segments.set.ids_in(0..u32::MAX) {
            let records = self.records_on_disk(id, abandoned.contains(&id)).await;
            is_certain &= records.is_some();
            let records = records.unwrap_or_default();
            let results = records.iter().filter(|one| one.kind == RecordKind::ActionResult);
            let floors = self.result_floors.borrow();
            for record in
                results.filter(|one| lost.contains_key(&one.hash) && floors.allow(&one.hash, id))
            {
                let length = u32::try_from(record.length).unwrap_or(u32::MAX);
                let current = self.env.clock.seconds();
                let result =
                    ActionResultEntry::new(record.hash, record.location_in(id), length, current);
                older.entry(record.hash).or_default().push(result);
            }
        }
        let mut results = self.action_results.borrow_mut();
        for (key, location) in lost {
            let older = older.remove(&key).unwrap_or_default();
            tracing::error!(
                segment = location.segment,
                left = older.len(),
                "a failed sync lost an action result"
            );
            match results.get_mut(&key).filter(|current| current.location != location) {
                // The client has stored a new result meanwhile.
                Some(current) => older.iter().for_each(|one| {
                    current.superseded = current.superseded.with_segment(one.location.segment);
                }),
                None => {
                    // A key that has moved to another disk meanwhile stays absent.
                    if !results.remove(&key) {
                        continue;
                    }
                    for one in older {
                        // `insert` returns the superseded segment, which is already counted.
                        let _ = results.insert(one);
                    }
                    if !is_certain {
                        results.hide(&key);
                    }
                }
            }
        }
    }
}

/// Whether the bytes of a segment are damaged or missing.
fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}
