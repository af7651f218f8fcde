//! Compacts a segment: copies the records that stay to the active segment, then removes the file.
//!
//! 1. Read the segment's records. Select those that must stay, because of a lease or a recent use,
//!    and the youngest of the others: up to half of the segment if space is needed.
//! 2. Copy them to the active segment and sync, so that the copies are as durable as the originals.
//!    Unused blobs may be compressed then (`segment_compression.rs`).
//! 3. Point the index to the copies.
//! 4. Evict the other blobs of the segment. Those that were used or leased meanwhile go back to
//!    step 2, at most four times.
//! 5. Remove the segment's file together with the action results that are still in it.
//!
//! Recovery treats an action's last record in the log as its result. So while any segment holds an
//! older result, the latest one must not be removed, or the older one would reappear. `superseded`
//! in the index tracks where older results are.

use crate::{
    blob::{BlobError, BlobLocation, Result},
    shard::{
        Shard,
        eviction::{
            eviction_plan::{EvictionPlan, RecordAges},
            segment_compression::CopiedPayload,
        },
        files::name_locks::RemoveLock,
        segments::{
            format::{
                self, RECORD_HEADER_BYTES, Record, RecordEntry, RecordKind, RecordLocation,
                UnusedTime,
            },
            payload::content_of,
            read_segment::read_records,
            segment_set::{SegmentFile, ShardSegment, SupersededSegments},
            writer::AppendedRecords,
        },
    },
};
use bytes::Bytes;
use futures_lite::future::yield_now;
use futures_util::future::join_all;
use std::sync::Arc;

/// Records that are copied together, in one write of the active segment.
const COPIES_MAX: usize = 128;
/// Bytes of records that are copied together, decompressed: all of them are hashed in one go.
const COPY_BYTES_MAX: u64 = 4 << 20;
/// How often records that were used during the compaction are copied.
const COMPACTION_PASSES_MAX: usize = 4;

/// A segment that is being compacted.
struct SegmentCompaction<'a> {
    id: u32,
    file: Arc<SegmentFile>,
    /// Whether another shard has records in the segment. The file stays then.
    shared: bool,
    records: Vec<RecordEntry>,
    plan: &'a EvictionPlan,
    /// The time at which the compaction began.
    started_at: u32,
}

/// A copied record. For an action result the lock is held until the index points to the copy: the
/// copy of an old result must not follow a new result in the log.
struct RecordCopy<'a> {
    record: RecordEntry,
    copy: AppendedRecords<'a>,
    /// Length of the copy's payload, and whether nobody has to try again to make it smaller.
    payload: (u64, bool),
    _result_lock: Option<RemoveLock<'a>>,
}

/// A record to which the index points.
struct LiveRecord {
    record: RecordEntry,
    age: u32,
    /// The record must be copied.
    must_stay: bool,
    /// The eviction plan keeps the record, if there is room.
    worth_keeping: bool,
}

impl Shard {
    /// Copies the records that stay and removes the segment. After an error the segment stays.
    pub(crate) async fn compact_segment(&self, id: u32, plan: &EvictionPlan) -> Result<()> {
        // Two at a time could each remove the record that the other one relies on.
        let _alone = self.compaction_lock.lock().await;
        let Some((file, shared)) = self.segments.set.file(id) else { return Ok(()) };
        let opened = file.clone();
        let look = move || read_records(&opened.path, &opened.file);
        let records = self.env.disk.run_blocking(look).await?;
        let started_at = self.env.clock.seconds();
        let compaction = SegmentCompaction { id, file, shared, records, plan, started_at };
        let mut records = self.select_records_to_copy(&compaction).await;
        for _ in 0..COMPACTION_PASSES_MAX {
            let epoch = self.sync_state.failure_epoch();
            let (copies, copied) = self.copy_records(&compaction, &records).await;
            // Files that were created from records must be durable, too, before the records go.
            if !self.sync_writes().await || self.sync_state.failure_epoch() != epoch {
                copies
                    .iter()
                    .for_each(|one| self.note_superseded_copy(&one.record, one.copy.location));
                return Err(std::io::Error::other("can't sync the compacted records").into());
            }
            self.switch_to_copies(&compaction, copies);
            if copied.is_err() {
                self.note_superseded_results(&compaction);
                return copied;
            }
            records = self.evict_remaining_blobs(&compaction).await;
            if records.is_empty() {
                records = self.results_still_to_copy(&compaction);
            }
            if records.is_empty() {
                return self.remove_segment(&compaction).await;
            }
        }
        self.note_superseded_results(&compaction);
        Ok(())
    }

    /// The records that must stay, and the most recently used of the others. Those may fill half of
    /// the segment, or all of it if the plan is selective.
    async fn select_records_to_copy(&self, compaction: &SegmentCompaction<'_>) -> Vec<RecordEntry> {
        let (mut live, mut ages, mut all) = (Vec::new(), RecordAges::new(), 0);
        for records in compaction.records.chunks(COPIES_MAX) {
            for record in records {
                let bytes = format::record_bytes(record.length);
                all += bytes;
                let Some(one) = self.live_record(compaction, record) else { continue };
                if one.must_stay || one.worth_keeping {
                    // Records that must stay take the room first.
                    ages.add(if one.must_stay { 0 } else { one.age }, bytes);
                    live.push(one);
                }
            }
            yield_now().await;
        }
        let fits = ages.youngest(if compaction.plan.is_selective() { all } else { all / 2 });
        live.retain(|live| live.must_stay || fits(live.age));
        live.into_iter().map(|live| live.record).collect()
    }

    /// Evicts the blobs that were not copied. Returns those that were used or leased meanwhile.
    async fn evict_remaining_blobs(&self, compaction: &SegmentCompaction<'_>) -> Vec<RecordEntry> {
        let mut late = Vec::new();
        for records in compaction.records.chunks(COPIES_MAX) {
            // A file that was created since the last sync can't replace the record yet.
            let made = self.sync_state.blobs_with_unsynced_files();
            for record in records.iter().filter(|record| record.kind == RecordKind::Blob) {
                match self.live_record(compaction, record) {
                    Some(live) if live.must_stay || made.contains(&record.digest()) => {
                        late.push(*record);
                    }
                    Some(_) => {
                        self.forget_evicted_location(&record.digest(), BlobLocation::Segment)
                    }
                    None => {}
                }
            }
            yield_now().await;
        }
        late
    }

    /// Action results that must stay and are not copied yet.
    fn results_still_to_copy(&self, compaction: &SegmentCompaction<'_>) -> Vec<RecordEntry> {
        let must_stay = |record: &&RecordEntry| {
            record.kind == RecordKind::ActionResult
                && self.live_record(compaction, record).is_some_and(|live| live.must_stay)
        };
        compaction.records.iter().filter(must_stay).copied().collect()
    }

    /// The record, if the index still points to it.
    fn live_record(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
    ) -> Option<LiveRecord> {
        let (record, location, now) =
            (*record, record.location_in(compaction.id), self.env.clock.seconds());
        match record.kind {
            RecordKind::Blob => {
                let digest = record.digest();
                let mut index = self.index.borrow_mut();
                let entry = index
                    .get_mut(&digest)
                    .filter(|entry| entry.record_location() == Some(location))?;
                let must_stay = self.is_protected(compaction.plan, entry)
                    || entry.last_use > compaction.started_at;
                let worth_keeping = !compaction.plan.evicts(entry);
                let age = entry.eviction_age(now, self.context.live_settings.leases().goal);
                Some(LiveRecord { record, age, must_stay, worth_keeping })
            }
            RecordKind::ActionResult => {
                let mut results = self.action_results.borrow_mut();
                let entry =
                    results.get_mut(&record.hash).filter(|entry| entry.location == location)?;
                let hides_older = self.segments.set.has_superseded(entry.superseded, compaction.id);
                let must_stay = compaction.shared
                    || hides_older
                    || compaction.plan.keeps_result(entry.last_use)
                    || entry.last_use > compaction.started_at;
                let worth_keeping = !compaction.plan.evicts_result(entry.last_use);
                Some(LiveRecord {
                    record,
                    age: now.saturating_sub(entry.last_use),
                    must_stay,
                    worth_keeping,
                })
            }
        }
    }

    /// Copies records until one fails. Returns the copies.
    async fn copy_records(
        &self,
        compaction: &SegmentCompaction<'_>,
        records: &[RecordEntry],
    ) -> (Vec<RecordCopy<'_>>, Result<()>) {
        let (mut rest, mut copies) = (records, Vec::with_capacity(records.len()));
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |record: &&RecordEntry| {
                bytes += format::record_bytes(record.size());
                bytes <= COPY_BYTES_MAX
            };
            let count = rest.iter().take(COPIES_MAX).take_while(fits).count().max(1);
            let (batch, later) = rest.split_at(count);
            rest = later;
            if compaction.plan.copies_all() && self.space.has_waiting_writes() {
                // Eviction needs its turn.
                return (copies, Err(BlobError::Full));
            }
            let payloads = self.compress_payloads(&compaction.file, batch).await;
            let copied = batch
                .iter()
                .zip(payloads)
                .map(|(record, payload)| self.copy_record(compaction, record, payload));
            let mut failed = Ok(());
            for copy in join_all(copied).await {
                match copy {
                    Ok(copy) => copies.extend(copy),
                    Err(error) => failed = Err(error),
                }
            }
            if failed.is_err() {
                return (copies, failed);
            }
            yield_now().await;
        }
        (copies, Ok(()))
    }

    /// Points the index to the copies.
    fn switch_to_copies(&self, compaction: &SegmentCompaction<'_>, copies: Vec<RecordCopy<'_>>) {
        for RecordCopy { record, copy: appended, payload, .. } in &copies {
            let old = record.location_in(compaction.id);
            match record.kind {
                RecordKind::Blob => {
                    let (digest, move_to) = (record.digest(), (old, appended.location));
                    self.index.borrow_mut().move_record(&digest, move_to, *payload);
                }
                RecordKind::ActionResult => {
                    let mut results = self.action_results.borrow_mut();
                    match results.get_mut(&record.hash) {
                        Some(entry) if entry.location == old => entry.location = appended.location,
                        _ => {
                            drop(results);
                            self.note_superseded_copy(record, appended.location);
                        }
                    }
                }
            }
        }
    }

    /// Copies a record with this payload unless it is damaged or no longer live.
    async fn copy_record(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
        payload: CopiedPayload,
    ) -> Result<Option<RecordCopy<'_>>> {
        let old = record.location_in(compaction.id);
        let mut result_lock = None;
        if record.kind == RecordKind::ActionResult {
            result_lock = Some(self.result_locks.lock_to_remove(&record.hash).await);
            if self.live_record(compaction, record).is_none() {
                return Ok(None);
            }
        }
        let packed_size = match payload {
            CopiedPayload::Same => record.packed_size,
            _ => u32::try_from(record.size()).ok(),
        };
        let payload = match payload {
            CopiedPayload::Compressed(payload) => Some(Bytes::from(payload)),
            _ => self.read_record_payload(compaction, record).await?,
        };
        let Some(payload) = payload else {
            self.forget_unreadable_record(record, old);
            return Ok(None);
        };
        let unused = self.unused_time(record);
        let copy = Record { unused, packed_size, ..record.with_payload(&payload) };
        let appended = self.segments.append(&[copy]).await?;
        let length = payload.len() as u64;
        let bytes = format::record_bytes(length);
        self.count_evictions(|evictions| evictions.copied_bytes += bytes);
        self.count_write();
        Ok(Some(RecordCopy {
            record: *record,
            copy: appended,
            payload: (length, packed_size.is_some()),
            _result_lock: result_lock,
        }))
    }

    /// How long nobody has used what a record contains.
    fn unused_time(&self, record: &RecordEntry) -> UnusedTime {
        let last_use = match record.kind {
            RecordKind::Blob => {
                self.index.borrow().get(&record.digest()).map(|entry| entry.last_use)
            }
            RecordKind::ActionResult => {
                let mut results = self.action_results.borrow_mut();
                results.get_mut(&record.hash).map(|entry| entry.last_use)
            }
        };
        let now = self.env.clock.seconds();
        UnusedTime::of_seconds(now.saturating_sub(last_use.unwrap_or(now)))
    }

    /// The payload of a record; `None` if it is damaged.
    async fn read_record_payload(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
    ) -> Result<Option<Bytes>> {
        let length = usize::try_from(record.length).map_err(|_| BlobError::Stopped)?;
        let start = record.location_in(compaction.id).header_position();
        let read = self.env.disk.read(&compaction.file.file, start, RECORD_HEADER_BYTES + length);
        let read = match read.await {
            Ok(read) => read,
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let payload = format::verified_payload(&read, &record.hash);
        let right = |payload: &Bytes| match record.kind {
            RecordKind::Blob => {
                let blob = content_of(payload.clone(), record.size());
                blob.is_some_and(|blob| record.digest().matches(&blob))
            }
            RecordKind::ActionResult => true,
        };
        Ok(payload.filter(right))
    }

    fn forget_unreadable_record(&self, record: &RecordEntry, location: RecordLocation) {
        match record.kind {
            RecordKind::Blob => self.forget_damaged_record(&record.digest(), location),
            RecordKind::ActionResult => self.forget_damaged_result(&record.hash, location),
        }
    }

    /// Removes the segment and its remaining action results. This happens at once, because the next
    /// start would find a result that was forgotten while its record stays.
    async fn remove_segment(&self, compaction: &SegmentCompaction<'_>) -> Result<()> {
        let Some((bytes, path)) = self.segments.set.release(compaction.id) else {
            return Ok(());
        };
        for record in
            compaction.records.iter().filter(|record| record.kind == RecordKind::ActionResult)
        {
            if self.live_record(compaction, record).is_some() {
                self.action_results.borrow_mut().remove(&record.hash);
                self.count_evictions(|evictions| evictions.results += 1);
            }
        }
        if compaction.shared {
            self.note_superseded_results(compaction);
        }
        if let Some(path) = path
            && let Err(error) = self.env.disk.remove_name(path).await
        {
            // The file is still there with its superseded results, so the segment stays in the set.
            self.segments.set.insert(compaction.id, ShardSegment::new(&compaction.file, bytes));
            return Err(error.into());
        }
        self.space.sub_bytes(bytes);
        self.count_evictions(|evictions| evictions.freed_bytes += bytes);
        Ok(())
    }

    /// Notes that a copy which the index does not point to is left in a segment.
    fn note_superseded_copy(&self, record: &RecordEntry, copy: RecordLocation) {
        let mut results = self.action_results.borrow_mut();
        let entry =
            results.get_mut(&record.hash).filter(|_| record.kind == RecordKind::ActionResult);
        if let Some(entry) = entry {
            entry.superseded = entry.superseded.with_segment(copy.segment);
            self.segments.set.count_superseded(copy.segment);
        }
    }

    /// Notes that older copies of action results are left in the segment.
    fn note_superseded_results(&self, compaction: &SegmentCompaction<'_>) {
        let mut results = self.action_results.borrow_mut();
        for record in
            compaction.records.iter().filter(|record| record.kind == RecordKind::ActionResult)
        {
            if let Some(entry) = results.get_mut(&record.hash)
                && entry.location.segment != compaction.id
                && entry.superseded != SupersededSegments::One(compaction.id)
            {
                entry.superseded = entry.superseded.with_segment(compaction.id);
                self.segments.set.count_superseded(compaction.id);
            }
        }
    }
}
