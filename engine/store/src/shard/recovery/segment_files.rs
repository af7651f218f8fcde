//! Reads the segments at startup.
//!
//! 1. Survey each segment: how many records its footer lists, and which shard owns the first one.
//! 2. If the index of all records would be far too large for the memory, remove the oldest
//!    segments. Eviction needs the index, so the node could otherwise never start again.
//! 3. The thread of that shard reads the footer. A segment without one, or with records that may be
//!    unsynced, is scanned record by record and sealed.
//! 4. Give each record to the shard that owns it. That is another one only after the number of
//!    shards has changed.

use crate::shard::{
    RecoveredShard, StoreLayout,
    index::{
        action_result_index::ActionResultEntry,
        blob_entry::{BLOB_ENTRY_MEMORY_BYTES, BlobEntry},
    },
    recovery::recover::{Recovery, remove_file},
    segments::{
        format::{self, HEADER_BYTES, RECORD_HEADER_BYTES, RecordEntry, RecordKind},
        read_segment::{Listing, footer_start, read_segment},
        segment_set::{SegmentFile, ShardSegment},
    },
};
use runtime::device::is_unreadable;
use rustix::fs::Advice;
use std::{io, sync::atomic::Ordering};

/// A start may exceed the limit of the index by this part of it, which eviction then removes.
const INDEX_EXCESS_DIVISOR: u64 = 4;

/// What is known of a segment before its records are read.
pub(super) struct SurveyedSegment {
    pub(super) id: u32,
    length: u64,
    /// 0 without a footer.
    records: usize,
    /// The shard whose thread reads it.
    reader: usize,
}

impl Recovery<'_> {
    /// All segments, oldest first.
    pub(super) fn survey_segments(&self) -> io::Result<Vec<SurveyedSegment>> {
        let mut ids: Vec<(u32, u64)> = Vec::new();
        self.files.list_directory(&self.context.layout.segments_directory(), &mut |listed| {
            let id = listed.name.to_str().and_then(StoreLayout::parse_segment_name);
            ids.extend(id.map(|id| (id, listed.length)));
            Ok(())
        })?;
        ids.sort_unstable();
        let surveyed = self.on_threads(1, |shard, _| {
            let own = ids.iter().skip(shard).step_by(self.shard_count());
            let survey = |&(id, length)| {
                self.progress.count_found_segment();
                match self.survey(id, length) {
                    Err(error) if is_unreadable(&error) => {
                        Ok(SurveyedSegment { id, length, records: 0, reader: 0 })
                    }
                    surveyed => self.naming_segment(id, surveyed),
                }
            };
            own.map(survey).collect::<io::Result<Vec<_>>>()
        })?;
        let mut segments: Vec<SurveyedSegment> = surveyed.into_iter().flatten().collect();
        segments.sort_unstable_by_key(|segment| segment.id);
        Ok(segments)
    }

    fn survey(&self, id: u32, length: u64) -> io::Result<SurveyedSegment> {
        let file = self.files.open(&self.context.layout.segment_path(id))?;
        if self.may_be_unsynced(id) {
            file.advise(0, Advice::DontNeed);
        }
        let start = footer_start(&file, length)?;
        match start {
            Some(start) => file.advise(start, Advice::WillNeed),
            // The last sync may have failed: read what the disk has.
            None => file.advise(0, Advice::DontNeed),
        }
        let mut first = [0; RECORD_HEADER_BYTES];
        if length >= (HEADER_BYTES + RECORD_HEADER_BYTES) as u64 {
            file.read_exact_at(&mut first, HEADER_BYTES as u64)?;
        }
        Ok(SurveyedSegment {
            id,
            length,
            records: start.map_or(0, |start| format::footer_records_max(start, length)),
            reader: self.owner_of(&format::unchecked_hash(&first)),
        })
    }

    /// The order is that of the log, so no older result of an action outlives a newer one.
    pub(super) fn remove_segments_beyond_memory(
        &self,
        segments: &mut Vec<SurveyedSegment>,
    ) -> io::Result<()> {
        let limit = self.plan.index_bytes_max;
        let records_max =
            limit.saturating_add(limit / INDEX_EXCESS_DIVISOR) / BLOB_ENTRY_MEMORY_BYTES;
        let mut records: u64 = 0;
        let fits = |segment: &&SurveyedSegment| {
            records += segment.records as u64;
            records <= records_max
        };
        let removed = segments.len() - segments.iter().rev().take_while(fits).count();
        if removed > 0 {
            tracing::warn!(
                segments = removed,
                index_bytes_max = limit,
                "evicting the oldest segments: the node has too little memory for their index \
                 (limits.memory_bytes_max)"
            );
        }
        for old in segments.drain(..removed) {
            match self.files.unlink(&self.context.layout.segment_path(old.id)) {
                Err(error) if is_unreadable(&error) => self.distrust_results_up_to(old.id),
                removed => removed?,
            }
        }
        Ok(())
    }

    fn distrust_results_up_to(&self, segment: u32) {
        self.after_damage.fetch_max(segment + 1, Ordering::Relaxed);
    }

    /// Reads those of the segments that the survey has given to `shard`.
    pub(super) fn read_segments(&self, shard: usize, all: &[SurveyedSegment]) -> io::Result<()> {
        // The index would otherwise be rebuilt several times while it grows. The records may
        // be action results, which need the other half of the memory.
        let records: usize = all.iter().map(|segment| segment.records).sum();
        let blobs_max = self.plan.index_bytes_max / 2 / BLOB_ENTRY_MEMORY_BYTES;
        self.lock(shard).index.reserve(records.min(blobs_max as usize) / self.shard_count());
        for segment in all.iter().filter(|segment| segment.reader == shard) {
            self.naming_segment(segment.id, self.add_segment(segment))?;
            self.progress.count_segment();
        }
        Ok(())
    }

    /// The records of a segment, its length afterwards, and when it was last written.
    fn read_segment(&self, id: u32) -> io::Result<((Vec<RecordEntry>, Listing), u64, u32)> {
        let path = self.context.layout.segment_path(id);
        let file = self.files.open(&path)?;
        let (length, written) = (file.length()?, self.clock_time(file.mtime()?));
        let listed = read_segment(self.files, &path, (&file, length), self.may_be_unsynced(id))?;
        Ok((listed, file.length()?, written))
    }

    fn add_segment(&self, &SurveyedSegment { id, length, .. }: &SurveyedSegment) -> io::Result<()> {
        let path = self.context.layout.segment_path(id);
        let ((mut records, listing), length, written) = match self.read_segment(id) {
            Err(error) if is_unreadable(&error) => ((Vec::new(), Listing::Incomplete), length, 1),
            read => read?,
        };
        if listing == Listing::Incomplete {
            self.distrust_results_up_to(id);
        } else if records.is_empty() && length <= HEADER_BYTES as u64 {
            return remove_file(self.files, &path);
        }
        // Header and footer count for the first owner, an empty segment for the first shard.
        let mut overhead = length.saturating_sub(record_bytes(&records));
        let file = SegmentFile::new(path);
        let mut assign = |owner: usize, records: &[RecordEntry]| {
            let bytes = record_bytes(records) + std::mem::take(&mut overhead);
            let mut shard = self.lock(owner);
            shard.usage.add_bytes(owner, bytes);
            shard.segments.insert(id, ShardSegment::new(&file, bytes));
            for record in records {
                add_record(&mut shard, id, record, written, listing);
            }
        };
        if records.is_empty() {
            assign(0, &[]);
        }
        records.sort_unstable_by_key(|record| self.owner_of(&record.hash));
        for owned in records.chunk_by(|a, b| self.owner_of(&a.hash) == self.owner_of(&b.hash)) {
            assign(self.owner_of(&owned[0].hash), owned);
        }
        Ok(())
    }

    fn may_be_unsynced(&self, id: u32) -> bool {
        self.unsynced.is_some_and(|unsynced| id >= unsynced.first_segment)
    }

    /// Adds the path of a segment to an error.
    fn naming_segment<T>(&self, id: u32, outcome: io::Result<T>) -> io::Result<T> {
        outcome.map_err(|error| {
            let path = self.context.layout.segment_path(id);
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        })
    }
}

fn record_bytes(records: &[RecordEntry]) -> u64 {
    records.iter().map(|record| format::record_bytes(record.length)).sum()
}

/// Adds a record of the segment `id`, which was last written at the time `written`.
fn add_record(
    shard: &mut RecoveredShard,
    id: u32,
    record: &RecordEntry,
    written: u32,
    listing: Listing,
) {
    let location = record.location_in(id);
    let used = written.saturating_sub(record.unused.seconds()).max(1);
    match record.kind {
        RecordKind::Blob => {
            let digest = record.digest();
            let blob = BlobEntry::in_segment(&digest, location, false)
                .with_payload(record.length, record.packed_size.is_some())
                .with_last_use(used);
            shard.index.insert_recovered(&digest, blob);
        }
        RecordKind::ActionResult if !shard.result_floors.allow(&record.hash, id) => {}
        RecordKind::ActionResult => {
            let length = u32::try_from(record.length).unwrap_or(u32::MAX);
            let result = ActionResultEntry::new(record.hash, location, length, used);
            if let Some(superseded) = shard.action_results.insert_recovered(result)
                && let Some(segment) = shard.segments.get_mut(&superseded)
            {
                segment.superseded_results += 1;
            }
            // Unlike a blob, a result can't be verified by its hash.
            let results = &mut shard.action_results;
            if listing == Listing::Unverified
                && results.get_mut(&record.hash).is_some_and(|latest| latest.location == location)
            {
                results.hide(&record.hash);
            }
        }
    }
}
